//! Endpoints that move to another port, whose clock is set back, and that must know how long a metaframe may be.

use super::*;
use crate::attachment::moves::MAX_WRONG_GUESSES;
use crate::site::{NextHop, Route};

/// The first number of an endpoint's claims: a time in µs.
const CLOCK: u64 = 1_800_000_000_000_000;
/// A rate that fits the link only once.
const RATE: u64 = 50;

/// A link that one metalink at port 3 fills. Returns its endpoint, whose claims count from `request`.
fn full_link(request: u64) -> (Bench, Station) {
    let mut bench = setup_with(|link| (link.capacity, link.endpoint_maximum) = (RATE, RATE));
    let mut laptop = Station { request, ..bench.attached(3, 1) };
    bench.connected(&mut laptop, RATE);
    (bench, laptop)
}

fn ports_with_metalinks(bench: &Bench) -> Vec<u16> {
    bench.model.metalinks_of(HERE).map(|metalink| metalink.endpoint.port).collect()
}

/// Claims at a port with the laptop's MAC address and this number. Returns the answer at that port.
fn claim_at(bench: &mut Bench, port: u16, request: u64) -> Kind {
    let mut station = bench.attached(port, 1);
    let connect = Kind::Connect(Connect { metanet: VIDEO, rate: RATE, lease: Lease::Short, request });
    bench.sends(&mut station, &connect).unwrap().pop().unwrap()
}

#[test]
fn an_endpoint_takes_its_capacity_to_another_port_and_back() {
    let (mut bench, laptop) = full_link(CLOCK);
    assert!(matches!(claim_at(&mut bench, 4, laptop.request + 1), Kind::Connected(_)));
    assert_eq!(ports_with_metalinks(&bench), [4]);

    assert!(matches!(claim_at(&mut bench, 3, laptop.request + 2), Kind::Connected(_)));
    assert_eq!(ports_with_metalinks(&bench), [3]);
}

#[test]
fn a_replayed_claim_at_the_old_port_does_not_undo_a_move() {
    let (mut bench, laptop) = full_link(CLOCK);
    claim_at(&mut bench, 4, laptop.request + 1);

    assert_eq!(code(&claim_at(&mut bench, 3, laptop.request)), RefusalCode::Replayed);
    assert_eq!(ports_with_metalinks(&bench), [4]);
}

#[test]
fn a_forged_address_at_another_port_has_only_a_few_guesses() {
    let (mut bench, laptop) = full_link(CLOCK);
    for guess in 0..MAX_WRONG_GUESSES {
        let wrong = laptop.request + 2 + u64::from(guess);
        assert_eq!(code(&claim_at(&mut bench, 4, wrong)), RefusalCode::NoRoom);
    }

    assert_eq!(code(&claim_at(&mut bench, 4, laptop.request + 1)), RefusalCode::NoRoom);
    assert_eq!(ports_with_metalinks(&bench), [3]);
}

#[test]
fn the_number_of_a_counter_proves_no_move() {
    let (mut bench, laptop) = full_link(0);
    assert_eq!(code(&claim_at(&mut bench, 4, laptop.request + 1)), RefusalCode::NoRoom);
    assert_eq!(ports_with_metalinks(&bench), [3]);
}

#[test]
fn a_stale_claim_is_refused_with_the_lowest_number_that_fits() {
    let (mut bench, laptop) = full_link(CLOCK);
    let answer = claim_at(&mut bench, 3, CLOCK / 2);
    let (code, refusal) = refused(&answer);
    assert_eq!((code, refusal.fits), (RefusalCode::Replayed, laptop.request + 1));

    assert!(matches!(claim_at(&mut bench, 3, refusal.fits), Kind::Connected(_)));
}

/// The routed MTU in the offer of a gateway with this site.
fn routed_mtu_of(site: &SiteConfig) -> Option<u16> {
    let mut bench = setup();
    bench.attachments.set_site(site);
    let mut host = station(3, 1);
    let frame = host.discover(400);
    let effects = bench.attachments.handle(bench.now, &bench.model, PuntReason::Discovery, host.port, &frame).unwrap();

    let [Effect::Send(offer)] = &effects[..] else { panic!("{effects:?}") };
    let (_, rest) = Ethernet::parse(&offer.frame).unwrap();
    let (_, message) = Substrate::parse(rest).unwrap();
    dmux_wire::internal::routed_mtu(message)
}

#[test]
fn an_offer_names_the_longest_metaframe_that_reaches_a_router() {
    let mut site = site();
    assert_eq!(routed_mtu_of(&site), Some(1480), "without an uplink, routers are on the LAN");

    for (name, mtu) in [("fibre", 1500), ("pppoe", 1492), ("narrow", 1280)] {
        site.next_hops.insert(name.into(), NextHop { port: 1, mac: MacAddr([2; 6]), mtu });
    }
    site.routes.push(Route { prefix: "192.0.2.0/24".parse().unwrap(), next_hops: vec!["narrow".into()] });
    site.routes.push(Route { prefix: "0.0.0.0/0".parse().unwrap(), next_hops: vec!["fibre".into()] });
    assert_eq!(routed_mtu_of(&site), Some(1456));

    site.routes[1].next_hops.push("pppoe".into());
    assert_eq!(routed_mtu_of(&site), Some(1448));
}
