//! Reachability of the members, and the time of the leader's last message.
//!
//! Calls to an unreachable member fail ten times a second. The log gets one line when the member becomes unreachable,
//! one when it is reachable again, and rare reminders in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

/// Time of failed calls after which a member is logged as unreachable. A restart or a lost packet is shorter.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// Interval of the reminders about an unreachable member.
const REMIND_EVERY: Duration = Duration::from_secs(600);

/// A change to log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReachabilityChange {
    /// The member is unreachable, for this long so far.
    Gone(Duration),
    /// The member is reachable again, after this time.
    Back(Duration),
}

/// Reachability of one member.
#[derive(Debug, Default)]
struct Reachability {
    heard: Option<Instant>,
    /// The last answer to a call of this node.
    answered: Option<Instant>,
    /// The member cannot call this node, which is its leader.
    cannot_call_back: bool,
    silence: Option<Silence>,
}

#[derive(Debug, Clone, Copy)]
struct Silence {
    since: Instant,
    told: Option<Instant>,
}

impl Reachability {
    fn answered(&mut self, now: Instant) -> Option<ReachabilityChange> {
        self.heard = Some(now);
        self.answered = Some(now);
        let silence = self.silence.take()?;
        silence.told.map(|_| ReachabilityChange::Back(now.saturating_duration_since(silence.since)))
    }

    fn missed(&mut self, now: Instant) -> Option<ReachabilityChange> {
        let silence = self.silence.get_or_insert(Silence { since: now, told: None });
        let time = now.saturating_duration_since(silence.since);
        let due = match silence.told {
            None => time >= UNREACHABLE_AFTER,
            Some(told) => now.saturating_duration_since(told) >= REMIND_EVERY,
        };
        due.then(|| {
            silence.told = Some(now);
            ReachabilityChange::Gone(time)
        })
    }
}

/// The times of the last messages from each member, and the state of the leader.
pub(crate) struct PeerActivity {
    members: Mutex<BTreeMap<u64, Reachability>>,
    leader: Mutex<Leader>,
    /// Notified when a leader's connection has closed.
    ended: Notify,
    /// This node is the leader, and no majority answers it.
    lacks_majority: AtomicBool,
    /// This node is the leader, and makes another one the leader.
    is_handing_over: AtomicBool,
}

struct Leader {
    heard: Instant,
    /// The leader with a closed connection, until the election task has checked it.
    hung_up: Option<u64>,
    /// Whether the leader's process has ended.
    gone: bool,
    /// Number of snapshots that a leader is sending. One of release 0.1.2 or earlier sends no heartbeats meanwhile.
    sending: usize,
    /// A leader has sent a message since this node started.
    has_sent: bool,
    /// The leader has reported that no majority answers it.
    lacks_majority: bool,
    /// The leader that this node cannot call.
    uncallable: Option<u64>,
}

impl Leader {
    fn heard(&self, now: Instant) -> Instant {
        if self.sending > 0 { now } else { self.heard }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl PeerActivity {
    /// Starts as if a leader had just sent a message, so that a leader has time to contact a started member.
    pub(crate) fn new() -> PeerActivity {
        let leader = Leader {
            heard: Instant::now(),
            hung_up: None,
            gone: false,
            sending: 0,
            has_sent: false,
            lacks_majority: false,
            uncallable: None,
        };
        PeerActivity {
            members: Mutex::default(),
            leader: Mutex::new(leader),
            ended: Notify::new(),
            lacks_majority: AtomicBool::new(false),
            is_handing_over: AtomicBool::new(false),
        }
    }

    /// A message came from a member.
    pub(crate) fn heard(&self, id: u64) {
        lock(&self.members).entry(id).or_default().heard = Some(Instant::now());
    }

    /// A member answered a call.
    pub(crate) fn answered(&self, id: u64) {
        if let Some(ReachabilityChange::Back(after)) =
            lock(&self.members).entry(id).or_default().answered(Instant::now())
        {
            tracing::info!(member = id, ?after, "a member is reachable again");
        }
    }

    /// A call to a member failed, or was refused.
    pub(crate) fn missed(&self, id: u64, why: &str) {
        if let Some(ReachabilityChange::Gone(since)) = lock(&self.members).entry(id).or_default().missed(Instant::now())
        {
            tracing::warn!(member = id, ?since, why, "a member is unreachable");
        }
    }

    /// Time since the last message from a member.
    pub(crate) fn silent_for(&self, id: u64) -> Option<Duration> {
        Some(lock(&self.members).get(&id)?.heard?.elapsed())
    }

    /// A message came from leader `id`, which this member follows. Returns whether this member cannot call that leader.
    pub(crate) fn led(&self, id: u64, lacks_majority: bool) -> bool {
        let mut leader = lock(&self.leader);
        leader.heard = Instant::now();
        leader.gone = false;
        leader.has_sent = true;
        leader.lacks_majority = lacks_majority;
        leader.uncallable = leader.uncallable.filter(|uncallable| *uncallable == id);
        leader.uncallable.is_some()
    }

    /// Whether a leader has reached this member since its start.
    pub(crate) fn has_heard_leader(&self) -> bool {
        lock(&self.leader).has_sent
    }

    /// Whether leader `id` sent a message within this time, has a majority, and can be called.
    pub(crate) fn has_useful_leader(&self, id: u64, within: Duration) -> bool {
        let is_led = self.is_led(within);
        let leader = lock(&self.leader);
        is_led && !leader.lacks_majority && leader.uncallable != Some(id)
    }

    pub(crate) fn set_uncallable_leader(&self, id: Option<u64>) {
        lock(&self.leader).uncallable = id;
    }

    /// Records whether a follower has reported that it cannot call this node.
    pub(crate) fn set_cannot_call_back(&self, id: u64, cannot_call_back: bool) {
        lock(&self.members).entry(id).or_default().cannot_call_back = cannot_call_back;
    }

    /// The members that have answered within this time, and those of them that cannot call this node.
    pub(crate) fn followers(&self, within: Duration) -> (BTreeSet<u64>, BTreeSet<u64>) {
        let members = lock(&self.members);
        let answering = members.iter().filter(|(_, member)| member.answered.is_some_and(|at| at.elapsed() < within));
        let unable_to_call = answering.clone().filter(|(_, member)| member.cannot_call_back);
        (answering.map(|(id, _)| *id).collect(), unable_to_call.map(|(id, _)| *id).collect())
    }

    pub(crate) fn lacks_majority(&self) -> bool {
        self.lacks_majority.load(Ordering::Acquire)
    }

    /// Returns whether the value has changed.
    pub(crate) fn set_lacks_majority(&self, lacks: bool) -> bool {
        self.lacks_majority.swap(lacks, Ordering::AcqRel) != lacks
    }

    pub(crate) fn set_handing_over(&self, is_handing_over: bool) {
        self.is_handing_over.store(is_handing_over, Ordering::Release);
    }

    /// The reason why this leader adds nothing to its log. An entry that cannot be committed now might be at any later
    /// time, long after its proposer has given up.
    pub(crate) fn reason_to_refuse_commands(&self) -> Option<&'static str> {
        if self.lacks_majority() {
            return Some("no majority answers the leader");
        }
        self.is_handing_over.load(Ordering::Acquire).then_some("the leader hands over to another node")
    }

    /// The connection from leader `id` has closed.
    pub(crate) fn leader_disconnected(&self, id: u64) {
        lock(&self.leader).hung_up = Some(id);
        self.ended.notify_one();
    }

    /// Waits for a closed connection of a leader that the election task has not checked yet.
    pub(crate) async fn wait_leader_disconnected(&self) {
        while lock(&self.leader).hung_up.is_none() {
            self.ended.notified().await;
        }
    }

    /// Takes the leader with a closed connection, so that it is checked once.
    pub(crate) fn take_disconnected_leader(&self) -> Option<u64> {
        lock(&self.leader).hung_up.take()
    }

    /// The leader's process has ended. There is no leader until the next leader's message.
    pub(crate) fn gone(&self) {
        lock(&self.leader).gone = true;
    }

    /// Whether a leader sent a message within this time.
    pub(crate) fn is_led(&self, within: Duration) -> bool {
        let leader = lock(&self.leader);
        !leader.gone && leader.heard(Instant::now()).elapsed() < within
    }

    /// The time of the leader's last message.
    pub(crate) fn leader_heard(&self) -> Instant {
        lock(&self.leader).heard(Instant::now())
    }

    /// The leader has started to send a snapshot.
    pub(crate) fn snapshot_started(&self) -> SnapshotTransfer<'_> {
        lock(&self.leader).sending += 1;
        SnapshotTransfer(self)
    }
}

/// Until this is dropped, the leader counts as having just sent a message.
pub(crate) struct SnapshotTransfer<'a>(&'a PeerActivity);

impl Drop for SnapshotTransfer<'_> {
    fn drop(&mut self) {
        let mut leader = lock(&self.0.leader);
        leader.sending -= 1;
        leader.heard = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_and_its_end_are_logged_once() {
        let (start, tenth) = (Instant::now(), Duration::from_millis(100));
        let mut member = Reachability::default();
        assert_eq!(member.answered(start), None);
        // A day with ten attempts a second.
        let day = 24 * 60 * 60 * 10;
        let told: Vec<ReachabilityChange> = (0..day).filter_map(|n| member.missed(start + tenth * n)).collect();
        assert_eq!(
            told[..2],
            [ReachabilityChange::Gone(UNREACHABLE_AFTER), ReachabilityChange::Gone(UNREACHABLE_AFTER + REMIND_EVERY)]
        );
        assert!(told.len() <= 144, "{} lines a day", told.len());
        assert_eq!(member.answered(start + tenth * day), Some(ReachabilityChange::Back(tenth * day)));
        assert_eq!(member.answered(start + tenth * day), None);
    }

    #[test]
    fn a_single_failure_is_not_logged() {
        let start = Instant::now();
        let mut member = Reachability::default();
        for n in 0..100 {
            assert_eq!(member.missed(start + UNREACHABLE_AFTER * n), None);
            assert_eq!(member.answered(start + UNREACHABLE_AFTER * n), None);
        }
    }

    #[test]
    fn a_leader_that_sends_a_snapshot_counts_as_heard() {
        let (start, now) = (Instant::now(), Instant::now() + UNREACHABLE_AFTER);
        let leader = |sending| Leader {
            heard: start,
            hung_up: None,
            gone: false,
            sending,
            has_sent: false,
            lacks_majority: false,
            uncallable: None,
        };
        assert_eq!(leader(1).heard(now), now);
        assert_eq!(leader(0).heard(now), start);
        let contacts = PeerActivity::new();
        drop((contacts.snapshot_started(), contacts.snapshot_started()));
        assert_eq!(lock(&contacts.leader).sending, 0);
    }

    #[tokio::test]
    async fn a_crashed_leader_counts_as_absent_until_the_next_message() {
        let contacts = PeerActivity::new();
        assert!(contacts.is_led(UNREACHABLE_AFTER));
        contacts.leader_disconnected(3);
        contacts.wait_leader_disconnected().await;
        assert_eq!((contacts.take_disconnected_leader(), contacts.take_disconnected_leader()), (Some(3), None));
        assert!(contacts.is_led(UNREACHABLE_AFTER), "a connection may end for other reasons");
        contacts.gone();
        assert!(!contacts.is_led(UNREACHABLE_AFTER));
        contacts.led(2, false);
        assert!(contacts.is_led(UNREACHABLE_AFTER));
    }
}
