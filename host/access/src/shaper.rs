//! A first-in, first-out queue with a rate, which keeps a sender within the rate of its metalink.
//!
//! It is for applications that use the library. dmux's own daemons use the fair queue of `queue/`.

use std::collections::VecDeque;
use std::time::Duration;

use crate::queue::Pacer;

/// Queue limit, bytes.
const MAX_WAITING: usize = 256 * 1024;

/// A queue that is drained at a rate. Pure.
#[derive(Debug, Default)]
pub struct Shaper {
    pacer: Pacer,
    waiting: VecDeque<Vec<u8>>,
    /// Total length of the waiting frames.
    bytes: usize,
}

impl Shaper {
    /// Sets the rate, bit/s.
    pub fn set_rate(&mut self, rate: u64) {
        self.pacer.set_rate(rate);
    }

    /// Queues a frame; `false` if the queue is full and the frame is dropped.
    #[must_use]
    pub fn push(&mut self, frame: Vec<u8>) -> bool {
        if self.bytes + frame.len() > MAX_WAITING {
            return false;
        }
        self.bytes += frame.len();
        self.waiting.push_back(frame);
        true
    }

    /// The next frame, if it may be sent now.
    pub fn pop(&mut self, now: Duration) -> Option<Vec<u8>> {
        if self.due()? > now {
            return None;
        }
        let frame = self.waiting.pop_front()?;
        self.bytes -= frame.len();
        self.pacer.sent(now, frame.len(), !self.waiting.is_empty());
        Some(frame)
    }

    /// Time at which the next frame may be sent; `None` if the queue is empty or the rate is 0.
    pub fn due(&self) -> Option<Duration> {
        if self.waiting.is_empty() { None } else { self.pacer.due() }
    }

    /// Empties the queue, because the metalink has ended. Returns the number of dropped frames.
    pub fn clear(&mut self) -> u64 {
        self.take().count() as u64
    }

    /// Removes and returns all queued frames, because the metalink has ended.
    pub fn take(&mut self) -> impl Iterator<Item = Vec<u8>> + use<'_> {
        self.bytes = 0;
        self.waiting.drain(..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The lead that a pacer allows.
    const BURST: Duration = Duration::from_millis(5);

    #[test]
    fn frames_go_at_the_rate_and_one_always_goes_at_once() {
        let mut shaper = Shaper::default();
        assert!(shaper.push(vec![0; 1250]));
        assert_eq!((shaper.due(), shaper.pop(Duration::MAX)), (None, None), "without a rate nothing goes");
        shaper.set_rate(1_000_000);
        let start = Duration::from_secs(5);
        assert!(shaper.pop(start).is_some());
        assert!(shaper.push(vec![1; 1250]));
        assert_eq!(shaper.due(), Some(start + Duration::from_millis(5)), "10 ms a frame, 5 of them ahead");
        assert_eq!(shaper.pop(start + Duration::from_micros(4999)), None);
        assert_eq!(shaper.pop(start + Duration::from_millis(5)), Some(vec![1; 1250]));
    }

    #[test]
    fn the_queue_is_bounded_and_can_be_emptied() {
        let mut shaper = Shaper::default();
        assert!((0..256).all(|_| shaper.push(vec![0; 1024])));
        assert!(!shaper.push(vec![0]));
        assert_eq!(shaper.clear(), 256);
        assert!(shaper.push(vec![0]));
    }

    proptest! {
        /// In any period, at most the rate, the burst and one frame are sent.
        #[test]
        fn the_rate_is_kept(
            rate in 10_000u64..1_000_000_000, steps in prop::collection::vec((0u64..20_000, 60usize..1500), 1..200),
        ) {
            let mut shaper = Shaper::default();
            shaper.set_rate(rate);
            let mut now = Duration::from_secs(1);
            let mut gone: Vec<(Duration, u64)> = Vec::new();
            for (micros, length) in steps {
                now += Duration::from_micros(micros);
                let _ = shaper.push(vec![0; length]);
                while let Some(frame) = shaper.pop(now) {
                    gone.push((now, frame.len() as u64 * 8));
                }
            }
            for first in 0..gone.len() {
                let mut bits = 0;
                for (at, length) in &gone[first..] {
                    let may = (*at - gone[first].0 + BURST).as_secs_f64() * rate as f64;
                    prop_assert!(bits as f64 <= may + 1.0, "{bits} bits before the last frame, {may} allowed");
                    bits += length;
                }
            }
        }
    }

    #[test]
    fn a_queue_keeps_its_rate_through_stalls() {
        let mut shaper = Shaper::default();
        shaper.set_rate(8_000_000);
        let mut sent = 0;
        for ms in (0..=1500).step_by(15) {
            while shaper.push(vec![0; 1000]) {}
            sent += std::iter::from_fn(|| shaper.pop(Duration::from_millis(ms))).count();
        }
        assert_eq!(sent, 1500 + 6);
    }
}
