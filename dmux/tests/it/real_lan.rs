//! The commands of docs/guide/access.md on a LAN of machines, at a thousandth of its rates. Both narrow lines are behind
//! the gateway's interfaces, and know no priorities.
//!
//! ```text
//!   here ─ modem ─ eth0 [gateway] eth1 ─ lan ─┬─ host
//!                                             └─ neighbour
//! ```

mod admission;
mod floods;
mod queues;

use std::net::UdpSocket;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dmux_lab::machine;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, bridge, cable};
use dmux_lab::{BMV2, SwitchKind};
use dmux_wire::{MacAddr, Udp, ipv6};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::namespace::{inside, inside_as_root, ip};
use crate::support::{DMUX, PATIENCE, Process, manual, reserve_processors, wait};

const GUIDE: &str = "guide/access.md";
const BMV2_GUIDE: &str = "guide/bmv2.md";
const HOST: MacAddr = MacAddr([2, 0, 0, 0, 5, 2]);
const NEIGHBOUR: MacAddr = MacAddr([2, 0, 0, 0, 5, 3]);
const ECHOES: usize = 100;
const ROUTER: &str = "dmux router --address 10.0.1.254 --protocol 41 --provider 7 --credentials outside --echo";

/// The first line of a guide that has this text, without the prompt that names its machine.
fn command_in(guide: &str, with: &str) -> String {
    let line = manual(guide).lines().find(|line| line.contains(with)).expect(with);
    match line.split_once("# ") {
        Some((machine, command)) if !machine.contains(' ') => command.to_owned(),
        _ => line.to_owned(),
    }
}

/// A line of the guide of metalinks, at a thousandth of its rates.
fn line(with: &str) -> String {
    command_in(GUIDE, with).replace("0M", "0k")
}

fn bmv2_line(with: &str) -> String {
    command_in(BMV2_GUIDE, with)
}

/// The commands that start a gateway.
struct Daemons {
    switch: String,
    controller: String,
}

struct Site {
    running: Vec<Process>,
    gateway: NetNamespace,
    cables: NetNamespace,
    host: NetNamespace,
    neighbour: NetNamespace,
    folder: TempDir,
    is_bmv2: bool,
}

impl Site {
    fn cabled(kind: SwitchKind) -> Self {
        let [gateway, cables, host, neighbour] = [(); 4].map(|()| NetNamespace::new().unwrap());
        for name in ["modem", "lan"] {
            bridge(Some(&cables), name).unwrap();
        }
        let port = |name, bridge| End::of(&cables, name).in_bridge(bridge);
        cable(End::here("site").address("10.0.1.254", 24), port("wan", "modem")).unwrap();
        cable(End::of(&gateway, "eth0").address("10.0.1.10", 24).via("10.0.1.254"), port("uplink", "modem")).unwrap();
        cable(End::of(&gateway, "eth1"), port("access", "lan")).unwrap();
        cable(End::of(&host, "eth0").mac(HOST).address("10.5.0.2", 24), port("host", "lan")).unwrap();
        cable(End::of(&neighbour, "eth0").mac(NEIGHBOUR).address("10.5.0.3", 24), port("other", "lan")).unwrap();
        for prefix in ["198.51.100.0/24", "10.5.0.0/24"] {
            ip(&format!("route add {prefix} via 10.0.1.1"));
        }

        let is_bmv2 = kind != SwitchKind::Embedded;
        Self { running: Vec::new(), gateway, cables, host, neighbour, folder: tempfile::tempdir().unwrap(), is_bmv2 }
    }

    fn start() -> Self {
        Self::start_with(SwitchKind::of_tests())
    }

    fn start_with(kind: SwitchKind) -> Self {
        let site = Self::cabled(kind);
        for interface in ["wan", "host"] {
            site.run(
                Some(&site.cables),
                &format!("tc qdisc add dev {interface} root tbf rate 1mbit burst 3k limit 12k"),
            );
        }

        let mut daemons = site.configure();
        site.set_rate("wan", &line("rate = "));
        if site.is_bmv2 {
            site.set_rate("access", &line("rate = "));
            site.add_kernel_queues(&mut daemons);
        }
        site.run_daemons(&daemons, &line("dmux access-link create"))
    }

    fn configure(&self) -> Daemons {
        for machine in [&self.host, &self.neighbour] {
            self.run(Some(machine), &line("ip route add default"));
        }

        let printed = self.at_gateway(&line("dmux site new"));
        let further = manual(GUIDE).split("```toml\n").last().and_then(|rest| rest.split("```").next()).unwrap();
        self.edit("[[site.ports]]", &format!("[site]\n{}\n{further}\n[[site.ports]]", line("metalink_dscp = ")));

        let mut commands = printed.lines().filter_map(|line| line.strip_prefix("  ")).map(str::to_owned);
        Daemons { switch: commands.next().unwrap(), controller: commands.next().unwrap() }
    }

    /// `setting` is a line with the key `rate`.
    fn set_rate(&self, role: &str, setting: &str) {
        self.edit(&format!("role = \"{role}\""), &format!("role = \"{role}\"\n{setting}"));
    }

    /// Follows the guide of BMv2. The embedded switch can take BMv2's place behind the queues.
    fn add_kernel_queues(&self, daemons: &mut Daemons) {
        self.edit("[site]\n", &format!("[site]\n{}\n", bmv2_line("max_packet_rate = ")));
        self.at_gateway(&bmv2_line("dmux site queues --config"));
        daemons.switch = if self.is_bmv2 {
            bmv2_line(&format!("{BMV2} --no-p4"))
        } else {
            daemons.switch.replace("1@eth0", "1@dmux-port1").replace("2@eth1", "2@dmux-port2")
        };
    }

    /// Starts the gateway, creates its access link by a command, and issues the routers' certificates.
    fn run_daemons(self, daemons: &Daemons, create_link: &str) -> Self {
        let mut site = self;
        for daemon in [&daemons.switch, &daemons.controller] {
            site.running.push(site.spawn(Some(&site.gateway), daemon));
        }

        site.wait_for("dmux get switches", "synced");
        site.at_gateway(create_link);
        site.at_gateway(&line("dmux metanet create"));
        site.at_gateway("dmux ca provider --ca dmux/authority --id 7 --protocol 41 --name provider --out provider");
        site.at_gateway("dmux ca router --ca provider --address 10.0.1.254 --name outside --out outside");
        site.at_gateway("dmux ca router --ca provider --address 10.5.0.2 --name inside --out router");
        site
    }

    fn edit(&self, old: &str, new: &str) {
        let file = self.folder.path().join("dmux/controller.toml");
        let text = std::fs::read_to_string(&file).unwrap();
        assert!(text.contains(old), "{old}: {text}");
        std::fs::write(file, text.replacen(old, new, 1)).unwrap();
    }

    fn shell(&self, machine: Option<&NetNamespace>, line: &str) -> Command {
        let line = line.strip_prefix("dmux ").map_or_else(|| line.to_owned(), |rest| format!("'{DMUX}' {rest}"));
        let mut shell = machine::command(machine, "sh");
        shell.args(["-c", &format!("exec {line}")]).current_dir(&self.folder);
        shell
    }

    fn run(&self, machine: Option<&NetNamespace>, line: &str) -> String {
        dmux_lab::run(&mut self.shell(machine, line)).unwrap()
    }

    fn at_gateway(&self, line: &str) -> String {
        self.run(Some(&self.gateway), line)
    }

    fn spawn(&self, machine: Option<&NetNamespace>, line: &str) -> Process {
        Process::spawn_numbered(self.folder.path(), "daemon", &self.shell(machine, line)).unwrap()
    }

    fn shows(&self, line: &str, text: &str) -> bool {
        String::from_utf8_lossy(&self.shell(Some(&self.gateway), line).output().unwrap().stdout).contains(text)
    }

    fn wait_for(&self, line: &str, text: &str) {
        wait(&format!("{line} shows {text}"), || self.shows(line, text).then_some(()));
    }

    /// Starts an endpoint of the guide. Returns it, and the socket of its program.
    fn endpoint(&self, machine: &NetNamespace, option: &str, ready: &str) -> (Process, UdpSocket) {
        let endpoint = self.spawn(Some(machine), &line(&format!("dmux endpoint --interface eth0 {option}")));
        wait(ready, || endpoint.log().contains(ready).then_some(()));
        let program = socket(machine, "127.0.0.1:6002");
        program.connect("127.0.0.1:6001").unwrap();
        (endpoint, program)
    }

    /// Whether the modem gets packets from an address with DSCP 46, and with another one.
    fn marks(&self, interface: &str, source: &str, traffic: impl FnOnce()) -> [bool; 2] {
        let rule = format!("ip saddr {source} ip length > 200 ip dscp");
        let chain =
            format!("type filter hook ingress device {interface} priority 0; {rule} 46 counter; {rule} != 46 counter;");
        self.run(Some(&self.cables), &format!("nft 'flush ruleset; table netdev t {{ chain c {{ {chain} }}; }}'"));
        traffic();
        let listed = self.run(Some(&self.cables), "nft list ruleset");
        let counted: Vec<_> = listed.split("packets ").skip(1).map(|count| !count.starts_with('0')).collect();
        counted.try_into().unwrap()
    }
}

fn socket(machine: &NetNamespace, address: &'static str) -> UdpSocket {
    let socket = machine.run(move || UdpSocket::bind(address)).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 2000];
    let length = socket.recv(&mut buffer).expect("no loss");
    buffer[..length].to_vec()
}

fn request() -> Vec<u8> {
    let [from, to] = ["2001:db8::2", "2001:db8::1"].map(|address| address.parse().unwrap());
    ipv6::udp_packet(from, to, Udp { src_port: 5000, dst_port: 7 }, &[7; 200]).unwrap()
}

/// The round trip of a packet to the router. It pauses, so that requests stay within the rate.
fn echo(program: &UdpSocket) -> Duration {
    std::thread::sleep(Duration::from_millis(20));
    let sent = Instant::now();
    program.send(&request()).unwrap();
    assert_eq!(Some(receive(program)), ipv6::echo_answer(&request(), None));
    sent.elapsed()
}

/// Sends echoes beside a flood of twice the line's rate, and prints their round-trip times.
fn echoes_beside(name: &str, program: &UdpSocket, flooder: &UdpSocket, sink: &UdpSocket) {
    let is_over = AtomicBool::new(false);
    let began = Instant::now();
    sink.set_nonblocking(true).unwrap();
    std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            let [mut sent, mut received] = [0, 0];
            while !is_over.load(Ordering::Relaxed) && began.elapsed() < PATIENCE {
                std::thread::sleep((Duration::from_millis(5) * sent).saturating_sub(began.elapsed()));
                flooder.send_to(&[0; 1200], sink.local_addr().unwrap()).unwrap();
                sent += 1;
                received += u32::from(sink.recv(&mut [0]).is_ok());
            }
            100 - 100 * received / sent
        });
        let mut times: Vec<_> = (0..ECHOES).map(|_| echo(program)).collect();
        is_over.store(true, Ordering::Relaxed);

        times.sort();
        let lost = flood.join().unwrap();
        println!(
            "{name}: median {:.1?}, longest {:.1?}; the flood loses {lost} %",
            times[ECHOES / 2],
            times[ECHOES - 1]
        );
        assert!((30..100).contains(&lost), "{name}: the line is full, and the flood gets the rest");
    });
}

#[test]
fn a_metalink_loses_nothing_on_full_lines() {
    let _processors = reserve_processors();
    inside(fill_lines);
}

#[test]
#[ignore = "long, needs root"]
fn metalinks_keep_their_priority_beside_the_kernel_path() {
    let _processors = reserve_processors();
    inside_as_root(fill_lines);
}

fn fill_lines() {
    let site = Site::start();
    let _router = site.spawn(None, ROUTER);
    let (_endpoint, program) = site.endpoint(&site.host, "--connect", "lease");
    site.wait_for("dmux get routers", "live");
    site.wait_for("dmux status", "all is well");
    let mut alone: Vec<_> = (0..21).map(|_| echo(&program)).collect();
    alone.sort();
    println!("alone: median {:.1?}", alone[10]);

    let outside = UdpSocket::bind("10.0.1.254:0").unwrap();
    echoes_beside("to the endpoint", &program, &outside, &socket(&site.host, "10.5.0.2:0"));
    let neighbour = socket(&site.neighbour, "10.5.0.3:0");
    echoes_beside("on the uplink", &program, &neighbour, &outside);
    let lines = site.run(Some(&site.cables), "tc -s qdisc");
    assert_eq!(lines.matches("dropped").count(), lines.matches("dropped 0").count(), "the gateway queues: {lines}");

    if !site.is_bmv2 {
        site.at_gateway("tc qdisc add dev eth0 root tbf rate 100kbit burst 2k limit 2k");
        wait("the status has a queue behind the switch", || {
            (0..9).for_each(|_| drop(neighbour.send_to(&[0; 1200], "10.0.1.254:9")));
            site.shows("dmux status", "no priority at port 1: its interface's queue").then_some(())
        });
    }
}

#[test]
#[ignore = "needs root"]
fn the_kernel_path_hides_no_hung_switch_and_ends_with_a_killed_one() {
    inside_as_root(|| {
        let mut site = Site::start_with(SwitchKind::Embedded);
        let outside = UdpSocket::bind("10.0.1.254:9").unwrap();
        // Towards the LAN, because its own frames pass a table with idle timeouts, and so stay with the workers.
        let host = socket(&site.host, "10.5.0.2:9");
        host.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let mut number = 0u32;
        let mut passes = || {
            number += 1;
            outside.send_to(&number.to_be_bytes(), "10.5.0.2:9").unwrap();
            let mut received = [0; 4];
            while received != number.to_be_bytes() && host.recv(&mut received).is_ok() {}
            received == number.to_be_bytes()
        };

        wait("the kernel forwards without the workers", || {
            site.running[0].signal(Signal::CONT).unwrap();
            (0..200).all(|_| passes()).then_some(())?;
            site.running[0].signal(Signal::STOP).unwrap();
            (0..50).all(|_| passes()).then_some(())
        });
        site.wait_for("dmux status -o json", "switch-down");
        wait("it still does", || passes().then_some(()));

        site.running[0].kill();
        assert!(!passes());
    });
}

#[test]
#[ignore = "needs nft"]
fn only_metalinks_and_their_answers_get_the_dscp() {
    inside(|| {
        let site = Site::start();
        let _router = site.spawn(None, &format!("{ROUTER} --metalink-dscp 46"));
        let (_endpoint, program) = site.endpoint(&site.neighbour, "--connect", "lease");
        site.wait_for("dmux get routers", "live");
        site.wait_for("dmux get switches", "synced");

        // A client of the tunnel, with the DSCP and with flag M.
        let client = socket(&site.host, "10.5.0.2:0");
        rustix::net::sockopt::set_ip_tos(&client, 46 << 2).unwrap();
        let claim = [&[0x10, 1, 0, 41, 0, 0, 0, 1][..], &request()].concat();
        for (interface, source) in [("uplink", "10.0.1.1"), ("wan", "10.0.1.254")] {
            assert_eq!(site.marks(interface, source, || _ = echo(&program)), [true, false], "{source}");
            let tunnelled = site.marks(interface, source, || {
                client.send_to(&claim, "198.51.100.1:51700").unwrap();
                receive(&client);
            });
            assert_eq!(tunnelled, [false, true], "{source}");
        }
    });
}

#[test]
fn two_hosts_talk_without_a_lease() {
    inside(|| {
        let site = Site::start();
        let (_first, first) = site.endpoint(&site.host, "--multipoint", "shared MLI");
        let (_second, second) = site.endpoint(&site.neighbour, "--multipoint", "shared MLI");
        let datagram = |mac: MacAddr, packet: &[u8]| [&mac.0, packet].concat();

        for dropped in [vec![0xff; 5], vec![0xff; 1503], datagram(MacAddr([2; 6]), b"for another host")] {
            first.send(&dropped).unwrap();
        }
        first.send(&datagram(MacAddr::BROADCAST, b"who is there?")).unwrap();
        assert_eq!(receive(&second), datagram(HOST, b"who is there?"));
        second.send(&datagram(HOST, &[7; 1496])).unwrap();
        assert_eq!(receive(&first), datagram(NEIGHBOUR, &[7; 1496]));
        assert!(!site.shows("dmux get metalinks", "berlin"));

        let status = site.run(Some(&site.host), "dmux endpoint status");
        assert!(status.contains("41: multipoint VLAN 200") && !status.contains("problem"), "{status}");
    });
}

#[test]
#[ignore = "check"]
fn a_router_serves_over_its_metalink_and_without_it() {
    inside(|| {
        let mut site = Site::start();
        let mut router = site.spawn(Some(&site.host), &line("dmux router --interface"));
        let (_endpoint, program) = site.endpoint(&site.neighbour, "--connect", "lease");
        let explain = "dmux explain --client 10.0.1.254 --protocol 41";
        let serves = |site: &Site| {
            echo(&program);
            site.run(None, "dmux ping --protocol 41 --count 1");
            site.at_gateway("dmux ping --from-gateway 127.0.0.1 --protocol 41 --count 1");
        };
        site.wait_for(explain, "metalink_tx");
        serves(&site);

        site.running[1].restart().unwrap();
        site.wait_for("dmux get switches", "synced");
        site.wait_for(explain, "metalink_tx");
        serves(&site);

        router.terminate().unwrap();
        assert!(router.succeeds().unwrap(), "{}", router.log());
        assert!(!site.shows("dmux get metalinks", &HOST.to_string()), "it has released its metalink");
        site.at_gateway("dmux metanet create 41 --name video --admit-up-to 150k");
        let _refused = site.spawn(Some(&site.host), &line("dmux router --interface"));
        site.wait_for(explain, "nexthop");
        serves(&site);
    });
}
