//! The two measured hosts and the paths between them.
//!
//! ```text
//!                    ┌─ port1 ═ gateway ═ port2 ─┐
//!   client (IPv4 only)                           server (an IPv6 router for clients)
//!                    └───────── direct ──────────┘     IPv6, and wireguard-go over IPv4
//! ```

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use dmux_lab::namespace::{self, NetNamespace};
use dmux_lab::network::{End, cable, narrow};
use dmux_lab::wait::until;
use dmux_lab::{Gateway, Process, Processes, on_path, run};
use dmux_wire::{ProtocolId, ProviderId};

use super::tun_baseline::{self, CAPTURED};
use crate::process::testbed;

/// Addresses of the server. Each is reached by another path.
pub const DIRECT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 2);
pub const TUNNELLED: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 0, 0, 0, 0, 1);
/// By a second client, with encryption.
pub const ENCRYPTED: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 5, 0, 0, 0, 0, 2);
pub const WIREGUARD: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 2);

const PATIENCE: Duration = Duration::from_secs(30);
const WIREGUARD_PORT: u16 = 51820;

/// The machines and processes. All end when this is dropped.
pub struct World {
    processes: Processes,
    pub client: NetNamespace,
    pub server: NetNamespace,
    /// Reason why wireguard-go is missing from the comparison.
    pub no_wireguard: Option<String>,
}

impl World {
    /// Starts everything. This process must be in a separate network namespace.
    pub fn start(pipeline: &Path, dir: &Path) -> Result<Self> {
        namespace::ip("link set lo up")?;
        let mut world = Self {
            processes: Processes::default(),
            client: NetNamespace::new()?,
            server: NetNamespace::new()?,
            no_wireguard: None,
        };
        let mut gateway = Gateway::new(1, "gateway")?;
        gateway.set_only_member();
        gateway.set_pipeline(&std::path::absolute(pipeline)?);
        for (n, machine) in [(1, &world.client), (2, &world.server)] {
            gateway.add_machine(n, machine, address(n))?;
        }
        cable(
            End::of(&world.client, "direct").address("2001:db8:1::1", 64).address("10.0.0.1", 24),
            End::of(&world.server, "direct").address("2001:db8:1::2", 64).address("10.0.0.2", 24),
        )?;
        tun_baseline::start(&world.client, &world.server)?;
        world.start_dmux(&gateway, dir)?;
        match (on_path("wireguard-go"), on_path("wg")) {
            (Some(program), Some(_)) => world.start_wireguard(&program, dir)?,
            _ => world.no_wireguard = Some("no wireguard-go and wg on PATH".to_owned()),
        }
        for server in [CAPTURED, TUNNELLED, ENCRYPTED, WIREGUARD] {
            if server != WIREGUARD || world.no_wireguard.is_none() {
                world.wait_for(server)?;
            }
        }
        Ok(world)
    }

    fn start_dmux(&mut self, gateway: &Gateway, dir: &Path) -> Result<()> {
        let testbed = testbed(dir)?;
        testbed.create_authority()?;
        testbed.issue_provider(ProviderId(7), &[ProtocolId(41)])?;
        let credentials = testbed.issue_router("router", ProviderId(7), address(2))?;
        self.processes.add_all(testbed.start_gateway(gateway)?);

        let router = ["router", "--protocol", "41", "--provider", "7", "--address", &address(2).to_string()];
        let options = ["--credentials", &credentials, "--tun", "dmux0", "--prefix", "2001:db8:7::/48"];
        self.processes.add(testbed.on(&self.server).start("router", &[&router[..], &options].concat())?);
        self.processes.add(testbed.on(&self.client).start("client", &["client"])?);

        self.server.ip(&format!("address add {ENCRYPTED}/128 dev direct nodad"))?;
        let client = ["client", "--tun", "dmux1", "--only", &format!("{ENCRYPTED}/128")];
        let options = ["--encrypt", "require", "--authority", &testbed.path("authority/ca.crt")];
        self.processes.add(testbed.on(&self.client).start("encrypted", &[&client[..], &options].concat())?);
        Ok(())
    }

    fn start_wireguard(&mut self, program: &Path, dir: &Path) -> Result<()> {
        let mut keys = Vec::new();
        for n in [1, 2] {
            let private = Command::new("wg").arg("genkey").output()?.stdout;
            let file = dir.join(format!("wireguard{n}.key"));
            fs::write(&file, &private)?;
            let public = Command::new("sh").args(["-c", "wg pubkey < \"$0\""]).arg(&file).output()?.stdout;
            keys.push((file, String::from_utf8(public)?.trim().to_owned()));
        }
        for (n, machine, other) in [(1, &self.client, 2), (2, &self.server, 1)] {
            let device = format!("bench{n}");
            let mut command = machine.command(program);
            let command = command.args(["--foreground", &device]).env("WG_PROCESS_FOREGROUND", "1");
            self.processes.add(Process::spawn(dir, &format!("wireguard{n}"), command)?.graceful());
            until(PATIENCE, "wireguard-go makes its device", || machine.ip(&format!("link show {device}")).ok())?;
            let peer = format!("10.0.0.{other}:{WIREGUARD_PORT}");
            let mut wg = machine.command("wg");
            wg.args(["set", &device, "listen-port", &WIREGUARD_PORT.to_string(), "private-key"]).arg(&keys[n - 1].0);
            run(wg.args(["peer", &keys[other - 1].1, "endpoint", &peer, "allowed-ips", "::/0"]))?;
            machine.ip(&format!("address add 2001:db8:2::{n}/64 dev {device} nodad"))?;
            machine.ip(&format!("link set {device} up"))?;
        }
        Ok(())
    }

    /// Limits both paths to this rate in each direction, Mbit/s; `None` removes the limit.
    pub fn shape(&self, mbit: Option<u32>) -> Result<()> {
        for machine in [&self.client, &self.server] {
            for device in ["wan", "direct"] {
                narrow(machine, device, mbit).context("tc (iproute2) cannot limit the rate")?;
            }
        }
        Ok(())
    }

    /// Waits until the server answers at this address; "connection refused" counts as well.
    fn wait_for(&self, server: Ipv6Addr) -> Result<()> {
        let answers = || {
            let connect = move || TcpStream::connect_timeout(&(server, 9).into(), Duration::from_millis(500));
            let result = self.client.run(connect);
            result.is_ok_and(|r| r.is_err_and(|e| e.kind() == std::io::ErrorKind::ConnectionRefused)).then_some(())
        };
        Ok(until(PATIENCE, &format!("{server} answers"), answers)?)
    }
}

fn address(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, n)
}
