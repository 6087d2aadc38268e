//! Fuzzers of dmux's software switch: of its loader ([`json`]) and of its packet path ([`packets`]). No input may make
//! the switch panic, hang, or contradict itself. Each fuzzer has a function `round`, which tries one random input. The
//! subcommand `fuzz` and the tests call it through [`rounds`].
//!
//! The seed and the round's number determine a round, so these two numbers reproduce a finding.

pub mod json;
pub mod packets;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use crate::seeded_rng::SeededRng;

/// A longer round is a finding. It is measured afterwards, so a round that never ends is not interrupted. Unoptimised
/// builds are many times slower.
const LONGEST_ROUND: Duration = Duration::from_secs(if cfg!(debug_assertions) { 300 } else { 20 });

/// End condition of a fuzzer.
#[derive(Debug, Clone, Copy)]
pub enum Until {
    /// After this number of rounds.
    Rounds(u64),
    /// After this time.
    Elapsed(Duration),
}

/// A failed round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Its number.
    pub round: u64,
    /// A description of the failure.
    pub what: String,
    /// The input; empty if there is none to keep.
    pub input: Vec<u8>,
}

/// Runs rounds from `first` on. Returns their number. A round fails with a description, and the input that has caused
/// it.
///
/// # Errors
/// The first finding.
pub fn rounds(
    rng: &SeededRng,
    first: u64,
    until: Until,
    mut round: impl FnMut(&mut SeededRng) -> Result<(), (String, Vec<u8>)>,
) -> Result<u64, Finding> {
    let began = Instant::now();
    let mut n = first;
    loop {
        let done = match until {
            Until::Rounds(count) => n - first >= count,
            Until::Elapsed(time) => began.elapsed() >= time,
        };
        if done {
            return Ok(n - first);
        }

        let round_began = Instant::now();
        let finding = |what: String, input: Vec<u8>| Finding { round: n, what, input };
        match catch_unwind(AssertUnwindSafe(|| round(&mut rng.derive(n)))) {
            Ok(Ok(())) => {}
            Ok(Err((what, input))) => return Err(finding(what, input)),
            Err(panic) => return Err(finding(format!("a panic: {}", panic_message(&*panic)), Vec::new())),
        }
        if round_began.elapsed() > LONGEST_ROUND {
            return Err(finding(format!("it took {:?}", round_began.elapsed()), Vec::new()));
        }
        n += 1;
    }
}

/// The message of a panic.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|s| (*s).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no words".to_owned())
}

/// Calls `f` and converts a panic to an error.
fn without_panic<T>(what: &str, f: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(f)).map_err(|panic| format!("{what} panics: {}", panic_message(&*panic)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_names_its_round_and_is_found_again_by_it() {
        let odd = |rng: &mut SeededRng| if rng.one_in(5) { Err(("five".to_owned(), vec![5])) } else { Ok(()) };
        let finding = rounds(&SeededRng::new(3), 0, Until::Rounds(1000), odd).unwrap_err();
        let again = rounds(&SeededRng::new(3), finding.round, Until::Rounds(1), odd).unwrap_err();
        assert_eq!(finding, again);
        assert_eq!(rounds(&SeededRng::new(3), 0, Until::Rounds(7), |_| Ok(())), Ok(7));
    }

    #[test]
    fn a_panic_is_a_finding() {
        let finding = rounds(&SeededRng::new(0), 4, Until::Rounds(1), |_| panic!("ouch")).unwrap_err();
        assert_eq!((finding.round, finding.what.as_str()), (4, "a panic: ouch"));
        assert!(without_panic("it", || panic!("{}", 7)).is_err_and(|e: String| e == "it panics: 7"));
    }
}
