//! Probe loss: smoothing, and its effect on distances.
//!
//! The prober keeps a [`Loss`] for each other gateway. Gateways are ranked by [`distance_us`], so a lossy path counts
//! as a longer one.

/// Loss in thousandths that is ignored: one lost probe of the last twenty is not significant, and must not move
/// clients.
pub const LOSS_FORGIVEN_PERMILLE: u16 = 50;
/// Cost of a lost packet in µs: the minimum retransmission timeout of current stacks (RFC 6298 requires 1 s, but stacks
/// use 200 ms).
pub const LOSS_COST_US: u64 = 200_000;
/// Maximum loss considered, in thousandths.
const WORST_PERMILLE: u64 = 900;
/// Weight of the newest probe in the smoothed loss: 1/64.
const SMOOTHING: u32 = 64;
/// Fixed-point scale of the smoothed ratio, so that one thousandth survives the division.
const PARTS: u32 = 1 << 20;

/// The smoothed loss ratio.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Loss {
    /// The ratio times [`PARTS`].
    parts: u32,
}

impl Loss {
    /// Adds the outcome of one probe to the moving average.
    pub(super) fn add(&mut self, lost: bool) {
        let target = if lost { PARTS } else { 0 };
        self.parts = self.parts - self.parts / SMOOTHING + target / SMOOTHING;
    }

    /// The ratio in thousandths.
    pub(super) fn permille(self) -> u16 {
        let permille = u64::from(self.parts) * 1000 / u64::from(PARTS);
        u16::try_from(permille).unwrap_or(1000).min(1000)
    }
}

/// The distance for ranking a path with this round trip and loss, in µs: the round trip, plus the expected time for
/// retransmissions, `p / (1 − p)` times [`LOSS_COST_US`], where `p` is the loss above [`LOSS_FORGIVEN_PERMILLE`]. A
/// loss of a tenth adds about 10 ms, a third about 80 ms.
pub fn distance_us(rtt_us: u32, loss_permille: u16) -> u64 {
    let lost = u64::from(loss_permille.saturating_sub(LOSS_FORGIVEN_PERMILLE)).min(WORST_PERMILLE);
    u64::from(rtt_us) + LOSS_COST_US * lost / (1000 - lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_above_the_tolerance_increases_the_distance() {
        let mut loss = Loss::default();
        loss.add(true);
        assert_eq!(loss.permille(), 15);
        assert_eq!(distance_us(10_000, loss.permille()), 10_000);
        for n in 0..10_000 {
            loss.add(n % 5 == 0);
        }
        assert!((190..=220).contains(&loss.permille()), "{}", loss.permille());
        let lossy = distance_us(10_000, loss.permille());
        assert!((40_000..60_000).contains(&lossy), "{lossy}");
        for _ in 0..1000 {
            loss.add(false);
        }
        assert_eq!(loss.permille(), 0);
    }

    #[test]
    fn even_a_path_that_loses_all_has_a_distance() {
        assert_eq!(distance_us(0, u16::MAX), 1_800_000);
        assert!(distance_us(u32::MAX, 1000) > u64::from(u32::MAX));
    }
}
