//! Tells the gateways where each anycast group has members (backend servers), so that any of them can send clients
//! there. A group's *locations* are the gateways with members, each with its count. [`Proxies`] does no I/O: the
//! controller carries its reports and answers between the gateways.
//!
//! ```text
//!   members here ─▶ JoinProxy ──Joined──▶ RendezvousProxy of other gateways ──News──▶ IngressProxy ─▶ where clients go
//!                        └──────────────▶ RendezvousProxy of this one ────────────────────┘
//! ```
//!
//! Each gateway has all three roles. As *join proxy* it reports its own member counts. As *rendezvous proxy* of some
//! groups it collects the counts of all gateways. As *ingress proxy* it follows the changes at the rendezvous proxies.
//! A proxy numbers its changes, and begins a new *era* when it may have lost some.
//!
//! "Towards a Global IP Anycast Service", §3.2 and §3.3. Unlike in the paper, a gateway polls all rendezvous proxies
//! before a client needs them, so that the first packet of a flow takes the same path as the rest. The cost is a
//! periodic request to each other gateway, and an entry in the switch for each group that has members anywhere.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_tables::internal::AnyEntry;
use dmux_wire::GatewayId;

use super::count::Count;
use super::ingress::IngressProxy;
use super::join::{JoinProxy, MemberReport};
use super::rendezvous::{Candidates, MembersByGateway, MembershipDelta, RendezvousProxy};
use crate::model::{AnycastPrefix, GroupAddress};

/// Time after the start in which other gateways report their members. Until then this controller reports no group as
/// empty.
pub const STARTUP_DELAY: Duration = Duration::from_secs(3);

/// All three roles of a gateway: join proxy, rendezvous proxy and ingress proxy.
#[derive(Debug, Clone)]
pub struct Proxies {
    own: GatewayId,
    /// This gateway and those that answer, and the anycast prefixes that only some of them announce.
    candidates: Candidates,
    join: JoinProxy,
    rendezvous: RendezvousProxy,
    ingress: IngressProxy,
    /// The last processed change of its own rendezvous proxy.
    own_seen: u64,
    /// The era of its own rendezvous proxy at that time.
    own_era: u64,
    /// The groups whose last locations were not empty.
    groups_with_locations: BTreeSet<GroupAddress>,
    /// The end of the [`STARTUP_DELAY`].
    startup_end: Duration,
    has_started_up: bool,
    /// The members in the switch have been restored. Before that no report is sent, because it would lack them.
    is_restored: bool,
}

impl Proxies {
    /// For a controller that starts now. `era` has to be unique for every instance.
    pub fn new(own: GatewayId, now: Duration, era: u64) -> Self {
        Self {
            own,
            candidates: Candidates::default(),
            join: JoinProxy::default(),
            rendezvous: RendezvousProxy::new(era),
            ingress: IngressProxy::default(),
            own_seen: 0,
            own_era: era,
            groups_with_locations: BTreeSet::new(),
            startup_end: now + STARTUP_DELAY,
            has_started_up: false,
            is_restored: false,
        }
    }

    /// Sets the number of a group's members here.
    pub fn count(&mut self, now: Duration, group: GroupAddress, count: Count) {
        self.join.count(group, count);
        self.update_own_rendezvous(now);
    }

    /// Delivers this gateway's report to its own rendezvous proxy, which needs no message.
    fn update_own_rendezvous(&mut self, now: Duration) {
        if let Some(MemberReport { all, counts }) = self.join.next_report(self.own) {
            self.rendezvous.joined(now, self.own, all, counts);
        }
    }

    /// Sets the gateways, and which of them do not answer.
    pub fn set_gateways(&mut self, now: Duration, all: &BTreeSet<GatewayId>, unreachable: &BTreeSet<GatewayId>) {
        let prefixes = self.candidates.prefixes.clone();
        self.set_gateways_of(now, all, unreachable, prefixes);
    }

    /// As [`set_gateways`](Self::set_gateways), with the anycast prefixes that only some gateways announce.
    pub fn set_gateways_of(
        &mut self,
        now: Duration,
        all: &BTreeSet<GatewayId>,
        unreachable: &BTreeSet<GatewayId>,
        prefixes: Vec<AnycastPrefix>,
    ) {
        // `forget` drops the counts of gateways that are removed or long silent. It must not drop this one's.
        self.rendezvous.hears(now, self.own);
        self.rendezvous.forget(now, |gateway| all.contains(&gateway));

        let mut gateways: BTreeSet<GatewayId> = all.difference(unreachable).copied().collect();
        gateways.insert(self.own);
        let candidates = Candidates { gateways, prefixes };
        if candidates != self.candidates {
            self.join.set_candidates(candidates.clone());
            self.candidates = candidates;
            self.ingress.retain(|gateway| all.contains(&gateway));
            self.ingress.set_unreachable(unreachable.clone());
            self.ingress.mark_all_changed();
            self.update_own_rendezvous(now);
        }
    }

    /// The next report of this gateway's members for another gateway, once the members in the switch are restored.
    pub fn next_report(&mut self, to: GatewayId) -> Option<MemberReport> {
        if self.is_restored { self.join.next_report(to) } else { None }
    }

    /// The other gateway has received the report. `inaccuracy` is the allowed error of counts, in percent.
    pub fn report_received(&mut self, by: GatewayId, inaccuracy: u32) {
        self.join.report_received(by, inaccuracy);
    }

    /// The other gateway may have missed the report.
    pub fn report_lost(&mut self, by: GatewayId) {
        self.join.report_lost(by);
    }

    /// Handles another gateway's report of its members. Returns the allowed error of its counts, in percent.
    pub fn handle_report(&mut self, now: Duration, from: GatewayId, joined: MemberReport) -> u32 {
        self.rendezvous.joined(now, from, joined.all, joined.counts)
    }

    /// The changes for another gateway that has those up to `seen` of an era.
    pub fn news(&mut self, now: Duration, requester: GatewayId, (era, seen): (u64, u64)) -> Option<MembershipDelta> {
        // A request shows that the gateway is alive, so its counts are kept.
        self.rendezvous.hears(now, requester);
        if now < self.startup_end {
            return None;
        }
        self.rendezvous.news(era, seen)
    }

    /// The era and the number of the last change that this gateway has from another one, for the next request to it.
    pub fn seen(&self, by: GatewayId) -> (u64, u64) {
        self.ingress.seen(by)
    }

    /// Handles another gateway's answer.
    pub fn handle_changes(&mut self, by: GatewayId, news: Option<MembershipDelta>) {
        let may_have_lost_reports = self.ingress.handle_changes(by, news);
        if may_have_lost_reports {
            self.join.report_lost(by);
        }
    }

    /// Records that another gateway does not answer. It may have restarted.
    pub fn silent(&mut self, by: GatewayId) {
        self.ingress.silent(by);
        self.join.report_lost(by);
    }

    /// Restores the target gateways from a switch's entries. The members in the switch were counted before.
    pub fn adopt_entries<'a>(
        &mut self,
        held: impl Iterator<Item = &'a AnyEntry>,
        gateway: impl Fn(Ipv4Addr) -> Option<GatewayId>,
    ) {
        self.ingress.adopt_entries(held, gateway);
        self.is_restored = true;
    }

    /// Notes that the adopted entries name only the gateways of the flows that a restarted switch has kept.
    #[doc(hidden)]
    pub fn mark_adopted_incomplete(&mut self) {
        self.ingress.mark_adopted_incomplete();
    }

    /// The groups with changed locations since the last call, and these locations.
    pub fn take_changes(&mut self, now: Duration) -> BTreeMap<GroupAddress, MembersByGateway> {
        if !self.has_started_up && now >= self.startup_end {
            self.has_started_up = true;
            self.ingress.mark_all_changed();
        }
        self.follow_own_rendezvous();

        let mut changes = BTreeMap::new();
        for group in self.ingress.take_changes() {
            let own = (self.own, self.rendezvous.at(group), self.has_started_up);
            let locations = self.ingress.at(group, self.candidates.of(group), own);
            if locations.is_empty() {
                self.groups_with_locations.remove(&group);
            } else {
                self.groups_with_locations.insert(group);
            }
            changes.insert(group, locations);
        }
        changes
    }

    /// Marks the groups that have changed at this gateway's own rendezvous proxy.
    fn follow_own_rendezvous(&mut self) {
        // A new era may have dropped changes.
        if self.own_era != self.rendezvous.era() {
            self.own_era = self.rendezvous.era();
            for &group in &self.groups_with_locations {
                self.ingress.mark_changed(group);
            }
        }

        for group in self.rendezvous.changed_since(self.own_seen) {
            self.ingress.mark_changed(group);
        }
        self.own_seen = self.rendezvous.changes();
    }

    /// The gateways about whose members the group's answering rendezvous proxies disagree, because one misses reports.
    pub(super) fn disputed(&self, group: GroupAddress) -> BTreeSet<GatewayId> {
        let mut reports = Vec::new();
        for proxy in self.candidates.proxies(group) {
            let report =
                if proxy == self.own { Some(self.rendezvous.at(group)) } else { self.ingress.report(proxy, group) };
            reports.extend(report);
        }

        // Numbers may be inaccurate, so only the kinds of members are compared.
        let kinds = |count: &Count| {
            let has_regular_members = count.members > 0;
            let is_all_silent = count.silent() > 0;
            (has_regular_members, is_all_silent)
        };
        let mut disputed = BTreeSet::new();
        for (gateway, count) in reports.iter().copied().flatten() {
            if reports.iter().any(|other| other.get(gateway).map(kinds) != Some(kinds(count))) {
                disputed.insert(*gateway);
            }
        }
        disputed
    }

    /// The next time at which something changes without a message.
    pub fn due(&self) -> Option<Duration> {
        if self.has_started_up { None } else { Some(self.startup_end) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_tables::internal::{GroupBucketAction, GroupBucketKey};

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    /// Gateways 1 to n, with immediate delivery of all messages.
    struct Network(Vec<Proxies>);

    impl Network {
        fn of(n: u16) -> Self {
            let mut network = Self((1..=n).map(|id| Proxies::new(GatewayId(id), seconds(0), id.into())).collect());
            let all = (1..=n).map(GatewayId).collect();
            for proxies in &mut network.0 {
                proxies.adopt_entries([].iter(), |_| None);
                proxies.set_gateways(seconds(0), &all, &BTreeSet::new());
            }
            network
        }

        fn id(index: usize) -> GatewayId {
            GatewayId(u16::try_from(index).unwrap() + 1)
        }

        /// Exchanges messages until there are none left. `dead` neither sends nor answers.
        fn talk(&mut self, now: Duration, dead: Option<GatewayId>) {
            let pairs = (0..self.0.len()).flat_map(|a| (0..self.0.len()).map(move |b| (a, b)));
            let pairs: Vec<_> = pairs.filter(|(a, b)| a != b && Some(Self::id(*a)) != dead).collect();
            for _ in 0..3 {
                for &(asker, asked) in &pairs {
                    let (from, to) = (Self::id(asker), Self::id(asked));
                    if Some(to) == dead {
                        self.0[asker].silent(to);
                        continue;
                    }
                    if let Some(joined) = self.0[asker].next_report(to) {
                        let inaccuracy = self.0[asked].handle_report(now, from, joined);
                        self.0[asker].report_received(to, inaccuracy);
                    }
                    let seen = self.0[asker].seen(to);
                    let news = self.0[asked].news(now, from, seen);
                    self.0[asker].handle_changes(to, news);
                }
            }
        }
    }

    #[test]
    fn every_gateway_finds_a_member_after_any_failure() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let mut network = Network::of(7);
        let at_second = MembersByGateway::from([(GatewayId(2), Count { members: 3, backups: 1 })]);
        network.0[1].count(seconds(1), web, at_second[&GatewayId(2)]);
        network.talk(seconds(1), None);
        network.talk(seconds(3), None);
        for (index, proxies) in network.0.iter_mut().enumerate() {
            let changes = proxies.take_changes(seconds(3));
            let elsewhere = if index == 1 { MembersByGateway::new() } else { at_second.clone() };
            assert_eq!(changes.get(&web), Some(&elsewhere), "{index}");
        }
        for dead in 3..=7 {
            network.talk(seconds(4), Some(GatewayId(dead)));
            let changes = network.0[0].take_changes(seconds(4));
            assert!(changes.values().all(|at| *at == at_second), "{dead}: {changes:?}");
            network.talk(seconds(4), None);
        }
        network.0[1].count(seconds(5), web, Count::NONE);
        network.talk(seconds(5), None);
        assert_eq!(network.0[0].take_changes(seconds(5)), [(web, MembersByGateway::new())].into());
    }

    #[test]
    fn the_controller_of_a_failed_switch_does_not_keep_a_member_listed() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let mut network = Network::of(3);
        network.0[1].count(seconds(1), web, Count { members: 1, backups: 0 });
        network.talk(seconds(3), None);
        for proxies in &mut network.0[..2] {
            proxies.set_gateways(seconds(4), &(1..=3).map(GatewayId).collect(), &[GatewayId(3)].into());
        }
        network.0[1].count(seconds(5), web, Count::NONE);
        network.talk(seconds(5), None);
        assert_eq!(network.0[0].take_changes(seconds(5)), [(web, MembersByGateway::new())].into());
    }

    #[test]
    fn a_prefix_has_rendezvous_proxies_of_its_own() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let own: BTreeSet<_> = [5, 6].map(GatewayId).into();
        let prefix = AnycastPrefix {
            prefix: "198.51.100.0/28".parse().unwrap(),
            gateways: own.clone(),
            registration: [198, 51, 100, 17].into(),
            shared: true,
        };
        let mut network = Network::of(7);
        let at_second = MembersByGateway::from([(GatewayId(2), Count { members: 3, backups: 0 })]);
        network.0[1].count(seconds(1), web, at_second[&GatewayId(2)]);
        network.talk(seconds(3), None);
        for prefix in [prefix.clone(), AnycastPrefix { prefix: "198.51.100.16/28".parse().unwrap(), ..prefix }] {
            let is_its = prefix.prefix.contains(*web.address.ip());
            for proxies in &mut network.0 {
                let all = (1..=7).map(GatewayId).collect();
                proxies.set_gateways_of(seconds(4), &all, &BTreeSet::new(), vec![prefix.clone()]);
            }
            network.talk(seconds(4), None);
            let knows = |proxies: &&Proxies| !proxies.rendezvous.at(web).is_empty();
            let know: BTreeSet<_> = network.0.iter().filter(knows).map(|proxies| proxies.own).collect();
            assert_eq!(know == own, is_its, "{know:?}");
            assert_eq!(
                network.0[0].take_changes(seconds(4)).get(&web),
                Some(&at_second),
                "every gateway finds the member"
            );
        }
    }

    #[test]
    fn members_at_other_gateways_survive_a_restart() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let mut network = Network::of(2);
        let here = Count { members: 3, backups: 0 };
        network.0[1].count(seconds(1), web, here);
        network.talk(seconds(3), None);
        assert_eq!(network.0[0].take_changes(seconds(3)), [(web, [(GatewayId(2), here)].into())].into());

        // The gateway whose clients go there restarts: until it has received the reports, it continues as its switch
        // does.
        let mut anew = Proxies::new(GatewayId(1), seconds(10), 99);
        anew.set_gateways(seconds(10), &[GatewayId(1), GatewayId(2)].into(), &BTreeSet::new());
        let (dst, dst_port, protocol) = (*web.address.ip(), web.address.port(), web.transport.number());
        let lead = GroupBucketAction::ToProxy { dst: [192, 0, 2, 2].into(), number: 7 };
        let held: [AnyEntry; 1] = [(GroupBucketKey { dst, protocol, dst_port, bucket: 0 }, lead).into()];
        anew.adopt_entries(held.iter(), |address| (address.octets()[3] == 2).then_some(GatewayId(2)));
        let changes = anew.take_changes(seconds(10));
        assert_eq!(changes[&web].keys().collect::<Vec<_>>(), [&GatewayId(2)]);
        network.0[0] = anew;
        network.talk(seconds(11), None);
        assert_eq!(network.0[0].take_changes(seconds(11)), [(web, [(GatewayId(2), here)].into())].into());

        // The gateway with the members restarts: until it has restored them, no other gateway receives a report that
        // there are none.
        let mut anew = Proxies::new(GatewayId(2), seconds(20), 100);
        anew.set_gateways(seconds(20), &[GatewayId(1), GatewayId(2)].into(), &BTreeSet::new());
        network.0[1] = anew;
        network.0[0].silent(GatewayId(2));
        network.talk(seconds(21), None);
        assert!(network.0[0].take_changes(seconds(21)).values().all(|at| at.len() == 1));
        network.0[1].count(seconds(22), web, here);
        network.0[1].adopt([].iter(), |_| None);
        network.talk(seconds(23), None);
        assert!(network.0[0].take_changes(seconds(23)).values().all(|at| at.len() == 1));
    }
}
