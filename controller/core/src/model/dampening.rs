//! Route flap dampening (RFC 2439) for protocol routers, so that an unstable router does not move clients again and
//! again.
//!
//! Each *flap* adds to a router's penalty, which decays exponentially. When the penalty reaches *suppress*, the router
//! is suppressed: it gets clients only as a last resort. When the penalty has fallen below *reuse*, the router is used
//! again. `register.rs` reports these flaps:
//!
//! | event | penalty |
//! | --- | --- |
//! | the registration ends by deregistration or expiry | [`Dampening::flap`] |
//! | it is replaced by one with different attributes | [`Dampening::change`] |
//! | it moves to another gateway twice within a [hold time](super::MOVE_HOLD_INTERVALS) | [`Dampening::change`] |
//! | keepalives, late or not; a first move; the same registration again | none |
//! | it expires or moves, but a gateway or the network may be the cause | none |
//!
//! A penalty belongs to the router's *key*, its protocol, address and port, and outlives the registration. The
//! arithmetic uses only integers, so that all controllers get the same results.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Change, Model, Refusal, RegistrationKey, Reply};

/// Maximum keys with a recorded penalty. Above it, the key that flapped longest ago is dropped.
pub const MAX_FLAPPING: usize = 16_384;
/// Maximum suppress time in half-lives: the ceiling is `reuse` doubled this many times (RFC 2439 §4.2).
const MAX_DOUBLINGS: u32 = 16;
/// Allowed difference between two gateways' clocks, when a suppression appears to exceed the maximum.
const CLOCK_SLACK_MS: u64 = 300_000;
/// Maximum configurable penalty or threshold.
const MAX_PENALTY: u32 = 1_000_000;

/// Parameters of RFC 2439 §4.2. Part of the cluster's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dampening {
    /// Penalty for the end of a registration.
    pub flap: u32,
    /// Penalty for a change of a registration.
    pub change: u32,
    /// Suppress threshold; 0 disables suppression.
    pub suppress: u32,
    /// Reuse threshold: a suppressed router is used again when its penalty falls below it.
    pub reuse: u32,
    /// Half-life of the penalty, in seconds.
    pub half_life_s: u32,
    /// Maximum suppress time after the last flap, in seconds. It limits the penalty.
    pub max_suppress_s: u32,
}

impl Default for Dampening {
    /// Common values of BGP routers, with a third of their half-life, because keepalives are faster than BGP.
    fn default() -> Self {
        Self { flap: 1_000, change: 500, suppress: 3_000, reuse: 750, half_life_s: 300, max_suppress_s: 1_200 }
    }
}

impl Dampening {
    /// Validates the parameters. The error is a message for the user.
    pub(super) fn check(&self) -> Result<(), String> {
        let Self { flap, change, suppress, reuse, half_life_s, max_suppress_s } = *self;
        if suppress == 0 {
            return Ok(());
        }
        if [flap, change, suppress, reuse].iter().any(|&penalty| penalty > MAX_PENALTY) {
            return Err(format!("dampening: penalties and thresholds are at most {MAX_PENALTY}"));
        }
        if reuse == 0 || reuse >= suppress {
            return Err(format!("dampening.reuse is {reuse}; at least 1 and less than suppress ({suppress})"));
        }
        if half_life_s == 0 || max_suppress_s / half_life_s.max(1) > MAX_DOUBLINGS {
            return Err(format!(
                "dampening.half_life_s is {half_life_s}; at least 1, and at least a {MAX_DOUBLINGS}th of max_suppress_s \
                 ({max_suppress_s})"
            ));
        }
        if self.ceiling() < u64::from(suppress) {
            return Err(format!(
                "dampening.max_suppress_s is {max_suppress_s}: a penalty that decays from suppress ({suppress}) to reuse \
                 ({reuse}) takes longer, so no router would ever be dampened; give more"
            ));
        }
        Ok(())
    }

    /// The maximum penalty: it decays to `reuse` within the maximum suppress time (RFC 2439 §4.2).
    fn ceiling(&self) -> u64 {
        // The share of a penalty that is left after that time, in units of 2^-32. The ceiling is `reuse` divided by it.
        let share_left = decayed(1 << 32, self.max_suppress_ms(), self.half_life_ms()).max(1);
        u64::try_from((u128::from(self.reuse) << 32) / u128::from(share_left)).unwrap_or(u64::MAX)
    }

    fn half_life_ms(&self) -> u64 {
        u64::from(self.half_life_s.max(1)) * 1000
    }

    fn max_suppress_ms(&self) -> u64 {
        u64::from(self.max_suppress_s) * 1000
    }

    /// Time in ms until a penalty falls below `reuse`. A binary search, because [`decayed`] has no exact inverse.
    fn until_reuse_ms(&self, penalty: u64) -> u64 {
        let mut low = 0;
        let mut high = self.max_suppress_ms();
        while low < high {
            let middle = low + (high - low) / 2;
            if decayed(penalty, middle, self.half_life_ms()) < u64::from(self.reuse) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        low
    }
}

/// The share of a penalty that is left after k sixteenths of a half-life: 2^(-k/16), in units of 2^-32.
const DECAY_BY_SIXTEENTHS: [u64; 17] = [
    4_294_967_296,
    4_112_874_773,
    3_938_502_376,
    3_771_522_796,
    3_611_622_603,
    3_458_501_653,
    3_311_872_529,
    3_171_459_999,
    3_037_000_500,
    2_908_241_642,
    2_784_941_738,
    2_666_869_345,
    2_553_802_834,
    2_445_529_972,
    2_341_847_524,
    2_242_560_872,
    2_147_483_648,
];

/// A penalty after `elapsed_ms`. Interpolates linearly between sixteenths of a half-life, with an error of at most
/// 0.03%. Never increases with `elapsed_ms`.
fn decayed(penalty: u64, elapsed_ms: u64, half_life_ms: u64) -> u64 {
    let halvings = elapsed_ms / half_life_ms;
    // Nothing is left of a 64-bit number then.
    if halvings >= 64 {
        return 0;
    }

    // The rest of the time in sixteenths of the half-life: 4 bits for whole ones, and 16 for the fraction.
    let rest_ms = u128::from(elapsed_ms % half_life_ms);
    let position = ((rest_ms << 20) / u128::from(half_life_ms)) as u64;
    let step = (position >> 16) as usize & 15;
    let fraction = position & 0xffff;

    let drop_in_step = DECAY_BY_SIXTEENTHS[step] - DECAY_BY_SIXTEENTHS[step + 1];
    let factor = DECAY_BY_SIXTEENTHS[step] - ((drop_in_step * fraction) >> 16);
    ((u128::from(penalty) * u128::from(factor)) >> 32 >> halvings) as u64
}

/// The recorded flaps of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flap {
    /// The penalty at time `at`.
    penalty: u64,
    /// Time of the last flap, in ms since the Unix epoch.
    at: u64,
    /// End of the suppression, in ms since the Unix epoch; `None` if the last flap left the key unsuppressed.
    reuse_at: Option<u64>,
    /// Number of flaps since the record began.
    count: u32,
}

/// The keys that flapped recently. Bounded.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Flaps {
    by_key: BTreeMap<RegistrationKey, Flap>,
    /// The same keys by the time of their last flap.
    by_age: BTreeSet<(u64, RegistrationKey)>,
    /// The keys that have been suppressed, by the end of their suppression.
    by_reuse: BTreeSet<(u64, RegistrationKey)>,
}

impl Flaps {
    fn add(&mut self, at: u64, key: RegistrationKey, penalty: u32, config: &Dampening) {
        if config.suppress == 0 || penalty == 0 {
            return;
        }

        // The clocks of two proposers may differ, but the time of a record never goes back.
        let old = self.forget(&key).unwrap_or(Flap { penalty: 0, at, reuse_at: None, count: 0 });
        let at = at.max(old.at);
        let remaining = decayed(old.penalty, at - old.at, config.half_life_ms());
        let penalty = remaining.saturating_add(penalty.into()).min(config.ceiling());

        let is_still_suppressed = old.reuse_at.is_some_and(|reuse_at| at < reuse_at);
        let mut reuse_at = None;
        if is_still_suppressed || penalty >= u64::from(config.suppress) {
            reuse_at = Some(at.saturating_add(config.until_reuse_ms(penalty)));
        }

        self.insert(key, Flap { penalty, at, reuse_at, count: old.count.saturating_add(1) });
        self.drop_oldest(at, config);
    }

    fn insert(&mut self, key: RegistrationKey, flap: Flap) {
        self.by_key.insert(key, flap);
        self.by_age.insert((flap.at, key));
        if let Some(reuse_at) = flap.reuse_at {
            self.by_reuse.insert((reuse_at, key));
        }
    }

    /// Drops the records above [`MAX_FLAPPING`], and those whose penalty must be below half of `reuse` by now (RFC 2439
    /// §4.4.3).
    fn drop_oldest(&mut self, now: u64, config: &Dampening) {
        let retention_ms = config.max_suppress_ms().saturating_add(config.half_life_ms());
        while let Some(&(flapped_at, oldest)) = self.by_age.first() {
            let is_expired = flapped_at.saturating_add(retention_ms) < now;
            if !is_expired && self.by_key.len() <= MAX_FLAPPING {
                break;
            }
            self.forget(&oldest);
        }
    }

    fn forget(&mut self, key: &RegistrationKey) -> Option<Flap> {
        let old = self.by_key.remove(key)?;
        self.by_age.remove(&(old.at, *key));
        if let Some(reuse_at) = old.reuse_at {
            self.by_reuse.remove(&(reuse_at, *key));
        }
        Some(old)
    }

    /// Whether the three collections describe the same records.
    pub(super) fn is_consistent(&self) -> bool {
        let suppressed = self.by_key.iter().filter_map(|(key, flap)| Some((flap.reuse_at?, *key)));
        self.by_key.len() == self.by_age.len()
            && self.by_key.iter().all(|(key, flap)| self.by_age.contains(&(flap.at, *key)))
            && suppressed.collect::<BTreeSet<_>>() == self.by_reuse
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }
}

/// A key's penalty at a given time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Penalty {
    /// The decayed penalty.
    pub penalty: u64,
    /// End of the suppression, in ms since the Unix epoch; `None` if not suppressed.
    pub reuse_at: Option<u64>,
    /// Number of flaps since the record began.
    pub flaps: u32,
}

impl Model {
    /// Adds a penalty to a router's key. `penalty` picks its amount from the configuration.
    pub(super) fn add_penalty(&mut self, at: u64, key: RegistrationKey, penalty: impl Fn(&Dampening) -> u32) {
        let config = self.state.config.dampening;
        self.state.flaps.add(at, key, penalty(&config), &config);
    }

    /// Clears a penalty at an operator's request.
    pub(super) fn clear_penalty(&mut self, key: &RegistrationKey) -> Result<Reply, Refusal> {
        if self.state.flaps.forget(key).is_some() {
            self.record_change(Change::Registration(*key));
        }
        Ok(Reply::Done)
    }

    /// End of a router's suppression; `None` if it is not suppressed. Times in ms since the Unix epoch.
    pub fn suppressed_until(&self, key: &RegistrationKey, now: u64) -> Option<u64> {
        let reuse_at = self.state.flaps.by_key.get(key)?.reuse_at?;
        self.is_in_effect(reuse_at, now).then_some(reuse_at)
    }

    /// The suppressed keys, registered or not, with the end of their suppression; the earliest first.
    pub fn suppressed(&self, now: u64) -> impl Iterator<Item = (RegistrationKey, u64)> {
        let suppressed = self.state.flaps.by_reuse.iter().skip_while(move |(reuse_at, _)| *reuse_at <= now);
        suppressed
            .filter(move |(reuse_at, _)| self.is_in_effect(*reuse_at, now))
            .map(|&(reuse_at, key)| (key, reuse_at))
    }

    /// The penalty of a key; `None` if no flaps are recorded.
    pub fn penalty(&self, key: &RegistrationKey, now: u64) -> Option<Penalty> {
        let flap = self.state.flaps.by_key.get(key)?;
        let half_life = self.state.config.dampening.half_life_ms();
        let penalty = decayed(flap.penalty, now.saturating_sub(flap.at), half_life);
        Some(Penalty { penalty, reuse_at: self.suppressed_until(key, now), flaps: flap.count })
    }

    /// Whether the suppression is in effect. It never exceeds the maximum, even if a time stamp came from a fast clock,
    /// or the configured maximum was lowered since.
    fn is_in_effect(&self, reuse_at: u64, now: u64) -> bool {
        let dampening = &self.state.config.dampening;
        dampening.suppress > 0 && now < reuse_at && reuse_at - now <= dampening.max_suppress_ms() + CLOCK_SLACK_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::ProtocolId;
    use std::net::{Ipv4Addr, SocketAddrV4};

    fn key(n: u32) -> RegistrationKey {
        RegistrationKey { protocol: ProtocolId(41), router: SocketAddrV4::new(Ipv4Addr::from(0x0a00_0000 + n), 1) }
    }

    #[test]
    fn a_penalty_decays_as_an_exponential_does_and_never_rises() {
        let mut last = u64::MAX;
        for elapsed in (0..1_500_000).step_by(997) {
            let exact = 12_000_000.0 * (-(elapsed as f64) / 300_000.0 * std::f64::consts::LN_2).exp();
            let got = decayed(12_000_000, elapsed, 300_000);
            assert!((got as f64 - exact).abs() <= 2.0 + exact * 0.0003, "{elapsed}: {got} for {exact}");
            assert!(got <= last);
            last = got;
        }
        assert_eq!(decayed(u64::MAX, u64::MAX, 1), 0);
        assert_eq!(decayed(u64::MAX, 0, 1), u64::MAX);
    }

    #[test]
    fn the_ceiling_is_what_decays_to_reuse_in_the_maximum_suppress_time() {
        let config = Dampening::default();
        assert_eq!(config.ceiling(), 12_000, "750 doubled four times");
        assert_eq!(config.until_reuse_ms(12_001).abs_diff(1_200_000), 0);
        assert!(config.until_reuse_ms(3_000).abs_diff(600_000) < 1_000, "two half-lives");
    }

    #[test]
    fn a_router_is_suppressed_until_reuse_or_the_maximum_time() {
        let mut model = Model::new();
        let flap = |model: &mut Model, at| model.add_penalty(at, key(1), |d| d.flap);
        flap(&mut model, 0);
        flap(&mut model, 1_000);
        flap(&mut model, 2_000);
        assert_eq!(model.suppressed_until(&key(1), 2_000), None, "a little has decayed");
        flap(&mut model, 3_000);
        let until = model.suppressed_until(&key(1), 3_000).unwrap();
        assert!(model.penalty(&key(1), until - 1).unwrap().penalty >= 750);
        assert!(model.penalty(&key(1), until).unwrap().penalty < 750);
        assert_eq!(model.suppressed(until - 1).collect::<Vec<_>>(), [(key(1), until)]);
        assert_eq!(model.suppressed(until).count(), 0);
        assert_eq!(model.suppressed_until(&key(1), until), None);
        for at in 4..100 {
            flap(&mut model, at * 1_000);
        }
        assert_eq!(model.suppressed_until(&key(1), 99_000), Some(99_000 + 1_200_000));
        assert!(model.suppressed_until(&key(1), 98_000).is_some(), "clocks differ a little");
        let mut model = Model::new();
        for n in 0..4 {
            flap(&mut model, 900_000_000 + n);
        }
        assert_eq!(model.suppressed_until(&key(1), 5), None, "a fast clock does not suppress a router for long");
    }

    #[test]
    fn recorded_flaps_are_bounded_and_expire() {
        let mut model = Model::new();
        for n in 0..=MAX_FLAPPING as u32 {
            model.add_penalty(n.into(), key(n), |d| d.flap);
        }
        assert_eq!(model.state.flaps.len(), MAX_FLAPPING);
        assert_eq!(model.penalty(&key(0), 5), None);
        model.add_penalty(2_000_000, key(1), |d| d.flap);
        assert_eq!(model.state.flaps.len(), 1);
        assert!(model.state.flaps.is_consistent());
    }

    #[test]
    fn invalid_parameters_are_named() {
        let good = Dampening::default();
        good.check().unwrap();
        Dampening { suppress: 0, half_life_s: 0, ..good }.check().unwrap();
        for (bad, word) in [
            (Dampening { reuse: 3_000, ..good }, "reuse"),
            (Dampening { reuse: 0, ..good }, "reuse"),
            (Dampening { half_life_s: 0, ..good }, "half_life_s"),
            (Dampening { half_life_s: 1, ..good }, "half_life_s"),
            (Dampening { max_suppress_s: 500, ..good }, "max_suppress_s"),
            (Dampening { flap: u32::MAX, ..good }, "at most"),
        ] {
            assert!(bad.check().unwrap_err().contains(word), "{bad:?}");
        }
    }
}
