//! Rates of metalinks, as routers ask for them.

use std::sync::Arc;

use dmux_wire::MacAddr;
use dmux_wire::control::GetRates;
use dmux_wire::internal::{MAX_RATES, RATE_PADDING};

use super::*;
use crate::lending::Loans;
use crate::model::{AccessLink, Admission, Claim, Destination, Endpoint, LeaseKind, LinkKey, MAX_RATE, Metanet, Mli};

const RATE: u64 = 2_000_000;
const OTHER_PROTOCOL: ProtocolId = ProtocolId(42);

/// Leases a metalink to a new endpoint with this number.
fn lease(site: &mut Site, gateway: GatewayId, protocol: ProtocolId, number: u8, rate: u64) -> Mli {
    let link = LinkKey { gateway, name: "lan".into() };
    let metanet = Destination::any(protocol);
    let admission = Admission::Automatic { up_to: MAX_RATE };
    site.apply(&Command::PutAccessLink { at: 0, link: AccessLink::new(link.clone(), MAX_RATE) });
    site.apply(&Command::PutMetanet { at: 0, metanet: Metanet::new(metanet, &format!("net {protocol}"), admission) });

    let endpoint = Endpoint { port: 2, mac: MacAddr([2, 0, 0, 0, 1, number]) };
    let claim =
        Claim { link, endpoint, metanet, rate, lease: LeaseKind::Short, request: 1, by_operator: false, chain: vec![] };
    let reply = site.apply(&Command::ClaimMetalink { at: 0, claim });
    let Reply::Metalink { mli, .. } = reply else { panic!("no metalink: {reply:?}") };
    mli
}

fn request(gateway: GatewayId, mlis: &[Mli]) -> GetRates {
    GetRates {
        protocol: PROTOCOL.0.into(),
        gateway: gateway.0.into(),
        mlis: mlis.iter().map(|mli| mli.0).collect(),
        padding: vec![0; mlis.len() * RATE_PADDING],
    }
}

/// The rates that the gateway reports to this source, or `None` if it does not answer.
fn ask(site: &mut Site, from: SocketAddrV4, request: GetRates) -> Option<Vec<u64>> {
    let replies = site.send_from(from, &encode(u64::MAX, Kind::GetRates(request)).unwrap());
    match &replies[..] {
        [] => None,
        [Kind::Rates(answer)] => Some(answer.rates.iter().map(|reported| reported.rate).collect()),
        _ => panic!("rates, not {replies:?}"),
    }
}

fn with_router() -> Site {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    site
}

#[test]
fn a_router_learns_a_rate_with_its_loan_and_that_of_another_gateway_without() {
    const LOAN: u64 = 500_000;
    let mut site = with_router();
    let here = lease(&mut site, HERE, PROTOCOL, 1, RATE);
    let there = lease(&mut site, THERE, PROTOCOL, 1, 2 * RATE);
    site.registrar.set_meters(Arc::new(Loans::from([(here, LOAN), (there, LOAN)])), 0);

    assert_eq!(ask(&mut site, ROUTER, request(HERE, &[here])), Some(vec![RATE + LOAN]));
    assert_eq!(ask(&mut site, ROUTER, request(THERE, &[there])), Some(vec![2 * RATE]));
}

#[test]
fn a_metalink_of_another_protocol_looks_like_none() {
    let mut site = with_router();
    let other = lease(&mut site, HERE, OTHER_PROTOCOL, 1, RATE);

    assert_eq!(ask(&mut site, ROUTER, request(HERE, &[other, Mli(999)])), Some(vec![0, 0]));
}

#[test]
fn only_the_address_port_and_protocol_of_a_registration_get_an_answer() {
    let mut site = with_router();
    let own = lease(&mut site, HERE, PROTOCOL, 1, RATE);
    let other = lease(&mut site, HERE, OTHER_PROTOCOL, 2, RATE);

    let other_port = SocketAddrV4::new(*ROUTER.ip(), 1);
    let other_address = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 99), ROUTER.port());
    assert_eq!(ask(&mut site, other_port, request(HERE, &[own])), None);
    assert_eq!(ask(&mut site, other_address, request(HERE, &[own])), None);
    let other_protocol = GetRates { protocol: OTHER_PROTOCOL.0.into(), ..request(HERE, &[other]) };
    assert_eq!(ask(&mut site, ROUTER, other_protocol), None);
}

#[test]
fn the_padding_is_enough_for_the_longest_answer_and_needed_for_it() {
    let mut site = with_router();
    let mli = lease(&mut site, HERE, PROTOCOL, 1, MAX_RATE);
    site.registrar.set_meters(Arc::default(), 40);

    for count in [1, MAX_RATES] {
        let padded = request(HERE, &vec![mli; count]);
        assert_eq!(ask(&mut site, ROUTER, padded.clone()), Some(vec![MAX_RATE; count]));
        assert_eq!(ask(&mut site, ROUTER, GetRates { padding: Vec::new(), ..padded }), None);
    }
    assert_eq!(ask(&mut site, ROUTER, request(HERE, &[mli; MAX_RATES + 1])), None);
}
