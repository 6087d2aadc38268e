//! When the checks of the entrance are due, and what they have shown. Pure.
//!
//! The *entrance* is the way by which clients reach the anycast addresses: through the site's router and its firewall.
//! `entrance/mod.rs` checks it from this machine as a client would, and keeps the results here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use dmux_wire::DMUX_PORT;

use crate::internal::model::GroupAddress;

/// Time from an answer to the next check. An unanswered check is repeated in each round.
const CHECK_INTERVAL: Duration = Duration::from_secs(8);
/// A way is blocked after so many unanswered checks, which have taken that long. Both are needed, because an error ends
/// a check at once, and a pause of this machine makes one check long.
const BLOCKED_AFTER_CHECKS: u32 = 3;
const BLOCKED_AFTER: Duration = Duration::from_secs(10);

/// What clients send to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// The address at which routers and members register. Its port is that of the tunnels, too.
    Registration(Ipv4Addr),
    /// A TCP group, at its IPv4 or IPv6 address.
    Group { address: SocketAddr, group: GroupAddress },
}

impl Target {
    pub fn address(self) -> IpAddr {
        match self {
            Self::Registration(address) => address.into(),
            Self::Group { address, .. } => address.ip(),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Registration(address) => write!(f, "{address}:{DMUX_PORT}/udp"),
            Self::Group { address, .. } => write!(f, "{address}/tcp"),
        }
    }
}

/// The ends of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    /// An address of this machine.
    pub from: IpAddr,
    pub to: Target,
}

/// Whether the checks of a route get through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passage {
    /// The age of the last answer.
    Answered(Duration),
    /// No check has been answered yet, and too few have failed for a verdict.
    Awaited,
    /// The checks have been unanswered for a while.
    Blocked,
    /// No check from this address has ever been answered, and that need not be a fault.
    Inconclusive,
}

/// The results of one route.
#[derive(Debug, Default)]
struct Checked {
    answered_at: Option<Duration>,
    /// The start of the first unanswered check since then.
    silent_since: Option<Duration>,
    /// The number of unanswered checks since then.
    unanswered: u32,
}

impl Checked {
    fn passage(&self, now: Duration) -> Passage {
        let is_long_silent = self.silent_since.is_some_and(|since| now >= since + BLOCKED_AFTER);
        if is_long_silent && self.unanswered >= BLOCKED_AFTER_CHECKS {
            return Passage::Blocked;
        }
        self.answered_at.map_or(Passage::Awaited, |at| Passage::Answered(now.saturating_sub(at)))
    }
}

/// The results of all routes.
#[derive(Debug, Default)]
pub(super) struct Record {
    routes: BTreeMap<Route, Checked>,
    /// The own addresses from which some check has been answered. So the site's router does return packets to the
    /// network.
    answered_sources: BTreeSet<IpAddr>,
}

impl Record {
    /// Returns the routes that have to be checked now, and forgets those that are not given.
    pub fn due(&mut self, now: Duration, routes: &[Route]) -> Vec<Route> {
        self.routes.retain(|route, _| routes.contains(route));
        self.answered_sources.retain(|source| routes.iter().any(|route| route.from == *source));

        let mut due = Vec::new();
        for &route in routes {
            let answered_at = self.routes.get(&route).and_then(|checked| checked.answered_at);
            if answered_at.is_none_or(|at| now >= at + CHECK_INTERVAL) {
                due.push(route);
            }
        }
        due
    }

    /// Notes an answered check.
    pub fn on_answer(&mut self, now: Duration, route: Route) {
        self.routes.insert(route, Checked { answered_at: Some(now), ..Checked::default() });
        self.answered_sources.insert(route.from);
    }

    /// `began`: the start of the check that has got no answer.
    pub fn on_silence(&mut self, began: Duration, route: Route) {
        let checked = self.routes.entry(route).or_default();
        checked.silent_since.get_or_insert(began);
        checked.unanswered = checked.unanswered.saturating_add(1);
    }

    /// Without `is_announced`, silence counts only at an address that has got some answer. The operator may not have
    /// routed the prefixes yet, or may route them where this machine's packets do not pass.
    pub fn passages(&self, now: Duration, is_announced: bool) -> Vec<(Route, Passage)> {
        let mut passages = Vec::new();
        for (route, checked) in &self.routes {
            let is_conclusive = is_announced || self.answered_sources.contains(&route.from);
            passages.push((*route, if is_conclusive { checked.passage(now) } else { Passage::Inconclusive }));
        }
        passages
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use super::*;
    use crate::internal::model::Transport;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 10));
    const ANYCAST: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
    const REGISTRATION: Route = Route { from: OWN, to: Target::Registration(ANYCAST) };
    const GROUP: GroupAddress = GroupAddress { address: SocketAddrV4::new(ANYCAST, 80), transport: Transport::Tcp };
    const WEB: Route = Route { from: OWN, to: Target::Group { address: SocketAddr::V4(GROUP.address), group: GROUP } };
    const START: Duration = Duration::ZERO;

    fn silent(checks: u32) -> Record {
        let mut record = Record::default();
        for _ in 0..checks {
            record.on_silence(START, WEB);
        }
        record
    }

    #[test]
    fn a_way_is_blocked_only_after_several_checks_and_some_time() {
        assert_eq!(silent(1).passages(10 * BLOCKED_AFTER, true), [(WEB, Passage::Awaited)]);
        assert_eq!(silent(100).passages(BLOCKED_AFTER / 2, true), [(WEB, Passage::Awaited)]);

        let mut record = silent(BLOCKED_AFTER_CHECKS);
        assert_eq!(record.passages(BLOCKED_AFTER, true), [(WEB, Passage::Blocked)]);
        record.on_answer(BLOCKED_AFTER, WEB);
        assert_eq!(record.passages(BLOCKED_AFTER, true), [(WEB, Passage::Answered(Duration::ZERO))]);
    }

    #[test]
    fn without_an_announcement_silence_counts_only_after_some_answer() {
        let mut record = silent(BLOCKED_AFTER_CHECKS);
        assert_eq!(record.passages(BLOCKED_AFTER, false), [(WEB, Passage::Inconclusive)]);

        record.on_answer(START, REGISTRATION);
        assert!(record.passages(BLOCKED_AFTER, false).contains(&(WEB, Passage::Blocked)));
    }

    #[test]
    fn an_answered_route_is_checked_rarely_and_a_removed_one_is_forgotten() {
        let mut record = silent(1);
        record.on_answer(START, REGISTRATION);
        assert_eq!(record.due(CHECK_INTERVAL / 2, &[REGISTRATION, WEB]), [WEB]);
        assert_eq!(record.due(CHECK_INTERVAL, &[REGISTRATION]), [REGISTRATION]);
        assert_eq!(record.passages(CHECK_INTERVAL, true), [(REGISTRATION, Passage::Answered(CHECK_INTERVAL))]);
    }
}
