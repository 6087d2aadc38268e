//! The requests that may still be answered. On a slow path, each answer is to an earlier request than the last one.

use std::collections::VecDeque;
use std::time::Duration;

/// Requests that are remembered: eight seconds of them, at four a second.
const MAX_ATTEMPTS: usize = 32;

/// A request, and what its sender has to know about it when the answer comes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt<T> {
    pub nonce: u64,
    pub sent_at: Duration,
    pub what: T,
}

/// The latest unanswered requests, the oldest first.
#[derive(Debug, Clone)]
pub struct Attempts<T = ()>(VecDeque<Attempt<T>>);

impl<T> Default for Attempts<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> Attempts<T> {
    pub fn add(&mut self, now: Duration, nonce: u64, what: T) {
        if self.0.len() == MAX_ATTEMPTS {
            self.0.pop_front();
        }
        self.0.push_back(Attempt { nonce, sent_at: now, what });
    }

    /// The request that an answer with this nonce belongs to. It and all earlier ones are then forgotten, so no answer
    /// counts twice, and none overrides a newer one.
    pub fn take(&mut self, nonce: u64) -> Option<Attempt<T>> {
        let position = self.0.iter().rposition(|attempt| attempt.nonce == nonce)?;
        self.0.drain(..=position).next_back()
    }

    pub fn contains(&self, nonce: u64) -> bool {
        self.0.iter().any(|attempt| attempt.nonce == nonce)
    }

    /// Forgets all requests, because their answers would be out of date.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempts(count: u64) -> Attempts {
        let mut attempts = Attempts::default();
        for nonce in 0..count {
            attempts.add(Duration::from_secs(nonce), nonce, ());
        }
        attempts
    }

    #[test]
    fn a_late_answer_counts_once_and_outdates_earlier_requests() {
        let mut attempts = attempts(3);
        assert_eq!(attempts.take(1).map(|attempt| attempt.sent_at), Some(Duration::from_secs(1)));
        assert_eq!(attempts.take(1), None);
        assert_eq!(attempts.take(0), None);
        assert!(attempts.take(2).is_some());
    }

    #[test]
    fn only_the_latest_requests_are_remembered() {
        let mut attempts = attempts(MAX_ATTEMPTS as u64 + 1);
        assert_eq!(attempts.take(0), None);
        assert!(attempts.take(1).is_some());
    }
}
