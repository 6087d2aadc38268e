//! A request that is repeated until it is answered, with a growing pause. The core sends its discoveries and
//! attachments this way, and each connection its requests for a metalink.
//!
//! A request carries a random number, its *nonce*, which the answer repeats. Repetitions keep the nonce.

use std::time::Duration;

use dmux_host_base::retry_policy::backed_off;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Action, RetryPolicy};

/// Transmissions of a request before its receiver is assumed to have dropped the attachment.
pub(super) const MAX_TRANSMISSIONS: u32 = 5;

/// Random generator of nonces and jitter. Jitter keeps endpoints from sending in synchrony.
#[derive(Debug)]
pub(super) struct RandomSource(StdRng);

impl RandomSource {
    /// The same seed gives the same numbers, so tests can be replayed.
    pub(super) fn new(seed: [u8; 32]) -> Self {
        Self(StdRng::from_seed(seed))
    }

    /// A nonce, which an attacker who does not see the request cannot guess; never 0, which marks notices.
    pub(super) fn nonce(&mut self) -> u64 {
        self.0.random_range(1..=u64::MAX)
    }

    /// Random duration between 75 % and 100 % of `time`.
    pub(super) fn jittered(&mut self, time: Duration) -> Duration {
        time.mul_f64(self.0.random_range(0.75..=1.0))
    }
}

/// A pending request.
#[derive(Debug)]
pub(super) struct Request {
    /// The answer repeats this nonce.
    pub(super) nonce: u64,
    /// Time at which the request was first sent: the answer's content was decided after that.
    pub(super) first_sent: Duration,
    /// Time of the next repetition.
    pub(super) due: Duration,
    /// Number of transmissions.
    pub(super) transmissions: u32,
    frame: Vec<u8>,
    /// Maximum interval between repetitions.
    max_interval: Duration,
}

impl Request {
    /// Sends the request for the first time.
    pub(super) fn send(
        nonce: u64,
        frame: Vec<u8>,
        now: Duration,
        max_interval: Duration,
        timers: &RetryPolicy,
        random: &mut RandomSource,
        out: &mut Vec<Action>,
    ) -> Self {
        let mut request = Self { nonce, first_sent: now, due: now, transmissions: 0, frame, max_interval };
        request.repeat(now, timers, random, out);
        request
    }

    /// Sends the request again, and schedules the next repetition.
    pub(super) fn repeat(
        &mut self,
        now: Duration,
        timers: &RetryPolicy,
        random: &mut RandomSource,
        out: &mut Vec<Action>,
    ) {
        let interval = backed_off(timers, self.transmissions).min(self.max_interval);
        self.due = now + random.jittered(interval);
        self.transmissions = self.transmissions.saturating_add(1);
        out.push(Action::Send(self.frame.clone()));
    }
}
