//! The bound on a listener's connections whose clients have not identified themselves yet.
//!
//! A listener that refused new connections when it is full could be closed by idle ones. So a new connection always gets
//! a place, and evicts the oldest connection of the network that holds the most. A flood thus evicts itself, and a flood
//! from very many networks must replace all connections within the few round trips that a client needs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Sources are compared by their provider, then by their site, then as hosts, because one owner may have many addresses.
const LEVELS: usize = 3;
const IPV4_PREFIX_LENGTHS: [u32; LEVELS] = [16, 24, 32];
const IPV6_PREFIX_LENGTHS: [u32; LEVELS] = [32, 48, 64];
/// Networks with up to this many connections count as equal, so that a few machines behind one NAT do not stand out
/// among many sources with one idle connection each.
const FAIR_SHARE: usize = 8;
/// The source of the connections that have no IP address. It is also the lowest address.
const NO_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The pending connections of one listener.
#[derive(Debug)]
pub struct PendingConnections {
    capacity: usize,
    table: Arc<Mutex<Table>>,
}

impl PendingConnections {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, table: Arc::default() }
    }

    /// Gives a place to a new connection, and evicts another if all places are taken.
    pub fn admit(&self, source: Option<IpAddr>) -> Place {
        let mut table = self.table.lock();
        if table.connections.len() >= self.capacity
            && let Some(victim) = table.victim()
        {
            table.remove(victim);
        }

        // A listener at [::] sees all IPv4 clients in one /64.
        let source = source.unwrap_or(NO_ADDRESS).to_canonical();
        let (holder, held) = watch::channel(());
        let number = table.insert(Entry { source, _holder: holder });
        Place { number, held, table: self.table.clone() }
    }
}

/// The place of one connection. Dropping it frees the place.
#[derive(Debug)]
pub struct Place {
    number: u64,
    held: watch::Receiver<()>,
    table: Arc<Mutex<Table>>,
}

impl Place {
    /// Runs `work`. `None` if the connection is evicted first; the caller must then close it.
    pub async fn unless_evicted<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = self.held.changed() => None,
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.table.lock().remove(self.number);
    }
}

#[derive(Debug)]
struct Entry {
    source: IpAddr,
    /// Its drop wakes the connection's task.
    _holder: watch::Sender<()>,
}

/// Connections are numbered in the order of their arrival.
#[derive(Debug, Default)]
struct Table {
    last_number: u64,
    connections: BTreeMap<u64, Entry>,
    /// For each level, the connections of each network that has any.
    networks: [BTreeMap<IpAddr, BTreeSet<u64>>; LEVELS],
}

impl Table {
    fn insert(&mut self, entry: Entry) -> u64 {
        self.last_number += 1;
        for (level, networks) in self.networks.iter_mut().enumerate() {
            networks.entry(network_of(entry.source, level)).or_default().insert(self.last_number);
        }
        self.connections.insert(self.last_number, entry);
        self.last_number
    }

    fn remove(&mut self, number: u64) {
        let Some(entry) = self.connections.remove(&number) else { return };
        for (level, networks) in self.networks.iter_mut().enumerate() {
            let network = network_of(entry.source, level);
            let numbers = networks.entry(network).or_default();
            numbers.remove(&number);
            if numbers.is_empty() {
                networks.remove(&network);
            }
        }
    }

    /// The oldest connection of the heaviest host, in the heaviest site, of the heaviest provider.
    fn victim(&self) -> Option<u64> {
        let mut parent = NO_ADDRESS;
        let mut oldest = None;
        for (level, networks) in self.networks.iter().enumerate() {
            let is_in_parent = |network| level == 0 || network_of(network, level - 1) == parent;
            let candidates = networks.range(parent..).take_while(|(network, _)| is_in_parent(**network));
            let (heaviest, numbers) = candidates
                .max_by_key(|(network, numbers)| (weight(**network, numbers.len()), Reverse(numbers.first())))?;
            parent = *heaviest;
            oldest = numbers.first().copied();
        }
        oldest
    }
}

fn weight(network: IpAddr, connections: usize) -> usize {
    // No flood may shut out this machine's own agent.
    if network.is_loopback() && connections <= FAIR_SHARE {
        return 0;
    }
    connections.max(FAIR_SHARE)
}

/// The first address of a source's network.
fn network_of(source: IpAddr, level: usize) -> IpAddr {
    match source {
        IpAddr::V4(address) => {
            let mask = u32::MAX << (Ipv4Addr::BITS - IPV4_PREFIX_LENGTHS[level]);
            Ipv4Addr::from_bits(address.to_bits() & mask).into()
        }
        IpAddr::V6(Ipv6Addr::LOCALHOST) => source,
        IpAddr::V6(address) => {
            let mask = u128::MAX << (Ipv6Addr::BITS - IPV6_PREFIX_LENGTHS[level]);
            Ipv6Addr::from_bits(address.to_bits() & mask).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: usize = 100;

    fn admit(pending: &PendingConnections, source: &str) -> Place {
        pending.admit(Some(source.parse().unwrap()))
    }

    fn is_held(place: &Place) -> bool {
        place.held.has_changed().is_ok()
    }

    /// Whether a client keeps its place during a flood, whose nth connection is from `source(n)`.
    fn outlasts(client: &str, source: fn(u8) -> String) -> bool {
        let pending = PendingConnections::new(CAPACITY);
        let client = admit(&pending, client);
        let flood: Vec<_> = (0..=u8::MAX).map(|n| admit(&pending, &source(n))).collect();
        assert_eq!(flood.iter().chain([&client]).filter(|place| is_held(place)).count(), CAPACITY);
        is_held(&client)
    }

    #[test]
    fn a_flood_from_a_few_networks_evicts_only_itself() {
        assert!(outlasts("192.0.2.1", |_| "192.0.2.2".to_owned()));
        assert!(outlasts("192.0.2.1", |n| format!("10.{}.0.1", n % 8)));
        assert!(outlasts("192.0.2.1", |n| format!("10.0.{n}.1")));
        assert!(outlasts("::ffff:192.0.2.1", |n| format!("::ffff:10.0.0.{n}")));
        assert!(outlasts("2001:db8:1:1::1", |n| format!("2001:db8:1:2::{n}")));
        assert!(outlasts("2001:db8:1::1", |n| format!("2001:db8:2:{n}::1")));
        assert!(outlasts("3fff::1", |n| format!("2001:db8:{n}::1")));
    }

    #[test]
    fn this_machine_outlasts_a_flood_from_any_number_of_networks() {
        assert!(outlasts("127.0.0.1", |n| format!("10.{n}.0.1")));
        assert!(outlasts("::1", |n| format!("10.{n}.0.1")));
    }

    #[test]
    fn machines_behind_one_nat_evict_the_oldest_of_many_idle_sources() {
        let pending = PendingConnections::new(CAPACITY);
        let idle: Vec<_> = (0..CAPACITY).map(|n| admit(&pending, &format!("10.{n}.0.1"))).collect();
        let machines: Vec<_> = (0..FAIR_SHARE).map(|_| admit(&pending, "192.0.2.1")).collect();
        assert!(machines.iter().all(is_held));
        assert_eq!(idle.iter().position(is_held), Some(FAIR_SHARE));
    }

    #[test]
    fn a_closed_connection_leaves_nothing_behind() {
        let pending = PendingConnections::new(CAPACITY);
        drop(admit(&pending, "192.0.2.1"));
        let table = pending.table.lock();
        assert!(table.connections.is_empty());
        assert!(table.networks.iter().all(BTreeMap::is_empty));
    }
}
