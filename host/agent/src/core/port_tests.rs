//! Carries the tests of public ports between servers and sites. A *site*, a gateway's machine, opens the ports of
//! anycast groups at its public address. A server's agent visits its group's ports from outside, which no site can do.
//!
//! The messages travel in *probes*, which agents exchange inside their tunnels. The rest of the agent runs the tests,
//! and tells this module by its *orders* what to send. The *map* lists the machines, and the groups that each was
//! *granted*.
//!
//! ```text
//!   site ── "test now", when an operator asks for the status ──▶ server
//!        ◀── the result for each port, after each round of checks ──
//! ```
//!
//! A request is also a check of the server's tunnel, because every release answers a probe.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::map::{Map, Ports};
use crate::port_test_results::{PortTest, TestNews, TestOrders, TestedPort};

/// Pause before an unanswered request is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(2);
/// The same for a silent server, which may be off for weeks.
const SILENT_REPEAT_AFTER: Duration = Duration::from_secs(60);
/// Unanswered requests after which a server counts as silent.
const SILENT_AFTER: u32 = 3;

/// The content of a probe about tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TestMessage {
    Request,
    Result(PortTest),
}

/// The port that a result is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    server: Ipv4Addr,
    protocol: u8,
    port: u16,
}

#[derive(Debug, Default)]
struct LastTest {
    /// Consecutive tests without an answer.
    misses: u32,
    at: Duration,
}

/// A site's request that a server has not answered yet.
#[derive(Debug, Default)]
struct OpenRequest {
    times_sent: u32,
    next_send: Duration,
}

impl OpenRequest {
    fn is_silent(&self) -> bool {
        // The last one may still be under way.
        self.times_sent > SILENT_AFTER
    }
}

/// The core's state of the tests, at a site or at a server.
#[derive(Debug, Default)]
pub(super) struct PortTests {
    orders: TestOrders,
    unsent_results: Vec<(Ipv4Addr, PortTest)>,
    received_requests: u64,
    open_requests: BTreeMap<Ipv4Addr, OpenRequest>,
    /// Bounded by the grants in the map.
    results: BTreeMap<Subject, LastTest>,
}

/// The groups of a machine that this site offers at its public address.
fn public_groups(map: &Map, machine: Ipv4Addr) -> impl Iterator<Item = &Ports> {
    let granted = map.peers.get(&machine).into_iter().flat_map(|peer| &peer.groups);
    granted.filter(|group| map.public_groups.contains(group))
}

fn is_granted(map: &Map, Subject { server, protocol, port }: Subject) -> bool {
    public_groups(map, server).any(|group| group.protocol == protocol && group.first.port() == port)
}

impl PortTests {
    /// Forgets the servers and ports that are no longer granted.
    pub fn set_map(&mut self, map: &Map) {
        self.results.retain(|subject, _| is_granted(map, *subject));
        self.open_requests.retain(|server, _| public_groups(map, *server).next().is_some());
    }

    /// Takes the agent's orders. A count that has changed makes requests or results due.
    pub fn set_orders(&mut self, map: &Map, orders: TestOrders) {
        // Only a site with one address has public ports.
        if orders.requests != self.orders.requests && map.has_one_address() {
            for &machine in map.peers.keys() {
                if machine != map.own && public_groups(map, machine).next().is_some() {
                    self.open_requests.entry(machine).or_default().next_send = Duration::ZERO;
                }
            }
        }
        if orders.rounds != self.orders.rounds {
            self.unsent_results.clone_from(&orders.results);
        }
        self.orders = orders;
    }

    /// Notes that a machine has answered a probe, and so any open request.
    pub fn on_answer(&mut self, from: Ipv4Addr) {
        self.open_requests.remove(&from);
    }

    /// Takes a request of a site, or a result of a server.
    pub fn on_message(&mut self, now: Duration, map: &Map, from: Ipv4Addr, message: TestMessage) {
        match message {
            TestMessage::Request if map.is_site(from) => self.received_requests += 1,
            TestMessage::Request => {}
            TestMessage::Result(PortTest { protocol, port, is_answered }) => {
                let subject = Subject { server: from, protocol, port };
                if !is_granted(map, subject) {
                    return;
                }
                let last = self.results.entry(subject).or_default();
                last.misses = if is_answered { 0 } else { last.misses.saturating_add(1) };
                last.at = now;
            }
        }
    }

    /// The messages to send now, each with its receiver. They then count as sent. The core calls this at least
    /// once a second, so it needs no deadline of its own.
    pub fn take_due(&mut self, now: Duration) -> Vec<(Ipv4Addr, TestMessage)> {
        let mut due = Vec::new();
        for (site, test) in self.unsent_results.drain(..) {
            due.push((site, TestMessage::Result(test)));
        }
        for (&server, request) in &mut self.open_requests {
            if now >= request.next_send {
                request.times_sent = request.times_sent.saturating_add(1);
                request.next_send = now + if request.is_silent() { SILENT_REPEAT_AFTER } else { REPEAT_AFTER };
                due.push((server, TestMessage::Request));
            }
        }
        due
    }

    /// What the relay reports to the agent.
    pub fn news(&self, now: Duration) -> TestNews {
        let mut news = TestNews { requests: self.received_requests, ..TestNews::default() };
        for (&server, request) in &self.open_requests {
            if request.is_silent() {
                news.silent_servers.push(server);
            }
        }
        for (&Subject { server, protocol, port }, last) in &self.results {
            // Its last success would hide the misses of other servers.
            if !news.silent_servers.contains(&server) {
                let age = now.saturating_sub(last.at);
                news.results.push(TestedPort { server, protocol, port, misses: last.misses, age });
            }
        }
        news
    }
}
