//! Rate limits: for the packets that a switch punts to its controller, and for metalinks.
//!
//! To *punt* a packet is to send it to the controller. Each reason for that has its own meter, so that a flood of one
//! kind leaves room for the others. A *metalink* is an endpoint's channel with a promised rate, which a meter enforces.
//! The plan writes these rates to the switch.

use std::time::Duration;

use dmux_wire::PuntReason;
use serde::{Deserialize, Serialize};

/// A token bucket in frames. Committed and peak rate are equal, so a frame is either green or red.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PuntRate {
    /// Sustained rate in frames per second.
    pub per_second: u32,
    /// Maximum burst in frames.
    pub burst: u32,
}

const fn rate(per_second: u32, burst: u32) -> PuntRate {
    PuntRate { per_second, burst }
}

impl PuntRate {
    /// The rate and burst multiplied by `count`.
    pub(crate) fn times(self, count: usize) -> Self {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        rate(self.per_second.saturating_mul(count), self.burst.saturating_mul(count))
    }
}

impl From<PuntRate> for MeterRate {
    fn from(rate: PuntRate) -> Self {
        Self { per_second: rate.per_second.into(), burst: rate.burst.into() }
    }
}

/// The frames by which endpoints discover a gateway. Each access port has its own meter, so that a flood at one port
/// does not affect the others.
pub const DISCOVERY_RATE: PuntRate = rate(200, 100);

/// Echo requests that the switch answers itself. They cause no load on the controller, but with a forged source the
/// switch sends as many replies to the victim.
pub const ECHO_RATE: PuntRate = rate(1_000, 200);

/// Answers of next hops to the controller's ARP requests.
const ARP_REPLY_RATE: PuntRate = rate(1_000, 500);

/// Packets that nothing receives, each answered with a reset or an ICMP error. The sources may be forged.
const UNREACHABLE_RATE: PuntRate = rate(500, 200);

/// Default limits of the reasons that [`DEFAULT_PUNT_RATES`] does not have, because its length is fixed.
pub(crate) const LATER_PUNT_RATES: [(PuntReason, PuntRate); 3] = [
    (PuntReason::Echo, ECHO_RATE),
    (PuntReason::ArpReply, ARP_REPLY_RATE),
    (PuntReason::Unreachable, UNREACHABLE_RATE),
];

/// Default limits of a site, besides `LATER_PUNT_RATES`. Registrations have the highest, because they are the
/// controller's main work. Errors that any sender can cause and whose reply hardly matters (no route, TTL) have low
/// ones.
pub const DEFAULT_PUNT_RATES: [(PuntReason, PuntRate); 9] = [
    (PuntReason::Control, rate(5_000, 1_000)),
    (PuntReason::Arp, rate(200, 50)),
    (PuntReason::ProbeReply, rate(2_000, 500)),
    (PuntReason::TtlExpired, rate(100, 50)),
    (PuntReason::TooBig, rate(200, 100)),
    (PuntReason::NoRoute, rate(20, 20)),
    (PuntReason::Return, rate(200, 100)),
    (PuntReason::Discovery, DISCOVERY_RATE),
    (PuntReason::MetalinkControl, rate(4_000, 1_000)),
];

/// Burst time of a metalink: its burst size is its rate times this, and at least `MIN_BURST`. It covers the time
/// for which a busy machine stalls an endpoint or a software switch. Frames arrive in a burst after a stall.
pub const METALINK_BURST: Duration = Duration::from_millis(50);
/// The smallest burst of a metalink, in bytes: sixteen frames of the usual MTU, with the headers of a router's tunnel.
/// A router on the LAN queues its clients' packets only after the meter, so on a slow metalink TCP's initial window and
/// that queue must pass. Two jumbo frames fit, too.
const MIN_BURST: u64 = 16 * 1_554;
/// Limit, in bytes, of the channel on which an endpoint requests its metalinks: about a dozen messages a second.
pub const CONTROL_RATE: MeterRate = MeterRate { per_second: 16_000, burst: 16_000 };

/// A token bucket of a table entry, in bytes (metalinks) or frames (discovery). Committed and peak rate are equal, so a
/// frame is either green or red.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MeterRate {
    /// Sustained rate.
    pub per_second: u64,
    pub burst: u64,
}

impl MeterRate {
    /// Converts a rate in bit/s. Rounded up to bytes, so less than 8 bit/s above it.
    pub fn of_bits(rate: u64) -> Self {
        let per_second = rate.div_ceil(8);
        let burst = u128::from(per_second) * METALINK_BURST.as_nanos() / 1_000_000_000;
        Self { per_second, burst: u64::try_from(burst).unwrap_or(u64::MAX).max(MIN_BURST) }
    }

    /// The rate in bit/s.
    pub fn bits(&self) -> u64 {
        self.per_second.saturating_mul(8)
    }

    /// Whether this may be a target's rounding of `wanted`. Hardware meters have mantissas of a few bits, and their
    /// bursts are often powers of two.
    pub fn rounds(&self, wanted: &Self) -> bool {
        let deviation = self.per_second.abs_diff(wanted.per_second);
        let bursts = wanted.burst / 2..=wanted.burst.saturating_mul(2);
        deviation <= wanted.per_second / 16 && bursts.contains(&self.burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meter_rates_are_never_below_the_promised_rate() {
        let rate = MeterRate::of_bits(15_000_001);
        assert_eq!(rate, MeterRate { per_second: 1_875_001, burst: 93_750 });
        assert_eq!(MeterRate::of_bits(1), MeterRate { per_second: 1, burst: MIN_BURST });
        let most = MeterRate::of_bits(crate::model::MAX_RATE);
        assert!(i64::try_from(most.burst).is_ok() && most.bits() == crate::model::MAX_RATE);
    }

    #[test]
    fn rounded_rates_are_distinguished_from_wrong_ones() {
        let wanted = MeterRate::of_bits(100_000_000);
        let near = MeterRate { per_second: 12_400_000, burst: 655_360 };
        assert!(near.rounds(&wanted) && wanted.rounds(&wanted));
        for other in [
            MeterRate { per_second: 11_000_000, ..wanted },
            MeterRate { burst: 1_000, ..wanted },
            MeterRate { per_second: 0, ..wanted },
        ] {
            assert!(!other.rounds(&wanted), "{other:?}");
        }
    }
}
