//! The things that can be broken, and the words by which a status names each.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;

use dmux_lab::machine::{self, HERE};
use rustix::process::Signal;

use super::bmv2;
use super::disks::Defect;
use super::network::{DIRECTORIES, GUIDE, Machine, Network};
use crate::sabotage::mistakes::{SpoiltFile, files_with_a_wrong_key, files_without_a_key, spoilt_options};
use crate::sabotage::{Breakage, Setup};

/// The site whose file is spoilt.
pub const SPOILT_SITE: usize = 1;
/// Keys and tables whose faults a repair of the file does not undo. With another `data`, the node begins again without its
/// votes. A new cluster takes its addresses from `dmux`, so other values make another network.
const IRREPARABLE_KEYS: [&str; 2] = ["data", "dmux"];

#[derive(Debug, Clone)]
pub enum Fault {
    /// The upstream router drops some packets.
    Blocked(Block),
    /// An interface of the upstream router is down.
    LinkDown {
        interface: &'static str,
        machine: Machine,
    },
    Stopped(DaemonRef),
    Frozen(DaemonRef),
    /// A daemon runs with other arguments.
    Options {
        daemon: DaemonRef,
        what: String,
        right: Vec<String>,
        wrong: Vec<String>,
    },
    /// A controller runs with another file.
    Key {
        what: String,
        right: String,
        wrong: String,
    },
    /// The first nodes of the cluster disagree about its addresses. The first proposal wins, which may be a wrong one.
    Founders {
        what: String,
        files: Vec<FounderFile>,
    },
    /// The disk of one of [`DIRECTORIES`].
    Disk {
        index: usize,
        defect: Defect,
    },
    /// A change of the kernel's settings that concerns the spoilt site.
    Commands {
        what: String,
        place: Place,
        cause: String,
        repair: String,
    },
}

#[derive(Debug, Clone)]
pub struct FounderFile {
    site: usize,
    right: String,
    wrong: String,
}

#[derive(Debug, Clone, Copy)]
pub enum Place {
    /// The upstream router.
    Router,
    /// The gateway of the spoilt site.
    Gateway,
}

#[derive(Debug, Clone)]
pub struct DaemonRef {
    index: usize,
    name: String,
    machine: Machine,
}

/// Packets of one row of the guide's table.
#[derive(Debug, Clone)]
pub struct Block {
    from: &'static str,
    to: &'static str,
    protocol: &'static str,
    ports: &'static str,
    /// The responses are blocked, and not the row's own packets.
    is_response: bool,
}

impl Block {
    fn rule(&self) -> String {
        let family = if self.to == "IPv6 prefix" || self.protocol == "ICMPv6" { "ip6" } else { "ip" };
        let (source, destination, port) =
            if self.is_response { ("daddr", "saddr", "sport") } else { ("saddr", "daddr", "dport") };
        let number = match self.protocol {
            "ICMP" => "1",
            "ICMPv6" => "58",
            "TCP" => "6",
            "UDP" => "17",
            other => other.strip_prefix("IP protocol ").expect("a known protocol"),
        };

        let mut rule = format!("meta l4proto {number}");
        for (side, party) in [(source, self.from), (destination, self.to)] {
            if party != "any" {
                rule += &format!(" {family} {side} {}", addresses(party));
            }
        }
        match self.ports {
            "" => {}
            "the group's" | "the server's" => rule += &format!(" th {port} 7"),
            ports => rule += &format!(" th {port} {}", ports.replace('–', "-")),
        }
        rule + " drop"
    }

    fn names(&self) -> Vec<String> {
        let words: &[&str] = match (self.from, self.to) {
            // The protocol router has the members' address.
            ("members", _) | (_, "members") => &["member 10.1.2.2", "(10.1.2.2:51700)"],
            ("IPvN routers", _) | (_, "IPvN routers") => &["has no live router"],
            ("site's router", _) | (_, "site's router") => &["BGP", "BFD"],
            ("any", "anycast prefix") if self.protocol == "TCP" => {
                &["client of 198.51.100.20:7/tcp", "(198.51.100.20:7/tcp) get no answer"]
            }
            ("any", "IPv6 prefix") if self.protocol == "TCP" => &["client of [2001:db8::20]:7/tcp"],
            ("any", "anycast prefix") => &["has no live router", "has no members", ":51700/udp"],
            ("any", "any") => &["next hop"],
            _ if self.ports.is_empty() => return vec![format!("{} ", self.protocol)],
            _ => return vec![self.ports.to_owned(), "cluster port".to_owned()],
        };
        words.iter().map(ToString::to_string).collect()
    }
}

fn addresses(party: &str) -> &'static str {
    match party {
        "anycast prefix" => "198.51.100.0/24",
        "IPv6 prefix" => "2001:db8::/64",
        "gateways" => "{ 10.0.1.1, 10.0.2.1, 10.0.3.1 }",
        "controllers" => "{ 10.0.1.10, 10.0.2.10, 10.0.3.10 }",
        "site's router" => "{ 10.0.1.254, 10.0.2.254, 10.0.3.254 }",
        "members" | "IPvN routers" => "10.1.2.2",
        other => panic!("the guide's table has a new party: {other}"),
    }
}

/// Each protocol and source of each row, in both directions.
pub fn blocks() -> Vec<Fault> {
    let table = GUIDE.lines().skip_while(|line| !line.starts_with("| to | from |")).skip(2);
    let mut faults = Vec::new();
    for row in table.take_while(|line| line.starts_with('|')) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let ["", to, sources, protocols, ports, ..] = cells[..] else { panic!("{row}") };
        // A gateway cannot tell whether only the answers to its checks are blocked, or those to clients, and assumes the worse.
        for from in sources.split(", ").filter(|from| *from != "anycast prefix") {
            for protocol in protocols.split(", ") {
                let block = Block { from, to, protocol, ports, is_response: false };
                faults.push(Fault::Blocked(block.clone()));
                // The table lists the responses of tunnels by themselves.
                if !ports.is_empty() {
                    faults.push(Fault::Blocked(Block { is_response: true, ..block }));
                }
            }
        }
    }
    faults
}

fn daemons(network: &Network) -> Vec<DaemonRef> {
    let touchable = network.daemons.iter().enumerate().filter(|(_, daemon)| daemon.may_be_touched());
    touchable.map(|(index, daemon)| DaemonRef { index, name: daemon.name.clone(), machine: daemon.machine }).collect()
}

pub fn links_and_processes(network: &Network) -> Vec<Fault> {
    let links = [("g1", Machine::Gateway(1)), ("g2", Machine::Gateway(2)), ("s2", Machine::Server)];
    let mut faults: Vec<_> = links.map(|(interface, machine)| Fault::LinkDown { interface, machine }).into();
    for daemon in daemons(network) {
        faults.extend([Fault::Stopped(daemon.clone()), Fault::Frozen(daemon)]);
    }
    faults
}

pub fn daemon_named(network: &Network, name: &str) -> DaemonRef {
    daemons(network).into_iter().find(|daemon| daemon.name == name).unwrap()
}

/// Each option of each kind of daemon: missing, and with another value.
pub fn wrong_options(network: &Network) -> Vec<Fault> {
    let mut daemons = daemons(network);
    daemons.retain(|daemon| daemon.machine != Machine::Gateway(2) && daemon.name != "the server");
    daemons.iter().flat_map(|daemon| options_of(network, daemon)).collect()
}

pub fn options_of(network: &Network, daemon: &DaemonRef) -> Vec<Fault> {
    let right = &network.daemons[daemon.index].arguments;
    let mut faults = Vec::new();
    for line in spoilt_options(right) {
        let daemon = daemon.clone();
        faults.push(Fault::Options { daemon, what: line.what, right: right.clone(), wrong: line.arguments });
    }
    faults
}

pub fn file_of(network: &Network, site: usize) -> String {
    fs::read_to_string(network.sites.path(site, "dmux/controller.toml")).unwrap()
}

/// The spoilt site with each of the files that `spoil` makes, if the key is wanted.
fn keys(network: &Network, spoil: fn(&str) -> Vec<SpoiltFile>, is_wanted: fn(&str) -> bool) -> Vec<Fault> {
    let right = file_of(network, SPOILT_SITE);
    let files = spoil(&right).into_iter().filter(|file| is_wanted(&file.key));
    files.map(|file| Fault::Key { what: file.what, right: right.clone(), wrong: file.text }).collect()
}

fn is_of_the_cluster(key: &str) -> bool {
    key.starts_with("dmux.")
}

/// Each key of a controller's file with another value.
pub fn wrong_keys(network: &Network) -> Vec<Fault> {
    keys(network, files_with_a_wrong_key, |key| !IRREPARABLE_KEYS.contains(&key.split('.').next().unwrap()))
}

/// Each key of a controller's file missing, except for those of `[dmux]`.
pub fn missing_keys(network: &Network) -> Vec<Fault> {
    keys(network, files_without_a_key, |key| !is_of_the_cluster(key))
}

fn files_with_a_mistake(text: &str) -> Vec<SpoiltFile> {
    files_with_a_wrong_key(text).into_iter().chain(files_without_a_key(text)).collect()
}

/// Each key of `[dmux]` wrong and missing, for a cluster that has its addresses already.
pub fn changed_addresses(network: &Network) -> Vec<Fault> {
    keys(network, files_with_a_mistake, is_of_the_cluster)
}

/// Each key of `[dmux]` wrong and missing, at one founder and at two.
pub fn differing_founders(network: &Network) -> Vec<Fault> {
    let mut faults = Vec::new();
    for sites in [&[1][..], &[1, 2]] {
        let mut by_mistake = BTreeMap::<String, Vec<FounderFile>>::new();
        for &site in sites {
            let right = file_of(network, site);
            for file in files_with_a_mistake(&right).into_iter().filter(|file| is_of_the_cluster(&file.key)) {
                let files = by_mistake.entry(file.what).or_default();
                files.push(FounderFile { site, right: right.clone(), wrong: file.text });
            }
        }
        for (what, files) in by_mistake {
            faults.push(Fault::Founders { what: format!("{what} at the sites {sites:?}"), files });
        }
    }
    faults
}

/// Each directory full, and read-only.
pub fn broken_disks(network: &Network) -> Vec<Fault> {
    let defects = |index| [Defect::Full, Defect::ReadOnly].map(|defect| Fault::Disk { index, defect });
    (0..network.disks.len()).flat_map(defects).collect()
}

fn names_of(machine: Machine) -> Vec<String> {
    match machine {
        // A gateway that has never joined the cluster is known only by its address.
        Machine::Gateway(n) => vec![format!("g{n}:"), format!("of g{n}"), format!("10.0.{n}.10")],
        Machine::Server => ["10.1.2.2", "has no live router", "has no members"].map(str::to_owned).into(),
    }
}

fn is_missing(mistake: &str) -> bool {
    mistake.ends_with(" is missing")
}

fn nft(script: &str) {
    machine::nft(HERE, script).unwrap();
}

impl Breakage<Network> for Fault {
    fn names(&self) -> Vec<String> {
        match self {
            Self::Blocked(block) => block.names(),
            Self::LinkDown { machine, .. } => names_of(*machine),
            Self::Stopped(daemon) | Self::Frozen(daemon) | Self::Options { daemon, .. } => names_of(daemon.machine),
            // A controller refuses a file without that key, and so has no next hop to report.
            Self::Key { what, .. } if what.starts_with("site.next_hops.upstream.address") && !is_missing(what) => {
                vec!["next hop upstream".into()]
            }
            Self::Commands { what, .. } if what.ends_with("checksums") => vec!["wrong checksums".into()],
            Self::Key { .. } | Self::Commands { .. } => names_of(Machine::Gateway(SPOILT_SITE)),
            // A founder that refuses its file never joins.
            Self::Founders { .. } => vec!["[dmux]".into(), "waits for node 1".into(), "waits for node 2".into()],
            Self::Disk { index, .. } => names_of(DIRECTORIES[*index].0),
        }
    }

    fn blind_spot(&self) -> Option<&'static str> {
        match self {
            // A check of these would reach a server or a router as a client's datagram.
            Self::Blocked(
                Block { to: "anycast prefix", protocol: "UDP", ports: "the group's", .. }
                | Block { to: "IPv6 prefix", protocol: "UDP", .. },
            ) => Some("the routes and firewalls between clients and gateways"),
            // The default check of a UDP member has no question that a gateway could repeat.
            Self::Blocked(Block { to: "members", protocol: "UDP", .. }) => Some("members that take no checks"),
            // Without joined machines, nothing tells a gateway that a protocol should have a router, until it has had one.
            Self::Stopped(daemon) | Self::Frozen(daemon) | Self::Options { daemon, .. }
                if daemon.name == "the router" =>
            {
                Some("clients ask for protocol 41")
            }
            Self::Blocked(Block { from: "IPvN routers", .. } | Block { to: "IPvN routers", .. }) => {
                Some("clients ask for protocol 41")
            }
            _ => None,
        }
    }

    fn cause(&self, network: &mut Network) {
        match self {
            Self::Blocked(block) => {
                let chain = |hook| format!("chain {hook} {{ type filter hook {hook} priority 0; {}; }};", block.rule());
                nft(&format!("table inet sabotage {{ {} }}", ["forward", "input", "output"].map(chain).join(" ")));
            }
            Self::LinkDown { interface, .. } => network.set_link(interface, "down"),
            Self::Stopped(daemon) => {
                network.daemons[daemon.index].is_stopped = true;
                network.daemons[daemon.index].process = None;
            }
            Self::Frozen(daemon) => {
                network.start();
                network.daemons[daemon.index].process.as_ref().unwrap().signal(Signal::STOP).unwrap();
            }
            Self::Options { daemon, wrong, .. } => set_arguments(network, daemon, wrong),
            Self::Key { wrong, .. } => set_file(network, SPOILT_SITE, wrong),
            Self::Founders { files, .. } => {
                for file in files {
                    set_file(network, file.site, &file.wrong);
                }
            }
            Self::Disk { index, defect } => network.disks[*index].cause(*defect),
            Self::Commands { place, cause, .. } => drop(network.shell(*place, cause)),
        }
    }

    fn repair(&self, network: &mut Network) {
        match self {
            Self::Blocked(_) => nft("delete table inet sabotage"),
            Self::LinkDown { interface, .. } => network.set_link(interface, "up"),
            Self::Stopped(daemon) => network.daemons[daemon.index].is_stopped = false,
            Self::Frozen(daemon) => {
                network.daemons[daemon.index].process.as_ref().unwrap().signal(Signal::CONT).unwrap();
            }
            Self::Options { daemon, right, .. } => {
                set_arguments(network, daemon, right);
                // After a series of slow restarts, the controller would hold its prefixes back, and no client would meet the next fault.
                if network.daemons[daemon.index].program == dmux_lab::BMV2 {
                    end_controller(network, SPOILT_SITE);
                }
            }
            Self::Key { what, right, .. } => {
                // No file adds a member to a cluster that was founded without it. The network starts anew only if the
                // status names the remedy, `--join`; otherwise it does not recover, and the test fails.
                let lacks_member = what.starts_with("cluster.members") && is_missing(what);
                if lacks_member && network.status().text.contains("--join instead of") {
                    network.wipe();
                }

                // The status may name the fault before BMv2 has aborted, and a switch that still runs is not restarted.
                if what == bmv2::TOFINO_PIPELINE {
                    end_daemon(network, bmv2::SWITCH);
                }
                set_file(network, SPOILT_SITE, right);
            }
            Self::Founders { files, .. } => {
                for file in files {
                    set_file(network, file.site, &file.right);
                }
                // No file changes the addresses of an existing cluster.
                network.wipe();
            }
            Self::Disk { index, defect } => network.disks[*index].repair(*defect),
            Self::Commands { what, place, repair, .. } => {
                network.shell(*place, repair);
                // If BMv2 has started while its interface was down, it runs without that port until its next start.
                if what == "dmux-port1 is down" {
                    let switch = daemon_named(network, &format!("the switch of g{SPOILT_SITE}"));
                    network.daemons[switch.index].process = None;
                }
            }
        }
    }
}

fn set_arguments(network: &mut Network, daemon: &DaemonRef, arguments: &[String]) {
    network.daemons[daemon.index].arguments = arguments.to_vec();
    network.daemons[daemon.index].process = None;
}

fn set_file(network: &mut Network, site: usize, text: &str) {
    network.sites.edit(site, |_| text.to_owned());
    end_controller(network, site);
}

fn end_controller(network: &mut Network, site: usize) {
    end_daemon(network, &format!("the controller of g{site}"));
}

fn end_daemon(network: &mut Network, name: &str) {
    network.daemons.iter_mut().find(|daemon| daemon.name == name).unwrap().process = None;
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blocked(Block { from, to, protocol, ports, is_response }) => {
                let ports = if ports.is_empty() { String::new() } else { format!(" ({ports})") };
                let what = if *is_response { "gets no response" } else { "is blocked" };
                write!(f, "{protocol}{ports} from {from} to {to} {what}")
            }
            Self::LinkDown { interface, .. } => write!(f, "the link to {interface} is down"),
            Self::Stopped(daemon) => write!(f, "{} is stopped", daemon.name),
            Self::Frozen(daemon) => write!(f, "{} is frozen", daemon.name),
            Self::Options { daemon, what, .. } => write!(f, "{} {what}", daemon.name),
            Self::Key { what, .. } | Self::Founders { what, .. } | Self::Commands { what, .. } => f.write_str(what),
            Self::Disk { index, defect } => {
                let (machine, directory) = DIRECTORIES[*index];
                write!(f, "{directory} at {machine:?} is {defect}")
            }
        }
    }
}
