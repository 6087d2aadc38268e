//! Admission control for requests from the network, shared by the registration of routers
//! ([`registration`](crate::registration)) and the attachment of endpoints ([`attachment`](crate::attachment)). Both
//! receive packets from unauthenticated senders. So the cost that a sender may cause rises with what it has proven, and
//! all state about senders is bounded.
//!
//! | module | content |
//! | --- | --- |
//! | `chain` | verification of certificate chains |
//! | `expiry` | when to warn that a certificate expires |
//! | `pending` | requests that wait for the cluster or the switch |
//! | `refusal` | what a refused sender is told |

pub mod chain;
pub(crate) mod expiry;
mod pending;
mod refusal;

use std::time::Duration;

use dmux_wire::GatewayId;
use thiserror::Error;

pub use chain::{Authorities, AuthorityError, ChainError};
pub(crate) use pending::PendingRequests;
pub use refusal::Refused;
pub(crate) use refusal::{MAX_TEXT, truncate};

/// Timeout of a *proposal*, a command that is submitted to the cluster. The replicated state shows its outcome later.
pub const PROPOSAL_DEADLINE: Duration = Duration::from_secs(30);
/// Retry time in refusals for temporary reasons.
pub const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Stateless cookies of 16 bytes, which a sender repeats to prove its source address. Guessing one takes 2¹²⁷ attempts
/// on average.
pub(crate) type Cookies = dmux_mechanisms::Cookies<16>;

/// Identifier that connects an effect with its outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// The cluster did not answer a proposal. The outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the cluster did not accept the proposal: {0}")]
pub struct ProposalFailed(pub String);

/// Configuration that registration and attachment share.
#[derive(Debug, Clone)]
pub struct AdmissionConfig {
    pub gateway: GatewayId,
    /// The CAs that may issue certificates.
    pub authorities: Authorities,
    /// Random key from which cookies are made, different at each start.
    pub secret: [u8; 32],
}
