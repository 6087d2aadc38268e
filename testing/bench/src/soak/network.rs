//! The network of a soak, made by the commands of the guides.
//!
//! Berlin, paris and oslo are one cluster. Berlin also has BGP, an access LAN with the desk, and the peer south.

use std::path::Path;

use anyhow::{Context, Result};
use dmux_lab::Process;
use dmux_lab::bgp_routers::start_bird;
use dmux_lab::cloud::{Cloud, Place};
use dmux_lab::namespace::ip;
use dmux_lab::network::{End, cable, forward_ipv4};
use dmux_lab::wait::until;

use super::{RECOVERY, faults, traffic};

/// Machine N has the address 203.0.113.N.
pub const MACHINES: [(&str, Place); 12] = [
    ("berlin", Place::Open),
    ("paris", Place::Rented),
    ("oslo", Place::Rented),
    ("south", Place::Open),
    ("provider", Place::Open),
    ("upstream", Place::Open),
    ("server", Place::Home),
    ("spare", Place::Home),
    ("router", Place::Home),
    ("laptop", Place::Home),
    ("desk", Place::Home),
    ("visitor", Place::Home),
];

const BERLIN: &str = "
[[site.ports]]
number = 1
role = 'wan'
mac = '02:00:00:00:07:01'
[[site.ports]]
number = 2
role = 'access'
mac = '02:00:00:00:07:02'
[[site.access_links]]
name = 'lan'
ports = [2]
provisioned_vid = 100
multipoint_vid = 200
pcp = 5
queue = 7
[site.next_hops.upstream]
port = 1
address = '203.0.113.254'
mtu = 1500
[announce]
as = 64512
neighbours = [{ address = '203.0.113.6', as = 65001 }]
[peering]
name = 'north'
listen = '203.0.113.1:51730'
";

const SOUTH: &str = "
[peering]
name = 'south'
listen = '203.0.113.4:51730'
tls = { cert = '../peering/controller.crt', key = '../peering/controller.key', ca = '../peering/ca.crt' }
";

const BIRD: &str = "
router id 203.0.113.6;
protocol device {}
protocol kernel { ipv4 { export all; }; }
protocol bgp { local as 65001; neighbor 203.0.113.1 as 64512; error wait time 1, 5; ipv4 { import all; export none; }; }
";

pub fn start(dir: &Path, dmux: &Path) -> Result<Cloud> {
    faults::build_clock(dir)?;
    let mut cloud = Cloud::new(dir, dmux)?;
    for (name, place) in MACHINES {
        cloud.add(name, place)?;
        faults::set_clock(&cloud, name, 0)?;
    }
    cable(End::of(cloud.on("berlin"), "eth1"), End::of(cloud.on("desk"), "eth1"))?;
    traffic::serve(&cloud)?;

    let mut network = Network(cloud);
    network.internet()?;
    network.sites()?;
    network.peer()?;
    network.hosts()?;
    Ok(network.0)
}

struct Network(Cloud);

impl Network {
    fn internet(&mut self) -> Result<()> {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        ip("route add 198.51.100.0/24 via 203.0.113.6")?;
        ip("route add 192.0.2.0/24 via 203.0.113.104")?;

        let upstream = self.0.on("upstream");
        forward_ipv4(upstream)?;
        upstream.ip("route delete default")?;
        let bird = start_bird(upstream, &self.0.dir.join("upstream"), "", BIRD)?;
        self.0.processes.add(bird);
        Ok(())
    }

    fn sites(&mut self) -> Result<()> {
        self.connect(
            "berlin",
            "up",
            "--ipv6 2001:db8:7::/48 --allow-prefix 2001:db8:7::1/128 --certificate-lifetime 5m",
        )?;
        self.run("berlin", "down")?;
        self.0.processes.get("berlin")?.succeeds()?;
        self.edit("berlin.log", |_| String::new())?;
        self.edit("berlin/dmux/controller.toml", |text| {
            let text = text.replace("198.19.128.1", "203.0.113.101");
            text.replace("agent\"]\nprefix = \"0.", "upstream\"]\nprefix = \"0.") + BERLIN
        })?;
        self.edit("berlin/dmux/machine/options.toml", |text| {
            text.replace("switch = [", "switch = ['--port', '1@eth0', '--port', '2@eth1', ")
        })?;
        self.connect("berlin", "up", "")?;

        self.join("paris", "site")?;
        self.join("oslo", "site")
    }

    fn peer(&mut self) -> Result<()> {
        let site = "site new --name south --address 203.0.113.104 --interface eth0 --prefix 192.0.2.0/24 --out dmux";
        let printed = self.run("south", site)?;
        for line in [
            "ca init --name south --out controllers",
            "ca controller --ca controllers --name south --out peering",
            "ca provider --ca dmux/authority --id 8 --name p8 --protocol 41 --out p8",
            "ca router --ca p8 --address 203.0.113.5 --name r8 --out ../provider/r8",
        ] {
            self.run("south", line)?;
        }
        self.edit("south/dmux/controller.toml", |text| text + SOUTH)?;
        let daemons = printed.lines().filter_map(|line| line.strip_prefix("  dmux "));
        for (name, line) in ["south-switch", "south-controller"].into_iter().zip(daemons) {
            self.spawn("south", name, line)?;
        }

        let router = "router --protocol 41 --provider 8 --address 203.0.113.5 --credentials r8 \
            --registration 192.0.2.2 --tun v6 --prefix 2001:db8:8::/48";
        self.spawn("provider", "south-router", router)?;

        let token = until(RECOVERY, "south invites", || self.run("south", "peer invite").ok())?;
        self.run("berlin", &format!("peer accept {token}"))?;
        self.run("south", "peer set north --export 41")?;
        self.run("berlin", "peer set south --import 41 --margin 1s")?;
        self.spawn("visitor", "visitor", "client --provider 8")
    }

    fn hosts(&mut self) -> Result<()> {
        self.join("server", "member --group 80/tcp --group 7/udp")?;
        self.join("spare", "member --group 80/tcp --group 7/udp")?;
        self.join("router", "router --protocol 256 --protocol 257")?;
        self.join("laptop", "client")?;
        self.spawn("laptop", "laptop-multicast", "client --multicast")?;
        let token = self.run("berlin", "invite client")?;
        self.connect("desk", "join", &format!("{token} -- --multicast"))?;

        self.run("berlin", "group create 198.51.100.20:80/tcp --name web")?;
        let member = "member --group 198.51.100.20:80/tcp --server 203.0.113.254:80 --api 127.0.0.1";
        self.spawn("berlin", "berlin-member", member)?;

        self.run("berlin", "access-link create lan --gateway berlin --capacity 100M")?;
        self.run("berlin", "metanet create 42 --name echo --admit-up-to 50M")?;
        let token = self.run("berlin", "invite router --protocol 42")?;
        self.run("router", &format!("join {token} -- --echo"))?;
        let endpoint = "endpoint --interface eth1 --connect 42@20M --carry 42=udp:127.0.0.1:6001>127.0.0.1:6002";
        self.spawn("desk", "desk-endpoint", endpoint)?;

        let laptop = self.run("laptop", "i3 name")?;
        let desk = self.run("desk", "i3 name")?;
        self.spawn("desk", "desk-i3", &format!("i3 listen --to 80 --allow {laptop}"))?;
        self.spawn("laptop", "laptop-i3", &format!("i3 connect {desk} --from 8080"))
    }

    fn run(&self, machine: &str, line: &str) -> Result<String> {
        Ok(dmux_lab::run(&mut self.0.dmux(machine, line))?)
    }

    fn edit(&self, file: &str, change: impl Fn(String) -> String) -> Result<()> {
        let path = self.0.dir.join(file);
        let text = std::fs::read_to_string(&path).context(file.to_owned())?;
        Ok(std::fs::write(path, change(text))?)
    }

    fn spawn(&mut self, machine: &str, name: &str, line: &str) -> Result<()> {
        let mut command = self.0.dmux(machine, line);
        command.env("LD_PRELOAD", self.0.dir.join("clock.so"));
        self.0.processes.add(Process::spawn(&self.0.dir, name, &command)?);
        Ok(())
    }

    fn connect(&mut self, name: &str, verb: &str, rest: &str) -> Result<()> {
        self.spawn(name, name, &format!("{verb} --foreground --name {name} {rest}"))?;
        until(RECOVERY, &format!("{name} is connected"), || self.0.success(name).transpose())??;
        Ok(())
    }

    fn join(&mut self, name: &str, kind: &str) -> Result<()> {
        let token = self.run("berlin", &format!("invite {kind}"))?;
        self.connect(name, "join", &token)
    }
}
