//! The machines and daemons of the table, set up with the commands of the guides.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use super::line::{Line, Quality};
use super::probes::{Connect, Signs, Try, Watch, datagrams, serve_echo};
use super::{Hardship, Service};
use crate::bgp_routers::start_bird;
use crate::cloud::{Cloud, Place};
use crate::machine::{HERE, sysctl};
use crate::namespace::{NetNamespace, ip};
use crate::network::{self, End, cable};
use crate::testing::PATIENCE;
use crate::wait::until;
use crate::{Process, Switch, SwitchKind, run};

/// The addresses of the switches.
const G1: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 101);
const G2: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 102);
const ROME: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 103);
const PREFIX: &str = "198.51.100.0/24";
const ROME_PREFIX: &str = "192.0.2.0/24";
const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const REGISTRATION: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
const GROUPS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 20);
const MULTICAST: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
/// The address of this namespace on the access LAN, beyond its line.
pub(super) const LAN_SINK: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 254);
/// The UDP port of the servers that swallow a flood.
pub(super) const SINK_PORT: u16 = 9;
pub(super) const FLOODED_GROUP: SocketAddrV4 = SocketAddrV4::new(GROUPS, SINK_PORT);
/// The port at which machines join a gateway of `dmux up`.
const JOIN_PORT: u16 = 51712;
/// Packets a second that even an unoptimised BMv2 forwards with the full program.
const BMV2_PACKET_RATE: u32 = 600;

const AT_SITE: [&str; 4] = ["g1", "r7", "desk", "flooder"];
const ELSEWHERE: [&str; 8] = ["laptop", "server", "g2", "r8", "phone", "rome", "r9", "isp"];

const WITHDRAWN: &str = "anycast prefixes: withdrawn";
const EXPIRED: &str = "is no longer registered";
const REMOVED: &str = "removed, because it was silent";

pub(super) struct World {
    cloud: Cloud,
    services: Vec<Service>,
    /// Of g1. The other gateways have the embedded switch.
    switch: SwitchKind,
    /// The first one is the site's, and the last one that of the joined server.
    lines: Vec<Line>,
}

impl World {
    pub fn start(
        dmux: &Path,
        dir: &Path,
        switch: SwitchKind,
        services: &[Service],
        hardship: Hardship,
    ) -> anyhow::Result<Self> {
        let cloud = Cloud::new(dir, dmux)?;
        let mut world = Self { cloud, services: services.to_vec(), switch, lines: Vec::new() };
        world.lay_cables()?;
        world.start_gateways(hardship.bfd_ms())?;

        world.add_member("r7", FLOODED_GROUP.port(), "udp", "--unchecked")?;
        for service in services {
            world.start_service(*service, hardship)?;
        }
        Ok(world)
    }

    pub fn set_lines(&self, quality: Quality) {
        self.lines.iter().for_each(|line| line.set(quality));
    }

    pub fn site_line(&self) -> &Line {
        &self.lines[0]
    }

    fn home_line(&self) -> &Line {
        &self.lines[self.lines.len() - 1]
    }

    /// Those of the machines that this world has.
    pub fn machines(&self, names: &[&str]) -> Vec<&NetNamespace> {
        names.iter().filter_map(|name| Some(&self.cloud.machines.get(*name)?.namespace)).collect()
    }

    pub fn address(&self, name: &str) -> Option<Ipv4Addr> {
        self.cloud.machines.get(name).map(|machine| machine.public)
    }

    /// Fails if a daemon has ended.
    pub fn check(&mut self) -> crate::Result<()> {
        self.cloud.processes.check()
    }

    fn has(&self, service: Service) -> bool {
        self.services.contains(&service)
    }

    fn has_second_gateway(&self) -> bool {
        [Service::GroupAcrossGateways, Service::Multicast, Service::I3].into_iter().any(|service| self.has(service))
    }

    fn public(&self, name: &str) -> Ipv4Addr {
        self.cloud.machines[name].public
    }

    fn run(&self, machine: &str, line: &str) -> crate::Result<String> {
        Ok(run(&mut self.cloud.dmux(machine, line))?.trim().to_owned())
    }

    fn spawn(&mut self, machine: &str, name: &str, line: &str) -> crate::Result<()> {
        let process = Process::spawn(&self.cloud.dir, name, &self.cloud.dmux(machine, line))?;
        self.cloud.processes.add(process);
        Ok(())
    }

    fn until_shown(&self, machine: &str, line: &str, text: &str) -> crate::Result<()> {
        until(PATIENCE, &format!("`dmux {line}` on {machine} shows {text}"), || {
            self.run(machine, line).ok()?.find(text)
        })?;
        Ok(())
    }

    /// Moves the cables of these machines behind a new line.
    fn add_line(&mut self, bridge: &str, machines: &[&str], nearby: &BTreeSet<Ipv4Addr>) -> crate::Result<()> {
        network::bridge(HERE, bridge)?;
        for machine in machines {
            ip(&format!("link set {machine} master {bridge}"))?;
        }
        self.lines.push(Line::new(bridge, "internet", nearby)?);
        Ok(())
    }

    fn lay_cables(&mut self) -> anyhow::Result<()> {
        // All machines share one subnet, so the router would redirect them past itself.
        for (key, value) in
            [("ip_forward", "1"), ("conf/all/send_redirects", "0"), ("conf/internet/send_redirects", "0")]
        {
            sysctl(HERE, &format!("ipv4/{key}"), value)?;
        }
        // Otherwise the bridges behind a line would answer for the router, and packets would take a short cut.
        sysctl(HERE, "ipv4/conf/all/arp_ignore", "1")?;
        for name in AT_SITE.into_iter().chain(ELSEWHERE) {
            self.cloud.add(name, Place::Open)?;
        }

        let mut nearby = BTreeSet::from([G1, SERVICE, REGISTRATION, GROUPS]);
        nearby.extend(["r7", "desk"].map(|name| self.public(name)));
        self.add_line("site", &AT_SITE, &nearby)?;

        ip(&format!("route add {PREFIX} via {G1}"))?;
        ip(&format!("route add {ROME_PREFIX} via {ROME}"))?;
        self.cloud.on("flooder").ip(&format!("route add {PREFIX} via {G1}"))?;
        for name in ["r8", "phone"] {
            self.cloud.on(name).ip(&format!("route add {PREFIX} via {G2}"))?;
        }

        if self.has(Service::Metalink) {
            self.cloud.add("lan", Place::Open)?;
            for bridge in ["access", "hosts"] {
                network::bridge(HERE, bridge)?;
            }
            ip(&format!("address add {LAN_SINK}/24 dev access"))?;
            cable(End::here("g1-lan").in_bridge("access"), End::of(self.cloud.on("g1"), "eth1"))?;
            cable(
                End::here("lan-lan").in_bridge("hosts"),
                End::of(self.cloud.on("lan"), "eth1").address("10.5.0.2", 24),
            )?;
            self.lines.push(Line::new("hosts", "access", &BTreeSet::new())?);
        }
        if self.has(Service::JoinedMachine) {
            self.cloud.add("berlin", Place::Rented)?;
            self.cloud.add("home", Place::Home)?;
            self.add_line("dsl", &["home"], &BTreeSet::new())?;
        }
        Ok(())
    }

    fn start_gateways(&mut self, bfd_ms: u32) -> anyhow::Result<()> {
        self.run("g1", "ca init --out ../authority")?;
        self.run("g1", "ca init --out ../controllers --name controllers")?;
        for (provider, router) in [(7, "r7"), (8, "r8")] {
            self.certify_router(router, provider, "../authority")?;
        }

        let cluster: &[&str] = if self.has_second_gateway() { &["g1", "g2"] } else { &["g1"] };
        let members = (1..).zip(cluster).map(|(id, name)| format!("{id}={}:51720", self.public(name)));
        let members = members.collect::<Vec<_>>().join(",");
        for ((id, name), address) in (1..).zip(cluster).zip([G1, G2]) {
            let access = if *name == "g1" && self.has(Service::Metalink) { "--access eth1" } else { "" };
            let options = format!("--id {id} --address {address} --controller {members} {access}");
            self.configure(name, "../authority", "../controllers", &options)?;
        }

        if self.has(Service::Bgp) {
            self.start_isp(bfd_ms)?;
        }
        if self.has(Service::Peering) {
            self.run("rome", "ca init --out authority --name south")?;
            self.run("rome", "ca init --out controllers --name controllers-south")?;
            self.configure(
                "rome",
                "authority",
                "controllers",
                &format!("--id 1 --address {ROME} --prefix {ROME_PREFIX} --controller 1={}:51720", self.public("rome")),
            )?;
            for (name, cluster) in [("g1", "north"), ("rome", "south")] {
                self.append(name, &format!("[peering]\nname = '{cluster}'\nlisten = '{}:51730'", self.public(name)))?;
            }
            self.start_daemons("rome")?;
        }

        for name in cluster {
            self.start_daemons(name)?;
        }
        for name in cluster {
            self.until_shown(name, "status", "all is well")?;
        }
        Ok(())
    }

    fn certify_router(&self, router: &str, provider: u32, authority: &str) -> crate::Result<()> {
        let protocols = [41, 253, 254, 256, 257].map(|number| format!("--protocol {number}")).join(" ");
        self.run(
            router,
            &format!("ca provider --ca {authority} --id {provider} {protocols} --name p{provider} --out p"),
        )?;
        self.run(router, &format!("ca router --ca p --address {} --name {router} --out r", self.public(router)))?;
        Ok(())
    }

    fn configure(&self, name: &str, authority: &str, controllers: &str, options: &str) -> crate::Result<()> {
        self.run(
            name,
            &format!("ca controller --ca {controllers} --name {name} --host {} --out own", self.public(name)),
        )?;
        let files = format!("--authority {authority}/ca.crt --credentials own --out site");
        self.run(name, &format!("site new --name {name} --interface eth0 {files} {options}"))?;
        Ok(())
    }

    fn append(&self, gateway: &str, section: &str) -> io::Result<()> {
        let file = self.cloud.dir.join(gateway).join("site/controller.toml");
        fs::write(&file, format!("{}\n{section}\n", fs::read_to_string(&file)?))
    }

    fn start_daemons(&mut self, gateway: &str) -> crate::Result<()> {
        let mut ports = vec!["1@eth0".to_owned()];
        if gateway == "g1" && self.has(Service::Metalink) {
            ports.push("2@eth1".to_owned());
        }
        let p4runtime = ([127, 0, 0, 1], 9559).into();
        let switch = Switch { kind: SwitchKind::Embedded, p4runtime, ports, options: Vec::new() };

        let command = if gateway == "g1" && self.switch == SwitchKind::Bmv2 {
            self.set_up_bmv2(switch)?
        } else {
            switch.command(self.cloud.dmux(gateway, ""), false)?
        };
        self.cloud.processes.add(Process::spawn(&self.cloud.dir, &format!("{gateway}-switch"), &command)?);
        self.spawn(gateway, gateway, "controller --config site/controller.toml --bootstrap")
    }

    /// Gives g1 the kernel's queues, as docs/guide/bmv2.md does. Returns the command of BMv2 in place of this switch.
    fn set_up_bmv2(&self, switch: Switch) -> crate::Result<Command> {
        let file = self.cloud.dir.join("g1/site/controller.toml");
        let with_rates = fs::read_to_string(&file)?.replace("[[site.ports]]\n", "[[site.ports]]\nrate = '15M'\n");
        fs::write(&file, with_rates)?;
        self.append("g1", &format!("[site]\nmax_packet_rate = {BMV2_PACKET_RATE}"))?;

        let interfaces = switch.ports.join(" -i ");
        let script = self.run("g1", &format!("site queues --config site/controller.toml -i {interfaces}"))?;
        run(self.cloud.on("g1").command("sh").args(["-c", &script]))?;

        let ports = (1..=switch.ports.len()).map(|number| format!("{number}@dmux-port{number}")).collect();
        let options = vec!["--priority-queues".to_owned(), "8".to_owned()];
        let bmv2 =
            Switch { kind: SwitchKind::Bmv2, ports, options, ..switch }.command(self.cloud.dmux("g1", ""), false)?;
        let mut on_g1 = self.cloud.on("g1").command(bmv2.get_program());
        on_g1.args(bmv2.get_args());
        Ok(on_g1)
    }

    fn start_isp(&mut self, bfd_ms: u32) -> anyhow::Result<()> {
        let isp = self.public("isp");
        self.append(
            "g1",
            &format!(
                "[announce]\nas = 64512\n[[announce.neighbours]]\naddress = '{isp}'\nas = 65001\nbfd_ms = {bfd_ms}"
            ),
        )?;
        let config = format!(
            "log stderr all;
             protocol device {{ }}
             protocol bfd {{ interface \"*\" {{ interval {bfd_ms} ms; multiplier 3; }}; }}
             protocol bgp dmux {{
               local {isp} as 65001; neighbor {} as 64512; direct; bfd on; error wait time 1, 1; connect delay time 1;
               debug {{ states }}; ipv4 {{ import all; export none; }};
             }}",
            self.public("g1")
        );
        self.cloud.processes.add(start_bird(self.cloud.on("isp"), &self.cloud.dir.join("isp"), "", &config)?);
        Ok(())
    }

    fn add_router(&mut self, machine: &str, name: &str, line: &str) -> crate::Result<()> {
        let provider = &machine[1..];
        let identity = format!("--address {} --provider {provider} --credentials r", self.public(machine));
        self.spawn(machine, name, &format!("{line} {identity}"))
    }

    /// Creates a group at a port, with the same port of a machine as its member.
    fn add_member(&mut self, machine: &str, port: u16, transport: &str, options: &str) -> crate::Result<()> {
        let group = format!("{GROUPS}:{port}/{transport}");
        let address = self.public(machine);
        self.run("g1", &format!("group create {group} --name port{port}"))?;
        self.run(
            machine,
            &format!("ca member --ca ../authority --group {group} --address {address} --name m{port} --out m{port}"),
        )?;

        let line = format!("member --group {group} --server {address}:{port} --credentials m{port} {options}");
        self.spawn(machine, &format!("member{port}"), &line)
    }

    fn start_service(&mut self, service: Service, hardship: Hardship) -> anyhow::Result<()> {
        match service {
            Service::Tunnel => {
                serve_echo(self.cloud.on("r7"), "[::]:7")?;
                self.add_router("r7", "ipv6-router", "router --protocol 41 --tun v6 --prefix 2001:db8:7::/48")?;
                self.spawn("laptop", "ipv6-client", "client")?;
            }
            Service::Metalink => {
                self.run("g1", "access-link create lan --gateway g1 --capacity 1M")?;
                self.run("g1", "metanet create 253 --name echo --admit-up-to 1M")?;
                self.add_router("r7", "echo-router", "router --protocol 253 --port 5000 --echo")?;
                let carry = "--carry 253=udp:127.0.0.1:6001>127.0.0.1:6002";
                self.spawn("lan", "endpoint", &format!("endpoint --interface eth1 --connect 253@300k {carry}"))?;
            }
            Service::TranslatedGroup => {
                serve_echo(self.cloud.on("server"), "0.0.0.0:7001")?;
                self.add_member("server", 7001, "tcp", "")?;
            }
            Service::DirectGroup => {
                serve_echo(self.cloud.on("server"), "0.0.0.0:7002")?;
                self.add_member("server", 7002, "tcp", "--direct")?;
            }
            Service::GroupAcrossGateways => {
                serve_echo(self.cloud.on("phone"), "0.0.0.0:7003")?;
                self.add_member("phone", 7003, "tcp", "")?;
            }
            Service::JoinedMachine => {
                serve_echo(self.cloud.on("home"), "0.0.0.0:7")?;
                self.join("berlin", &format!("up --address {}", self.public("berlin")))?;

                // A line that is always slow has to let a machine join, too.
                if matches!(hardship, Hardship::RoundTrip(_)) {
                    // ARP crosses this line, unlike a real one, and would add a round trip to the first packet.
                    let controller = (self.public("berlin"), JOIN_PORT);
                    self.cloud.on("home").run(move || TcpStream::connect(controller))??;
                    self.home_line().set(hardship.quality());
                }
                self.join("home", &format!("join {}", self.run("berlin", "invite member --group 7/tcp")?))?;
                self.home_line().set(Quality::default());
            }
            Service::Multicast => {
                for (router, host) in [("r7", "desk"), ("r8", "phone")] {
                    self.add_router(router, &format!("frm-{router}"), "frm --port 51708")?;
                    self.spawn(
                        host,
                        &format!("frm-{host}"),
                        &format!("client --multicast --provider {}", &router[1..]),
                    )?;
                }
            }
            Service::I3 => {
                serve_echo(self.cloud.on("phone"), "127.0.0.1:7")?;
                for router in ["r7", "r8"] {
                    self.add_router(router, &format!("i3-{router}"), "i3 server --port 51709")?;
                }
                let desk = self.run("desk", &format!("i3 name --service {SERVICE}"))?;
                let phone = self.run("phone", &format!("i3 name --service {SERVICE}"))?;
                self.spawn("phone", "i3-phone", &format!("i3 listen --to 7 --allow {desk} --provider 8"))?;
                self.spawn("desk", "i3-desk", &format!("i3 connect {phone} --from 7 --provider 7"))?;
            }
            Service::Peering => {
                self.until_shown("rome", "status", "all is well")?;
                self.certify_router("r9", 9, "../rome/authority")?;
                self.add_router("r9", "peer-router", "router --protocol 254 --echo --registration 192.0.2.2")?;
                let token = until(PATIENCE, "g1 invites", || self.run("g1", "peer invite").ok())?;
                self.run("rome", &format!("peer accept {token}"))?;
                self.run("rome", "peer set north --export 254")?;
                self.run("g1", "peer set south --import 254")?;
                self.spawn("desk", "peer-client", "client --protocol 254 --socket 127.0.0.1:6001")?;
            }
            Service::Bgp => {
                let log = self.cloud.dir.join("g1.log");
                until(PATIENCE, "BFD is up", || fs::read_to_string(&log).ok()?.find("BFD session up"))?;
            }
        }
        Ok(())
    }

    /// Runs `dmux up` or `dmux join` until it has succeeded.
    fn join(&mut self, machine: &str, line: &str) -> crate::Result<()> {
        self.cloud.start(machine, line)?;
        until(PATIENCE, &format!("{machine} is connected"), || self.cloud.success(machine).transpose())?.map(drop)
    }

    /// Waits until a service works, and goes on using it.
    pub fn watch(&self, service: Service) -> anyhow::Result<Watch> {
        let signs = |name: &str, texts| Signs { log: self.cloud.dir.join(format!("{name}.log")), texts };
        let group = |port| SocketAddr::from((GROUPS, port));
        let expiries = || vec![signs("g1", &[EXPIRED]), signs("g2", &[EXPIRED])];

        let (machine, to, signs) = match service {
            Service::Tunnel => ("laptop", "[2001:db8:7::1]:7".parse()?, expiries()),
            Service::TranslatedGroup => ("desk", group(7001), vec![signs("g1", &[REMOVED])]),
            Service::DirectGroup => {
                ("desk", group(7002), vec![signs("g1", &[REMOVED]), signs("member7002", &["the network drops"])])
            }
            Service::GroupAcrossGateways => ("desk", group(7003), vec![signs("g2", &[REMOVED])]),
            Service::JoinedMachine => ("laptop", (self.public("berlin"), 7).into(), vec![signs("berlin", &[REMOVED])]),
            Service::I3 => ("desk", (Ipv4Addr::LOCALHOST, 7).into(), expiries()),
            Service::Metalink => {
                let signs = vec![signs("g1", &[EXPIRED]), signs("endpoint", &["has ended"])];
                return Watch::start(service, self.echoed_datagrams("lan")?, None, signs);
            }
            Service::Peering => {
                let signs = vec![signs("g1", &["a peer's exports do not arrive"]), signs("rome", &[EXPIRED])];
                return Watch::start(service, self.echoed_datagrams("desk")?, None, signs);
            }
            Service::Multicast => {
                let mut signs = vec![signs("frm-r7", &["it is silent"]), signs("frm-r8", &["it is silent"])];
                signs.extend(expiries());
                return Watch::start(service, self.multicast_datagrams()?, None, signs);
            }
            Service::Bgp => {
                let signs =
                    vec![signs("g1", &[WITHDRAWN, "BFD session down"]), signs("isp/bird", &["State changed to"])];
                return Watch::start(service, self.route_at_isp(), None, signs);
            }
        };

        let connect = Connect::new(self.cloud.on(machine), to)?;
        let new_client = connect.clone();
        Watch::start(service, Arc::new(move || new_client.greeted().map(drop)), Some(connect), signs)
    }

    /// Through the daemon at port 6001 of a machine, to a router that echoes.
    fn echoed_datagrams(&self, machine: &str) -> io::Result<Try> {
        let socket = self.cloud.on(machine).run(|| UdpSocket::bind("127.0.0.1:6002"))??;
        datagrams(socket.try_clone()?, (Ipv4Addr::LOCALHOST, 6001).into(), socket)
    }

    fn multicast_datagrams(&self) -> anyhow::Result<Try> {
        let open = |machine: &str| -> anyhow::Result<UdpSocket> {
            self.until_shown(machine, "client status", "attached")?;
            let socket = self.cloud.on(machine).run(|| UdpSocket::bind("0.0.0.0:7"))??;
            socket.join_multicast_v4(&MULTICAST, &Ipv4Addr::UNSPECIFIED)?;
            socket.set_multicast_ttl_v4(32)?;
            socket.set_multicast_loop_v4(false)?;
            Ok(socket)
        };
        Ok(datagrams(open("desk")?, (MULTICAST, 7).into(), open("phone")?)?)
    }

    fn route_at_isp(&self) -> Try {
        let socket = self.cloud.dir.join("isp/bird.ctl");
        Arc::new(move || {
            let routes = Command::new("birdc").arg("-s").arg(&socket).args(["show", "route"]).output()?.stdout;
            if String::from_utf8_lossy(&routes).contains(PREFIX) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
        })
    }
}
