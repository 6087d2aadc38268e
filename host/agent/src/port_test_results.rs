//! What the *relay*, the agent's packet loop, and the rest of the agent tell each other about the tests of public
//! ports.
//!
//! A *site*, a gateway's machine, opens the ports of anycast groups at its public address, but cannot see whether a
//! firewall before it blocks them. So the agents of a group's servers connect to them from outside, and their relays
//! carry the results to the sites (`core/port_tests.rs`). Machines are named by their *inner* addresses, those inside
//! the tunnels.
//!
//! Both sides pass on their latest state, and no events. So an event is a count, which the receiver compares with the
//! last.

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
    /// At a site: how often the agent has wanted its servers to test now.
    pub requests: u64,
    /// At a server: the number of its rounds of tests that had results.
    pub rounds: u64,
    /// At a server: the results of the last round, each with the site that it is about and is sent to.
    pub results: Vec<(Ipv4Addr, PortTest)>,
}

/// What the relay has received.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TestNews {
    /// At a server: how often sites have requested tests.
    pub requests: u64,
    /// At a site: the last result for each server and port.
    pub results: Vec<TestedPort>,
    /// At a site: the servers that leave its requests unanswered.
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
    /// The time since the result has arrived.
    pub age: Duration,
}
