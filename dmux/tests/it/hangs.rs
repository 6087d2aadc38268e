//! Diagnosis while a controller or a switch hangs: its connections stay open, and no call is answered.

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{Gateway, get, prometheus, succeed, wait};

/// The resources of `dmux get`, which fails if the controller does not answer within 5 s.
const ALL: [&str; 20] = [
    "gateways",
    "nodes",
    "routers",
    "latencies",
    "coordinates",
    "switches",
    "ports",
    "announcements",
    "next-hops",
    "changes",
    "revocations",
    "metanets",
    "endpoints",
    "metalinks",
    "leases",
    "capacity",
    "groups",
    "members",
    "prefixes",
    "peers",
];

#[test]
#[ignore = "long"]
fn a_switch_that_hangs_is_reported_and_blocks_no_answer() {
    let gateway = Gateway::start_cluster_access();
    let (own, other) = (gateway.api.address().to_string(), gateway.others[0].1.address().to_string());
    let mut events = gateway.api.watch();
    gateway.switch.signal(Signal::STOP).unwrap();
    // Before and after the keepalive timeout.
    for resource in ALL {
        succeed(&["get", resource, "--api", &own]);
    }
    gateway.api.next(&mut events, "the switch hangs", |event| match &event.what {
        Some(dmux_api::v1::event::What::Switch(switch)) => {
            (switch.now == "disconnected" && switch.detail.contains("hangs")).then_some(())
        }
        _ => None,
    });
    for resource in ALL {
        succeed(&["get", resource, "--api", &own]);
    }
    for api in [&own, &other] {
        let switch = &get(api, "switches")[0];
        assert_eq!(switch["state"], "no answer", "{switch}");
        assert!(switch["silent_ms"].as_u64().is_some_and(|ms| ms > 0), "{switch}");
        let gateways = get(api, "gateways");
        assert_eq!((&gateways[0]["switch"], &gateways[0]["reachable"]), (&"no answer".into(), &false.into()));
    }
    let metrics = prometheus::scrape(gateway.metrics).expect("the controller's metrics");
    prometheus::has(&metrics, &["dmux_switch_state{state=\"no answer\"} 1"]);

    gateway.switch.signal(Signal::CONT).unwrap();
    gateway.api.synced();
    assert_eq!(get(&other, "gateways")[0]["switch"], "reachable", "as its own controller reports");
}

#[test]
#[ignore = "long"]
fn a_controller_that_hangs_is_named_in_answers() {
    let gateway = Gateway::start_cluster_access();
    let api = gateway.api.address().to_string();
    let leads = |node: &Value| node["role"] == "leader";
    wait("there is a leader", || get(&api, "nodes").as_array()?.iter().any(leads).then_some(()));
    // The leader, unless it is the queried controller.
    let stopped = usize::from(leads(&get(&api, "nodes")[2]));
    gateway.others[stopped].0.signal(Signal::STOP).unwrap();
    let id = stopped + 2;
    for resource in ALL {
        succeed(&["get", resource, "--api", &api]);
    }
    let silent = wait("the leader reports how long it has been silent", || {
        let nodes = get(&api, "nodes");
        let node = nodes[stopped + 1].clone();
        (nodes.as_array()?.iter().any(leads) && node["silent_ms"].is_u64()).then_some(node)
    });
    assert_eq!((&silent["id"], &silent["role"]), (&id.into(), &"silent".into()));
    let (gateways, switches) = (get(&api, "gateways"), get(&api, "switches"));
    for (list, key, state) in [(&gateways, "role", "silent"), (&switches, "state", "controller unreachable")] {
        let row = &list[stopped + 1];
        assert!(row[key] == state && row["silent_ms"].is_u64(), "{row}");
    }
    gateway.others[stopped].0.signal(Signal::CONT).unwrap();
    wait("it answers again", || (get(&api, "gateways")[stopped + 1]["role"] != "silent").then_some(()));
}
