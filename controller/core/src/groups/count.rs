//! [`Count`]: what a gateway tells the others about its members (backend servers) of one anycast group.
//!
//! A gateway sends new flows to the gateways with the best members, in proportion to their number and weight. Regular
//! members rank before backups, and backups before *silent* members: here that means all that should get no new flows,
//! because their lease is overdue, their checks fail, or an operator drains them.
//!
//! [`Count`] is a released type with two fields, so its field `backups` also holds flags and the mean weight:
//!
//! ```text
//!    31        30       29 ........ 17   16 ........................................ 0
//!  │ SILENT │ MOVABLE │ weight code    │ number of backups, or with SILENT of silent ones │
//! ```
//!
//! A count has either live members (regular ones and backups) or silent ones, never both.
//!
//! The *weight code* is 0 if the mean weight is unknown. Otherwise it is 1 more than a small floating-point number,
//! with 4 bits of exponent and 9 of mantissa: the bits of the weight as an `f32`, less those of 1.0, and shortened.

use super::{Share, Shares};

/// Approximate number of a group's members at a gateway.
///
/// Programs build this type, so it gets no further fields. In counts that controllers exchange, the upper bits of
/// `backups` hold the later additions; read it with [`live_backups`](Self::live_backups).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Count {
    /// Regular members: those that are neither backups nor silent.
    pub members: u32,
    /// The number of backups, packed with flags and the mean weight.
    pub backups: u32,
}

/// In `backups`: the mask of their number. It has room for more than [`MAX_MEMBERS`](super::MAX_MEMBERS).
const NUMBER_MASK: u32 = (1 << WEIGHT_SHIFT) - 1;
/// In `backups`: the mask of the weight code.
const WEIGHT_MASK: u32 = ((1 << (EXPONENT_BITS + MANTISSA_BITS)) - 1) << WEIGHT_SHIFT;
const WEIGHT_SHIFT: u32 = 17;
/// Enough for the weights of members, which have 16 bits.
const EXPONENT_BITS: u32 = 4;
/// The mean weight is exact to a thousandth.
const MANTISSA_BITS: u32 = 9;
/// Bits of an `f32` that the mean weight lacks.
const DROPPED_BITS: u32 = f32::MANTISSA_DIGITS - 1 - MANTISSA_BITS;
/// In `backups`: other gateways may move their existing flows away from these members. With [`SILENT`] they do so at
/// once, which is called *shedding*. Without it, they do so as soon as the members' gateway stops answering.
const MOVABLE: u32 = 1 << 30;
/// In `backups`: all members there are silent.
const SILENT: u32 = 1 << 31;

/// The precedence of a member for new flows, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Regular,
    Backup,
    Silent,
}

impl Precedence {
    fn of(share: &Share) -> Self {
        if share.silent {
            Self::Silent
        } else if share.backup {
            Self::Backup
        } else {
            Self::Regular
        }
    }
}

impl Count {
    /// No members.
    pub const NONE: Self = Self { members: 0, backups: 0 };

    /// The count for a group's members at this gateway. Silent ones count only if there are no others: then the gateway
    /// keeps its existing flows from other gateways.
    pub fn of(shares: &Shares) -> Self {
        let mut count = Self::NONE;
        let mut silent = 0;
        for share in shares.values() {
            match Precedence::of(share) {
                Precedence::Regular => count.members += 1,
                Precedence::Backup => count.backups += 1,
                Precedence::Silent => silent += 1,
            }
        }
        if count == Self::NONE { Self::only_silent(silent) } else { count }
    }

    /// As [`of`](Self::of), with the mean weight of the members that would get new flows.
    pub(crate) fn weighted(shares: &Shares) -> Self {
        let Some(best) = shares.values().map(Precedence::of).min() else { return Self::NONE };
        let weights =
            shares.values().filter(|share| Precedence::of(share) == best).map(|share| f64::from(share.weight));
        let mean = weights.clone().sum::<f64>() / weights.count() as f64;
        Self::of(shares).with_mean_weight(mean as f32)
    }

    /// The count of regular members and backups.
    pub(crate) fn live(members: u32, backups: u32) -> Self {
        Self { members, backups: backups.min(NUMBER_MASK) }
    }

    /// The count of a gateway whose members are all silent.
    pub(crate) fn only_silent(members: u32) -> Self {
        if members == 0 { Self::NONE } else { Self { members: 0, backups: members.min(NUMBER_MASK) | SILENT } }
    }

    /// Sets the mean weight. It is unknown if it is below 1, as from earlier releases.
    pub(crate) fn with_mean_weight(self, weight: f32) -> Self {
        let code = if weight >= 1.0 && self.total() > 0 {
            // The bits of positive floats are ordered like their values, so the code is the rounded distance from 1.
            let above_one = weight.to_bits() - 1_f32.to_bits();
            let half_step = 1 << (DROPPED_BITS - 1);
            let rounded = (above_one + half_step) >> DROPPED_BITS;
            let highest_code = WEIGHT_MASK >> WEIGHT_SHIFT;
            (rounded + 1).min(highest_code)
        } else {
            0
        };
        self.with_weight_code(code as u16)
    }

    /// The mean weight as it is stored.
    pub(super) fn weight_code(self) -> u16 {
        ((self.backups & WEIGHT_MASK) >> WEIGHT_SHIFT) as u16
    }

    /// Sets the mean weight from a [`weight_code`](Self::weight_code).
    pub(super) fn with_weight_code(self, code: u16) -> Self {
        let weight = (u32::from(code) << WEIGHT_SHIFT) & WEIGHT_MASK;
        Self { backups: (self.backups & !WEIGHT_MASK) | weight, ..self }
    }

    /// Mean weight of the members; without any, of the backups or the silent ones.
    pub(crate) fn mean_weight(self) -> Option<f32> {
        let rounded = u32::from(self.weight_code()).checked_sub(1)?;
        Some(f32::from_bits(1_f32.to_bits() + (rounded << DROPPED_BITS)))
    }

    /// Sets whether other gateways move their flows to other members, if there are any. Only for silent members.
    pub(crate) fn with_shedding(self, is_shedding: bool) -> Self {
        self.with_movable_flows(is_shedding && self.silent() > 0)
    }

    /// Sets [`MOVABLE`], for members of any state.
    pub(crate) fn with_movable_flows(self, are_movable: bool) -> Self {
        let flag = if are_movable && self.total() > 0 { MOVABLE } else { 0 };
        Self { backups: (self.backups & !MOVABLE) | flag, ..self }
    }

    /// Whether [`MOVABLE`] is set.
    pub(crate) fn has_movable_flows(self) -> bool {
        self.backups & MOVABLE != 0
    }

    /// Whether all members are silent, and other gateways should move their flows away.
    pub(crate) fn is_shedding(self) -> bool {
        self.has_movable_flows() && self.silent() > 0
    }

    /// Number of silent members, if there are no others. They get new flows only while the group has no other members
    /// at any gateway, not even backups.
    pub fn silent(self) -> u32 {
        if self.members == 0 && self.backups & SILENT != 0 { self.backups & NUMBER_MASK } else { 0 }
    }

    /// Number of backups that are not silent.
    pub fn live_backups(self) -> u32 {
        if self.backups & SILENT == 0 { self.backups & NUMBER_MASK } else { 0 }
    }

    /// Number of all members.
    pub fn total(self) -> u32 {
        self.members.saturating_add(self.live_backups()).saturating_add(self.silent())
    }

    /// Combines two counts of the same gateway, as two rendezvous proxies (the gateways that collect counts) report
    /// them. The one with more or better members holds, and either may know the weight.
    pub(super) fn merge(self, other: Self) -> Self {
        let rank = |count: Self| (count.members, count.live_backups(), count.silent(), count.backups & WEIGHT_MASK);
        let (better, worse) = if rank(self) >= rank(other) { (self, other) } else { (other, self) };
        let merged = better.with_mean_weight(better.mean_weight().or(worse.mean_weight()).unwrap_or_default());

        // Rendezvous proxies of earlier releases drop `MOVABLE`, so either count may supply it. But it means something
        // else for silent members than for live ones.
        let is_of_same_state = (worse.silent() > 0) == (better.silent() > 0);
        merged.with_movable_flows(better.has_movable_flows() || (is_of_same_state && worse.has_movable_flows()))
    }

    /// Whether the reported count `told` is still a valid approximation: off by at most `inaccuracy` percent, and zero
    /// only for zero.
    pub fn is_close(self, told: Self, inaccuracy: u32) -> bool {
        let weight = self.mean_weight().unwrap_or_default();
        let told_weight = told.mean_weight().unwrap_or_default();
        self.has_movable_flows() == told.has_movable_flows()
            && is_within(self.members.into(), told.members.into(), inaccuracy)
            && is_within(self.live_backups().into(), told.live_backups().into(), inaccuracy)
            && is_within(self.silent().into(), told.silent().into(), inaccuracy)
            && is_within(weight.into(), told_weight.into(), inaccuracy)
    }
}

/// Whether `actual` differs from `reported` by at most `percent` of the latter, and is zero only if that is zero.
fn is_within(actual: f64, reported: f64, percent: u32) -> bool {
    (actual == 0.0) == (reported == 0.0) && (actual - reported).abs() * 100.0 <= reported * f64::from(percent)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use super::*;

    fn members(members: u32) -> Count {
        Count { members, backups: 0 }
    }

    #[test]
    fn an_approximate_count_is_zero_only_for_zero() {
        let close = |now, told, inaccuracy| members(now).is_close(members(told), inaccuracy);
        assert!(close(100, 100, 0) && !close(101, 100, 0));
        assert!(close(125, 100, 25) && close(75, 100, 25) && !close(126, 100, 25) && !close(74, 100, 25));
        assert!(!close(0, 1, 50) && !close(1, 0, 50) && close(0, 0, 0));
        let backup = Count { members: 3, backups: 1 };
        assert!(!backup.is_close(members(3), 50));
        let [one, two] = [1, 2].map(Count::only_silent);
        assert!(two.is_close(two, 0) && !two.is_close(one, 0) && !one.is_close(Count { members: 0, backups: 1 }, 50));
        assert!(!one.with_shedding(true).is_close(one, 50));
        let [light, heavy] = [5.0, 6.0].map(|weight| members(1).with_mean_weight(weight));
        assert!(heavy.is_close(light, 20) && !heavy.is_close(light, 19));
    }

    #[test]
    fn each_weight_is_kept_to_a_thousandth_and_leaves_the_numbers_alone() {
        let most = u32::try_from(super::super::MAX_MEMBERS).unwrap();
        for weight in (1..=u16::MAX).map(f32::from) {
            let count = Count::live(3, most).with_mean_weight(weight);
            let kept = count.mean_weight().unwrap();
            // The largest weights are rounded down.
            let tolerance = if weight < 65_400.0 { 0.001 } else { 0.002 };
            assert!((kept / weight - 1.0).abs() < tolerance, "{kept} for {weight}");
            assert_eq!((count.members, count.live_backups(), count.silent()), (3, most, 0));
            assert_eq!(count.with_mean_weight(kept), count, "a rendezvous proxy passes it on unchanged");
        }
        for invalid in [0.0, -3.0, f32::NAN] {
            assert_eq!(members(1).with_mean_weight(invalid), members(1));
        }
        assert_eq!(members(1).with_mean_weight(f32::INFINITY).total(), 1);
        assert_eq!(Count::NONE.with_mean_weight(7.0), Count::NONE);
    }

    #[test]
    fn the_weight_is_that_of_the_members_that_get_new_flows() {
        let of = |all: &[Share]| {
            let shares = (1..).zip(all).map(|(port, share)| (SocketAddrV4::new([10, 0, 0, 1].into(), port), *share));
            Count::weighted(&shares.collect()).mean_weight()
        };
        let weighing = |weight| Share { weight, ..Share::EQUAL };
        let backup = Share { backup: true, ..weighing(20) };
        let drained = Share { silent: true, ..weighing(300) };
        assert_eq!(of(&[weighing(1), weighing(4), backup, drained]), Some(2.5));
        assert_eq!([of(&[backup, drained]), of(&[drained]), of(&[])], [Some(20.0), Some(300.0), None]);
    }

    #[test]
    fn a_rendezvous_proxy_of_an_earlier_release_does_not_hide_the_weight() {
        let weighted = members(2).with_mean_weight(5.0);
        assert_eq!([members(2).merge(weighted), weighted.merge(members(2))], [weighted; 2]);
        assert_eq!(members(3).merge(weighted), members(3).with_mean_weight(5.0));
        assert_eq!(Count::only_silent(4).merge(Count::live(0, 1)), Count::live(0, 1));
        assert_eq!(Count::NONE.merge(Count::only_silent(4)), Count::only_silent(4));
    }
}
