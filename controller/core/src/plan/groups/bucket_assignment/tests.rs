use std::net::Ipv4Addr;

use super::*;
use crate::selection::client_hash;

fn at(n: u32) -> SocketAddrV4 {
    SocketAddrV4::new((0x0a00_0000 + n).into(), 80)
}

fn weighing(ends: impl IntoIterator<Item = (u32, u16)>) -> FlowTargets {
    ends.into_iter().map(|(n, weight)| (at(n), FlowTarget { method: ForwardingMethod::Translated, weight })).collect()
}

fn assigned(serving: FlowTargets) -> BucketAssignment {
    let mut assigned = BucketAssignment::default();
    assigned.assign(serving, 1 << 16);
    assigned
}

/// Number of buckets of each member.
fn buckets(serving: FlowTargets) -> BTreeMap<Ipv4Addr, usize> {
    let mut buckets = BTreeMap::new();
    for lead in assigned(serving).targets(None) {
        *buckets.entry(*lead.to.address.ip()).or_default() += 1;
    }
    buckets
}

#[test]
fn buckets_follow_the_weights() {
    assert_eq!(buckets(weighing([(1, 7)])), [(*at(1).ip(), 1)].into());
    for count in [2, 3, 7, 60] {
        let shares = buckets(weighing((0..count).map(|n| (n, 1))));
        let (least, most) = (shares.values().min().unwrap(), shares.values().max().unwrap());
        assert_eq!(shares.len(), count as usize);
        assert!((most - least) * 20 <= *most, "{count} members have {least} to {most} buckets");
    }
    let shares = buckets(weighing([(1, 1), (2, 3)]));
    assert_eq!(shares.into_values().collect::<Vec<_>>(), [16, 48]);
    let shares = buckets(weighing([(1, 1), (2, 999)]));
    assert_eq!(shares.into_values().collect::<Vec<_>>(), [1, 1023], "a canary has its share");
}

#[test]
fn gateways_with_the_same_members_agree() {
    let members = |ends: &[u32]| weighing(ends.iter().map(|&n| (n, 1)));
    let mut changed = assigned(members(&[2]));
    for ends in [&[2, 3][..], &[2, 3, 9], &[1, 2, 3]] {
        changed.assign(members(ends), 1 << 16);
    }
    assert_eq!(changed.targets(None), assigned(members(&[1, 2, 3])).targets(None));
}

#[test]
fn a_client_reaches_the_same_server_through_several_ports() {
    // The second group's servers use direct return, so the switch has the group's number in place of their port.
    let servers = [3, 8, 9, 27, 44];
    let group = |port: u16, method| -> FlowTargets {
        let how = FlowTarget { method, weight: 1 };
        servers.iter().map(|&n| (SocketAddrV4::new(*at(n).ip(), port), how)).collect()
    };
    let [web, tls] = [group(8080, ForwardingMethod::Translated), group(41_067, ForwardingMethod::Direct)]
        .map(|members| assigned(members).targets(None));
    let server = |targets: &[BucketTarget], client: u32| {
        *targets[usize::from(client_hash(client.into())) % targets.len()].to.address.ip()
    };
    let clients = (0..1000).map(|n| 0xc000_0200 + 7 * n);
    let differing = clients.filter(|&client| server(&web, client) != server(&tls, client)).count();
    assert_eq!(differing, 0);
}

#[test]
fn every_member_of_a_large_group_has_a_bucket() {
    assert_eq!(buckets(weighing((0..50_000).map(|n| (n, 1)))).len(), 50_000);
}

#[test]
fn a_client_never_gets_its_own_packets() {
    let spare = Receiver { address: at(9), method: ForwardingMethod::Proxy };
    let leads = assigned(weighing([(1, 1), (2, 1), (3, 1)])).targets(Some(spare));
    assert!(leads.iter().all(|lead| lead.fallback.is_some_and(|or| or.address != lead.to.address && or != spare)));
    let others: std::collections::BTreeSet<_> = leads
        .iter()
        .filter(|lead| lead.to.address == at(1))
        .filter_map(|lead| lead.fallback)
        .map(|or| or.address)
        .collect();
    assert_eq!(others, [at(2), at(3)].into(), "the client's packets are distributed, too");
    let alone = assigned(weighing([(1, 1)]));
    assert_eq!(
        alone.targets(Some(spare)),
        [BucketTarget { to: Receiver { address: at(1), method: ForwardingMethod::Translated }, fallback: Some(spare) }]
    );
    assert_eq!(alone.targets(None)[0].fallback, None);
}

#[test]
fn differences_lists_removed_and_added_elements() {
    let old = weighing([(1, 1), (2, 1), (3, 1), (5, 1)]);
    let (gone, come) = differences(&old, &weighing([(2, 1), (3, 7), (4, 1), (6, 1)]));
    assert_eq!(gone, [at(1), at(3), at(5)]);
    assert_eq!(come.iter().map(|(end, _)| *end).collect::<Vec<_>>(), [at(3), at(4), at(6)]);
}
