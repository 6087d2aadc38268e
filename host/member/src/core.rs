//! The state machine of a server that joins an anycast group: builds its requests, and reads the gateway's answers. No
//! IO, no clock. The `daemon` module sends and repeats the datagrams.
//!
//! ```text
//!  server                                   gateway
//!    ── Join, unsigned ────────────────────▶
//!    ◀───────────────── Challenge: a cookie       confirms the server's address
//!    ── Join: cookie, chain, signature ────▶
//!    ◀──── Joined: a lease, the next cookie
//!    ── Join: cookie, signature ───────────▶      a renewal; leaving is a Join with a flag
//! ```
//!
//! Each request has a random *nonce*, which its answer repeats, and a rising *sequence* number against replays. An
//! *idle lease* is a long one, which needs few renewals. The gateway can shorten it at any time, by answering the last
//! request a second time with a usual lease.
//!
//! The *chain* is the server's certificates. With *direct server return*, the server answers clients from the group's
//! address, and joins from there too. While such joins get no answer, it sends *standby* requests from its own address,
//! which keep an existing membership as it is (`direct_return.rs`).

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_host_base::retry_policy::{next_sequence, refusal_text};
use dmux_mechanisms::{Attempt, Attempts};
use dmux_wire::control::{self, Domain, Join, JoinBody, Joined, Kind, MemberBody, RefusalCode, Refused};
use dmux_wire::failed_checks::FailedChecks;
use dmux_wire::frame::Datagram;
use dmux_wire::internal::twin;
use dmux_wire::{Shim, ShimKind};
use ed25519_dalek::Signer;

/// Configuration of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberConfig {
    /// The group's address and port.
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
    /// Send the request again: it now contains the gateway's cookie, or a sequence number that the gateway accepts.
    Again,
    /// Duration of the membership; zero after leaving.
    Joined(Duration),
    Refused {
        /// Reason, as a sentence.
        why: String,
        /// Whether the refusal will pass by itself: its cause is temporary, so the server should retry.
        passes: bool,
    },
}

/// A kind of request to the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// To join or renew, with the gateway translating the addresses of the clients' packets.
    Join,
    /// The same with direct server return. It is sent from the group's address.
    Direct,
    /// To stay a member, or to join as a backup, while direct requests get no answer.
    Standby,
    Leave,
}

/// The server's state machine. Pure.
#[derive(Debug)]
pub struct MemberCore {
    config: MemberConfig,
    credentials: Credentials,

    /// The requests that may still be answered, with the wall clock's time.
    attempts: Attempts<RequestKind>,
    /// The request that was answered last.
    pub(crate) last_answered: Option<Attempt<RequestKind>>,
    /// The repetitions of that request. The gateway remembers the last one that has reached it.
    repetitions: Attempts<RequestKind>,
    /// Whether the last request ends the membership.
    is_leaving: bool,
    /// Last signed sequence number.
    sequence: u64,

    // What the gateway has answered.
    /// Empty until the first challenge.
    cookie: Vec<u8>,
    /// Whether the lease is an idle one, and no request was sent since.
    pub(crate) has_idle_lease: bool,
    /// Whether the gateway has the certificates, so that requests leave them out.
    gateway_has_chain: bool,
    /// Unicast address of the gateway that has answered last, if it names one.
    gateway: Option<Ipv4Addr>,
    /// The group's IPv6 address.
    ipv6: Option<Ipv6Addr>,
    failed_checks: Option<FailedChecks>,

    // What each request tells the gateway. The setters explain these.
    draining: bool,
    stopping: bool,
    is_at_several_gateways: bool,
    close_on_failure: Option<bool>,
    check: Option<Vec<u8>>,
    /// Whether this is the membership at a former gateway.
    has_moved: bool,
    /// If the server asks for idle leases, the number of other gateways at which it joins.
    pub(crate) other_gateways_if_idle: Option<u32>,
}

impl MemberCore {
    /// A server that has not sent a request yet.
    pub fn new(config: MemberConfig, credentials: Credentials) -> Self {
        Self {
            config,
            credentials,
            attempts: Attempts::default(),
            last_answered: None,
            repetitions: Attempts::default(),
            has_idle_lease: false,
            other_gateways_if_idle: None,
            gateway_has_chain: false,
            sequence: 0,
            cookie: Vec::new(),
            draining: false,
            stopping: false,
            is_leaving: false,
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
        self.request(unix, nonce, if leaves { RequestKind::Leave } else { RequestKind::Join })
    }

    /// The same for direct server return (DSR): the server has the group's address and sends the request from it.
    pub fn ask_direct(&mut self, unix: Duration, nonce: u64) -> Vec<u8> {
        self.request(unix, nonce, RequestKind::Direct)
    }

    /// The request of a server whose direct requests get no answer.
    pub(crate) fn ask_standby(&mut self, unix: Duration, nonce: u64) -> Vec<u8> {
        self.request(unix, nonce, RequestKind::Standby)
    }

    /// Announces the end of the renewals, from the next request on. The server gets no new flows, and keeps its flows
    /// for long enough to join again.
    pub fn set_stopping(&mut self) {
        self.stopping = true;
        self.attempts.clear();
    }

    /// Sets whether the server's flows move to other members while its checks fail. `None`: those of UDP do.
    pub fn set_close_on_failure(&mut self, close: Option<bool>) {
        self.close_on_failure = close;
    }

    /// Says that the server is a member at other gateways with the same addresses, too.
    pub(crate) fn set_at_several_gateways(&mut self, is_at_several: bool) {
        self.is_at_several_gateways = is_at_several;
    }

    /// Uses renewed credentials from the next request on.
    pub fn renew(&mut self, credentials: Credentials) {
        self.credentials = credentials;
        self.gateway_has_chain = false;
        // An answer to an earlier request must not pass for a sign that the gateway has the new chain.
        self.attempts.clear();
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
        let new = Self::new(self.config, self.credentials.clone());
        Self { has_moved: true, check: self.check.clone(), sequence: self.sequence, ..new }
    }

    /// Why the gateway's checks fail according to its last answer.
    #[doc(hidden)]
    pub fn failed_checks(&self) -> Option<FailedChecks> {
        self.failed_checks
    }

    /// Records a request, and returns its datagram.
    fn request(&mut self, unix: Duration, nonce: u64, kind: RequestKind) -> Vec<u8> {
        // An answer to a join must not pass for one to a leave, or the other way round.
        let leaves = kind == RequestKind::Leave;
        if self.is_leaving != leaves {
            self.attempts.clear();
        }
        self.is_leaving = leaves;
        self.attempts.add(unix, nonce, kind);
        self.has_idle_lease = false;

        // The sequence number follows the clock, so that it also rises across restarts.
        let micros = u64::try_from(unix.as_micros()).unwrap_or(u64::MAX);
        self.sequence = micros.max(self.sequence + 1);

        let join = self.sign(self.encode_body(kind));
        // Never fails: credentials that are too long are refused at loading.
        let message = control::encode(nonce, Kind::Join(join)).unwrap_or_default();
        let shim = Shim::of_no_protocol(ShimKind::Control);
        Datagram { shim, origin: None, payload: &message }.to_vec()
    }

    /// The part of a request that is signed.
    fn encode_body(&self, kind: RequestKind) -> Vec<u8> {
        let MemberConfig { group, transport, member, weight, backup } = self.config;
        let standby = kind == RequestKind::Standby;
        let join = JoinBody {
            group,
            transport,
            member,
            weight,
            // Other members get the clients until direct return works.
            backup: backup || standby,
            leaves: kind == RequestKind::Leave,
            sequence: self.sequence,
            cookie: self.cookie.clone(),
            direct: kind == RequestKind::Direct,
        };

        let mut body = MemberBody::new(join);
        body.draining = self.draining;
        body.stopping = self.stopping;
        body.standby = standby;
        body.moved = self.has_moved;
        body.at_several_gateways = self.is_at_several_gateways;
        body.idle_beside = self.other_gateways_if_idle;
        body.close_on_failure = self.close_on_failure;
        body.check.clone_from(&self.check);
        body.encode()
    }

    fn sign(&self, body: Vec<u8>) -> Join {
        // The first request is unsigned, because the source address is not confirmed yet.
        if self.cookie.is_empty() {
            return Join { body, ..Join::default() };
        }

        let signature = self.credentials.key.sign(&Domain::Join.signed_bytes(&body)).to_bytes().to_vec();
        let chain = if self.gateway_has_chain { Vec::new() } else { self.credentials.chain.clone() };
        Join { body, chain, signature }
    }

    /// Handles the payload of a datagram from the registration address. `None` unless it answers one of the requests
    /// since the last answer, or shortens an idle lease.
    pub fn answer(&mut self, payload: &[u8]) -> Option<Answer> {
        let Ok((Shim { kind: ShimKind::Control, .. }, message)) = Shim::parse(payload) else { return None };
        let (nonce, kind) = control::decode(message).ok()?;

        let is_usual_lease = matches!(kind, Kind::Joined(Joined { is_idle: false, .. }));
        let shortens_lease = self.has_idle_lease && is_usual_lease && self.is_of_answered_request(nonce);
        if !shortens_lease {
            self.last_answered = Some(self.attempts.take(nonce)?);
            // The later requests have the cookie that this answer may replace, so their answers do not count.
            self.repetitions = std::mem::take(&mut self.attempts);
        }

        match kind {
            Kind::Challenge(challenge) => {
                self.cookie = challenge.cookie;
                self.gateway_has_chain = false;
                Some(Answer::Again)
            }
            Kind::Joined(joined) => {
                self.on_joined(&joined);
                Some(Answer::Joined(Duration::from_millis(joined.lease_ms.into())))
            }
            Kind::Refused(refused) => Some(self.on_refused(&refused)),
            _ => None,
        }
    }

    fn is_of_answered_request(&self, nonce: u64) -> bool {
        self.last_answered.is_some_and(|request| request.nonce == nonce) || self.repetitions.contains(nonce)
    }

    fn on_refused(&mut self, refused: &Refused) -> Answer {
        self.gateway_has_chain = false;

        // The gateway has seen a higher sequence number, because this host's clock was set back. Continuing at its
        // number is safe, because a request can only be replayed while its cookie is valid.
        if let Some(next) = next_sequence(refused) {
            self.sequence = self.sequence.max(next - 1);
            return Answer::Again;
        }

        let is_temporary = matches!(
            refused.code(),
            RefusalCode::Busy | RefusalCode::ClusterUnavailable | RefusalCode::Limit | RefusalCode::Replayed
        );
        Answer::Refused { why: refusal_text(refused), passes: is_temporary }
    }

    fn on_joined(&mut self, joined: &Joined) {
        // A field that the gateway has left out is 0.
        self.ipv6 = match joined.ipv6_high {
            0 => None,
            high => Some(twin::from_halves([high, joined.ipv6_low])),
        };
        self.gateway = match joined.gateway_address {
            0 => None,
            address => Some(address.into()),
        };
        self.failed_checks = FailedChecks::from_fields(joined.failed_checks_from, joined.checks_refused);
        self.has_idle_lease = joined.is_idle;

        // Gateways of earlier releases send no cookie here, and need the chain in each request.
        self.gateway_has_chain = joined.cookie_high != 0 || joined.cookie_low != 0;
        if self.gateway_has_chain {
            self.cookie = [joined.cookie_high.to_be_bytes(), joined.cookie_low.to_be_bytes()].concat();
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

    const NOW: Duration = Duration::from_secs(1_700_000_000);
    const WITH_COOKIE: Joined = Joined {
        lease_ms: 3_000,
        gateway: 1,
        failed_checks_from: 0,
        checks_refused: false,
        gateway_address: 0,
        ipv6_high: 0,
        ipv6_low: 0,
        cookie_high: 1,
        cookie_low: 2,
        is_idle: false,
    };

    fn server() -> MemberCore {
        let member = "203.0.113.7:8080".parse().unwrap();
        let config =
            MemberConfig { group: "198.51.100.20:80".parse().unwrap(), transport: 6, member, weight: 1, backup: false };
        MemberCore::new(config, Credentials { key: SigningKey::from_bytes(&[7; 32]), chain: vec![vec![1; 300]] })
    }

    #[test]
    fn a_late_answer_to_an_earlier_request_counts_unless_the_server_leaves_meanwhile() {
        for leaves in [false, true] {
            let mut core = server();
            core.ask(NOW, 1, false);
            core.ask(NOW, 2, leaves);
            assert_eq!(answered(&mut core, 1, Kind::Joined(WITH_COOKIE)).is_none(), leaves);
        }
    }

    #[test]
    fn the_chain_is_sent_once_and_again_after_a_challenge() {
        let mut core = server();
        core.ask(NOW, 1, false);
        answered(&mut core, 1, Kind::Joined(WITH_COOKIE));

        let (_, renewal) = said(&core.ask(NOW, 2, false));
        assert!(renewal.chain.is_empty() && !renewal.signature.is_empty());
        assert_eq!(JoinBody::decode(&renewal.body).unwrap().cookie, (1_u128 << 64 | 2).to_be_bytes());

        answered(&mut core, 2, Kind::Challenge(Challenge { cookie: vec![9; 16] }));
        assert_eq!(said(&core.ask(NOW, 3, false)).1.chain.len(), 1);
    }

    #[test]
    fn a_second_answer_shortens_an_idle_lease_once_and_never_extends_it() {
        let idle = Kind::Joined(Joined { lease_ms: 45_000, is_idle: true, ..WITH_COOKIE });
        let mut core = server();
        core.ask(NOW, 1, false);
        assert!(answered(&mut core, 1, idle.clone()).is_some());

        assert_eq!(answered(&mut core, 1, idle), None);
        assert_eq!(answered(&mut core, 2, Kind::Joined(WITH_COOKIE)), None);
        assert_eq!(answered(&mut core, 1, Kind::Joined(WITH_COOKIE)), Some(Answer::Joined(Duration::from_secs(3))));
        assert_eq!(answered(&mut core, 1, Kind::Joined(WITH_COOKIE)), None);
    }

    #[test]
    fn on_a_slow_line_an_idle_lease_is_shortened_with_the_nonce_of_a_repetition() {
        let idle = Kind::Joined(Joined { lease_ms: 45_000, is_idle: true, ..WITH_COOKIE });
        let mut core = server();
        core.ask(NOW, 1, false);
        core.ask(NOW, 2, false);
        assert!(answered(&mut core, 1, idle.clone()).is_some());
        assert_eq!(answered(&mut core, 2, idle), None);

        assert_eq!(answered(&mut core, 2, Kind::Joined(WITH_COOKIE)), Some(Answer::Joined(Duration::from_secs(3))));
    }

    fn stale(next_sequence: u64) -> Kind {
        Kind::Refused(Refused { code: RefusalCode::ClockSkew.into(), next_sequence, ..Refused::default() })
    }

    fn sequence_of(payload: &[u8]) -> u64 {
        JoinBody::decode(&said(payload).1.body).unwrap().sequence
    }

    #[test]
    fn after_its_clock_was_set_back_it_continues_at_the_gateways_number() {
        let mut core = server();
        let next = sequence_of(&core.ask(NOW, 1, false)) + 3_600_000_000;
        assert_eq!(answered(&mut core, 1, stale(next)), Some(Answer::Again));
        assert_eq!(sequence_of(&core.ask(NOW, 2, false)), next);
        assert_eq!(sequence_of(&core.ask(NOW, 3, false)), next + 1);
    }

    #[test]
    fn a_number_that_leaves_no_room_is_not_taken() {
        let mut core = server();
        let first = sequence_of(&core.ask(NOW, 1, false));
        assert!(matches!(answered(&mut core, 1, stale(u64::MAX)), Some(Answer::Refused { .. })));
        assert_eq!(sequence_of(&core.ask(NOW, 2, false)), first + 1);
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
        let refused = Refused { code: RefusalCode::Busy.into(), text: "later".into(), ..Refused::default() };
        let busy = Answer::Refused { why: "later".into(), passes: true };
        assert_eq!(answered(&mut core, 8, Kind::Refused(refused)), Some(busy));
    }
}
