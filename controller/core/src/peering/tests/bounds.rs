//! Large clusters.

use std::collections::BTreeSet;

use super::*;

/// Registers routers of one certificate, on the ports from `first`.
fn register_many(cluster: &mut Cluster, provider: u32, gateway: u16, first: u16, count: u16) {
    for port in first..first + count {
        let (registration, signed) = cluster.certify(SocketAddrV4::new(*key(1).router.ip(), port), provider, 1);
        let registration = Registration { gateway: GatewayId(gateway), ..registration };
        assert_eq!(cluster.register_signed((registration, signed)).refusal(), None);
    }
}

#[test]
fn a_peer_gets_a_bounded_set_that_is_refilled() {
    let (mut a, mut b) = pair();
    (3..=40).for_each(|id| b.add_gateway(id));
    (3..=12).for_each(|id| a.add_gateway(id));
    (1..=40).for_each(|gateway| register_many(&mut b, 7, gateway, gateway * 100, 9));
    let mut link = sync(&b, &mut a);
    assert_eq!((a.model.foreign_sites().count(), a.imported().len()), (MAX_SITES, MAX_SITES * MAX_ROUTERS_PER_SITE));

    // A draining router stays, and the next one of its gateway joins it.
    let first = a.model.registrations().next().unwrap().registration.key;
    b.done(Command::Drain { at: 0, key: first, draining: true });
    link.sync(&b, &mut a);
    assert_eq!((a.model.draining().count(), a.imported().len()), (1, MAX_SITES * MAX_ROUTERS_PER_SITE + 1));

    // A small quota is shared by the destinations, and then by the sites.
    register_many(&mut b, 8, 1, 9000, 3);
    a.set(b.id(), |settings| settings.max_routers = 20);
    sync(&b, &mut a);
    let sites = a.model.gateways_serving(parse_destination("41:7").unwrap()).count();
    assert_eq!((sites, a.imported().len(), a.refusals(b.id())), (10, 13, vec![]));
}

#[test]
fn gateways_probe_only_switches_that_answer_them_and_the_answers_fit_into_the_table() {
    let mut hub = Cluster::new(9);
    (3..=20).for_each(|id| hub.add_gateway(id));
    let mut peers = [1, 2, 3, 4, 5].map(Cluster::new);
    for other in &mut peers {
        (3..=1_000).for_each(|id| other.add_gateway(id));
        peer(&mut hub, other);
        sync(other, &mut hub);
    }
    (1..=20).for_each(|gateway| register_many(&mut hub, 7, gateway, gateway, 1));
    sync(&hub, &mut peers[0]);
    let reflected = |gateway: &Gateway| (gateway.unicast, hub.model.reflected_gateways(gateway.unicast).collect());
    let reflected: std::collections::BTreeMap<_, BTreeSet<_>> = hub.model.gateways().map(reflected).collect();
    assert!(reflected.values().all(|probers| (1_000..=MAX_REFLECTED).contains(&probers.len())));
    let mut probes = 0;
    for prober in peers[0].model.gateways() {
        for (_, target) in peers[0].model.probed_gateways(prober.unicast) {
            assert!(reflected[&target].contains(&prober.unicast));
            probes += 1;
        }
    }
    assert!((4_000..6_000).contains(&probes), "a quarter of all pairs, not {probes}");
}
