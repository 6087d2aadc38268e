//! The things that can be broken, and the words by which a status names each.

use std::fmt;

use dmux_lab::machine::nft;
use rustix::process::Signal;

use super::network::{DIRECTORIES, GUIDE, Network, Program, Target, UDP_PORT};
use crate::sabotage::Breakage;
use crate::sabotage::mistakes::mistype;
use crate::support::namespace::ip;

const TARGETS: [Target; 9] = [
    Target { name: "berlin's agent", program: Program::Up, daemon: None },
    Target { name: "the switch", program: Program::Up, daemon: Some("switch --") },
    Target { name: "the controller", program: Program::Up, daemon: Some("controller --") },
    Target { name: "the router", program: Program::Up, daemon: Some("router --") },
    Target { name: "the server's agent", program: Program::JoinServer, daemon: None },
    Target { name: "the member of TCP", program: Program::JoinServer, daemon: Some("/tcp --") },
    Target { name: "the member of UDP", program: Program::JoinServer, daemon: Some("/udp --") },
    Target { name: "the web server", program: Program::WebServer, daemon: None },
    Target { name: "the UDP server", program: Program::UdpServer, daemon: None },
];
/// A gateway knows a server that has never joined only by its group.
const SERVER: [&str; 3] = ["machine server", "member 198.19.0.", "has no members"];

#[derive(Debug, Clone)]
pub enum Fault {
    /// The provider's firewall drops the packets of one of the VM's ports.
    Blocked {
        protocol: &'static str,
        port: u16,
        is_outbound: bool,
    },
    LinkDown(Link),
    /// An agent starts its daemons again by itself.
    Stopped(Target),
    Frozen(Target),
    Options {
        program: Program,
        what: String,
        right: Vec<String>,
        wrong: Vec<String>,
    },
    Full(&'static str),
    ReadOnly(&'static str),
}

#[derive(Debug, Clone, Copy)]
pub enum Link {
    /// From the VM to its provider's NAT.
    Vm,
    /// From the NAT of this machine to the Internet.
    Beyond(&'static str),
}

/// Each port that the guide has the reader open, and that of the UDP server, in both directions.
pub fn blocks() -> Vec<Fault> {
    let (_, rest) = GUIDE.split_once("A firewall in front of the VM that passes").unwrap();
    let (list, _) = rest.split_once('.').unwrap();

    let mut ports = vec![("UDP", UDP_PORT)];
    let mut protocol = "";
    for word in list.split([' ', ',', '\n']) {
        if ["TCP", "UDP"].contains(&word) {
            protocol = word;
        } else if let Ok(port) = word.parse() {
            ports.push((protocol, port));
        }
    }

    let mut faults = Vec::new();
    for (protocol, port) in ports {
        faults.extend([false, true].map(|is_outbound| Fault::Blocked { protocol, port, is_outbound }));
    }
    faults
}

pub fn links_and_directories() -> Vec<Fault> {
    let links = [Link::Vm, Link::Beyond("berlin"), Link::Beyond("server"), Link::Beyond("laptop")];
    let mut faults: Vec<_> = links.map(Fault::LinkDown).into();
    for directory in DIRECTORIES {
        faults.extend([Fault::Full(directory), Fault::ReadOnly(directory)]);
    }
    faults
}

pub fn stopped_processes() -> Vec<Fault> {
    TARGETS.map(Fault::Stopped).into()
}

pub fn frozen_processes() -> Vec<Fault> {
    TARGETS.map(Fault::Frozen).into()
}

/// Each option of the guide's `dmux up` and `dmux join`: missing, and with another value.
pub fn wrong_options(network: &Network) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (&program, right) in &network.options {
        for (at, option) in right.iter().enumerate().filter(|(_, word)| word.starts_with("--")) {
            let value = right.get(at + 1).filter(|next| !next.starts_with("--"));

            let mut wrong = right.clone();
            wrong.drain(at..=at + usize::from(value.is_some()));
            faults.push(Fault::Options { program, what: format!("lacks {option}"), right: right.clone(), wrong });

            if let Some(value) = value {
                let mut wrong = right.clone();
                wrong[at + 1] = mistype(value);
                let what = format!("has {option} {}", wrong[at + 1]);
                faults.push(Fault::Options { program, what, right: right.clone(), wrong });
            }
        }
    }
    faults
}

fn nft_at_provider(network: &Network, script: &str) {
    let provider = network.machines.cloud.machines["berlin"].nat.as_ref().unwrap();
    nft(Some(provider), script).unwrap();
}

fn set_link(network: &Network, link: Link, state: &str) {
    match link {
        Link::Vm => {
            let provider = network.machines.cloud.machines["berlin"].nat.as_ref().unwrap();
            provider.ip(&format!("link set lan {state}")).unwrap();
        }
        Link::Beyond(machine) => _ = ip(&format!("link set {machine} {state}")),
    }
}

fn set_options(network: &mut Network, program: Program, options: &[String]) {
    network.options.insert(program, options.to_vec());
    network.end(program);
    network.forget_tokens();
}

impl Breakage<Network> for Fault {
    fn names(&self) -> Vec<String> {
        let words: &[&str] = match self {
            // The address of a group has its port, too.
            Self::Blocked { protocol, port, .. } => return vec![format!("port {port}"), format!("{protocol} {port}")],
            Self::LinkDown(Link::Vm) => &["eth0"],
            Self::LinkDown(Link::Beyond("berlin")) => &["reaches this gateway"],
            Self::LinkDown(Link::Beyond("laptop")) => &["machine laptop"],
            Self::LinkDown(Link::Beyond(_)) => &SERVER,
            Self::Stopped(target) | Self::Frozen(target) => match target.name {
                "berlin's agent" => &["agent"],
                "the switch" => &["its switch"],
                "the controller" => &["the controller at", "no controller answers"],
                "the router" => &["router of protocol 41", "protocol 41 has no live router"],
                _ => &SERVER,
            },
            Self::Options { program: Program::Up, what, .. } if what == "lacks --ipv6" => &["--ipv6"],
            // The command has refused to start, and has said why.
            Self::Options { program: Program::Up, what, .. } if what == "lacks --address" => &["agent is stopped"],
            Self::Options { program: Program::Up, .. } => &["--address"],
            Self::Options { .. } => &SERVER,
            Self::Full(directory) | Self::ReadOnly(directory) if directory.starts_with("berlin") => &["[disk]"],
            Self::Full(_) | Self::ReadOnly(_) => &SERVER,
        };
        words.iter().map(ToString::to_string).collect()
    }

    fn blind_spot(&self) -> Option<&'static str> {
        match self {
            // A laptop without a link looks like one that is switched off.
            Self::LinkDown(Link::Beyond("laptop")) => Some("between clients and gateways"),
            // No datagram gets an answer from every UDP server, and the kernel takes them for one that hangs.
            Self::Frozen(Target { program: Program::UdpServer, .. }) => Some("the servers' applications"),
            // A network without IPv6 may be its operator's choice, and its laptops ask for IPv6 all the same.
            Self::Options { what, .. } if what == "lacks --ipv6" => Some("clients ask for protocol 41"),
            _ => None,
        }
    }

    fn cause(&self, network: &mut Network) {
        match self {
            Self::Blocked { protocol, port, is_outbound } => {
                let (from, side) = if *is_outbound { ("lan", "sport") } else { ("eth0", "dport") };
                let rule = format!("iifname {from} {} {side} {port} drop", protocol.to_lowercase());
                let chain = format!("chain forward {{ type filter hook forward priority 0; {rule}; }};");
                nft_at_provider(network, &format!("table inet sabotage {{ {chain} }}"));
            }
            Self::LinkDown(link) => set_link(network, *link, "down"),
            Self::Stopped(Target { program, daemon: None, .. }) => {
                network.stopped = Some(*program);
                network.end(*program);
            }
            Self::Stopped(target) => network.signal(*target, Signal::KILL),
            Self::Frozen(target) => network.signal(*target, Signal::STOP),
            Self::Options { program, wrong, .. } => set_options(network, *program, wrong),
            Self::Full(directory) => network.disks[directory].fill(),
            Self::ReadOnly(directory) => network.disks[directory].make_read_only(),
        }
    }

    fn repair(&self, network: &mut Network) {
        match self {
            Self::Blocked { .. } => nft_at_provider(network, "delete table inet sabotage"),
            Self::LinkDown(link) => set_link(network, *link, "up"),
            Self::Stopped(_) => network.stopped = None,
            Self::Frozen(target) => network.signal(*target, Signal::CONT),
            Self::Options { program, right, .. } => set_options(network, *program, right),
            Self::Full(directory) => network.disks[directory].make_room(),
            Self::ReadOnly(directory) => network.disks[directory].make_writable(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blocked { protocol, port, is_outbound } => {
                write!(f, "{protocol} {port} is blocked {} the VM", if *is_outbound { "from" } else { "towards" })
            }
            Self::LinkDown(Link::Vm) => f.write_str("the VM's link is down"),
            Self::LinkDown(Link::Beyond(machine)) => write!(f, "the link beyond the NAT of {machine} is down"),
            Self::Stopped(target) => write!(f, "{} is stopped", target.name),
            Self::Frozen(target) => write!(f, "{} is frozen", target.name),
            Self::Options { program, what, .. } => write!(f, "the command of {} {what}", program.machine()),
            Self::Full(directory) => write!(f, "{directory} is full"),
            Self::ReadOnly(directory) => write!(f, "{directory} is read-only"),
        }
    }
}
