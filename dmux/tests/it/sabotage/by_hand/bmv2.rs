//! The same network with BMv2 as the switch of site 1, as in docs/guide/bmv2.md, and the faults that only it can have.

use dmux_lab::machine::{HERE, disable_tx_offload};

use super::faults::{self, Fault, Place, SPOILT_SITE};
use super::network::{Machine, Network};
use crate::sabotage::mistakes::{files_with_a_wrong_key, files_without_a_key};
use crate::support::manual;

const PAGE: &str = "guide/bmv2.md";
pub const SWITCH: &str = "the switch of g1";
/// The fault that makes BMv2 abort, soon after the controller has begun to load the program.
pub const TOFINO_PIPELINE: &str = "switch.pipeline is that of a Tofino";
/// The keys that the guide sets for the kernel's queues.
const LIMITS: [&str; 2] = ["site.ports[0].rate", "site.max_packet_rate"];

/// The guide's command that begins with these words, for a gateway without a LAN.
fn guide_command(start: &str) -> String {
    let mut commands = manual(PAGE).lines().filter_map(|line| line.strip_prefix("berlin# "));
    let command = commands.find(|command| command.starts_with(start)).unwrap();
    command.replace(" -i 2@dmux-port2", "").replace(" -i 2@eth1", "")
}

/// The guide's line that sets this key.
fn guide_key(key: &str) -> &'static str {
    manual(PAGE).lines().find(|line| line.starts_with(&format!("{key} = "))).unwrap()
}

fn with_switch_at(interface: &str) -> Network {
    let mut network = Network::new();
    let line = guide_command(dmux_lab::BMV2).replace("dmux-port1", interface);
    let mut words = line.split(' ').map(str::to_owned);
    let switch = network.daemons.iter_mut().find(|daemon| daemon.name == SWITCH).unwrap();
    switch.program = words.next().unwrap();
    switch.arguments = words.collect();
    network
}

/// The guide's gateway without metalinks.
pub fn without_queues() -> Network {
    let network = with_switch_at("eth0");
    disable_tx_offload(HERE, "g1").unwrap();
    network
}

/// With the guide's steps 1 and 2.
pub fn with_queues() -> Network {
    let network = with_switch_at("dmux-port1");
    network.sites.edit(SPOILT_SITE, |text| {
        let text = text.replace("[[site.ports]]\n", &format!("[[site.ports]]\n{}\n", guide_key("rate")));
        format!("{text}[site]\n{}\n", guide_key("max_packet_rate"))
    });
    network.shell(Place::Gateway, &guide_command("dmux site queues"));
    network
}

pub fn wrong_options(network: &Network) -> Vec<Fault> {
    faults::options_of(network, &faults::daemon_named(network, SWITCH))
}

/// The keys that the guide names for some switches, the switch's process, and its link.
pub fn keys_links_and_processes(network: &Network) -> Vec<Fault> {
    let right = faults::file_of(network, SPOILT_SITE);
    let mut faults = Vec::new();
    let tofino = format!("pipeline = '{}'", dmux_tofino_testing::PROGRAM);
    for (what, line) in [
        ("switch.pipeline is the core profile", guide_key("pipeline")),
        (TOFINO_PIPELINE, &tofino),
        ("switch.device_id is 0", "device_id = 0"),
    ] {
        let wrong = right.replace("\n[switch]\n", &format!("\n[switch]\n{line}\n"));
        assert_ne!(wrong, right);
        faults.push(Fault::Key { what: what.into(), right: right.clone(), wrong });
    }
    let wrong = format!("{right}[site]\ncpu_port = 64\n");
    faults.push(Fault::Key { what: "site.cpu_port is that of Stratum".into(), right, wrong });

    let switch = faults::daemon_named(network, SWITCH);
    faults.extend([
        Fault::Stopped(switch.clone()),
        Fault::Frozen(switch),
        Fault::LinkDown { interface: "g1", machine: Machine::Gateway(SPOILT_SITE) },
        Fault::Commands {
            what: "the far end of BMv2's interface offloads checksums".into(),
            place: Place::Router,
            cause: "ethtool -K g1 tx on".into(),
            repair: "ethtool -K g1 tx off".into(),
        },
    ]);
    faults
}

/// Each interface of `dmux site queues` down, each of its queueing disciplines deleted, and each of its limits wrong.
pub fn broken_queues(network: &Network) -> Vec<Fault> {
    let set_up = guide_command("dmux site queues");
    let mut faults = Vec::new();
    let mut add = |what, cause| {
        faults.push(Fault::Commands { what, place: Place::Gateway, cause, repair: set_up.clone() });
    };

    for line in network.shell(Place::Gateway, "ip -brief link").lines().filter(|line| line.starts_with("dmux")) {
        let interface = line.split([' ', '@']).next().unwrap();
        add(format!("{interface} is down"), format!("ip link set {interface} down"));
    }
    for line in network.shell(Place::Gateway, "tc qdisc").lines() {
        let words: Vec<_> = line.split(' ').collect();
        let (place, interface) = match words[..] {
            ["qdisc", "htb", _, "dev", interface, "root", ..] => ("root", interface),
            ["qdisc", kind @ ("ingress" | "clsact"), _, "dev", interface, ..] => (kind, interface),
            _ => continue,
        };
        add(format!("{interface} lacks its {place} qdisc"), format!("tc qdisc delete dev {interface} {place}"));
    }

    let right = faults::file_of(network, SPOILT_SITE);
    let files = files_with_a_wrong_key(&right).into_iter().chain(files_without_a_key(&right));
    for file in files.filter(|file| LIMITS.contains(&file.key.as_str())) {
        faults.push(Fault::Key { what: file.what, right: right.clone(), wrong: file.text });
    }
    faults
}
