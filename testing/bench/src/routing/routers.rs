//! The site's routers: FRR and BIRD with the configuration of docs/guide/routing.md, and GoBGP.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use dmux_lab::bgp_routers::{self, start_bird, start_frr};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::wait::until;
use dmux_lab::{Process, on_path, run};

use super::PATIENCE;
use super::network::{Lan, controller_address};
use super::routes::{PREFIX, RouteMonitor};

/// AS numbers of the site and of its routers.
pub const SITE_AS: u32 = 64_512;
pub const ROUTER_AS: u32 = 65_001;
const FRR_BFD_CONFIG: &str = "bfd\n profile dmux\n  receive-interval 100\n  transmit-interval 100\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Software {
    Frr,
    Bird,
    GoBgp,
}

impl Software {
    pub const ALL: [Self; 3] = [Self::Frr, Self::Bird, Self::GoBgp];

    pub fn name(self) -> &'static str {
        match self {
            Self::Frr => "FRR",
            Self::Bird => "BIRD",
            Self::GoBgp => "GoBGP",
        }
    }

    /// The program that has the BGP sessions, if it is installed.
    pub fn program(self) -> Option<PathBuf> {
        match self {
            Self::Frr => bgp_routers::bgpd(),
            Self::Bird => bgp_routers::bird(),
            Self::GoBgp => on_path("gobgp").and_then(|_| on_path("gobgpd")),
        }
    }
}

/// BFD of a router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bfd {
    Off,
    /// 3 × 100 ms.
    Fast,
    /// The software's default intervals.
    Default,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouterKind {
    pub software: Software,
    pub bfd: Bfd,
}

/// A running router.
pub struct Router {
    pub kind: RouterKind,
    pub address: Ipv4Addr,
    pub routes: RouteMonitor,
    _daemons: Vec<Process>,
    pub machine: NetNamespace,
}

impl Router {
    /// Starts a router that accepts the prefix from these gateways.
    pub fn start(kind: RouterKind, address: Ipv4Addr, gateways: &[u16], lan: &Lan, dir: &Path) -> Result<Self> {
        let dir = dir.join(format!("router-{address}"));
        fs::create_dir(&dir)?;
        let machine = NetNamespace::new()?;
        lan.attach(&machine, address)?;
        let (daemons, routes) = match kind.software {
            Software::Frr => {
                let routes = RouteMonitor::of_kernel(&machine, &dir)?;
                (start_frr(&machine, &dir, "", &frr_config(kind.bfd, gateways), Some(FRR_BFD_CONFIG))?, routes)
            }
            Software::Bird => {
                let routes = RouteMonitor::of_kernel(&machine, &dir)?;
                (vec![start_bird(&machine, &dir, "", &bird_config(kind.bfd, address, gateways))?], routes)
            }
            Software::GoBgp => {
                let daemon = start_gobgp(&machine, &dir, &gobgp_config(address, gateways))?;
                (vec![daemon], RouteMonitor::of_gobgp(&machine, &dir)?)
            }
        };
        Ok(Self { kind, address, routes, _daemons: daemons, machine })
    }
}

fn frr_config(bfd: Bfd, gateways: &[u16]) -> String {
    let bfd = match bfd {
        Bfd::Off => None,
        Bfd::Fast => Some("bfd profile dmux"),
        Bfd::Default => Some("bfd"),
    };
    let mut text =
        format!("ip prefix-list dmux permit {PREFIX}\nip prefix-list none deny any\nrouter bgp {ROUTER_AS}\n");
    let mut family = String::from(" address-family ipv4 unicast\n");
    for address in gateways.iter().map(|&gateway| controller_address(gateway)) {
        text += &format!(" neighbor {address} remote-as {SITE_AS}\n");
        text.extend(bfd.map(|bfd| format!(" neighbor {address} {bfd}\n")));
        for filter in ["dmux in", "none out"] {
            family += &format!("  neighbor {address} prefix-list {filter}\n");
        }
    }
    text + &family
}

/// Waits only a second after an error, because there are many.
fn bird_config(bfd: Bfd, own: Ipv4Addr, gateways: &[u16]) -> String {
    let mut text = "protocol device { }\nprotocol kernel { ipv4 { export all; }; }\n".to_owned();
    let bfd = match bfd {
        Bfd::Off => "",
        Bfd::Fast => {
            text += "protocol bfd { interface \"*\" { interval 100 ms; multiplier 3; }; }\n";
            "bfd on;"
        }
        Bfd::Default => {
            text += "protocol bfd { }\n";
            "bfd on;"
        }
    };
    for address in gateways.iter().map(|&gateway| controller_address(gateway)) {
        text += &format!(
            "protocol bgp {{\n  local {own} as {ROUTER_AS};\n  neighbor {address} as {SITE_AS};\n  {bfd}\n  \
             error wait time 1, 1;\n  connect delay time 1;\n  \
             ipv4 {{ import where net = {PREFIX}; export none; }};\n}}\n"
        );
    }
    text
}

fn start_gobgp(machine: &NetNamespace, dir: &Path, config: &str) -> Result<Process> {
    let file = dir.join("gobgpd.toml");
    fs::write(&file, config)?;
    let daemon = Process::spawn(dir, "gobgpd", machine.command("gobgpd").arg("--config-file").arg(file))?;
    until(PATIENCE, "gobgpd listens", || run(machine.command("gobgp").arg("global")).ok())?;
    Ok(daemon)
}

fn gobgp_config(own: Ipv4Addr, gateways: &[u16]) -> String {
    let mut text = format!("[global.config]\nas = {ROUTER_AS}\nrouter-id = \"{own}\"\n");
    for address in gateways.iter().map(|&gateway| controller_address(gateway)) {
        text += &format!(
            "[[neighbors]]\n[neighbors.config]\nneighbor-address = \"{address}\"\npeer-as = {SITE_AS}\n\
             [neighbors.graceful-restart.config]\nenabled = true\nrestart-time = 20\n"
        );
    }
    text
}
