//! Anycast groups: the exchange of member counts with the controllers of this cluster's other gateways. A *member* is a
//! backend server of a load-balanced group. The actor calls it, and the counts decide to which gateway a group's
//! clients are tunnelled.
//!
//! The pure [`Proxies`] keeps the counts that travel by calls, and [`RemoteMembers`] has those that the plan uses.
//! This module carries their messages, of which there are three kinds:
//!
//! | message | way | content |
//! | --- | --- | --- |
//! | report | a call between the controllers | the counts of the members here |
//! | long poll | the same | asks for the counts that the other gateway knows |
//! | poll | a datagram between the switches | the same, while those calls fail |
//!
//! Each controller keeps a long poll open at every other gateway. It is answered when members there change, or after
//! [`LONG_POLL_TIMEOUT`]. So changes arrive at once, and idle gateways cost little. Nothing is sent while no group is
//! defined.
//!
//! The *contact* with another gateway says whether the calls between the two controllers work:
//!
//! | contact | condition |
//! | --- | --- |
//! | `Awaited` | the gateway is new, and still has time for its first answer |
//! | `Working` | it answers our long polls in time, and sends its own in time |
//! | `Failing` | one of the two is overdue |
//!
//! On the wire, a report is `PeerRequest::Joined` and a long poll is `Follow`. `Draw` asks for a random sample of
//! members, for the operator API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::internal::AnyEntry;
use dmux_wire::{DMUX_PORT, GatewayId};
use prost::bytes::Bytes;
use tokio::sync::oneshot;

use super::gateway_checks::GatewayChecking;
use crate::actor::clock::earliest;
use crate::actor::context::Context;
use crate::actor::inbox::{ControllerMessage, ControllerReply, Input, answer};
use crate::calls::PeerServices;
use crate::groups::{Count, Proxies, STARTUP_DELAY};
use crate::internal::members::{Contact, RemoteMembers};
use crate::internal::messages::{self, MemberQuery, PeerRequest, Poll};
use crate::internal::model::{GroupAddress, NodeId};
use crate::internal::path_checks::frames::CheckReply;
use crate::random::random_u64;
use crate::switch::packets;

/// Maximum time for which a long poll waits for a change.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an answer in addition to [`LONG_POLL_TIMEOUT`].
const ANSWER_GRACE: Duration = Duration::from_secs(5);
/// Pause before the next request to a gateway that did not answer.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Delay of a long poll or its answer after which the contact with a controller fails.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// Interval at which contacts and polls are due.
const CONTACT_REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// The calls from and to one other gateway.
#[derive(Debug, Default)]
struct OtherGateway {
    node: NodeId,
    report_pending: bool,
    long_poll_pending: bool,
    /// No request is sent before this time, because the last one has failed.
    not_before: Duration,
    /// It has answered a long poll at some time.
    has_answered: bool,
    /// The latest times of its next answer, and of its next long poll.
    answer_due: Duration,
    long_poll_due: Duration,
}

impl OtherGateway {
    /// The contact works while the calls in both directions are on time.
    fn contact(&self, now: Duration) -> Contact {
        if now >= self.answer_due.min(self.long_poll_due) {
            Contact::Failing
        } else if self.has_answered {
            Contact::Working
        } else {
            Contact::Awaited
        }
    }
}

/// Another gateway's long poll that waits for its answer.
#[derive(Debug)]
struct LongPoll {
    /// The version of the counts that the other gateway has: the era (a random number for each start) of this process,
    /// and a sequence number.
    seen: (u64, u64),
    until: Duration,
    reply: ControllerReply,
}

/// State of the exchange with other gateways' controllers.
#[derive(Debug)]
pub(crate) struct CountExchange {
    proxies: Proxies,
    remote: RemoteMembers,
    /// Checks whether the members at other gateways really answer through the tunnels.
    pub through_gateways: GatewayChecking,
    /// The gateways, by their addresses.
    addresses: BTreeMap<Ipv4Addr, GatewayId>,
    /// The secret that answers to polls repeat.
    nonce: u64,
    /// The members in the switch's entries have been restored.
    is_restored: bool,
    /// A tick has passed since then, so their counts are known, and polls may be answered.
    has_own_counts: bool,
    /// The time of the next [`Self::sync`] without a cause.
    next_sync: Duration,
    others: BTreeMap<GatewayId, OtherGateway>,
    /// The open long polls of other gateways.
    waiting_long_polls: BTreeMap<GatewayId, LongPoll>,
    /// gRPC services offered to controllers of earlier releases.
    offered_services: PeerServices,
    /// Requests are sent, because there are groups and the switch can tunnel.
    is_enabled: bool,
    /// Something has changed since the last [`Self::exchange`].
    is_dirty: bool,
    /// The time of the next [`Self::exchange`] without a change.
    next_run: Duration,
}

impl CountExchange {
    /// `era` is a random number by which other gateways notice that this controller has restarted.
    pub fn new(own: GatewayId, now: Duration, era: u64, offered_services: PeerServices) -> Self {
        Self {
            // Not 0, which another gateway sends in its first long poll.
            proxies: Proxies::new(own, now, era | 1),
            remote: RemoteMembers::new(own, era | 1),
            through_gateways: GatewayChecking::new(),
            addresses: BTreeMap::new(),
            nonce: random_u64(),
            is_restored: false,
            has_own_counts: false,
            next_sync: now,
            others: BTreeMap::new(),
            waiting_long_polls: BTreeMap::new(),
            offered_services,
            is_enabled: false,
            is_dirty: true,
            next_run: now,
        }
    }

    /// Registers the actor as the handler of requests from other controllers.
    pub fn register_handler(&self, cx: &Context) {
        let inputs = cx.inputs.clone();
        let offered_services = self.offered_services.clone();
        cx.store.answer(Arc::new(move |from, question| {
            // A gRPC call from a controller of an earlier release is not for the actor.
            if let Some(response) = offered_services.answer(&question) {
                return Box::pin(response);
            }
            let inputs = inputs.clone();
            Box::pin(async move {
                let (reply, response) = oneshot::channel();
                let request = Input::FromController(ControllerMessage::Request { from, question, reply });
                inputs.send(request).await.map_err(|_| "this controller is stopping".to_owned())?;
                response.await.unwrap_or_else(|_| Err("a later request has replaced this one".to_owned()))
            })
        }));
    }

    /// Updates the set of other gateways after gateways were added, were removed, or changed their reachability, or
    /// groups were defined.
    pub fn sync(&mut self, cx: &Context, now: Duration) {
        if !cx.store.read(|replica| replica.has_groups()) && self.others.is_empty() {
            return;
        }
        let (nodes, has_groups, prefixes) = cx.store.read(|replica| {
            let nodes: BTreeMap<_, _> = replica.gateways().map(|gateway| (gateway.id, gateway.node)).collect();
            (nodes, replica.has_groups(), replica.anycast_prefixes().cloned().collect())
        });
        let can_tunnel = cx.planner.local().proxies;
        self.is_enabled = has_groups && can_tunnel;

        let all: BTreeSet<_> = nodes.keys().copied().collect();
        self.proxies.set_gateways_of(now, &all, &cx.planner.local().unreachable, prefixes);
        self.others.retain(|gateway, _| all.contains(gateway));
        self.waiting_long_polls.retain(|gateway, _| all.contains(gateway));
        for (gateway, node) in nodes.into_iter().filter(|(gateway, _)| *gateway != cx.gateway()) {
            // A new gateway gets the time that a controller needs after its start.
            let due = now + STARTUP_DELAY + MAX_DELAY;
            let newcomer = OtherGateway { answer_due: due, long_poll_due: due, ..OtherGateway::default() };
            self.others.entry(gateway).or_insert(newcomer).node = node;
        }

        self.addresses =
            cx.store.read(|replica| replica.gateways().map(|gateway| (gateway.unicast, gateway.id)).collect());
        self.follow_contacts(cx, now);
        self.is_dirty = true;
    }

    /// Adopts the entries, found in the switch, that forward clients to other gateways.
    pub fn adopt<'a>(&mut self, cx: &Context, entries: impl Iterator<Item = &'a AnyEntry> + Clone) {
        let gateways: BTreeMap<_, _> =
            cx.store.read(|replica| replica.gateways().map(|gateway| (gateway.unicast, gateway.id)).collect());
        self.is_restored = true;
        self.remote.adopt_entries(entries.clone(), |address| gateways.get(&address).copied());
        self.proxies.adopt_entries(entries, |address| gateways.get(&address).copied());
        self.is_dirty = true;
    }

    /// Adopts the gateways of the flows that a restarted switch has kept. Further gateways may have members.
    pub fn adopt_from_flows(&mut self, cx: &Context, gateways: &[AnyEntry]) {
        self.adopt(cx, gateways.iter());
        self.proxies.mark_adopted_incomplete();
    }

    /// Whether all other gateways have reported their members, or have failed to.
    pub fn has_heard_all(&self, now: Duration) -> bool {
        if !self.is_enabled {
            return true;
        }
        // While it is dirty, the plan may lack the last answers.
        !self.is_dirty && self.others.values().all(|other| other.contact(now) != Contact::Awaited)
    }

    /// Updates the member count of a group that other gateways receive.
    pub fn report_member_count(&mut self, now: Duration, group: GroupAddress, count: Count) {
        self.proxies.count(now, group, count);
        self.remote.set_own_count(now, group, count);
        self.is_dirty = true;
    }

    /// Tells [`RemoteMembers`] with which controllers the calls work.
    fn follow_contacts(&mut self, cx: &Context, now: Duration) {
        let mut contacts = BTreeMap::new();
        if self.is_enabled {
            contacts.extend(self.others.iter().map(|(gateway, other)| (*gateway, other.contact(now))));
        }
        self.remote.set_contacts(now, &contacts, &cx.planner.local().unreachable);
    }

    /// Handles a control datagram. Returns whether it is another gateway's poll, or an answer to one.
    pub fn on_datagram(&mut self, cx: &mut Context, now: Duration, from: SocketAddrV4, message: &[u8]) -> bool {
        let Some(&gateway) = self.addresses.get(from.ip()) else { return false };
        let Some(poll) = Poll::decode(message) else { return false };

        // Polls and their answers have the same format. Only an answer has `news`.
        match poll.news {
            Some(news) if poll.nonce == self.nonce => {
                self.remote.on_answer(now, gateway, poll.seen, news);
                self.is_dirty = true;
            }
            None if self.has_own_counts => {
                let news = Some(self.remote.answer(poll.seen));
                send_poll(cx, gateway, Poll { nonce: poll.nonce, seen: poll.seen, news });
            }
            // An answer with a wrong nonce, or a poll that comes before the counts here are known.
            Some(_) | None => {}
        }
        true
    }

    /// Returns whether the reply belongs to a check through another gateway.
    pub fn on_check_reply(&mut self, cx: &Context, now: Duration, reply: CheckReply<'_>) -> bool {
        self.through_gateways.on_reply(cx, &mut self.remote, now, reply)
    }

    /// Handles a message from another gateway's controller. `sample` draws members at this gateway.
    pub fn on(
        &mut self,
        cx: &Context,
        now: Duration,
        message: ControllerMessage,
        sample: impl FnOnce(&MemberQuery) -> Vec<SocketAddrV4>,
    ) {
        self.is_dirty = true;
        match message {
            ControllerMessage::Request { from, question, reply } => {
                self.on_request(cx, now, from, question, reply, sample)
            }
            ControllerMessage::ReportAnswer(gateway, outcome) => self.on_report_answer(now, gateway, outcome),
            ControllerMessage::LongPollAnswer(gateway, outcome) => self.on_long_poll_answer(now, gateway, outcome),
        }
    }

    fn on_request(
        &mut self,
        cx: &Context,
        now: Duration,
        from: NodeId,
        question: Bytes,
        reply: ControllerReply,
        sample: impl FnOnce(&MemberQuery) -> Vec<SocketAddrV4>,
    ) {
        let asker =
            cx.store.read(|replica| replica.gateways().find(|gateway| gateway.node == from).map(|gateway| gateway.id));
        let Some(asker) = asker else {
            answer(reply, Err(format!("no gateway of node {from} is registered")));
            return;
        };

        match PeerRequest::decode(question) {
            Ok(PeerRequest::Joined(report)) => {
                let inaccuracy = self.proxies.handle_report(now, asker, report);
                answer(reply, Ok(messages::encode_inaccuracy(inaccuracy)));
            }
            Ok(PeerRequest::Follow(seen)) => {
                if let Some(other) = self.others.get_mut(&asker) {
                    other.long_poll_due = now + LONG_POLL_TIMEOUT + MAX_DELAY;
                }
                self.waiting_long_polls.insert(asker, LongPoll { seen, until: now + LONG_POLL_TIMEOUT, reply });
            }
            Ok(PeerRequest::Draw(query)) => answer(reply, Ok(messages::encode_drawn(&sample(&query)))),
            Err(why) => answer(reply, Err(why)),
        }
    }

    /// The answer says by how much the counts may change before the other gateway needs another report.
    fn on_report_answer(&mut self, now: Duration, gateway: GatewayId, outcome: Result<Bytes, String>) {
        let Some(other) = self.others.get_mut(&gateway) else { return };
        other.report_pending = false;
        match outcome.and_then(messages::decode_inaccuracy) {
            Ok(inaccuracy) => self.proxies.report_received(gateway, inaccuracy),
            Err(why) => {
                tracing::debug!(%gateway, %why, "a gateway has not accepted the member counts");
                self.proxies.report_lost(gateway);
                other.not_before = now + RETRY_PAUSE;
            }
        }
    }

    fn on_long_poll_answer(&mut self, now: Duration, gateway: GatewayId, outcome: Result<Bytes, String>) {
        let Some(other) = self.others.get_mut(&gateway) else { return };
        other.long_poll_pending = false;
        match outcome.and_then(messages::decode_news) {
            Ok(news) => {
                other.has_answered = true;
                other.answer_due = now + LONG_POLL_TIMEOUT + MAX_DELAY;
                self.proxies.handle_changes(gateway, news);
            }
            Err(why) => {
                tracing::debug!(%gateway, %why, "a gateway has not answered the request for member counts");
                self.proxies.silent(gateway);
                other.answer_due = now;
                other.not_before = now + RETRY_PAUSE;
            }
        }
    }

    /// Sends due requests and answers, and plans the changes. Returns the time of the next call.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        self.has_own_counts = self.is_restored;
        let has_controller = |gateway| self.others.get(&gateway).is_some_and(|other| now < other.answer_due);
        let checks_due = self.through_gateways.tick(cx, &self.remote, has_controller, now);
        let new_verdicts = self.through_gateways.checks.take_changes();
        if !new_verdicts.is_empty() {
            self.is_dirty = true;
        }

        if self.is_dirty || now >= self.next_run {
            self.exchange(cx, now);
        }
        earliest([checks_due, Some(self.next_run)])
    }

    /// Sends and answers what is due, and plans the counts that have changed.
    fn exchange(&mut self, cx: &mut Context, now: Duration) {
        if now >= self.next_sync {
            self.next_sync = now + LONG_POLL_TIMEOUT;
            // Also forgets the members of gateways that have been silent for too long.
            self.sync(cx, now);
        }
        self.is_dirty = false;
        self.next_run = if self.is_enabled { now + CONTACT_REVIEW_INTERVAL } else { self.next_sync };

        let requests = self.due_requests(now);
        self.answer_long_polls(now);

        self.follow_contacts(cx, now);
        self.remote.set_failed(self.through_gateways.checks.failed());
        let changes = self.remote.take_changes(now, &mut self.proxies);
        if let Some(due) = self.proxies.due() {
            self.next_run = self.next_run.min(due);
        }
        if !changes.is_empty() {
            cx.replan(|planner, model| planner.update_members_elsewhere(model, changes));
            cx.watch_selection_dirty = true;
        }

        for (gateway, node, request) in requests {
            send_request(cx, gateway, node, &request);
        }
        for (gateway, seen) in self.remote.due_polls(now) {
            send_poll(cx, gateway, Poll { nonce: self.nonce, seen, news: None });
        }
    }

    /// The requests to send now, each with the gateway and its node.
    fn due_requests(&mut self, now: Duration) -> Vec<(GatewayId, NodeId, PeerRequest)> {
        let mut requests = Vec::new();
        if !self.is_enabled {
            return requests;
        }

        for (&gateway, other) in &mut self.others {
            if now < other.not_before {
                self.next_run = self.next_run.min(other.not_before);
                continue;
            }
            if !other.report_pending
                && let Some(report) = self.proxies.next_report(gateway)
            {
                other.report_pending = true;
                requests.push((gateway, other.node, PeerRequest::Joined(report)));
            }
            if !other.long_poll_pending {
                other.long_poll_pending = true;
                requests.push((gateway, other.node, PeerRequest::Follow(self.proxies.seen(gateway))));
            }
        }
        requests
    }

    /// Answers the long polls for which there are changes, or that have waited long enough.
    fn answer_long_polls(&mut self, now: Duration) {
        for (gateway, long_poll) in std::mem::take(&mut self.waiting_long_polls) {
            let news = self.proxies.news(now, gateway, long_poll.seen);
            if news.is_some() || now >= long_poll.until {
                answer(long_poll.reply, Ok(messages::encode_news(news)));
            } else {
                self.next_run = self.next_run.min(long_poll.until);
                self.waiting_long_polls.insert(gateway, long_poll);
            }
        }
    }
}

/// Sends a poll, or the answer to one, through the switch.
fn send_poll(cx: &mut Context, gateway: GatewayId, poll: Poll) {
    let Some(to) = cx.known_state.read(|model| Some(model.gateway(gateway)?.unicast)) else { return };
    let from = SocketAddrV4::new(cx.config.gateway.address, DMUX_PORT);
    if let Ok(frame) = packets::control(from, SocketAddrV4::new(to, DMUX_PORT), &poll.encode()) {
        cx.send(&frame);
    }
}

/// Calls another controller in a task. The answer returns as a [`ControllerMessage`].
fn send_request(cx: &Context, gateway: GatewayId, node: NodeId, request: &PeerRequest) {
    let to_message = match request {
        PeerRequest::Joined(_) => ControllerMessage::ReportAnswer,
        PeerRequest::Follow(_) => ControllerMessage::LongPollAnswer,
        // Sent by the operator API only.
        PeerRequest::Draw(_) => return,
    };

    let store = cx.store.clone();
    let inputs = cx.inputs.clone();
    let bytes = request.encode();
    tokio::spawn(async move {
        let outcome = store.ask(node, bytes, LONG_POLL_TIMEOUT + ANSWER_GRACE).await.map_err(|error| error.to_string());
        // Fails only when the controller stops.
        let _ = inputs.send(Input::FromController(to_message(gateway, outcome))).await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const THERE: GatewayId = GatewayId(2);

    fn exchange() -> CountExchange {
        let mut exchange = CountExchange::new(GatewayId(1), Duration::ZERO, 1, PeerServices::default());
        exchange.others.insert(THERE, OtherGateway { node: 5, ..OtherGateway::default() });
        exchange
    }

    #[test]
    fn each_gateway_has_one_open_long_poll_while_there_are_groups() {
        let mut exchange = exchange();
        assert_eq!(exchange.due_requests(Duration::ZERO), []);
        exchange.is_enabled = true;
        assert_eq!(exchange.due_requests(Duration::ZERO), [(THERE, 5, PeerRequest::Follow((0, 0)))]);
        assert_eq!(exchange.due_requests(LONG_POLL_TIMEOUT), [], "the first one has no answer yet");
    }

    #[test]
    fn a_long_poll_without_changes_is_answered_at_its_timeout() {
        let mut exchange = exchange();
        let (reply, mut answer) = oneshot::channel();
        exchange.waiting_long_polls.insert(THERE, LongPoll { seen: (1, 0), until: LONG_POLL_TIMEOUT, reply });
        exchange.answer_long_polls(LONG_POLL_TIMEOUT - Duration::from_millis(1));
        assert!(answer.try_recv().is_err());
        exchange.answer_long_polls(LONG_POLL_TIMEOUT);
        let answer = answer.try_recv().expect("an answer").expect("no error");
        assert_eq!(messages::decode_news(answer), Ok(None));
    }
}
