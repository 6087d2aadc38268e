//! A host's side of an *access LAN*: an Ethernet LAN on which a gateway offers links to virtual networks. The client,
//! the protocol router and `dmux endpoint` all use it. The protocol is that of "Network Access in a Diversified
//! Internet", §§3.2 and 3.3, and its messages are in `proto/dmux/control/v1/metalink.proto`.
//!
//! | term | meaning |
//! | --- | --- |
//! | endpoint | a host on the access LAN |
//! | gateway | a *switch*, which forwards frames, and its *controller*, which answers requests |
//! | metanet | a virtual network with a protocol of its own; its packets are *metaframes* |
//! | metalink | a link with a reserved rate between an endpoint and a metanet, held by a lease |
//! | lease | *long-term*, or *short-term*: one that is no longer renewed when a long-term one needs the capacity |
//! | MLI | the number that names a metalink in a frame's *substrate header*; requests use the *control MLI* |
//! | attachment | the gateway's record of an endpoint, which requests for metalinks need |
//! | claim | a request for a new metalink; its message is `Connect` |
//! | provider | the organisation that runs a metanet; several may offer the same protocol |
//! | connection | the endpoint's state for one metanet, with or without a metalink |
//!
//! ```text
//!                    endpoint         gateway
//!  to attach:        Discover ──────▶ Offer
//!                    Attach ────────▶ Attached, or Refused
//!  for each metanet: Connect ───────▶ Connected; after Pending or Refused, it is tried again later
//!                    Renew ─────────▶ Connected, with a new lease
//!                    Release ───────▶ Released
//! ```
//!
//! Every request is repeated until it is answered, so a lost frame costs one repetition. If requests on the control MLI
//! stay unanswered, the gateway has dropped the attachment (after a restart of its controller, for example): the
//! endpoint attaches again and repeats them. Metalinks are independent of the attachment: they carry metaframes until
//! the lease ends, and longer while no controller is there to end it.
//!
//! | subject | modules |
//! | --- | --- |
//! | the protocol without IO: [`EndpointCore`] | `core`, `connection`, `request`, `claim_numbers`, `frames` |
//! | the core with its port and its clock: [`Lan`] | `lan`, `answer_timeout`, `problem`, `boot_clock` |
//! | sending and receiving frames | `port`, [`interface`] |
//! | keeping to a metalink's rate | [`queue`], `shaper` |
//! | metanets without leases | [`multipoint`] |
//!
//! This crate is not for direct use: depend on `dmux-host`.

mod answer_timeout;
mod boot_clock;
mod claim_numbers;
mod connection;
mod core;
mod frames;
pub mod interface;
mod lan;
pub mod multipoint;
mod port;
mod problem;
pub mod queue;
mod request;
mod shaper;

use std::fmt;
use std::time::Duration;

use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Lease, MetanetId, Offer};
use dmux_wire::{GatewayId, MacAddr, ProviderId};

pub use self::core::EndpointCore;
pub use self::lan::{Checks, Lan, WakeReason};
pub use self::port::AccessPort;
pub use self::problem::MetalinkProblem;
pub use self::shaper::Shaper;
pub use dmux_host_base::retry_policy::RetryPolicy;
pub use dmux_wire::Now;

/// Maximum number of metanets that an endpoint connects to.
pub const MAX_CONNECTIONS: usize = 64;

/// Formats a metanet as the configuration does: `PROTOCOL:PROVIDER`, or only the protocol if any provider will do.
pub fn shown(metanet: MetanetId) -> String {
    match metanet.provider {
        ProviderId::ANY => metanet.protocol.to_string(),
        provider => format!("{}:{provider}", metanet.protocol),
    }
}

/// A metalink that the endpoint requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetalinkRequest {
    pub metanet: MetanetId,
    /// Rate in each direction, bit/s; at least 1.
    pub rate: u64,
    /// Short-term or long-term.
    pub lease: Lease,
}

/// Configuration of an endpoint.
#[derive(Debug, Clone)]
pub struct EndpointConfig {
    /// Its MAC address on the access LAN.
    pub mac: MacAddr,
    /// One request for each metanet. Those beyond [`MAX_CONNECTIONS`] are ignored.
    pub wanted: Vec<MetalinkRequest>,
    /// Retry intervals and timeouts.
    pub timers: RetryPolicy,
}

/// An output of the core.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send this frame.
    Send(Vec<u8>),
    /// Report this event to the user of the endpoint.
    Tell(Event),
}

/// An active metalink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveMetalink {
    /// The metanet that it connects to.
    pub metanet: MetanetId,
    /// MLI at the gateway.
    pub mli: u32,
    /// Rate limit in each direction, bit/s.
    pub rate: u64,
    /// Short-term or long-term.
    pub lease: Lease,
    /// End of the lease, on the clock of [`Now::mono`]; never later than the gateway's, as long as its controller
    /// answers.
    pub until: Duration,
    /// The lease is not renewed any more, because it yields to a long-term claim.
    pub yields: bool,
}

/// Reason for the end of a metalink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndReason {
    /// The lease expired before a renewal was answered.
    LeaseEnded,
    /// The gateway has no such metalink: it was revoked.
    Revoked,
    /// The endpoint moved to another gateway or port, or has another MAC address.
    Moved,
    /// The endpoint released it.
    Released,
}

impl fmt::Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LeaseEnded => "its lease ended",
            Self::Revoked => "it was revoked",
            Self::Moved => "the endpoint is at another gateway or port, or has another MAC address",
            Self::Released => "it was released",
        })
    }
}

/// Events of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A gateway answered the discovery.
    Found(Offer),
    /// The gateway has accepted the attachment.
    Attached { gateway: GatewayId },
    /// A metalink is active: the switch forwards its metaframes.
    Connected(ActiveMetalink),
    /// The rate or lease of a metalink changed, or it yields.
    Adjusted(ActiveMetalink),
    /// The lease of a metalink was renewed.
    Renewed(ActiveMetalink),
    /// A metalink ended.
    Gone { held: ActiveMetalink, why: EndReason },
    /// The metanet owner has not decided yet.
    Pending {
        metanet: MetanetId,
        /// Pause before the next request.
        retry_after: Duration,
    },
    /// A request was refused.
    Refused {
        /// Metanet of the requested metalink; `None` for an attachment.
        metanet: Option<MetanetId>,
        /// Reason, for programs.
        code: RefusalCode,
        /// Reason, for people. Received from the network, but printable.
        text: String,
        /// The highest rate that would be granted, bit/s, if the requested rate was too high.
        fits: Option<u64>,
        /// Pause before the next request.
        retry_after: Duration,
    },
    /// The gateway requires a certificate, and the endpoint has none.
    NoCertificate,
    /// The gateway does not answer or has dropped the attachment: the endpoint runs discovery again.
    Lost,
}

/// Reason why a metaframe cannot be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotSent {
    /// There is no active metalink.
    NoMetalink,
    /// The metaframe exceeds the gateway's MTU.
    TooLong {
        /// The gateway's MTU, bytes.
        mtu: usize,
    },
}

#[cfg(test)]
mod tests;
