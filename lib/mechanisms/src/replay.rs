//! Replay window (RFC 6479): each counter is accepted once, in any order within the window.

/// Number of 64-bit words. One of them is incomplete, because the window moves by whole words.
const WORDS: usize = 32;
/// Length of the window. Multi-queue interfaces and parallel links reorder fewer packets.
const WINDOW: u64 = (WORDS as u64 - 1) * 64;
/// Counters are transmitted modulo 2³².
const CYCLE: u64 = 1 << 32;

/// Received counters of a session.
#[derive(Debug, Default)]
pub struct ReplayWindow {
    /// The highest received counter, plus one.
    next: u64,
    /// A bit for each counter, in a ring.
    received: Box<[u64; WORDS]>,
}

impl ReplayWindow {
    /// The highest received counter, plus one.
    #[inline]
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The counter with these lower 32 bits that is nearest to the expected one (RFC 9000 §A.3).
    #[inline]
    pub fn expand(&self, low: u32) -> u64 {
        let counter = self.next & !(CYCLE - 1) | u64::from(low);
        if counter + CYCLE / 2 <= self.next {
            counter + CYCLE
        } else if counter > self.next + CYCLE / 2 && counter >= CYCLE {
            counter - CYCLE
        } else {
            counter
        }
    }

    /// Whether a counter was not received before. Counters before the window count as received.
    #[inline]
    pub fn is_new(&self, counter: u64) -> bool {
        let (word, bit) = position(counter);
        counter >= self.next || (self.next - counter <= WINDOW && self.received[word] & bit == 0)
    }

    /// Records an authenticated counter.
    #[inline]
    pub fn receive(&mut self, counter: u64) {
        if counter >= self.next {
            let last = self.next.saturating_sub(1) / 64;
            let words = (counter / 64 - last).min(WORDS as u64);
            for word in last + 1..=last + words {
                self.received[position(word * 64).0] = 0;
            }
            self.next = counter.saturating_add(1);
        }
        let (word, bit) = position(counter);
        self.received[word] |= bit;
    }
}

/// Word and bit of a counter in the ring.
fn position(counter: u64) -> (usize, u64) {
    ((counter / 64) as usize % WORDS, 1 << (counter % 64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn accept(window: &mut ReplayWindow, counter: u64) -> bool {
        let is_new = window.is_new(counter);
        if is_new {
            window.receive(counter);
        }
        is_new
    }

    #[test]
    fn a_counter_is_accepted_once_and_only_within_the_window() {
        let mut window = ReplayWindow::default();
        let accepted = [0, 0, 3, 1, 3, 5000, 5000 - WINDOW, 5001 - WINDOW, 4999, 4999].map(|n| accept(&mut window, n));
        assert_eq!(accepted, [true, false, true, true, false, true, false, true, true, false]);
    }

    #[test]
    fn the_upper_half_of_a_counter_is_that_of_the_nearest() {
        let mut window = ReplayWindow::default();
        assert_eq!([0, 7, u32::MAX].map(|low| window.expand(low)), [0, 7, CYCLE - 1]);
        window.receive(CYCLE - 2);
        assert_eq!(
            [u32::MAX, 0, 5, u32::MAX - 9].map(|low| window.expand(low)),
            [CYCLE - 1, CYCLE, CYCLE + 5, CYCLE - 10]
        );
        window.receive(3 * CYCLE + 1);
        assert_eq!([2, u32::MAX].map(|low| window.expand(low)), [3 * CYCLE + 2, 3 * CYCLE - 1]);
    }

    proptest! {
        #[test]
        fn the_window_agrees_with_a_set(steps in prop::collection::vec((0u64..4500, any::<bool>()), 1..400)) {
            let (mut window, mut seen, mut highest) = (ReplayWindow::default(), BTreeSet::new(), 0);
            for (step, is_ahead) in steps {
                let counter = if is_ahead { highest + step / 8 } else { u64::saturating_sub(highest, step) };
                let is_new = (highest < WINDOW || counter > highest - WINDOW) && !seen.contains(&counter);
                prop_assert_eq!(accept(&mut window, counter), is_new, "{}", counter);
                seen.insert(counter);
                highest = highest.max(counter);
            }
        }
    }
}
