//! Serves the IPv6 clients of a member with direct server return. `DsrInterface::ipv6` starts this.
//!
//! The clients' packets arrive inside IPv4 from a gateway, and answers take the same way back, so the server's network
//! needs no IPv6. A TUN device has the group's IPv6 address, and routing rules lead the answers into that device.
//!
//! ```text
//!  gateway ── IPv6 in IPv4 ──▶ raw socket ──▶ accept ──▶ TUN device ──▶ server
//!                                               │ learns
//!  gateway ◀── IPv6 in IPv4 ── raw socket ◀─ ReturnPaths ◀─ TUN device ◀──┘
//! ```
//!
//! An answer returns through the gateway that its client has come from. If that gateway seems dead, a copy goes to a
//! *substitute*: another gateway that can send from the group's address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use dmux_kernel::netlink::Netlink;
use dmux_kernel::prefix::{Family, Prefix};
use dmux_netdev::source_rule::{self, MEMBER_TABLES, Rules};
use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};
use dmux_wire::Ipv4;
use dmux_wire::internal::ip_packet::Packet;
use dmux_wire::internal::{MIN_MTU, twin};
use dmux_wire::ipv6::{ICMPV6, UDP};
use dmux_wire::offload::PartialChecksum;
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

use super::{MAX_PACKET, tunnel_socket};

/// Entries in one generation of return paths. Each packet of a client renews its entries.
const GENERATION: usize = 100_000;
/// Interval at which the routing is restored, which other programs may remove, and substitutes are chosen.
const RESTORE_EVERY: Duration = Duration::from_secs(1);

/// What a server has learnt from the answers to its joins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Joins {
    /// The group's IPv6 address.
    pub address: Option<Ipv6Addr>,
    /// The gateways at which the server has joined. Only their tunnels are accepted.
    pub gateways: BTreeSet<Ipv4Addr>,
    /// Those of the gateways that grant no lease now, if the others can send from the group's address in their place.
    pub unresponsive: BTreeSet<Ipv4Addr>,
    /// There are several gateways, each with an address of its own. A client resets its connection if the wrong one answers.
    pub(crate) has_distinct_gateways: bool,
}

/// The IPv6 side of one group.
#[derive(Debug)]
pub(super) struct Ipv6Interface {
    /// Name of the TUN device.
    pub name: String,
    /// The server's own address, at which the tunnels end.
    pub member: Ipv4Addr,
    /// IP protocol number of TCP or UDP.
    pub transport: u8,
    pub ports: RangeInclusive<u16>,
    pub joins: watch::Receiver<Joins>,
}

impl Ipv6Interface {
    /// Serves the group's current IPv6 address, if it has one, until the sender of `joins` is dropped.
    pub async fn run(mut self) {
        let mut address = None;
        let mut changes = self.joins.clone();
        loop {
            // A new address cancels `serve`, which removes the device.
            let changed = tokio::select! {
                never = self.serve_or_wait(address) => match never {},
                changed = next_address(&mut changes, address) => changed,
            };
            let Ok(new_address) = changed else { return };
            address = new_address;
        }
    }

    /// Serves an address. Without one, or after a failure, only waits.
    async fn serve_or_wait(&mut self, address: Option<Ipv6Addr>) -> Infallible {
        if let Some(address) = address
            && let Err(error) = self.serve(address).await
        {
            tracing::warn!("IPv6 clients are not served until this command restarts: device {}: {error}", self.name);
        }
        std::future::pending().await
    }

    /// Sets up the device and its routing, and carries packets in both directions until an error.
    async fn serve(&mut self, address: Ipv6Addr) -> io::Result<()> {
        let tunnels: AsyncFd<Socket> = tunnel_socket(twin::TUNNEL.into(), self.member)?;
        // With the least MTU, no answer is too long for the gateway's IPv6 paths.
        let mut device = Device::create(&DeviceConfig { name: self.name.clone(), mtu: MIN_MTU, offload: false })?;
        let sysctls = vec![Sysctl::IPV6_ON, Sysctl::NO_ADVERTISEMENTS];
        device.up(Settings { sysctls, address: Some((address.into(), 128)), routes: Vec::new() })?;
        let index = dmux_kernel::link::index_of(&self.name).ok_or(io::ErrorKind::NotFound)?.cast_unsigned();

        let mut routing = AnswerRouting::open(address, index)?;
        routing.restore()?;

        let mut return_paths = ReturnPaths::default();
        let mut substitutes = BTreeMap::new();
        let mut buffer = vec![0; MAX_PACKET];
        let mut restore = tokio::time::interval(RESTORE_EVERY);
        loop {
            let send_answer = |packet: &[u8]| self.send_answer(packet, tunnels.get_ref(), &return_paths, &substitutes);
            tokio::select! {
                sent = device.receive(send_answer) => sent?,
                length = tunnels.async_io(Interest::READABLE, |mut socket| socket.read(&mut buffer)) => {
                    if let Some(packet) = self.accept(&mut buffer[..length?], address, &mut return_paths) {
                        device.send(packet);
                    }
                }
                _ = restore.tick() => {
                    substitutes = return_paths.substitutes(&self.joins.borrow());
                    // Fails while an administrator keeps the device down, which is logged already.
                    let _ = routing.restore();
                }
            }
        }
    }

    /// Tunnels an answer to its client's gateway, and to that gateway's substitute if it has one.
    fn send_answer(&self, packet: &[u8], tunnels: &Socket, paths: &ReturnPaths, substitutes: &Substitutes) {
        let may_guess = !self.joins.borrow().has_distinct_gateways;
        let Some(gateway) = paths.gateway_for(packet, may_guess) else { return };
        // A full buffer loses the packet, as a network would.
        let send_to = |gateway: Ipv4Addr| drop(tunnels.send_to(packet, &SocketAddr::from((gateway, 0)).into()));

        // The gateway's controller may only be restarting, so its switch gets the answer in any case.
        send_to(gateway);
        if let Some(&substitute) = substitutes.get(&gateway) {
            send_to(substitute);
        }
    }

    /// The packet in a gateway's tunnel, if it is for the group.
    fn accept<'a>(&self, bytes: &'a mut [u8], address: Ipv6Addr, paths: &mut ReturnPaths) -> Option<&'a [u8]> {
        let outer = Ipv4::parse(bytes).ok()?;
        let gateway = outer.header.src;
        if !self.joins.borrow().gateways.contains(&gateway) {
            return None;
        }
        let inner = Packet::parse_ip(outer.payload).ok()?;
        let IpAddr::V6(client) = inner.flow.source.ip() else { return None };
        if inner.flow.destination.ip() != address {
            return None;
        }

        // The answers of all groups at one address leave by one of their devices, so each learns all clients.
        let flow = inner.flow_with_ports();
        paths.learn(client, flow.map(|flow| flow.source.port()), gateway);

        // A later fragment has no port. The kernel drops it without the first one.
        let protocol = inner.flow.protocol;
        let has_other_port = flow.is_some_and(|flow| !self.ports.contains(&flow.destination.port()));
        let is_for_group = protocol == self.transport && !has_other_port;
        if !is_for_group && protocol != ICMPV6 {
            return None;
        }

        let start = bytes.len() - outer.payload.len();
        let packet = &mut bytes[start..];
        if let Some(checksum) = PartialChecksum::detect(packet) {
            // The kernel has coalesced such a packet, which loses the lengths of datagrams.
            if protocol == UDP {
                return None;
            }
            checksum.complete(packet).ok()?;
        }
        Some(packet)
    }
}

/// Waits until the group's IPv6 address differs from `current`. Fails when the sender is dropped.
async fn next_address(
    joins: &mut watch::Receiver<Joins>,
    current: Option<Ipv6Addr>,
) -> Result<Option<Ipv6Addr>, watch::error::RecvError> {
    let changed = joins.wait_for(|joins| joins.address != current).await?;
    Ok(changed.address)
}

/// The route and the rules that lead answers into the device: those from the group's address, and those of containers.
struct AnswerRouting {
    rules: Rules,
    netlink: Netlink,
    address: Ipv6Addr,
    /// Index of the device.
    device: u32,
}

impl AnswerRouting {
    fn open(address: Ipv6Addr, device: u32) -> io::Result<Self> {
        let netlink = Netlink::for_routing()?;
        let rules = Rules::open(Family::Ipv6)?;
        Ok(Self { rules, netlink, address, device })
    }

    /// Adds what is missing.
    fn restore(&mut self) -> io::Result<()> {
        let table = MEMBER_TABLES.wrapping_add(self.device);
        let default_route = source_rule::route(Prefix::all(Family::Ipv6), self.device, table);
        source_rule::add_routes(&self.netlink, [default_route])?;

        let from_group = source_rule::rule(self.address.into(), table);
        let from_containers = source_rule::marked_rule(Family::Ipv6, table);
        self.rules.set(vec![from_group, from_containers])
    }
}

/// For each gateway that seems dead, the gateway that also gets its answers.
type Substitutes = BTreeMap<Ipv4Addr, Ipv4Addr>;

/// A client's address, and its port if the packet shows one.
type ClientKey = (Ipv6Addr, Option<u16>);

/// The key under which the gateway of the last packet of any client is stored.
const ANY_CLIENT: ClientKey = (Ipv6Addr::UNSPECIFIED, None);

/// The gateway through which each client has come. Answers must return there, because that gateway may be the only one
/// with the address that the client has used.
///
/// Entries are added to `current`. When that is full, it replaces `previous`, so clients that have left are forgotten.
#[derive(Default)]
struct ReturnPaths {
    current: HashMap<ClientKey, Ipv4Addr>,
    previous: HashMap<ClientKey, Ipv4Addr>,
    /// The gateways that have sent packets since the last call of [`Self::substitutes`].
    heard: BTreeSet<Ipv4Addr>,
}

impl ReturnPaths {
    fn learn(&mut self, client: Ipv6Addr, port: Option<u16>, gateway: Ipv4Addr) {
        self.heard.insert(gateway);
        if self.current.len() >= GENERATION {
            self.previous = std::mem::take(&mut self.current);
        }

        self.current.insert((client, port), gateway);
        // For answers without a port, such as ICMP errors and later fragments.
        self.current.insert((client, None), gateway);
        self.current.insert(ANY_CLIENT, gateway);
    }

    /// Chooses a responsive gateway for each one that grants no lease and sends no packets. Without that, a client that
    /// only receives would stay at a dead gateway, because it sends no packet that would show its new one.
    fn substitutes(&mut self, joins: &Joins) -> Substitutes {
        let heard = std::mem::take(&mut self.heard);
        let Some(&substitute) = joins.gateways.difference(&joins.unresponsive).next() else { return BTreeMap::new() };
        joins.unresponsive.difference(&heard).map(|dead| (*dead, substitute)).collect()
    }

    /// The gateway for an answer. For an unknown client, the guess is the gateway of the last packet. Without
    /// `may_guess`, such a client gets no answers until it sends again.
    fn gateway_for(&self, packet: &[u8], may_guess: bool) -> Option<Ipv4Addr> {
        let answer = Packet::parse_ip(packet).ok()?;
        let IpAddr::V6(client) = answer.flow.destination.ip() else { return None };
        if client.is_multicast() {
            return None;
        }

        let client_port = answer.flow_with_ports().map(|flow| flow.destination.port());
        match self.get((client, client_port)) {
            None if may_guess => self.get(ANY_CLIENT),
            known => known,
        }
    }

    fn get(&self, key: ClientKey) -> Option<Ipv4Addr> {
        self.current.get(&key).or_else(|| self.previous.get(&key)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateway_of_an_unknown_client_is_guessed_only_if_that_is_harmless() {
        let gateway = Ipv4Addr::new(10, 0, 1, 1);
        let client: Ipv6Addr = "2001:db8::9".parse().unwrap();
        let mut answer = Vec::new();
        dmux_wire::Ipv6::new(Ipv6Addr::LOCALHOST, client, ICMPV6).emit(0, &mut answer).unwrap();
        let mut paths = ReturnPaths::default();

        paths.learn("2001:db8::8".parse().unwrap(), None, gateway);
        assert_eq!(paths.gateway_for(&answer, true), Some(gateway));
        assert_eq!(paths.gateway_for(&answer, false), None);

        paths.learn(client, None, gateway);
        assert_eq!(paths.gateway_for(&answer, false), Some(gateway));
    }

    #[test]
    fn only_a_gateway_that_is_unresponsive_and_sends_nothing_gets_a_substitute() {
        let first = Ipv4Addr::new(10, 0, 1, 1);
        let second = Ipv4Addr::new(10, 0, 2, 1);
        let mut joins = Joins { gateways: [first, second].into(), unresponsive: [first].into(), ..Joins::default() };
        let mut paths = ReturnPaths::default();

        paths.learn(Ipv6Addr::LOCALHOST, Some(1), first);
        assert_eq!(paths.substitutes(&joins), BTreeMap::new(), "its switch still forwards");
        assert_eq!(paths.substitutes(&joins), [(first, second)].into());

        joins.unresponsive.insert(second);
        assert_eq!(paths.substitutes(&joins), BTreeMap::new(), "no gateway is left");
    }
}
