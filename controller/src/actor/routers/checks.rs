//! Checks of protocol routers: small datagrams that a router answers. The pure state machines of `path_checks` decide
//! when to send them and who has failed. The actor calls this module, and `observations` plans the verdicts.
//!
//! There are two kinds:
//!
//!  - **Rounds** check, once in each keepalive interval, the routers whose keepalives this gateway does not receive.
//!    Routers of earlier releases answer no checks, so their own gateway is asked to *vouch* for them.
//!  - A quick **series** checks one router when there is a suspicion: the switch's counters show packets to it but
//!    none from it, or an ICMP error names it.
//!
//! A router is *unheard* if it has sent no keepalive since an outage of its own gateway, which therefore cannot vouch
//! for it.
//!
//! A router of another gateway is *in doubt* when it has missed a check and has never answered one, because it may be
//! dead or only of an earlier release. A *protocol router* is a daemon to which the switch tunnels the packets of one
//! protocol's clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_raft_store::Store;
use dmux_wire::control::{self, Kind};
use dmux_wire::frame::Datagram;
use dmux_wire::{GatewayId, ProtocolId, ShimKind};
use tokio::sync::{mpsc, watch};

use crate::actor::clock::earliest;
use crate::actor::context::Context;
use crate::actor::inbox::{ControllerReply, Input, answer};
use crate::internal::messages;
use crate::internal::model::{Model, NodeId, RegistrationKey};
use crate::internal::path_checks::rounds::Rounds;
use crate::internal::path_checks::traffic::{RouterCounters, Traffic};
use crate::internal::path_checks::{CheckPolicy, Outbound, PathChecks, Suspicion};
use crate::random::random_u64;
use crate::registration::Registrar;
use crate::replicated::Replicated;
use crate::selection::{SelectionState, Side};
use crate::switch::router_counters;

/// Maximum length of an answer to a check. Longer messages need not be decoded here.
const MAX_ANSWER_BYTES: usize = 24;
/// Maximum number of this gateway's routers that are checked after an outage, so that a round stays short.
const MAX_UNHEARD: usize = 400;
/// The counters are read less often the more routers there are. Some switches answer with a whole table, and this many
/// of its other entries count as one router. A full Tofino is thus read every five seconds.
const ENTRIES_PER_ROUTER: usize = 32;
/// Routine checks only keep the round trip up to date, because keepalives watch idle routers.
const POLICY: CheckPolicy =
    CheckPolicy { routine: Duration::from_mins(1), must_answer: false, routine_spacing: Duration::from_millis(10) };

/// The state of both kinds of checks.
pub(crate) struct RouterChecking {
    pub rounds: Rounds,
    pub series: PathChecks<RegistrationKey>,
    /// The routers that have clients of this gateway, or would after a failure.
    in_use: BTreeSet<RegistrationKey>,
    /// Compares each reading of the counters with the last one.
    traffic: Traffic,
    /// The session with the switch, for reading counters; `None` without one.
    session: watch::Receiver<Option<Session>>,
    /// The time of the next reading of the counters; `None` while one is pending.
    next_reading: Option<Duration>,
}

/// A control message of the checks, with its nonce.
pub(crate) enum CheckMessage {
    /// A router's answer.
    Answer(RegistrationKey, u64),
    /// A check that this gateway has sent to itself, to prove that its own switch passes frames.
    SelfTest(u32),
}

impl CheckMessage {
    /// `None` if the control message is of another kind.
    pub fn decode(cx: &Context, from: SocketAddrV4, message: &[u8]) -> Option<Self> {
        if message.len() > MAX_ANSWER_BYTES {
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
        // An undeliverable check counts as a refusal, because its nonce proves that the error is not forged.
        if let Some(datagram) = datagram
            && datagram.shim.kind == ShimKind::Control
        {
            if let Ok((nonce, Kind::Check(_))) = control::decode(datagram.payload)
                && let Some(key) = self.router_checked_with(nonce)
            {
                self.series.on_refusal(now, key);
            }
            return;
        }

        // An error about a client's packet is only a suspicion. Without the shim, it is about every protocol
        // of that address.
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
            if self.series.failed().contains(&key) {
                tracing::warn!(router = %key.router, "a router answers neither its clients nor checks");
            } else {
                tracing::info!(router = %key.router, "a router answers checks again");
            }
        }

        let (due, next) = self.series.tick(now);
        for frame in due {
            match frame {
                Outbound::Check(key, nonce) => cx.send_check(key, nonce.into()),
                Outbound::SelfTest(nonce) => cx.send_self_test(nonce),
            }
        }
        earliest([next, self.next_reading, next_round])
    }

    fn router_checked_with(&self, nonce: u64) -> Option<RegistrationKey> {
        self.series.with_nonce(nonce.try_into().ok()?)
    }

    /// Ends the series of routers that are no longer in use. Failed routers have no clients, so they stay for as long
    /// as their registrations.
    fn forget_unused(&mut self, cx: &Context) {
        let unused: Vec<_> = self.series.targets().filter(|key| !self.needs_series(cx, key)).collect();
        for key in &unused {
            self.series.remove(key);
        }
    }

    fn needs_series(&self, cx: &Context, key: &RegistrationKey) -> bool {
        if self.series.failed().contains(key) {
            cx.known_state.read(|model| model.registration(key).is_some())
        } else {
            self.in_use.contains(key)
        }
    }

    /// Reads the counters of the routers in use in a task, whose result reaches [`Self::on_counted`].
    fn start_reading(&mut self, cx: &Context, registrar: &Registrar, now: Duration) {
        let session = self.session.borrow().clone();
        let session = match session {
            Some(session) if !self.in_use.is_empty() => session,
            // An empty reading sets the time of the next one.
            _ => return self.on_counted(registrar, now, RouterCounters::new(), 0),
        };

        let routers: Vec<_> = cx
            .known_state
            .read(|model| self.in_use.iter().filter_map(|key| Some((*key, model.registration(key)?.router))).collect());
        let inputs = cx.inputs.clone();
        self.next_reading = None;
        tokio::spawn(async move {
            let (counters, other_entries) = router_counters::read(&session, &routers).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "the counters of routers cannot be read");
                (RouterCounters::new(), 0)
            });
            // Fails only when the controller stops.
            let _ = inputs.send(Input::RoutersCounted { counters, other_entries }).await;
        });
    }

    /// Sends the checks of the current round, or begins the next one. Returns when to call again.
    fn tick_rounds(&mut self, cx: &mut Context, registrar: &Registrar, now: Duration) -> Option<Duration> {
        // While this gateway receives nothing, missing answers say nothing about the routers.
        // The total length of the outages is unknown during one.
        let has_outage = registrar.total_outage().is_none();
        if has_outage || cx.switch.silent_since().is_some() {
            self.rounds.pause();
            return None;
        }

        let interval = Duration::from_millis(cx.known_state.read(|model| model.config().timers.keepalive_ms).into());
        if self.rounds.is_round_over(now) {
            self.begin_round(cx, registrar, now, interval);
        }
        let (checks, due) = self.rounds.tick(now, interval);
        for (key, nonce) in checks {
            cx.send_check(key, nonce);
        }
        Some(due)
    }

    /// Selects the routers of the next round, and asks other gateways to vouch for those that have never answered.
    fn begin_round(&mut self, cx: &mut Context, registrar: &Registrar, now: Duration, interval: Duration) {
        let is_outdated = std::mem::take(&mut cx.checked_routers_dirty);
        if is_outdated {
            self.in_use = routers_in_use(cx);
        }

        let in_doubt = cx.known_state.read(|model| {
            // Failed routers have no clients, and are checked for their return.
            let used_or_failed = self.in_use.iter().chain(self.rounds.failed());
            let elsewhere = used_or_failed.filter(|key| other_gateway_of(model, key, cx.gateway()).is_some());
            let mut routers: BTreeSet<_> = elsewhere.copied().collect();
            // This gateway's own routers are checked only when their keepalives are missing.
            routers.extend(registrar.silent());
            routers.extend(registrar.unheard(now, model).take(MAX_UNHEARD));
            self.rounds.begin_round(&routers, random_u64);

            self.in_doubt_by_node(model, cx.gateway())
        });

        for (node, routers) in in_doubt {
            if cx.store.has_quorum() {
                tokio::spawn(ask_to_vouch(cx.store.clone(), cx.inputs.clone(), node, routers, interval));
            }
        }
    }

    /// The routers of other gateways for which the rounds need a voucher, by the node of their gateway.
    fn in_doubt_by_node(&self, model: &Model, own: GatewayId) -> BTreeMap<NodeId, Vec<RegistrationKey>> {
        let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for key in self.rounds.in_doubt() {
            if let Some(id) = other_gateway_of(model, &key, own)
                && let Some(gateway) = model.gateway(id)
            {
                by_node.entry(gateway.node).or_default().push(key);
            }
        }
        by_node
    }
}

/// The gateway at which a router is registered, unless that is `own`.
fn other_gateway_of(model: &Model, key: &RegistrationKey, own: GatewayId) -> Option<GatewayId> {
    let gateway = model.registration(key)?.registration.gateway;
    if gateway == own { None } else { Some(gateway) }
}

/// Asks the controller of a gateway about some of its routers. If it has a quorum, it would have reported their
/// failure, so it vouches for all that its answer does not name.
async fn ask_to_vouch(
    store: Store<Replicated>,
    inputs: mpsc::Sender<Input>,
    node: NodeId,
    mut routers: Vec<RegistrationKey>,
    within: Duration,
) {
    let (has_quorum, unheard) = tokio::join!(
        store.member_has_quorum(node, within),
        store.ask(node, messages::unheard_request(&routers), within)
    );
    // Earlier releases refuse the request.
    let unheard = unheard.ok().and_then(messages::decode_unheard).unwrap_or_default();
    routers.retain(|key| !unheard.contains(key));
    if has_quorum {
        // Fails only when the controller stops.
        let _ = inputs.send(Input::RoutersVouchedFor(routers)).await;
    }
}

/// Answers another gateway that doubts some routers of this one. The answer names those for which this gateway does not
/// vouch: the unheard ones, and those that should have answered the other gateway's checks.
pub(crate) fn answer_unheard(
    cx: &Context,
    registrar: &Registrar,
    now: Duration,
    mut in_doubt: Vec<RegistrationKey>,
    reply: ControllerReply,
) {
    in_doubt.retain(|key| registrar.answers_checks(key));
    let unheard = cx
        .known_state
        .read(|model| messages::encode_unheard(registrar.unheard(now, model).take(MAX_UNHEARD).chain(in_doubt)));
    answer(reply, Ok(unheard));
}

fn routers_in_use(cx: &Context) -> BTreeSet<RegistrationKey> {
    cx.planner.selection().iter().flat_map(|(_, chosen)| routers_of(chosen)).collect()
}

/// The routers that have the clients of a destination, or would after a failure.
pub(crate) fn routers_of(chosen: &SelectionState) -> BTreeSet<RegistrationKey> {
    let mut routers = BTreeSet::new();
    // One side is the chosen gateway, and the other its backup. Each bucket of clients belongs to one router.
    for side in Side::ALL {
        if chosen.at(side).is_some() {
            routers.extend(chosen.owners[side.number()].buckets().iter().flatten());
        }
    }
    // Draining routers keep their present clients.
    routers.extend(chosen.leaving.values());
    routers
}
