//! Registration of IPvN routers by datagram (IPdmux §III-A). Such a router serves another network protocol than IPv4.
//! It registers, and then sends keepalives, so that gateways forward the clients of its protocol to it.
//!
//! [`Registrar`] is pure: it takes the time, a view of the replicated state and a datagram, and returns [`Effect`]s
//! that the caller performs. It owns the state that is not replicated: when each router's last message arrived.
//!
//! ```text
//!            datagram                                   Effect::Reply
//!   router ────────────▶ handle ──┬────────────────────────────────────▶ router
//!                                 └─ Effect::Propose(token, Command) ──▶ Raft ── committed(token, reply) ──▶ Effect::Reply
//!            time ─────▶ tick ───── Effect::Propose(Expire), Effect::Liveness
//! ```
//!
//! The gateway that receives a router's keepalives *owns* the registration, and has a *session* for it. When anycast
//! routing moves the keepalives, the other gateway *adopts* the router. A router that has missed its expiry time is
//! *silent*. One that changes too often is *suppressed*, as in route flap damping (RFC 2439).
//!
//! The more a datagram has proven, the more work it may cause:
//!
//! | step | proven by | cost until then |
//! | --- | --- | --- |
//! | body readable, source is the router's address | nothing | parsing; an answer no longer than the request |
//! | source address | cookie (stateless) | one HMAC |
//! | identity | X.509 chain, signature | three Ed25519 verifications; after a failure none for [`REFUSAL_INTERVAL`] |
//! | freshness | sequence number above the last | one proposal, of at most [`MAX_IN_FLIGHT`] |
//!
//! A gateway that has no live session for a router (after a restart, or when anycast moved the router's path) requires
//! a cookie for the first keepalive too. The sequence numbers of keepalives are not replicated, so an old keepalive
//! could be replayed there.
//!
//! `registrar` dispatches the messages to `register`, `requests`, `members`, `peer_lists` and `metalink_rates`.
//! `outcomes` and `expiry` handle the cluster's replies and the deadlines.
//!
//! Certificates: see [`chain`]. Limits for signature verifications: see [`signature_quota`].
//!
//! Life of a registration when its router or gateway changes:
//!
//! | event | outcome |
//! | --- | --- |
//! | the gateway restarts (its cookies become invalid) | its registrations get a full expiry time; the first keepalive of each is answered with a challenge and counts when it is repeated with the cookie; nothing is written |
//! | another gateway receives the keepalives (anycast moved; the owner died) | a challenge, then `Adopt`: the registration keeps its index and attributes; the previous owner drops its session and cannot expire the router |
//! | anycast routing flaps | after a move the registration stays for [`MOVE_HOLD_INTERVALS`](crate::model::MOVE_HOLD_INTERVALS) keepalive intervals: another gateway that receives the keepalives answers busy. It adopts the router earlier only if the owner does not answer, or if two successive keepalives arrive, which counts as a change (RFC 2439); a suppressed router is not moved even then |
//! | a recorded keepalive is replayed to another gateway | a challenge; the registration stays where it is |
//! | the router restarts, same certificate and attributes | accepted by the owner at once, because the sequence number is a clock and so is higher; nothing is written. An expiry records the highest number received, so no replay registers the router again |
//! | the router restarts with its clock set back | refused with the number from which it may continue, so it registers again at once. The last number never goes back, so nothing becomes replayable. The same holds for a member |
//! | the router registers with its clock more than [`MAX_CLOCK_LEAD`] ahead | refused, and the number is not recorded: it registers within a second after its clock is corrected |
//! | the gateway's clock is set back | its routers stay; a new one is accepted if its clock agrees with that of the router that sent the latest message |
//! | new attributes, certificate or key at the same address | replaces the old registration (a change in RFC 2439's terms); keepalives under the old key are refused |
//! | two routers claim one address, both certified | the latest registration holds; the other router is refused (bad signature) and registers again; each replacement is a change, so the address is soon suppressed |
//! | an uncertified router claims the address | refused; the registered router is not affected |
//! | the gateway's switch is unreachable, or its controller stalls | no router falls silent, because the clock of silence stands still (see `reception_clock`) |
//! | the outage ends, and a router is still silent | it keeps its clients for the longest pause between its retries, unless another router can take them (see `grace`) |
//! | the router goes silent | removed from this gateway's plan at once, with or without a quorum; `Expire` is proposed until it is committed |
//! | an operator drains or undrains a gateway | moves and expiries of its routers cost no penalty (see `gateway_drains`) |
//! | the cluster cannot record a registration or an adoption | the caller applies it provisionally, and reports it as committed (see `provisional`) |
//! | the router flaps | each end of a registration is a flap; a suppressed router that is not registered is refused as dampened until reuse, unless it would be the only router of its destination (see [`model`](crate::model)) |
//! | a suppressed, registered router changes its attributes | accepted; its keepalives continue, and the change is proposed at reuse, but the begin of draining at once (see `changes`) |
//! | a key of its chain is revoked | the same command removes the registration on all gateways; the next keepalive and each registration are refused as revoked |
//! | the gateway is dead and no other one adopts the router | the registration stays, suspect, until the gateway is back (full expiry time, then expiry) |
//! | anycast moves the router to a peer with the same prefix | refused there as not registered; it registers as a guest, and the peer's export replaces the registration here (see `exports`) |
//! | the controllers lose their state (wiped) | keepalives are refused as not registered; the router registers again by itself |

mod authentication;
mod authorities;
mod changes;
mod checks;
pub(crate) mod diagnosis;
mod expiry;
mod exports;
mod foreign_keepalives;
mod gateway_drains;
mod grace;
mod members;
mod metalink_rates;
mod outcomes;
mod peer_lists;
mod pending;
mod reception_clock;
mod refusal;
mod register;
mod registrar;
mod replies;
mod requests;
mod rtts;
mod sessions;
pub mod signature_quota;
mod signatures;
mod silence_history;
mod view;

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_wire::control::{ControlError, Kind};
use thiserror::Error;

use crate::model::{Command, Registration, RegistrationKey};

pub use crate::admission::{
    AdmissionConfig as RegistrarConfig, Authorities, AuthorityError, ChainError, PROPOSAL_DEADLINE, ProposalFailed,
    RETRY_AFTER, Token, chain,
};
pub use dmux_wire::Now;
pub use grace::MAX_ROUTER_PAUSE;
pub use members::MemberRequest;
pub use reception_clock::LISTEN_EVERY;
pub use refusal::{MAX_LOG_LINES, MAX_REFUSED_SOURCES, REFUSAL_INTERVAL, REMIND_EVERY};
pub use registrar::Registrar;
pub(crate) use signatures::is_signed;
pub use view::RegistrationView;

#[doc(hidden)]
pub use crate::compat::registration::*;

/// Maximum pending proposals. Further requests are refused as busy.
pub const MAX_IN_FLIGHT: usize = 256;
/// Maximum time for a committed command to reach the local copy of the replicated state.
pub const APPLY_GRACE: Duration = Duration::from_secs(10);
/// Pause before an expiry that was not committed is proposed again.
pub const EXPIRE_RETRY: Duration = Duration::from_secs(1);
/// Maximum lead of a router's clock over this gateway's.
pub const MAX_CLOCK_LEAD: Duration = Duration::from_secs(300);
/// The shortest keepalive interval that a router may request.
pub const MIN_KEEPALIVE: Duration = Duration::from_millis(100);

/// Identifies a call of the operator API, to match its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Severity of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Info,
    /// A problem that needs the operator's attention.
    Warn,
}

/// An action for the caller to perform, in the order returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send a control message, after a control shim, in a UDP datagram.
    Reply {
        /// The destination address of the request.
        from: SocketAddrV4,
        to: SocketAddrV4,
        /// The message without its shim.
        bytes: Vec<u8>,
    },
    /// Answer a [`call`](Registrar::call).
    Answer {
        call: CallId,
        /// The same message as the reply to a datagram.
        kind: Box<Kind>,
    },
    /// Propose a command to the cluster, and call [`Registrar::committed`] with its outcome.
    Propose {
        /// Identifies the proposal in [`Registrar::committed`].
        token: Token,
        command: Command,
    },
    /// A router fell silent here or sends again: update the plan without waiting for the cluster.
    Liveness {
        key: RegistrationKey,
        /// Whether the router sends again, as opposed to having fallen silent.
        alive: bool,
    },
    /// A server joins an anycast group here, or leaves it. Return the outcome to the registrar.
    Join(MemberRequest),
    /// Write a log line. At most [`MAX_LOG_LINES`] per interval.
    Log { level: Level, text: String },
}

/// Reason why a datagram was dropped without an answer; for counters and tests.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum IgnoredMessage {
    #[error("{0}")]
    Unreadable(#[from] ControlError),
    #[error("a message that only gateways send")]
    NotARequest,
}

/// Describes a registration for a log line.
pub(crate) fn describe(registration: &Registration) -> String {
    format!(
        "{} ({}) of provider {}, protocol {}",
        registration.name, registration.key.router, registration.provider, registration.key.protocol
    )
}

#[cfg(test)]
pub(crate) mod tests;
