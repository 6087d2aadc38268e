//! `GetRouters` and `StreamRouters`, behind `dmux get routers`: the registered protocol routers, and suppressed ones.
//!
//! A protocol router is a daemon that serves one protocol's clients. Each change of a router's registration adds to its
//! penalty. A router with a high penalty is suppressed (dampened) until the penalty has decayed. A provisional
//! registration is one that this gateway has accepted without a quorum.
//!
//! A router's state is the first of these that applies:
//!
//! | state | meaning |
//! | --- | --- |
//! | dampened | it is suppressed |
//! | silent | this gateway counts it as dead, because its keepalives or its answers to checks are missing |
//! | suspect | its gateway does not answer, or the other cluster from which it is imported is not connected |
//! | draining | it keeps its clients, and gets no new ones |
//! | live | it gets clients |

use std::collections::BTreeMap;
use std::ops::Bound;

use dmux_api::states::RouterState;
use dmux_api::v1;

use crate::internal::model::{Model, Registered, RegistrationKey};
use crate::known_state::KnownState;
use crate::selection::LocalState;
use crate::switch::io::Counted;

/// Number of registrations that are read at a time, because commands are not applied meanwhile.
const PAGE_SIZE: usize = 1_000;

/// Local information about routers, in addition to the replicated state.
pub(crate) struct RouterContext {
    /// This controller's observations.
    pub local: LocalState,
    /// Packets that the switch has sent to each router, by router index.
    pub counters: BTreeMap<u32, Counted>,
    /// Ms since the Unix epoch.
    pub now_ms: u64,
}

/// The routers by protocol and address, then suppressed ones that are not registered.
pub(crate) fn routers(state: KnownState, context: RouterContext) -> impl Iterator<Item = v1::Router> + Send + 'static {
    let now_ms = context.now_ms;
    let unregistered: Vec<RegistrationKey> = state.read(|r| {
        let suppressed = r.suppressed(now_ms).map(|(key, _)| key);
        suppressed.filter(|key| r.registration(key).is_none()).collect()
    });

    let registered = registered_routers(state.clone(), context);
    registered.chain(unregistered.into_iter().map(move |key| state.read(|r| suppressed_router(r, key, now_ms))))
}

/// Reads the registrations a page at a time, as the caller takes them.
fn registered_routers(state: KnownState, context: RouterContext) -> impl Iterator<Item = v1::Router> {
    let provisional = state.provisional();
    // `None` after an empty page.
    let mut next_start = Some(Bound::Unbounded);
    let pages = std::iter::from_fn(move || {
        let start = next_start.take()?;
        let mut page = Vec::new();
        state.read(|r| {
            for registered in r.registrations_from(start).take(PAGE_SIZE) {
                let key = registered.registration.key;
                page.push(v1::Router { provisional: provisional.contains(&key), ..router(r, registered, &context) });
                next_start = Some(Bound::Excluded(key));
            }
        });
        Some(page)
    });
    pages.flatten()
}

fn router(model: &Model, registered: &Registered, context: &RouterContext) -> v1::Router {
    let registration = &registered.registration;
    let counted = context.counters.get(&registered.router.0);
    let penalty = model.penalty(&registration.key, context.now_ms);
    let reuse_at_ms = penalty.and_then(|penalty| penalty.reuse_at);
    let state = if reuse_at_ms.is_some() { RouterState::Dampened } else { state(model, &context.local, registered) };

    v1::Router {
        protocol: registration.key.protocol.0.into(),
        provider: registration.provider.0,
        address: registration.key.router.to_string(),
        weight: registration.weight.into(),
        gateway: registration.gateway.0.into(),
        name: registration.name.clone(),
        index: registered.router.0,
        state: state.into(),
        registered_at_ms: registration.registered_at,
        packets: counted.map(|counted| counted.packets),
        bytes: counted.map(|counted| counted.bytes),
        draining_since_ms: registration.draining,
        penalty: penalty.map_or(0, |penalty| penalty.penalty),
        reuse_at_ms,
        provisional: false,
        peer: model.peer_at(registration.gateway).map(|peer| peer.name.clone()).unwrap_or_default(),
    }
}

/// A router that deregistered before it was suppressed, and may not register again yet.
fn suppressed_router(model: &Model, key: RegistrationKey, now_ms: u64) -> v1::Router {
    let penalty = model.penalty(&key, now_ms);
    v1::Router {
        protocol: key.protocol.0.into(),
        address: key.router.to_string(),
        state: RouterState::Dampened.into(),
        penalty: penalty.map_or(0, |penalty| penalty.penalty),
        reuse_at_ms: penalty.and_then(|penalty| penalty.reuse_at),
        ..Default::default()
    }
}

/// The state of a router that is not suppressed: the first that applies, in the order in which an explanation rejects
/// routers.
fn state(model: &Model, local: &LocalState, registered: &Registered) -> RouterState {
    let is_of_lost_peer = model.peer_at(registered.registration.gateway).is_some_and(|peer| peer.lost.is_some());
    if !local.is_live(&registered.registration) {
        RouterState::Silent
    } else if local.is_suspect(registered) || is_of_lost_peer {
        RouterState::Suspect
    } else if registered.registration.draining.is_some() {
        RouterState::Draining
    } else {
        RouterState::Live
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::{GatewayId, ProtocolId, ProviderId};

    use super::*;
    use crate::internal::model::{Registration, RouterIndex};

    #[test]
    fn the_state_agrees_with_the_explanation() {
        let key = RegistrationKey { protocol: ProtocolId(41), router: "203.0.113.1:4000".parse().unwrap() };
        let registration = Registration {
            key,
            provider: ProviderId(7),
            weight: 1,
            gateway: GatewayId(2),
            public_key: [0; 32],
            sequence: 5,
            name: "r".into(),
            registered_at: 0,
            not_after: 0,
            draining: None,
            chain: Vec::new(),
        };
        let registered = |draining| Registered {
            router: RouterIndex(1),
            registration: Registration { draining, ..registration.clone() },
        };
        let model = Model::new();
        let mut local = LocalState::new(GatewayId(1));
        assert_eq!(state(&model, &local, &registered(None)), RouterState::Live);
        assert_eq!(state(&model, &local, &registered(Some(3))), RouterState::Draining);
        local.unreachable.insert(GatewayId(2));
        assert_eq!(state(&model, &local, &registered(Some(3))), RouterState::Suspect);
        local.dead.insert(key, 5);
        assert_eq!(state(&model, &local, &registered(None)), RouterState::Silent);
        local.dead.insert(key, 4);
        assert_eq!(state(&model, &local, &registered(None)), RouterState::Suspect, "it was heard since");
    }
}
