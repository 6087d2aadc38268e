//! Packets through Intel's model of the chip, with the real driver.
//!
//! ```text
//!   client ─┐                ┌─ berlin 10.0.1.1, the Tofino ── access LAN ── alice
//!   r1 ─────┼─ upstream ─────┼─ paris 10.0.2.1
//!   server ─┘   router       └─ rome 10.0.3.1
//! ```
//!
//! The upstream router leads the anycast prefix to berlin. All gateways' daemons run in the test's namespace.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use dmux_host::interface::Interface;
use dmux_lab::machine;
use dmux_lab::namespace::{self, NetNamespace};
use dmux_lab::network::{self, End, cable};
use dmux_lab::testing::inside_as_root;
use dmux_lab::{Switch, Testbed, outcome, run, wait::until};
use dmux_tofino_testing::{CPU_PORT, Model, PROGRAM};
use dmux_wire::{Ethernet, Substrate, Vlan, ethernet};
use tempfile::TempDir;

use super::{configuration_for_the_model, copy_program, guide_command};
use crate::support::{DMUX, PATIENCE, Process, get, wait};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The arguments of ptf-tests/run.py that select the acceptance test.
const ACCEPTANCE: &[&str] = &["test_acceptance"];
const BERLIN_API: &str = "127.0.0.1:51710";
const GROUP: &str = "198.51.100.20:80";
const PROTOCOL_ROUTER: &str = "2001:db8:7::1";
const ALICE_MAC: &str = "02:00:00:00:05:02";
const LAN_PORT_MAC: &str = "02:64:0a:00:01:01";
/// A start of the driver and a load take about half a minute on the model.
const LOAD_TIMEOUT: Duration = Duration::from_mins(3);

struct Network {
    adapter: Process,
    controller: Process,
    /// The daemons that the tests leave alone.
    others: Vec<Process>,
    model: Model,
    client: NetNamespace,
    r1: NetNamespace,
    server: NetNamespace,
    alice: NetNamespace,
    _upstream: NetNamespace,
    dir: TempDir,
}

impl Network {
    /// Follows the guide for berlin, and adds this many embedded gateways to its cluster.
    fn start(embedded: u8) -> Self {
        Self::start_with(embedded, "tofino-configs/gateway")
    }

    /// The same with another value of `pipeline`.
    fn start_with(embedded: u8, pipeline: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let upstream = NetNamespace::new().unwrap();
        network::forward_ipv4(&upstream).unwrap();
        for site in 1..=embedded + 1 {
            let router = End::of(&upstream, format!("site{site}")).address(format!("10.0.{site}.254"), 24);
            cable(End::here(format!("uplink{site}")), router).unwrap();
        }
        upstream.ip("route add 198.51.100.0/24 via 10.0.1.1").unwrap();
        let alice = NetNamespace::new().unwrap();
        cable(End::here("lan"), End::of(&alice, "eth0").mac(ALICE_MAC.parse().unwrap())).unwrap();
        // The model reads frames as they are, so their checksums must be complete.
        machine::disable_tx_offload(Some(&upstream), "site1").unwrap();

        let model = Model::start(dir.path(), &[(4, "uplink1"), (8, "lan")]);
        for start in ["sysctl", "ip link set", "dmux ca init"] {
            run(&mut shell(&dir, None, guide_command(start))).unwrap();
        }
        copy_program(dir.path());
        let nodes: Vec<_> = (1..=embedded + 1).map(|node| format!("{node} = \"127.0.0.{node}:51720\"")).collect();
        let berlin = configuration_for_the_model()
            .replace("tofino-configs/gateway", pipeline)
            .replace("{ 1 = \"127.0.0.1:51720\" }", &format!("{{ {} }}", nodes.join(", ")));
        fs::write(dir.path().join("controller.toml"), &berlin).unwrap();

        let mut network = Self {
            adapter: spawn(&dir, None, "adapter", guide_command("dmux switch tofino")),
            controller: spawn(&dir, None, "controller", guide_command("dmux controller")),
            others: Vec::new(),
            model,
            client: machine(&upstream, 1),
            r1: machine(&upstream, 2),
            server: machine(&upstream, 3),
            alice,
            _upstream: upstream,
            dir,
        };
        for site in 2..=embedded + 1 {
            network.start_embedded(site, &berlin);
        }
        network.wait_until_all_is_well();
        network
    }

    /// Starts a gateway whose configuration is berlin's, with the addresses of another site and the embedded switch.
    fn start_embedded(&mut self, site: u8, berlin: &str) {
        let mut file: toml::Table = berlin.replace("10.0.1.", &format!("10.0.{site}.")).parse().unwrap();
        let mut switch = Switch::new().unwrap();
        switch.add_port(4, &format!("uplink{site}"));
        file["node"] = site.into();
        file["data"] = format!("data{site}").into();
        file["gateway"]["id"] = site.into();
        file["gateway"]["name"] = ["paris", "rome"][usize::from(site) - 2].into();
        file["switch"] = toml::Table::from_iter([("p4runtime".to_owned(), switch.p4runtime.to_string().into())]).into();
        file["api"]["listen"] = format!("127.0.0.{site}:51710").into();
        file["cluster"]["listen"] = format!("127.0.0.{site}:51720").into();
        let own_site = file["site"].as_table_mut().unwrap();
        own_site.remove("cpu_port");
        own_site.remove("access_links");
        own_site["ports"].as_array_mut().unwrap().truncate(1);
        fs::write(self.dir.path().join(format!("site{site}.toml")), file.to_string()).unwrap();

        let testbed = Testbed::new(DMUX.as_ref(), self.dir.path()).unwrap();
        self.others.push(testbed.start_switch(&format!("switch{site}"), &switch).unwrap());
        let controller = format!("dmux controller --config site{site}.toml --bootstrap");
        self.others.push(spawn(&self.dir, None, &format!("controller{site}"), &controller));
    }

    /// Runs a command, which must succeed. Returns its output.
    fn run(&self, machine: Option<&NetNamespace>, line: &str) -> String {
        run(&mut shell(&self.dir, machine, line)).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Repeats a command until it succeeds.
    fn retry(&self, machine: Option<&NetNamespace>, line: &str, timeout: Duration) {
        let mut last_error = None;
        let attempt = || run(&mut shell(&self.dir, machine, line)).map_err(|error| last_error = Some(error)).ok();
        if until(timeout, line, attempt).is_err() {
            panic!("{}", last_error.expect("an attempt has failed"));
        }
    }

    fn wait_until_all_is_well(&self) {
        self.retry(None, "dmux status", LOAD_TIMEOUT);
        self.retry(None, "dmux switch validate", PATIENCE);
    }

    /// Starts a protocol router for IPv6 on r1 and the client's tunnel, and waits until a ping passes.
    fn connect_client(&mut self) {
        self.run(None, "dmux ca provider --ca authority --id 7 --protocol 41 --name example --out provider7");
        self.run(None, "dmux ca router --ca provider7 --address 10.1.2.2 --name r1 --out r1");
        let router = "dmux router --protocol 41 --provider 7 --address 10.1.2.2 --credentials r1 --tun v6 --prefix 2001:db8:7::/48";
        self.others.push(spawn(&self.dir, Some(&self.r1), "router", router));
        self.others.push(spawn(&self.dir, Some(&self.client), "client", "dmux client"));
        self.retry(Some(&self.client), &format!("ping -c 1 {PROTOCOL_ROUTER}"), PATIENCE);
    }
}

/// A machine behind the upstream router, with the address 10.1.NUMBER.2.
fn machine(upstream: &NetNamespace, number: u8) -> NetNamespace {
    let port = End::of(upstream, format!("machine{number}"));
    network::routed_machine(port, format!("10.1.{number}.1"), format!("10.1.{number}.2")).unwrap()
}

/// A line of words without quotes, as a command in the test's folder.
fn shell(dir: &TempDir, machine: Option<&NetNamespace>, line: &str) -> Command {
    let mut words = line.split(' ');
    let program = words.next().filter(|program| *program != "dmux").unwrap_or(DMUX);
    let mut command = machine::command(machine, program);
    command.args(words).current_dir(dir);
    command
}

fn spawn(dir: &TempDir, machine: Option<&NetNamespace>, name: &str, line: &str) -> Process {
    Process::spawn(dir.path(), name, &shell(dir, machine, line)).unwrap()
}

#[test]
#[ignore = "long, alone, needs root and bf_switchd and tofino-model and ethtool and ping"]
fn the_guide_leads_to_a_first_packet_and_restarts_lose_none() {
    inside_as_root(|| {
        let mut network = Network::start(0);
        for line in ["port 2/0 has the number 4", "port 3/0 has the number 8", "cpu_port=320 has_program=false"] {
            assert!(network.adapter.log().contains(line), "{line}");
        }
        assert!(network.run(Some(&network.client), guide_command("ping")).contains(" 3 received"));
        let uplink = &get(BERLIN_API, "ports")[0];
        assert!(uplink["link"] == "up" && uplink["counts"]["sent_frames"].as_u64() >= Some(3), "{uplink}");
        network.connect_client();

        let mut ping =
            spawn(&network.dir, Some(&network.client), "ping", &format!("ping -c 60 -i 0.5 {PROTOCOL_ROUTER}"));
        wait("the ping has begun", || ping.log().contains("icmp_seq=1 ").then_some(()));
        network.adapter.restart().unwrap();
        wait("the adapter is back", || network.adapter.log().contains("has_program=true").then_some(()));
        network.wait_until_all_is_well();
        network.controller.restart().unwrap();
        network.wait_until_all_is_well();
        assert!(!ping.log().contains("transmitted"), "the ping has ended before the restarts");
        wait("the ping ends", || ping.succeeds().ok()?.then_some(()));
        assert!(ping.log().contains(" 60 received"), "{}", ping.log());
        assert_eq!(network.adapter.log().matches("loading a program").count(), 1);

        network.model.restart();
        network.retry(Some(&network.client), &format!("ping -c 1 {PROTOCOL_ROUTER}"), LOAD_TIMEOUT);
        network.wait_until_all_is_well();
    });
}

#[test]
#[ignore = "long, alone, needs root and bf_switchd and tofino-model and ethtool and ping"]
fn a_tofino_serves_routers_metalinks_and_groups_beside_embedded_switches() {
    inside_as_root(|| {
        let mut network = Network::start(2);
        network.connect_client();
        assert_eq!(get(BERLIN_API, "routers")[0]["gateway"], 1);
        let explained = network.run(None, "dmux explain --client 10.1.1.2 --protocol 41 --output json");
        let explained: serde_json::Value = serde_json::from_str(&explained).unwrap();
        assert!(explained["differs"] == false && explained["proof"][0]["in_switch"].is_string(), "{explained}");

        a_metalink_is_policed(&mut network);
        a_group_is_served(&mut network);
        network.wait_until_all_is_well();
    });
}

fn a_metalink_is_policed(network: &mut Network) {
    network.run(None, "dmux access-link create lan --gateway berlin --capacity 900M");
    network.run(None, "dmux metanet create 41 --name ipv6 --admit-up-to 500M --multipoint");
    network.others.push(spawn(&network.dir, Some(&network.alice), "alice", "dmux client --interface eth0 --rate 64k"));
    network.retry(Some(&network.alice), &format!("ping -c 1 -W 2 {PROTOCOL_ROUTER}"), PATIENCE);

    // The client keeps the rate, so the meters drop nothing.
    let said = network.run(Some(&network.alice), &format!("ping -c 4 -l 4 -s 1400 -W 10 {PROTOCOL_ROUTER}"));
    assert!(said.contains(" 4 received"), "{said}");
    assert_eq!(dropped_by_meter(), 0);

    // The model dates a frame by its arrival, so a meter's clock can run backwards for a frame that has waited. The
    // clock then wraps around, which credits up to a quarter of a second. So lower the rate until that credit is far
    // less than a frame.
    let mli = get(BERLIN_API, "metalinks")[0]["id"]["mli"].as_u64().unwrap();
    network.run(None, &format!("dmux metalink adjust {mli} --gateway berlin --rate 8k"));
    wait("the chip has the lower rate", || (get(BERLIN_API, "metalinks")[0]["rx"]["rate"] == 8_000).then_some(()));

    // 70 kB at once, of which the meter's burst holds 25 kB.
    send_beside_the_client(&network.alice, mli, 50);
    wait("the meter drops the excess", || (dropped_by_meter() >= 8).then_some(()));
    // The chip reports violations by digests.
    wait("the violation is reported", || {
        (get(BERLIN_API, "metalinks")[0]["violations"].as_u64() >= Some(1)).then_some(())
    });
}

/// Sends long frames on alice's metalink, as an endpoint would that ignores its rate.
fn send_beside_the_client(alice: &NetNamespace, mli: u64, count: usize) {
    let vlan = Some(Vlan { pcp: 5, dei: false, vid: 100 });
    let (dst, src) = (LAN_PORT_MAC.parse().unwrap(), ALICE_MAC.parse().unwrap());
    let mut frame = Vec::new();
    Ethernet { dst, src, vlan, ether_type: ethernet::SUBSTRATE }.emit(&mut frame);
    Substrate::new(mli.try_into().unwrap()).emit(&mut frame);
    frame.extend([7; 1400]);

    let send = async move {
        let interface = Interface::open("eth0").unwrap();
        for _ in 0..count {
            interface.send(&frame).await.unwrap();
        }
    };
    alice.run(|| tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(send)).unwrap();
}

/// The frames from and to alice that were above the rate of her metalink.
fn dropped_by_meter() -> u64 {
    let metalink = &get(BERLIN_API, "metalinks")[0];
    let dropped = |direction| metalink[direction]["out_of_profile"].as_u64().unwrap_or_else(|| panic!("{metalink}"));
    dropped("rx") + dropped("tx")
}

fn a_group_is_served(network: &mut Network) {
    let listener = network.server.run(|| TcpListener::bind("0.0.0.0:8080")).unwrap().unwrap();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            // A health check closes its connection unread.
            let _ = connection.write_all(b"hello");
        }
    });
    network.run(None, &format!("dmux group create {GROUP}/tcp --name web"));
    network
        .run(None, &format!("dmux ca member --ca authority --group {GROUP}/tcp --address 10.1.3.2 --name s1 --out s1"));
    let member =
        format!("dmux member --group {GROUP}/tcp --server 10.1.3.2:8080 --credentials s1 --registration 10.0.2.1");
    network.others.push(spawn(&network.dir, Some(&network.server), "member", &member));

    let fetch = || {
        let mut connection = TcpStream::connect_timeout(&GROUP.parse().unwrap(), Duration::from_secs(2))?;
        connection.set_read_timeout(Some(PATIENCE))?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer).map(|_| answer)
    };
    assert_eq!(wait("the group answers", || network.client.run(fetch).unwrap().ok()), "hello");
}

/// Runs PTF against the adapter, with the program at the prefix `pipeline`. Each selection is one run's arguments.
fn pass_ptf(pipeline: &str, selections: &[&[&str]]) {
    let dir = tempfile::tempdir().unwrap();
    let ports = [(4, "chip4"), (5, "chip5"), (6, "chip6"), (132, "chip132")];
    let mut adapter = format!("dmux switch tofino --cpu-interface {}", Model::CPU_INTERFACE);
    let mut port_options = vec![format!("--cpu-port={CPU_PORT}")];
    for (number, interface) in ports {
        network::silent_cable(interface, &format!("ptf{number}"), 1).unwrap();
        adapter += &format!(" --port {number}@10g");
        port_options.push(format!("--port={number}@ptf{number}"));
    }

    let _model = Model::start(dir.path(), &ports);
    let adapter = spawn(&dir, None, "adapter", &adapter);
    wait("the adapter is ready", || adapter.log().contains("connected to the driver").then_some(()));

    for selection in selections {
        let mut ptf = Command::new(format!("{ROOT}/.venv/bin/python"));
        ptf.args(["ptf-tests/run.py", "--address", "127.0.0.1:9559", "--pipeline", pipeline]).current_dir(ROOT);

        // PTF reports its failures on standard output, which the error of `run` leaves out.
        let ended = outcome(ptf.args(&port_options).args(*selection)).unwrap();
        println!("{}", ended.text);
        assert!(ended.is_success(), "PTF has failed for {selection:?}");
    }
}

#[test]
#[ignore = "long, alone, needs root and bf_switchd and tofino-model"]
fn the_acceptance_test_passes() {
    inside_as_root(|| pass_ptf(PROGRAM, &[ACCEPTANCE]));
}

#[test]
#[ignore = "long, alone, needs root and bf_switchd and tofino-model"]
fn the_acceptance_test_passes_with_the_core_profile() {
    inside_as_root(|| pass_ptf(&format!("{PROGRAM}-core"), &[ACCEPTANCE]));
}

#[test]
#[ignore = "long, alone, needs root and bf_switchd and tofino-model and p4c-barefoot and ethtool and ping"]
fn the_acceptance_test_passes_with_a_users_table_and_a_controller_fills_it() {
    inside_as_root(|| {
        let out = tempfile::tempdir().unwrap();
        let mut build = Command::new("python3");
        build.args(["p4src/build.py", "--target", "tofino", "--profile", "core", "--user", "p4src/examples/acl.p4"]);
        run(build.arg("--out").arg(out.path()).current_dir(ROOT)).unwrap_or_else(|error| panic!("{error}"));

        let pipeline = out.path().join("acl-core");
        let of_the_table = ["--test-dir", "ptf-tests/examples", "test_acl"];
        pass_ptf(pipeline.to_str().unwrap(), &[ACCEPTANCE, &of_the_table]);

        // The next model makes this cable again.
        namespace::ip(&format!("link delete {}", Model::CPU_INTERFACE)).unwrap();
        an_entry_outlasts_a_restart_of_the_driver(Network::start_with(0, pipeline.to_str().unwrap()));
    });
}

fn an_entry_outlasts_a_restart_of_the_driver(mut network: Network) {
    network.connect_client();
    let ping = format!("ping -c 1 -W 3 {PROTOCOL_ROUTER}");
    let is_answered = |network: &Network| run(&mut shell(&network.dir, Some(&network.client), &ping)).is_ok();
    let is_counted = || (get(BERLIN_API, "entries")[0]["packets"].as_u64() >= Some(1)).then_some(());

    network.run(None, &format!("dmux entry set acl next_header=58 dst={PROTOCOL_ROUTER} --priority 10 --action deny"));
    network.run(None, "dmux entry set acl dst=2001:db8::/32 --priority 5 --action permit");
    network.run(None, "dmux entry set acl --default --action deny");
    assert!(!is_answered(&network));
    wait("the entry counts the ping", is_counted);

    network.model.restart();
    until(LOAD_TIMEOUT, "the restored entry drops and counts a ping", || {
        assert!(!is_answered(&network));
        is_counted()
    })
    .unwrap();
    network.wait_until_all_is_well();

    network.run(None, "dmux entry remove acl --all");
    network.retry(Some(&network.client), &ping, PATIENCE);
}
