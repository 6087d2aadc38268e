//! Draining of gateways, and what `dmux` reports about their announcements.

use std::net::{Ipv4Addr, SocketAddr};

use dmux_api::v1::event::What;
use dmux_lab::network::{End, cable};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::bgp::start_router;
use crate::support::namespace::{inside, ip};
use crate::support::{Gateway, free_addresses, prometheus, refused, succeed, wait};

/// Adds `[announce]` to the configuration and restarts the controller. A routing daemon would redistribute the routes.
fn announce(gateway: &mut Gateway, section: &str) {
    gateway.controller.kill();
    let file = gateway.dir.path().join("controller1.toml");
    let config = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{config}\n{section}")).unwrap();
    gateway.restart_controller();
    gateway.api.synced();
}

fn get(api: &str) -> Value {
    let all: Value = serde_json::from_str(&succeed(&["get", "announcements", "-o", "json", "--api", api])).unwrap();
    all[0].clone()
}

fn section(neighbour: SocketAddr) -> String {
    let address = neighbour.ip();
    let port = neighbour.port();
    format!("[announce]\nas = 64512\n[[announce.neighbours]]\naddress = \"{address}\"\nas = 65001\nport = {port}\n")
}

fn start_neighbour(address: SocketAddr) {
    start_router(address, &[Ipv4Addr::LOCALHOST], |_| ());
}

#[test]
fn a_drained_gateway_withdraws_its_prefixes_and_announces_them_again() {
    let mut gateway = Gateway::start(1);
    let neighbour = free_addresses(1)[0];
    announce(&mut gateway, &section(neighbour));
    let api = gateway.api.address().to_string();
    let does = |command: &str| succeed(&["gateway", command, "1", "--api", &api]);
    let no_session = |own: &Value| own["state"] == "withdrawn" && own["detail"] == "no BGP session is established";
    wait("nothing is announced without a session", || Some(get(&api)).filter(no_session));
    prometheus::has(&prometheus::scrape(gateway.metrics).unwrap(), &["dmux_announced 0"]);
    assert!(does("undrain").contains("does not announce 198.51.100.0/24: no BGP session is established"));

    let findings = ["bgp-session", "not-announced", "no-gateway"];
    findings.iter().for_each(|kind| gateway.api.finds(kind, ""));
    start_neighbour(neighbour);
    findings.iter().for_each(|kind| gateway.api.finds_no(kind, ""));
    let announced = wait("it announces", || Some(get(&api)).filter(|own| own["state"] == "announced"));
    assert_eq!((&announced["prefixes"][0], &announced["via"]), (&"198.51.100.0/24".into(), &"bgp".into()));
    let session = &announced["sessions"][0];
    assert_eq!(
        (&session["address"], &session["remote_as"]),
        (&neighbour.ip().to_string().into(), &65_001.into()),
        "{announced}"
    );
    assert_eq!(session["state"], "established");

    let tried = succeed(&["gateway", "drain", "1", "--dry-run", "--api", &api]);
    assert!(tried.contains("the cluster would accept it"), "{tried}");
    assert_eq!(get(&api)["state"], "announced", "nothing was done");

    let mut events = gateway.api.watch();
    let drained = does("drain");
    assert!(drained.contains("gateway 1 has withdrawn 198.51.100.0/24 after "), "{drained}");
    let states = ["draining", "withdrawn"].map(|state| {
        gateway.api.next(&mut events, state, |event| match &event.what {
            Some(What::Announcement(event)) => Some(event.now.clone()),
            _ => None,
        })
    });
    assert_eq!(states, ["draining", "withdrawn"]);
    assert!(does("drain").contains("was drained already"));
    let metrics = prometheus::scrape(gateway.metrics).unwrap();
    prometheus::has(&metrics, &["dmux_announced 0", "dmux_gateway_drained 1"]);
    let table = succeed(&["get", "announcements", "--api", &api]);
    assert!(table.contains("withdrawn") && table.contains("an operator drains the gateway"), "{table}");

    // It survives a restart.
    gateway.restart_controller();
    gateway.api.synced();
    wait("it is still withdrawn", || {
        Some(get(&api)).filter(|own| own["state"] == "withdrawn" && own["drained"] == true)
    });
    wait("the session is back", || Some(get(&api)).filter(|own| own["sessions"][0]["state"] == "established"));
    assert!(does("undrain").contains("gateway 1 announces 198.51.100.0/24 again"));
    assert!(does("undrain").contains("was not drained"));
    refused(&["gateway", "drain", "9", "--api", &api], &["no gateway 9", "dmux get gateways"]);
}

#[test]
#[ignore = "check"]
fn a_switch_that_hangs_or_ends_is_withdrawn() {
    let mut gateway = Gateway::start(1);
    let neighbour = free_addresses(1)[0];
    start_neighbour(neighbour);
    announce(&mut gateway, &section(neighbour));
    let api = gateway.api.address().to_string();
    let is = |state: &str, why: &str| {
        wait(why, || {
            let own = get(&api);
            (own["state"] == state && own["detail"].as_str()?.contains(why)).then_some(own)
        })
    };
    is("announced", "");
    // A test frame must have come back before missing ones count.
    let frames = gateway.api.switch().unwrap().packet_ins;
    wait("test frames come back", || gateway.api.switch().filter(|switch| switch.packet_ins > frames + 1));

    gateway.switch.signal(Signal::STOP).unwrap();
    is("announced", "the switch may be hanging");
    is("withdrawn", "the switch hangs");
    gateway.switch.signal(Signal::CONT).unwrap();
    is("announced", "");

    gateway.switch.kill();
    is("withdrawn", "the switch is not connected");
}

#[test]
#[ignore = "check"]
fn without_announce_an_operator_has_to_withdraw_the_prefixes() {
    let gateway = Gateway::start(1);
    let api = gateway.api.address().to_string();
    assert_eq!(get(&api)["state"], "not configured");
    let drained = succeed(&["gateway", "drain", "1", "--api", &api]);
    assert!(drained.contains("withdraw 198.51.100.0/24 at the upstream router"), "{drained}");
}

#[test]
#[ignore = "check"]
fn kernel_routes_follow_the_announcement_among_many_foreign_ones() {
    /// Enough for a dump of several datagrams.
    const FOREIGN: usize = 2048;
    inside(|| {
        cable(End::here("uplink").address("192.0.2.2", 24), End::here("far")).unwrap();
        let mut gateway = Gateway::start(1);
        let batch = gateway.dir.path().join("routes");
        // The kernel reports `congctl` as a name, where parsers of whole messages expect a number.
        let foreign = |n| format!("route add 10.{}.{}.0/24 via 192.0.2.9 proto bgp congctl reno\n", n / 256, n % 256);
        std::fs::write(&batch, (0..FOREIGN).map(foreign).collect::<String>()).unwrap();
        ip(&format!("-batch {}", batch.display()));
        ip("route add 203.0.113.0/24 via 192.0.2.9 proto 211 congctl reno");

        announce(&mut gateway, "[announce]\nvia = \"kernel\"\n");
        let own = || ip("route show proto 211").trim().to_owned();
        wait("the earlier route is replaced", || (own() == "198.51.100.0/24 via 192.0.2.1 dev uplink").then_some(()));
        succeed(&["gateway", "drain", "1", "--api", &gateway.api.address().to_string()]);
        wait("the route is removed", || own().is_empty().then_some(()));
        assert_eq!(ip("route show proto bgp").lines().count(), FOREIGN);
    });
}
