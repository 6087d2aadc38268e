//! Time stamps of an answered probe.
//!
//! A probe goes from this gateway's switch, the *origin*, to another gateway's, which *reflects* it. Both stamp it, so
//! the round trip has none of the controllers' delays. Each difference is between stamps of the same switch, so the
//! clocks need not agree.

use std::time::Duration;

use super::ProbeError;

/// Maximum plausible round trip. A higher one means that a clock jumped or the reply was forged.
pub const MAX_RTT: Duration = Duration::from_secs(10);
/// The time stamps have 48 bits and wrap.
pub(crate) const STAMP_MASK: u64 = (1 << 48) - 1;

/// The four time stamps of an answered probe, in µs, 48 bits each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamps {
    /// The request left the origin switch.
    pub out: u64,
    /// The request entered the reflecting switch.
    pub reflect_in: u64,
    /// The reply left the reflecting switch.
    pub reflect_out: u64,
    /// The reply entered the origin switch.
    pub back: u64,
}

impl Stamps {
    /// The time from `out` to `back`, less the time that the probe spent in the reflecting switch.
    pub fn round_trip(&self) -> Result<Duration, ProbeError> {
        let total = self.back.wrapping_sub(self.out) & STAMP_MASK;
        let held = self.reflect_out.wrapping_sub(self.reflect_in) & STAMP_MASK;
        let limit = MAX_RTT.as_micros() as u64;
        match total.checked_sub(held) {
            Some(rtt) if rtt <= limit => Ok(Duration::from_micros(rtt)),
            _ => Err(ProbeError::Impossible { total, held }),
        }
    }
}

/// Unit of a switch's 48-bit clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockUnit {
    /// BMv2 and the embedded switch.
    Micros,
    /// Tofino.
    Nanos,
}

impl ClockUnit {
    /// Converts ticks to µs.
    pub fn micros(self, ticks: u64) -> u64 {
        match self {
            Self::Micros => ticks,
            Self::Nanos => ticks / 1000,
        }
    }

    /// Converts the stamps of this gateway's switch to µs. Those of the reflecting switch need no conversion: they are
    /// in µs already, or both 0 if that switch is a Tofino.
    pub fn stamps(self, stamps: Stamps) -> Stamps {
        match self {
            Self::Micros => stamps,
            // Convert the difference, because the clock may have wrapped in between.
            Self::Nanos => {
                Stamps { out: 0, back: self.micros(stamps.back.wrapping_sub(stamps.out) & STAMP_MASK), ..stamps }
            }
        }
    }
}
