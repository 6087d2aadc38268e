//! Anycast groups: exchange of member counts with the controllers of other gateways.
//!
//! Each controller keeps a long poll open at every other gateway. It is answered when members there change, or after
//! [`LONG_POLL_TIMEOUT`]. So changes arrive at once, and idle gateways cost little. Nothing is sent while no group is defined.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use dmux_controller_core::internal::members::{Contact, RemoteMembers};
use dmux_controller_core::internal::messages::Poll;
use dmux_controller_core::internal::path_checks::frames::CheckReply;
use dmux_tables::internal::{AnyEntry, GroupScopeTable, ProxySourceTable, Table};
use dmux_wire::DMUX_PORT;
use dmux_wire::GatewayId;
use tokio::sync::oneshot;

use super::gateway_checks::GatewayChecking;
use crate::actor::context::Context;
use crate::actor::inbox::{Input, PeerMessage, PeerReply};
use crate::calls::PeerServices;
use crate::groups::STARTUP_DELAY;
use crate::groups::{Count, Proxies};
use crate::internal::messages::{self, MemberQuery, PeerRequest};
use crate::model::{GroupAddress, NodeId};
use crate::random::random_u64;
use crate::switch::io::Sizes;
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
const CONTACTS_EVERY: Duration = Duration::from_millis(500);

/// Requests in flight to one other gateway.
#[derive(Debug, Default)]
struct PeerState {
    node: NodeId,
    report_pending: bool,
    long_poll_pending: bool,
    not_before: Duration,
    has_answered: bool,
    /// The latest times of its next answer, and of its next long poll.
    answer_due: Duration,
    long_poll_due: Duration,
}

impl PeerState {
    fn contact(&self, now: Duration) -> Contact {
        match (now < self.answer_due.min(self.long_poll_due), self.has_answered) {
            (true, true) => Contact::Working,
            (true, false) => Contact::Awaited,
            (false, _) => Contact::Failing,
        }
    }
}

/// A long-polling peer.
#[derive(Debug)]
struct LongPoll {
    seen: (u64, u64),
    until: Duration,
    reply: PeerReply,
}

/// State of the exchange with other gateways' controllers.
#[derive(Debug)]
pub(crate) struct PeerExchange {
    proxies: Proxies,
    remote: RemoteMembers,
    pub through_gateways: GatewayChecking,
    /// The gateways, by their addresses.
    addresses: BTreeMap<Ipv4Addr, GatewayId>,
    /// The secret that answers to polls repeat.
    nonce: u64,
    /// The members in the switch have been restored.
    is_restored: bool,
    /// Their counts have followed.
    has_own_counts: bool,
    next_sync: Duration,
    peers: BTreeMap<GatewayId, PeerState>,
    followers: BTreeMap<GatewayId, LongPoll>,
    /// gRPC services offered to peer controllers.
    offered: PeerServices,
    /// Requests are sent, because there are groups and the switch can tunnel.
    is_enabled: bool,
    /// Something has changed since the peers were last processed.
    is_dirty: bool,
    next_run: Duration,
}

/// Whether the switch's program can tunnel between gateways. True if the table sizes are unknown.
pub(crate) fn supports_tunnels(sizes: &Sizes) -> bool {
    sizes.is_empty() || sizes.contains_key(&ProxySourceTable::TABLE_ID)
}

/// Whether the switch's program can send some of a group's clients to another group. True if the table sizes are
/// unknown.
pub(crate) fn supports_scopes(sizes: &Sizes) -> bool {
    sizes.is_empty() || sizes.contains_key(&GroupScopeTable::TABLE_ID)
}

impl PeerExchange {
    pub fn new(own: GatewayId, now: Duration, era: u64, offered: PeerServices) -> Self {
        Self {
            // Not 0, which a peer sends in its first long poll.
            proxies: Proxies::new(own, now, era | 1),
            remote: RemoteMembers::new(own, era | 1),
            through_gateways: GatewayChecking::new(),
            addresses: BTreeMap::new(),
            nonce: random_u64(),
            is_restored: false,
            has_own_counts: false,
            next_sync: now,
            peers: BTreeMap::new(),
            followers: BTreeMap::new(),
            offered,
            is_enabled: false,
            is_dirty: true,
            next_run: now,
        }
    }

    /// Registers the actor as the handler of requests from other controllers.
    pub fn register_handler(&self, cx: &Context) {
        let (inputs, offered) = (cx.inputs.clone(), self.offered.clone());
        cx.store.answer(Arc::new(move |from, question| {
            if let Some(answer) = offered.answer(&question) {
                return Box::pin(answer);
            }
            let inputs = inputs.clone();
            Box::pin(async move {
                let (reply, answer) = oneshot::channel();
                let request = Input::Controller(PeerMessage::Request { from, question, reply });
                inputs.send(request).await.map_err(|_| "this controller is stopping".to_owned())?;
                answer.await.unwrap_or_else(|_| Err("a later request has replaced this one".to_owned()))
            })
        }));
    }

    /// Updates the set of peers after gateways were added, were removed, or changed their reachability, or groups were
    /// defined.
    pub fn sync(&mut self, cx: &Context, now: Duration) {
        if !cx.store.read(|r| r.has_groups()) && self.peers.is_empty() {
            return;
        }
        let (nodes, groups, prefixes) = cx.store.read(|r| {
            let nodes: BTreeMap<_, _> = r.gateways().map(|gateway| (gateway.id, gateway.node)).collect();
            (nodes, r.has_groups(), r.anycast_prefixes().cloned().collect())
        });
        self.is_enabled = groups && cx.planner.local().proxies;
        let all: BTreeSet<_> = nodes.keys().copied().collect();
        self.proxies.set_gateways_of(now, &all, &cx.planner.local().unreachable, prefixes);
        self.peers.retain(|gateway, _| all.contains(gateway));
        self.followers.retain(|gateway, _| all.contains(gateway));
        for (gateway, node) in nodes.into_iter().filter(|(gateway, _)| *gateway != cx.gateway()) {
            let due = now + STARTUP_DELAY + MAX_DELAY;
            self.peers
                .entry(gateway)
                .or_insert(PeerState { answer_due: due, long_poll_due: due, ..PeerState::default() })
                .node = node;
        }
        self.addresses = cx.store.read(|r| r.gateways().map(|gateway| (gateway.unicast, gateway.id)).collect());
        self.follow_contacts(cx, now);
        self.is_dirty = true;
    }

    /// Adopts the entries, found in the switch, that forward clients to other gateways.
    pub fn adopt<'a>(&mut self, cx: &Context, entries: impl Iterator<Item = &'a AnyEntry> + Clone) {
        let gateways: BTreeMap<_, _> = cx.store.read(|r| r.gateways().map(|g| (g.unicast, g.id)).collect());
        self.is_restored = true;
        self.remote.adopt_entries(entries.clone(), |address| gateways.get(&address).copied());
        self.proxies.adopt_entries(entries, |address| gateways.get(&address).copied());
        self.is_dirty = true;
    }

    /// Whether all other gateways have reported their members, or have failed to.
    pub fn has_heard_all(&self, now: Duration) -> bool {
        !self.is_enabled || !self.is_dirty && self.peers.values().all(|peer| peer.contact(now) != Contact::Awaited)
    }

    /// Updates the member count of a group that other gateways receive.
    pub fn report_member_count(&mut self, now: Duration, group: GroupAddress, count: Count) {
        self.proxies.count(now, group, count);
        self.remote.set_own_count(now, group, count);
        self.is_dirty = true;
    }

    fn follow_contacts(&mut self, cx: &Context, now: Duration) {
        let contacts =
            self.peers.iter().filter(|_| self.is_enabled).map(|(gateway, peer)| (*gateway, peer.contact(now)));
        self.remote.set_contacts(now, &contacts.collect(), &cx.planner.local().unreachable);
    }

    /// Handles a control datagram. Returns whether it is another gateway's poll, or an answer to one.
    pub fn on_datagram(&mut self, cx: &mut Context, now: Duration, from: SocketAddrV4, message: &[u8]) -> bool {
        let Some(&gateway) = self.addresses.get(from.ip()) else { return false };
        match Poll::decode(message) {
            Some(Poll { nonce, seen, news: Some(news) }) if nonce == self.nonce => {
                self.remote.on_answer(now, gateway, seen, news);
                self.is_dirty = true;
            }
            Some(poll @ Poll { seen, news: None, .. }) if self.has_own_counts => {
                send_poll(cx, gateway, Poll { news: Some(self.remote.answer(seen)), ..poll });
            }
            other => return other.is_some(),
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
        message: PeerMessage,
        sample: impl FnOnce(&MemberQuery) -> Vec<SocketAddrV4>,
    ) {
        self.is_dirty = true;
        match message {
            PeerMessage::Request { from, question, reply } => {
                let asker = cx.store.read(|r| r.gateways().find(|g| g.node == from).map(|gateway| gateway.id));
                let asked = asker.ok_or_else(|| format!("no gateway of node {from} is registered"));
                // The receiver may have been dropped.
                match asked.and_then(|asker| Ok((asker, PeerRequest::decode(question)?))) {
                    Ok((asker, PeerRequest::Joined(joined))) => {
                        let inaccuracy = self.proxies.handle_report(now, asker, joined);
                        let _ = reply.send(Ok(messages::encode_inaccuracy(inaccuracy)));
                    }
                    Ok((asker, PeerRequest::Follow(seen))) => {
                        self.peers
                            .entry(asker)
                            .and_modify(|peer| peer.long_poll_due = now + LONG_POLL_TIMEOUT + MAX_DELAY);
                        self.followers.insert(asker, LongPoll { seen, until: now + LONG_POLL_TIMEOUT, reply });
                    }
                    Ok((_, PeerRequest::Draw(query))) => {
                        let _ = reply.send(Ok(messages::encode_drawn(&sample(&query))));
                    }
                    Err(why) => drop(reply.send(Err(why))),
                }
            }
            PeerMessage::ReportAnswer(by, answer) => {
                let Some(peer) = self.peers.get_mut(&by) else { return };
                peer.report_pending = false;
                match answer.and_then(messages::decode_inaccuracy) {
                    Ok(inaccuracy) => self.proxies.report_received(by, inaccuracy),
                    Err(why) => {
                        tracing::debug!(gateway = %by, %why, "a gateway has not accepted the member counts");
                        self.proxies.report_lost(by);
                        peer.not_before = now + RETRY_PAUSE;
                    }
                }
            }
            PeerMessage::LongPollAnswer(by, answer) => {
                let Some(peer) = self.peers.get_mut(&by) else { return };
                peer.long_poll_pending = false;
                match answer.and_then(messages::decode_news) {
                    Ok(news) => {
                        peer.has_answered = true;
                        peer.answer_due = now + LONG_POLL_TIMEOUT + MAX_DELAY;
                        self.proxies.handle_changes(by, news);
                    }
                    Err(why) => {
                        tracing::debug!(gateway = %by, %why, "a gateway has not answered the request for member counts");
                        self.proxies.silent(by);
                        peer.answer_due = now;
                        peer.not_before = now + RETRY_PAUSE;
                    }
                }
            }
        }
    }

    /// Sends due requests and answers, and plans the changes. Returns the time of the next call.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        self.has_own_counts = self.is_restored;
        let has_controller = |gateway| self.peers.get(&gateway).is_some_and(|peer| now < peer.answer_due);
        let checks_due = self.through_gateways.tick(cx, &self.remote, has_controller, now);
        self.is_dirty |= !self.through_gateways.checks.take_changes().is_empty();
        if self.is_dirty || now >= self.next_run {
            self.exchange(cx, now);
        }
        checks_due.into_iter().chain([self.next_run]).min()
    }

    fn exchange(&mut self, cx: &mut Context, now: Duration) {
        if now >= self.next_sync {
            self.next_sync = now + LONG_POLL_TIMEOUT;
            // Also forgets the members of gateways that have been silent for too long.
            self.sync(cx, now);
        }
        self.is_dirty = false;
        self.next_run = if self.is_enabled { now + CONTACTS_EVERY } else { self.next_sync };
        let requests = self.due_requests(now);
        self.answer_long_polls(now);
        self.follow_contacts(cx, now);
        self.remote.set_failed(self.through_gateways.checks.failed());
        let changes = self.remote.take_changes(now, &mut self.proxies);
        self.next_run = self.proxies.due().map_or(self.next_run, |due| self.next_run.min(due));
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
        for (&gateway, peer) in self.peers.iter_mut().filter(|_| self.is_enabled) {
            if now < peer.not_before {
                self.next_run = self.next_run.min(peer.not_before);
                continue;
            }
            if !peer.report_pending
                && let Some(report) = self.proxies.next_report(gateway)
            {
                peer.report_pending = true;
                requests.push((gateway, peer.node, PeerRequest::Joined(report)));
            }
            if !peer.long_poll_pending {
                peer.long_poll_pending = true;
                requests.push((gateway, peer.node, PeerRequest::Follow(self.proxies.seen(gateway))));
            }
        }
        requests
    }

    /// Answers the long polls for which there are changes, or that have waited long enough.
    fn answer_long_polls(&mut self, now: Duration) {
        for (gateway, follower) in std::mem::take(&mut self.followers) {
            let news = self.proxies.news(now, gateway, follower.seen);
            if news.is_some() || now >= follower.until {
                // The receiver may have been dropped.
                let _ = follower.reply.send(Ok(messages::encode_news(news)));
            } else {
                self.next_run = self.next_run.min(follower.until);
                self.followers.insert(gateway, follower);
            }
        }
    }
}

fn send_poll(cx: &mut Context, gateway: GatewayId, poll: Poll) {
    let Some(to) = cx.state.read(|model| Some(model.gateway(gateway)?.unicast)) else { return };
    let [from, to] = [cx.config.gateway.address, to].map(|address| SocketAddrV4::new(address, DMUX_PORT));
    packets::control(from, to, &poll.encode()).iter().for_each(|frame| cx.send(frame));
}

fn send_request(cx: &Context, gateway: GatewayId, node: NodeId, request: &PeerRequest) {
    let (store, inputs, bytes) = (cx.store.clone(), cx.inputs.clone(), request.encode());
    let to_message = match request {
        PeerRequest::Joined(_) => PeerMessage::ReportAnswer,
        PeerRequest::Follow(_) => PeerMessage::LongPollAnswer,
        // Sent by the operator API only.
        PeerRequest::Draw(_) => return,
    };
    tokio::spawn(async move {
        let answer = store.ask(node, bytes, LONG_POLL_TIMEOUT + ANSWER_GRACE).await.map_err(|error| error.to_string());
        // Fails only when the controller stops.
        let _ = inputs.send(Input::Controller(to_message(gateway, answer))).await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const THERE: GatewayId = GatewayId(2);

    fn exchange() -> PeerExchange {
        let mut exchange = PeerExchange::new(GatewayId(1), Duration::ZERO, 1, PeerServices::default());
        exchange.peers.insert(THERE, PeerState { node: 5, ..PeerState::default() });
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
        exchange.followers.insert(THERE, LongPoll { seen: (1, 0), until: LONG_POLL_TIMEOUT, reply });
        exchange.answer_long_polls(LONG_POLL_TIMEOUT - Duration::from_millis(1));
        assert!(answer.try_recv().is_err());
        exchange.answer_long_polls(LONG_POLL_TIMEOUT);
        let answer = answer.try_recv().expect("an answer").expect("no error");
        assert_eq!(messages::decode_news(answer), Ok(None));
    }
}
