//! The highest rate almost without loss, by bisection (RFC 2544, with a tolerance).

use anyhow::Result;

/// Tolerated loss: allows for scheduling delays on a busy machine, not for overflowing queues.
pub const TOLERATED_LOSS: f64 = 0.001;
/// The search ends when the ratio of the bounds is below this.
const PRECISION: f64 = 1.03;
/// Retries of a failed rate, because a single scheduling delay must not halve the result.
const RETRIES: usize = 1;
/// The search ends below this share of the throughput under a flood.
const GIVE_UP: f64 = 0.05;
/// After the search, the rate is reduced by this factor until a long trial passes.
const BACK_OFF: f64 = 0.85;
const MAX_STEPS: i32 = 10;

/// Result of one trial.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Trial {
    /// Offered frames per second.
    pub offered: f64,
    /// Delivered frames per second.
    pub delivered: f64,
    /// Share of lost frames.
    pub loss: f64,
    /// CPU time of the switch per delivered frame, ns.
    pub cpu_ns: f64,
}

/// Result of a search.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SearchResult {
    /// The confirmed trial; `None` if even low rates lose frames.
    pub at: Option<Trial>,
    /// The trial under a flood.
    pub flood: Trial,
    /// The sender's maximum rate passed, so the switch may be faster.
    pub sender_limited: bool,
}

/// Parameters of a trial.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum TrialRequest {
    /// At the sender's maximum rate.
    Flood,
    /// A short trial at this rate.
    Short(f64),
    /// A long trial at this rate.
    Long(f64),
}

impl SearchResult {
    /// CPU time per delivered frame, ns: at the confirmed rate, or else under the flood.
    pub fn cpu_ns(&self) -> f64 {
        self.at.unwrap_or(self.flood).cpu_ns
    }
}

/// Searches the highest rate that passes; see the module's description.
pub fn search(mut trial: impl FnMut(TrialRequest) -> Result<Trial>) -> Result<SearchResult> {
    let flood = trial(TrialRequest::Flood)?;
    let mut low = 0.0;
    let mut high = flood.offered;
    let sender_limited = flood.loss <= TOLERATED_LOSS;
    if sender_limited {
        low = flood.delivered;
    } else {
        // The throughput under a flood is a good first guess, although some switches deliver less when overloaded.
        let mut guess = flood.delivered.max(high / 64.0);
        let least = guess * GIVE_UP;
        while high > low * PRECISION && guess > least {
            if (0..=RETRIES)
                .try_fold(false, |ok, _| Ok::<_, anyhow::Error>(ok || passes(&trial(TrialRequest::Short(guess))?)))?
            {
                low = guess;
            } else {
                high = guess;
            }
            guess = if low == 0.0 { high * 0.7 } else { (low * high).sqrt().min(low * 1.4) };
        }
    }
    let mut found = SearchResult { at: None, flood, sender_limited: false };
    for (step, _) in (0..MAX_STEPS).flat_map(|step| (0..=RETRIES).map(move |retry| (step, retry))) {
        let rate = low * BACK_OFF.powi(step);
        if rate < 1.0 {
            break;
        }
        let at = trial(TrialRequest::Long(rate))?;
        if passes(&at) {
            found.at = Some(at);
            found.sender_limited = sender_limited && step == 0;
            break;
        }
    }
    Ok(found)
}

/// Whether the loss is tolerated.
fn passes(trial: &Trial) -> bool {
    trial.loss <= TOLERATED_LOSS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated switch that delivers up to `capacity`, or `flooded` when overloaded, with a sender of at most
    /// `limit`.
    fn model(capacity: f64, flooded: f64, limit: f64) -> impl FnMut(TrialRequest) -> Result<Trial> {
        move |ask| {
            let offered = match ask {
                TrialRequest::Flood => limit,
                TrialRequest::Short(rate) | TrialRequest::Long(rate) => rate.min(limit),
            };
            let delivered = if offered > 2.0 * capacity { flooded } else { offered.min(capacity) };
            Ok(Trial { offered, delivered, loss: 1.0 - delivered / offered, cpu_ns: 1e9 / capacity })
        }
    }

    #[test]
    fn the_capacity_is_found_for_any_behaviour_under_a_flood() {
        for (capacity, flooded) in [(80e3, 80e3), (80e3, 20e3), (400e3, 400e3), (499e3, 10e3), (3e3, 100.0)] {
            let found = search(model(capacity, flooded, 500e3)).unwrap();
            assert!(
                (0.9..=1.001).contains(&(found.at.unwrap().delivered / capacity)),
                "{capacity} {flooded}: {found:?}"
            );
            assert!(!found.sender_limited);
        }
    }

    #[test]
    fn a_limit_of_the_sender_is_reported() {
        let found = search(model(900e3, 900e3, 500e3)).unwrap();
        assert!(found.sender_limited);
        assert_eq!(found.at.unwrap().delivered, 500e3);
    }

    #[test]
    fn a_switch_that_delivers_nothing_has_no_rate() {
        let nothing = |_| Ok(Trial { offered: 1000.0, delivered: 0.0, loss: 1.0, cpu_ns: 7.0 });
        let found = search(nothing).unwrap();
        assert_eq!((found.at, found.cpu_ns()), (None, 7.0));
    }

    #[test]
    fn one_hiccup_does_not_spoil_the_search() {
        let mut inner = model(80e3, 80e3, 500e3);
        let mut n = 0;
        let found = search(|ask| {
            n += 1;
            let trial = inner(ask)?;
            // Every other trial loses 5 %.
            Ok(if n % 2 == 0 { Trial { loss: trial.loss.max(0.05), ..trial } } else { trial })
        });
        assert!(found.unwrap().at.unwrap().delivered > 70e3);
    }
}
