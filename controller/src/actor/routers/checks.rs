//! Checks of the routers in use at other gateways, and of those here that are silent or not heard yet: which are checked, and their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_wire::ProtocolId;
use dmux_wire::control::{self, Kind};

use crate::actor::context::Context;
use crate::actor::inbox::{Input, PeerReply};
use crate::internal::{RouterChecks, messages};
use crate::model::{NodeId, RegistrationKey};
use crate::random::random_u64;
use crate::registration::Registrar;
use crate::selection::Side;

/// Maximum length of an answer to a check. Longer messages need not be decoded here.
const MAX_ANSWER: usize = 24;
/// Maximum number of this gateway's routers that are checked after an outage, so that a round stays short.
const MAX_UNHEARD: usize = 400;

#[derive(Debug, Default)]
pub(crate) struct RouterChecking {
    pub checks: RouterChecks,
    /// The routers that have clients of this gateway, or would after a failure.
    pub in_use: BTreeSet<RegistrationKey>,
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
    /// Sends the checks that are due. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, registrar: &Registrar, now: Duration) -> Option<Duration> {
        if registrar.total_outage().is_none() || cx.frames.silent_since().is_some() {
            self.checks.pause();
            return None;
        }
        let interval = Duration::from_millis(cx.state.read(|model| model.config().timers.keepalive_ms).into());
        if self.checks.is_round_over(now) {
            self.begin_round(cx, registrar, now, interval);
        }
        let (checks, due) = self.checks.tick(now, interval);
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
            let routers = self.in_use.iter().chain(self.checks.failed());
            let remote = routers.filter(|key| owner(key).is_some_and(|at| at != cx.gateway()));
            let routers = remote.chain(registrar.silent()).copied();
            let routers = routers.chain(registrar.unheard(now, model).take(MAX_UNHEARD)).collect();
            self.checks.begin_round(&routers, random_u64);
            let mut by_node: BTreeMap<NodeId, Vec<RegistrationKey>> = BTreeMap::new();
            for key in self.checks.in_doubt() {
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
                    tokio::join!(has_quorum, store.ask(node, messages::unheard_request(), interval));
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
pub(crate) fn answer_unheard(cx: &Context, registrar: &Registrar, now: Duration, reply: PeerReply) {
    let unheard = cx.state.read(|model| messages::encode_unheard(registrar.unheard(now, model).take(MAX_UNHEARD)));
    // The receiver may have been dropped.
    let _ = reply.send(Ok(unheard));
}

fn routers_in_use(cx: &Context) -> BTreeSet<RegistrationKey> {
    let mut routers = BTreeSet::new();
    for (_, chosen) in cx.planner.selection().iter() {
        let sides = Side::ALL.into_iter().filter(|side| chosen.at(*side).is_some());
        routers.extend(sides.flat_map(|side| chosen.owners[side.number()].buckets()).flatten());
        routers.extend(chosen.leaving.values());
    }
    routers
}
