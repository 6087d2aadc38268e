//! Checks, status, counters and failover keep the same promises in both address families.
//!
//! Each row of [`TABLE`] is a group with a member at each of three sites. The client's packets enter at g1. Each step of the
//! test is taken for all rows at once.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::Value;

use crate::support::namespace::{inside, ip};
use crate::support::sites::{ALL, Site, Sites};
use crate::support::{PATIENCE, Process, reserve_processors, wait};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    Ipv4,
    /// The group has both addresses, and the client uses IPv6.
    Ipv6,
    OnlyIpv6,
}

#[derive(Debug, Clone, Copy)]
struct Row {
    /// The last part of the group's addresses.
    number: u8,
    family: Family,
    is_direct: bool,
}

const TABLE: [Row; 6] = [
    Row { number: 21, family: Family::Ipv4, is_direct: false },
    Row { number: 22, family: Family::Ipv4, is_direct: true },
    Row { number: 23, family: Family::Ipv6, is_direct: false },
    Row { number: 24, family: Family::Ipv6, is_direct: true },
    Row { number: 25, family: Family::OnlyIpv6, is_direct: false },
    Row { number: 26, family: Family::OnlyIpv6, is_direct: true },
];
const ATTEMPT: Duration = Duration::from_millis(300);

impl Row {
    fn name(self) -> String {
        format!("n{}", self.number)
    }

    /// The address and port that the client uses.
    fn visited(self) -> String {
        match self.family {
            Family::Ipv4 => format!("198.51.100.{}:80", self.number),
            Family::Ipv6 | Family::OnlyIpv6 => format!("[2001:db8::{}]:80", self.number),
        }
    }

    /// The group as commands show it.
    fn group(self) -> String {
        match self.family {
            Family::Ipv4 | Family::OnlyIpv6 => format!("{}/tcp", self.visited()),
            Family::Ipv6 => format!("198.51.100.{}:80/tcp", self.number),
        }
    }

    fn client(self) -> &'static str {
        if self.family == Family::Ipv4 { "10.2.0.2" } else { "2001:db8:c::2" }
    }
}

/// Answers each byte with the number of its site. Its connections outlast it.
struct Server(TcpListener);

impl Server {
    fn start(sites: &Sites, n: usize) -> Self {
        let listener = sites.servers[n - 1].run(|| TcpListener::bind("[::]:80")).unwrap().unwrap();
        let accepting = listener.try_clone().unwrap();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = accepting.accept() {
                std::thread::spawn(move || answer(stream, n as u8));
            }
        });
        Self(listener)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        socket2::SockRef::from(&self.0).shutdown(std::net::Shutdown::Both).unwrap();
    }
}

fn answer(mut stream: TcpStream, number: u8) -> io::Result<()> {
    loop {
        stream.read_exact(&mut [0])?;
        stream.write_all(&[number])?;
    }
}

/// The site of a connection's server.
fn ask(mut stream: &TcpStream, within: Duration) -> io::Result<usize> {
    let mut site = [0];
    stream.set_read_timeout(Some(within))?;
    stream.write_all(b"?")?;
    stream.read_exact(&mut site)?;
    Ok(site[0].into())
}

struct Lab {
    /// By site.
    members: [Vec<Process>; 3],
    _gateways: [Site; 3],
    sites: Sites,
}

impl Lab {
    fn start() -> Self {
        let sites = Sites::with(true).embedded();
        let _gateways = sites.start();
        ip("rule add iif client priority 100 table 1");
        sites.run(1, "prefix create 2001:db8::/48");
        for row in TABLE {
            let ipv6 = if row.family == Family::Ipv6 { format!(" --ipv6 2001:db8::{}", row.number) } else { "".into() };
            sites.run(1, &format!("group create {} --name {}{ipv6}", row.group(), row.name()));
        }
        Self { members: Default::default(), _gateways, sites }
    }

    fn join(&mut self, n: usize) {
        let groups = TABLE.map(|row| format!("--group {}", row.group())).join(" ");
        self.sites.run(n, &format!("ca member --ca ../authority {groups} --address 10.1.{n}.2 --name s{n} --out all"));
        for row in TABLE {
            let direct = if row.is_direct { format!(" --direct --tun {}", row.name()) } else { String::new() };
            let line = format!("member --group {} --server 10.1.{n}.2:80 --credentials all{direct}", row.group());
            self.members[n - 1].push(self.sites.on_server(n, &line));
        }
    }

    fn connect(&self, row: Row) -> io::Result<TcpStream> {
        let to: SocketAddr = row.visited().parse().unwrap();
        self.sites.client.run(move || TcpStream::connect_timeout(&to, ATTEMPT)).unwrap()
    }

    /// Waits for a new connection to the server of one of these sites. Returns it with that site.
    fn visit(&self, row: Row, sites: &[usize], when: &str) -> (TcpStream, usize) {
        wait(&format!("{row:?} is served at one of {sites:?} {when}"), || {
            let stream = self.connect(row).ok()?;
            let site = ask(&stream, ATTEMPT).ok().filter(|site| sites.contains(site))?;
            Some((stream, site))
        })
    }

    fn visit_all(&self, sites: &[usize], when: &str) -> [TcpStream; 6] {
        TABLE.map(|row| self.visit(row, sites, when).0)
    }

    fn list(&self, line: &str) -> Vec<Value> {
        serde_json::from_str(&self.sites.run(1, &format!("{line} --output json"))).unwrap()
    }

    /// The entry of the first site's member in `dmux get members`.
    fn near_member(&self, row: Row) -> Option<Value> {
        let members = self.list(&format!("get members --group {}", row.name()));
        members.into_iter().find(|member| member["member"] == "10.1.1.2:80")
    }

    fn until_near_members_are(&self, state: &str) {
        for row in TABLE {
            wait(&format!("{row:?} is {state}"), || self.near_member(row).filter(|member| member["state"] == state));
        }
    }

    /// Waits until `dmux status` has a finding of this kind about each group.
    fn until_findings(&self, kind: &str) {
        let mut text = String::new();
        let has_all = || {
            text = self.sites.output(1, "status --output json").1;
            let status: Value = serde_json::from_str(&text).unwrap();
            let of_kind: Vec<_> = status["findings"].as_array()?.iter().filter(|found| found["kind"] == kind).collect();
            let is_named = |row: &Row| of_kind.iter().any(|found| found.to_string().contains(&row.group()));
            TABLE.iter().all(is_named).then_some(())
        };
        assert!(dmux_lab::wait::until(PATIENCE, kind, has_all).is_ok(), "{kind}: {text}");
        assert_no_internal_address(&text);
    }
}

/// The addresses that represent IPv6 clients and groups inside the switch are in 240.0.0.0/4.
#[track_caller]
fn assert_no_internal_address(text: &str) {
    for word in text.split(|c: char| !c.is_ascii_digit() && c != '.') {
        let is_internal = word.parse().is_ok_and(|address: std::net::Ipv4Addr| address.octets()[0] >= 240);
        assert!(!is_internal, "{word} in {text}");
    }
}

#[track_caller]
fn assert_alive(connections: &[TcpStream], when: &str) {
    for (row, stream) in TABLE.iter().zip(connections) {
        assert_eq!(ask(stream, PATIENCE).ok(), Some(1), "{row:?} {when}");
    }
}

fn empty_groups_refuse_and_are_reported(lab: &Lab) {
    for row in TABLE {
        let is_refused = || lab.connect(row).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        wait(&format!("{row:?} refuses"), || is_refused().then_some(()));
    }
    lab.until_findings("no-member");
}

fn lists_show_and_count(lab: &Lab, connections: &[TcpStream]) {
    for (row, stream) in TABLE.into_iter().zip(connections) {
        let client = stream.local_addr().unwrap().to_string();
        let flows = lab.list(&format!("get flows --group {}", row.name()));
        assert!(flows.iter().any(|flow| flow["client"] == client), "{row:?}: {client} in {flows:?}");

        let packets = || lab.near_member(row).unwrap()["packets"].as_u64().unwrap();
        let before = packets();
        ask(stream, PATIENCE).unwrap();
        wait(&format!("{row:?} counts packets"), || (packets() > before).then_some(()));
        wait(&format!("{row:?} counts flows"), || lab.near_member(row)?["flows"].as_u64().filter(|flows| *flows > 0));

        let explained = lab.sites.run(1, &format!("explain --group {} --client {}", row.name(), row.client()));
        assert!(explained.contains("10.1.1.2:80"), "{row:?}: {explained}");
    }

    for list in ["flows", "members", "groups", "changes", "prefixes"] {
        assert_no_internal_address(&lab.sites.run(1, &format!("get {list} --output json")));
    }
}

fn a_drain_moves_only_new_clients(lab: &Lab, connections: &[TcpStream]) {
    for row in TABLE {
        lab.sites.run(1, &format!("member drain {} s1", row.name()));
    }
    lab.visit_all(&[2, 3], "after a drain");
    assert_alive(connections, "after a drain");

    for row in TABLE {
        lab.sites.run(1, &format!("member undrain {} s1", row.name()));
    }
    lab.visit_all(&[1], "after an undrain");
}

/// A firewall drops the packets from g1 to its member that match a selector of `ip rule`.
fn behind_firewall(selectors: &[&str], check: impl FnOnce()) {
    let set = |verb| {
        for selector in selectors {
            ip(&format!("rule {verb} priority 50 iif g1 to 10.1.1.2 {selector} blackhole"));
        }
    };
    set("add");
    check();
    set("delete");
}

fn the_gateways_checks_find_firewalls(lab: &Lab) {
    behind_firewall(&["ipproto 41"], || drop(lab.visit_all(&ALL, "without the tunnel of IPv6")));
    behind_firewall(&["ipproto 41", "ipproto 4", "ipproto tcp"], || {
        lab.until_near_members_are("unreachable");
        lab.visit_all(&[2, 3], "behind a firewall");
    });
    lab.visit_all(&[1], "after the firewall has opened");
}

fn clients_leave_a_silent_member_and_then_a_silent_gateway(lab: &mut Lab) {
    lab.members[0].iter_mut().for_each(Process::kill);
    let (_, next) = lab.visit(TABLE[0], &[2, 3], "without the member's daemon");
    lab.visit_all(&[2, 3], "without the member's daemon");

    ip(&format!("rule add priority 50 iif g1 to 10.0.{next}.1 blackhole"));
    lab.visit_all(&[if next == 2 { 3 } else { 2 }], "without the next gateway");
}

fn filters_drop_and_count(lab: &Lab) {
    for row in TABLE {
        lab.sites.run(1, &format!("filter deny {} --group {}", row.client(), row.name()));
    }
    for row in TABLE {
        wait(&format!("{row:?} is denied"), || lab.connect(row).err());
        let has_count = |filter: &Value| filter["service"] == row.group() && filter["packets"].as_u64() > Some(0);
        wait(&format!("{row:?} counts the drop"), || lab.list("get filters").into_iter().find(has_count));
    }
}

#[test]
#[ignore = "long"]
fn checks_status_counters_and_failover_hold_in_each_row() {
    let _processors = reserve_processors();
    inside(|| {
        let mut lab = Lab::start();
        empty_groups_refuse_and_are_reported(&lab);

        let [near, _second, _third] = ALL.map(|n| Server::start(&lab.sites, n));
        ALL.into_iter().for_each(|n| lab.join(n));
        lab.until_near_members_are("serving");
        let connections = lab.visit_all(&[1], "at the start");
        lists_show_and_count(&lab, &connections);
        a_drain_moves_only_new_clients(&lab, &connections);

        drop(near);
        lab.until_near_members_are("failing");
        lab.until_findings("member-failing");
        lab.visit_all(&[2, 3], "while the server does not listen");
        assert_alive(&connections, "while the server does not listen");
        let _near = Server::start(&lab.sites, 1);
        lab.visit_all(&[1], "when the server listens again");

        the_gateways_checks_find_firewalls(&lab);
        clients_leave_a_silent_member_and_then_a_silent_gateway(&mut lab);
        filters_drop_and_count(&lab);
    });
}
