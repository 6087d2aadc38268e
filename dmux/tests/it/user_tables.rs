//! The entries of users' tables, in a gateway with p4src/examples/all_kinds.p4, judged by packets.

use std::cell::Cell;
use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv6Addr, SocketAddrV4};
use std::process::Command;
use std::time::Instant;

use dmux_controller::runtime::Pipeline;
use dmux_lab::SwitchKind;
use dmux_p4rt::ElectionId;
use dmux_p4rt::client::{Session, Target, insert};
use dmux_p4rt::p4::v1::field_match::{FieldMatchType, Lpm};
use dmux_p4rt::p4::v1::{Action, FieldMatch, TableAction, TableEntry, table_action};
use dmux_wire::frame::{Datagram, UdpFrame, udp_frame};
use dmux_wire::ipv6::{Echo, udp_packet};
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId, Shim, ShimKind, Udp};
use serde_json::Value;

use crate::support::{
    DMUX, GATEWAY_MAC, Gateway, Process, get, host_address, host_mac, refused, reserve_processors, succeed, wait,
};

const ALL_KINDS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../bmv2-configs/examples/all_kinds-core");
const CLIENT_PORT: u16 = 1;
const SOURCE: &str = "2001:db8::200:0:1";
/// The low 48 bits of [`SOURCE`].
const SOURCE_LOW: &str = "02:00:00:00:00:01";
const SERVER: &str = "2001:db8:1::7";
const OTHER_SERVER: &str = "2001:db8:2::7";
/// No test denies pings to this address.
const FENCE: &str = "2001:db8:f::1";

/// A gateway with a client, and a router that echoes.
struct Network {
    _router: Process,
    gateway: Gateway,
    /// Tells the packets of one probe from those of earlier ones.
    probes: Cell<u32>,
}

fn address(text: &str) -> Ipv6Addr {
    text.parse().unwrap()
}

fn tunnelled(packet: &[u8]) -> Vec<u8> {
    let shim = Shim::new(ShimKind::Data, ProtocolId(41), ProviderId::ANY);
    let datagram = Datagram { shim, origin: None, payload: packet }.to_vec();
    let source = SocketAddrV4::new(host_address(CLIENT_PORT), 5555);
    let service = SocketAddrV4::new([198, 51, 100, 1].into(), DMUX_PORT);
    udp_frame(host_mac(CLIENT_PORT), GATEWAY_MAC, source, service, &datagram).unwrap()
}

fn udp(to: &str, port: u16, data: &str) -> Vec<u8> {
    let ports = Udp { src_port: 4000, dst_port: port };
    tunnelled(&udp_packet(address(SOURCE), address(to), ports, data.as_bytes()).unwrap())
}

/// The kind of a tunnelled frame whose packet ends with this text.
fn kind_if_it_has(frame: &[u8], data: &str) -> Option<ShimKind> {
    let datagram = Datagram::parse(UdpFrame::parse(frame).ok()?.payload).ok()?;
    datagram.payload.ends_with(data.as_bytes()).then_some(datagram.shim.kind)
}

impl Network {
    fn start() -> Self {
        Self::around(Gateway::start_with_program(SwitchKind::of_tests(), ALL_KINDS))
    }

    fn around(mut gateway: Gateway) -> Self {
        let router = gateway.router(2, host_address(2));
        Self { _router: router, gateway, probes: Cell::new(0) }
    }

    fn run(&self, line: &str) -> String {
        self.gateway.run(line)
    }

    fn refuses(&self, line: &str, words: &[&str]) {
        let api = self.gateway.api.address().to_string();
        refused(&line.split(' ').chain(["--api", &api]).collect::<Vec<_>>(), words);
    }

    fn entries(&self) -> Vec<Value> {
        serde_json::from_value(get(&self.gateway.api.address().to_string(), "entries")).unwrap()
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.gateway.testbed.path(name);
        fs::write(&path, text).unwrap();
        path
    }

    /// Sends `frame`, if there is one, and then a ping, until a ping returns. Returns the frames that arrive before it.
    fn until_fence(&self, frame: Option<&[u8]>) -> Vec<Vec<u8>> {
        let data = format!("fence {}", self.probes.replace(self.probes.get() + 1));
        let echo = Echo { reply: false, identifier: 1, sequence: 1, data: data.as_bytes() };
        let ping = tunnelled(&echo.packet(address(SOURCE), address(FENCE)).unwrap());

        let mut arrived = Vec::new();
        wait("a ping returns", || {
            for frame in frame.into_iter().chain([&ping[..]]) {
                self.gateway.try_send(CLIENT_PORT, frame)?;
            }
            while let Some(frame) = self.gateway.try_receive(CLIENT_PORT) {
                if kind_if_it_has(&frame, &data).is_some() {
                    return Some(());
                }
                arrived.push(frame);
            }
            None
        });
        arrived
    }

    /// Sends this many datagrams over a working path. Returns the kind of each frame that comes back for them.
    fn returns(&self, count: usize, to: &str, port: u16) -> Vec<ShimKind> {
        self.until_fence(None);
        let data = format!("probe {}", self.probes.get());
        for _ in 0..count {
            self.gateway.send(CLIENT_PORT, &udp(to, port, &data));
        }
        self.until_fence(None).iter().filter_map(|frame| kind_if_it_has(frame, &data)).collect()
    }

    fn passes(&self, to: &str, port: u16) -> bool {
        !self.returns(1, to, port).is_empty()
    }

    fn restart_with(&mut self, program: &str) {
        let path = self.gateway.testbed.path("controller1.toml");
        let mut config: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
        config["switch"]["pipeline"] = program.into();
        fs::write(path, config.to_string()).unwrap();
        self.gateway.restart_controller();
        self.gateway.api.synced();
    }
}

#[test]
fn each_match_kind_decides_about_packets_until_its_entry_is_removed() {
    let network = Network::start();
    let exact = format!("by_address src_low={SOURCE_LOW} dst={SERVER}");
    let optional = format!("by_header client={} next_header=17 dst_port=7 --priority 1", host_address(CLIENT_PORT));
    for (key, (other_server, other_port)) in [
        (exact.as_str(), (OTHER_SERVER, 7)),
        ("by_prefix dst=2001:db8:1::/48", (OTHER_SERVER, 7)),
        ("by_header next_header=0x10&&&0xfe dst_port=5..9 --priority 1", (SERVER, 10)),
        (optional.as_str(), (SERVER, 8)),
    ] {
        let said = network.run(&format!("entry set {key} --action deny"));
        assert!(said.ends_with("confirmed by 1 of 1 switches\n"), "{said}");
        assert!(!network.passes(SERVER, 7), "{key}");
        assert!(network.passes(other_server, other_port), "{key}");

        network.run(&format!("entry remove {key}"));
        assert!(network.passes(SERVER, 7), "{key}");
    }
}

#[test]
fn priorities_parameters_defaults_and_counters_work() {
    let network = Network::start();
    network.run("entry set by_header next_header=58 --priority 1 --action permit");
    network.run("entry set by_header --default --action deny");
    assert!(!network.passes(SERVER, 7));
    network.run("entry set by_header dst_port=7 --priority 5 --action permit");
    assert!(network.passes(SERVER, 7));
    network.run("entry set by_header next_header=17 --priority 6 --action deny");
    assert!(!network.passes(SERVER, 7));
    network.run("entry remove by_header --all");
    assert!(network.passes(SERVER, 8), "the program's default action is back");

    let require =
        format!("entry set by_address src_low={SOURCE_LOW} dst={SERVER} --action require --param hop_limit=64");
    network.run(&format!("{require} --param src={SOURCE}"));
    assert_eq!(network.returns(3, SERVER, 7).len(), 3);
    let [entry] = network.entries().try_into().unwrap();
    assert_eq!((&entry["installed"], &entry["packets"]), (&1.into(), &3.into()), "{entry}");

    network.run(&format!("{require} --param src=2001:db9::200:0:1"));
    assert!(!network.passes(SERVER, 7));
}

#[test]
fn meters_drop_a_burst_until_they_are_removed() {
    const BURST: usize = 20;
    let network = Network::start();
    let is_limited = || (1..BURST / 2).contains(&network.returns(BURST, SERVER, 7).len());

    network.run("entry set direct_limit next_header=17 --action police --cir 1 --cburst 3");
    assert!(is_limited());
    network.run("entry set direct_limit next_header=17 --action police");
    assert_eq!(network.returns(BURST, SERVER, 7).len(), BURST);

    network.run("entry set shared_limit next_header=17 --action police_shared --param cell=5");
    network.run("entry set --meter shared_meter --index 5 --cir 1 --cburst 3");
    assert!(is_limited());
    network.run("entry remove --meter shared_meter --index 5");
    assert_eq!(network.returns(BURST, SERVER, 7).len(), BURST);
}

#[test]
fn a_multicast_group_makes_its_copies_and_outlasts_an_audit() {
    let network = Network::start();
    network.run(&format!("entry set --multicast-group 16384 --ports {CLIENT_PORT},{CLIENT_PORT}:2"));
    network.run(&format!("entry set replicate dst={SERVER} --action multicast --param group=16384"));
    network.run("switch sync");
    assert_eq!(network.returns(1, SERVER, 7), [ShimKind::Forward; 2]);

    network.run("entry remove --multicast-group 16384");
    assert_eq!(network.returns(1, SERVER, 7), []);
}

#[test]
fn no_denied_packet_passes_a_switch_that_restarts() {
    let mut network = Network::start();
    // Others first, so that writing the entries takes longer than writing dmux's own.
    let mut file = many_entries(1500);
    file += &format!("[[entries]]\ntable = \"by_prefix\"\nmatch.dst = \"{SERVER}\"\naction = \"deny\"\n");
    network.run(&format!("apply -f {}", network.write("entries.toml", &file)));
    network.until_fence(None);

    network.gateway.restart_switch();
    let arrived = network.until_fence(Some(&udp(SERVER, 7, "denied")));
    assert!(arrived.iter().all(|frame| kind_if_it_has(frame, "denied").is_none()));
    assert!(network.entries().iter().all(|entry| entry["installed"] == 1));
}

#[test]
#[ignore = "check"]
fn a_removal_reaches_a_switch_whose_controller_was_down_and_the_table_is_then_left_alone() {
    let mut network = Network::around(Gateway::start_cluster_with_program(ALL_KINDS));
    network.run(&format!("entry set by_prefix dst={SERVER} --action deny --gateway g1"));
    assert!(!network.passes(SERVER, 7));

    network.gateway.controller.kill();
    let other = network.gateway.others[0].1.address().to_string();
    wait("the others store the removal", || {
        let said = Command::new(DMUX).args(["entry", "remove", "user.by_prefix", "--all", "--api", &other]).output();
        let said = String::from_utf8(said.unwrap().stderr).unwrap();
        // An attempt during the election may be applied without saying so.
        (said.contains("stored, but no switch has it yet") || said.contains("no such entry")).then_some(())
    });
    network.gateway.restart_controller();
    wait("the entry is gone", || network.passes(SERVER, 7).then_some(()));

    // The controller reports the empty table once it has read it, and before it writes a later change.
    network.run("entry set by_header dst_port=8 --priority 1 --action deny --gateway g1");
    network.run("entry set by_header dst_port=9 --priority 1 --action deny --gateway g1");
    deny_as_another_client(&network);
    network.gateway.restart_controller();
    network.gateway.api.synced();
    assert!(!network.passes(SERVER, 7), "the other client's entry stays");

    network.run(&format!("entry set by_prefix dst={OTHER_SERVER} --action deny --gateway g1"));
    assert!(network.passes(SERVER, 7), "the table belongs to the cluster again");
}

/// Displaces the controller, and denies [`SERVER`] in `by_prefix`.
fn deny_as_another_client(network: &Network) {
    let program = Pipeline::read(ALL_KINDS.as_ref()).unwrap();
    let table = program.p4info().table_named("by_prefix").unwrap();
    let prefix = FieldMatchType::Lpm(Lpm { value: address(SERVER).octets().to_vec(), prefix_len: 128 });
    let deny = Action { action_id: program.p4info().action_named("user.deny").unwrap().id, params: Vec::new() };
    let entry = TableEntry {
        table_id: table.id,
        r#match: vec![FieldMatch { field_id: table.fields[0].id, field_match_type: Some(prefix) }],
        action: Some(TableAction { r#type: Some(table_action::Type::Action(deny)) }),
        ..Default::default()
    };

    let switch = network.gateway.api.synced();
    let epoch = switch.epoch + 1;
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let target = Target::new(format!("http://{}", switch.endpoint), switch.device_id);
        let (session, _events) = Session::connect(target, Some(ElectionId::of_epoch(epoch, 9))).await.unwrap();
        assert_eq!(session.write(vec![insert(entry)]).await.unwrap(), [Ok(())]);
    });
}

#[test]
#[ignore = "check"]
fn an_entry_outlasts_a_program_that_cannot_take_it() {
    let mut network = Network::start();
    network.run(&format!("entry set by_prefix dst={SERVER} --action deny"));
    network.run(&format!("entry set by_prefix dst={OTHER_SERVER} --action deny"));

    network.restart_with("gateway-core");
    network.gateway.api.finds("user-entries", "the program has no table");
    assert!(network.run("get entries by_prefix").contains("0 of 1"));
    let export = network.write("export.toml", &network.run("export"));
    assert!(network.run(&format!("apply -f {export} --prune")).contains("nothing to change"));
    network.run(&format!("entry remove by_prefix dst={OTHER_SERVER}"));

    network.restart_with(ALL_KINDS);
    network.gateway.api.finds_no("user-entries", "");
    assert!(!network.passes(SERVER, 7));
    assert!(network.passes(OTHER_SERVER, 7));
}

#[test]
fn a_command_fails_if_another_gateway_cannot_take_its_entry() {
    let network = Network::around(Gateway::start_cluster_with_program(ALL_KINDS));
    let causes = ["is stored, but it does not hold at every gateway", "g2: its switch lacks an entry"];
    network.refuses(&format!("entry set by_prefix dst={SERVER} --action deny"), &causes);
    assert!(!network.passes(SERVER, 7));
    assert!(network.run("get entries").contains("1 of 3"));
    assert!(network.run("get entries --gateway g1").contains("1 of 1"));
}

#[test]
fn a_backup_restores_the_entries() {
    let mut network = Network::start();
    network.run(&format!("entry set by_prefix dst={SERVER} --action deny"));
    let backup = network.gateway.testbed.path("backup");
    network.run(&format!("backup {backup}"));
    network.run("entry remove by_prefix --all");

    network.gateway.controller.kill();
    fs::remove_dir_all(network.gateway.testbed.path("data1")).unwrap();
    succeed(&["restore", &backup, "--config", &network.gateway.testbed.path("controller1.toml")]);
    network.gateway.restart_controller();
    wait("the entry is back", || (!network.passes(SERVER, 7)).then_some(()));
}

#[test]
fn refusals_and_dry_runs_change_nothing() {
    let network = Network::start();
    network.refuses("entry set router router=1 --action tunnel", &["belongs to dmux", "Nothing is changed"]);
    network.refuses("entry set --meter punt_meter --index 0 --cir 1 --cburst 1", &["belongs to dmux"]);
    network.refuses("entry set --multicast-group 1 --ports 1", &["not for users"]);
    network.refuses("entry set by_prefix --action deny --gateway rome", &["rome"]);
    network.refuses("entry remove by_prefix dst=::1", &["no such entry"]);
    assert!(
        network.run("entry set by_prefix --action deny --dry-run").contains("table user.by_prefix, any: user.deny")
    );

    let file =
        network.write("wrong.toml", &(many_entries(1) + "[[entries]]\ntable = \"by_prefx\"\naction = \"deny\"\n"));
    network.refuses(&format!("apply -f {file}"), &["wrong.toml, line 6", "by_prefx", "Nothing is changed"]);
    assert!(network.entries().is_empty());

    for next_header in 1..=4 {
        network.run(&format!("entry set direct_limit next_header={next_header} --action police"));
    }
    network.refuses("entry set direct_limit next_header=5 --action police", &["has room for 4 entries"]);
}

/// Entries that match none of the tests' packets, in the two large tables.
fn many_entries(count: usize) -> String {
    let mut file = String::new();
    for number in 0..count {
        let dst = format!("dst = \"2001:db9:{:x}::\"", number / 2);
        let (table, fields) = if number % 2 == 0 { ("by_prefix", dst) } else { ("by_address", dst + ", src_low = 1") };
        writeln!(file, "[[entries]]\ntable = \"{table}\"\nmatch = {{ {fields} }}\naction = \"deny\"").unwrap();
    }
    file
}

/// Prints the figures of docs/reference/entries.md.
#[test]
#[ignore = "long"]
fn thirty_thousand_entries_are_applied_listed_and_restored() {
    const COUNT: usize = 30_000;
    let _processors = reserve_processors();
    let mut network = Network::start();
    let file = network.write("entries.toml", &many_entries(COUNT));
    let mut since = Instant::now();
    let mut lap = |what| println!("{what}: {:.1?}", std::mem::replace(&mut since, Instant::now()).elapsed());

    network.run(&format!("apply -f {file}"));
    lap("apply");
    assert_eq!(network.entries().iter().filter(|entry| entry["installed"] == 1).count(), COUNT);
    lap("get");
    network.run(&format!("entry set by_prefix dst={SERVER} --action deny"));
    lap("one more entry");

    network.gateway.restart_switch();
    network.until_fence(None);
    lap("restart of the switch, until it forwards");
    assert!(!network.passes(SERVER, 7));
}
