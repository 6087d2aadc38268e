//! The registrar's replies to requests: acceptances, refusals and challenges.
//!
//! The source address of a datagram may be forged. So a source that has not proven its address gets no reply that is
//! longer than its request, and the gateway cannot be used to amplify an attack. A *challenge* carries a cookie; a
//! source proves its address by repeating its request with that cookie.

use std::net::SocketAddrV4;

use dmux_wire::control::{self, Accepted, Challenge, Kind, RefusalCode};

use super::pending::{RequestChannel, Requester, SessionTimers};
use super::refusal::Sender;
use super::registrar::Registrar;
use super::{Effect, Level, Now};
use crate::admission::Refused;

/// The reasons for refusals that have cost a signature verification, or may have. They put a proven source *on
/// probation*: it gets no further verification for an interval.
const COSTLY_REFUSALS: [RefusalCode; 12] = [
    RefusalCode::BadChain,
    RefusalCode::UnknownAuthority,
    RefusalCode::ChainExpired,
    RefusalCode::ChainNotYetValid,
    RefusalCode::ChainInvalid,
    RefusalCode::AddressNotCertified,
    RefusalCode::ProviderNotCertified,
    RefusalCode::ProtocolNotCertified,
    RefusalCode::GroupNotCertified,
    RefusalCode::BadKey,
    RefusalCode::BadSignature,
    RefusalCode::Revoked,
];

/// Whether the source address of a request is proven, by a cookie or an API connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proven {
    Yes,
    No,
}

impl Registrar {
    /// Tells a router that it is registered. `held_ms` is 0, unless the router is suppressed for flapping: then it is
    /// the time until its change takes effect.
    pub(super) fn accept(
        &self,
        requester: Requester,
        timers: SessionTimers,
        sequence: u64,
        held_ms: u32,
    ) -> Vec<Effect> {
        let accepted = Accepted {
            keepalive_interval_ms: timers.keepalive_ms,
            expires_after_ms: timers.expire_ms,
            gateway: self.gateway.0.into(),
            sequence,
            held_ms,
            provisional: self.has_provisional,
        };
        reply_effects(requester, Kind::Accepted(accepted), Proven::Yes)
    }

    /// Sends a refusal and logs it, each at most once an interval.
    pub(super) fn refuse(&mut self, now: Now, requester: Requester, refusal: &Refused, proven: Proven) -> Vec<Effect> {
        self.refuse_sender(now, Sender::Router, requester, refusal, proven)
    }

    /// As [`refuse`](Self::refuse), for any kind of sender.
    pub(super) fn refuse_sender(
        &mut self,
        now: Now,
        sender: Sender,
        requester: Requester,
        refusal: &Refused,
        proven: Proven,
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        match requester.channel {
            RequestChannel::Call(call) => effects.push(Effect::Answer { call, kind: Box::new(refusal.to_router()) }),
            RequestChannel::Datagram { to, nonce, length } => {
                if proven == Proven::Yes && COSTLY_REFUSALS.contains(&refusal.code) {
                    self.throttle.put_on_probation(now.mono, requester.from);
                }
                if !self.throttle.admit(now.mono, requester.from, refusal.code) {
                    return Vec::new();
                }

                let limit = if proven == Proven::Yes { control::MAX_CONTROL } else { length };
                if let Some(bytes) = refusal.encode(nonce, limit) {
                    effects.push(Effect::Reply { from: to, to: requester.from, bytes });
                }
            }
        }

        let text = format!("refused {sender} {}: {}", requester.from, refusal.text);
        effects.extend(self.throttle.log_rarely(now.mono, requester.from, refusal.code, Level::Warn, text));
        effects
    }

    /// Logs an ignored message without a reply.
    pub(super) fn log_ignored(&mut self, now: Now, from: SocketAddrV4, code: RefusalCode, text: &str) -> Vec<Effect> {
        if !self.throttle.admit(now.mono, from, code) {
            return Vec::new();
        }
        let text = format!("ignored a message from {from}: {text}");
        self.throttle.log_rarely(now.mono, from, code, Level::Info, text).into_iter().collect()
    }

    /// Sends a stateless cookie to the source.
    pub(super) fn challenge(&self, now: Now, requester: Requester) -> Vec<Effect> {
        let cookie = self.cookies.make(now.mono, &cookie_source(requester.from)).to_vec();
        reply_effects(requester, Kind::Challenge(Challenge { cookie }), Proven::No)
    }

    /// Whether the cookie is from a recent challenge to this source.
    pub(super) fn is_valid_cookie(&self, now: Now, requester: Requester, cookie: &[u8]) -> bool {
        self.cookies.check(now.mono, &cookie_source(requester.from), cookie)
    }
}

/// The source bytes that a router's cookie is bound to.
pub(super) fn cookie_source(from: SocketAddrV4) -> Vec<u8> {
    [&from.ip().octets()[..], &from.port().to_be_bytes()].concat()
}

/// The effects that send a reply. They are empty if the source is unproven and the reply is longer than the request.
pub(super) fn reply_effects(requester: Requester, kind: Kind, proven: Proven) -> Vec<Effect> {
    match requester.channel {
        RequestChannel::Call(call) => vec![Effect::Answer { call, kind: Box::new(kind) }],
        RequestChannel::Datagram { to, nonce, length } => match control::encode(nonce, kind) {
            Ok(bytes) if proven == Proven::Yes || bytes.len() <= length => {
                vec![Effect::Reply { from: to, to: requester.from, bytes }]
            }
            _ => Vec::new(),
        },
    }
}
