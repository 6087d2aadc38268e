//! Refusals of requests from the network.
//!
//! [`Refused`] is what a sender is told: a code, a text, and when or how a retry may succeed. It differs from the
//! [`Refusal`] of the replicated state, which is the cluster's reply to a command; [`Refused::by_cluster`] converts
//! that.

use std::time::Duration;

use dmux_wire::Now;
use dmux_wire::control::RefusalCode;

use super::{ChainError, RETRY_AFTER};
use crate::model::Refusal;

/// Maximum length of a refusal's text, in bytes.
pub(crate) const MAX_TEXT: usize = 400;

/// A refusal, independent of the message format for routers or endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    pub(crate) code: RefusalCode,
    /// The fault and its correction, as text.
    pub(crate) text: String,
    /// The value with which the request would succeed. If capacity is lacking, it is the highest rate that would be
    /// granted, in bit/s. If the request's sequence number is stale, it is the next valid one. Otherwise it is 0.
    pub(crate) fits: u64,
    /// Time after which a retry may succeed; 0 if time alone does not help.
    pub(crate) retry_after: Duration,
}

impl Refused {
    /// A refusal that a mere retry does not change.
    pub fn new(code: RefusalCode, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), fits: 0, retry_after: Duration::ZERO }
    }

    /// A refusal for a temporary reason.
    pub fn retry(code: RefusalCode, text: impl Into<String>) -> Self {
        Self { retry_after: RETRY_AFTER, ..Self::new(code, text) }
    }

    /// The refusal of a request that exceeds a limit of the gateway's load.
    pub fn busy() -> Self {
        Self::retry(RefusalCode::Busy, "the gateway is overloaded; try again later")
    }

    /// The time until a retry, as messages have it.
    pub(crate) fn retry_after_ms(&self) -> u32 {
        u32::try_from(self.retry_after.as_millis()).unwrap_or(u32::MAX)
    }

    /// The refusal of the command that the request led to.
    pub fn by_cluster(now: Now, why: &Refusal) -> Self {
        use Refusal as R;
        use RefusalCode as C;
        let time_until = |at: u64| Duration::from_millis(at.saturating_sub(now.unix_ms()));
        let new = |code| Self::new(code, why.to_string());

        match why {
            R::StaleSequence { have, .. } => Self { fits: have.saturating_add(1), ..new(C::Replayed) },
            R::Revoked(_) => new(C::Revoked),
            R::NoSuchRegistration => new(C::NotRegistered),
            R::BadRegistration(_) | R::BadClaim(_) => new(C::Malformed),
            R::TooManyRegistrations(_) | R::TooManyDestinations(_) | R::TooManyBuckets(_) | R::TooManyMetalinks(_) => {
                new(C::Limit)
            }
            R::NoSuchAccessLink => new(C::NoMetalinks),
            R::NoSuchMetanet => new(C::NoSuchMetanet),
            R::NotAdmitted(_) => new(C::NotAdmitted),
            R::NoRoom { fits, retry_at, .. } | R::NoRoomOnUplink { fits, retry_at } => {
                Self { fits: *fits, retry_after: retry_at.map_or(Duration::ZERO, time_until), ..new(C::NoRoom) }
            }
            // Too many numbers of removed metalinks are in quarantine.
            R::MlisRest { retry_at } => Self { retry_after: time_until(*retry_at), ..new(C::Busy) },
            // This code makes an endpoint give up its metalink at once. After any other, it would use the metalink
            // until its lease ends.
            R::NoSuchMetalink | R::LeaseEnded { .. } | R::NoLongerAdmitted => new(C::NoSuchMetalink),
            R::NotProgrammed(_) => Self { retry_after: RETRY_AFTER, ..new(C::NotProgrammed) },
            // The lease is not renewed, because a long-term claim needs the capacity.
            R::Yields { until: end } => Self { retry_after: time_until(*end), ..new(C::Yields) },
            _ => Self::retry(C::ClusterUnavailable, why.to_string()),
        }
    }
}

impl From<ChainError> for Refused {
    fn from(error: ChainError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// The longest prefix of the text that has at most `limit` bytes and ends at a character boundary.
pub(crate) fn truncate(text: &str, limit: usize) -> &str {
    let mut end = limit.min(text.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
