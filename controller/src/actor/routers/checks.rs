//! Checks of routers. Rounds check the routers that send no keepalives to this gateway. A quick series checks a router
//! when the switch's counters or ICMP errors show unanswered clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_wire::control::{self, Kind};
use dmux_wire::frame::Datagram;
use dmux_wire::{ProtocolId, ShimKind};
use tokio::sync::watch;

use crate::actor::context::Context;
use crate::actor::inbox::{Input, PeerReply};
use crate::internal::messages;
use crate::internal::path_checks::rounds::Rounds;
use crate::internal::path_checks::traffic::{RouterCounters, Traffic};
use crate::internal::path_checks::{CheckPolicy, Outbound, PathChecks, Suspicion};
use crate::model::{NodeId, RegistrationKey};
use crate::random::random_u64;
use crate::registration::Registrar;
use crate::selection::{SelectionState, Side};
use crate::switch::router_counters;

/// Maximum length of an answer to a check. Longer messages need not be decoded here.
const MAX_ANSWER: usize = 24;
/// Maximum number of this gateway's routers that are checked after an outage, so that a round stays short.
const MAX_UNHEARD: usize = 400;
/// Entries of a whole table that count as one router in the pace of readings: a full Tofino is read every five seconds.
const ENTRIES_PER_ROUTER: usize = 32;
/// Routine checks only keep the round trip up to date, because keepalives watch idle routers.
const POLICY: CheckPolicy =
    CheckPolicy { routine: Duration::from_mins(1), must_answer: false, routine_spacing: Duration::from_millis(10) };

pub(crate) struct RouterChecking {
    pub rounds: Rounds,
    pub series: PathChecks<RegistrationKey>,
    /// The routers that have clients of this gateway, or would after a failure.
    in_use: BTreeSet<RegistrationKey>,
    traffic: Traffic,
    /// The session with the switch, for reading counters; `None` without one.
    session: watch::Receiver<Option<Session>>,
    /// `None` while a reading is pending.
    next_reading: Option<Duration>,
}

/// A control message of the checks, with its nonce.
pub(crate) enum CheckMessage {
    Answer(RegistrationKey, u64),
    SelfTest(u32),
}

impl CheckMessage {
    pub fn decode(cx: &Context, from: SocketAddrV4, message: &[u8]) -> Option<Self> {
        if message.len() > MAX_ANSWER {
            return None;
        }
        match control::decode(message).ok()? {
            (nonce, Kind::CheckAck(ack)) => {
                let protocol = ProtocolId(ack.protocol.try_into().ok()?);
                Some(Self::Answer(RegistrationKey { protocol, router: from }, nonce))
            }
            // The switch drops received packets from the gateway's own address.
            (nonce, Kind::Check(_)) if *from.ip() == cx.config.gateway.address => {
                nonce.try_into().ok().map(Self::SelfTest)
            }
            _ => None,
        }
    }
}

impl RouterChecking {
    pub fn new(session: watch::Receiver<Option<Session>>) -> Self {
        let series = PathChecks::new(POLICY, random_u64());
        Self {
            rounds: Rounds::default(),
            series,
            in_use: BTreeSet::new(),
            traffic: Traffic::default(),
            session,
            next_reading: Some(Duration::ZERO),
        }
    }

    /// Handles a reading of the counters, which is empty if it has failed.
    pub fn on_counted(&mut self, registrar: &Registrar, now: Duration, counters: RouterCounters, other_entries: usize) {
        let routers = counters.len() + other_entries / ENTRIES_PER_ROUTER;
        for (key, has_answered) in self.traffic.on_reading(now, counters) {
            self.series.add(now, key);
            if registrar.answers_checks(&key) {
                self.series.expect_answers(&key);
            }
            if has_answered {
                self.series.on_traffic(now, key);
            } else {
                self.series.suspect(now, key, Suspicion::Silence);
            }
        }
        self.next_reading = Some(now + self.traffic.interval(now, routers));
    }

    /// Handles a router's answer to any check.
    pub fn on_answer(&mut self, now: Duration, key: RegistrationKey, nonce: u64) {
        self.rounds.on_answer(now, &key, nonce);
        if let Ok(nonce) = u32::try_from(nonce)
            && self.series.owner_of(nonce) == Some(key)
        {
            self.series.on_answer(now, nonce);
        }
    }

    /// Handles an ICMP error about a datagram to an address. `payload` is the part of it that the error quotes.
    pub fn on_undeliverable(&mut self, now: Duration, to: SocketAddrV4, payload: &[u8]) {
        let datagram = Datagram::parse(payload).ok();
        let protocol = datagram.as_ref().map(|datagram| datagram.shim.protocol);
        let message = datagram.filter(|datagram| datagram.shim.kind == ShimKind::Control);
        if let Some(message) = message {
            if let Ok((nonce, Kind::Check(_))) = control::decode(message.payload)
                && let Some(key) = self.with_nonce(nonce)
            {
                self.series.on_refusal(now, key);
            }
            return;
        }
        // Without the shim, the error is about every protocol of that address.
        let suspects: Vec<ProtocolId> = match protocol {
            Some(protocol) => vec![protocol],
            None => self.series.targets().filter(|key| key.router == to).map(|key| key.protocol).collect(),
        };
        for protocol in suspects {
            self.series.suspect(now, RegistrationKey { protocol, router: to }, Suspicion::Error);
        }
    }

    /// Starts the reading and sends the checks that are due. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, registrar: &Registrar, now: Duration) -> Option<Duration> {
        let next_round = self.tick_rounds(cx, registrar, now);
        if !cx.reconciler.is_fully_programmed() {
            return next_round;
        }
        if self.next_reading.is_some_and(|due| due <= now) {
            self.forget_unused(cx);
            self.start_reading(cx, registrar, now);
        }
        for key in self.series.take_changes() {
            match self.series.failed().contains(&key) {
                true => tracing::warn!(router = %key.router, "a router answers neither its clients nor checks"),
                false => tracing::info!(router = %key.router, "a router answers checks again"),
            }
        }
        let (due, next) = self.series.tick(now);
        for frame in due {
            match frame {
                Outbound::Check(key, nonce) => cx.send_check(key, nonce.into()),
                Outbound::SelfTest(nonce) => cx.send_self_test(nonce),
            }
        }
        next.into_iter().chain(self.next_reading).chain(next_round).min()
    }

    fn with_nonce(&self, nonce: u64) -> Option<RegistrationKey> {
        self.series.with_nonce(nonce.try_into().ok()?)
    }

    /// Failed routers have no clients, and stay as long as their registrations.
    fn forget_unused(&mut self, cx: &Context) {
        let is_unused = |key: &RegistrationKey| match self.series.failed().contains(key) {
            true => cx.state.read(|model| model.registration(key).is_none()),
            false => !self.in_use.contains(key),
        };
        let unused: Vec<_> = self.series.targets().filter(is_unused).collect();
        unused.iter().for_each(|key| self.series.remove(key));
    }

    fn start_reading(&mut self, cx: &Context, registrar: &Registrar, now: Duration) {
        let session = self.session.borrow().clone();
        let Some(session) = session.filter(|_| !self.in_use.is_empty()) else {
            return self.on_counted(registrar, now, RouterCounters::new(), 0);
        };
        let routers: Vec<_> = cx
            .state
            .read(|model| self.in_use.iter().filter_map(|key| Some((*key, model.registration(key)?.router))).collect());
        let inputs = cx.inputs.clone();
        self.next_reading = None;
        tokio::spawn(async move {
            let (counters, other_entries) = router_counters::read(&session, &routers).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "the counters of routers cannot be read");
                (RouterCounters::new(), 0)
            });
            // Fails only when the controller stops.
            let _ = inputs.send(Input::RoutersCounted(counters, other_entries)).await;
        });
    }

    fn tick_rounds(&mut self, cx: &mut Context, registrar: &Registrar, now: Duration) -> Option<Duration> {
        if registrar.total_outage().is_none() || cx.frames.silent_since().is_some() {
            self.rounds.pause();
            return None;
        }
        let interval = Duration::from_millis(cx.state.read(|model| model.config().timers.keepalive_ms).into());
        if self.rounds.is_round_over(now) {
            self.begin_round(cx, registrar, now, interval);
        }
        let (checks, due) = self.rounds.tick(now, interval);
        checks.into_iter().for_each(|(key, nonce)| cx.send_check(key, nonce));
        Some(due)
    }

    fn begin_round(&mut self, cx: &mut Context, registrar: &Registrar, now: Duration, interval: Duration) {
        let is_outdated = std::mem::take(&mut cx.checked_routers_dirty);
        let by_node = cx.state.read(|model| {
            if is_outdated {
                self.in_use = routers_in_use(cx);
            }
            let owner = |key: &RegistrationKey| Some(model.registration(key)?.registration.gateway);
            // Failed routers have no clients, and are checked for their return.
            let routers = self.in_use.iter().chain(self.rounds.failed());
            let remote = routers.filter(|key| owner(key).is_some_and(|at| at != cx.gateway()));
            let routers = remote.chain(registrar.silent()).copied();
            let routers = routers.chain(registrar.unheard(now, model).take(MAX_UNHEARD)).collect();
            self.rounds.begin_round(&routers, random_u64);
            let mut by_node: BTreeMap<NodeId, Vec<RegistrationKey>> = BTreeMap::new();
            for key in self.rounds.in_doubt() {
                if let Some(gateway) =
                    owner(&key).filter(|at| *at != cx.gateway()).and_then(|gateway| model.gateway(gateway))
                {
                    by_node.entry(gateway.node).or_default().push(key);
                }
            }
            by_node
        });
        for (node, mut routers) in by_node.into_iter().filter(|_| cx.store.has_quorum()) {
            let store = cx.store.clone();
            let inputs = cx.inputs.clone();
            tokio::spawn(async move {
                let has_quorum = store.member_has_quorum(node, interval);
                let (has_quorum, unheard) =
                    tokio::join!(has_quorum, store.ask(node, messages::unheard_request(&routers), interval));
                // Earlier releases refuse the request.
                let unheard = unheard.ok().and_then(messages::decode_unheard).unwrap_or_default();
                routers.retain(|key| !unheard.contains(key));
                if has_quorum {
                    // Fails only when the controller stops.
                    let _ = inputs.send(Input::Vouched(routers)).await;
                }
            });
        }
    }
}

/// Names the routers for which this gateway does not vouch to another one.
pub(crate) fn answer_unheard(
    cx: &Context,
    registrar: &Registrar,
    now: Duration,
    mut in_doubt: Vec<RegistrationKey>,
    reply: PeerReply,
) {
    in_doubt.retain(|key| registrar.answers_checks(key));
    let unheard = cx
        .state
        .read(|model| messages::encode_unheard(registrar.unheard(now, model).take(MAX_UNHEARD).chain(in_doubt)));
    // The receiver may have been dropped.
    let _ = reply.send(Ok(unheard));
}

fn routers_in_use(cx: &Context) -> BTreeSet<RegistrationKey> {
    cx.planner.selection().iter().flat_map(|(_, chosen)| routers_of(chosen)).collect()
}

/// The routers that have the clients of a destination, or would after a failure.
pub(crate) fn routers_of(chosen: &SelectionState) -> BTreeSet<RegistrationKey> {
    let mut routers = BTreeSet::new();
    let sides = Side::ALL.into_iter().filter(|side| chosen.at(*side).is_some());
    routers.extend(sides.flat_map(|side| chosen.owners[side.number()].buckets()).flatten());
    routers.extend(chosen.leaving.values());
    routers
}
