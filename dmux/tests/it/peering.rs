//! Two clusters peer, by the commands of docs/guide/peering.md.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use dmux_host::link::LinkSpec;
use dmux_lab::{Router, Testbed, far_end, free_link};
use dmux_wire::{ProtocolId, ProviderId};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::prometheus::{has, scrape};
use crate::support::shell::path_with_dmux;
use crate::support::{Api, PATIENCE, Process, free_addresses, get, host_address, host_mac, manual, refused, run_at};
use crate::support::{succeed, testbed, wait};

const PAGE: &str = "guide/peering.md";
const SETTINGS: &str = "guide/settings.md";

/// The blocks of a page with their titles.
fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'))
}

fn block<'a>(page: &'a str, title: &str) -> &'a str {
    blocks(page).find(|(known, _)| *known == title).expect(title).1
}

fn shell(dir: &Path, api: &str, script: &str) -> String {
    let mut shell = Command::new("sh");
    dmux_lab::run(shell.args(["-ec", script]).current_dir(dir).env("PATH", path_with_dmux()).env("DMUX_API", api))
        .unwrap()
}

/// A cluster with one gateway, and a link for a router.
struct Operator {
    gateway: dmux_lab::Gateway,
    api: String,
    listener: SocketAddr,
    metrics: SocketAddr,
    link: LinkSpec,
    controller: Process,
    _switch: Process,
    testbed: Testbed,
    dir: TempDir,
}

impl Operator {
    /// The number determines the addresses of the gateway and its router. The gateway's id is 1 in all clusters.
    fn start(name: &str, number: u16) -> Self {
        let (dir, testbed) = testbed();
        shell(dir.path(), "", block(manual(PAGE), "sh certificates"));
        let mut gateway = dmux_lab::Gateway::new(number, "site").unwrap();
        let [listener, metrics] = free_addresses(2).try_into().unwrap();
        let link = free_link().unwrap();
        gateway.set_only_member();
        gateway.set("gateway.id", 1);
        gateway.set("data", "data");
        gateway.set("dmux.keepalive_ms", 200);
        gateway.set("metrics.listen", metrics.to_string());
        gateway.add_host(1, &far_end(link), "upstream", host_mac(number), "0.0.0.0/0");
        let mut section: toml::Table = block(manual(PAGE), "toml").parse().unwrap();
        gateway.set("peering", section.remove("peering").unwrap());
        gateway.set("peering.name", name);
        gateway.set("peering.listen", listener.to_string());
        gateway.set("peering.advertise", listener.to_string());
        let [_switch, controller] = testbed.start_gateway(&gateway).unwrap();
        Api::new(gateway.api).synced();
        let operator =
            Self { api: gateway.api.to_string(), gateway, listener, metrics, link, controller, _switch, testbed, dir };
        operator.until_listening();
        operator
    }

    fn until_listening(&self) {
        wait("the listener is published", || self.testbed.run(&["peer", "invite", "--api", &self.api]).ok());
    }

    fn run(&self, line: &str) -> String {
        run_at(&self.api, line)
    }

    fn refuses(&self, line: &str, words: &[&str]) {
        refused(&line.split_whitespace().chain(["--api", &self.api]).collect::<Vec<_>>(), words);
    }

    fn start_router(&self, provider: u32) -> Process {
        let number = self.gateway.id;
        let provider = ProviderId(provider);
        self.testbed.issue_provider(provider, &[ProtocolId(41)]).unwrap();
        self.testbed.issue_router("r", provider, host_address(number)).unwrap();
        let router = Router {
            name: "r",
            address: host_address(number),
            protocol: ProtocolId(41),
            provider,
            link: self.link,
            mac: host_mac(number),
            gateway_mac: self.gateway.mac,
        };
        let process = self.testbed.start_router(&router, &["--echo"]).unwrap();
        wait("the router is registered", || {
            self.run("get routers").contains(&router.address.to_string()).then_some(())
        });
        process
    }

    /// Waits until the only peer has a state, and this number of routers.
    fn until_peer(&self, state: &str, routers: u64) -> Value {
        wait(&format!("the peer is {state} with {routers} routers"), || {
            let peer = get(&self.api, "peers")[0].clone();
            (peer["state"] == state && peer["routers"] == routers).then_some(peer)
        })
    }

    fn until_metric(&self, line: &str) {
        wait(line, || scrape(self.metrics).filter(|text| text.lines().any(|known| known.starts_with(line))));
    }

    fn finds(&self, kind: &str, text: &str) {
        Api::new(self.gateway.api).finds(kind, text);
    }
}

/// Peers that share protocol 41.
fn peers() -> [Operator; 2] {
    let north = Operator::start("north", 1);
    let south = Operator::start("south", 2);
    south.run(&format!("peer accept {}", north.run("peer invite")));
    north.run("peer set south --export 41 --import 41");
    south.run("peer set north --export 41 --import 41");
    [north, south]
}

#[test]
fn the_manual_begins_and_ends_a_peering() {
    let north = Operator::start("north", 1);
    let south = Operator::start("south", 2);
    let _routers = [north.start_router(7), south.start_router(8)];
    let watch = north.testbed.start("watch", &["watch", "--api", &north.api]).unwrap();
    wait("the watch has begun", || (!watch.log().is_empty()).then_some(()));
    let scripts: Vec<_> = blocks(manual(PAGE)).filter(|(title, _)| ["sh north", "sh south"].contains(title)).collect();
    let run = |(title, script): &(&str, &str)| {
        shell(north.dir.path(), if *title == "sh north" { &north.api } else { &south.api }, script)
    };
    let (end, begin) = scripts.split_last().unwrap();
    assert!(begin.iter().map(run).collect::<String>().contains("north is a peer"));

    // Both routers have registered before the export, so they are asked for their signed requests.
    north.until_peer("connected", 1);
    south.until_peer("connected", 1);
    assert!(north.run("get routers").contains("south/site"));
    wait("its certificate is listed", || north.run("get certificates").contains("peer south").then_some(()));
    assert!(north.run("get gateway south/site").contains(&host_address(2).to_string()));
    wait("the peer's router is chosen", || {
        let explanation = north.run("explain --client 198.18.1.1 --protocol 41 --provider 8");
        explanation.contains("imported from peer south").then_some(())
    });
    let lines = ["dmux_peer_connected{peer=\"south\"} 1", "dmux_peer_routers{peer=\"south\"} 1"];
    has(&scrape(north.metrics).unwrap(), &lines);
    assert!(!north.run("get changes").contains(fs::read_to_string(north.dir.path().join("token")).unwrap().trim()));

    run(end);
    assert!(!north.run("get routers").contains(&host_address(2).to_string()));
    assert!(south.until_peer("disconnected", 0)["detail"].to_string().contains("removed the peering"));
    for event in ["peer south added", "peer south connected", "south/site", "peer south removed"] {
        wait(event, || watch.log().contains(event).then_some(()));
    }
}

#[test]
#[ignore = "long"]
fn bad_tokens_are_refused_and_counted() {
    let north = Operator::start("north", 1);
    let south = Operator::start("south", 2);
    let west = Operator::start("west", 3);
    let token = north.run("peer invite");
    let token = token.trim();
    let (head, tail) = token.split_at(token.len() / 2);
    for mistyped in [head.to_owned(), format!("{head}A{tail}"), "hello".to_owned()] {
        south.refuses(&format!("peer accept {mistyped}"), &["token"]);
    }
    north.refuses(&format!("peer accept {token}"), &["own"]);
    south.refuses(&format!("peer accept {}", north.run("peer invite --valid-for 1ms")), &["expired"]);
    north.refuses("peer invite --valid-for 800h", &["30 days"]);
    assert_eq!(get(&south.api, "peers"), Value::Array(Vec::new()));

    south.run(&format!("peer accept “{token}”"));
    west.refuses(&format!("peer accept {token}"), &["has been used"]);
    north.until_metric("dmux_peering_requests_refused_total{reason=\"token-used\"} 1");
    west.refuses(&format!("peer accept {}", north.run("peer invite --name south")), &["name south"]);
    assert_eq!(get(&north.api, "peers").as_array().unwrap().len(), 1);
    north.refuses("peer set east --import 41", &["east"]);
    north.refuses("peer set south --import 41:x", &["41:7"]);
    north.refuses("peer set south --max-routers 1000000", &["16384"]);
}

#[test]
#[ignore = "long"]
fn a_token_outlasts_an_inviter_that_is_down() {
    let mut north = Operator::start("north", 1);
    let south = Operator::start("south", 2);
    let accept = format!("peer accept {}", north.run("peer invite"));
    north.controller.kill();
    south.refuses(&accept, &["repeat the command"]);
    north.controller.restart().unwrap();
    Api::new(north.gateway.api).synced();
    south.run(&accept);
    north.until_peer("connected", 0);
}

#[test]
#[ignore = "check"]
fn a_peers_new_port_is_followed() {
    let [north, mut south] = peers();
    let _router = south.start_router(7);
    north.until_peer("connected", 1);

    let file = south.testbed.path(&format!("controller{}.toml", south.gateway.id));
    let new = free_addresses(1)[0].to_string();
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(&south.listener.to_string(), &new)).unwrap();
    south.controller.restart().unwrap();
    wait("north has the new port", || get(&north.api, "peers").to_string().contains(&new).then_some(()));
    north.until_peer("connected", 1);
}

#[test]
#[ignore = "check"]
fn the_own_certificate_for_peers_is_a_finding_before_it_expires() {
    let mut north = Operator::start("north", 1);
    let lasting = shorten_certificate(&mut north, SystemTime::now() + Duration::from_secs(100));
    north.finds("certificate", "peering.tls.cert");

    fs::write(north.testbed.path("peering/controller.crt"), lasting).unwrap();
    Api::new(north.gateway.api).finds_no("certificate", "peering.tls.cert");
}

#[test]
#[ignore = "check"]
fn strangers_at_the_listener_get_nothing() {
    let [north, south] = peers();
    let _router = north.start_router(7);
    south.until_peer("connected", 1);
    let _idle: Vec<_> = (0..50).map(|_| TcpStream::connect(north.listener).unwrap()).collect();
    let mut plain = TcpStream::connect(north.listener).unwrap();
    plain.set_read_timeout(Some(PATIENCE)).unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    let _ = plain.read_to_end(&mut answer);
    assert!(answer.len() < 10, "more than an alert of TLS: {answer:?}");

    // New imports need a new connection.
    south.run("peer set north --import 41:9");
    south.until_peer("connected", 0);
    south.run("peer set north --import 41:7");
    south.until_peer("connected", 1);
}

#[test]
#[ignore = "check"]
fn settings_of_peers_are_applied_and_exported() {
    let [north, _south] = peers();
    let file = north.testbed.path("peers.toml");
    fs::write(&file, block(manual(SETTINGS), "toml peers")).unwrap();
    let before = north.run("export");
    assert!(north.run(&format!("apply -f {file} --dry-run")).contains("peer south"));
    north.run("peer remove south --dry-run");
    assert_eq!(north.run("export"), before);

    north.run(&format!("apply -f {file}"));
    let peer = north.until_peer("connected", 0);
    assert_eq!((&peer["imports"][0], &peer["margin_ms"]), (&Value::from("41:8"), &Value::from(5)));
    let exported = north.run("export");
    fs::write(&file, "# nothing\n").unwrap();
    north.run(&format!("apply -f {file} --prune"));
    assert_eq!(north.until_peer("connected", 0)["exports"], Value::Array(Vec::new()));
    fs::write(&file, &exported).unwrap();
    north.run(&format!("apply -f {file}"));
    assert_eq!(north.run("export"), exported);

    fs::write(&file, "[[peers]]\npeer = \"east\"\nimports = [41]\n").unwrap();
    north.refuses(&format!("apply -f {file}"), &["peers.toml", "east"]);
}

#[test]
#[ignore = "check"]
fn routers_of_an_untrusted_authority_are_refused_and_revoked_ones_leave() {
    let [north, south] = peers();
    south.run(&format!("peer set north --import 41:7@{}", "ab".repeat(32)));
    let _router = north.start_router(7);
    south.finds("peer-refused", "is not trusted");
    south.until_metric("dmux_peer_refusals_total{peer=\"north\",reason=\"untrusted\"}");
    let authority = south.until_peer("connected", 0)["authorities"][0].as_str().unwrap().to_owned();
    south.run(&format!("peer set north --import 41:7@{authority}"));
    south.until_peer("connected", 1);

    north.run(&format!("revoke --cert {}", north.testbed.path("provider7/ca.crt")));
    south.until_peer("connected", 0);
}

/// Restarts a controller with a certificate that ends at this time. Returns its earlier one.
fn shorten_certificate(north: &mut Operator, end: SystemTime) -> String {
    let read = |file| fs::read_to_string(north.testbed.path(file)).unwrap();
    let key = |file| rcgen::KeyPair::from_pem(&read(file)).unwrap();
    let lasting = read("peering/controller.crt");
    let authority = rcgen::Issuer::from_ca_cert_pem(&read("controllers/ca.crt"), key("controllers/ca.key")).unwrap();
    let mut short = rcgen::CertificateParams::new(["controllers.dmux".to_owned()]).unwrap();
    short.not_before = (SystemTime::now() - Duration::from_secs(300)).into();
    short.not_after = end.into();
    let short = short.signed_by(&key("peering/controller.key"), &authority).unwrap();

    fs::write(north.testbed.path("peering/controller.crt"), short.pem()).unwrap();
    north.controller.restart().unwrap();
    lasting
}

#[test]
#[ignore = "long"]
fn a_renewal_replaces_the_connections_that_have_presented_the_old_certificate() {
    let [mut north, south] = peers();
    let end = SystemTime::now() + Duration::from_secs(40);
    let lasting = shorten_certificate(&mut north, end);
    Api::new(north.gateway.api).synced();
    let _router = south.start_router(7);
    north.until_peer("connected", 1);
    fs::write(north.testbed.path("peering/controller.crt"), lasting).unwrap();

    // Open connections are verified every 3 s.
    std::thread::sleep(end.duration_since(SystemTime::now()).unwrap() + Duration::from_secs(6));
    assert!(!north.controller.log().contains("has expired"));
}

#[test]
#[ignore = "long"]
fn a_peers_certificate_that_ends_soon_is_a_finding_until_it_is_renewed() {
    let [mut north, south] = peers();
    let lasting = shorten_certificate(&mut north, SystemTime::now() + Duration::from_secs(100));
    south.finds("certificate", "peer north");
    fs::write(north.testbed.path("peering/controller.crt"), lasting).unwrap();
    Api::new(south.gateway.api).finds_no("certificate", "peer north");
    south.until_peer("connected", 0);
}

#[test]
#[ignore = "long"]
fn imports_outlast_a_hanging_peer_and_a_restart_until_they_expire() {
    let [north, mut south] = peers();
    let _router = north.start_router(7);
    south.until_peer("connected", 1);
    north.controller.signal(Signal::STOP).unwrap();
    south.until_peer("suspect", 1);
    south.finds("peer-lost", "north");
    south.controller.restart().unwrap();
    Api::new(south.gateway.api).synced();
    south.until_peer("suspect", 1);
    south.run("peer set north --expire-after 1s");
    south.until_peer("disconnected", 0);

    north.controller.signal(Signal::CONT).unwrap();
    south.until_peer("connected", 1);
    Api::new(south.gateway.api).finds_no("peer-lost", "north");
}

#[test]
#[ignore = "long"]
fn imports_stay_without_a_quorum_and_catch_up_afterwards() {
    let [north, south] = peers();
    let router = north.start_router(7);
    south.until_peer("connected", 1);
    let mut second = south.gateway.clone();
    second.id = 9;
    let [raft, api, p4runtime] = free_addresses(3).try_into().unwrap();
    second.configure(|config| config.listen(raft, api, p4runtime).without("peering.advertise").without("metrics"));
    for (key, value) in [("gateway.name", "second"), ("gateway.address", "192.0.2.9"), ("data", "second")] {
        second.set(key, value);
    }
    second.set("gateway.id", 9);
    second.set("node", 9);
    second.set("peering.listen", free_addresses(1)[0].to_string());
    let joined = south.testbed.start_controller(&second, &["--join", &south.gateway.raft.to_string()]).unwrap();
    wait("the second controller votes", || south.testbed.run(&["node", "promote", "9", "--api", &south.api]).ok());

    joined.signal(Signal::STOP).unwrap();
    assert!(south.until_peer("suspect", 1)["detail"].to_string().contains("no quorum"));
    north.until_peer("suspect", 0);
    router.terminate().unwrap();
    joined.signal(Signal::CONT).unwrap();
    south.until_peer("connected", 0);
    north.until_peer("connected", 0);
}

#[test]
#[ignore = "long"]
fn a_restored_peer_is_refused_until_it_peers_again() {
    let [mut north, south] = peers();
    let _router = north.start_router(7);
    south.until_peer("connected", 1);
    let backup = north.testbed.path("dmux.backup");
    north.run(&format!("backup {backup}"));
    north.controller.kill();
    fs::remove_dir_all(north.testbed.path("data")).unwrap();
    succeed(&["restore", &backup, "--config", &north.testbed.write_config(&north.gateway).unwrap()]);
    north.controller = north.testbed.start_controller(&north.gateway, &[]).unwrap();
    south.finds("peer-lost", "restored from a backup");
    south.until_metric("dmux_peer_refusals_total{peer=\"north\",reason=\"restored\"}");
    south.until_peer("suspect", 1);

    assert!(south.run(&format!("peer accept {}", north.run("peer invite"))).contains("a peer again"));
    south.until_peer("connected", 1);
    north.until_peer("connected", 0);

    // The log of a survivor is as long as before, and may have missed changes all the same.
    north.controller.kill();
    succeed(&["node", "force-new-cluster", "--config", &north.testbed.write_config(&north.gateway).unwrap()]);
    north.controller.restart().unwrap();
    south.finds("peer-lost", "restored from a backup");
}

#[test]
#[ignore = "check"]
fn a_group_in_a_peers_prefix_is_refused_or_found() {
    let [north, _south] = peers();
    let create = "group create 198.51.100.200:80/tcp --name web";
    refused(&create.split(' ').chain(["--api", &north.api]).collect::<Vec<_>>(), &["peer south", "dmux prefix create"]);
    north.run("prefix create 198.51.100.128/25 --gateways 1 --registration 198.51.100.130");
    north.run(create);
    north.run("prefix remove 198.51.100.128/25");
    north.finds("group-unserved", "refuses the clients of group web");
}

#[test]
#[ignore = "long"]
fn authorities_are_replaced_without_a_new_token() {
    let [mut north, south] = peers();
    south.until_peer("connected", 0);
    let step = |script: &str| shell(north.dir.path(), "", script);
    step("dmux ca init --name new --out new; dmux ca controller --ca new --name berlin --out next");
    step("dmux ca init --name routers --out routers; cat new/ca.crt >> peering/ca.crt");
    step("cat routers/ca.crt >> authority/ca.crt");
    // Both files are in one description, and the peer lists those of routers only.
    wait("the peer knows both authorities", || {
        (south.until_peer("connected", 0)["authorities"].as_array()?.len() == 2).then_some(())
    });
    step("cp next/controller.crt next/controller.key next/ca.crt peering/");
    north.controller.restart().unwrap();
    Api::new(north.gateway.api).synced();

    south.run("peer set north --import 41:7");
    let _router = north.start_router(7);
    south.until_peer("connected", 1);
    north.until_peer("connected", 0);
}
