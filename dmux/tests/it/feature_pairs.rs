//! Features of anycast groups that work alone also work in pairs.
//!
//! Each case has a new group in the same three sites. The client's packets enter at g1.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use dmux_lab::run;

use crate::support::namespace::{inside, inside_as_root, ip};
use crate::support::sites::{Site, Sites};
use crate::support::{PATIENCE, Process, reserve_processors, wait};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Feature {
    Ipv6,
    /// The client uses the second port of a range.
    Range,
    /// All clients are denied, except the test's.
    Filter,
    /// The members belong to another group.
    Scope,
    Direct,
    /// UDP, to two members.
    Copies,
    /// The members have joined at g2.
    SecondGateway,
    /// On the link to the client.
    LowMtu,
}

use Feature::*;

const FEATURES: [Feature; 8] = [Ipv6, Range, Filter, Scope, Direct, Copies, SecondGateway, LowMtu];
const FIRST_PORT: u16 = 79;
/// Longer than the low MTU, and enough packets for the kernel path.
const STREAM_BYTES: usize = 200_000;
const ANSWER_BYTES: usize = 1350;
const ATTEMPT: Duration = Duration::from_millis(500);

/// Echoes connections at both ports of the range.
fn serve_streams() {
    for port in [FIRST_PORT, FIRST_PORT + 1] {
        let listener = TcpListener::bind(format!("[::]:{port}")).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || io::copy(&mut &stream, &mut &stream));
            }
        });
    }
}

/// Answers the datagrams to an address with a long one that consists of the server's number.
fn serve_datagrams(address: SocketAddr, number: u8) {
    let socket = wait("the server has the address", || UdpSocket::bind(address).ok());
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0]) {
            // After an ICMP error the kernel may refuse one answer, and the client asks again.
            let _ = socket.send_to(&[number; ANSWER_BYTES], from);
        }
    });
}

fn echo(stream: TcpStream) -> io::Result<bool> {
    let sent: Vec<u8> = (0..251).cycle().take(STREAM_BYTES).collect();
    let mut received = vec![0; STREAM_BYTES];
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    std::thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(&sent));
        (&stream).read_exact(&mut received)
    })?;
    Ok(sent == received)
}

/// The servers that answer one flow, if it asks a few times.
fn answering_servers(to: SocketAddr) -> BTreeSet<u8> {
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap();
    socket.connect(to).and_then(|()| socket.set_read_timeout(Some(ATTEMPT / 5))).unwrap();
    let mut servers = BTreeSet::new();
    let mut answer = [0; ANSWER_BYTES + 1];
    for _ in 0..3 {
        // A group without members refuses the flow.
        let _ = socket.send(b"?");
        while socket.recv(&mut answer).is_ok_and(|length| length == ANSWER_BYTES) {
            servers.insert(answer[0]);
        }
    }
    servers
}

struct Lab {
    _gateways: [Site; 3],
    sites: Sites,
    /// The last byte of the next group's addresses.
    next_group: u8,
}

struct Case<'a> {
    sites: &'a Sites,
    features: &'a [Feature],
}

impl Lab {
    fn start() -> Self {
        let sites = Sites::with(true).embedded();
        let _gateways = sites.start();
        sites.run(1, "prefix create 2001:db8::/48");
        ip("rule add iif client priority 100 table 1");
        for (number, server) in (1..).zip(&sites.servers[..2]) {
            let serve = move || {
                serve_streams();
                for port in [FIRST_PORT, FIRST_PORT + 1] {
                    serve_datagrams(([10, 1, number, 2], port).into(), number);
                }
            };
            server.run(serve).unwrap();
        }
        Self { _gateways, sites, next_group: 20 }
    }

    fn try_features(&mut self, features: &[Feature]) {
        println!("{features:?}");
        let case = Case { sites: &self.sites, features };
        let visited = self.next_group;
        let joined = if case.has(Scope) { visited + 1 } else { visited };
        self.next_group = joined + 1;

        (visited..=joined).for_each(|group| case.create(group));
        if case.has(Scope) {
            self.sites.run(1, &format!("group scope n{visited} --clients {} --to n{joined}", case.client()));
        }
        if case.has(Filter) {
            self.sites.run(1, &format!("filter deny 0.0.0.0/0 --group n{visited}"));
            self.sites.run(1, &format!("filter allow {} --group n{visited}", case.client()));
        }
        let servers = if case.has(Copies) { 1..=2 } else { 1..=1 };
        let _members: Vec<_> = servers.map(|server| case.join(server, joined)).collect();
        if case.has(LowMtu) {
            ip(&format!("route add {} dev client mtu lock 1300", case.client()));
        }

        let to = case.address(visited);
        wait(&format!("{features:?} are served"), || case.is_served(to).then_some(()));
        if case.has(Filter) {
            self.sites.run(1, &format!("filter deny {} --group n{visited}", case.client()));
            self.sites.run(1, "switch sync");
            assert!(!case.is_served(to), "{features:?}: a denied client is served");
        }

        if case.has(LowMtu) {
            ip(&format!("route delete {}", case.client()));
            for server in &self.sites.servers {
                server.ip("route flush cache").and(server.ip("-6 route flush cache")).unwrap();
            }
        }
    }
}

impl Case<'_> {
    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    fn client(&self) -> &'static str {
        if self.has(Ipv6) { "2001:db8:c::2/128" } else { "10.2.0.2/32" }
    }

    fn address(&self, group: u8) -> SocketAddr {
        let address = if self.has(Ipv6) { format!("2001:db8::{group}") } else { format!("198.51.100.{group}") };
        SocketAddr::new(address.parse::<IpAddr>().unwrap(), FIRST_PORT + u16::from(self.has(Range)))
    }

    fn transport(&self) -> &'static str {
        if self.has(Copies) { "udp" } else { "tcp" }
    }

    fn group(&self, group: u8) -> String {
        let last = if self.has(Range) { format!("-{}", FIRST_PORT + 1) } else { String::new() };
        format!("198.51.100.{group}:{FIRST_PORT}{last}/{}", self.transport())
    }

    fn create(&self, group: u8) {
        let copies = if self.has(Copies) { " --copies 2" } else { "" };
        let options = format!("--name n{group} --ipv6 2001:db8::{group}{copies}");
        self.sites.run(1, &format!("group create {} {options}", self.group(group)));
    }

    fn join(&self, n: u8, group: u8) -> Process {
        let (site, server) = (usize::from(n), format!("10.1.{n}.2"));
        let first_port = format!("198.51.100.{group}:{FIRST_PORT}/{}", self.transport());
        let grant = format!("--group {first_port} --address {server} --name s{n} --out n{group}");
        self.sites.run(site, &format!("ca member --ca ../authority {grant}"));

        let gateway = if self.has(SecondGateway) { "10.0.2.1" } else { "10.0.1.1" };
        let direct = if self.has(Direct) { " --direct" } else { "" };
        let options = format!("--credentials n{group} --registration {gateway} --unchecked{direct}");
        let line = format!("member --group {} --server {server}:{FIRST_PORT} {options}", self.group(group));
        let member = self.sites.on_server(site, &line);
        wait("the server joins", || member.log().contains("is a member").then_some(()));

        // A server of UDP has to answer from the address that was asked.
        if self.has(Direct) && self.has(Copies) {
            let address = self.address(group);
            self.sites.servers[site - 1].run(move || serve_datagrams(address, n)).unwrap();
        }
        member
    }

    fn is_served(&self, to: SocketAddr) -> bool {
        if !self.has(Copies) {
            let Ok(stream) = self.sites.client.run(move || TcpStream::connect_timeout(&to, ATTEMPT)).unwrap() else {
                return false;
            };
            assert!(echo(stream).unwrap_or(false), "{:?}: the connection is damaged", self.features);
            return true;
        }

        // Both are limits in docs/reference/groups.md.
        let expected = if self.has(LowMtu) || self.has(Scope) { 1 } else { 2 };
        self.sites.client.run(move || answering_servers(to)).unwrap().len() >= expected
    }
}

#[test]
#[ignore = "long"]
fn each_pair_of_features_serves_a_client() {
    let _processors = reserve_processors();
    inside(|| {
        let mut lab = Lab::start();
        for (index, first) in FEATURES.into_iter().enumerate() {
            for second in &FEATURES[index + 1..] {
                lab.try_features(&[first, *second]);
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn each_feature_serves_a_client_beside_the_kernel_path() {
    let _processors = reserve_processors();
    inside_as_root(|| {
        let mut lab = Lab::start();
        let filters = run(lab.sites.gateways[0].command("tc").args("filter show dev eth0 ingress".split(' '))).unwrap();
        assert!(filters.contains("dmux"), "the kernel path is off: {filters}");

        FEATURES.into_iter().for_each(|feature| lab.try_features(&[feature]));
    });
}
