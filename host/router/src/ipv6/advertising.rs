//! The first hop's router advertisements (RFC 4861), which tell each client its subnet: a /64 of the router's prefix.
//! Pure; `from_clients.rs` calls it.
//!
//! A client gets a subnet when the router learns its *identifier*, the lower half of its link-local address. That comes
//! with a router solicitation, or with the answer to an identification request. While the client is active, the
//! advertisement is repeated as the answer to one of its packets.
//!
//! A return path whose gateway is [`METALINK`] leads over the router's own *metalink*, an Ethernet link to its gateway.
//! Packets there have no outer IP header that could carry congestion marks (ECN).

use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_host_base::advertisement::{DUPLICATE_OPTION, router_address_option};
use dmux_host_base::ecn::ECN_OPTION;
use dmux_wire::Ipv6;
use dmux_wire::ipv6::IPV6_LEN;
use dmux_wire::ndp::{self, Advertisement, Prefix};

use super::clients::CLIENT_TIMEOUT;
use super::duplicates::DuplicateClient;
use super::identification::{self, ALL_NODES, Answer, ROUTER};
use super::prefix::{SubnetNumber, first_address, interface_identifier};
use super::reservations::Sender;
use super::{FirstHop, MAX_LONGER_ANSWERS};
use crate::ReturnPath;
use crate::metalink::METALINK;

/// Interval of advertisements to an active client: several are sent within each lifetime, because some may be lost.
const ADVERTISE_EVERY: Duration = Duration::from_secs(120);
/// Router lifetime in advertisements, seconds: without a further one, the client drops the default route.
const ROUTER_LIFETIME_S: u16 = 600;
/// Valid lifetime of the prefix in advertisements, seconds. Hosts keep an address for this time even if the router
/// withdraws it (RFC 4862 §5.5.3 e), so it is no longer than the assignment to a silent client.
const VALID_S: u32 = CLIENT_TIMEOUT.as_secs() as u32;

impl FirstHop {
    /// Updates an active client and its return path. Returns an advertisement if one is due.
    pub(super) fn note_activity(
        &mut self,
        now: Duration,
        subnet: SubnetNumber,
        return_path: ReturnPath,
    ) -> Option<Vec<u8>> {
        let client = self.clients.get_mut(subnet)?;
        // The client must stop using ECN when this router's own metalink comes up.
        let loses_ecn = client.takes_ecn && return_path.gateway == METALINK && client.return_path.gateway != METALINK;
        let is_due = loses_ecn || client.advertised_at.is_none_or(|at| now.saturating_sub(at) >= ADVERTISE_EVERY);

        // The other routers with this prefix hear of each move, and of each client as often as it is advertised to.
        let has_moved = client.return_path != return_path || !client.sends_here;
        if is_due || has_moved {
            self.unshared.push(subnet);
        }
        client.return_path = return_path;
        client.heard_at = now;
        client.sends_here = true;

        if !is_due {
            return None;
        }
        client.advertised_at = Some(now);
        self.advertisement(subnet, ALL_NODES, None)
    }

    /// Handles link-local packets: router solicitations, and answers to identification requests. Returns an
    /// advertisement if the client needs one.
    pub(super) fn handle_link_local(
        &mut self,
        now: Duration,
        return_path: ReturnPath,
        sender: Sender,
        header: &Ipv6,
        payload: &[u8],
    ) -> Option<Vec<u8>> {
        let is_solicitation = ndp::solicitation(header, payload).is_ok();
        let answer = identification::parse_answer(header, payload);
        if !is_solicitation && answer.is_none() {
            return None;
        }

        let identifier = interface_identifier(header.src);
        let used_prefix = answer.and_then(prefix_in_answer);
        let used_subnet = used_prefix.and_then(|prefix| self.prefix.subnet(prefix));
        let previous_subnet = self.clients.subnet_of(identifier);
        let Some(subnet) = self.clients.assign(now, sender, identifier, return_path, used_subnet) else {
            self.dropped.no_room += 1;
            return None;
        };

        self.unshared.push(subnet);
        if let Some(validation) = &mut self.validation
            && let Some(answer) = answer
        {
            validation.on_answer(now, subnet, return_path, answer.cookie);
        }
        if let Some(client) = self.clients.get_mut(subnet) {
            if is_solicitation {
                client.takes_ecn = payload.ends_with(&ECN_OPTION);
            } else {
                client.has_answered = true;
            }
        }
        self.report_duplicate(now, subnet);

        // This answers a request that named no prefix. No prefix of the client is in doubt then, so it needs only its
        // periodic advertisement.
        if !is_solicitation && used_prefix.is_none() {
            return self.note_activity(now, subnet, return_path);
        }

        let old_prefix = match previous_subnet {
            Some(previous) if previous != subnet => Some(self.prefix.address(previous, 0)),
            _ => used_prefix,
        };
        let advertisement = self.advertisement(subnet, header.src, old_prefix)?;
        // The source may be forged, so answers that amplify have a rate limit.
        let is_longer = advertisement.len() > IPV6_LEN + payload.len();
        if is_longer && !self.longer_answers.admits_one(now, MAX_LONGER_ANSWERS) {
            return None;
        }
        self.clients.get_mut(subnet)?.advertised_at = Some(now);
        Some(advertisement)
    }

    /// Reports two machines that use one client's identity.
    fn report_duplicate(&mut self, now: Duration, subnet: SubnetNumber) {
        let Some(client) = self.clients.get_mut(subnet) else { return };
        if client.is_reported {
            return;
        }
        let Some(rival_origin) = client.rival_origin() else { return };

        let duplicate = DuplicateClient {
            prefix: self.prefix.address(subnet, 0),
            origins: [client.return_path.origin, rival_origin],
        };
        client.is_reported = self.duplicates.add(now, duplicate);
    }

    /// The router advertisement of a subnet. It withdraws the client's `old_prefix`, unless that is the same subnet.
    fn advertisement(&self, subnet: SubnetNumber, to: Ipv6Addr, old_prefix: Option<Ipv6Addr>) -> Option<Vec<u8>> {
        let own =
            Prefix { address: self.prefix.address(subnet, 0), valid_s: VALID_S, preferred_s: ROUTER_LIFETIME_S.into() };
        let mut prefixes = vec![own];
        if let Some(address) = old_prefix
            && self.prefix.subnet(address) != Some(subnet)
        {
            prefixes.push(Prefix { address, valid_s: 0, preferred_s: 0 });
        }

        let client = self.clients.get(subnet);
        let mut options = router_address_option(self.prefix.own(), ROUTER_LIFETIME_S.into()).to_vec();
        // This option tells the client that another machine uses its identifier.
        if client.is_some_and(|client| client.rival_origin().is_some()) {
            options.extend(DUPLICATE_OPTION);
        }
        // ECN is off while the router has a metalink, because the gateway then removes the outer header with its marks.
        if client.is_some_and(|client| client.takes_ecn && client.return_path.gateway != METALINK) {
            options.extend(ECN_OPTION);
        }

        let advertisement = Advertisement { lifetime_s: ROUTER_LIFETIME_S, mtu: self.mtu, prefixes: &prefixes };
        advertisement.packet_with(ROUTER, to, &options).ok()
    }
}

/// The /64 from which the client has sent, if the identification request named one. The answer repeats it.
fn prefix_in_answer(answer: Answer<'_>) -> Option<Ipv6Addr> {
    let upper = answer.data.try_into().ok()?;
    Some(first_address(u64::from_be_bytes(upper)))
}
