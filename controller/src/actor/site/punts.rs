//! Answers to frames that the switch has *punted* to the controller, because it cannot answer them itself.
//! `switch_events` calls it.
//!
//! | frame | what happens |
//! | --- | --- |
//! | an ARP request for an address of this gateway | a reply |
//! | a packet that nothing receives | a reset, or "port unreachable" |
//! | a packet whose TTL has expired, or that is too big | an ICMP error |
//! | an ICMP error about a packet from a group's address | forwarded to the gateways with members |
//! | a packet for a protocol without a router | noted for the log and for `dmux status` |
//!
//! A packet from the gateway's own address is a probe of the operator API. Its fate goes to the waiting call instead.
//!
//! A *group* is a load-balanced anycast address and port, and its *members* are its backend servers. A *router* here is
//! a daemon to which the switch tunnels the packets of one protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_tables::PortId;
use dmux_wire::icmpv4::Icmpv4Error;
use dmux_wire::internal::DropReason;
use dmux_wire::{Ethernet, Ipv4, ProtocolId, ProviderId};

use crate::actor::context::Context;
use crate::actor::routers::probe_calls::{ProbeResult, Probes};
use crate::arp_icmp::{self, Outgoing, Unanswered};
use crate::internal::model::{GroupAddress, Transport};
use crate::internal::{Ipv6View, icmpv6};
use crate::switch::packets;

/// Minimum interval between log lines about packets without a route.
const NO_ROUTE_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The same for packets with a wrong checksum.
const BAD_CHECKSUM_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// Time after a packet without a route in which its protocol counts as having clients.
const UNROUTED_FOR: Duration = Duration::from_mins(1);
/// Maximum number of gateways to which an ICMP error is forwarded.
const MAX_ICMP_TARGETS: usize = 16;

/// Handles the punted frames that need no state of another subsystem.
#[derive(Debug)]
pub(crate) struct PuntReplies {
    /// Pending `Probe` calls, by source port.
    probes: Probes,
    /// The earliest time of the next log line about packets without a route.
    next_no_route_log: Duration,
    next_bad_checksum_log: Duration,
    /// The time of the last packet without a route, by its protocol.
    unrouted: BTreeMap<ProtocolId, Duration>,
}

impl PuntReplies {
    pub fn new(probes: Probes) -> Self {
        Self {
            probes,
            next_no_route_log: Duration::ZERO,
            next_bad_checksum_log: Duration::ZERO,
            unrouted: BTreeMap::new(),
        }
    }

    /// Handles an answer to the operator API's probe, if `client` is this gateway.
    pub fn on_returned(&self, cx: &Context, client: SocketAddrV4, router: SocketAddrV4, ttl: u8, packet: &[u8]) {
        if *client.ip() == cx.config.gateway.address {
            self.probes.deliver(client.port(), ProbeResult::Returned { router, ttl, packet: packet.to_vec() });
        }
    }

    /// Handles a packet to a destination that no router serves.
    pub fn on_no_route(
        &mut self,
        cx: &Context,
        now: Duration,
        client: SocketAddrV4,
        protocol: ProtocolId,
        provider: ProviderId,
    ) {
        if *client.ip() == cx.config.gateway.address {
            self.probes.deliver(client.port(), ProbeResult::Dropped(DropReason::NoRoute));
            return;
        }

        self.unrouted.insert(protocol, now);
        if now >= self.next_no_route_log {
            self.next_no_route_log = now + NO_ROUTE_LOG_INTERVAL;
            tracing::info!(%protocol, %provider, "clients send to a destination that no router serves (sampled)");
        }
    }

    /// The protocols whose clients have found no router lately.
    pub fn unrouted(&self, now: Duration) -> BTreeSet<ProtocolId> {
        self.unrouted.iter().filter(|(_, at)| now < **at + UNROUTED_FOR).map(|(protocol, _)| *protocol).collect()
    }

    /// Logs a punted packet with a wrong checksum.
    pub fn on_bad_checksum(&mut self, now: Duration, frame: &[u8]) {
        let packet = Ethernet::parse(frame).and_then(|(_, packet)| Ipv4::parse(packet));
        if let Ok(Ipv4 { src, .. }) = packet.map(|packet| packet.header)
            && now >= self.next_bad_checksum_log
        {
            self.next_bad_checksum_log = now + BAD_CHECKSUM_LOG_INTERVAL;
            tracing::warn!(
                "packets from {src} have a wrong checksum, and are ignored. Linux leaves checksums to a veth interface, and \
                 BMv2 does not complete them: run `ethtool -K INTERFACE tx off` for the far end of the switch's port"
            );
        }
    }

    /// Answers an ARP request for an address of this gateway.
    pub fn on_arp(&self, cx: &mut Context, ingress: PortId, frame: &[u8]) {
        let port = cx.config.site.ports.iter().find(|port| port.number == ingress.get());
        let Some(mac) = port.map(|port| port.mac) else { return };
        let answer = arp_icmp::answer_arp(frame, ingress, mac, |address| answers_arp_for(cx, address));
        send_answer(cx, ingress, answer);
    }

    /// Answers a packet that nothing receives with a reset or "port unreachable".
    pub fn on_unreachable(&self, cx: &mut Context, ingress: PortId, frame: &[u8]) {
        match icmpv6::packet(frame) {
            Some(packet) => {
                if let Some(answer) = icmpv6::refuse(packet) {
                    cx.send(&answer);
                }
            }
            None => send_answer(cx, ingress, arp_icmp::refuse(frame)),
        }
    }

    /// Handles a frame that needs an ICMP error, or that is an ICMP error for a group.
    pub fn on_icmp(&self, cx: &mut Context, ingress: PortId, frame: &[u8], error: Icmpv4Error) {
        if let Some(packet) = icmpv6::packet(frame) {
            return answer_ipv6(cx, frame, packet, error);
        }

        let own = cx.config.gateway.address;
        if let Some(group) = arp_icmp::group_of_icmp_error(frame) {
            forward_icmp_error(cx, frame, group);
        } else if let Some(port) = packets::sent_from(frame, own) {
            // The frame is a probe of the operator API. An ICMP error to this gateway itself would have no receiver.
            let reason = match error {
                Icmpv4Error::TimeExceeded => DropReason::TtlExpired,
                Icmpv4Error::FragmentationNeeded { .. } => DropReason::TooBig,
            };
            self.probes.deliver(port, ProbeResult::Dropped(reason));
        } else {
            send_answer(cx, ingress, arp_icmp::answer_icmp(frame, own, error));
        }
    }
}

/// Whether this gateway answers ARP requests for an address.
fn answers_arp_for(cx: &Context, address: Ipv4Addr) -> bool {
    if address == cx.config.gateway.address || cx.planner.is_port_address(address) {
        return true;
    }
    // Of several gateways on one LAN, only one answers for the shared prefixes, and the others are on standby. A prefix
    // that is assigned to this gateway is not shared.
    let is_left_to_other =
        cx.planner.is_arp_standby() && cx.store.read(|replica| replica.anycast_prefix(address).is_none());
    !is_left_to_other && cx.store.read(|replica| replica.is_announced(cx.gateway(), address))
}

/// As [`PuntReplies::on_icmp`], for the IPv6 `packet` in a frame.
fn answer_ipv6(cx: &mut Context, frame: &[u8], packet: &[u8], error: Icmpv4Error) {
    // Inside dmux, a group is known by an IPv4 address: the twin of its IPv6 address.
    if let Some((address, protocol, port)) = icmpv6::quoted_source(packet)
        && let Some(twin) = cx.store.read(|replica| Ipv6View(replica).twin_of(address))
        && let Some(transport) = Transport::numbered(protocol)
    {
        return forward_icmp_error(cx, frame, GroupAddress { address: SocketAddrV4::new(twin, port), transport });
    }

    // The error comes from the site's own IPv6 address, or else from the first one of the network's prefix.
    let own = cx.planner.ipv6().and_then(|(addresses, _)| addresses.first().copied());
    let own = own.or_else(|| cx.store.read(|replica| Some(Ipv6View(replica).prefix()?.address())));
    if let Some(answer) = icmpv6::error(packet, own, error) {
        cx.send(&answer);
    }
}

fn send_answer(cx: &mut Context, ingress: PortId, answer: Result<Outgoing, Unanswered>) {
    match answer {
        Ok(outgoing) => cx.send(&outgoing),
        Err(why) => tracing::debug!(%why, port = %ingress, "punted frame not answered"),
    }
}

/// Forwards an ICMP error about a packet from a group's member. The flow is unknown here, so the error goes to all
/// gateways with members of the group, or of the groups to which its scopes redirect clients.
fn forward_icmp_error(cx: &mut Context, frame: &[u8], group: GroupAddress) {
    let serving_groups = cx.known_state.read(|model| {
        // A group may have a range of ports, and is known by the first one.
        let group = model.group_with_port(group);
        let ipv6_scopes = Ipv6View(model).scopes(group).map(|(_, to)| to);
        model.scopes(group).values().copied().chain(ipv6_scopes).chain([group]).collect::<BTreeSet<_>>()
    });

    let elsewhere = serving_groups.iter().filter_map(|group| cx.planner.local().elsewhere.get(group));
    let gateways: BTreeSet<_> = elsewhere.flat_map(BTreeMap::keys).collect();
    let gateways = gateways.into_iter().take(MAX_ICMP_TARGETS);
    let addresses: Vec<_> =
        cx.store.read(|replica| gateways.filter_map(|&id| Some(replica.gateway(id)?.unicast)).collect());
    for to in addresses {
        // The frame was parsed before, so encapsulation succeeds.
        if let Ok(outgoing) = arp_icmp::encapsulate(frame, cx.config.gateway.address, to) {
            cx.send(&outgoing);
        }
    }
}
