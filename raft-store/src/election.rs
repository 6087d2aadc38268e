//! Election decisions: when a member starts an election, and which candidates it votes for. No clock, no network.
//!
//! openraft's own election timer is off. It would raise the term of a partitioned member again and again, and that
//! member's first message afterwards would depose the leader. So a member first sends a pre-vote request to all voters
//! (section 9.6 of Ongaro's dissertation), and openraft holds the election only when a majority would vote for the
//! member. The answer to a pre-vote also reports whether the candidate has been removed from the cluster.
//!
//! ```text
//!   the leader's last message ── election timeout ──▶ pre-vote ── a majority ──▶ openraft's election
//!            ▲                                           │ no majority: the voters have a leader or a longer log
//!            └────── next election timeout ◀─────────────┘
//! ```
//!
//! The timeout measures the silence of the others. So it does not run while this member gets no CPU, or while an
//! election waits for disks, and it is longer on a member that is slow itself (see `slowness`).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::ElectionTimeouts;
use crate::types::{LogId, StoredMembership};

/// Whether openraft holds a pre-vote of its own before an election. `election_task` has held this store's.
pub(crate) const WITH_PRE_VOTE: bool = false;
/// Minimum time for an election, as a multiple of the time that the pre-vote took. An election takes two round trips,
/// one for the pre-vote and one for the vote, and needs some reserve.
const MIN_ELECTION_FACTOR: u32 = 3;
/// Minimum distance between the elections of two followers after the leader's process has ended. All followers detect
/// that at once, so they start elections in turn: the first must have its votes before the second starts.
const STAGGER: Duration = Duration::from_millis(50);
/// Number of elections with this short distance. After them the normal election timeout applies.
const STAGGERED_ELECTIONS: u32 = 5;

/// The election timer of a member.
#[derive(Debug)]
pub(crate) struct ElectionTimer {
    patience: ElectionTimeouts,
    /// Start of the current wait: the last time at which the member had a leader, voted for another member, or started
    /// an election.
    since: Instant,
    /// A later start of the current wait, because of a stall or of an election that has ended.
    postponed: Instant,
    /// The time until which an election in which this member has voted may still succeed.
    election_end: Option<Instant>,
    /// Time from the start of the wait to the next election.
    wait: Duration,
    /// Extension of the wait, because this member is slow.
    slack: Duration,
    /// The last time at which the member had a leader.
    led: Instant,
    /// After the end of the leader's process: the time between this member's elections, and how many of them remain.
    turns: Option<(Duration, u32)>,
}

impl ElectionTimer {
    /// Starts with a full election timeout, so that an existing leader can reach the member first.
    pub(crate) fn new(patience: ElectionTimeouts, now: Instant) -> ElectionTimer {
        let wait = rand::random_range(patience.min..patience.max);
        ElectionTimer {
            patience,
            since: now,
            postponed: now,
            election_end: None,
            wait,
            slack: Duration::ZERO,
            led: now,
            turns: None,
        }
    }

    /// Sets this member's position among the voters, by id.
    pub(crate) fn set_position(&mut self, place: usize) {
        let patience = self.patience.for_position(place);
        if std::mem::replace(&mut self.patience, patience) != patience && self.turns.is_none() {
            self.wait = self.draw();
        }
    }

    /// There was a leader at this time: it sent a message, or this member was the leader.
    pub(crate) fn leader_seen(&mut self, at: Instant) {
        self.led = self.led.max(at);
        if at > self.since {
            self.since = at;
            self.wait = match self.turns.take() {
                Some(_) => self.draw(),
                None => self.wait.min(self.patience.max),
            };
        }
    }

    fn draw(&self) -> Duration {
        rand::random_range(self.patience.min..self.patience.max)
    }

    /// The leader's process has ended. `took` is the time that the check took. `others` is the number of other possible
    /// candidates; `before` of them start an election before this member.
    pub(crate) fn leader_ended(&mut self, now: Instant, took: Duration, before: usize, others: usize) {
        let turn = STAGGER.max(took * MIN_ELECTION_FACTOR);
        let times = |n: usize| turn * u32::try_from(n).unwrap_or(u32::MAX);
        let free = self.led + self.patience.earlier_lease;
        self.since = now;
        self.wait = free.saturating_duration_since(now) + times(before);
        self.turns = Some((times(others + 1), STAGGERED_ELECTIONS));
    }

    /// This member has voted for another one, which needs time to become the leader.
    pub(crate) fn voted_for_other(&mut self, now: Instant) {
        self.since = now;
    }

    /// This member has sent pre-vote requests. `took` is the time until the answers came.
    pub(crate) fn pre_vote_sent(&mut self, now: Instant, took: Duration) {
        self.since = now;
        self.turns = self.turns.and_then(|(every, left)| Some((every, left.checked_sub(1)?)));
        self.wait = self.turns.map_or_else(|| self.draw(), |(every, _)| every).max(took * MIN_ELECTION_FACTOR);
    }

    /// Lets the wait start at the `end` of a running election at the earliest. `None`: no election runs, or it is decided.
    pub(crate) fn set_election_end(&mut self, now: Instant, end: Option<Instant>) {
        // The time that the election has taken so far still counts when `end` is taken back.
        if let Some(end) = end {
            self.postpone(end.min(now));
        }
        self.election_end = end;
    }

    fn postpone(&mut self, until: Instant) {
        self.postponed = self.postponed.max(until);
    }

    /// This member has not run for `length`, up to `now`. The leader's messages may be waiting for it.
    pub(crate) fn stalled(&mut self, now: Instant, length: Duration) {
        self.postpone(now.min(self.start() + length));
    }

    /// Sets the extension of the election timeout. Returns the previous one.
    pub(crate) fn set_slack(&mut self, slack: Duration) -> Duration {
        std::mem::replace(&mut self.slack, slack)
    }

    fn start(&self) -> Instant {
        let start = self.since.max(self.postponed);
        self.election_end.map_or(start, |end| start.max(end))
    }

    /// The time of the next election, unless something happens before.
    pub(crate) fn due(&self) -> Instant {
        // A leader whose process has ended is not merely slow.
        let slack = if self.turns.is_some() { Duration::ZERO } else { self.slack };
        self.start() + self.wait + slack
    }

    /// Time without a leader, if it exceeds the shortest election timeout.
    pub(crate) fn leaderless(&self, now: Instant) -> Option<Duration> {
        Some(now.saturating_duration_since(self.led)).filter(|time| *time >= self.patience.min)
    }
}

/// The state of a voter that decides about a pre-vote.
#[derive(Debug)]
pub(crate) struct Voter<'a> {
    pub(crate) last_log: Option<LogId>,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: &'a StoredMembership,
    /// Whether the voter received a message from a leader within its lease, or is the leader.
    pub(crate) is_led: bool,
    /// Whether the voter has voted in an election that may still succeed.
    pub(crate) is_electing: bool,
}

/// The candidate's state in a pre-vote request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) id: u64,
    pub(crate) last_log: Option<LogId>,
    /// The log entry of the last membership that includes the candidate, as far as the candidate has it.
    pub(crate) member_by: Option<LogId>,
}

/// A voter's answer to a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PreVoteDecision {
    Granted,
    /// The voter has a leader.
    Led,
    /// The candidate would cancel a running election.
    Electing,
    /// The candidate's log lacks entries that may be committed.
    Behind,
    /// The candidate has been removed from the cluster.
    Removed,
}

impl Voter<'_> {
    /// Decides about a pre-vote for `candidate`.
    pub(crate) fn decide_pre_vote(&self, candidate: &Candidate) -> PreVoteDecision {
        // Compare the positions in the log: a candidate that has just joined is in a later membership than the voter
        // may have. Membership entries that are not applied do not count, because they may still be truncated.
        let is_member = self.membership.membership().get_node(&candidate.id).is_some();
        let is_later = candidate.member_by.is_some() && candidate.member_by < *self.membership.log_id();
        if !is_member && is_later && *self.membership.log_id() <= self.applied {
            PreVoteDecision::Removed
        } else if self.is_led {
            PreVoteDecision::Led
        } else if self.is_electing {
            PreVoteDecision::Electing
        } else if candidate.last_log < self.last_log {
            PreVoteDecision::Behind
        } else {
            PreVoteDecision::Granted
        }
    }
}

/// Whether `granted` is a majority. During a membership change it must be one of the old and of the new voters (joint
/// consensus).
pub(crate) fn is_majority(membership: &StoredMembership, granted: &BTreeSet<u64>) -> bool {
    let sets = membership.membership().get_joint_config();
    !sets.is_empty() && sets.iter().all(|voters| voters.intersection(granted).count() > voters.len() / 2)
}

/// The replacement of a removed member: the new voter, if there is exactly one.
pub(crate) fn successor(before: &BTreeSet<u64>, now: &BTreeSet<u64>) -> Option<u64> {
    let mut new = now.difference(before);
    new.next().copied().filter(|_| new.next().is_none())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::Membership;

    use super::*;
    use crate::status::Member;

    const PATIENCE: ElectionTimeouts = ElectionTimeouts {
        earlier_lease: Duration::from_secs(1),
        lease: Duration::from_secs(4),
        min: Duration::from_secs(6),
        max: Duration::from_secs(7),
        tick: Duration::from_secs(1),
        is_fixed: false,
    };

    fn at(term: u64, index: u64) -> Option<LogId> {
        Some(crate::types::log_id(term, 1, index))
    }

    fn members(log_id: Option<LogId>, sets: &[&[u64]]) -> StoredMembership {
        let sets: Vec<BTreeSet<u64>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, Member> = sets.iter().flatten().map(|&id| (id, Member::default())).collect();
        StoredMembership::new(log_id, Membership::new(sets, nodes).unwrap())
    }

    #[test]
    fn an_election_starts_after_the_timeout_without_a_leader() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let mut campaign = ElectionTimer::new(PATIENCE, start);
        assert!((start + second * 6..start + second * 7).contains(&campaign.due()));
        for n in 1..20 {
            campaign.leader_seen(start + second * n);
            assert!(campaign.due() >= start + second * (n + 6));
            assert_eq!(campaign.leaderless(start + second * (n + 5)), None);
        }
        // A late report of an earlier time has no effect.
        campaign.leader_seen(start);
        assert_eq!(campaign.leaderless(start + second * 26), Some(second * 7));
        assert!(campaign.due() < start + second * 26);
    }

    #[test]
    fn another_position_changes_the_election_timeout() {
        let start = Instant::now();
        let mut campaign = ElectionTimer::new(PATIENCE, start);
        for (place, seconds) in [(2, 10), (0, 6)] {
            campaign.set_position(place);
            let due = campaign.due();
            assert!((0..500).contains(&(due - start - Duration::from_secs(seconds)).as_millis()), "{:?}", due - start);
            campaign.set_position(place);
            assert_eq!(campaign.due(), due, "the timeout is unchanged");
        }
    }

    #[test]
    fn slow_answers_extend_the_election_timeout() {
        let start = Instant::now();
        let mut campaign = ElectionTimer::new(PATIENCE, start);
        campaign.pre_vote_sent(start, Duration::from_millis(1));
        assert!(campaign.due() < start + PATIENCE.max);
        campaign.pre_vote_sent(start, Duration::from_secs(5));
        assert_eq!(campaign.due(), start + Duration::from_secs(15));
        campaign.leader_seen(start + Duration::from_secs(1));
        assert!(campaign.due() <= start + Duration::from_secs(1) + PATIENCE.max);
    }

    #[test]
    fn a_stall_does_not_count_towards_the_election_timeout() {
        let start = Instant::now();
        let stall = Duration::from_secs(60);
        let mut campaign = ElectionTimer::new(PATIENCE, start);
        let due = campaign.due();
        campaign.stalled(start + PATIENCE.tick + stall, stall);
        assert_eq!(campaign.due(), due + stall);
    }

    #[test]
    fn a_slow_follower_of_a_crashed_leader_waits_only_for_a_running_election() {
        let start = Instant::now();
        let mut campaign = ElectionTimer::new(PATIENCE, start);
        campaign.set_slack(Duration::from_secs(8));
        assert!(campaign.due() >= start + PATIENCE.min + Duration::from_secs(8));
        campaign.leader_ended(start, Duration::ZERO, 0, 1);
        assert_eq!(campaign.due(), start + PATIENCE.earlier_lease);

        let election_end = start + Duration::from_secs(18);
        campaign.pre_vote_sent(campaign.due(), Duration::ZERO);
        let due_without_election = campaign.due();
        campaign.set_election_end(start, Some(election_end));
        assert_eq!(campaign.due(), election_end + STAGGER * 2);
        campaign.set_election_end(start, None);
        assert_eq!(campaign.due(), due_without_election);
    }

    #[test]
    fn followers_of_a_crashed_leader_start_staggered_elections() {
        let start = Instant::now();
        let (second, knock) = (Duration::from_secs(1), Duration::from_millis(1));
        let followers = [0, 1, 2].map(|before| {
            let mut campaign = ElectionTimer::new(PATIENCE, start);
            campaign.leader_seen(start + second);
            campaign.leader_ended(start + second + knock, knock, before, 2);
            campaign
        });
        let due = followers.each_ref().map(ElectionTimer::due);
        assert_eq!(due, [0, 1, 2].map(|before| start + second * 2 + STAGGER * before));
        let [mut first, ..] = followers;
        for n in 1..=STAGGERED_ELECTIONS {
            first.pre_vote_sent(due[0] + STAGGER * 3 * (n - 1), knock);
            assert_eq!(first.due(), due[0] + STAGGER * 3 * n);
        }
        // The short distance ends when no election succeeds, because the cause is a different one.
        first.pre_vote_sent(start + second * 10, knock);
        assert!(first.due() >= start + second * 16);
        let mut follower = ElectionTimer::new(PATIENCE, start);
        follower.leader_ended(start, knock, 1, 2);
        follower.leader_seen(start + second);
        assert!(follower.due() >= start + second * 7, "there is a leader");
    }

    #[test]
    fn a_pre_vote_needs_a_complete_log_and_no_leader() {
        let membership = members(at(1, 5), &[&[1, 2, 3]]);
        let voter = |is_led| Voter {
            last_log: at(2, 9),
            applied: at(2, 8),
            membership: &membership,
            is_led,
            is_electing: false,
        };
        let candidate = |id, last_log, member_by| Candidate { id, last_log, member_by };
        for (is_led, candidate, ballot) in [
            (false, candidate(2, at(2, 9), at(1, 5)), PreVoteDecision::Granted),
            (false, candidate(2, at(3, 7), at(1, 5)), PreVoteDecision::Granted),
            (true, candidate(2, at(2, 9), at(1, 5)), PreVoteDecision::Led),
            (false, candidate(2, at(2, 8), at(1, 5)), PreVoteDecision::Behind),
            (false, candidate(2, at(1, 20), at(1, 5)), PreVoteDecision::Behind),
            // The candidate was replaced while it was down.
            (false, candidate(4, at(1, 4), at(1, 4)), PreVoteDecision::Removed),
            (true, candidate(4, at(1, 4), at(1, 4)), PreVoteDecision::Removed),
            // The candidate has joined, and the voter, or both, lack that log entry.
            (false, candidate(4, at(2, 9), at(1, 6)), PreVoteDecision::Granted),
            (false, candidate(4, at(1, 5), None), PreVoteDecision::Behind),
        ] {
            assert_eq!(voter(is_led).decide_pre_vote(&candidate), ballot, "{candidate:?}, led: {is_led}");
        }
        let electing = Voter { is_electing: true, ..voter(false) };
        assert_eq!(electing.decide_pre_vote(&candidate(2, at(2, 9), at(1, 5))), PreVoteDecision::Electing);
        let unsure = Voter { applied: at(1, 4), ..voter(false) };
        assert_eq!(unsure.decide_pre_vote(&candidate(4, at(2, 9), at(1, 4))), PreVoteDecision::Granted);
    }

    #[test]
    fn a_majority_is_one_of_the_old_and_of_the_new_voters() {
        let joint = members(at(1, 5), &[&[1, 2, 3], &[3, 4, 5]]);
        let granted = |ids: &[u64]| is_majority(&joint, &ids.iter().copied().collect());
        assert!(granted(&[1, 3, 4]));
        assert!(!granted(&[1, 2, 3]) && !granted(&[3, 4, 5]));
        assert!(!is_majority(&StoredMembership::default(), &BTreeSet::from([1])));
        assert!(is_majority(&members(at(1, 1), &[&[7]]), &BTreeSet::from([7])));
    }

    #[test]
    fn one_new_voter_is_the_successor_and_several_are_not() {
        let before = BTreeSet::from([1, 2, 3]);
        assert_eq!(successor(&before, &BTreeSet::from([1, 3, 4])), Some(4));
        assert_eq!(successor(&before, &BTreeSet::from([1, 3])), None);
        assert_eq!(successor(&before, &BTreeSet::from([3, 4, 5])), None);
    }
}
