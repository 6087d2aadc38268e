//! The IPv6 route of a session (RFC 4760, RFC 2545).

use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_wire::internal::Ipv6Prefix;

use super::{OUTPUT_TARGET, Session, State};
use crate::Ipv6Announcement;
use crate::bgp::adj_rib_out::append_update;
use crate::bgp::path_attributes::{OPTIONAL, append};
use crate::bgp::received_update::{MP_REACH_NLRI, MP_UNREACH_NLRI};

/// Address family and subsequent family.
const FAMILY: [u8; 3] = [0, 2, 1];

#[derive(Debug, Default)]
pub(super) struct Ipv6Routes {
    /// `None`: the session does not offer IPv6.
    pub next_hop: Option<Ipv6Addr>,
    pub is_negotiated: bool,
    wanted: Ipv6Announcement,
    /// The state of the neighbour; undecided before the End-of-RIB marker.
    pub sent: Ipv6Announcement,
    /// The route has to be sent again.
    pub is_requested: bool,
}

impl Ipv6Routes {
    pub(crate) fn awaits_decision(&self) -> bool {
        self.is_negotiated && [self.wanted, self.sent] == [Ipv6Announcement::Undecided; 2]
    }
}

fn encoded(prefix: Ipv6Prefix) -> Vec<u8> {
    [&[prefix.length()], &prefix.address().octets()[..usize::from(prefix.length().div_ceil(8))]].concat()
}

fn attribute(kind: u8, value: &[u8]) -> Vec<u8> {
    let mut attribute = Vec::new();
    append(&mut attribute, OPTIONAL, kind, &[&FAMILY, value].concat());
    attribute
}

impl Session {
    /// Offers IPv6 with this next hop, from the next connection on.
    pub fn offer_ipv6(&mut self, next_hop: Option<Ipv6Addr>) {
        self.ipv6.next_hop = next_hop;
    }

    /// Whether the session is established, and both sides have offered IPv6.
    pub fn carries_ipv6(&self) -> bool {
        self.state == State::Established && self.ipv6.is_negotiated
    }

    /// Sets the IPv6 route that the neighbour should have.
    pub fn announce_ipv6(&mut self, now: Duration, announcement: Ipv6Announcement) {
        if announcement != Ipv6Announcement::Undecided {
            self.ipv6.wanted = announcement;
        }
        self.send_ipv6_routes(now);
    }

    pub(super) fn send_ipv6_routes(&mut self, now: Duration) {
        use Ipv6Announcement::{Prefix, Undecided, Withdrawn};

        let waits = self.output.len() >= OUTPUT_TARGET || self.ipv6.awaits_decision() && now < self.decide_until;
        let Some(next_hop) = self.ipv6.next_hop.filter(|_| self.carries_ipv6() && !waits) else { return };
        let wanted = if self.ipv6.wanted == Undecided { Withdrawn } else { self.ipv6.wanted };
        let sent = std::mem::replace(&mut self.ipv6.sent, wanted);
        if !std::mem::take(&mut self.ipv6.is_requested) && sent == wanted {
            return;
        }

        let mut updates = Vec::new();
        if let Prefix { prefix, draining } = wanted {
            let external_as = (self.config.local_as != self.config.remote_as).then_some(self.config.local_as);
            let route = attribute(MP_REACH_NLRI, &[&[16][..], &next_hop.octets(), &[0], &encoded(prefix)].concat());
            updates.push(
                [route, self.config.path.encode_with(None, external_as, draining, self.neighbour_has_four_octet_as)]
                    .concat(),
            );
        }
        match (sent, wanted) {
            (Withdrawn, _) => {}
            // The End-of-RIB marker (RFC 4724 §2).
            (Undecided, _) => updates.push(attribute(MP_UNREACH_NLRI, &[])),
            (Prefix { prefix: old, .. }, Prefix { prefix, .. }) if old == prefix => {}
            (Prefix { prefix, .. }, _) => updates.push(attribute(MP_UNREACH_NLRI, &encoded(prefix))),
        }
        for attributes in updates {
            self.append(now, |output| append_update(output, &[], &attributes, &[]));
        }
    }
}
