//! Runs the commands of docs/guide/sites.md and docs/guide/outages.md in their order, in network namespaces. Their kernels forward
//! packets, as kernels with Docker do.

mod firewall;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use dmux_controller::speaker::CollectedRoutes;
use dmux_lab::machine::{HERE, sysctl};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, forward_ipv4, routed_machine};
use tempfile::TempDir;

use crate::support::bgp::start_router;
use crate::support::namespace::{inside, ip};
use crate::support::shell::words;
use crate::support::{DMUX, PATIENCE, Process, manual, reserve_processors, wait};

const INSTALLATION: &str = "guide/sites.md";
const RECOVERY: &str = "guide/outages.md";
/// The first three form the cluster.
const SITES: [&str; 4] = ["berlin", "paris", "rome", "madrid"];
const FIRST: usize = 3;
const PINGS: usize = 3;
/// Time in which duplicate answers may arrive.
const MOMENT: Duration = Duration::from_millis(300);
/// Maximum packets a second on an idle link. Heartbeats and probes of four sites are a fraction of it; a forwarding
/// loop exceeds it many times.
const MAX_IDLE_RATE: f64 = 1000.0;

/// The commands of the page, each with the site at which it runs.
fn commands(page: &str) -> Vec<(&str, &str)> {
    let blocks = page.split("```sh ").skip(1).filter_map(|block| block.split("```").next()?.split_once('\n'));
    let lines = blocks.flat_map(|(place, text)| text.lines().map(move |line| (place, line)));
    lines.map(|(place, line)| (place, line.split("  #").next().unwrap_or(line).trim())).collect()
}

/// Runs a command. Returns its output.
fn run(mut command: Command, dir: &Path, arguments: &[String]) -> String {
    let outcome = dmux_lab::outcome(command.args(arguments).current_dir(dir)).unwrap();
    assert!(outcome.is_success(), "{arguments:?}: {}", outcome.text);
    outcome.text
}

/// A machine in its own network, routed by this namespace.
fn machine(name: &str, net: usize) -> NetNamespace {
    let machine = routed_machine(End::here(name), format!("10.0.{net}.254"), format!("10.0.{net}.10")).unwrap();
    forward_ipv4(&machine).expect("a kernel that forwards");
    machine
}

/// Packets a second on an interface, in both directions.
fn packet_rate(interface: &str) -> f64 {
    let packets = || -> u64 {
        let all = std::fs::read_to_string("/proc/net/dev").expect("a list");
        let line = all.lines().find_map(|line| line.trim().strip_prefix(interface)?.strip_prefix(':'));
        let columns: Vec<&str> = line.expect("the interface").split_whitespace().collect();
        [1, 9].iter().map(|at| columns[*at].parse::<u64>().expect("a number")).sum()
    };
    let (before, began) = (packets(), Instant::now());
    std::thread::sleep(Duration::from_secs(1));
    (packets() - before) as f64 / began.elapsed().as_secs_f64()
}

/// Number of answers to a machine's pings.
fn answers(machine: &NetNamespace, to: Ipv4Addr) -> usize {
    let ping = move || {
        let socket = dmux_lab::icmp_socket(to).expect("a route");
        socket.set_read_timeout(Some(Duration::from_millis(20))).expect("a timeout");
        for n in 1..=PINGS as u16 {
            // The 16-bit words of an echo request and their checksum add up to 0xffff.
            let checksum = 0xffff - 0x0800 - n;
            socket.send(&[0x0800, checksum, 0, n].map(u16::to_be_bytes).concat()).expect("sent");
        }
        let (mut count, mut packet, began) = (0, [0; 100], Instant::now());
        let mut last = began;
        while last.elapsed() < if count < PINGS { PATIENCE } else { MOMENT } {
            // An echo reply, after the IPv4 header.
            if socket.recv(&mut packet).is_ok_and(|length| length >= 28 && packet[20] == 0) {
                (count, last) = (count + 1, Instant::now());
            }
        }
        count
    };
    machine.run(ping).expect("entered")
}

/// Makes the sites' router forward the dmux-prefix to the first site that announces it.
fn route(routes: &CollectedRoutes) {
    match routes.values().flatten().next() {
        Some((prefix, route)) => ip(&format!("route replace {prefix} via {}", route.next_hop)),
        None => ip("route flush 198.51.100.0/24"),
    };
}

/// The section that the page adds to each site's configuration.
fn announce_section(page: &str, site: usize) -> String {
    let section = page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("a section");
    section.replace("10.0.1.254", &format!("10.0.{}.254", site + 1))
}

/// The machines of the pages, and their daemons.
struct Sites {
    /// By site and subcommand.
    running: BTreeMap<(usize, String), Process>,
    machines: Vec<NetNamespace>,
    client: NetNamespace,
    folder: TempDir,
}

impl Sites {
    /// Machines without any files. This namespace routes packets between them.
    fn new() -> Self {
        sysctl(HERE, "ipv4/ip_forward", "1").unwrap();
        start_router((Ipv4Addr::UNSPECIFIED, 179).into(), &[1, 2, 3, 4].map(|n| Ipv4Addr::new(10, 0, n, 10)), route);
        let machines = (1..).zip(SITES).map(|(n, site)| machine(site, n)).collect();
        let folder = tempfile::tempdir().expect("a folder");
        Self { running: BTreeMap::new(), machines, client: machine("client", 9), folder }
    }

    /// The working directory of a site, with the files that the page copies by hand.
    fn home(&self, site: usize) -> PathBuf {
        let dir = self.folder.path();
        let home = dir.join(format!("at {}", SITES[site]));
        if !home.join("dmux").exists() {
            std::fs::create_dir_all(home.join("dmux/authority")).expect("a folder");
            std::fs::copy(dir.join("dmux/authority/ca.crt"), home.join("dmux/authority/ca.crt")).expect("copied");
            assert!(Command::new("cp").arg("-r").arg(dir.join(SITES[site])).arg(&home).status().expect("cp").success());
        }
        home
    }

    /// Runs the commands of a part of a page.
    fn follow(&mut self, text: &str) {
        for (place, command) in commands(text) {
            if place == "anywhere" {
                run(Command::new(DMUX), self.folder.path(), &words(command)[1..]);
            }
            for site in (0..SITES.len()).filter(|n| if place == "each" { *n < FIRST } else { place == SITES[*n] }) {
                self.run_at(site, command);
            }
        }
    }

    fn run_at(&mut self, site: usize, command: &str) {
        let home = self.home(site);
        let words = words(command);
        let arguments = &words[1..];
        let mut dmux = self.machines[site].command(DMUX);
        match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["#", "stop", "the", "controller" | "controller,", ..] => {
                let mut controller = self.running.remove(&(site, "controller".to_owned())).expect("a controller");
                controller.terminate().unwrap();
                assert!(controller.succeeds().unwrap(), "{}", controller.log());
            }
            ["dmux", daemon @ ("switch" | "controller"), option, ..] if option != "--check" => {
                dmux.args(arguments).current_dir(&home);
                let process = Process::spawn(self.folder.path(), &format!("{}-{daemon}", SITES[site]), &dmux).unwrap();
                assert!(self.running.insert((site, daemon.to_owned()), process).is_none(), "{command}: it runs");
            }
            ["dmux", "status"] => drop(wait("a status without critical findings", || {
                self.machines[site]
                    .command(DMUX)
                    .arg("status")
                    .output()
                    .ok()
                    .filter(|ran| matches!(ran.status.code(), Some(0 | 1)) && !ran.stdout.is_empty())
            })),
            ["dmux", "get", what] => self.wait_until_healthy(site, what),
            ["dmux", "site", "new", ..] => {
                run(dmux, &home, arguments);
                let file = home.join("dmux/controller.toml");
                let config = std::fs::read_to_string(&file).expect("a configuration");
                std::fs::write(&file, config + &announce_section(manual(INSTALLATION), site)).expect("written");
            }
            ["dmux", ..] => drop(run(dmux, &home, arguments)),
            _ => panic!("not a command of dmux: {command}"),
        }
    }

    /// The output of a command that reads.
    fn read(&self, site: usize, arguments: &[&str]) -> String {
        let output = self.machines[site].command(DMUX).args(arguments).output().expect("dmux");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Waits until a list shows all running sites as the pages say.
    fn wait_until_healthy(&self, site: usize, list: &str) {
        let sites = self.running.len() / 2;
        let expected = match list {
            "nodes" => [("leader", 1), ("follower", sites - 1)],
            "switches" => [("synced", sites), ("unreachable", 0)],
            "gateways" => [("reachable", sites), ("unreachable", 0)],
            "announcements" => [("announced", sites), ("established", sites)],
            _ => panic!("say here what `dmux get {list}` must show"),
        };
        wait(&format!("dmux get {list} shows {expected:?}"), || {
            let said = self.read(site, &["get", list]);
            expected.iter().all(|(word, times)| said.matches(word).count() == *times).then_some(())
        });
    }

    /// Destroys a machine. Only its backups remain.
    fn lose(&mut self, site: usize) {
        self.running.retain(|(at, _), _| *at != site);
        std::fs::remove_dir_all(self.home(site).join("dmux")).expect("removed");
    }
}

#[test]
fn three_sites_start_as_documented_and_a_fourth_joins() {
    let _processors = reserve_processors();
    inside(|| {
        let mut sites = Sites::new();
        sites.follow(manual(INSTALLATION));
        assert_eq!(sites.running.len(), 2 * SITES.len());
        let rate = packet_rate("berlin");
        assert!(rate < MAX_IDLE_RATE, "{rate} packets a second in an idle cluster");
        // Addresses of the machine, its gateway, and the service.
        for address in [[10, 0, 1, 10], [10, 0, 1, 1], [198, 51, 100, 1]].map(Ipv4Addr::from) {
            assert_eq!(answers(&sites.client, address), PINGS, "{address}");
        }
    });
}

#[test]
#[ignore = "long"]
fn three_sites_are_upgraded_replaced_and_restored_as_documented() {
    inside(|| {
        let mut sites = Sites::new();
        sites.follow(manual(INSTALLATION).split_once("## 5. Later changes").expect("a heading").0);
        sites.run_at(0, "dmux config set --protocol 41 --buckets 512");
        // The sections with commands, each with the sites that are lost before it.
        let mut losses: BTreeMap<&str, &[usize]> = BTreeMap::from([
            ("Backup", &[][..]),
            ("Maintenance and upgrades", &[]),
            ("One machine is lost", &[2]),
            ("The majority is lost", &[1, 2]),
            ("All machines are lost", &[0, 1]),
        ]);
        for section in manual(RECOVERY).split("\n## ").filter(|section| !commands(section).is_empty()) {
            let heading = section.lines().next().expect("a heading");
            losses.remove(heading).expect(heading).iter().for_each(|site| sites.lose(*site));
            sites.follow(section);
            assert!(sites.read(0, &["config", "get"]).contains("512"), "{heading}: the state is lost");
            wait("berlin announces", || {
                sites.read(0, &["get", "announcements", "--local"]).contains("announced").then_some(())
            });
            assert_eq!(answers(&sites.client, Ipv4Addr::new(10, 0, 1, 1)), PINGS, "{heading}");
        }
        assert!(losses.is_empty(), "{losses:?}");
    });
}

#[test]
#[ignore = "check"]
fn a_switch_that_shares_the_interface_s_address_repeats_nothing() {
    inside(|| {
        sysctl(HERE, "ipv4/ip_forward", "1").unwrap();
        let (berlin, client) = (machine("berlin", 1), machine("client", 9));
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path();
        let dmux = || berlin.command(DMUX);
        for (taken, owner) in
            [("10.0.1.10", "this machine's own"), ("10.0.1.254", "belongs to the next router on eth0")]
        {
            let new = format!("site new --name berlin --address {taken} --interface eth0 --out site");
            let output = dmux().args(words(&new)).current_dir(dir).output().expect("dmux");
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && said.contains(owner), "{said}");
        }
        let new = "site new --name berlin --address 10.0.1.1 --interface eth0 --shared-mac --out site";
        let said = run(dmux(), dir, &words(new));
        let mut running = Vec::new();
        for command in said.lines().filter_map(|line| line.strip_prefix("  ")) {
            let mut daemon = dmux();
            daemon.args(&words(command)[1..]).current_dir(dir);
            running.push(Process::spawn(dir, &format!("daemon{}", running.len()), &daemon).unwrap());
        }
        assert_eq!(running.len(), 2, "{said}");
        ip("route add 198.51.100.0/24 via 10.0.1.1");
        wait("the switch is in step", || {
            let output = dmux().args(["get", "switches"]).output().ok()?;
            String::from_utf8_lossy(&output.stdout).contains("synced").then_some(())
        });
        for address in [[10, 0, 1, 10], [10, 0, 1, 1], [198, 51, 100, 1]].map(Ipv4Addr::from) {
            assert_eq!(answers(&client, address), PINGS, "{address}");
        }
        let check = |file: &str| run(dmux(), dir, &words(&format!("controller --check {file}")));
        let checked = check("site/controller.toml");
        assert!(!checked.contains("warning"), "{checked}");

        let has_rule = |to: &str| berlin.ip("rule").expect("a list").contains(&format!("to {to} iif eth0 blackhole"));
        berlin.ip("rule del iif eth0 to 10.0.1.1/32 blackhole").expect("the rule");
        wait("the rule is back", || has_rule("10.0.1.1").then_some(()));
        run(dmux(), dir, &words("prefix create 192.0.2.0/24 --gateways berlin --registration 192.0.2.2"));
        wait("a new prefix has a rule", || has_rule("192.0.2.0/24").then_some(()));
        // A part of the prefix covers its first group, but not its second.
        for line in [
            "prefix create 192.0.2.0/25 --gateways berlin --registration 192.0.2.3",
            "group create 192.0.2.20:80/tcp --name first",
            "group create 192.0.2.200:80/tcp --name second",
        ] {
            run(dmux(), dir, &words(line));
        }
        let refusal = dmux().args(words("prefix remove 192.0.2.0/24")).output().expect("dmux runs");
        assert!(String::from_utf8_lossy(&refusal.stderr).contains("has groups, as at 192.0.2.200"), "{refusal:?}");
        run(dmux(), dir, &words("group remove second"));
        run(dmux(), dir, &words("prefix remove 192.0.2.0/24"));
        wait("a removed prefix has no rule", || (!has_rule("192.0.2.0/24")).then_some(()));

        drop(running.pop());
        berlin.ip("rule del iif eth0 to 10.0.1.1/32 blackhole").expect("the rule outlasts the controller");
        let checked = check("site/controller.toml");
        assert!(checked.contains("site.ports[0].mac") && checked.contains("is eth0's own"), "{checked}");
        let mut unprivileged = berlin.command("setpriv");
        unprivileged.args(["--bounding-set=-net_admin", DMUX, "controller", "--config", "site/controller.toml"]);
        let _controller = Process::spawn(dir, "unprivileged", unprivileged.current_dir(dir)).unwrap();
        let is_reported = || {
            let status = dmux().arg("status").output().expect("dmux").stdout;
            String::from_utf8_lossy(&status).contains("[kernel-forwards] berlin")
        };
        wait("the status has the missing rule", || is_reported().then_some(()));
        berlin.ip("rule add iif eth0 to 10.0.1.1/32 blackhole").expect("a rule");
        wait("an administrator's rule counts", || (!is_reported()).then_some(()));
    });
}

#[test]
fn packages_get_a_manual_page_for_each_command_and_completions() {
    let folder = tempfile::tempdir().expect("a folder");
    let out = folder.path().join("manual");
    run(Command::new(DMUX), folder.path(), &["manual".into(), "--out".into(), out.display().to_string()]);
    for (file, option) in [
        ("dmux-site-new.1", "interface"),
        ("dmux.bash", "--interface"),
        ("_dmux", "--interface"),
        ("dmux.fish", "interface"),
    ] {
        let text = std::fs::read_to_string(out.join(file)).expect(file);
        assert!(text.contains(option), "{file}: {text}");
    }
    assert!(!out.join("dmux-site-help.1").exists());
}

#[test]
#[ignore = "check"]
fn a_new_cluster_takes_the_newest_commands_at_once_and_names_its_version() {
    let _processors = reserve_processors();
    inside(|| {
        let mut sites = Sites::new();
        sites.follow(manual(INSTALLATION).split_once("## 3. The upstream routers").expect("a heading").0);
        wait("berlin is known", || sites.read(0, &["get", "gateways"]).contains("berlin").then_some(()));
        sites.run_at(0, "dmux gateway undrain berlin");

        let version = sites.read(0, &["--version"]);
        let build = version.trim().strip_prefix("dmux ").expect("the program's name");
        assert!(build.starts_with(concat!(env!("CARGO_PKG_VERSION"), " (")), "{version}");
        wait("all nodes name their build", || {
            (sites.read(1, &["get", "nodes"]).matches(build).count() == FIRST).then_some(())
        });
    });
}
