//! Runs the commands of docs/sites.md in their order, in network namespaces. Their kernels forward packets, as kernels
//! with Docker do.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::FromRawFd;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use dmux_controller::speaker::CollectedRoutes;
use dmux_lab::namespace::NetNamespace;

use crate::support::bgp::start_router;
use crate::support::namespace::{inside, ip};
use crate::support::{DMUX, PATIENCE, Process, wait};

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

/// Splits a command into its arguments, some of which are quoted.
fn words(command: &str) -> Vec<String> {
    let parts = command.split('"').enumerate();
    let words = parts.flat_map(|(n, part)| match n % 2 {
        0 => part.split_whitespace().map(str::to_owned).collect::<Vec<_>>(),
        _ => vec![part.to_owned()],
    });
    words.collect()
}

/// Runs a command. Returns its output.
fn run(mut command: Command, dir: &Path, arguments: &[String]) -> String {
    let output = command.args(arguments).current_dir(dir).output().expect("dmux");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{arguments:?}: {said}");
    said
}

/// A machine in its own network, routed by this namespace.
fn machine(name: &str, net: usize) -> NetNamespace {
    let machine = NetNamespace::new().expect("a machine");
    machine.cable(name, "eth0").expect("a cable");
    ip(&format!("address add 10.0.{net}.254/24 dev {name}"));
    for set in [format!("address add 10.0.{net}.10/24 dev eth0"), format!("route add default via 10.0.{net}.254")] {
        machine.ip(&set).expect("an address and a route");
    }
    let forward = || std::fs::write("/proc/sys/net/ipv4/ip_forward", "1");
    machine.run(forward).expect("entered").expect("a kernel that forwards");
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
        // SAFETY: no pointers; a non-negative result is a descriptor without another owner.
        let socket = unsafe {
            let socket = libc::socket(libc::AF_INET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, libc::IPPROTO_ICMP);
            assert!(socket >= 0, "a raw socket");
            UdpSocket::from_raw_fd(socket)
        };
        socket.connect((to, 0)).expect("a route");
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

#[test]
fn three_sites_start_as_documented_and_a_fourth_joins() {
    inside(|| {
        let page = include_str!("../../../docs/sites.md");
        let folder = tempfile::tempdir().expect("a folder");
        // This namespace routes packets between the sites.
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("a router");
        start_router((Ipv4Addr::UNSPECIFIED, 179).into(), &[1, 2, 3, 4].map(|n| Ipv4Addr::new(10, 0, n, 10)), route);
        let machines: Vec<_> = (1..).zip(SITES).map(|(n, site)| machine(site, n)).collect();
        let client = machine("client", 9);
        let dir = folder.path();
        let mut running = Vec::new();
        for (place, command) in commands(page) {
            let arguments = &words(command)[1..];
            if place == "anywhere" {
                run(Command::new(DMUX), dir, arguments);
                continue;
            }
            let here = |n: usize| if place == "each" { n < FIRST } else { place == SITES[n] };
            for (n, (site, machine)) in SITES.iter().zip(&machines).enumerate().filter(|(n, _)| here(*n)) {
                let own = dir.join(format!("at {site}"));
                if !own.exists() {
                    // Copied by hand on the page.
                    std::fs::create_dir_all(own.join("dmux/authority")).expect("a folder");
                    std::fs::copy(dir.join("dmux/authority/ca.crt"), own.join("dmux/authority/ca.crt"))
                        .expect("copied");
                    let copied = Command::new("cp").arg("-r").arg(dir.join(site)).arg(&own).status().expect("cp");
                    assert!(copied.success());
                }
                let dmux = || machine.command(DMUX);
                if matches!(arguments[0].as_str(), "switch" | "controller") && arguments[1] != "--check" {
                    let mut daemon = dmux();
                    daemon.args(arguments).current_dir(&own);
                    running.push(Process::spawn(dir, &format!("{site}-{}", arguments[0]), &daemon).unwrap());
                    continue;
                }
                let sites = running.len() / 2;
                let expected = match arguments.get(1).map(String::as_str) {
                    Some("nodes") => [("leader", 1), ("follower", sites - 1)],
                    Some("switches") => [("synced", sites), ("unreachable", 0)],
                    Some("gateways") => [("reachable", sites), ("unreachable", 0)],
                    Some("announcements") => [("announced", sites), ("established", sites)],
                    _ => {
                        run(dmux(), &own, arguments);
                        if arguments[..2] == ["site", "new"] {
                            let file = own.join("dmux/controller.toml");
                            let config = std::fs::read_to_string(&file).expect("a configuration");
                            std::fs::write(&file, config + &announce_section(page, n)).expect("written");
                        }
                        continue;
                    }
                };
                wait(command, || {
                    let said = String::from_utf8_lossy(&dmux().args(arguments).output().ok()?.stdout).into_owned();
                    expected.iter().all(|(word, times)| said.matches(word).count() == *times).then_some(())
                });
            }
        }
        assert_eq!(running.len(), 2 * SITES.len());
        let rate = packet_rate("berlin");
        assert!(rate < MAX_IDLE_RATE, "{rate} packets a second in an idle cluster");
        // Addresses of the machine, its gateway, and the service.
        for address in [[10, 0, 1, 10], [10, 0, 1, 1], [198, 51, 100, 1]].map(Ipv4Addr::from) {
            assert_eq!(answers(&client, address), PINGS, "{address}");
        }
    });
}

#[test]
fn a_switch_that_shares_the_interface_s_address_repeats_nothing() {
    inside(|| {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("a router");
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
            match command.split_once(' ').expect("a command") {
                ("ip", arguments) => drop(berlin.ip(arguments).expect("a rule")),
                (_, arguments) => {
                    let mut daemon = dmux();
                    daemon.args(words(arguments)).current_dir(dir);
                    running.push(Process::spawn(dir, &format!("daemon{}", running.len()), &daemon).unwrap());
                }
            }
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
        berlin.ip("rule del iif eth0 to 10.0.1.1/32 blackhole").expect("the rule");
        let checked = check("site/controller.toml");
        assert!(checked.contains("site.ports[0].mac") && checked.contains("is eth0's own"), "{checked}");
        assert!(checked.contains("ip rule add iif eth0 to 10.0.1.1/32 blackhole"), "{checked}");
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
