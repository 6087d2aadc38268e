//! Limits for the registrar's signature verifications, which are its costliest work. The handlers of requests ask here
//! before they verify. All limits are per second.
//!
//! | sender | limit |
//! | --- | --- |
//! | a proven source that registers, or whose router has no live session here | [`VERIFICATIONS_PER_SOURCE`], and [`VERIFICATIONS_PER_SECOND`] in total |
//! | a live router, with a cookie | [`VERIFICATIONS_PER_SOURCE`] |
//! | a live router, source unproven | none while its signatures verify; after a failure its keepalives need a cookie for [`SUSPICION`] |
//! | all live routers | while failures exceed [`FORGERIES_PER_SECOND`], all keepalives need a cookie |
//!
//! A source is *proven* if its message has a valid cookie. A router is *live* if this gateway has received a message of
//! its session. A *cookie* is a token that the gateway sends to a source address. A sender that repeats it shows that
//! it receives at that address.
//!
//! So a flood of registrations does not delay the keepalives of live routers. A flood of forged keepalives costs the
//! named router one round trip, because an attacker who forges a source address does not receive the cookie.

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_mechanisms::{RateLimiter, SourceLimiter};

/// Signature verifications per second for sources that are not live routers. Further requests are refused as busy.
pub const VERIFICATIONS_PER_SECOND: u32 = 4_000;
/// Signature verifications per second for one source: enough for sixteen registrations with their chains.
pub const VERIFICATIONS_PER_SOURCE: u32 = 64;
/// Failed verifications per second in the names of live routers, without a cookie.
pub const FORGERIES_PER_SECOND: u32 = 500;
/// Time for which a router's messages need a cookie after an invalid signature. `sessions.rs` keeps that time.
pub const SUSPICION: Duration = Duration::from_secs(10);

/// Recent verifications and failures, and the total.
#[derive(Debug)]
pub(crate) struct SignatureQuota {
    verifications: SourceLimiter<SocketAddrV4>,
    forgeries: RateLimiter,
    total: u64,
}

impl Default for SignatureQuota {
    fn default() -> Self {
        Self {
            verifications: SourceLimiter::new(VERIFICATIONS_PER_SOURCE, VERIFICATIONS_PER_SECOND),
            forgeries: RateLimiter::default(),
            total: 0,
        }
    }
}

impl SignatureQuota {
    /// Whether a source that is not a live router may have `cost` signatures verified. Counts them if so.
    pub(crate) fn admit(&mut self, now: Duration, source: SocketAddrV4, cost: u32) -> bool {
        let admitted = self.verifications.admit(now, source, cost);
        if admitted {
            self.add_to_total(cost);
        }
        admitted
    }

    /// Whether one signature of a known sender with a cookie may be verified: a live router, or a group's member that
    /// renews its lease. Counts it if so.
    ///
    /// Only the source's own limit applies, the same one as in `admit`. It is needed because an eavesdropper can replay
    /// such messages. Without the limit for all sources, a flood of registrations cannot lock known senders out.
    pub(crate) fn admit_per_source(&mut self, now: Duration, source: SocketAddrV4) -> bool {
        let admitted = self.verifications.admit_source(now, source, 1);
        if admitted {
            self.add_to_total(1);
        }
        admitted
    }

    /// Adds `cost` verifications to the statistics. This uses up no limit.
    pub(crate) fn add_to_total(&mut self, cost: u32) {
        self.total = self.total.saturating_add(cost.into());
    }

    /// Counts an invalid signature on a message with a live router's address.
    pub(crate) fn record_forgery(&mut self, now: Duration) {
        // Only the charge matters here: `has_few_forgeries` acts on it.
        self.forgeries.admits_one(now, FORGERIES_PER_SECOND);
    }

    /// Whether live routers' signatures may be verified without a cookie.
    pub(crate) fn has_few_forgeries(&self, now: Duration) -> bool {
        self.forgeries.has_room(now, FORGERIES_PER_SECOND)
    }

    /// Verifications since the start.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }
}

/// The verifications that a request with this chain costs: one for each certificate, and one for the request.
pub(super) fn signatures_in(chain: &[Vec<u8>]) -> u32 {
    u32::try_from(chain.len()).unwrap_or(u32::MAX).saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn source(n: u32) -> SocketAddrV4 {
        SocketAddrV4::new(Ipv4Addr::from(0x0a00_0000 + n), 1)
    }

    #[test]
    fn verifications_are_limited_per_source_and_in_total() {
        let mut work = SignatureQuota::default();
        let at = Duration::from_millis;
        let admitted = (0..100).filter(|_| work.admit(at(5_000), source(0), 4)).count();
        assert_eq!(admitted as u32, VERIFICATIONS_PER_SOURCE / 4);
        let others = (1..10_000).filter(|&n| work.admit(at(5_000), source(n), 1)).count();
        assert_eq!(others as u32, VERIFICATIONS_PER_SECOND - VERIFICATIONS_PER_SOURCE);
        assert!(work.admit(at(6_000), source(0), 4), "another second");
        assert_eq!(work.total(), u64::from(VERIFICATIONS_PER_SECOND) + 4);
    }

    #[test]
    fn too_many_failed_verifications_require_cookies() {
        let mut work = SignatureQuota::default();
        let at = Duration::from_millis;
        for _ in 0..FORGERIES_PER_SECOND {
            assert!(work.has_few_forgeries(at(1_000)));
            work.record_forgery(at(1_000));
        }
        assert!(!work.has_few_forgeries(at(1_001)));
        assert!(work.has_few_forgeries(at(1_002)));
    }
}
