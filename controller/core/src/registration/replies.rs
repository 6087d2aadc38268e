//! Replies to requests.

use std::net::SocketAddrV4;

use dmux_wire::control::{self, Challenge, Kind, RefusalCode};

use super::pending::{RequestChannel, Requester};
use super::refusal::Sender;
use super::registrar::Registrar;
use super::{Effect, Level, Now};
use crate::admission::Refused;

/// Refusal reasons after which a proven source gets no further signature verification for an interval.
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
    /// Sends a refusal and logs it, each at most once an interval.
    pub(super) fn refuse(&mut self, now: Now, asker: Requester, refusal: &Refused, proven: Proven) -> Vec<Effect> {
        self.refuse_sender(now, Sender::Router, asker, refusal, proven)
    }

    /// As [`refuse`](Self::refuse), for any kind of sender.
    pub(super) fn refuse_sender(
        &mut self,
        now: Now,
        sender: Sender,
        asker: Requester,
        refusal: &Refused,
        proven: Proven,
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        match asker.channel {
            RequestChannel::Call(call) => effects.push(Effect::Answer { call, kind: Box::new(refusal.to_router()) }),
            RequestChannel::Datagram { to, nonce, length } => {
                if proven == Proven::Yes && COSTLY_REFUSALS.contains(&refusal.code) {
                    self.throttle.put_on_probation(now.mono, asker.from);
                }
                if !self.throttle.admit(now.mono, asker.from, refusal.code) {
                    return Vec::new();
                }
                let limit = if proven == Proven::Yes { control::MAX_CONTROL } else { length };
                let bytes = refusal.encode(nonce, limit);
                effects.extend(bytes.map(|bytes| Effect::Reply { from: to, to: asker.from, bytes }));
            }
        }
        let text = format!("refused {sender} {}: {}", asker.from, refusal.text);
        effects.extend(self.throttle.log_rarely(now.mono, asker.from, refusal.code, Level::Warn, text));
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
    pub(super) fn challenge(&self, now: Now, asker: Requester) -> Vec<Effect> {
        let cookie = self.cookies.make(now.mono, &cookie_source(asker.from)).to_vec();
        reply_effects(asker, Kind::Challenge(Challenge { cookie }), Proven::No)
    }
}

/// The source bytes that a router's cookie is bound to.
pub(super) fn cookie_source(from: SocketAddrV4) -> Vec<u8> {
    [&from.ip().octets()[..], &from.port().to_be_bytes()].concat()
}

/// A reply; none where it would be longer than an unproven request.
pub(super) fn reply_effects(asker: Requester, kind: Kind, proven: Proven) -> Vec<Effect> {
    match asker.channel {
        RequestChannel::Call(call) => vec![Effect::Answer { call, kind: Box::new(kind) }],
        RequestChannel::Datagram { to, nonce, length } => match control::encode(nonce, kind) {
            Ok(bytes) if proven == Proven::Yes || bytes.len() <= length => {
                vec![Effect::Reply { from: to, to: asker.from, bytes }]
            }
            _ => Vec::new(),
        },
    }
}
