//! The two measured hosts and the paths between them.
//!
//! ```text
//!                    ┌─ port1 ═ gateway ═ port2 ─┐
//!   client (IPv4 only)                           server (an IPv6 router for clients)
//!                    └───────── direct ──────────┘     IPv6, and wireguard-go over IPv4
//! ```

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dmux_controller::config::ConfigBuilder;
use dmux_host::loopback::free_address;
use dmux_host::namespace::{self, NetNamespace};
use dmux_wire::MacAddr;

use super::tun_baseline::{self, CAPTURED};
use crate::process::{Daemon, on_path, run};

/// Addresses of the server. Each is reached by another path.
pub const DIRECT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 2);
pub const TUNNELLED: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 0, 0, 0, 0, 1);
/// By a second client, with encryption.
pub const ENCRYPTED: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 5, 0, 0, 0, 0, 2);
pub const WIREGUARD: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 2);

const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
const WIREGUARD_PORT: u16 = 51820;

/// The machines and processes. All end when this is dropped.
pub struct World {
    daemons: Vec<Daemon>,
    pub client: NetNamespace,
    pub server: NetNamespace,
    /// Reason why wireguard-go is missing from the comparison.
    pub no_wireguard: Option<String>,
}

impl World {
    /// Starts everything. This process must be in a separate network namespace.
    pub fn start(dmux: &Path, pipeline: &Path, dir: &Path) -> Result<Self> {
        namespace::ip("link set lo up")?;
        let world = Self {
            daemons: Vec::new(),
            client: NetNamespace::new()?,
            server: NetNamespace::new()?,
            no_wireguard: None,
        };
        for (n, machine) in [(1, &world.client), (2, &world.server)] {
            machine.cable(&format!("port{n}"), "wan")?;
            machine.ip(&format!("link set wan address {}", mac(n)))?;
            machine.ip(&format!("address add {}/32 dev wan", address(n)))?;
            machine.ip(&format!("route add {GATEWAY} dev wan"))?;
            machine.ip(&format!("route add default via {GATEWAY}"))?;
        }
        world.client.cable_to("direct", &world.server, "direct")?;
        for (n, machine) in [(1, &world.client), (2, &world.server)] {
            machine.ip(&format!("address add 2001:db8:1::{n}/64 dev direct nodad"))?;
            machine.ip(&format!("address add 10.0.0.{n}/24 dev direct"))?;
        }
        tun_baseline::start(&world.client, &world.server)?;
        let mut world = world;
        world.start_dmux(dmux, pipeline, dir)?;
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

    fn start_dmux(&mut self, dmux: &Path, pipeline: &Path, dir: &Path) -> Result<()> {
        let program = dmux.to_str().context("the path of dmux is not UTF-8")?;
        let in_dir = |name: &str| dir.join(name).display().to_string();
        let (authority, provider, router) = (in_dir("authority"), in_dir("provider"), in_dir("router"));
        let own = address(2).to_string();
        run(program, &["ca", "init", "--out", &authority])?;
        let what = ["--id", "7", "--protocol", "41", "--name", "bench", "--out", &provider];
        run(program, &[&["ca", "provider", "--ca", &authority], &what[..]].concat())?;
        run(program, &["ca", "router", "--issuer", &provider, "--address", &own, "--name", "r", "--out", &router])?;

        let p4runtime = free_address()?;
        let mut switch = Command::new(dmux);
        switch.args(["switch", "--device-id", "1", "--cpu-port", "510", "--port", "1@port1", "--port", "2@port2"]);
        self.daemons.push(Daemon::spawn("switch", switch.args(["--p4runtime", &p4runtime.to_string()]), dir)?);
        let config = dir.join("controller.toml");
        fs::write(&config, configuration(p4runtime, pipeline)?)?;
        let mut controller = Command::new(dmux);
        self.daemons.push(Daemon::spawn(
            "controller",
            controller.args(["controller", "--bootstrap", "--config"]).arg(&config),
            dir,
        )?);
        let mut command = self.server.command(dmux);
        command.args(["router", "--protocol", "41", "--provider", "7", "--address", &own, "--credentials", &router]);
        self.daemons.push(Daemon::spawn(
            "router",
            command.args(["--tun", "dmux0", "--prefix", "2001:db8:7::/48"]),
            dir,
        )?);
        self.daemons.push(Daemon::spawn("client", self.client.command(dmux).arg("client"), dir)?);
        self.server.ip(&format!("address add {ENCRYPTED}/128 dev direct nodad"))?;
        let mut command = self.client.command(dmux);
        command.args(["client", "--tun", "dmux1", "--only", &format!("{ENCRYPTED}/128")]);
        command.args(["--encrypt", "require", "--authority", &in_dir("authority/ca.crt")]);
        self.daemons.push(Daemon::spawn("encrypted", &mut command, dir)?);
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
            self.daemons.push(Daemon::spawn(&format!("wireguard{n}"), command, dir)?);
            until(|| machine.ip(&format!("link show {device}")).is_ok(), "wireguard-go makes its device")?;
            let peer = format!("10.0.0.{other}:{WIREGUARD_PORT}");
            let output = machine
                .command("wg")
                .args(["set", &device, "listen-port", &WIREGUARD_PORT.to_string(), "private-key"])
                .arg(&keys[n - 1].0)
                .args(["peer", &keys[other - 1].1, "endpoint", &peer, "allowed-ips", "::/0"])
                .output()?;
            ensure!(output.status.success(), "wg: {}", String::from_utf8_lossy(&output.stderr));
            machine.ip(&format!("address add 2001:db8:2::{n}/64 dev {device} nodad"))?;
            machine.ip(&format!("link set {device} up"))?;
        }
        Ok(())
    }

    /// Limits both paths to this rate in each direction, Mbit/s; `None` removes the limit.
    pub fn shape(&self, mbit: Option<u32>) -> Result<()> {
        for machine in [&self.client, &self.server] {
            for device in ["wan", "direct"] {
                let mut command = machine.command("tc");
                command.args(["qdisc", if mbit.is_some() { "replace" } else { "delete" }, "dev", device, "root"]);
                if let Some(mbit) = mbit {
                    command.args(["tbf", "rate", &format!("{mbit}mbit"), "burst", "128k", "latency", "20ms"]);
                }
                let output = command.output().context("tc (iproute2) is needed")?;
                ensure!(output.status.success(), "tc: {}", String::from_utf8_lossy(&output.stderr));
            }
        }
        Ok(())
    }

    /// Waits until the server answers at this address; "connection refused" counts as well.
    fn wait_for(&self, server: Ipv6Addr) -> Result<()> {
        let answers = || {
            let connect = move || TcpStream::connect_timeout(&(server, 9).into(), Duration::from_millis(500));
            let result = self.client.run(connect);
            result.is_ok_and(|r| r.is_err_and(|e| e.kind() == std::io::ErrorKind::ConnectionRefused))
        };
        until(answers, &format!("{server} answers"))
    }
}

fn until(mut held: impl FnMut() -> bool, what: &str) -> Result<()> {
    let began = Instant::now();
    while !held() {
        if began.elapsed() > PATIENCE {
            bail!("{what}: not within {} s", PATIENCE.as_secs());
        }
        thread::sleep(PAUSE);
    }
    Ok(())
}

fn address(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, n)
}

fn mac(n: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, n])
}

fn configuration(p4runtime: SocketAddr, pipeline: &Path) -> Result<String> {
    let (raft, api) = (free_address()?, free_address()?);
    let pipeline = std::path::absolute(pipeline)?;
    let mut draft = ConfigBuilder::new(1, "gateway", GATEWAY)
        .listen(raft, api, p4runtime)
        .members([(1, raft)])
        .set("switch.pipeline", pipeline.display().to_string());
    for n in [1, 2] {
        draft = draft.neighbour(n.into(), GATEWAY_MAC, &format!("host{n}"), mac(n), &[format!("{}/32", address(n))]);
    }
    Ok(draft.to_string())
}
