//! Checks of the routers in use at other gateways, and of those here that are silent or not heard yet: which are checked, and their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_wire::control::{self, Check, Kind};
use dmux_wire::{DMUX_PORT, ProtocolId};

use super::context::Context;
use super::inbox::{Input, PeerReply};
use crate::internal::{RouterChecks, messages};
use crate::model::{Model, NodeId, RegistrationKey};
use crate::random::random_u64;
use crate::registration::Registrar;
use crate::selection::Side;
use crate::switch::packets;

/// Maximum length of an answer to a check. Longer messages need not be decoded here.
const MAX_ANSWER: usize = 24;
/// Maximum number of this gateway's routers that are checked after an outage, so that a round stays short.
const MAX_UNHEARD: usize = 400;

#[derive(Debug, Default)]
pub(super) struct RouterChecking {
    pub checks: RouterChecks,
    /// The routers of other gateways that have clients of this one, or would after a failure.
    in_use: BTreeSet<RegistrationKey>,
}

impl RouterChecking {
    /// Handles a control message. Returns whether it was an answer to a check.
    pub fn on_message(&mut self, from: SocketAddrV4, message: &[u8]) -> bool {
        if message.len() > MAX_ANSWER {
            return false;
        }
        let Ok((nonce, Kind::CheckAck(ack))) = control::decode(message) else { return false };
        if let Ok(protocol) = u16::try_from(ack.protocol) {
            self.checks.on_answer(&RegistrationKey { protocol: ProtocolId(protocol), router: from }, nonce);
        }
        true
    }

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
        let own = SocketAddrV4::new(cx.config.gateway.address, DMUX_PORT);
        for (key, nonce) in checks {
            let message = control::encode(nonce, Kind::Check(Check { protocol: key.protocol.0.into() }));
            if let Some(outgoing) = message.ok().and_then(|message| packets::control(own, key.router, &message).ok()) {
                cx.send(&outgoing);
            }
        }
        Some(due)
    }

    fn begin_round(&mut self, cx: &mut Context, registrar: &Registrar, now: Duration, interval: Duration) {
        let is_outdated = std::mem::take(&mut cx.checked_routers_dirty);
        let by_node = cx.state.read(|model| {
            if is_outdated {
                self.in_use = routers_in_use(cx, model);
            }
            let owner = |key: &RegistrationKey| Some(model.registration(key)?.registration.gateway);
            // Failed routers have no clients, and are checked for their return.
            let failed = self.checks.failed().iter().filter(|key| owner(key).is_some_and(|at| at != cx.gateway()));
            let routers = self.in_use.iter().chain(failed).chain(registrar.silent()).copied();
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
pub(super) fn answer_unheard(cx: &Context, registrar: &Registrar, now: Duration, reply: PeerReply) {
    let unheard = cx.state.read(|model| messages::encode_unheard(registrar.unheard(now, model).take(MAX_UNHEARD)));
    // The receiver may have been dropped.
    let _ = reply.send(Ok(unheard));
}

fn routers_in_use(cx: &Context, model: &Model) -> BTreeSet<RegistrationKey> {
    let own = cx.gateway();
    let mut routers = BTreeSet::new();
    for (_, chosen) in cx.planner.selection().iter() {
        let remote_sides = Side::ALL.into_iter().filter(|side| chosen.at(*side).is_some_and(|at| at.pool != [own]));
        routers.extend(remote_sides.flat_map(|side| chosen.owners[side.number()].buckets()).flatten());
        routers.extend(chosen.leaving.values());
    }
    routers.retain(|key| model.registration(key).is_some_and(|known| known.registration.gateway != own));
    routers
}
