//! The announcement of this gateway's prefixes, as the operator API and the metrics show it.
//!
//! A gateway attracts clients by announcing its anycast prefixes, either to BGP neighbours or as routes in the kernel.
//!
//! The controller's central task decides whether to announce, and publishes that as `AnnouncementStatus`. This file
//! only turns it into a message. A drained gateway is one that an operator has taken out of service.

use dmux_api::states::{self, AnnouncementState};
use dmux_api::v1;
use dmux_wire::GatewayId;
use tokio::sync::watch;

use crate::actor::clock::WallClock;
use crate::actor::site::announcement::AnnouncementStatus;
use crate::config::AnnounceVia;
use crate::speaker::{SessionStatus, Sessions};

/// The announcement of this gateway's prefixes.
#[derive(Debug, Clone)]
pub(crate) struct OwnAnnouncement {
    /// `None`: the configuration has no `[announce]`.
    pub via: Option<AnnounceVia>,
    pub status: watch::Receiver<AnnouncementStatus>,
    /// The BGP sessions; none with [`AnnounceVia::Kernel`].
    pub sessions: watch::Receiver<Sessions>,
}

impl OwnAnnouncement {
    /// The message for `GetAnnouncements`. The caller fills in `has_one_address`.
    pub(crate) fn to_message(&self, gateway: GatewayId, wall: &WallClock) -> v1::Announcement {
        let AnnouncementStatus { state, mut reason, since_ms, prefixes, is_drained, ipv6, .. } =
            self.status.borrow().clone();

        // The IPv6 prefix can be withdrawn on its own. Its reason is shown only if there is no reason that concerns all
        // prefixes.
        let mut prefixes: Vec<_> = prefixes.iter().map(ToString::to_string).collect();
        if let Some((prefix, fault)) = ipv6 {
            prefixes.push(prefix.to_string());
            if let Some(fault) = fault
                && reason.is_empty()
            {
                reason = format!("without {prefix}: {fault}");
            }
        }

        let (state, detail) = match self.via {
            Some(_) => (state.to_string(), reason),
            None => (AnnouncementState::NotConfigured.into(), not_configured(&reason)),
        };
        let via = match self.via {
            Some(AnnounceVia::Bgp) => states::AnnounceVia::Bgp,
            Some(AnnounceVia::Kernel) => states::AnnounceVia::Kernel,
            _ => states::AnnounceVia::Other,
        };

        let sessions = self.sessions.borrow();
        let sessions = sessions.iter().map(|(address, status)| session(address.to_string(), status, wall.unix_ms()));
        v1::Announcement {
            gateway: gateway.0.into(),
            prefixes,
            state,
            since_ms,
            detail,
            via: via.into(),
            sessions: sessions.collect(),
            drained: is_drained,
            has_one_address: false,
        }
    }
}

/// The detail for a gateway that announces nothing itself. `reason` is why it would withdraw the prefixes, or empty.
fn not_configured(reason: &str) -> String {
    let text = "the configuration has no [announce], so the upstream routers announce the prefixes";
    if reason.is_empty() { text.into() } else { format!("{text}; they should not now: {reason}") }
}

fn session(address: String, status: &SessionStatus, now_ms: u64) -> v1::RoutingSession {
    let age = u64::try_from(status.since.elapsed().as_millis()).unwrap_or(u64::MAX);
    v1::RoutingSession {
        address,
        remote_as: status.remote_as,
        state: status.state.to_string(),
        since_ms: now_ms.saturating_sub(age),
        last_error: status.last_error.clone(),
        bfd: status.bfd.map_or_else(String::new, |state| state.to_string()),
        established: status.established,
        rejected: status.rejected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_without_announce_reports_when_its_prefixes_should_be_withdrawn() {
        assert!(!not_configured("").contains("should not"));
        let detail = not_configured("no WAN port has a link");
        assert!(detail.ends_with("; they should not now: no WAN port has a link"), "{detail}");
    }
}
