//! How slow this member's disk and CPU are, and how much longer it therefore waits for the others. No clock.
//!
//! A member's heartbeats and answers are late while it waits for the disk or for a CPU. A member that is slow
//! itself would be no better leader, so it allows the others as much delay as it has. A majority of fast members keeps
//! the configured timeouts, and replaces a slow leader.
//!
//! ```text
//!   flusher ──────── syncs ─────────┐              ┌──▶ election task: when this member campaigns
//!   log store ────── votes ─────────┼──▶ Slowness ─┼──▶ service: whether it grants a pre-vote
//!   election task ── late timers ───┘              ├──▶ leadership: whether it reports a quorum
//!                                                  └──▶ store: the times of the syncs, for operators
//! ```
//!
//! The delays are measured. A backoff would take many failed elections to find them, and would also grow in a partition.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{LONGEST_CALL, LONGEST_VOTE};

/// Shorter delays occur on every machine, and the configured timeouts cover them.
const MIN_DELAY: Duration = Duration::from_millis(50);
/// A longer delay was an outage, such as a paused VM, and says nothing about the next one.
const MAX_DELAY: Duration = LONGEST_CALL;
/// Time for which a delay counts. It bounds the number of recorded delays, too.
const WINDOW: Duration = Duration::from_secs(30);
/// Number of times that a delay must occur within [`WINDOW`], so that a single stall does not slow down a failover.
const REPETITIONS: usize = 3;
/// Syncs in a row during which a leader may send nothing: that of the commit index, that of its last entry, that of a
/// new membership, and one in reserve.
const SLACK_FACTOR: u32 = 4;
/// Maximum extension of a timeout. After this time a call has failed anyway.
const MAX_SLACK: Duration = LONGEST_CALL;
/// Time for the next step of an election, as a multiple of the time that saving the vote took. After each vote another
/// member saves a vote and at most one entry.
const VOTE_FACTOR: u32 = 2;
/// Maximum time for that step.
const MAX_ELECTION_STEP: Duration = Duration::from_secs(20);

/// Upper bounds of the classes in which syncs are counted, ms: from an SSD to a disk that hangs.
const SYNC_BOUNDS_MS: [u64; 12] = [1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 10_000];

/// A sync, or the lateness of a timer.
#[derive(Debug)]
struct Delay {
    ended: Instant,
    length: Duration,
    is_sync: bool,
}

/// How long the syncs of a store take, since it was opened. For the crates of dmux: any release may change it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SyncTimes {
    /// Rising durations, each with the number of syncs that took at most that long.
    pub at_most: [(Duration, u64); SYNC_BOUNDS_MS.len()],
    pub count: u64,
    pub total: Duration,
    /// The age of the sync that has not ended yet.
    pub running_for: Option<Duration>,
    /// The time that several recent syncs have taken at least. Zero on a healthy disk.
    pub repeated: Duration,
}

impl Default for SyncTimes {
    fn default() -> Self {
        let at_most = SYNC_BOUNDS_MS.map(|ms| (Duration::from_millis(ms), 0));
        Self { at_most, count: 0, total: Duration::ZERO, running_for: None, repeated: Duration::ZERO }
    }
}

impl SyncTimes {
    fn add(&mut self, length: Duration) {
        self.count += 1;
        self.total += length;
        for (bound, count) in &mut self.at_most {
            if length <= *bound {
                *count += 1;
            }
        }
    }
}

/// This member's last vote.
#[derive(Debug, Default, Clone, Copy)]
enum VoteWrite {
    #[default]
    None,
    Saving {
        since: Instant,
    },
    /// The other members need the time up to `awaited_until` for their next step.
    Saved {
        term: u64,
        awaited_until: Instant,
    },
}

/// The recent delays of this member.
#[derive(Debug, Default)]
pub(crate) struct Slowness {
    /// Oldest first.
    delays: VecDeque<Delay>,
    syncing_since: Option<Instant>,
    ended_syncs: SyncTimes,
    vote: VoteWrite,
}

impl Slowness {
    /// Records a delay that has ended now.
    pub(crate) fn delayed(&mut self, now: Instant, length: Duration) {
        self.record(Delay { ended: now, length, is_sync: false });
    }

    fn record(&mut self, new: Delay) {
        while self.delays.front().is_some_and(|delay| delay.ended + WINDOW <= new.ended) {
            self.delays.pop_front();
        }
        if (MIN_DELAY..=MAX_DELAY).contains(&new.length) {
            self.delays.push_back(new);
        }
    }

    /// The disk has begun a sync.
    pub(crate) fn sync_began(&mut self, now: Instant) {
        self.syncing_since = Some(now);
    }

    /// The sync has ended.
    pub(crate) fn sync_ended(&mut self, now: Instant) {
        if let Some(since) = self.syncing_since.take() {
            self.ended_syncs.add(now - since);
            self.record(Delay { ended: now, length: now - since, is_sync: true });
        }
    }

    /// The times of all syncs so far.
    pub(crate) fn sync_times(&self, now: Instant) -> SyncTimes {
        SyncTimes {
            running_for: self.syncing_since.map(|since| now - since),
            repeated: repeated(now, self.delays.iter().filter(|delay| delay.is_sync)),
            ..self.ended_syncs.clone()
        }
    }

    /// This member has begun to save a vote, for itself or for another member.
    pub(crate) fn vote_began(&mut self, now: Instant) {
        self.vote = VoteWrite::Saving { since: now };
    }

    /// The vote in this term is durable.
    pub(crate) fn vote_saved(&mut self, now: Instant, term: u64) {
        let VoteWrite::Saving { since } = self.vote else { return };
        let took = now - since;
        self.vote = if took < LONGEST_VOTE {
            VoteWrite::Saved { term, awaited_until: now + MAX_ELECTION_STEP.min(took * VOTE_FACTOR) }
        } else {
            // The candidate has given up.
            VoteWrite::None
        };
    }

    /// An entry of this term is committed, so its election is over.
    pub(crate) fn term_committed(&mut self, committed: u64) {
        if let VoteWrite::Saved { term, .. } = self.vote
            && term <= committed
        {
            self.vote = VoteWrite::None;
        }
    }

    /// The earliest time at which the election of this member's last vote may count as failed. Another election before
    /// that time would cancel it.
    pub(crate) fn election_end(&self, now: Instant) -> Option<Instant> {
        match self.vote {
            VoteWrite::None => None,
            VoteWrite::Saving { .. } => Some(now),
            VoteWrite::Saved { awaited_until, .. } => Some(awaited_until),
        }
    }

    /// Whether an election in which this member has voted may still succeed.
    pub(crate) fn is_electing(&self, now: Instant) -> bool {
        match self.vote {
            VoteWrite::None => false,
            VoteWrite::Saving { .. } => true,
            VoteWrite::Saved { awaited_until, .. } => now < awaited_until,
        }
    }

    /// The extension of this member's timeouts. Zero on a healthy machine.
    pub(crate) fn slack(&self, now: Instant) -> Duration {
        slack_for(repeated(now, self.delays.iter()))
    }

    /// The extension of the election timeout and of the lease. It includes the running sync, because the leader's
    /// messages wait for that sync. Reports of a quorum do not, so that a hung disk shows in them quickly.
    pub(crate) fn election_slack(&self, now: Instant) -> Duration {
        let running = self.syncing_since.map_or(Duration::ZERO, |since| now - since);
        self.slack(now).max(slack_for(running))
    }
}

/// The length that [`REPETITIONS`] of the recent delays have reached; zero if there are fewer.
fn repeated<'a>(now: Instant, delays: impl Iterator<Item = &'a Delay>) -> Duration {
    let recent = delays.filter(|delay| now < delay.ended + WINDOW);
    let mut lengths: Vec<Duration> = recent.map(|delay| delay.length).collect();
    lengths.sort_unstable();
    lengths.iter().nth_back(REPETITIONS - 1).copied().unwrap_or_default()
}

fn slack_for(delay: Duration) -> Duration {
    if delay < MIN_DELAY { Duration::ZERO } else { (delay * SLACK_FACTOR).min(MAX_SLACK) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn after(delays: &[Duration], now: Instant) -> Slowness {
        let mut slowness = Slowness::default();
        for delay in delays {
            slowness.delayed(now, *delay);
        }
        slowness
    }

    #[test]
    fn repeated_delays_extend_the_timeouts_for_a_while() {
        let now = Instant::now();
        let slowness = after(&[SECOND * 9, SECOND, MIN_DELAY, SECOND * 2], now);
        assert_eq!(slowness.slack(now), SECOND * 4);
        assert_eq!(slowness.slack(now + WINDOW), Duration::ZERO);
        assert_eq!(after(&[SECOND * 9; 3], now).slack(now), MAX_SLACK);
    }

    #[test]
    fn short_delays_rare_stalls_and_outages_extend_nothing() {
        let now = Instant::now();
        for delays in [&[MIN_DELAY / 2; 100][..], &[SECOND * 5; 2], &[SECOND * 60; 3]] {
            assert_eq!(after(delays, now).election_slack(now), Duration::ZERO, "{delays:?}");
        }
    }

    #[test]
    fn a_running_sync_delays_elections_and_no_report() {
        let start = Instant::now();
        let mut slowness = Slowness::default();
        slowness.sync_began(start);
        assert_eq!(slowness.election_slack(start + SECOND), SECOND * 4);
        assert_eq!(slowness.slack(start + SECOND), Duration::ZERO);
        slowness.sync_ended(start + SECOND);
        assert_eq!(slowness.election_slack(start + SECOND), Duration::ZERO);
    }

    #[test]
    fn the_times_of_syncs_are_counted_without_those_of_late_timers() {
        let mut now = Instant::now();
        let mut slowness = after(&[SECOND * 9; 3], now);
        for length in [Duration::ZERO, SECOND, SECOND * 2, SECOND * 11, SECOND * 3] {
            slowness.sync_began(now);
            now += length;
            slowness.sync_ended(now);
        }

        let times = slowness.sync_times(now);
        assert_eq!((times.count, times.total), (5, SECOND * 17));
        for class in [(Duration::from_millis(500), 1), (SECOND, 2), (SECOND * 10, 4)] {
            assert!(times.at_most.contains(&class), "{class:?}: {times:?}");
        }
        assert_eq!(times.repeated, SECOND);
        assert_eq!(slowness.sync_times(now + WINDOW).repeated, Duration::ZERO);
    }

    #[test]
    fn a_sync_that_hangs_shows_before_it_is_counted() {
        let start = Instant::now();
        let mut slowness = Slowness::default();
        slowness.sync_began(start);
        let times = slowness.sync_times(start + SECOND * 60);
        assert_eq!((times.running_for, times.count), (Some(SECOND * 60), 0));
    }

    #[test]
    fn an_election_gets_time_in_proportion_to_the_vote() {
        let start = Instant::now();
        let mut slowness = Slowness::default();
        assert!(!slowness.is_electing(start));
        slowness.vote_began(start);
        assert!(slowness.is_electing(start + SECOND * 5));
        slowness.vote_saved(start + SECOND * 6, 1);
        assert!(slowness.is_electing(start + SECOND * 17));
        assert!(!slowness.is_electing(start + SECOND * 18));
    }

    #[test]
    fn a_slow_vote_delays_no_election_once_its_leader_has_committed() {
        let start = Instant::now();
        let saved = start + SECOND * 9;
        let mut slowness = Slowness::default();
        slowness.vote_began(start);
        slowness.vote_saved(saved, 7);

        slowness.term_committed(6);
        assert!(slowness.is_electing(saved));
        slowness.term_committed(7);
        assert_eq!(slowness.election_end(saved), None);
    }

    #[test]
    fn a_disk_that_hung_during_a_vote_delays_no_election_afterwards() {
        let start = Instant::now();
        let mut slowness = Slowness::default();
        slowness.vote_began(start);
        slowness.vote_saved(start + LONGEST_VOTE, 1);
        assert!(!slowness.is_electing(start + LONGEST_VOTE));
    }
}
