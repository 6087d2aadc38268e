//! The filter of `dmux router --internet-only`, which the TUN sink asks about each packet for the kernel.
//!
//! ```text
//!  packet of a client ──▶ policy ──allowed──▶ the kernel
//!                          │  └────denied───▶ counted, and answered with an ICMPv6 error
//!                       locator: the kernel's routes and addresses
//! ```
//!
//! It is a part of the router's process, so neither a crash nor a reload of the machine's firewall opens anything.

mod locator;
mod policy;

use std::io;
use std::time::Duration;

use dmux_mechanisms::SourceLimiter;
use dmux_wire::internal::icmpv6_error::{self, Icmpv6Error};
use dmux_wire::internal::{GatewayHost, Ipv6Prefix};
use dmux_wire::ipv4::{TCP, UDP};
use dmux_wire::ipv6::{ICMPV6, echo_answer};
use dmux_wire::{Ipv6, Udp};

use self::locator::{Flow, Locator};
use self::policy::{Policy, Port};
use super::prefix::SubnetNumber;
use super::{Dropped, RouterPrefix};
use crate::denials::{Denial, Denials};

/// Maximum ICMPv6 errors per second to one client, and to all (RFC 4443 §2.4 f).
const MAX_ERRORS_PER_CLIENT: u32 = 20;
const MAX_ERRORS: u32 = 1000;

/// Decision about a client's packet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Pass,
    /// The client gets this packet, and the kernel none.
    Answer(Vec<u8>),
    Drop,
}

/// The filter, with its counters of denied packets.
#[derive(Debug)]
pub(super) struct InternetOnly {
    policy: Policy,
    locator: Locator,
    /// The rate limit of ICMPv6 errors, by the client's subnet.
    errors: SourceLimiter<Option<SubnetNumber>>,
    denials: Denials,
}

impl InternetOnly {
    /// `device` is the index of the router's device. Must be called within a tokio runtime.
    pub(super) fn open(device: u32, router_prefix: RouterPrefix, allowed: &[Ipv6Prefix]) -> io::Result<Self> {
        Ok(Self {
            policy: Policy { router_prefix, allowed: allowed.to_vec(), gateways: Vec::new(), is_on_gateway: false },
            locator: Locator::open(device)?,
            errors: SourceLimiter::new(MAX_ERRORS_PER_CLIENT, MAX_ERRORS),
            denials: Denials::new(),
        })
    }

    /// Sets the gateways' machines, which are closed to clients, and whether this machine is one of them.
    pub(super) fn set_gateways(&mut self, gateways: Vec<GatewayHost>, is_on_gateway: bool) {
        self.policy.is_on_gateway = is_on_gateway;
        self.policy.gateways = gateways;
    }

    /// Decides about a packet that the first hop has parsed, and whose source it has checked.
    pub(super) fn decide(&mut self, now: Duration, packet: &[u8]) -> Decision {
        let Ok((header, payload)) = Ipv6::parse(packet) else { return Decision::Drop };
        let flow = Flow { from: header.src, to: header.dst };
        let port = destination_port(&header, payload);
        let Err(denial) = self.policy.check(flow.to, port, || self.locator.locate(flow)) else { return Decision::Pass };

        // Users ping their router to test the tunnel.
        let own = self.policy.router_prefix.own();
        if header.next_header == ICMPV6
            && let Some(reply) = echo_answer(packet, Some(own))
        {
            return Decision::Answer(reply);
        }
        *self.denials.entry(denial).or_default() += 1;

        // With an error, an application tries its next address at once.
        let client = self.policy.router_prefix.subnet(flow.from);
        if !icmpv6_error::may_answer(&header, payload) || !self.errors.admit(now, client, 1) {
            return Decision::Drop;
        }
        let error = if denial == Denial::NoRoute { Icmpv6Error::NoRoute } else { Icmpv6Error::Prohibited };
        error.message(own, flow.from, packet).map_or(Decision::Drop, Decision::Answer)
    }

    /// To be called after the packets that have arrived together.
    pub(super) fn end_batch(&mut self) {
        self.locator.end_batch();
    }

    /// The dropped packets, with those that the first hop drops before this filter.
    pub(super) fn denials(&self, first_hop: Dropped) -> Denials {
        let mut denials = self.denials.clone();
        *denials.entry(Denial::SpecialAddress).or_default() += first_hop.unroutable;
        denials.insert(Denial::ForeignSource, first_hop.foreign);
        denials.retain(|_, count| *count > 0);
        denials
    }
}

/// The destination port of TCP or UDP. `None` also behind an extension header, so that no fragment can change the port
/// after this check.
fn destination_port(header: &Ipv6, payload: &[u8]) -> Option<Port> {
    if !matches!(header.next_header, TCP | UDP) {
        return None;
    }
    // TCP has its ports where UDP has them.
    let (ports, _) = Udp::parse_header(payload).ok()?;
    Some(Port { protocol: header.next_header, number: ports.dst_port })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use dmux_wire::ipv6::{Echo, udp_packet};

    use super::*;

    const NOW: Duration = Duration::ZERO;
    const LOOPBACK: u32 = 1;
    const ROUTER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 0, 0, 0, 0, 1);
    const CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 1, 0, 0, 0, 5);
    const OTHER_CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 2, 0, 0, 0, 5);

    fn filter() -> InternetOnly {
        InternetOnly::open(LOOPBACK, "2001:db8:7::/48".parse().unwrap(), &[]).unwrap()
    }

    fn datagram(from: Ipv6Addr) -> Vec<u8> {
        udp_packet(from, ROUTER, Udp { src_port: 5000, dst_port: 53 }, b"query").unwrap()
    }

    #[tokio::test]
    async fn a_flood_is_counted_whole_and_leaves_errors_for_other_clients() {
        let mut filter = filter();
        let flood = 2 * MAX_ERRORS;
        let answered = (0..flood).filter(|_| filter.decide(NOW, &datagram(CLIENT)) != Decision::Drop).count();
        assert_eq!(answered, MAX_ERRORS_PER_CLIENT as usize);
        assert_eq!(filter.denials(Dropped::default()), [(Denial::OwnMachine, flood.into())].into());
        assert!(matches!(filter.decide(NOW, &datagram(OTHER_CLIENT)), Decision::Answer(_)));
    }

    #[tokio::test]
    async fn a_denied_error_gets_no_error() {
        let error = Icmpv6Error::NoRoute.message(CLIENT, ROUTER, &[]).unwrap();
        assert_eq!(filter().decide(NOW, &error), Decision::Drop);
    }

    #[tokio::test]
    async fn the_router_answers_a_ping_without_the_kernel() {
        let request = Echo { reply: false, identifier: 1, sequence: 2, data: b"ping" };
        let reply = Echo { reply: true, ..request }.packet(ROUTER, CLIENT).unwrap();
        assert_eq!(filter().decide(NOW, &request.packet(CLIENT, ROUTER).unwrap()), Decision::Answer(reply));
    }
}
