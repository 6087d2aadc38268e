//! BGP routers of the systems: FRR and BIRD, as far as they are installed.

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;

use dmux_lab::bgp_routers::{self, start_bird, start_frr};

use super::network::Network;
use super::topology::{SYSTEMS, as_number, controller, neighbours, router, site_as};
use crate::setup::Lab;

/// A routing daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Daemon {
    Frr,
    Bird,
}

impl Daemon {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Frr => "FRR",
            Self::Bird => "BIRD",
        }
    }

    /// The installed ones. The systems use them in turn.
    pub fn installed() -> Vec<Self> {
        [bgp_routers::bgpd().map(|_| Self::Frr), bgp_routers::bird().map(|_| Self::Bird)]
            .into_iter()
            .flatten()
            .collect()
    }
}

/// A neighbour in a daemon's configuration.
struct Peer {
    address: Ipv4Addr,
    remote_as: u32,
    /// It connects; the controller of a site does not listen.
    connects: bool,
}

/// Starts a daemon for each system.
pub fn start(lab: &mut Lab, network: &Network, daemons: &[Daemon]) -> anyhow::Result<()> {
    for (system, daemon) in SYSTEMS.zip(daemons.iter().cycle()) {
        let mut peers: Vec<Peer> = neighbours(system)
            .map(|link| Peer { address: link.address, remote_as: as_number(link.system), connects: false })
            .collect();
        if lab.topology.gateways.iter().any(|gateway| gateway.id == u16::from(system)) {
            peers.push(Peer { address: controller(system), remote_as: site_as(system), connects: true });
        }
        let machine = network.router(system)?;
        let suffix = system.to_string();
        let dir = lab.testbed.dir.join(format!("system{system}"));
        fs::create_dir(&dir)?;
        lab.processes.add_all(match daemon {
            Daemon::Frr => start_frr(machine, &dir, &suffix, &frr_config(system, &peers), None)?,
            Daemon::Bird => vec![start_bird(machine, &dir, &suffix, &bird_config(system, &peers))?],
        });
    }
    Ok(())
}

/// Configuration of bgpd. Without the policy requirement of RFC 8212, and without delays before UPDATEs.
fn frr_config(system: u8, peers: &[Peer]) -> String {
    let mut text = format!(
        "router bgp {}\n bgp router-id {}\n no bgp ebgp-requires-policy\n no bgp default ipv4-unicast\n \
         coalesce-time 10\n",
        as_number(system),
        router(system)
    );
    let mut activated = String::new();
    for Peer { address, remote_as, connects } in peers {
        let lines = ["advertisement-interval 0", "timers 3 9", "timers connect 1"];
        let lines = lines.into_iter().chain(connects.then_some("passive"));
        // A `String` takes all text.
        let _ = writeln!(text, " neighbor {address} remote-as {remote_as}");
        lines.for_each(|line| text += &format!(" neighbor {address} {line}\n"));
        let _ = writeln!(activated, "  neighbor {address} activate");
    }
    text + " address-family ipv4 unicast\n  maximum-paths 1\n" + &activated + " exit-address-family\n"
}

fn bird_config(system: u8, peers: &[Peer]) -> String {
    let mut text = format!(
        "router id {};\nprotocol device {{}}\nprotocol direct {{ ipv4; }}\n\
         protocol kernel {{ ipv4 {{ import none; export where source = RTS_BGP; }}; }}\n",
        router(system)
    );
    for Peer { address, remote_as, connects } in peers {
        let passive = if *connects { " passive yes;" } else { "" };
        text += &format!(
            "protocol bgp {{\n  local as {}; neighbor {address} as {remote_as};{passive}\n  hold time 9; \
             connect delay time 1; connect retry time 1; error wait time 1, 2;\n  \
             ipv4 {{ import all; export where source = RTS_BGP; }};\n}}\n",
            as_number(system)
        );
    }
    text
}
