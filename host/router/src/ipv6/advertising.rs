//! The first hop's router advertisements. Pure.

use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_host_base::advertisement::{DUPLICATE_OPTION, router_address_option};
use dmux_host_base::ecn::ECN_OPTION;
use dmux_wire::Ipv6;
use dmux_wire::ipv6::IPV6_LEN;
use dmux_wire::ndp::{self, Advertisement, Prefix};

use super::clients::CLIENT_TIMEOUT;
use super::duplicates::DuplicateClient;
use super::identification::{self, ALL_NODES, ROUTER};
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
    pub(super) fn refresh(&mut self, now: Duration, subnet: u64, way: ReturnPath) -> Option<Vec<u8>> {
        let client = self.clients.get_mut(subnet)?;
        // The client must stop using ECN when this router's own metalink comes up.
        let loses_ecn = client.takes_ecn && way.gateway == METALINK && client.way.gateway != METALINK;
        let due = loses_ecn || client.advertised.is_none_or(|at| now.saturating_sub(at) >= ADVERTISE_EVERY);
        if due || client.way != way || !client.here {
            self.news.push(subnet);
        }
        (client.way, client.heard, client.here) = (way, now, true);
        if !due {
            return None;
        }
        client.advertised = Some(now);
        self.advertisement(subnet, ALL_NODES, None)
    }

    /// Handles link-local packets: router solicitations, and answers to identification requests. Returns an
    /// advertisement if the client needs one.
    pub(super) fn handle_link_local(
        &mut self,
        now: Duration,
        way: ReturnPath,
        sender: Sender,
        header: &Ipv6,
        payload: &[u8],
    ) -> Option<Vec<u8>> {
        let solicits = ndp::solicitation(header, payload).is_ok();
        let answered = identification::parse_answer(header, payload);
        if !solicits && answered.is_none() {
            return None;
        }

        let before = answered.and_then(|answer| <[u8; 8]>::try_from(answer.data).ok());
        let before = before.map(|upper| Ipv6Addr::from(u128::from(u64::from_be_bytes(upper)) << 64));
        let had = before.and_then(|address| self.prefix.subnet(address));
        let identifier = header.src.to_bits() as u64;
        let assigned = self.clients.of(identifier);
        let Some(subnet) = self.clients.assign(now, sender, identifier, way, had) else {
            self.dropped.no_room += 1;
            return None;
        };

        self.news.push(subnet);
        if let (Some(validation), Some(answer)) = (&mut self.validation, answered) {
            validation.on_answer(now, subnet, way, answer.cookie);
        }
        if let Some(client) = self.clients.get_mut(subnet) {
            if solicits {
                client.takes_ecn = payload.ends_with(&ECN_OPTION);
            } else {
                client.answers = true;
            }
        }
        self.report_duplicate(now, subnet);

        if !solicits && before.is_none() {
            return self.refresh(now, subnet, way);
        }
        let replaced = assigned.filter(|assigned| *assigned != subnet).map(|assigned| self.prefix.address(assigned, 0));
        let advertisement = self.advertisement(subnet, header.src, replaced.or(before))?;
        if advertisement.len() > IPV6_LEN + payload.len() && !self.longer.admits_one(now, MAX_LONGER_ANSWERS) {
            return None;
        }
        self.clients.get_mut(subnet)?.advertised = Some(now);
        Some(advertisement)
    }

    /// Reports two machines that use one client's identity.
    fn report_duplicate(&mut self, now: Duration, subnet: u64) {
        if let Some(client) = self.clients.get_mut(subnet).filter(|client| !client.is_reported)
            && let Some(rival) = client.rival()
        {
            let (prefix, origins) = (self.prefix.address(subnet, 0), [client.way.origin, rival]);
            client.is_reported = self.duplicates.add(now, DuplicateClient { prefix, origins });
        }
    }

    /// A router advertisement. `before`: the client's address from another prefix, which is deprecated unless it is in
    /// the same subnet.
    fn advertisement(&self, subnet: u64, to: Ipv6Addr, before: Option<Ipv6Addr>) -> Option<Vec<u8>> {
        let own =
            Prefix { address: self.prefix.address(subnet, 0), valid_s: VALID_S, preferred_s: ROUTER_LIFETIME_S.into() };
        let mut prefixes = vec![own];
        if let Some(address) = before.filter(|address| self.prefix.subnet(*address) != Some(subnet)) {
            prefixes.push(Prefix { address, valid_s: 0, preferred_s: 0 });
        }

        let client = self.clients.get(subnet);
        let mut options = router_address_option(self.prefix.own(), ROUTER_LIFETIME_S.into()).to_vec();
        if client.is_some_and(|client| client.rival().is_some()) {
            options.extend(DUPLICATE_OPTION);
        }
        // Before the router's own metalink, the gateway removes the tunnel's header with its marks.
        if client.is_some_and(|client| client.takes_ecn && client.way.gateway != METALINK) {
            options.extend(ECN_OPTION);
        }

        let advertisement = Advertisement { lifetime_s: ROUTER_LIFETIME_S, mtu: self.mtu, prefixes: &prefixes };
        advertisement.packet_with(ROUTER, to, &options).ok()
    }
}
