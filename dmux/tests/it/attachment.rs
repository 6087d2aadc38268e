//! Frames of an endpoint through a whole gateway: discovery, attachment, and a metalink that the metanet's owner
//! grants, also under a flood of discoveries.

use crate::support::{GATEWAY_MAC, Gateway, Process, host_mac, run_at, wait};
use dmux_wire::metalink::{
    self, Attach, AttachBody, Connect, Connected, Decoded, Discover, Kind, Lease, MetanetId, Offer, Release, Renew,
};
use dmux_wire::{CONTROL_MLI, Ethernet, MLI_DISCOVERY, MacAddr, ProtocolId, ProviderId, Substrate, Vlan, ethernet};

const PORT: u16 = 1;
const PROVISIONED: Vlan = Vlan { pcp: 5, dei: false, vid: 100 };
const VOICE: MetanetId = MetanetId { protocol: ProtocolId(42), provider: ProviderId(1) };

/// Starts the metanet's owner, which grants metalinks up to a rate.
fn serve(gateway: &Gateway, limit: &str, api: &str) -> Process {
    gateway.spawn("owner", &["metanet", "serve", "--protocol", "42", "--approve-up-to", limit, "--api", api])
}

fn frame(vlan: Option<Vlan>, dst: MacAddr, mli: u32, nonce: u64, kind: &Kind) -> Vec<u8> {
    let mut frame = Vec::new();
    Ethernet { dst, src: host_mac(PORT), vlan, ether_type: ethernet::SUBSTRATE }.emit(&mut frame);
    Substrate::new(mli).emit(&mut frame);
    frame.extend(metalink::encode(nonce, kind).expect("a message"));
    frame
}

/// The answer with this nonce in a frame to the endpoint.
fn answer(frame: &[u8], vlan: Option<Vlan>, mli: u32, nonce: u64) -> Option<Kind> {
    let (header, rest) = Ethernet::parse(frame).ok()?;
    let (substrate, rest) = Substrate::parse(rest).ok().filter(|_| header.ether_type == ethernet::SUBSTRATE)?;
    let Decoded { nonce: got, kind } = metalink::decode(rest).ok()?;
    let theirs = (header.src, header.dst, header.vlan, substrate.mli, got);
    (theirs == (GATEWAY_MAC, host_mac(PORT), vlan, mli, nonce)).then(|| kind.expect("every value in range"))
}

fn on_mli_0(gateway: &Gateway, dst: MacAddr, nonce: u64, kind: &Kind) -> Kind {
    let mut question = frame(None, dst, MLI_DISCOVERY, nonce, kind);
    question.resize(question.len().max(600), 0);
    gateway.ask(PORT, &question, "an answer on MLI 0", |frame| answer(frame, None, MLI_DISCOVERY, nonce))
}

fn on_control(gateway: &Gateway, nonce: u64, kind: &Kind) -> Kind {
    let vlan = Some(Vlan { pcp: 0, ..PROVISIONED });
    let question = frame(vlan, GATEWAY_MAC, CONTROL_MLI, nonce, kind);
    gateway.ask(PORT, &question, "an answer on the control MLI", |frame| {
        answer(frame, Some(PROVISIONED), CONTROL_MLI, nonce)
    })
}

/// Repeats a request until the metanet's owner has granted it.
fn granted(gateway: &Gateway, connect: &Kind) -> Connected {
    let mut nonce = 100;
    wait("the operator's grant", || {
        nonce += 1;
        match on_control(gateway, nonce, connect) {
            Kind::Connected(connected) => Some(connected),
            Kind::Pending(_) => None,
            other => panic!("{other:?}"),
        }
    })
}

fn attach(gateway: &Gateway) -> Offer {
    let Kind::Offer(offer) = on_mli_0(gateway, MacAddr::BROADCAST, 1, &Kind::Discover(Discover::default())) else {
        panic!("an offer")
    };
    let body = AttachBody { cookie: offer.cookie.clone(), gateway: offer.gateway, mac: host_mac(PORT) }.encode();
    let attach = Kind::Attach(Attach { body, chain: Vec::new(), signature: Vec::new() });
    let attached = on_mli_0(gateway, GATEWAY_MAC, 2, &attach);
    assert!(matches!(attached, Kind::Attached(_)), "{attached:?}");
    offer
}

#[test]
fn an_endpoint_gets_the_rate_that_its_metanet_owner_grants() {
    let gateway = Gateway::start_lan(2);
    let api = gateway.api.address().to_string();
    let does = |line: &str| run_at(&api, line);
    does("access-link put --gateway 1 --name lan --capacity 100M");
    does("metanet create --protocol 42 --name voice --by-operator --multipoint");
    assert!(gateway.api.services().iter().any(|s| s == "dmux.api.v1.MetanetService"));

    let offer = attach(&gateway);
    assert_eq!((offer.provisioned_vid, offer.provisioned_pcp, offer.multipoint_vid), (100, 5, Some(200)));
    assert_eq!(offer.metanets.iter().map(|m| (m.id, m.shared_mli)).collect::<Vec<_>>(), [(VOICE, Some(0xff_fc00))]);

    // The request is pending first, and then decided by an owner that connects later.
    let connect = Kind::Connect(Connect { metanet: VOICE, rate: 20_000_000, lease: Lease::Long, request: 1 });
    let pending = on_control(&gateway, 3, &connect);
    assert!(matches!(pending, Kind::Pending(_)), "{pending:?}");
    let _serving = serve(&gateway, "15M", &api);
    let connected = granted(&gateway, &connect);
    assert_eq!((connected.metanet, connected.rate, connected.lease), (VOICE, 15_000_000, Lease::Long));
    let metalinks = does("get metalinks");
    assert!(metalinks.contains("15 Mbit/s") && metalinks.contains(&host_mac(PORT).to_string()), "{metalinks}");

    let renewed = on_control(&gateway, 1_000, &Kind::Renew(Renew { mli: connected.mli }));
    assert!(matches!(renewed, Kind::Connected(renewed) if renewed.mli == connected.mli), "{renewed:?}");
    let released = on_control(&gateway, 1_001, &Kind::Release(Release { mli: connected.mli }));
    assert!(matches!(released, Kind::Released(_)), "{released:?}");
    assert!(!does("get metalinks").contains("15 Mbit/s"));
    let counted = wait("the answers are counted", || {
        let switch = gateway.api.switch()?;
        (switch.attached == 1 && switch.endpoints.iter().any(|e| e.what == "connected")).then_some(switch.endpoints)
    });
    assert!(counted.iter().any(|e| e.what == "offer" && e.count > 0), "{counted:?}");
}

/// A metanet owner can connect to any controller, and receives the requests of all gateways.
#[test]
#[ignore = "check"]
fn a_request_reaches_an_operator_that_named_another_controller() {
    let gateway = Gateway::start_cluster_access();
    let api = gateway.api.address().to_string();
    let does = |line: &str| run_at(&api, line);
    does("access-link put --gateway 1 --name lan --capacity 100M");
    does("metanet create --protocol 42 --name voice --by-operator");

    // The controller of another gateway, which has no switch.
    let other = &gateway.others[0].1;
    wait("all gateways are known", || other.gateways().filter(|gateways| gateways.len() == 3));

    let serving = serve(&gateway, "5M", &other.address().to_string());
    attach(&gateway);
    let connect = Kind::Connect(Connect { metanet: VOICE, rate: 20_000_000, lease: Lease::Short, request: 1 });
    let connected = granted(&gateway, &connect);
    assert_eq!((connected.rate, connected.lease), (5_000_000, Lease::Short));
    // The gateway's own controller was not named.
    let through = format!("requests from gateway g1 through {}", other.address());
    assert!(serving.log().contains(&through), "{through}");
}

/// Discoveries from random addresses exhaust the switch's meter for discoveries, but not the meters of attached
/// endpoints.
#[test]
#[ignore = "check"]
fn a_flood_of_discoveries_does_not_affect_attached_endpoints() {
    const FLOODER: u16 = 2;
    let gateway = Gateway::start_lan(2);
    let api = gateway.api.address().to_string();
    let does = |line: &str| run_at(&api, line);
    does("access-link put --gateway 1 --name lan --capacity 100M");
    does("metanet create --protocol 42 --name voice --admit-up-to 10M");
    attach(&gateway);
    let discover = frame(None, MacAddr::BROADCAST, MLI_DISCOVERY, 1, &Kind::Discover(Discover::default()));
    let mut sent: u64 = 0;
    for request in 1..=20 {
        for _ in 0..200 {
            sent += 1;
            let mut flood = discover.clone();
            flood[6..12].copy_from_slice(&MacAddr::from_u64(0x0200_0000_0000 + sent).0);
            flood.resize(600, 0);
            gateway.send(FLOODER, &flood);
        }
        let rate = 1_000_000 + request;
        let connect = Kind::Connect(Connect { metanet: VOICE, rate, lease: Lease::Short, request });
        let answer = on_control(&gateway, 100 + request, &connect);
        assert!(matches!(answer, Kind::Connected(connected) if connected.rate == rate), "{answer:?}");
    }
    let switch = wait("the flood is dropped", || {
        let switch = gateway.api.switch()?;
        switch.drops.iter().any(|drop| drop.reason == "punt_rate" && drop.packets > 0).then_some(switch)
    });
    assert_eq!(switch.attached, 1, "a flood of discoveries stores no state");
}
