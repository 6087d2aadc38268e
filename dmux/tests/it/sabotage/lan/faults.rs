//! The things that can be broken, and the words by which a status names each.

use std::cell::Cell;
use std::fmt;
use std::fs;

use dmux_wire::ethernet::SUBSTRATE;
use rustix::process::Signal;
use toml::{Table, Value};

use super::network::{ALICE, Daemon, Network, route_prefix, vlans};
use crate::sabotage::mistakes::{mistype, spoilt_values};
use crate::sabotage::{Breakage, Setup};
use crate::support::namespace::ip;

/// The keys of the LAN's port, which `dmux site new` writes after the uplink's, and those of its access link.
const KEYS_OF_THE_LAN: [&str; 2] = ["site.ports[1]", "site.access_links"];

pub struct Case {
    fault: Fault,
    /// The endpoints held leases when the fault began. It then has no blind spot.
    had_leases: Cell<bool>,
}

fn cases(faults: impl IntoIterator<Item = Fault>) -> Vec<Case> {
    faults.into_iter().map(|fault| Case { fault, had_leases: Cell::new(false) }).collect()
}

#[derive(Debug, Clone)]
enum Fault {
    /// The Ethernet switch drops some frames.
    Blocked {
        frames: Frames,
        is_from_gateway: bool,
    },
    LinkDown(Link),
    Stopped(Daemon),
    Frozen(Daemon),
    /// A daemon runs with other arguments.
    Options {
        daemon: Daemon,
        what: String,
        right: Vec<String>,
        wrong: Vec<String>,
    },
    /// The controller runs with another file.
    Key {
        what: String,
        right: String,
        wrong: String,
    },
}

#[derive(Debug, Clone, Copy)]
enum Frames {
    Substrate,
    Vlan(u16),
}

#[derive(Debug, Clone, Copy)]
enum Link {
    Uplink,
    Access,
    Router,
    Alice,
}

/// The substrate's EtherType and each VLAN of the guide in both directions, and each link.
pub fn blocks_and_links() -> Vec<Case> {
    let mut faults = Vec::new();
    for frames in vlans().into_iter().map(Frames::Vlan).chain([Frames::Substrate]) {
        faults.extend([false, true].map(|is_from_gateway| Fault::Blocked { frames, is_from_gateway }));
    }
    faults.extend([Link::Uplink, Link::Access, Link::Router, Link::Alice].map(Fault::LinkDown));
    cases(faults)
}

pub fn processes() -> Vec<Case> {
    let daemons = [Daemon::Switch, Daemon::Controller, Daemon::Router, Daemon::Alice];
    cases(daemons.into_iter().flat_map(|daemon| [Fault::Stopped(daemon), Fault::Frozen(daemon)]))
}

/// Each option of the endpoint, and each port of the switch: missing, and with another value.
pub fn wrong_options(network: &Network) -> Vec<Case> {
    let mut faults = Vec::new();
    for (daemon, prefix) in [(Daemon::Alice, "--"), (Daemon::Switch, "--port")] {
        let right = &network.arguments[&daemon];
        for (at, option) in right.iter().enumerate().filter(|(_, argument)| argument.starts_with(prefix)) {
            let mut wrong = right.clone();
            wrong.drain(at..=at + 1);
            let what = format!("lacks {option} {}", right[at + 1]);
            faults.push(Fault::Options { daemon, what, right: right.clone(), wrong });

            let mut wrong = right.clone();
            wrong[at + 1] = mistype(&right[at + 1]);
            let what = format!("has {option} {}", wrong[at + 1]);
            faults.push(Fault::Options { daemon, what, right: right.clone(), wrong });
        }
    }
    cases(faults)
}

/// Each key of the LAN with another value.
pub fn wrong_keys(network: &Network) -> Vec<Case> {
    let right = fs::read_to_string(network.configuration()).unwrap();
    let file = Value::Table(right.parse::<Table>().unwrap());
    let mut faults = Vec::new();
    for (key, value, spoilt) in spoilt_values(&file) {
        let key = key.trim_start_matches('.');
        if KEYS_OF_THE_LAN.iter().any(|start| key.starts_with(start)) {
            let wrong = toml::to_string(&spoilt).unwrap();
            faults.push(Fault::Key { what: format!("{key} is {value}"), right: right.clone(), wrong });
        }
    }
    cases(faults)
}

fn names_of(daemon: Daemon) -> Vec<String> {
    match daemon {
        Daemon::Switch => vec!["its switch".into()],
        Daemon::Controller => vec!["the controller at".into(), "no controller answers".into()],
        Daemon::Router => vec!["protocol 41 has no live router".into()],
        Daemon::Alice | Daemon::Bob => vec![ALICE.to_string()],
    }
}

fn set_link(network: &Network, link: Link, state: &str) {
    match link {
        Link::Uplink => _ = ip(&format!("link set berlin {state}")),
        Link::Router => _ = ip(&format!("link set r1 {state}")),
        Link::Access => _ = network.ethernet_switch.ip(&format!("link set access {state}")).unwrap(),
        Link::Alice => _ = network.ethernet_switch.ip(&format!("link set alice {state}")).unwrap(),
    }
}

fn set_arguments(network: &mut Network, daemon: Daemon, arguments: &[String]) {
    network.arguments.insert(daemon, arguments.to_vec());
    network.processes.remove(&daemon);
}

fn set_file(network: &mut Network, text: &str) {
    fs::write(network.configuration(), text).unwrap();
    network.processes.remove(&Daemon::Controller);
}

impl Breakage<Network> for Case {
    fn names(&self) -> Vec<String> {
        match &self.fault {
            Fault::Blocked { frames, .. } => vec![frames.to_string()],
            Fault::LinkDown(Link::Uplink) => vec!["next hop".into()],
            Fault::LinkDown(Link::Access) => vec!["no port of access link lan".into()],
            Fault::LinkDown(Link::Router) => names_of(Daemon::Router),
            Fault::LinkDown(Link::Alice) => names_of(Daemon::Alice),
            Fault::Options { daemon: Daemon::Switch, what, .. } if what.starts_with("lacks --port 1") => {
                vec!["port 1".into(), "next hop".into()]
            }
            Fault::Options { daemon: Daemon::Switch, what, .. } if what.starts_with("lacks") => vec!["port 2".into()],
            Fault::Stopped(daemon) | Fault::Frozen(daemon) | Fault::Options { daemon, .. } => names_of(*daemon),
            // The controller refuses to start with most of them, and says why.
            Fault::Key { .. } => vec!["access link lan".into(), "no controller answers".into()],
        }
    }

    fn blind_spot(&self) -> Option<&'static str> {
        if self.had_leases.get() {
            return None;
        }
        // A host whose frames have never arrived looks like one that is not there.
        match &self.fault {
            Fault::Blocked { frames: Frames::Substrate, is_from_gateway: false } => Some("on which no endpoint speaks"),
            Fault::LinkDown(Link::Alice)
            | Fault::Stopped(Daemon::Alice)
            | Fault::Frozen(Daemon::Alice)
            | Fault::Options { daemon: Daemon::Alice, .. } => Some("hosts that hold no lease"),
            _ => None,
        }
    }

    fn cause(&self, network: &mut Network) {
        self.had_leases.set(network.processes.contains_key(&Daemon::Bob));
        match &self.fault {
            Fault::Blocked { frames, is_from_gateway } => {
                let ports: &[&str] = if *is_from_gateway { &["access"] } else { &["alice", "bob"] };
                let matching = match frames {
                    Frames::Substrate => format!("meta protocol {SUBSTRATE}"),
                    Frames::Vlan(id) => format!("vlan id {id}"),
                };
                network.drop_frames("sabotage", ports, &matching);
            }
            Fault::LinkDown(link) => set_link(network, *link, "down"),
            Fault::Stopped(daemon) => {
                network.stopped = Some(*daemon);
                network.processes.remove(daemon);
            }
            Fault::Frozen(daemon) => {
                network.start();
                network.processes[daemon].signal(Signal::STOP).unwrap();
            }
            Fault::Options { daemon, wrong, .. } => set_arguments(network, *daemon, wrong),
            Fault::Key { wrong, .. } => set_file(network, wrong),
        }
    }

    fn repair(&self, network: &mut Network) {
        match &self.fault {
            Fault::Blocked { .. } => network.nft("delete table netdev sabotage"),
            Fault::LinkDown(link) => {
                set_link(network, *link, "up");
                route_prefix();
            }
            Fault::Stopped(_) => network.stopped = None,
            Fault::Frozen(daemon) => network.processes[daemon].signal(Signal::CONT).unwrap(),
            Fault::Options { daemon, right, .. } => set_arguments(network, *daemon, right),
            Fault::Key { right, .. } => set_file(network, right),
        }
    }
}

impl fmt::Display for Frames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Substrate => write!(f, "EtherType {SUBSTRATE:#X}"),
            Self::Vlan(id) => write!(f, "VLAN {id}"),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.fault {
            Fault::Blocked { frames, is_from_gateway } => {
                write!(f, "{frames} is blocked {} the gateway", if *is_from_gateway { "from" } else { "towards" })
            }
            Fault::LinkDown(link) => write!(f, "the link {link:?} is down"),
            Fault::Stopped(daemon) => write!(f, "{daemon:?} is stopped"),
            Fault::Frozen(daemon) => write!(f, "{daemon:?} is frozen"),
            Fault::Options { daemon, what, .. } => write!(f, "{daemon:?} {what}"),
            Fault::Key { what, .. } => f.write_str(what),
        }
    }
}
