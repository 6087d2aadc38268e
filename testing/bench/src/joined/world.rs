//! The machines of the section. This namespace is the internet, with the visitors and the IPv6 servers.
//!
//! ```text
//!              ┌─ berlin: `dmux up` ═══════════════════┐
//!   internet ──┤                                       ├═ NAT ── server; laptop
//!              └─ vpn: nftables and wireguard-go ══════┘
//! ```

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result};
use dmux_lab::cloud::{Cloud, INTERNET_V6, Place};
use dmux_lab::namespace::{NetNamespace, ip};
use dmux_lab::wait::until;
use dmux_lab::{Process, run};

use crate::process::dmux_binary;
use crate::services::ensure_installed;
use crate::services::web::{STREAM_PORT, receive_streams, send_stream, send_streams, write_site};

const PATIENCE: Duration = Duration::from_secs(30);
const UPLOAD_PORT: u16 = 5202;
/// The IPv6 servers. They are outside the gateways' own network, which dmux closes to clients. The laptop routes the second
/// one to WireGuard.
const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xfffe, 0, 0, 0, 0, 1);
const PEER_SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xfffe, 0, 0, 0, 0, 2);

const PEER_RULES: &str = "table inet peer {
    chain in { type nat hook prerouting priority -100; iifname eth0 tcp dport { 80, 5201, 5202 } dnat ip to 10.9.0.2; }
    chain out { type nat hook postrouting priority 100; masquerade; }
}";

#[derive(Debug, Clone, Copy)]
pub enum Via {
    Dmux,
    Wireguard,
}

impl Via {
    /// The machines get their addresses in the order of [`World::start`].
    pub fn gateway(self) -> Ipv4Addr {
        match self {
            Self::Dmux => Ipv4Addr::new(203, 0, 113, 1),
            Self::Wireguard => Ipv4Addr::new(203, 0, 113, 2),
        }
    }

    pub fn ipv6_server(self) -> Ipv6Addr {
        match self {
            Self::Dmux => SERVER,
            Self::Wireguard => PEER_SERVER,
        }
    }
}

/// All processes end when this is dropped.
pub struct World {
    cloud: Cloud,
    /// The rates at which the server has received uploads.
    uploads: mpsc::Receiver<f64>,
}

impl World {
    /// Starts all but the client. This process must be in a separate network namespace.
    pub fn start(dir: &Path) -> Result<Self> {
        ensure_installed(&["nft", "nginx", "ab", "wg", "wireguard-go"])?;
        fs::create_dir_all(dir)?;
        ip("link set lo up")?;
        let mut cloud = Cloud::new(dir, &dmux_binary()?)?;
        for (name, place) in
            [("berlin", Place::Open), ("vpn", Place::Open), ("server", Place::Home), ("laptop", Place::Home)]
        {
            cloud.add(name, place)?;
        }
        let uploads = receive_streams(cloud.on("server").run(|| TcpListener::bind(("0.0.0.0", UPLOAD_PORT)))??);
        let mut world = Self { cloud, uploads };

        for server in [SERVER, PEER_SERVER] {
            ip(&format!("address add {server}/128 dev lo"))?;
        }
        for (name, n) in [("berlin", 1), ("vpn", 2)] {
            world.sh(
                name,
                &format!(
                    "ip address add 2001:db8:ffff::1:{n}/64 dev eth0 nodad; ip route add default via {INTERNET_V6}"
                ),
            )?;
        }

        let nginx = write_site(&dir.join("nginx"))?;
        let process = Process::spawn(dir, "nginx", world.cloud.on("server").command("nginx").args(nginx))?;
        world.cloud.processes.add(process);
        send_streams(world.cloud.on("server").run(|| TcpListener::bind(("0.0.0.0", STREAM_PORT)))??);
        send_streams(TcpListener::bind(("::", STREAM_PORT))?);

        world.dmux("berlin", "up")?;
        world.join("server", &format!("member --group 80/tcp --group {STREAM_PORT}/tcp --group {UPLOAD_PORT}/tcp"))?;
        world.start_wireguard()?;
        Ok(world)
    }

    /// Its router is a fourth process of the gateway.
    pub fn add_client(&mut self) -> Result<()> {
        run(&mut self.cloud.dmux("berlin", "up --ipv6"))?;
        self.join("laptop", "client")
    }

    /// The rate of a visitor's upload to the server, in Mbit/s.
    pub fn upload(&self, via: Via) -> Result<f64> {
        send_stream(TcpStream::connect((via.gateway(), UPLOAD_PORT))?)?;
        self.uploads.recv_timeout(PATIENCE).context("the server has received no upload")
    }

    pub fn laptop(&self) -> &NetNamespace {
        self.cloud.on("laptop")
    }

    /// The sum of a field of /proc/PID/status over the gateway's processes, in MB.
    pub fn memory_of_gateway(&mut self, field: &str) -> Result<f64> {
        let agent = self.cloud.processes.get("berlin")?.pid().to_string();
        let children = fs::read_to_string(format!("/proc/{agent}/task/{agent}/children"))?;

        let mut kibibytes = 0.0;
        for pid in children.split_whitespace().chain([agent.as_str()]) {
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            let line = status.lines().find(|line| line.starts_with(field)).context("no such field")?;
            kibibytes += line.split_whitespace().nth(1).context("no value")?.parse::<f64>()?;
        }
        Ok(kibibytes * 1024.0 / 1e6)
    }

    fn sh(&self, name: &str, script: &str) -> Result<String> {
        Ok(run(self.cloud.on(name).command("sh").args(["-ec", script]).current_dir(self.cloud.dir.join(name)))?)
    }

    fn dmux(&mut self, name: &str, line: &str) -> Result<()> {
        self.cloud.start(name, line)?;
        until(PATIENCE, &format!("{name} is connected"), || self.cloud.success(name).transpose())??;
        Ok(())
    }

    fn join(&mut self, name: &str, kind: &str) -> Result<()> {
        let token = run(&mut self.cloud.dmux("berlin", &format!("invite {kind}")))?;
        self.dmux(name, &format!("join {token}"))
    }

    fn start_wireguard(&mut self) -> Result<()> {
        // All namespaces share the directory of wireguard-go's sockets, so each device has its machine's name.
        for name in ["vpn", "server", "laptop"] {
            let mut command = self.cloud.on(name).command("wireguard-go");
            command.args(["--foreground", &format!("wg-{name}")]).env("WG_PROCESS_FOREGROUND", "1");
            let process = Process::spawn(&self.cloud.dir, &format!("wireguard-{name}"), &command)?;
            self.cloud.processes.add(process.graceful());

            let configure = format!("wg genkey | tee key | wg pubkey >public; wg set wg-{name} private-key key");
            until(PATIENCE, "wireguard-go runs", || self.sh(name, &configure).ok())?;
            self.sh(name, &format!("ip link set wg-{name} up"))?;
        }

        self.sh(
            "vpn",
            &format!(
                "wg set wg-vpn listen-port 51820 peer $(cat ../server/public) allowed-ips 10.9.0.2 \
                     peer $(cat ../laptop/public) allowed-ips fd09::3
                 ip address add 10.9.0.1/24 dev wg-vpn; ip address add fd09::1/64 dev wg-vpn nodad
                 echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding
                 nft '{PEER_RULES}'"
            ),
        )?;
        let vpn =
            format!("peer $(cat ../vpn/public) endpoint {}:51820 persistent-keepalive 5", Via::Wireguard.gateway());
        self.sh(
            "server",
            &format!("wg set wg-server {vpn} allowed-ips 10.9.0.1; ip address add 10.9.0.2/24 dev wg-server"),
        )?;
        self.sh(
            "laptop",
            &format!(
                "wg set wg-laptop {vpn} allowed-ips {PEER_SERVER}; ip address add fd09::3/64 dev wg-laptop nodad
                 ip route add {PEER_SERVER} dev wg-laptop src fd09::3"
            ),
        )?;

        let visit =
            || TcpStream::connect_timeout(&(Via::Wireguard.gateway(), 80).into(), Duration::from_millis(500)).ok();
        until(PATIENCE, "the server answers through WireGuard", visit)?;
        Ok(())
    }
}
