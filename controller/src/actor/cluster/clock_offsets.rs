//! Clock offsets between controllers, and the cluster's time.
//!
//! Leases, penalties and expiries follow from the time stamps of commands. Any controller may propose a command, and
//! the clock of its machine may be wrong by days. Each controller therefore compares its clock with those of the
//! voters. While its clock is more than [`MAX_OFFSET`] off, it uses the time on which a majority of them agree, so a
//! lease lasts equally long wherever it is claimed.
//!
//! [`keep_synchronised`] is the task that does this. The *voters* are the controllers that vote in Raft. The machine's
//! own clock is never set: only the [`WallClock`] of this process is.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use dmux_api::v1::GetClockRequest;
use dmux_api::v1::nodes_client::NodesClient;
use dmux_raft_store::Store;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::actor::clock::WallClock;
use crate::calls::PeerChannel;
use crate::certificates::Span;
use crate::internal::model::NodeId;
use crate::replicated::Replicated;

/// Offset from which on a clock is wrong. Clocks that NTP keeps differ by milliseconds.
pub(crate) const MAX_OFFSET: Duration = Duration::from_secs(1);
/// Interval between comparisons.
const COMPARE_EVERY: Duration = Duration::from_secs(10);
/// Interval between comparisons before a majority has agreed.
const RETRY_EVERY: Duration = Duration::from_millis(250);
/// Comparisons after which no agreement is expected, because the other controllers may run a release without
/// `GetClock`.
const MAX_TRIES_FOR_AGREEMENT: u32 = 20;
/// Interval between checks whether the machine's own clock was set, or stood still while the machine was suspended.
const CHECK_OWN_EVERY: Duration = Duration::from_secs(1);
/// Deadline of `GetClock`. Half the round trip is the uncertainty of the reading.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// Interval between log lines about the same wrong clock.
const REMIND_EVERY: Duration = Duration::from_secs(3600);

const MAX_OFFSET_MS: i64 = MAX_OFFSET.as_millis() as i64;

/// A reading of a clock, as the time that it would have shown when the [`WallClock`] was made. Readings of different
/// moments are comparable that way, even if this machine's clock is set in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reading {
    /// ms since the Unix epoch.
    pub at_start_ms: i64,
    /// Maximum error, either way.
    pub uncertain_ms: i64,
}

impl Reading {
    /// Reading of a clock that showed `unix_ms` at an unknown moment between the request and the response.
    fn of(unix_ms: u64, request: Duration, response: Duration) -> Self {
        let half_round_trip = response.saturating_sub(request) / 2;
        let signed = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let unix_ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
        // The reading is dated to the middle of the round trip. The extra millisecond covers the rounding.
        Self {
            at_start_ms: unix_ms.saturating_sub(signed(request + half_round_trip)),
            uncertain_ms: signed(half_round_trip) + 1,
        }
    }

    fn offset_from(self, other: Self) -> i64 {
        self.at_start_ms.saturating_sub(other.at_start_ms)
    }

    /// Whether the two clocks differ by more than [`MAX_OFFSET`], even with the maximum errors of both readings.
    fn contradicts(self, other: Self) -> bool {
        let uncertain_ms = self.uncertain_ms.saturating_add(other.uncertain_ms);
        self.offset_from(other).saturating_abs().saturating_sub(uncertain_ms) > MAX_OFFSET_MS
    }
}

/// The clock that others are compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reference {
    /// The cluster's time, on which a majority of the voters agree.
    Majority(Reading),
    /// The leader's clock, where no majority agrees: which of two clocks is wrong cannot be known.
    Leader(Reading),
}

impl Reference {
    /// How far a clock is from the reference.
    pub(crate) fn compare(self, clock: Reading) -> Offset {
        let (Self::Majority(reference) | Self::Leader(reference)) = self;
        Offset { ms: clock.offset_from(reference), is_wrong: clock.contradicts(reference), from: self }
    }
}

/// Offset of a clock from the reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Offset {
    /// Negative: it is behind.
    pub ms: i64,
    /// More than [`MAX_OFFSET`] for certain.
    pub is_wrong: bool,
    from: Reference,
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = if self.ms < 0 { "behind" } else { "ahead of" };
        let reference = match self.from {
            Reference::Majority(_) => "those of most voters",
            Reference::Leader(_) => "the leader's, and no majority shows which of the two is right",
        };
        write!(f, "{} {direction} {reference}", Span(Duration::from_millis(self.ms.unsigned_abs())))
    }
}

/// The median of the largest set of clocks that agree, if that is a majority of the voters.
fn majority_time(voters: usize, clocks: impl Iterator<Item = Reading>) -> Option<Reading> {
    let mut clocks: Vec<_> = clocks.collect();
    clocks.sort_unstable_by_key(|clock| clock.at_start_ms);

    // The clocks are sorted, so a set that agrees is a window whose two ends agree.
    let majority = voters / 2 + 1;
    for count in (majority..=clocks.len()).rev() {
        if let Some(set) = clocks.windows(count).find(|set| !set[count - 1].contradicts(set[0])) {
            return Some(set[count / 2]);
        }
    }
    None
}

/// The last readings of the voters' clocks.
#[derive(Debug, Default)]
struct Clocks {
    readings: BTreeMap<NodeId, Reading>,
    /// The last time on which a majority has agreed. It stays when the agreement ends.
    majority: Option<Reading>,
}

impl Clocks {
    /// Takes new readings and returns the reference. The last reading of a voter that does not answer still counts.
    fn update(
        &mut self,
        voters: &[NodeId],
        leader: Option<NodeId>,
        readings: impl IntoIterator<Item = (NodeId, Reading)>,
    ) -> Option<Reference> {
        self.readings.extend(readings);
        self.readings.retain(|node, _| voters.contains(node));
        self.majority = majority_time(voters.len(), self.readings.values().copied()).or(self.majority);
        if let Some(majority) = self.majority {
            return Some(Reference::Majority(majority));
        }
        self.readings.get(&leader?).copied().map(Reference::Leader)
    }
}

/// The result of a comparison.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Comparison {
    /// Comparisons so far while there was a leader.
    tries: u32,
    /// `None` while neither a majority nor the leader has answered.
    pub reference: Option<Reference>,
    /// The offset of this machine's clock.
    pub own: Option<Offset>,
}

impl Comparison {
    /// Whether the cluster's time is known, or no agreement on it is expected any more.
    fn is_settled(&self) -> bool {
        matches!(self.reference, Some(Reference::Majority(_))) || self.tries >= MAX_TRIES_FOR_AGREEMENT
    }
}

/// Returns once the wall clock shows the cluster's time, or no agreement on it is expected.
pub(crate) async fn settled(mut comparisons: watch::Receiver<Comparison>) {
    // The sender is dropped only when the controller stops.
    let _ = comparisons.wait_for(Comparison::is_settled).await;
}

/// Reads the clock of another node's machine. `None` if it does not answer, or runs a release without `GetClock`.
pub(crate) async fn read(store: &Store<Replicated>, node: NodeId, wall: &WallClock) -> Option<Reading> {
    let mut client = NodesClient::new(PeerChannel::at(store, node, ANSWER_WITHIN));
    let request = wall.since_start();
    let clock = client.get_clock(GetClockRequest {}).await.ok()?.into_inner();
    Some(Reading::of(clock.unix_ms, request, wall.since_start()))
}

/// Reads the clock of this machine.
pub(crate) fn read_own(wall: &WallClock) -> Reading {
    let now = wall.since_start();
    Reading::of(wall.machine_ms(), now, now)
}

/// Keeps the wall clock at the cluster's time, logs a wrong clock of this machine, and publishes each comparison.
pub(crate) async fn keep_synchronised(
    store: Store<Replicated>,
    wall: WallClock,
    comparisons: watch::Sender<Comparison>,
) {
    let mut clocks = Clocks::default();
    let mut log = WrongClockLog::default();
    let mut tries = 0_u32;
    loop {
        let status = store.status();
        let voters: Vec<_> = status.voters.keys().copied().collect();
        let others = voters.iter().copied().filter(|node| *node != status.id);
        let mut readings = read_all(&store, others, &wall).await;
        let own = read_own(&wall);
        readings.push((status.id, own));

        let reference = clocks.update(&voters, status.leader, readings);
        let offset = reference.map(|reference| reference.compare(own));
        // Only a majority may overrule this machine's clock, and only if that is wrong for certain.
        if let Some(Reference::Majority(majority)) = reference {
            let is_wrong = offset.is_some_and(|offset| offset.is_wrong);
            let trusted = if is_wrong { majority } else { own };
            wall.set(trusted.at_start_ms);
        }
        if let Some(offset) = offset {
            log.follow(offset);
        }

        if status.leader.is_some() {
            tries = tries.saturating_add(1);
        }
        let comparison = Comparison { tries, reference, own: offset };
        comparisons.send_replace(comparison);
        if comparison.is_settled() {
            wait_for_next_comparison(&wall, own).await;
        } else {
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }
}

/// Reads the clocks of these nodes at the same time. Leaves out those that do not answer.
async fn read_all(
    store: &Store<Replicated>,
    nodes: impl Iterator<Item = NodeId>,
    wall: &WallClock,
) -> Vec<(NodeId, Reading)> {
    let mut requests = JoinSet::new();
    for node in nodes {
        let store = store.clone();
        let wall = wall.clone();
        requests.spawn(async move { Some((node, read(&store, node, &wall).await?)) });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

/// Waits for [`COMPARE_EVERY`], or less if this machine's clock jumps away from its reading `own`.
async fn wait_for_next_comparison(wall: &WallClock, own: Reading) {
    let compared = Instant::now();
    while compared.elapsed() < COMPARE_EVERY && !read_own(wall).contradicts(own) {
        tokio::time::sleep(CHECK_OWN_EVERY).await;
    }
}

/// Logs that this machine's clock is wrong, again after each [`REMIND_EVERY`], and once when it is right again.
#[derive(Default)]
struct WrongClockLog {
    /// The time of the last warning; `None` while the clock is right.
    warned_at: Option<Instant>,
}

impl WrongClockLog {
    fn follow(&mut self, offset: Offset) {
        if offset.is_wrong {
            if self.warned_at.is_none_or(|at| at.elapsed() >= REMIND_EVERY) {
                self.warned_at = Some(Instant::now());
                tracing::warn!("the clock of this machine is {offset}: set it, and keep it synchronised by NTP");
            }
        } else if self.warned_at.is_some() {
            self.warned_at = None;
            tracing::info!("the clock of this machine is right again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;

    fn reading(at_start_ms: i64) -> Reading {
        Reading { at_start_ms, uncertain_ms: 5 }
    }

    fn readings(clocks: &[(NodeId, i64)]) -> Vec<(NodeId, Reading)> {
        clocks.iter().map(|&(node, at)| (node, reading(at))).collect()
    }

    #[test]
    fn the_majoritys_time_counts_while_one_voter_is_wrong_and_another_silent() {
        let (mut clocks, majority) = (Clocks::default(), Some(Reference::Majority(reading(40))));
        let first = clocks.update(&[1, 2, 3], Some(3), readings(&[(1, 0), (3, 2 * DAY)]));
        assert_eq!(first, Some(Reference::Leader(reading(2 * DAY))), "2 has not answered yet");
        assert_eq!(clocks.update(&[1, 2, 3], Some(3), readings(&[(1, 0), (2, 40), (3, 2 * DAY)])), majority);
        assert_eq!(clocks.update(&[1, 2, 3], Some(3), readings(&[(1, 10), (3, 2 * DAY)])), majority, "2 is silent");
        assert_eq!(clocks.update(&[1, 3], Some(3), readings(&[(1, 10), (3, 2 * DAY)])), majority, "2 has left");
        let alone = Clocks::default().update(&[1], Some(1), readings(&[(1, 7)]));
        assert_eq!(alone, Some(Reference::Majority(reading(7))));
    }

    #[test]
    fn a_clock_is_wrong_only_beyond_the_error_of_its_reading() {
        let (request, response) = (Duration::from_millis(1000), Duration::from_millis(1400));
        let slow = Reading::of(9_000, request, response);
        assert_eq!(slow, Reading { at_start_ms: 7_800, uncertain_ms: 201 });
        let exact = |at_start_ms| Reading { at_start_ms, uncertain_ms: 0 };
        assert!(!slow.contradicts(exact(7_800 - MAX_OFFSET_MS - 201)));
        assert!(exact(7_800 - MAX_OFFSET_MS - 202).contradicts(slow));
        let offset = Reference::Majority(exact(0)).compare(exact(2 * DAY));
        assert_eq!(offset.to_string(), "2 days ahead of those of most voters");
        assert!(Reference::Leader(exact(5_000)).compare(exact(0)).to_string().starts_with("5 s behind the leader's"));
    }

    #[test]
    fn a_synchronised_wall_clock_ignores_changes_of_the_machine_clock() {
        let machine = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(5_000));
        let shown = machine.clone();
        let wall = WallClock::of(move || Duration::from_millis(shown.load(std::sync::atomic::Ordering::Relaxed)));
        assert_eq!(wall.unix_ms(), 5_000);
        wall.set(7_000);
        machine.store(900_000_000, std::sync::atomic::Ordering::Relaxed);
        assert!((7_000..900_000).contains(&wall.unix_ms()), "{}", wall.unix_ms());
        assert_eq!(wall.machine_ms(), 900_000_000);
    }
}
