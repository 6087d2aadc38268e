//! Idle leases: long leases for a server that is the only member of its anycast group. A member stays in its group by
//! renewing a lease at a gateway. `members` asks this module at each renewal, and lets it review all idle leases in
//! each run of the actor.
//!
//! Such a server renews rarely, and is rarely checked: nobody could take its clients, and its link may be metered. When
//! the group gets another member, failures matter again. The gateway then shortens the lease, and tells the server by
//! repeating its last answer with the usual lease.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use super::member_checks::MemberChecking;
use crate::actor::context::Context;
use crate::groups::Members;
use crate::internal::model::GroupAddress;
use crate::registration::{Effect, MemberRequest, Now, Registrar};
use crate::switch::packets;

/// Interval at which all idle leases are compared with their groups.
const REVIEW_EVERY: Duration = Duration::from_millis(500);
/// How often a server is told of its shorter lease, once in each review, unless it renews before. These notices span
/// the length of the usual lease.
const NOTICE_REPETITIONS: u8 = 6;

/// A member whose idle lease was shortened, and who has not renewed since.
#[derive(Debug)]
struct Shortened {
    request: MemberRequest,
    notices_left: u8,
}

/// The members that have an idle lease, or have just lost one.
#[derive(Debug, Default)]
pub(super) struct IdleLeases {
    /// The last request of each member with an idle lease.
    requests: BTreeMap<(GroupAddress, SocketAddrV4), MemberRequest>,
    shortened: BTreeMap<(GroupAddress, SocketAddrV4), Shortened>,
    next_review: Duration,
    /// This controller is about to stop, and grants no more idle leases. The next process may not know the members, so
    /// they have to renew soon.
    is_ending: bool,
}

impl IdleLeases {
    /// Whether the server that has sent this request gets an idle lease.
    pub fn is_entitled(
        &self,
        cx: &Context,
        members: &Members,
        checks: &MemberChecking,
        request: &MemberRequest,
    ) -> bool {
        // A server that asks for an idle lease says at how many other gateways it has joined.
        let Some(own_other_gateways) = request.idle_beside else { return false };
        let report = request.report();
        let is_steady = !(report.is_failing || report.is_stopping || report.is_standby || report.has_moved);
        if self.is_ending || !is_steady || !members.serves_alone(request.group, request.member) {
            return false;
        }

        // Members at other gateways are allowed if they can all be this server itself. Its clients could then avoid a
        // broken path to it, but with a long lease only checks would find that failure in time.
        let elsewhere = cx.planner.local().elsewhere.get(&request.group).into_iter().flat_map(BTreeMap::values);
        let members_elsewhere = elsewhere.fold(0_u32, |sum, count| sum.saturating_add(count.total()));
        let is_same_server = members_elsewhere <= own_other_gateways;
        members_elsewhere == 0 || (is_same_server && checks.is_checked(request.group, request.member))
    }

    /// Notes the lease that a request has got.
    pub fn note_lease(&mut self, request: &MemberRequest, is_idle: bool) {
        let key = (request.group, request.member);
        self.shortened.remove(&key);
        if is_idle {
            self.requests.insert(key, request.clone());
        } else {
            self.requests.remove(&key);
        }
    }

    /// Lets the next review end all idle leases, for good.
    pub fn end_all(&mut self) {
        self.is_ending = true;
        self.next_review = Duration::ZERO;
    }

    /// Shortens the leases of the servers that are no longer entitled to them.
    pub fn review(
        &mut self,
        cx: &mut Context,
        registrar: &Registrar,
        members: &mut Members,
        checks: &mut MemberChecking,
    ) {
        let now = cx.clock.now();
        if now.mono < self.next_review {
            return;
        }
        self.next_review = now.mono + REVIEW_EVERY;

        let ended = self.requests.values().filter(|request| !self.is_entitled(cx, members, checks, request));
        for request in ended.cloned().collect::<Vec<_>>() {
            let is_idle = false;
            self.note_lease(&request, is_idle);
            if members.get(request.group, request.member).is_none() {
                continue;
            }
            // Leases run on the registrar's clock, which stands still while this gateway can receive nothing.
            members.shorten_lease(registrar.listening_clock(now.mono), request.group, request.member);
            checks.set_idle(now.mono, request.group, request.member, is_idle);
            self.shortened
                .insert((request.group, request.member), Shortened { request, notices_left: NOTICE_REPETITIONS });
        }
        self.send_notices(cx, registrar, members.lease(), now);
    }

    /// Repeats the answer to each server with a shortened lease, because a datagram may get lost.
    fn send_notices(&mut self, cx: &mut Context, registrar: &Registrar, lease: Duration, now: Now) {
        for Shortened { request, notices_left } in self.shortened.values_mut() {
            *notices_left -= 1;
            for effect in registrar.grant_lease(now, request, cx.config.gateway.address, lease, None) {
                if let Effect::Reply { from, to, bytes } = effect
                    && let Ok(answer) = packets::control(from, to, &bytes)
                {
                    cx.send(&answer);
                }
            }
        }
        self.shortened.retain(|_, shortened| shortened.notices_left > 0);
    }
}
