//! Membership changes of the controllers' cluster, through any controller.

use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, PKCS_ED25519};
use serde_json::Value;

use crate::support::{DMUX, controllers, get, refused, succeed, testbed, wait};

/// A CA certificate that was issued for a year and expires in this number of days.
pub fn ends_in(days: u64) -> String {
    let day = Duration::from_secs(86_400);
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let end = SystemTime::now() + day * u32::try_from(days).unwrap() + day / 2;
    (params.not_before, params.not_after) = ((end - day * 365).into(), end.into());
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    params.self_signed(&key).unwrap().pem()
}

#[test]
fn a_node_joins_loses_its_vote_and_leaves_with_its_gateway() {
    let (folder, testbed) = testbed();
    let dir = folder.path();
    std::fs::write(dir.join("authority/ca.crt"), ends_in(19)).unwrap();
    let all = controllers::<4>(3);
    let _first: Vec<_> = all[..3].iter().map(|c| testbed.start_controller(c, &["--bootstrap"]).unwrap()).collect();
    let apis: Vec<_> = all.iter().map(|c| c.api.to_string()).collect();

    // All controllers return the same list.
    let nodes = |api: &str| -> Vec<(u64, String, bool)> {
        let shown: Value = get(api, "nodes");
        let node = |node: &Value| {
            let role = node["role"].as_str().expect("a role");
            let role = if role == "leader" { "follower" } else { role };
            (node["id"].as_u64().expect("an id"), role.to_owned(), node["votes"] == true)
        };
        shown.as_array().expect("a list").iter().map(node).collect()
    };
    let are = |expected: &[(u64, &str, bool)]| {
        let expected: Vec<_> = expected.iter().map(|(id, role, votes)| (*id, (*role).to_owned(), *votes)).collect();
        for api in &apis[..3] {
            wait(&format!("{expected:?}"), || (nodes(api) == expected).then_some(()));
        }
    };
    let first = [1, 2, 3].map(|id| (id, "follower", true));
    wait("there is a leader", || {
        let shown = Command::new(DMUX).args(["get", "nodes", "--api", &apis[0]]).output();
        shown.is_ok_and(|shown| String::from_utf8_lossy(&shown.stdout).contains("leader")).then_some(())
    });
    are(&first);
    let mut fourth = testbed.start_controller(&all[3], &["--join", &all[0].raft.to_string()]).unwrap();
    are(&[&first[..], &[(4, "follower", true)]].concat());
    for (api, what, role) in [(&apis[1], "demote", "learner"), (&apis[2], "promote", "follower")] {
        succeed(&["node", what, "4", "--api", api]);
        are(&[&first[..], &[(4, role, what == "promote")]].concat());
    }
    // The queried controller gets each switch's state from its own controller, over the cluster's connections.
    wait("all four controllers tell of their switches", || {
        let switches: Value =
            serde_json::from_str(&succeed(&["get", "switches", "-o", "json", "--api", &apis[2]])).ok()?;
        let own = switches.as_array()?.iter().filter(|switch| switch["state"] == "disconnected").count();
        (own == 4).then_some(())
    });
    // The same for warnings about certificates.
    let ends = |node| format!("node {node}: authority: ");
    let said = wait("all four controllers tell of their certificates", || {
        let shown = Command::new(DMUX).args(["get", "nodes", "--api", &apis[2]]).output();
        let said = String::from_utf8_lossy(&shown.ok()?.stderr).into_owned();
        (1..=4).all(|node| said.contains(&ends(node))).then_some(said)
    });
    assert!(said.contains("the certificate expires in 19 days; issue a new one"), "{said}");
    assert!(succeed(&["get", "nodes", "-o", "wide", "--api", &apis[0]]).contains("valid for 19 days"));

    fourth.kill();
    are(&[&first[..], &[(4, "silent", true)]].concat());
    refused(
        &["gateway", "remove", "--gateway", "4", "--api", &apis[0]],
        &["node 4 controls gateway g4", "dmux node remove 4"],
    );
    succeed(&["node", "remove", "4", "--api", &apis[1]]);
    are(&first);
    assert!(succeed(&["gateway", "remove", "--gateway", "4", "--api", &apis[0]]).contains("gateway 4 is removed"));
    refused(&["gateway", "remove", "--gateway", "4", "--api", &apis[0]], &["no gateway 4"]);
    refused(&["node", "promote", "9", "--api", &apis[0]], &["node 9 is not a member"]);
    refused(&["node", "remove", "9", "--api", &apis[0]], &["node 9 is not a member"]);
}
