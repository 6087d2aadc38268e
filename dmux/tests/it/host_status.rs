//! `dmux client status` and `dmux router status` show what the running processes have learned.

use serde_json::Value;

use crate::hosts::router;
use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, Process, host_address, wait};

/// The status of the only client or router in a host's network namespace. `None` unless one runs there.
fn status(host: &Host, daemon: &str) -> Option<Value> {
    let output = host.command(DMUX).args([daemon, "status", "-o", "json"]).output();
    let mut list: Vec<Value> = serde_json::from_slice(&output.expect("dmux runs").stdout).ok()?;
    assert_eq!(list.len(), 1, "{list:?}");
    list.pop()
}

#[test]
#[ignore = "long"]
fn clients_and_routers_show_their_paths_and_why_they_are_silent() {
    inside(|| {
        let ([here, there], gateway) = Gateway::start_with_hosts();
        let credentials = gateway.certify("r", 7, host_address(2));
        let mut far = router(&gateway, &there, 2, &credentials);
        let mut command = here.command(DMUX);
        let client = Process::spawn(gateway.dir.path(), "client", command.arg("client")).unwrap();

        let connected = wait("the client has an address and a round-trip time", || {
            status(&here, "client").filter(|shown| shown["address"].is_string() && shown["rtt_ms"].is_number())
        });
        let address = connected["address"].as_str().unwrap_or_default();
        assert!(address.starts_with("2001:db8:7:"), "{connected}");
        assert_eq!((&connected["device"], &connected["mtu"]), (&"dmux0".into(), &1456.into()), "{connected}");
        assert_eq!((&connected["silent"], &connected["problem"]), (&false.into(), &Value::Null), "{connected}");
        wait("the address is in the log", || client.log().contains(address).then_some(()));

        let registered = wait("the gateway answers keepalives", || {
            status(&there, "router").filter(|shown| shown["registrations"][0]["rtt_ms"].is_number())
        });
        let registration = &registered["registrations"][0];
        assert_eq!((&registration["gateway"], &registration["protocol"]), (&1.into(), &41.into()), "{registered}");
        assert_eq!((&registered["device"], &registered["address"]), (&"v6".into(), &"2001:db8:7::1".into()));
        assert_eq!(status(&there, "client"), None, "the client runs in another network namespace");

        far.kill();
        assert_eq!(status(&there, "router"), None, "the name of the socket ends with the process");
        let lacks_router = |shown: &Value| shown["problem"].as_str().is_some_and(|text| text.contains("no router of"));
        let silent = wait("probes stay unanswered", || status(&here, "client").filter(lacks_router));
        assert_eq!(silent["silent"], true, "{silent}");
        assert_eq!(silent["address"], connected["address"]);
        drop(client);
    });
}
