//! `dmux access-link`, `metanet` and `metalink` against a whole gateway.

use crate::support::{Gateway, refused, succeed, wait};
use serde_json::Value;

/// Runs `dmux` commands at a gateway.
struct Operator {
    api: String,
}

impl Operator {
    fn words<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        line.split_whitespace().chain(["--api", &self.api]).collect()
    }

    fn does(&self, line: &str) -> String {
        succeed(&self.words(line))
    }

    fn may_not(&self, line: &str, words: &[&str]) {
        refused(&self.words(line), words);
    }

    fn get(&self, resource: &str) -> Value {
        serde_json::from_str(&self.does(&format!("get {resource} -o json"))).expect("JSON")
    }
}

const CLAIM: &str = "metalink claim --gateway 1 --link lan --port 3 --protocol 41";

#[test]
fn metalinks_can_use_the_whole_capacity_and_no_more() {
    let gateway = Gateway::start_lan(3);
    let operator = Operator { api: gateway.api.address().to_string() };
    assert!(gateway.api.services().iter().any(|s| s == "dmux.api.v1.Access"));

    operator.may_not("access-link put --gateway 9 --name lan --capacity 100M", &["gateway 9 is not known"]);
    operator.does(
        "access-link put --gateway 1 --name lan --capacity 100M --endpoint-maximum 60M --short-lease 600 --long-lease 3600",
    );
    operator.does("metanet create --protocol 41 --name video --admit-up-to 30M --deny 02:00:00:00:01:09");
    operator.does("metanet create --protocol 42 --provider 7 --name voice --by-operator --multipoint");
    let metanets = operator.get("metanets");
    assert_eq!(metanets[0]["deny"][0], "02:00:00:00:01:09", "{metanets}");
    assert_eq!((&metanets[1]["id"]["provider"], &metanets[1]["admit_up_to"]), (&7.into(), &Value::Null));
    assert_eq!((&metanets[0]["shared_mli"], &metanets[1]["shared_mli"]), (&0.into(), &0xff_fc00.into()));
    assert!(operator.does("get metanets -o wide").contains("0xfffc00"));

    let said = operator.does(&format!("{CLAIM} --mac 02:00:00:00:01:01 --rate 60M --lease long"));
    assert!(said.contains("metalink 1 of gateway 1") && said.contains("60 Mbit/s"), "{said}");
    let second = |rate: &str| format!("{CLAIM} --mac 02:00:00:00:01:02 --rate {rate} --lease long");
    operator.may_not(&second("40000001"), &["assignable capacity", "40 Mbit/s would fit"]);
    operator.does(&second("40M"));
    operator.may_not(&format!("{CLAIM} --mac 02:00:00:00:01:03 --rate 1 --lease short"), &["0 bit/s would fit"]);
    operator.may_not("access-link put --gateway 1 --name lan --capacity 99M", &["100 Mbit/s", "promised"]);
    operator.does("metalink adjust --gateway 1 --mli 2 --rate 15000001");
    let third = format!("{CLAIM} --mac 02:00:00:00:01:03 --rate 24999999 --lease short");
    operator.does(&third);
    let capacity = operator.get("capacity");
    assert_eq!(capacity[0]["long_promised"], 75_000_001, "{capacity}");
    assert_eq!(capacity[0]["short_promised"], 24_999_999, "{capacity}");
    let shown = operator.does("get capacity");
    assert!(shown.contains("75000001 bit/s") && shown.contains(" 0 bit/s"), "{shown}");

    // A short-term lease of one second is not renewed, and the controller removes it.
    operator.does("metalink revoke --gateway 1 --mli 3");
    operator.does("access-link put --gateway 1 --name lan --short-lease 1");
    let said = operator.does(&third);
    assert!(said.contains("metalink 4 of gateway 1"), "{said}");
    let table = wait("the short-term lease ends", || {
        let table = operator.does("get metalinks --gateway 1");
        (!table.contains("02:00:00:00:01:03")).then_some(table)
    });
    assert!(table.contains("02:00:00:00:01:01") && table.contains("15000001 bit/s"), "{table}");
    operator.may_not("metalink renew --gateway 1 --mli 4", &["no such metalink"]);
    operator.does("metalink renew --gateway 1 --mli 1");

    operator.may_not("metanet delete --protocol 41", &["2 metalinks", "removed first"]);
    operator.may_not("access-link remove --gateway 1 --name lan", &["2 metalinks"]);
    for mli in [1, 2] {
        operator.does(&format!("metalink revoke --gateway 1 --mli {mli}"));
    }
    operator.does("metanet delete --protocol 41");
    operator.may_not("metanet delete --protocol 41", &["no such metanet"]);
    operator.does("access-link remove --gateway 1 --name lan");
    assert_eq!(operator.get("metalinks"), Value::Array(vec![]));
    assert_eq!(operator.get("metanets").as_array().map(Vec::len), Some(1));
}

#[test]
#[ignore = "check"]
fn a_metalink_can_be_claimed_and_listed_through_any_controller() {
    let gateway = Gateway::start_cluster_access();
    let (own, [near, far]) = (gateway.api.address().to_string(), [0, 1].map(|n| gateway.others[n].1.address()));
    let (operator, far) = (Operator { api: near.to_string() }, Operator { api: far.to_string() });
    operator.does("access-link put --gateway 1 --name lan --capacity 10M");
    operator.does("metanet create --protocol 41 --name ipv6 --by-operator");
    let claim = |port: u16| {
        let line = "metalink claim --gateway 1 --link lan --protocol 41 --rate 4M --lease long";
        format!("{line} --port {port} --mac 02:00:00:00:01:0{port}")
    };
    // The command returns only when gateway 1's switch is programmed, which only that gateway's controller knows.
    let said = operator.does(&claim(1));
    assert!(said.contains("metalink 1 of gateway 1") && !said.contains("not in the switch"), "{said}");
    let switch = gateway.api.switch().expect("the switch");
    assert!(switch.tables.iter().any(|t| t.table == "metalink_tx" && t.entries == 1), "{:?}", switch.tables);
    operator.may_not(&claim(3), &["port 3 is not one of access link \"lan\""]);

    let wide = far.does("get metalinks -o wide");
    assert!(wide.contains("4 Mbit/s") && wide.contains(" 0 to it"), "what the switch has counted: {wide}");
    let endpoints = far.get("endpoints");
    assert_eq!(endpoints, Operator { api: own }.get("endpoints"), "every controller returns the same endpoints");
    assert_eq!((&endpoints[0]["mac"], &endpoints[0]["metalinks"]), (&"02:00:00:00:01:01".into(), &1.into()));
}
