//! Members at other gateways, as reported by the rendezvous proxies.

use std::collections::{BTreeMap, BTreeSet};

use dmux_tables::internal::AnyEntry;
use dmux_wire::GatewayId;

use super::records;
use super::rendezvous::NOWHERE;
use super::rendezvous::{MembersByGateway, MembershipDelta, rendezvous_proxies};
use crate::model::GroupAddress;

/// The reports of one rendezvous proxy.
#[derive(Debug, Clone, Default)]
struct ProxyReport {
    era: u64,
    seen: u64,
    groups: BTreeMap<GroupAddress, MembersByGateway>,
    /// Whether it answered the last request.
    answers: bool,
}

/// This gateway in its role as an ingress proxy.
#[derive(Debug, Clone, Default)]
pub struct IngressProxy {
    heard: BTreeMap<GatewayId, ProxyReport>,
    /// The groups that the switch had when this controller started, with the gateways of their flows.
    adopted: BTreeMap<GroupAddress, MembersByGateway>,
    /// Gateways that answer no probes. They get no reports, so their controllers may answer with outdated ones.
    unreachable: BTreeSet<GatewayId>,
    changed: BTreeSet<GroupAddress>,
}

impl IngressProxy {
    /// Parameters of the next request to a gateway: the last known change and its era.
    pub fn seen(&self, by: GatewayId) -> (u64, u64) {
        self.heard.get(&by).map_or((0, 0), |heard| (heard.era, heard.seen))
    }

    /// Handles a gateway's answer; `None` if there are no changes. Returns whether the gateway may have lost this
    /// gateway's reports.
    pub fn handle_changes(&mut self, by: GatewayId, news: Option<MembershipDelta>) -> bool {
        let heard = self.heard.entry(by).or_default();
        if !std::mem::replace(&mut heard.answers, true) {
            self.changed.extend(heard.groups.keys().chain(self.adopted.keys()));
        }
        let Some(news) = news else { return false };
        let is_new = heard.era != news.era;
        (heard.era, heard.seen) = (news.era, news.seen);
        if news.all {
            self.changed.extend(heard.groups.keys());
            heard.groups.clear();
        }
        for (group, at) in news.groups {
            self.changed.insert(group);
            if at.is_empty() {
                heard.groups.remove(&group);
            } else {
                heard.groups.insert(group, at);
            }
        }
        is_new
    }

    /// Records that a gateway does not answer. Its reports are used only for groups without an answering proxy.
    pub fn silent(&mut self, by: GatewayId) {
        if let Some(heard) = self.heard.get_mut(&by).filter(|heard| heard.answers) {
            heard.answers = false;
            self.changed.extend(heard.groups.keys());
        }
    }

    /// Marks a group's locations as possibly changed for a different reason.
    pub fn mark_changed(&mut self, group: GroupAddress) {
        self.changed.insert(group);
    }

    /// Marks the locations of all groups as possibly changed.
    pub fn mark_all_changed(&mut self) {
        let heard = self.heard.values().flat_map(|heard| heard.groups.keys());
        self.changed.extend(heard.chain(self.adopted.keys()));
    }

    /// The locations of a group according to a proxy, if that answers.
    pub(super) fn report(&self, by: GatewayId, group: GroupAddress) -> Option<&MembersByGateway> {
        self.heard.get(&by).filter(|heard| heard.answers).map(|heard| heard.groups.get(&group).unwrap_or(NOWHERE))
    }

    pub(super) fn set_unreachable(&mut self, gateways: BTreeSet<GatewayId>) {
        self.unreachable = gateways;
    }

    /// Drops the reports of removed gateways.
    pub fn retain(&mut self, is_gateway: impl Fn(GatewayId) -> bool) {
        let changed = &mut self.changed;
        self.heard.retain(|&gateway, heard| {
            let stays = is_gateway(gateway);
            if !stays {
                changed.extend(heard.groups.keys());
            }
            stays
        });
    }

    /// Restores the locations from a switch's entries, so that existing flows survive a restart of the controller.
    pub fn adopt_entries<'a>(
        &mut self,
        held: impl Iterator<Item = &'a AnyEntry>,
        gateway: impl Fn(std::net::Ipv4Addr) -> Option<GatewayId>,
    ) {
        for (group, held) in records::read(held) {
            let at = held.gateways.into_iter().filter_map(|(address, count)| Some((gateway(address)?, count)));
            self.adopted.insert(group, at.collect());
            self.changed.insert(group);
        }
    }

    /// The gateways with members of a group, according to those of its rendezvous proxies among `gateways` that answer.
    /// `own` is this gateway's own state as one of them, and whether it had time to receive all reports.
    pub fn at(
        &self,
        group: GroupAddress,
        gateways: impl IntoIterator<Item = GatewayId>,
        (gateway, own, is_told): (GatewayId, &MembersByGateway, bool),
    ) -> MembersByGateway {
        let proxies = rendezvous_proxies(group, gateways);
        let answers = |proxy: &GatewayId| match self.heard.get(proxy) {
            Some(heard) => heard.answers,
            None => *proxy == gateway && is_told,
        };
        let known = proxies.iter().any(answers);
        let heard = self.heard.iter().filter(|(by, heard)| heard.answers && !self.unreachable.contains(by) || !known);
        let heard = heard.filter_map(|(_, heard)| heard.groups.get(&group));
        let mut all = MembersByGateway::new();
        for (&at, &count) in heard.chain([own]).flatten() {
            let most = all.entry(at).or_default();
            *most = most.merge(count);
        }
        if let Some(adopted) = self.adopted.get(&group) {
            // The rendezvous proxies also list gateways that have failed, which the first probes have yet to detect.
            all.retain(|at, _| is_told || adopted.contains_key(at));
            // A gateway whose controller is away still serves, but cannot report that.
            let is_replaced = |at: &GatewayId| {
                proxies.iter().any(|proxy| self.heard.contains_key(proxy)) || known && self.heard.contains_key(at)
            };
            for (&at, &count) in adopted.iter().filter(|(at, _)| !is_replaced(at)) {
                all.entry(at).or_insert(count);
            }
        }
        all.remove(&gateway);
        all
    }

    /// The groups with possibly changed locations since the last call.
    pub fn take_changes(&mut self) -> BTreeSet<GroupAddress> {
        std::mem::take(&mut self.changed)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Count;
    use super::*;

    const HERE: GatewayId = GatewayId(1);

    fn members(members: u32) -> Count {
        Count { members, backups: 0 }
    }

    #[test]
    fn only_answering_rendezvous_proxies_count() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let [first, second] = [GatewayId(2), GatewayId(3)];
        let all = [HERE, first, second];
        let nothing = MembersByGateway::new();
        let mut proxy = IngressProxy::default();
        let at = |proxy: &IngressProxy, is_told| proxy.at(web, all, (HERE, &nothing, is_told));
        let says = |at: MembersByGateway| Some(MembershipDelta { era: 5, seen: 1, all: true, groups: vec![(web, at)] });

        proxy.adopted.insert(web, [(second, members(1))].into());
        assert_eq!(at(&proxy, false), [(second, members(1))].into(), "no reports yet");
        assert_eq!(at(&proxy, true), [(second, members(1))].into(), "the other controllers are away");
        assert!(proxy.handle_changes(first, says([(HERE, members(2)), (second, members(3))].into())));
        assert_eq!(proxy.take_changes(), [web].into());
        assert_eq!(at(&proxy, false), [(second, members(3))].into());
        assert!(!proxy.handle_changes(first, None));
        assert_eq!((proxy.take_changes(), proxy.seen(first)), ([].into(), (5, 1)));

        proxy.silent(first);
        assert_eq!(proxy.take_changes(), [web].into());
        assert_eq!(at(&proxy, false), [(second, members(3))].into(), "no other proxy answers");
        assert_eq!(at(&proxy, true), nothing);
        proxy.handle_changes(second, says(nothing.clone()));
        assert_eq!(at(&proxy, false), nothing);
        proxy.retain(|gateway| gateway != first);
        assert_eq!(proxy.take_changes(), [web].into());
    }
}
