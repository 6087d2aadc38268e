//! Event bus for `Watch` subscribers of the operator API.
//!
//! ```text
//!   actor ──publish──▶ event bus ──(one bounded ring, with a position for each subscriber)──▶ the API's streams
//!   store.changed() ─▶ change feed ──publish──▲
//! ```
//!
//! Publishing never blocks: a subscriber that falls behind the ring loses events, receives their number, and continues.
//!
//! The actor publishes what it observes itself. The [`ChangeFeed`] is a task that makes events from the replicated
//! state. It keeps a copy of the relevant parts (a [`Follower`]), and compares the replica with it after each change.

mod messages;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::event::What;
use dmux_api::v1::{self, Event};
use dmux_raft_store::Store;
use parking_lot::Mutex;
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use self::messages::to_message;
use super::clock::WallClock;
use super::cluster::events::{ClusterView, DrainedGateways, NodeChanges, PeerStates, node_event};
use crate::events::{ClusterEvent, Follower};
use crate::groups::MemberChange;
use crate::replicated::Replicated;

/// Size of the event ring. A subscriber that is further behind loses the oldest events.
pub(crate) const WATCH_QUEUE: usize = 1024;
/// Maximum number of subscribers.
pub(crate) const MAX_WATCHERS: usize = 64;
/// Maximum number of pending subscriptions.
const MAX_PENDING_SUBSCRIPTIONS: usize = 16;
/// Interval at which the other controllers are called while there are subscribers, and its increase for each of them.
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(10);

/// An event stream of the operator API.
pub(crate) type Events = Pin<Box<dyn Stream<Item = Result<Event, Status>> + Send>>;

/// A handle for publishing. Clones share the ring.
#[derive(Debug, Clone)]
pub(crate) struct EventBus {
    gateway: u32,
    wall: WallClock,
    events: broadcast::Sender<Arc<Event>>,
    /// Number of the last event. Locked while an event is sent, so that subscribers receive events in order.
    sequence: Arc<Mutex<u64>>,
}

impl EventBus {
    /// Each event will carry this gateway id, and the time of `wall`.
    pub(crate) fn new(gateway: u32, wall: WallClock) -> Self {
        Self { gateway, wall, events: broadcast::Sender::new(WATCH_QUEUE), sequence: Arc::default() }
    }

    /// Whether there are subscribers.
    pub(crate) fn has_subscribers(&self) -> bool {
        self.events.receiver_count() > 0
    }

    /// Publishes events to all subscribers. Never blocks, and costs next to nothing without subscribers.
    pub(crate) fn publish(&self, happened: impl IntoIterator<Item = ClusterEvent>) {
        self.publish_messages(happened.into_iter().filter_map(to_message));
    }

    /// Publishes the change of an anycast group's member. `name` returns the group's address as users know it, and is
    /// called only if there are subscribers.
    pub(crate) fn publish_member(&self, change: MemberChange, name: impl FnOnce() -> String) {
        if self.has_subscribers()
            && let Some(What::Member(event)) = to_message(ClusterEvent::Member(change))
        {
            self.publish_messages([What::Member(v1::MemberEvent { group: name(), ..event })]);
        }
    }

    fn publish_messages(&self, messages: impl IntoIterator<Item = What>) {
        if !self.has_subscribers() {
            return;
        }
        let mut sequence = self.sequence.lock();
        for what in messages {
            *sequence += 1;
            // Fails if the last subscriber has just disconnected.
            let _ = self.events.send(Arc::new(self.event(*sequence, what)));
        }
    }

    fn event(&self, sequence: u64, what: What) -> Event {
        Event { sequence, at_ms: self.wall.unix_ms(), gateway: self.gateway, what: Some(what) }
    }

    /// Adds a subscriber. Its first event says how far the state is, and all later events follow.
    fn subscribe(&self, follower: &Follower) -> Events {
        let sequence = self.sequence.lock();
        let receiver = self.events.subscribe();
        let (registrations, gateways) = follower.counts();
        let marker = v1::SnapshotMarker {
            applied: follower.applied(),
            registrations: registrations as u64,
            gateways: gateways as u64,
        };
        let first = self.event(*sequence, What::Snapshot(marker));
        drop(sequence);

        let bus = self.clone();
        let rest = BroadcastStream::new(receiver).map(move |event| match event {
            Ok(event) => Ok(Event::clone(&event)),
            // No sequence number. The gap before the next event's number is the number of lost events.
            Err(BroadcastStreamRecvError::Lagged(missed)) => Ok(bus.event(0, What::Missed(missed))),
        });
        Box::pin(tokio_stream::once(Ok(first)).chain(rest))
    }
}

/// Adds subscribers, and publishes the changes of the replicated state.
pub(crate) struct ChangeFeed {
    store: Store<Replicated>,
    bus: EventBus,
    drained: DrainedGateways,
    /// The states of other operators' clusters.
    peer_clusters: PeerStates,
    subscriptions: mpsc::Receiver<oneshot::Sender<Result<Events, Status>>>,
}

/// A handle to subscribe.
#[derive(Debug, Clone)]
pub(crate) struct SubscribeHandle(mpsc::Sender<oneshot::Sender<Result<Events, Status>>>);

impl SubscribeHandle {
    /// Adds a subscriber.
    pub(crate) async fn subscribe(&self) -> Result<Events, Status> {
        let stopped = || Status::unavailable("the controller stops");
        let (answer, events) = oneshot::channel();
        self.0.send(answer).await.map_err(|_| stopped())?;
        events.await.map_err(|_| stopped())?
    }
}

impl ChangeFeed {
    /// Returns the task, and the handle by which the operator API subscribes.
    pub(crate) fn new(store: Store<Replicated>, bus: EventBus) -> (Self, SubscribeHandle) {
        let (requests, subscriptions) = mpsc::channel(MAX_PENDING_SUBSCRIPTIONS);
        let feed = Self {
            store,
            bus,
            drained: DrainedGateways::default(),
            peer_clusters: PeerStates::default(),
            subscriptions,
        };
        (feed, SubscribeHandle(requests))
    }

    /// Runs until all handles are dropped.
    pub(crate) async fn run(mut self) {
        let mut changed = self.store.changed();
        // The follower exists only while there are subscribers, because its copy of the state costs memory and time.
        let mut follower: Option<Follower> = None;
        // The task `follow_nodes` also runs only while there are subscribers. Dropping the set ends it.
        let mut node_task = JoinSet::new();
        loop {
            if follower.is_none() {
                node_task = JoinSet::new();
            } else if node_task.is_empty() {
                node_task.spawn(follow_nodes(self.store.clone(), self.bus.clone()));
            }

            tokio::select! {
                subscription = self.subscriptions.recv() => {
                    let Some(reply) = subscription else { return };
                    // The receiver may have been dropped, which ends the subscription.
                    let _ = reply.send(self.add_subscriber(&mut follower));
                }
                alive = changed.changed(), if follower.is_some() => {
                    if alive.is_err() {
                        return;
                    }
                    changed.mark_unchanged();
                    self.publish_changes(&mut follower);
                }
            }
        }
    }

    fn add_subscriber(&mut self, follower: &mut Option<Follower>) -> Result<Events, Status> {
        // Earlier changes are published first, because they are only for the existing subscribers.
        self.publish_changes(follower);
        let follower = follower.get_or_insert_with(|| self.store.read(|replica| Follower::new(replica)));
        if self.bus.events.receiver_count() >= MAX_WATCHERS {
            return Err(Status::resource_exhausted(format!("{MAX_WATCHERS} clients watch already; stop one")));
        }
        Ok(self.bus.subscribe(follower))
    }

    /// Publishes the differences between the replica and the follower's copy of it. Drops the copy if nobody listens.
    fn publish_changes(&mut self, follower: &mut Option<Follower>) {
        if !self.bus.has_subscribers() {
            *follower = None;
        }
        if let Some(follower) = follower {
            self.bus.publish(self.store.read(|replica| follower.follow(replica)));
        }
        self.bus.publish_messages(self.store.read(|replica| self.drained.follow(replica)));
        self.bus.publish_messages(self.store.read(|replica| self.peer_clusters.follow(replica)));
    }
}

/// Publishes the changes of leader, quorum and answering controllers while there are subscribers. Never returns.
async fn follow_nodes(store: Store<Replicated>, bus: EventBus) {
    let mut changes = NodeChanges::new(store.status().leader);
    loop {
        let node_count = store.status().voters.len() + store.status().learners.len();
        tokio::time::sleep(NODE_POLL_INTERVAL + INTERVAL_PER_NODE * node_count as u32).await;
        if !bus.has_subscribers() {
            changes = NodeChanges::new(store.status().leader);
            continue;
        }

        let answering = store.reachable_members(NODE_POLL_INTERVAL).await;
        let status = store.status();
        let others = status.voters.keys().chain(status.learners.keys()).filter(|node| **node != status.id);
        let answers = others.map(|node| (*node, answering.contains(node))).collect();
        let changed = changes.follow(status.id, ClusterView { leader: status.leader, answers });
        let events: Vec<_> =
            store.read(|replica| changed.into_iter().map(|change| node_event(replica, change)).collect());
        bus.publish_messages(events);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(happened: u64) -> impl Iterator<Item = ClusterEvent> {
        (1..=happened).map(ClusterEvent::Config)
    }

    async fn next(events: &mut Events) -> Event {
        events.next().await.expect("a stream without end").expect("an event")
    }

    #[tokio::test]
    async fn a_slow_subscriber_learns_how_many_events_it_missed_and_blocks_no_other() {
        let bus = EventBus::new(3, WallClock::system());
        let follower = Follower::new(&crate::internal::model::Model::new());
        bus.publish(numbers(5));
        let (mut slow, mut quick) = (bus.subscribe(&follower), bus.subscribe(&follower));
        for events in [&mut slow, &mut quick] {
            let first = next(events).await;
            assert!(matches!(first.what, Some(What::Snapshot(_))), "{first:?}");
            assert_eq!((first.gateway, first.sequence), (3, 0), "nobody watched the first five");
        }
        let more = WATCH_QUEUE as u64 + 10;
        for version in 1..=more {
            bus.publish([ClusterEvent::Config(version)]);
            let event = next(&mut quick).await;
            assert_eq!((event.sequence, event.what), (version, Some(What::Config(v1::ConfigEvent { version }))));
        }
        assert_eq!(next(&mut slow).await.what, Some(What::Missed(10)));
        for sequence in 11..=more {
            assert_eq!(next(&mut slow).await.sequence, sequence, "the newest are still there");
        }
        drop((slow, quick));
        assert!(!bus.has_subscribers());
    }
}
