//! The IPv6 clients of a direct member. Their packets arrive in IPv4, and answers take the same way back, so the server's
//! network needs no IPv6.

use std::collections::{BTreeMap, BTreeSet, HashMap};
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

/// Clients in one generation of return paths. Each packet of a client renews its entry.
const GENERATION: usize = 100_000;
const RESTORE_EVERY: Duration = Duration::from_secs(1);

/// What a server has learnt from the answers to its joins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Joins {
    /// The group's IPv6 address.
    pub address: Option<Ipv6Addr>,
    pub gateways: BTreeSet<Ipv4Addr>,
    /// Those of the gateways that grant no lease now, if the others can send from the group's address in their place.
    pub unresponsive: BTreeSet<Ipv4Addr>,
    /// There are several gateways, each with an address of its own. A client resets its connection if the wrong one answers.
    pub(crate) has_distinct_gateways: bool,
}

#[derive(Debug)]
pub(super) struct Ipv6Interface {
    pub name: String,
    pub member: Ipv4Addr,
    pub transport: u8,
    pub ports: RangeInclusive<u16>,
    pub joins: watch::Receiver<Joins>,
}

impl Ipv6Interface {
    /// Has a device while the group has an IPv6 address.
    pub async fn run(mut self) {
        let mut address = None;
        let mut changes = self.joins.clone();
        loop {
            let serving = async {
                if let Some(address) = address
                    && let Err(error) = self.serve(address).await
                {
                    tracing::warn!(
                        "IPv6 clients are not served until this command restarts: device {}: {error}",
                        self.name
                    );
                }
                std::future::pending().await
            };
            let changed = async { changes.wait_for(|joins| joins.address != address).await.map(|joins| joins.address) };
            let Ok(next) = (tokio::select! { never = serving => never, next = changed => next }) else { return };
            address = next;
        }
    }

    async fn serve(&mut self, address: Ipv6Addr) -> io::Result<()> {
        let tunnels: AsyncFd<Socket> = tunnel_socket(twin::TUNNEL.into(), self.member)?;
        // With the least MTU, no answer is too long for the gateway's IPv6 paths.
        let mut device = Device::create(&DeviceConfig { name: self.name.clone(), mtu: MIN_MTU, offload: false })?;
        let sysctls = vec![Sysctl::IPV6_ON, Sysctl::NO_ADVERTISEMENTS];
        device.up(Settings { sysctls, address: Some((address.into(), 128)), routes: Vec::new() })?;
        let index = dmux_kernel::link::index_of(&self.name).ok_or(io::ErrorKind::NotFound)?.cast_unsigned();

        // Answers enter the device: those from the group's address, and those of containers.
        let table = MEMBER_TABLES.wrapping_add(index);
        let netlink = Netlink::for_routing()?;
        let mut rules = Rules::open(Family::Ipv6)?;
        let mut restore_routing = || {
            source_rule::add_routes(&netlink, [source_rule::route(Prefix::all(Family::Ipv6), index, table)])?;
            rules.set(vec![source_rule::rule(address.into(), table), source_rule::marked_rule(Family::Ipv6, table)])
        };
        restore_routing()?;

        let mut return_paths = ReturnPaths::default();
        let mut substitutes = BTreeMap::new();
        let mut buffer = vec![0; MAX_PACKET];
        let mut restore = tokio::time::interval(RESTORE_EVERY);
        loop {
            let answer = |packet: &[u8]| {
                let may_guess = !self.joins.borrow().has_distinct_gateways;
                let Some(own) = return_paths.of_answer(packet, may_guess) else { return };
                // The gateway's controller may only be restarting, so its switch gets the answer in any case.
                for gateway in [own].into_iter().chain(substitutes.get(&own).copied()) {
                    // A full buffer loses the packet, as a network would.
                    let _ = tunnels.get_ref().send_to(packet, &SocketAddr::from((gateway, 0)).into());
                }
            };
            tokio::select! {
                sent = device.receive(answer) => sent?,
                length = tunnels.async_io(Interest::READABLE, |mut socket| socket.read(&mut buffer)) => {
                    self.accept(&mut buffer[..length?], address, &mut return_paths).into_iter().for_each(|packet| device.send(packet));
                }
                _ = restore.tick() => {
                    substitutes = return_paths.substitutes(&self.joins.borrow());
                    // Fails while an administrator keeps the device down, which is logged already.
                    let _ = restore_routing();
                }
            }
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

/// The gateway through which each client has come, in two generations. Only that one may have the address that it has used.
#[derive(Default)]
struct ReturnPaths {
    generations: [HashMap<(Ipv6Addr, Option<u16>), Ipv4Addr>; 2],
    /// The gateways that have sent packets since the last call of [`Self::substitutes`].
    heard: BTreeSet<Ipv4Addr>,
}

impl ReturnPaths {
    fn learn(&mut self, client: Ipv6Addr, port: Option<u16>, gateway: Ipv4Addr) {
        self.heard.insert(gateway);
        let [new, old] = &mut self.generations;
        if new.len() >= GENERATION {
            *old = std::mem::take(new);
        }
        new.extend([(client, port), (client, None), (Ipv6Addr::UNSPECIFIED, None)].map(|key| (key, gateway)));
    }

    /// Another gateway for each one that seems dead. A client that only receives sends no packet that would show its new one.
    fn substitutes(&mut self, joins: &Joins) -> BTreeMap<Ipv4Addr, Ipv4Addr> {
        let heard = std::mem::take(&mut self.heard);
        let Some(&substitute) = joins.gateways.difference(&joins.unresponsive).next() else { return BTreeMap::new() };
        joins.unresponsive.difference(&heard).map(|dead| (*dead, substitute)).collect()
    }

    /// For an unknown client, the guess is the gateway of the last packet. Without one, its answers wait for its next packet.
    fn of_answer(&self, packet: &[u8], may_guess: bool) -> Option<Ipv4Addr> {
        let answer = Packet::parse_ip(packet).ok()?;
        let IpAddr::V6(client) = answer.flow.destination.ip() else { return None };
        if client.is_multicast() {
            return None;
        }

        let client_port = answer.flow_with_ports().map(|flow| flow.destination.port());
        match self.get((client, client_port)) {
            None if may_guess => self.get((Ipv6Addr::UNSPECIFIED, None)),
            known => known,
        }
    }

    fn get(&self, key: (Ipv6Addr, Option<u16>)) -> Option<Ipv4Addr> {
        self.generations.iter().find_map(|paths| paths.get(&key)).copied()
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
        assert_eq!(paths.of_answer(&answer, true), Some(gateway));
        assert_eq!(paths.of_answer(&answer, false), None);

        paths.learn(client, None, gateway);
        assert_eq!(paths.of_answer(&answer, false), Some(gateway));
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
