//! The site's routers: FRR and BIRD with the configuration of docs/routing.md, and GoBGP.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use dmux_host::namespace::NetNamespace;

use super::network::{Lan, controller_address};
use super::routes::{PREFIX, RouteMonitor};
use super::until;
use crate::process::{Daemon, on_path};

/// AS numbers of the site and of its routers.
pub const SITE_AS: u32 = 64_512;
pub const ROUTER_AS: u32 = 65_001;
/// Folders in which distributions install FRR's daemons and BIRD.
const FRR: [&str; 2] = ["/usr/lib/frr", "/usr/libexec/frr"];
const BIRD: [&str; 3] = ["/usr/sbin", "/usr/bin", "/usr/local/sbin"];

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
        let (folders, program): (&[&str], _) = match self {
            Self::Frr => (&FRR, "bgpd"),
            Self::Bird => (&BIRD, "bird"),
            Self::GoBgp => return on_path("gobgp").and_then(|_| on_path("gobgpd")),
        };
        folders.iter().map(|folder| Path::new(folder).join(program)).find(|file| file.is_file())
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
    _daemons: Vec<Daemon>,
    pub machine: NetNamespace,
}

impl Router {
    /// Starts a router that accepts the prefix from these gateways.
    pub fn start(kind: RouterKind, address: Ipv4Addr, gateways: &[u16], lan: &Lan, dir: &Path) -> Result<Self> {
        let dir = dir.join(format!("router-{address}"));
        fs::create_dir(&dir)?;
        let machine = NetNamespace::new()?;
        lan.attach(&machine, address)?;
        let program = kind.software.program().with_context(|| format!("{} is not installed", kind.software.name()))?;
        let (daemons, routes) = match kind.software {
            Software::Frr => {
                let routes = RouteMonitor::of_kernel(&machine, &dir)?;
                (start_frr(&machine, &program, &dir, &frr_config(kind.bfd, gateways))?, routes)
            }
            Software::Bird => {
                let routes = RouteMonitor::of_kernel(&machine, &dir)?;
                (vec![start_bird(&machine, &program, &dir, &bird_config(kind.bfd, address, gateways))?], routes)
            }
            Software::GoBgp => {
                let daemon = start_gobgp(&machine, &program, &dir, &gobgp_config(address, gateways))?;
                (vec![daemon], RouteMonitor::of_gobgp(&machine, &dir)?)
            }
        };
        Ok(Self { kind, address, routes, _daemons: daemons, machine })
    }
}

fn start_frr(machine: &NetNamespace, bgpd: &Path, dir: &Path, config: &str) -> Result<Vec<Daemon>> {
    let socket = dir.join("zserv");
    let start = |name: &str, config: &str, more: &[&str]| {
        let file = dir.join(format!("{name}.conf"));
        fs::write(&file, config)?;
        let mut command = machine.command(bgpd.with_file_name(name));
        command.arg("--config_file").arg(file).arg("--pid_file").arg(dir.join(format!("{name}.pid")));
        command.arg("--vty_socket").arg(dir).arg("--socket").arg(&socket);
        command.args(["--vty_port", "0", "--log", "stdout"]).args(more);
        Daemon::spawn(name, &mut command, dir)
    };
    // The user namespace has no other user than root, and FRR demands that its user is in the group frrvty.
    let user = ["--user", "root", "--group", "frrvty"];
    let zebra = start("zebra", "", &user)?;
    // The others wait for ten seconds if zebra does not listen yet.
    until("zebra listens", || UnixStream::connect(&socket).is_ok())?;
    let control = dir.join("bfdd.sock").display().to_string();
    let profile = "bfd\n profile dmux\n  receive-interval 100\n  transmit-interval 100\n";
    let bfdd = start("bfdd", profile, &[&user[..], &["--bfdctl", &control]].concat())?;
    let bgpd = start("bgpd", config, &["--skip_runas"])?;
    Ok(vec![zebra, bfdd, bgpd])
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

fn start_bird(machine: &NetNamespace, bird: &Path, dir: &Path, config: &str) -> Result<Daemon> {
    let file = dir.join("bird.conf");
    fs::write(&file, config)?;
    let mut command = machine.command(bird);
    command.arg("-f").arg("-c").arg(file).arg("-s").arg(dir.join("bird.ctl")).arg("-P").arg(dir.join("bird.pid"));
    Daemon::spawn("bird", &mut command, dir)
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

fn start_gobgp(machine: &NetNamespace, gobgpd: &Path, dir: &Path, config: &str) -> Result<Daemon> {
    let file = dir.join("gobgpd.toml");
    fs::write(&file, config)?;
    let daemon = Daemon::spawn("gobgpd", machine.command(gobgpd).arg("--config-file").arg(file), dir)?;
    until("gobgpd listens", || {
        machine.command("gobgp").arg("global").output().is_ok_and(|output| output.status.success())
    })?;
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
