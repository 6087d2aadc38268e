//! One member at this gateway: what its server has reported last, and what follows from that for the *plan*, the
//! entries that the switch should have.
//!
//! `Members` keeps a [`Renewal`] for each member. A member has direct server return (DSR), or else its flows are
//! *translated* (SNAT). It is *silent* when its lease has ended, and keeps its flows for a *grace* time after that. A
//! group's only member may have a long *idle lease*.
//!
//! `flags` holds independent facts, several of which may be true at once. [`Renewal::state()`] names the most important
//! one, and [`Renewal::flags()`] adds what follows from them. In the [`Share`] for the plan, `silent` has a wider
//! meaning: the member is in any state that gets no new flows.

use std::time::Duration;

use crate::groups::member_state::{IDLE_LEASE, ServerReport};
use crate::groups::records::MemberFlags;
use crate::groups::{GRACE, MemberState, SHORTEST_LEASE, Share, TCP_PATIENCE};
use crate::model::{MemberSettings, Transport};

/// Time after its lease for which a silent member keeps its TCP connections.
pub(super) const TCP_GRACE: Duration = TCP_PATIENCE.saturating_sub(SHORTEST_LEASE);
/// Interval of the renewals of an [`IDLE_LEASE`].
pub(super) const IDLE_RENEWAL: Duration = Duration::from_secs(IDLE_LEASE.as_secs() / 3);

/// A server's last renewal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Renewal {
    /// The share that the server requested.
    pub share: Share,
    /// What the server has reported, and what the gateway has found.
    pub flags: MemberFlags,
    /// Its flows move to other members while checks fail, and while it is silent. That is called *shedding*.
    pub closes_on_failure: bool,
    /// It was started with `--on-failure close`, so its flows at other gateways do not wait for this one.
    pub never_waits: bool,
    /// Its share is from a fallback request, which a server sends while its requests for DSR get no answer.
    pub is_standby: bool,
    /// It has DSR, and is a member at other gateways of the site as well.
    pub is_direct_at_several_gateways: bool,
    /// The member's state after the last change. `None` until it has joined.
    pub state: Option<MemberState>,
    /// The flags for the plan after the last change.
    pub planned_flags: MemberFlags,
    /// The end of the lease that the server was told.
    pub lease_end: Duration,
    /// With an idle lease, the time of its removal if it does not renew. It stays when the gateway shortens the lease,
    /// because the server may not receive that message.
    pub idle_removal: Option<Duration>,
    /// Set while the member is known only from the switch: the time by which a live server must have renewed.
    pub first_renewal_due: Option<Duration>,
}

impl Renewal {
    /// A member that has not been planned yet.
    pub fn new(share: Share, flags: MemberFlags) -> Self {
        Self {
            share,
            flags,
            closes_on_failure: flags.is_shedding,
            never_waits: false,
            is_standby: false,
            is_direct_at_several_gateways: false,
            state: None,
            planned_flags: flags,
            lease_end: Duration::MAX,
            idle_removal: None,
            first_renewal_due: None,
        }
    }

    /// The member's state. If several apply, the first of this list counts.
    pub fn state(&self, settings: MemberSettings) -> MemberState {
        match self.flags {
            MemberFlags { is_stopping: true, .. } => MemberState::Stopping,
            MemberFlags { is_silent: true, .. } => MemberState::Silent,
            MemberFlags { has_moved: true, .. } => MemberState::Moved,
            MemberFlags { is_failing: true, .. } => MemberState::Failing,
            _ if settings.draining => MemberState::Drained,
            MemberFlags { is_unreachable: true, .. } => MemberState::Unreachable,
            _ if self.share.backup => MemberState::Backup,
            _ => MemberState::Serving,
        }
    }

    /// The flags for the plan.
    pub fn flags(&self, settings: MemberSettings) -> MemberFlags {
        let has_failed = self.flags.is_failing || self.flags.is_unreachable;
        let has_vanished = self.flags.is_silent && !self.flags.is_stopping;
        let is_shedding = self.closes_on_failure && (has_failed || has_vanished);
        MemberFlags { is_shedding, is_closed: self.flags.is_closed && settings.draining, ..self.flags }
    }

    /// Follows a further report of the server.
    pub fn update(&mut self, report: ServerReport, transport: Transport) {
        let has_joined_before = self.state.is_some();
        self.flags.is_silent = false;
        self.flags.has_moved = report.has_moved;
        // A fallback request, or that of a server that has moved to another gateway, only renews the lease.
        if has_joined_before && (report.is_standby || report.has_moved) {
            return;
        }

        self.flags.is_stopping = report.is_stopping;
        // A server that stops also reports failing checks, so that gateways of earlier releases avoid it. That is no
        // real failure, so the rest of its report is ignored.
        if has_joined_before && report.is_stopping {
            return;
        }

        // A member that changes from SNAT to DSR keeps the flows that it has from before.
        let has_translated_flows = self.flags.was_translated || (has_joined_before && !self.share.direct);
        self.flags.was_translated = report.share.direct && has_translated_flows;
        self.flags.is_failing = report.is_failing && !report.is_stopping;
        self.share = Share { weight: report.share.weight.max(1), silent: false, ..report.share };
        self.closes_on_failure = report.close_on_failure.unwrap_or(transport == Transport::Udp);
        self.never_waits = report.close_on_failure == Some(true);
        self.is_standby = report.is_standby;
        self.is_direct_at_several_gateways = report.is_at_several_gateways && report.share.direct;
    }

    /// Adds what the switch has recorded about a member that has already renewed at this controller.
    pub fn merge_restored(&mut self, share: Share, flags: MemberFlags) {
        if self.is_standby || self.flags.is_stopping {
            // Such a renewal would not have changed the member that the switch has.
            let flags = MemberFlags { is_stopping: self.flags.is_stopping, is_silent: false, ..flags };
            *self = Self::new(share, flags);
            return;
        }

        // The renewal is newer, but lacks what only the gateway knows.
        self.flags.is_unreachable |= flags.is_unreachable;
        self.flags.is_closed = flags.is_closed;
        self.flags.was_translated = self.share.direct && (flags.was_translated || !share.direct);
    }

    /// The time between the end of its lease and its removal.
    pub fn grace(&self, transport: Transport) -> Duration {
        let is_patient = transport == Transport::Tcp && !self.flags.is_stopping && !self.closes_on_failure;
        if is_patient { TCP_GRACE } else { GRACE }
    }

    /// The time from the renewal of an idle lease to its removal. A network outage may begin just before the next
    /// renewal, and the member should survive it for as long as with a usual lease.
    pub fn idle_stay(&self, transport: Transport) -> Duration {
        IDLE_LEASE.max(IDLE_RENEWAL + SHORTEST_LEASE + self.grace(transport))
    }

    /// Whether its flows at other gateways need not wait for this one.
    pub fn has_movable_flows(&self) -> bool {
        self.is_direct_at_several_gateways || self.never_waits
    }

    /// The share for the plan.
    pub fn share(&self, settings: MemberSettings) -> Share {
        let silent = !matches!(self.state(settings), MemberState::Serving | MemberState::Backup);
        Share { weight: settings.weight.unwrap_or(self.share.weight), silent, ..self.share }
    }
}
