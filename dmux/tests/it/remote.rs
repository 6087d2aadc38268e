//! Remote operators, with the permissions in their certificates.

use std::path::Path;
use std::process::Command;

use crate::support::{DMUX, controllers, free_addresses, refused, set_section, succeed, testbed, wait};

/// Runs `dmux` with a user's own contexts. Returns whether it succeeded, and its output.
fn dmux(dir: &Path, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(DMUX);
    let outcome = dmux_lab::outcome(command.args(arguments).env("DMUX_CONTEXTS", dir.join("contexts.toml"))).unwrap();
    (outcome.is_success(), outcome.text)
}

#[test]
fn a_certificate_determines_an_operators_permissions() {
    let (folder, testbed) = testbed();
    let dir = folder.path();
    let path = |name: &str| dir.join(name).display().to_string();
    let (operators, strangers) = (path("operators"), path("strangers"));
    for authority in [&operators, &strangers] {
        succeed(&["ca", "init", "--out", authority]);
    }
    succeed(&["ca", "controller", "--ca", &operators, "--host", "127.0.0.1", "--name", "g1", "--out", &path("shown")]);
    for (name, role, ca) in [("alice", "read", &operators), ("bob", "admin", &operators), ("eve", "admin", &strangers)]
    {
        succeed(&["ca", "operator", "--ca", ca, "--role", role, "--name", name, "--out", &path(name)]);
    }
    let [mut controller] = controllers(1);
    let api = free_addresses(1)[0].to_string();
    let files = [("cert", "shown/controller.crt"), ("key", "shown/controller.key"), ("ca", "operators/ca.crt")];
    set_section(&mut controller, "api.remote", &files);
    controller.set("api.remote.listen", api.clone());
    let file = testbed.write_config(&controller).unwrap();
    // `--check` starts nothing, and the switch is not running.
    let checked = succeed(&["controller", "--check", &file]);
    assert!(checked.contains("the switch does not answer") && checked.contains("node 1 of gateway 1"), "{checked}");
    let process = testbed.start_controller(&controller, &["--bootstrap"]).unwrap();

    let put = |name: &str| dmux(dir, &["context", "put", name, "--api", &api, "--credentials", &path(name)]);
    assert!(put("alice").0 && put("bob").0);
    wait("the controller answers", || dmux(dir, &["get", "nodes"]).1.contains("leader").then_some(()));
    let create = ["group", "create", "198.51.100.20:80/tcp", "--name", "web"];
    let as_who = |name: &'static str, arguments: &[&str]| dmux(dir, &[arguments, &["--context", name]].concat());
    assert!(as_who("alice", &["get", "groups"]).0);
    let (done, said) = as_who("alice", &create);
    assert!(!done && said.contains("role read") && said.contains("requires operate"), "{said}");
    assert!(process.log().contains("an operator was refused") && process.log().contains("role read"));
    let (done, said) = as_who("bob", &create);
    assert!(done, "{said}");
    assert!(process.log().contains("by=\"bob\"") && process.log().contains("PutGroup"), "{}", process.log());
    let (done, said) = as_who("oslo", &["get", "groups"]);
    assert!(!done && said.contains("alice, bob"), "{said}");

    // An operator with a certificate of another CA.
    assert!(put("eve").0);
    let (done, said) = as_who("eve", &["get", "groups"]);
    assert!(!done && said.contains("refuses the connection"), "{said}");
    let told = "the remote operator API refused a connection from=\"127.0.0.1\"";
    wait("it is in the controller's log", || process.log().contains(told).then_some(()));
    assert!(process.log().contains("it trusts another CA"), "{}", process.log());
    // This operator trusts the controller, but the controller does not trust the operator.
    std::fs::copy(dir.join("operators/ca.crt"), dir.join("eve/ca.crt")).unwrap();
    let (done, said) = as_who("eve", &["get", "groups"]);
    assert!(!done && said.contains("refuses the"), "{said}");
    let plain = ["get", "groups", "--api", &api];
    refused(&plain, &["needs a certificate", "--context"]);
    assert!(as_who("alice", &plain).0);
    let (done, said) = as_who("alice", &["get", "groups", "--api", &controller.api.to_string()]);
    assert!(!done && said.contains("does not speak TLS"), "{said}");
    let down = free_addresses(1)[0].to_string();
    assert!(
        dmux(dir, &["context", "create", "both", "--api", &down, "--api", &api, "--credentials", &path("alice")]).0
    );
    assert!(dmux(dir, &["status"]).1.contains("asked: g1"));
    let (_, said) = dmux(dir, &["ping", "--protocol", "41", "--from-gateway", "--context", "both"]);
    assert!(said.contains("protocol 41"), "{said}");

    // The controller uses a new certificate without a restart, but not a certificate without its key.
    let fingerprint = || std::fs::read(dir.join("shown/controller.crt")).unwrap();
    let before = fingerprint();
    succeed(&["ca", "controller", "--ca", &operators, "--host", "127.0.0.1", "--name", "g2", "--out", &path("later")]);
    std::fs::copy(dir.join("later/controller.crt"), dir.join("shown/controller.crt")).unwrap();
    wait("half of it is refused", || process.log().contains("is unusable").then_some(()));
    assert!(as_who("alice", &["get", "nodes"]).0, "the one of before stays in use");
    std::fs::copy(dir.join("later/controller.key"), dir.join("shown/controller.key")).unwrap();
    wait("the new one is in use", || process.log().contains("new certificates are in use").then_some(()));
    assert!(fingerprint() != before && as_who("alice", &["get", "nodes"]).0);

    assert!(as_who("alice", &["get", "certificates"]).1.contains("operator bob"));
    succeed(&["revoke", "--cert", &path("bob/operator.crt"), "--api", &controller.api.to_string()]);
    wait("his key is revoked", || as_who("bob", &["get", "groups"]).1.contains("is revoked").then_some(()));
}
