//! The entries in `bmv2-configs/sample/` are those that a controller plans for the sample's network.
//!
//! ```text
//! controller.toml, one router, one metalink ─▶ plan ─┬─▶ entries, multicast groups ─▶ s1-runtime.json
//!                                                    └─▶ the metalink's meter ─▶ docs/guide/mininet.md
//! ```

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};

use dmux_controller_core::model::{
    AccessLink, Admission, Claim, Command, Destination, Endpoint, Gateway, LeaseKind, Level, LinkKey, Metanet, Model,
    Registration, RegistrationKey,
};
use dmux_controller_core::plan::{Entry, MeterRate, Plan, SiteConfig, plan};
use dmux_controller_core::selection::{LocalState, Selection};
use dmux_wire::{DMUX_PORT, GatewayId, MacAddr, ProtocolId, ProviderId};

use crate::runtime_json;

const CONFIGURATION: &str = "bmv2-configs/sample/controller.toml";
const ENTRIES: &str = "bmv2-configs/sample/s1-runtime.json";
const GUIDE: &str = "docs/guide/mininet.md";
/// With this variable in its environment, the test writes the entries before it compares them.
const REWRITE: &str = "DMUX_REWRITE_SAMPLE";

// The network of `network.py`, and what the guide creates in it when a controller runs.
const GATEWAY: GatewayId = GatewayId(1);
const GATEWAY_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const ROUTER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 2, 1), DMUX_PORT);
const IPV6: ProtocolId = ProtocolId(41);
const PROVIDER: ProviderId = ProviderId(7);
const ALICE: Endpoint = Endpoint { port: 3, mac: MacAddr([2, 0, 0, 0, 3, 1]) };
/// In bit/s.
const LINK_CAPACITY: u64 = 10_000_000;
/// In bit/s.
const METALINK_RATE: u64 = 100_000;

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn site() -> SiteConfig {
    let configuration = fs::read_to_string(in_repository(CONFIGURATION)).unwrap();
    let (_, site) = configuration.split_once("\n[site]\n").expect("the configuration ends with [site]");
    SiteConfig::parse(site).unwrap()
}

/// The replicated state of a cluster with one gateway, one protocol router and one metalink.
fn model() -> Model {
    let gateway = Gateway { id: GATEWAY, name: "s1".into(), unicast: GATEWAY_ADDRESS, api: String::new(), node: 1 };
    let registration = Registration {
        key: RegistrationKey { protocol: IPV6, router: ROUTER },
        provider: PROVIDER,
        weight: 1,
        gateway: GATEWAY,
        public_key: [0; 32],
        sequence: 1,
        name: "r1".into(),
        registered_at: 0,
        not_after: 0,
        draining: None,
        chain: Vec::new(),
    };

    let link = LinkKey { gateway: GATEWAY, name: "lan".into() };
    let metanet = Destination { protocol: IPV6, provider: ProviderId::ANY };
    let claim = Claim {
        link: link.clone(),
        endpoint: ALICE,
        metanet,
        rate: METALINK_RATE,
        lease: LeaseKind::Long,
        request: 1,
        by_operator: true,
        chain: Vec::new(),
    };

    let commands = [
        Command::RaiseLevel { level: Level::NEWEST },
        Command::PutGateway { at: 0, gateway },
        Command::Register { at: 0, registration },
        Command::PutAccessLink { at: 0, link: AccessLink::new(link, LINK_CAPACITY) },
        Command::PutMetanet { at: 0, metanet: Metanet::new(metanet, "ipv6", Admission::ByOperator) },
        Command::ClaimMetalink { at: 0, claim },
    ];
    let mut model = Model::new();
    for command in commands {
        let index = model.applied() + 1;
        assert_eq!(model.apply_command(index, &command).refusal(), None);
    }
    model
}

fn sample_plan() -> Plan {
    let (plan, _) = plan(&model(), &LocalState::new(GATEWAY), &site(), &Selection::default());
    plan
}

#[test]
fn the_sample_entries_are_those_of_the_plan() {
    let plan = sample_plan();
    let mut entries: Vec<Entry> = plan.table_entries().values().cloned().collect();
    // An entry comes after those that it refers to, as in the controller's writes.
    entries.sort_by_key(Entry::stage);
    let planned = runtime_json::file(&entries, plan.fixtures().values());

    let path = in_repository(ENTRIES);
    if std::env::var_os(REWRITE).is_some() {
        fs::write(&path, &planned).unwrap();
    }
    let committed = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == planned,
        "{ENTRIES} is stale; run `{REWRITE}=1 cargo test -p dmux-conformance --test it sample_entries`"
    );
}

/// The runtime JSON has no meters, so the guide sets the metalink's meter by hand.
#[test]
fn the_guide_sets_the_planned_meter() {
    let rate = MeterRate::of_bits(METALINK_RATE);
    assert!(sample_plan().meter_rates().values().any(|planned| *planned == rate));

    let MeterRate { per_second, burst } = rate;
    let arguments = format!("cir={per_second}, cburst={burst}, pir={per_second}, pburst={burst}");
    let guide = fs::read_to_string(in_repository(GUIDE)).unwrap();
    assert!(guide.contains(&arguments), "{GUIDE} must set the meter to `{arguments}`");
}
