//! Received messages.

use std::time::Duration;

use super::{Session, State};
use crate::bgp::message::{self, Message, MessageType, Reader};
use crate::bgp::open::{IPV4_UNICAST, IPV6_UNICAST, Open};
use crate::bgp::received_update::ReceivedUpdate;
use crate::bgp::{Notification, SessionError};

/// Shortest hold time but 0 (RFC 4271 §4.2).
const MIN_HOLD_S: u16 = 3;
/// An UPDATE without content (RFC 4724 §2).
const END_OF_RIB: [u8; 4] = [0; 4];

impl Session {
    /// Bytes of the neighbour. Those of an incomplete message are kept, which are fewer than 4096.
    pub fn received(&mut self, now: Duration, bytes: &[u8]) {
        if !matches!(self.state, State::OpenSent | State::OpenConfirm | State::Established) {
            return;
        }
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = input.as_slice();
        loop {
            let result = match message::first(rest) {
                Ok(None) => break,
                Ok(Some(message)) => {
                    rest = &rest[message.length()..];
                    self.on_message(now, &message)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                return self.end(now, error);
            }
        }
        self.input = rest.to_vec();
        // A requested refresh.
        self.send_routes(now);
    }

    fn on_message(&mut self, now: Duration, message: &Message<'_>) -> Result<(), SessionError> {
        match (self.state, message.kind) {
            (_, MessageType::Notification) => {
                return Err(SessionError::Notification(Notification::parse(message.body)));
            }
            (State::OpenSent, MessageType::Open) => self.on_open(now, &Open::parse(message.body)?)?,
            (State::OpenConfirm, MessageType::Keepalive) => self.establish(now),
            (State::Established, MessageType::Keepalive) => self.restart_hold_timer(now),
            (State::Established, MessageType::Update) => {
                self.restart_hold_timer(now);
                self.on_update(message.body)?;
            }
            (State::Established, MessageType::RouteRefresh) => self.on_route_refresh(message.body),
            (state, _) => return Err(SessionError::Unexpected(state)),
        }
        Ok(())
    }

    fn on_open(&mut self, now: Duration, open: &Open) -> Result<(), SessionError> {
        let config = &self.config;
        if open.speaker_as != config.remote_as {
            return Err(SessionError::RemoteAs { found: open.speaker_as, expected: config.remote_as });
        }
        // RFC 6286: identifiers are unique within an AS only.
        let is_ours = open.router_id == config.router_id && config.remote_as == config.local_as;
        if open.router_id.is_unspecified() || is_ours {
            return Err(SessionError::Identifier(open.router_id));
        }
        if (1..MIN_HOLD_S).contains(&open.hold_s) {
            return Err(SessionError::HoldTime(open.hold_s));
        }
        if !open.has_ipv4_unicast() {
            return Err(SessionError::AddressFamily);
        }
        self.hold = Duration::from_secs(config.hold_s.min(open.hold_s).into());
        self.neighbour_has_four_octet_as = open.four_octet_as;
        self.neighbour_restart = open.restart.map(|restart| Duration::from_secs(restart.time_s.into()));
        self.ipv6.is_negotiated = self.ipv6.next_hop.is_some() && open.families.contains(&IPV6_UNICAST);
        self.state = State::OpenConfirm;
        self.send_keepalive(now);
        Ok(())
    }

    fn on_update(&mut self, body: &[u8]) -> Result<(), SessionError> {
        self.has_received_end_of_rib |= body == END_OF_RIB;
        let four_octet_as = self.neighbour_has_four_octet_as;
        let update = ReceivedUpdate::parse(body, four_octet_as)?;
        self.rejected += u64::from(update.attributes.is_none());
        let Some(limit) = self.config.accepts else { return Ok(()) };
        for prefix in update.withdrawn {
            self.routes.remove(&prefix);
        }
        // A path with the own AS is a loop (RFC 4271 §9.1.2).
        let route = update.attributes.and_then(|attributes| attributes.route(four_octet_as));
        let route = route.filter(|route| !route.as_path.contains(&self.config.local_as));
        for prefix in update.announced {
            match &route {
                Some(route) if self.routes.len() < limit || self.routes.contains_key(&prefix) => {
                    self.routes.insert(prefix, route.clone());
                }
                Some(_) => self.rejected += 1,
                None => drop(self.routes.remove(&prefix)),
            }
        }
        Ok(())
    }

    /// RFC 2918. Requests for other address families are ignored.
    fn on_route_refresh(&mut self, body: &[u8]) {
        let mut fields = Reader(body);
        let family = (fields.u16(), fields.u8(), fields.u8());
        match family {
            (Some(family), Some(_), Some(subsequent)) if (family, subsequent) == IPV4_UNICAST => {
                self.advertised.refresh()
            }
            (Some(family), Some(_), Some(subsequent))
                if (family, subsequent) == IPV6_UNICAST && self.carries_ipv6() =>
            {
                self.ipv6.is_requested = true
            }
            _ => self.rejected += 1,
        }
    }
}
