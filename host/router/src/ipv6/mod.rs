//! A protocol router for IPv6: it is the first hop of its clients, and assigns a prefix to each (RFC 8273).
//!
//! ```text
//!  router solicitation ────▶ a subnet of the router's prefix, by the client's link-local address ──▶ advertisement
//!  packet from its subnet ─▶ the kernel       (from another origin: the client is identified first, the packet is queued)
//!  packet from elsewhere ──▶ the client is identified, and gets a subnet here in place of that one
//! ```
//!
//! A *subnet* is the number of a /64 in the router's prefix; subnet 0 is the router's own. A client's *origin* is its
//! IPv4 address and port, or its metalink, and may change. The lower half of its link-local address stays, and is its
//! *identifier*. The kernel of a client can do all of this, so clients need no IPv6-specific program.
//!
//! A *metalink* is a virtual link between a gateway and a client on its LAN. A *joined machine* is a member of the
//! network that runs `dmux agent`, and has an *inner address*: its IPv4 address inside the agents' tunnels.
//!
//! [`TunSink`] does the IO, and asks the pure [`FirstHop`] about each packet. This file has the state of the first hop
//! and its decisions about packets to clients. Its other methods are in the first five of these modules.
//!
//! | module | content |
//! | --- | --- |
//! | `from_clients` | the decision about each packet from a client |
//! | `advertising` | the assignment of subnets by router advertisements |
//! | `when_to_identify` | when a client is asked for its identifier |
//! | `return_paths` | the limit on packets to a client that has not shown that it receives them |
//! | `sharing` | the clients of *peers*: other routers with the same prefix |
//! | `prefix`, `clients`, `reservations` | the subnets, their users, and those that belong to joined machines |
//! | `identification`, `validation` | the format of the requests for identifiers, and the state of return paths |
//! | `waiting` | the packets that wait for the answer to such a request |
//! | `duplicates` | reports of two machines with one identifier |
//! | `peers`, `peer_messages`, `peer_sessions` | the socket to the peers, its messages, and their encryption |
//! | `tun`, `internet_only`, `machine_files` | the sink, its filter, and its files on a joined machine |

mod advertising;
mod clients;
mod duplicates;
mod from_clients;
mod identification;
mod internet_only;
mod machine_files;
mod peer_messages;
mod peer_sessions;
mod peers;
mod prefix;
mod reservations;
mod return_paths;
mod sharing;
mod tun;
mod validation;
mod waiting;
mod when_to_identify;

pub use dmux_host_base::advertisement::DUPLICATE_OPTION;
use dmux_host_base::ecn::Ecn;
use dmux_mechanisms::RateLimiter;
use dmux_wire::{Ipv6, Origin};

use super::ReturnPath;
use clients::Clients;
pub use duplicates::DuplicateClient;
use duplicates::DuplicateReports;
pub use peer_messages::ClientLocation;
pub use peers::{PEER_PORT, Peers};
use prefix::SubnetNumber;
pub use prefix::{ParsePrefixError, RouterPrefix};
use reservations::Sender;
pub use tun::TunSink;
use validation::Validation;
use waiting::WaitingPackets;

/// Maximum number of answers per second that are longer than the request. This limits amplification, because source
/// addresses may be forged.
const MAX_LONGER_ANSWERS: u32 = 4000;

/// Counters of dropped packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dropped {
    /// Not IPv6.
    pub malformed: u64,
    /// From another client's address, or from outside the router's prefix.
    pub foreign: u64,
    /// To an address that is never forwarded.
    pub unroutable: u64,
    /// To a subnet without a client.
    pub no_client: u64,
    /// Clients that got no subnet, because all were in use.
    pub no_room: u64,
}

/// Decision about a packet from a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Pass the packet to the kernel.
    pub pass: bool,
    /// Queued packets to pass as well, because their sender is now identified.
    pub released: Vec<Vec<u8>>,
    /// Answer to the packet's origin.
    pub answer: Option<Vec<u8>>,
}

impl Verdict {
    /// The verdict for a packet that does not pass.
    fn answering(answer: Option<Vec<u8>>) -> Self {
        Self { answer, ..Self::default() }
    }
}

/// The router's IPv6 state machine. Pure: each call gets the time, on any monotonic clock.
#[derive(Debug)]
pub struct FirstHop {
    prefix: RouterPrefix,
    mtu: u32,
    clients: Clients,
    /// Packets whose sender has to identify itself first.
    waiting: WaitingPackets,
    /// Subnets of clients whose return path is not yet sent to the other routers with this prefix.
    unshared: Vec<SubnetNumber>,
    dropped: Dropped,
    duplicates: DuplicateReports,
    /// The limit of answers that are longer than the request.
    longer_answers: RateLimiter,
    /// Which return paths are validated. Only a [`TunSink`] has this: an application that makes its own first hop
    /// cannot ask whether a packet may be sent.
    validation: Option<Validation>,
    /// Whether a client's IPv4 address can prove that it is a joined machine. In a network without agents, any host may
    /// use the addresses of joined machines.
    trusts_inner_addresses: bool,
}

impl FirstHop {
    /// A router without clients. `mtu`: MTU of the path to clients, bytes.
    pub fn new(prefix: RouterPrefix, mtu: u16) -> Self {
        let clients = Clients::new(prefix.subnets());
        Self {
            prefix,
            mtu: mtu.into(),
            clients,
            waiting: WaitingPackets::default(),
            unshared: Vec::new(),
            dropped: Dropped::default(),
            duplicates: DuplicateReports::default(),
            longer_answers: RateLimiter::default(),
            validation: None,
            trusts_inner_addresses: false,
        }
    }

    /// Counters of dropped packets.
    pub fn dropped(&self) -> Dropped {
        self.dropped
    }

    /// Pairs of machines with the same identity, each reported once, to be logged.
    pub fn take_duplicates(&mut self) -> Vec<DuplicateClient> {
        self.duplicates.take()
    }

    /// What an origin proves about the client behind it.
    fn proven_sender(&self, origin: Origin) -> Sender {
        if self.trusts_inner_addresses { Sender::of(origin) } else { Sender::Stranger }
    }

    /// The return path for a packet from the kernel to a client.
    pub fn routed(&mut self, packet: &[u8]) -> Option<ReturnPath> {
        let (header, _) = Ipv6::parse(packet).ok()?;
        // Packets to addresses outside the prefix are the kernel's link-local traffic.
        let subnet = self.prefix.subnet(header.dst)?;
        let Some(client) = self.clients.get(subnet) else {
            self.dropped.no_client += 1;
            return None;
        };
        Some(client.return_path)
    }

    /// The ECN field for the datagram that carries a packet to its client.
    fn outer_ecn(&self, packet: &[u8]) -> Ecn {
        let Ok((header, _)) = Ipv6::parse(packet) else { return Ecn::NotEct };
        let inner = Ecn::from_bits(header.traffic_class);
        if inner == Ecn::NotEct {
            return inner;
        }

        let client = self.prefix.subnet(header.dst).and_then(|subnet| self.clients.get(subnet));
        // A congestion mark on the datagram is lost unless the client copies it to the packet.
        let copies_marks = client.is_some_and(|client| client.sends_here && client.takes_ecn);
        if copies_marks { inner } else { Ecn::NotEct }
    }

    /// The return path for a packet that a peer has relayed. `None` if the client has moved on, because two routers
    /// could otherwise pass the packet back and forth.
    fn return_path_of_relayed(&mut self, packet: &[u8]) -> Option<ReturnPath> {
        let (header, _) = Ipv6::parse(packet).ok()?;
        let subnet = self.prefix.subnet(header.dst)?;
        match self.clients.get(subnet) {
            Some(client) if client.sends_here => Some(client.return_path),
            _ => {
                self.dropped.no_client += 1;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests;
