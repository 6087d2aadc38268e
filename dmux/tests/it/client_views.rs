//! `dmux status` is critical exactly while clients fail, at every controller, and names the cause.

use std::fs;

use rustix::process::Signal;

use crate::support::namespace::{inside, ip};
use crate::support::sites::{ALL, GROUP, Sites};
use crate::support::{reserve_processors, wait};

const ROUTER: &str = "router --address 10.1.2.2 --protocol 41 --provider 7 --credentials router";

#[test]
#[ignore = "long"]
fn a_firewall_at_one_gateway_is_found_at_all() {
    inside(|| {
        let sites = Sites::new();
        let _gateways = sites.start();
        let before_router = "from 10.0.3.1 to 10.1.2.2 blackhole";
        ip(&format!("rule add {before_router}"));
        let _router = sites.on_server(2, &format!("{ROUTER} --echo"));
        let _server = sites.serve(2, &["tcp"]);
        sites.until_status(&ALL, 2, "is registered, but answers no checks of g3");
        ip(&format!("rule del {before_router}"));
        sites.until_status(&ALL, 0, "");

        ip("rule add iif g1 ipproto 4 blackhole");
        sites.until_status(&ALL, 2, &format!("g1: clients of group tcp ({GROUP}/tcp) get no answer through g2"));
        ip("rule del iif g1 ipproto 4 blackhole");
        sites.until_status(&ALL, 0, "");

        ip("rule add to 10.0.3.10 ipproto tcp dport 51720 blackhole");
        sites.until_status(&[3], 1, "the other controllers have a quorum");
        wait("the leader", || {
            Some(sites.run(3, "get nodes")).filter(|nodes| nodes.contains("leader") && !nodes.contains("candidate"))
        });
    });
}

#[test]
#[ignore = "long"]
fn causes_are_named_also_after_restarts() {
    inside(|| {
        let sites = Sites::new();
        let mut gateways = sites.start();
        let _router = sites.on_server(2, &format!("{ROUTER} --echo"));
        let _server = sites.serve(2, &["tcp"]);
        sites.until_status(&ALL, 0, "1 router");

        sites.run(1, "group create 198.51.100.21:7/tcp --name near");
        sites.run(1, "group scope tcp --clients 10.2.0.0/16 --to near");
        sites.run(1, "member drain tcp s2");
        sites.until_status(&ALL, 1, "3 problems");
        sites.run(1, "member undrain tcp s2");

        sites.edit(3, |text| text.replace("[switch]", "[swatch]"));
        gateways[2].controller.signal(Signal::HUP).unwrap();
        sites.until_status(&ALL, 1, "[reload] g3: its new configuration is unusable");
        sites.edit(3, |text| text.replace("[swatch]", "[switch]"));
        gateways[2].controller.signal(Signal::HUP).unwrap();
        sites.until_status(&[1], 1, "1 problem");

        sites.run(2, "ca init --out next --name next");
        fs::copy(sites.path(2, "next/ca.crt"), sites.path(2, "dmux/authority/ca.crt")).unwrap();
        sites.until_status(&ALL, 2, "refuses 10.1.2.2:7");
        sites.until_status(&ALL, 2, "has no live router");
        fs::copy(sites.path(2, "../authority/ca.crt"), sites.path(2, "dmux/authority/ca.crt")).unwrap();
        sites.until_status(&[1], 1, "1 problem");

        sites.run(2, "revoke --cert router/router.crt");
        sites.until_status(&ALL, 2, "has no live router: g2 refuses 10.1.2.2");
        gateways.iter_mut().for_each(|site| site.controller.restart().unwrap());
        sites.until_status(&ALL, 2, "critical [no-router]");
        sites.run(2, "revoke --cert member/member.crt");
        sites.until_status(&ALL, 2, "has no members: g2 refuses 10.1.2.2:7: a key is revoked");

        gateways[0].switch.signal(Signal::STOP).unwrap();
        sites.until_status(&[2], 2, "[switch-down] g1");
        assert!(!sites.output(2, "status").1.contains("next-hop"));
    });
}

#[test]
#[ignore = "long"]
fn a_program_reports_its_problem() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::new();
        let _gateways = sites.start();
        let mut program = dmux_kit::router::Router::bind("10.1.2.254:6000".parse().unwrap()).unwrap();
        let _router = sites.on_server(2, &format!("{ROUTER} --socket 10.1.2.254:6000 --events"));
        program.receive(Some(crate::support::PATIENCE)).unwrap().expect("the list of peers");
        for (affects_clients, status) in [(false, 1), (true, 2)] {
            wait("the finding", || {
                program
                    .report(&dmux_kit::router::Problem::new(format!("no\x1b{}", "é".repeat(999)), affects_clients))
                    .unwrap();
                Some(sites.output(1, "status")).filter(|(code, text)| {
                    *code == Some(status) && text.contains("[router-problem] router r2") && !text.contains('\x1b')
                })
            });
        }
        sites.until_status(&ALL, 0, "");
    });
}

#[test]
#[ignore = "check"]
fn a_majority_that_refuses_a_certificate_is_not_replaced() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::new();
        let mut gateways = sites.start();
        gateways[0].controller.kill();
        fs::remove_dir_all(sites.path(1, "own")).unwrap();
        sites.run(1, "ca controller --ca ../authority --name g1 --host 10.0.1.10 --out own");

        let (status, text) = sites.output(1, "node force-new-cluster --config dmux/controller.toml");
        assert_eq!(status, Some(1), "{text}");
        assert!(text.contains("is running, but a certificate is refused"), "{text}");
    });
}

#[test]
#[ignore = "long"]
fn a_replaced_majority_stops_announcing_and_taking_changes() {
    inside(|| {
        let sites = Sites::new();
        let mut gateways = sites.start();
        gateways.iter_mut().for_each(|site| site.controller.kill());
        sites.run(1, "node force-new-cluster --config dmux/controller.toml");
        gateways[1..].iter_mut().for_each(|site| site.controller.restart().unwrap());
        sites.until_routes(&[2, 3]);

        gateways[0].controller.restart().unwrap();
        sites.until_routes(&[1]);
        for n in [2, 3] {
            sites.until_status(&[1], 1, &format!("node {n} of the replaced cluster runs again"));
            for line in ["status", "config set --protocol 41 --buckets 64"] {
                let (status, text) = sites.output(n, line);
                assert!(
                    status != Some(0) && text.contains("the new cluster of node 1 has replaced this one"),
                    "{text}"
                );
            }
        }
    });
}

#[test]
#[ignore = "long"]
fn an_acknowledged_change_survives_a_crash_without_a_quorum() {
    inside(|| {
        let sites = Sites::new();
        let mut gateways = sites.start();
        for n in ALL {
            wait("the change", || {
                (sites.output(n, &format!("group create {GROUP}/tcp --name at{n}")).0 == Some(0)).then_some(())
            });
            gateways.iter_mut().for_each(|site| site.controller.kill());
            gateways[n - 1].controller.restart().unwrap();
            wait("the group", || sites.output(n, "export").1.contains(&format!("at{n}")).then_some(()));
            gateways.iter_mut().for_each(|site| site.controller.restart().unwrap());
        }
    });
}
