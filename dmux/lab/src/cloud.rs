//! Rented machines and homes around the Internet, which is this namespace. Needs `nft`.
//!
//! ```text
//!   Internet 203.0.113.254 ── 203.0.113.N NAT ── 10.0.0.2 machine N
//! ```

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::Command;

use dmux_wire::MacAddr;

use crate::machine::nft;
use crate::namespace::{NetNamespace, ip};
use crate::network::{End, cable, forward_ipv4, forward_ipv6, nat};
use crate::{Process, Processes, Result, run};

/// The addresses of this namespace.
pub const INTERNET: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 254);
pub const INTERNET_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);
/// The address of each machine behind a NAT.
pub const PRIVATE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Behind a 1:1 NAT with an MTU of 1460, which passes only TCP, UDP and ICMP from the machine's own addresses. It has
    /// one IPv6 address.
    Rented,
    /// Behind a NAT without open ports, and without IPv6.
    Home,
    /// On the Internet's LAN.
    Open,
}

pub struct Machine {
    pub namespace: NetNamespace,
    pub public: Ipv4Addr,
    /// The home router, or the provider's NAT.
    pub nat: Option<NetNamespace>,
}

pub struct Cloud {
    pub processes: Processes,
    pub machines: BTreeMap<String, Machine>,
    pub dir: PathBuf,
    dmux: PathBuf,
}

fn rent(machine: &NetNamespace, provider: &NetNamespace, n: u8) -> Result<()> {
    let net = format!("2001:db8:{n}::");
    forward_ipv4(provider)?;
    forward_ipv6(provider)?;
    for (side, interface, last) in [(provider, "lan", 1), (machine, "eth0", 2)] {
        side.ip(&format!("link set {interface} mtu 1460"))?;
        side.ip(&format!("address add {net}{last}/64 dev {interface} nodad"))?;
    }
    machine.ip(&format!("route add default via {net}1"))?;
    provider.ip(&format!("address add 2001:db8:ffff::1:{n}/64 dev eth0 nodad"))?;
    ip(&format!("route add {net}/64 via 2001:db8:ffff::1:{n}"))?;

    let rules = format!(
        "table ip cloud {{
            chain in {{ type nat hook prerouting priority -100; iifname eth0 dnat to {PRIVATE}; }}
            chain out {{ type nat hook postrouting priority 100; oifname eth0 snat to 203.0.113.{n}; }}
            chain through {{
                type filter hook forward priority 0;
                ip protocol != {{ tcp, udp, icmp }} drop
                iifname lan ip saddr != {PRIVATE} drop
                iifname lan ether saddr != {MAC} drop
            }}
        }}"
    );
    nft(Some(provider), &rules).map(drop)
}

impl Cloud {
    /// Each machine gets a folder and a log in `dir`.
    pub fn new(dir: &Path, dmux: &Path) -> Result<Self> {
        ip("link add internet address 02:00:00:00:00:fe up type bridge")?;
        ip(&format!("address add {INTERNET}/24 dev internet"))?;
        ip(&format!("address add {INTERNET_V6}/64 dev internet nodad"))?;
        Ok(Self {
            processes: Processes::default(),
            machines: BTreeMap::new(),
            dir: dir.to_owned(),
            dmux: dmux.to_owned(),
        })
    }

    /// Returns the machine's public address. Its cable here has its name.
    pub fn add(&mut self, name: &str, place: Place) -> Result<Ipv4Addr> {
        let n = self.machines.len() as u8 + 1;
        let public = Ipv4Addr::new(203, 0, 113, n);
        let namespace = NetNamespace::new()?;
        let router = (place != Place::Open).then(NetNamespace::new).transpose()?;
        let outer = End::of(router.as_ref().unwrap_or(&namespace), "eth0").address(public, 24).via(INTERNET);
        cable(End::here(name).in_bridge("internet"), outer)?;
        if let Some(router) = &router {
            let inner = End::of(&namespace, "eth0").mac(MAC).address(PRIVATE, 24).via("10.0.0.1");
            cable(End::of(router, "lan").address("10.0.0.1", 24), inner)?;
            if place == Place::Rented { rent(&namespace, router, n) } else { nat(router, "eth0") }?;
        }

        std::fs::create_dir(self.dir.join(name))?;
        self.machines.insert(name.to_owned(), Machine { namespace, public, nat: router });
        Ok(public)
    }

    /// Gives a rented machine another public address. Needs `conntrack`.
    pub fn readdress(&self, name: &str, new: Ipv4Addr) -> Result<()> {
        let machine = &self.machines[name];
        let Some(provider) = &machine.nat else { return Ok(()) };
        provider.ip(&format!("address delete {}/24 dev eth0", machine.public))?;
        provider.ip(&format!("address add {new}/24 dev eth0"))?;
        provider.ip(&format!("route replace default via {INTERNET}"))?;

        // Packets for the old address arrive until their senders' ARP entries expire. If they were translated, the
        // machine would go on sending from that address, and later get no answers.
        let rules = format!(
            "flush chain ip cloud in; add rule ip cloud in iifname eth0 ip daddr {new} dnat to {PRIVATE}
            flush chain ip cloud out; add rule ip cloud out oifname eth0 snat to {new}"
        );
        nft(Some(provider), &rules)?;
        // Its connections would keep the old address.
        run(provider.command("conntrack").arg("--flush")).map(drop)
    }

    pub fn on(&self, name: &str) -> &NetNamespace {
        &self.machines[name].namespace
    }

    /// The command `dmux LINE` on a machine, whose folder `dmux` stands for /etc/dmux.
    pub fn dmux(&self, name: &str, line: &str) -> Command {
        let home = self.dir.join(name);
        let mut command = self.on(name).command(&self.dmux);
        command.args(line.split_whitespace()).current_dir(&home).env_remove("DMUX_API");
        command.env("DMUX_DIR", home.join("dmux")).env("XDG_CONFIG_HOME", &home).env("XDG_STATE_HOME", &home);
        command
    }

    /// Starts `dmux up …` or `dmux join …` as the machine's process, with a new log.
    pub fn start(&mut self, name: &str, line: &str) -> Result<()> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let command = self.dmux(name, &format!("{verb} --foreground --name {name} {rest}"));
        std::fs::write(self.dir.join(format!("{name}.log")), "")?;
        self.processes.add(Process::spawn(&self.dir, name, &command)?);
        Ok(())
    }

    /// The message of that command's success, once it is there. Fails if the command has ended.
    pub fn success(&mut self, name: &str) -> Result<Option<String>> {
        let process = self.processes.get(name)?;
        process.check()?;
        let starts = [format!("{name} is up"), format!("{name} has joined"), "this machine is up".to_owned()];
        Ok(process.log().lines().find(|line| starts.iter().any(|start| line.starts_with(start))).map(str::to_owned))
    }
}
