//! What the relay and the rest of the agent tell each other about the tests of public ports. A server's agent visits its
//! group's ports from outside, and the relay carries the results to the sites (`core/port_tests.rs`).

use std::net::Ipv4Addr;
use std::time::Duration;

/// The result of a server's visit to the first port of its group, at one site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortTest {
    /// The IP protocol number.
    pub protocol: u8,
    pub port: u16,
    pub is_answered: bool,
}

/// What the agent has the relay send. Each count rises when there is something new.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TestOrders {
    /// At a site: how often its servers were to test.
    pub requests: u64,
    /// At a server: its rounds with results, and the last results, each with the inner address of its site.
    pub rounds: u64,
    pub results: Vec<(Ipv4Addr, PortTest)>,
}

/// What the relay has received.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TestNews {
    /// At a server: how often sites have requested tests.
    pub requests: u64,
    /// At a site: the last results, and the servers that leave its requests unanswered.
    pub results: Vec<TestedPort>,
    pub silent_servers: Vec<Ipv4Addr>,
}

/// A server's last test of one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TestedPort {
    pub server: Ipv4Addr,
    pub protocol: u8,
    pub port: u16,
    /// Consecutive tests without an answer.
    pub misses: u32,
    pub age: Duration,
}
