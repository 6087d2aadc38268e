//! Membership of a server in an anycast group: joins, renews its lease, leaves. Its health decides whether it gets new
//! flows.
//!
//! | module | content |
//! | --- | --- |
//! | [`check`] | the checks of an operator's choice, and their syntax (pure) |
//! | [`health`] | the server's condition, from the results of its checks (pure) |
//! | [`probe`] | runs one check |
//! | [`monitor`] | runs checks periodically, and reports changes |
//! | `daemon` | the daemon of `dmux member`: sockets, renewals and the lines that it prints |
//! | `direct_return` | finds out whether the network passes answers with direct server return (pure) |
//! | [`mss_clamp`] | limits clients' TCP segments with direct server return |

pub mod check;
pub(crate) mod daemon;
#[doc(hidden)]
pub mod direct_return;
mod dns;
pub mod health;
mod http;
pub mod monitor;
pub mod mss_clamp;
pub mod probe;
mod script;
mod udp_listeners;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::time::Duration;

use dmux_wire::control::{self, Domain, Join, JoinBody, Kind, MemberBody, RefusalCode};
use dmux_wire::failed_checks::FailedChecks;
use dmux_wire::frame::Datagram;
use dmux_wire::internal::twin;
use dmux_wire::{Shim, ShimKind};
use ed25519_dalek::Signer;

use crate::credentials::Credentials;
use crate::retry_policy::refusal_text;

/// Configuration of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberConfig {
    pub group: SocketAddrV4,
    /// IP protocol number of TCP or UDP.
    pub transport: u8,
    /// The server's address and port, which is also the source of its messages.
    pub member: SocketAddrV4,
    /// Share of new flows, relative to the other members' weights.
    pub weight: u16,
    /// A backup gets new flows only while the group has no other members.
    pub backup: bool,
}

/// A gateway's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Send the request again: it now contains the gateway's cookie.
    Again,
    /// Duration of the membership; zero after leaving.
    Joined(Duration),
    Refused {
        /// Reason, as a sentence.
        why: String,
        /// The cause is temporary: retry.
        passes: bool,
    },
}

/// A kind of request to the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Join,
    Direct,
    Standby,
    Leave,
}

/// The server's state machine. Pure.
#[derive(Debug)]
pub struct MemberCore {
    config: MemberConfig,
    credentials: Credentials,
    /// Nonce of the last request.
    nonce: u64,
    /// Last signed sequence number.
    sequence: u64,
    cookie: Vec<u8>,
    draining: bool,
    stopping: bool,
    has_moved: bool,
    is_at_several_gateways: bool,
    /// Unicast address of the gateway that has answered last, if it names one.
    gateway: Option<Ipv4Addr>,
    ipv6: Option<Ipv6Addr>,
    close_on_failure: Option<bool>,
    check: Option<Vec<u8>>,
    failed_checks: Option<FailedChecks>,
}

impl MemberCore {
    /// A server that has not sent a request yet.
    pub fn new(config: MemberConfig, credentials: Credentials) -> Self {
        Self {
            config,
            credentials,
            nonce: 0,
            sequence: 0,
            cookie: Vec::new(),
            draining: false,
            stopping: false,
            has_moved: false,
            is_at_several_gateways: false,
            gateway: None,
            ipv6: None,
            close_on_failure: None,
            check: None,
            failed_checks: None,
        }
    }

    /// A request, as the payload of a datagram to the registration address. `unix` is the time since the epoch, `nonce`
    /// a random number.
    pub fn ask(&mut self, unix: Duration, nonce: u64, leaves: bool) -> Vec<u8> {
        self.request(unix, nonce, if leaves { Request::Leave } else { Request::Join })
    }

    /// The same for direct server return (DSR): the server has the group's address and sends the request from it.
    pub fn ask_direct(&mut self, unix: Duration, nonce: u64) -> Vec<u8> {
        self.request(unix, nonce, Request::Direct)
    }

    /// The request of a server whose direct requests get no answer.
    fn ask_standby(&mut self, unix: Duration, nonce: u64) -> Vec<u8> {
        self.request(unix, nonce, Request::Standby)
    }

    /// Announces the end of the renewals, from the next request on. The server gets no new flows, and keeps its flows for
    /// long enough to join again.
    pub fn set_stopping(&mut self) {
        self.stopping = true;
    }

    /// Sets whether the server's flows move to other members while its checks fail. `None`: those of UDP do.
    pub fn set_close_on_failure(&mut self, close: Option<bool>) {
        self.close_on_failure = close;
    }

    /// Says that the server is a member at other gateways with the same addresses, too.
    fn set_at_several_gateways(&mut self, is_so: bool) {
        self.is_at_several_gateways = is_so;
    }

    /// Uses renewed credentials from the next request on.
    pub fn renew(&mut self, credentials: Credentials) {
        self.credentials = credentials;
    }

    /// Sets whether the server is a backup, from the next request on.
    pub fn set_backup(&mut self, backup: bool) {
        self.config.backup = backup;
    }

    /// Sets whether the server drains, from the next request on: it keeps its flows and gets new ones only while the
    /// group has no other members.
    pub fn set_draining(&mut self, draining: bool) {
        self.draining = draining;
    }

    /// Asks the gateway to check the server on the path of its clients; for UDP, with this question.
    pub fn set_check(&mut self, check: Option<Vec<u8>>) {
        self.check = check;
    }

    /// The unicast address of the gateway at which the server has joined last. Those of earlier releases name none.
    pub fn gateway(&self) -> Option<Ipv4Addr> {
        self.gateway
    }

    /// The group's IPv6 address, according to the last answer.
    pub fn ipv6_address(&self) -> Option<Ipv6Addr> {
        self.ipv6
    }

    /// The membership that keeps the server's flows at a former [gateway](Self::gateway), after anycast has moved it.
    /// Its requests go to that address, until one gets a lease of zero.
    pub fn for_former_gateway(&self) -> Self {
        Self { has_moved: true, check: self.check.clone(), ..Self::new(self.config, self.credentials.clone()) }
    }

    /// Why the gateway's checks fail according to its last answer.
    #[doc(hidden)]
    pub fn failed_checks(&self) -> Option<FailedChecks> {
        self.failed_checks
    }

    fn request(&mut self, unix: Duration, nonce: u64, request: Request) -> Vec<u8> {
        let MemberConfig { group, transport, member, weight, backup } = self.config;
        let [leaves, direct, standby] = [Request::Leave, Request::Direct, Request::Standby].map(|kind| kind == request);
        // Other members get the clients until direct return works.
        let backup = backup || standby;
        self.nonce = nonce;
        self.sequence = u64::try_from(unix.as_micros()).unwrap_or(u64::MAX).max(self.sequence + 1);
        let (sequence, cookie) = (self.sequence, self.cookie.clone());
        let join = JoinBody { group, transport, member, weight, backup, leaves, sequence, cookie, direct };
        let mut body = MemberBody::new(join);
        body.draining = self.draining;
        body.stopping = self.stopping;
        body.standby = standby;
        body.moved = self.has_moved;
        body.at_several_gateways = self.is_at_several_gateways;
        body.close_on_failure = self.close_on_failure;
        body.check.clone_from(&self.check);
        let body = body.encode();
        // The first request is unsigned, because the source address is not confirmed yet.
        let join = if self.cookie.is_empty() {
            Join { body, ..Join::default() }
        } else {
            let signature = self.credentials.key.sign(&Domain::Join.signed_bytes(&body)).to_bytes().to_vec();
            Join { body, chain: self.credentials.chain.clone(), signature }
        };
        // Never fails: credentials that are too long are refused at loading.
        let message = control::encode(nonce, Kind::Join(join)).unwrap_or_default();
        let shim = Shim::of_no_protocol(ShimKind::Control);
        Datagram { shim, origin: None, payload: &message }.to_vec()
    }

    /// Handles the payload of a datagram from the registration address. `None` unless it answers the last request.
    pub fn answer(&mut self, payload: &[u8]) -> Option<Answer> {
        let Ok((Shim { kind: ShimKind::Control, .. }, message)) = Shim::parse(payload) else { return None };
        let (nonce, kind) = control::decode(message).ok().filter(|(nonce, _)| *nonce == self.nonce)?;
        self.nonce = nonce.wrapping_add(1);
        match kind {
            Kind::Challenge(challenge) => {
                self.cookie = challenge.cookie;
                Some(Answer::Again)
            }
            Kind::Joined(joined) => {
                self.ipv6 = (joined.ipv6_high != 0).then(|| twin::from_halves([joined.ipv6_high, joined.ipv6_low]));
                self.gateway = (joined.gateway_address != 0).then(|| joined.gateway_address.into());
                self.failed_checks = FailedChecks::from_fields(joined.failed_checks_from, joined.checks_refused);
                Some(Answer::Joined(Duration::from_millis(joined.lease_ms.into())))
            }
            Kind::Refused(refused) => {
                let passes = matches!(
                    refused.code(),
                    RefusalCode::Busy | RefusalCode::ClusterUnavailable | RefusalCode::Limit | RefusalCode::Replayed
                );
                Some(Answer::Refused { why: refusal_text(&refused), passes })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::control::{Challenge, Joined, Refused};
    use ed25519_dalek::SigningKey;

    use super::*;

    fn said(payload: &[u8]) -> (u64, Join) {
        match control::decode(Shim::parse(payload).unwrap().1).unwrap() {
            (nonce, Kind::Join(join)) => (nonce, join),
            other => panic!("{other:?}"),
        }
    }

    fn answered(core: &mut MemberCore, nonce: u64, kind: Kind) -> Option<Answer> {
        let (shim, message) = (Shim::of_no_protocol(ShimKind::Control), control::encode(nonce, kind).unwrap());
        core.answer(&Datagram { shim, origin: None, payload: &message }.to_vec())
    }

    #[test]
    fn the_second_request_is_signed() {
        let member = "203.0.113.7:8080".parse().unwrap();
        let config =
            MemberConfig { group: "198.51.100.20:80".parse().unwrap(), transport: 6, member, weight: 3, backup: false };
        let key = SigningKey::from_bytes(&[7; 32]);
        let mut core = MemberCore::new(config, Credentials { key: key.clone(), chain: vec![vec![1; 300]] });
        let now = Duration::from_secs(1_700_000_000);
        let (nonce, first) = said(&core.ask(now, 5, false));
        assert!(nonce == 5 && first.chain.is_empty() && first.signature.is_empty());
        assert_eq!(answered(&mut core, 6, Kind::Challenge(Challenge { cookie: vec![9; 17] })), None, "not its nonce");
        assert_eq!(answered(&mut core, 5, Kind::Challenge(Challenge { cookie: vec![9; 17] })), Some(Answer::Again));

        let (_, second) = said(&core.ask(now, 7, false));
        let body = JoinBody::decode(&second.body).unwrap();
        let before = JoinBody::decode(&first.body).unwrap().sequence;
        assert!(body.sequence > before && body.cookie == [9; 17] && body.member == member && body.weight == 3);
        let signature = ed25519_dalek::Signature::from_slice(&second.signature).unwrap();
        key.verifying_key().verify_strict(&Domain::Join.signed_bytes(&second.body), &signature).unwrap();
        let joined = Kind::Joined(Joined { lease_ms: 10_000, gateway: 1, ..Joined::default() });
        assert_eq!(answered(&mut core, 7, joined.clone()), Some(Answer::Joined(Duration::from_secs(10))));
        assert_eq!(answered(&mut core, 7, joined), None, "it was answered already");

        let renewed = SigningKey::from_bytes(&[8; 32]);
        core.renew(Credentials { key: renewed.clone(), chain: vec![vec![2; 300]] });
        let (_, third) = said(&core.ask(now, 7, false));
        let signature = ed25519_dalek::Signature::from_slice(&third.signature).unwrap();
        renewed.verifying_key().verify_strict(&Domain::Join.signed_bytes(&third.body), &signature).unwrap();
        assert_eq!(third.chain, [vec![2; 300]]);

        core.set_draining(true);
        let (_, fourth) = said(&core.ask(now, 7, false));
        let body = MemberBody::decode(&fourth.body).unwrap();
        assert!(body.draining && body.join.backup, "gateways of earlier releases take it for a backup");
        core.set_draining(false);
        let (_, fifth) = said(&core.ask(now, 7, false));
        let body = MemberBody::decode(&fifth.body).unwrap();
        assert!(!body.draining && !body.join.backup);

        core.ask(now, 8, true);
        let refused = Refused { code: RefusalCode::Busy.into(), text: "later".into(), retry_after_ms: 1 };
        let busy = Answer::Refused { why: "later".into(), passes: true };
        assert_eq!(answered(&mut core, 8, Kind::Refused(refused)), Some(busy));
    }
}
