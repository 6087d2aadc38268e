//! The commands about protocol routers: register, deregister, expire, adopt and drain. `apply.rs` calls them.
//!
//! | term | meaning |
//! | --- | --- |
//! | owner | the gateway that receives a router's keepalives. Only it can report that they have stopped |
//! | to adopt | to become the owner, because anycast now brings the keepalives here |
//! | sequence number | rises with each request that a router signs, so that a replay is refused |
//! | tombstone | the last sequence number of a removed registration, kept against replays |
//! | penalty | what a router gets for leaving, changing or moving often (`dampening.rs`) |
//! | to drain | to keep its clients and get no new ones |
//! | offer, import | a router that another operator's cluster (a *peer*) exports, and the registration made from it |
//!
//! Each registration has a *router index*. It serves two *destinations*, its protocol of its own provider and of any,
//! and each served destination has a *set id*, which names the hash buckets that distribute its clients. All switches
//! use these numbers in their tables. Every change goes through [`Model::replace_registration`], which keeps the set
//! ids and the indexes up to date.
//!
//! `at` is a command's time stamp, in ms since the Unix epoch.

use std::collections::BTreeSet;

use dmux_wire::{GatewayId, ProviderId};

use super::gateway::is_news;
use super::gateway_commands::is_host;
use super::index::first_free_after;
use super::{
    Change, Config, Destination, Level, MAX_BUCKETS, MAX_DESTINATIONS, MAX_REGISTRATIONS, MAX_ROUTER_CHAIN,
    MAX_ROUTER_NAME, Model, Refusal, Registered, Registration, RegistrationKey, Reply, RouterIndex, SetId,
};

/// The *hold time* after a registration has moved between gateways, in keepalive intervals. A second move within it
/// costs a penalty ([`Dampening::change`](super::Dampening::change)). Within it, another gateway adopts the router only
/// if the owner is dead or if it receives successive keepalives. So flapping anycast routes cost the cluster one write
/// in that time.
pub const MOVE_HOLD_INTERVALS: u32 = 120;

/// Whether a router is held responsible for its expiry or its move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    Router,
    /// A gateway or the network may be the cause, so the router gets no penalty.
    Excused,
}

impl Model {
    /// Adds a registration, or replaces one that has a lower sequence number.
    pub(super) fn register(&mut self, at: u64, requested: &Registration) -> Result<Reply, Refusal> {
        let key = requested.key;
        let old = self.registration(&key);
        let old_router = old.map(|old| old.router);
        let old = old.map(|old| &old.registration);
        let new = Registration { draining: self.draining_since(at, old, requested), ..requested.clone() };

        // A repeated command changes nothing.
        if let Some(router) = old_router
            && old == Some(&new)
        {
            return Ok(Reply::Registered { router });
        }

        self.known_gateway(new.gateway)?;
        check_registration(&new, self.config())?;
        if let Some(&revoked) = self.revoked(&new.chain) {
            return Err(Refusal::Revoked(revoked));
        }
        self.check_sequence(at, old, &new)?;
        self.check_room_for_sets(&new)?;

        let has_moved = old.is_some_and(|old| old.gateway != new.gateway);
        let has_same_chain = old.is_some_and(|old| old.chain == new.chain);
        let is_penalised = old.is_some_and(|old| self.is_penalised_change(at, old, &new));

        let router = match old_router {
            Some(router) => router,
            None => self.allocate_router()?,
        };
        self.replace_registration(key, Some(Registered { router, registration: new }));
        // The records of the router's CA and of its signed request were about the previous registration. The commands
        // that wrap this one add the new records.
        self.state.certifiers.routers.remove(&key);
        self.drop_outdated_signature(&key, has_same_chain);
        self.state.tombstones.forget(&key);

        if has_moved {
            self.state.moves.insert(key, at);
        }
        if is_penalised {
            self.add_penalty(at, key, |dampening| dampening.change);
        }
        Ok(Reply::Registered { router })
    }

    /// Since when a router drains after its request. It drains if it asks for that, or if an operator does.
    fn draining_since(&self, at: u64, old: Option<&Registration>, requested: &Registration) -> Option<u64> {
        if requested.draining.is_none() && !self.is_drained(&requested.key) {
            return None;
        }
        let already_since = old.and_then(|old| old.draining);
        already_since.or(requested.draining).or(Some(at))
    }

    /// Refuses a replay of a request that is older than the registration, or than its removal.
    fn check_sequence(&self, at: u64, old: Option<&Registration>, new: &Registration) -> Result<(), Refusal> {
        let last_sequence = match old {
            // The number of an import counts only if this same router has signed it. Otherwise a peer could lock the
            // router out, by exporting its address with a very high number.
            Some(old) if !self.is_imported(old) || old.public_key == new.public_key => Some(old.sequence),
            _ => self.state.tombstones.sequence(&new.key, at),
        };
        match last_sequence {
            Some(have) if new.sequence <= have => Err(Refusal::StaleSequence { have, got: new.sequence }),
            _ => Ok(()),
        }
    }

    /// Checks that there are set ids and buckets for the destinations that the registration is the first to serve.
    fn check_room_for_sets(&self, new: &Registration) -> Result<(), Refusal> {
        let served = Destination::served_by(new);
        let new_sets = served.iter().filter(|destination| !self.state.sets.contains_key(destination)).count();
        if self.state.sets.len() + new_sets > MAX_DESTINATIONS {
            return Err(Refusal::TooManyDestinations(MAX_DESTINATIONS));
        }
        if new_sets > 0 {
            let config = self.config();
            check_buckets(self.total_buckets(config) + new_sets * config.buckets(new.key.protocol))?;
        }
        Ok(())
    }

    /// Whether dampening counts the replacement of a registration as a change.
    fn is_penalised_change(&self, at: u64, old: &Registration, new: &Registration) -> bool {
        // The router comes from a peer. As with an adoption, only a further move within the hold time is a change.
        if self.is_imported(old) {
            return self.moved_recently(&new.key, at);
        }
        if old.has_same_attributes(new) {
            return false;
        }

        // From format version 23 on, a renewed certificate alone is no change.
        let is_renewed = self.level() >= Level::V23 && new.not_after > old.not_after;
        !(is_renewed && old.has_same_attributes(&Registration { not_after: old.not_after, ..new.clone() }))
    }

    /// Removes a registration at its router's request.
    pub(super) fn deregister(&mut self, at: u64, key: &RegistrationKey, sequence: u64) -> Result<Reply, Refusal> {
        let Some(old) = self.own_registration(key) else {
            return Ok(Reply::Done);
        };
        let have = old.registration.sequence;
        if sequence <= have {
            return Err(Refusal::StaleSequence { have, got: sequence });
        }

        self.remove_registration(at, *key, sequence);
        self.add_penalty(at, *key, |dampening| dampening.flap);
        Ok(Reply::Done)
    }

    /// Removes a registration because its owner, `gateway`, receives no more keepalives.
    pub(super) fn expire(
        &mut self,
        at: u64,
        key: &RegistrationKey,
        gateway: GatewayId,
        sequence: u64,
        blame: Blame,
    ) -> Result<Reply, Refusal> {
        let Some(old) = self.own_registration(key) else {
            return Ok(Reply::Done);
        };
        let Registration { gateway: owner, sequence: have, .. } = old.registration;
        if owner != gateway {
            return Err(Refusal::NotOwner(owner));
        }
        if sequence < have {
            return Err(Refusal::StaleSequence { have, got: sequence });
        }

        // The gateway may have received higher numbers than it recorded; none of them may be replayed.
        self.remove_registration(at, *key, sequence);
        if blame == Blame::Router {
            self.add_penalty(at, *key, |dampening| dampening.flap);
        }
        Ok(Reply::Done)
    }

    /// Moves a registration to the gateway that has received the keepalive with this sequence number.
    pub(super) fn adopt(
        &mut self,
        at: u64,
        key: &RegistrationKey,
        gateway: GatewayId,
        sequence: u64,
        blame: Blame,
    ) -> Result<Reply, Refusal> {
        self.known_gateway(gateway)?;
        let old = self.own_registration(key).ok_or(Refusal::NoSuchRegistration)?;
        let router = old.router;
        let Registration { gateway: owner, sequence: have, .. } = old.registration;
        if owner == gateway && sequence == have {
            return Ok(Reply::Registered { router });
        }
        if sequence <= have {
            return Err(Refusal::StaleSequence { have, got: sequence });
        }

        let registration = Registration { gateway, sequence, ..old.registration.clone() };
        self.replace_registration(*key, Some(Registered { router, registration }));
        if owner != gateway {
            self.record_move(at, *key, blame);
        }
        Ok(Reply::Registered { router })
    }

    /// A second move within the hold time costs a penalty. After an excused move, the next one counts as the first.
    fn record_move(&mut self, at: u64, key: RegistrationKey, blame: Blame) {
        if blame == Blame::Excused {
            self.state.moves.remove(&key);
            return;
        }
        if self.moved_recently(&key, at) {
            self.add_penalty(at, key, |dampening| dampening.change);
        }
        self.state.moves.insert(key, at);
    }

    /// The number that a router must exceed after the end of its registration, for
    /// [`TOMBSTONE_MS`](super::TOMBSTONE_MS).
    pub(crate) fn tombstone_sequence(&self, key: &RegistrationKey, now: u64) -> Option<u64> {
        self.state.tombstones.sequence(key, now)
    }

    /// Time of the registration's last move between gateways, in ms since the Unix epoch. Excused moves do not count.
    pub fn moved_at(&self, key: &RegistrationKey) -> Option<u64> {
        self.state.moves.get(key).copied()
    }

    /// Whether the registration moved between gateways within the last [`MOVE_HOLD_INTERVALS`]. `now` is in ms since
    /// the Unix epoch; a difference between clocks extends the time by as much.
    pub fn moved_recently(&self, key: &RegistrationKey, now: u64) -> bool {
        let hold = u64::from(self.state.config.timers.keepalive_ms) * u64::from(MOVE_HOLD_INTERVALS);
        self.moved_at(key).is_some_and(|moved_at| now.abs_diff(moved_at) < hold)
    }

    /// Starts or ends an operator's draining of a router.
    pub(super) fn drain(&mut self, at: u64, key: &RegistrationKey, draining: bool) -> Result<Reply, Refusal> {
        let mut changed = self.registration(key).ok_or(Refusal::NoSuchRegistration)?.clone();
        let since = changed.registration.draining;
        let wanted = if draining { Some(since.unwrap_or(at)) } else { None };
        if draining {
            self.state.drains.insert(*key);
        } else {
            self.state.drains.remove(key);
        }

        if self.is_imported(&changed.registration) {
            // The registration is derived from the peer's offer again, so that the peer's own draining stays.
            self.reconsider_offers(at, *key);
        } else if since != wanted {
            changed.registration.draining = wanted;
            self.replace_registration(*key, Some(changed));
        }
        Ok(Reply::Done)
    }

    /// Records the significantly changed round trips between a gateway and the routers that it owns.
    pub(super) fn record_router_rtts(
        &mut self,
        gateway: GatewayId,
        samples: &[(RegistrationKey, u32)],
    ) -> Result<Reply, Refusal> {
        self.known_gateway(gateway)?;
        for &(key, rtt_us) in samples {
            let Some(registered) = self.state.registrations.get(&key) else { continue };
            let is_owner = registered.registration.gateway == gateway;
            let old = self.state.router_rtts.get(&key).copied();
            if is_owner && old.is_none_or(|old| is_news(old, rtt_us)) {
                self.state.router_rtts.insert(key, rtt_us);
                self.index.update_rtt(registered, old, Some(rtt_us));
                self.record_change(Change::Registration(key));
            }
        }
        Ok(Reply::Done)
    }

    /// Number of buckets of all served destinations under a configuration.
    pub(super) fn total_buckets(&self, config: &Config) -> usize {
        self.state.sets.keys().map(|destination| config.buckets(destination.protocol)).sum()
    }

    /// Removes a registration; a peer's offer of the same router takes its place. `sequence` is the registration's
    /// highest known number.
    pub(super) fn remove_registration(&mut self, at: u64, key: RegistrationKey, sequence: u64) {
        let is_own = self.own_registration(&key).is_some();
        self.state.certifiers.routers.remove(&key);
        // Without an offer, this removes the registration.
        self.replace_by_offer(at, key);
        if is_own {
            self.state.tombstones.record(at, key, sequence);
        }
    }

    /// Replaces a registration by an imported one with its round trip, or removes it.
    pub(super) fn replace_import(&mut self, key: RegistrationKey, new: Option<(Registration, Option<u32>)>) {
        let Some((registration, rtt_us)) = new else { return self.replace_registration(key, None) };
        let kept = self.registration(&key).map(|old| old.router);
        // Imports never use the last indices, so one is free.
        let Some(router) = kept.or_else(|| self.allocate_router().ok()) else { return };
        let registered = Registered { router, registration };
        self.replace_registration(key, Some(registered.clone()));

        let old = match rtt_us {
            Some(rtt_us) => self.state.router_rtts.insert(key, rtt_us),
            None => self.state.router_rtts.remove(&key),
        };
        self.index.update_rtt(&registered, old, rtt_us);
    }

    /// Inserts or removes a registration, and updates the index, the sets and the journal.
    fn replace_registration(&mut self, key: RegistrationKey, new: Option<Registered>) {
        let old = self.state.registrations.remove(&key).map(|old| *old);
        if let Some(old) = &old {
            self.index.remove(old, self.state.router_rtts.get(&key).copied());
        }

        let gateway = |registered: &Option<Registered>| registered.as_ref().map(|known| known.registration.gateway);
        if gateway(&old) != gateway(&new) {
            // The round trip was measured from the previous gateway.
            self.state.router_rtts.remove(&key);
        }

        if let Some(new) = &new {
            self.index.insert(new, self.state.router_rtts.get(&key).copied());
            self.state.registrations.insert(key, Box::new(new.clone()));
        } else {
            self.state.drains.remove(&key);
            self.state.moves.remove(&key);
        }

        for registered in [&old, &new].into_iter().flatten() {
            for destination in Destination::served_by(&registered.registration) {
                self.update_set_id(destination);
            }
        }
        self.record_change(Change::Registration(key));
    }

    /// Assigns a set id to a served destination, and releases that of an unserved one.
    fn update_set_id(&mut self, destination: Destination) {
        if !self.index.is_served(destination) {
            self.state.sets.remove(&destination);
        } else if !self.state.sets.contains_key(&destination) {
            let used: BTreeSet<u32> = self.state.sets.values().map(|set| set.0).collect();
            let free =
                first_free_after(self.state.last_set, MAX_DESTINATIONS as u32, used.len(), |id| used.contains(&id));
            // `register` has checked that an id is free.
            if let Some(id) = free {
                self.state.last_set = id;
                self.state.sets.insert(destination, SetId(id));
            }
        }
    }

    fn allocate_router(&mut self) -> Result<RouterIndex, Refusal> {
        let free = self.index.free_router(self.state.last_router);
        let index = free.ok_or(Refusal::TooManyRegistrations(MAX_REGISTRATIONS))?;
        self.state.last_router = index;
        Ok(RouterIndex(index))
    }
}

/// Checks that the buckets of all destinations together fit the switches' tables.
pub(super) fn check_buckets(buckets: usize) -> Result<(), Refusal> {
    if buckets > MAX_BUCKETS { Err(Refusal::TooManyBuckets(buckets)) } else { Ok(()) }
}

fn check_registration(registration: &Registration, config: &Config) -> Result<(), Refusal> {
    let Registration { key, provider, weight, name, chain, .. } = registration;
    let bad = |why: String| Err(Refusal::BadRegistration(why));
    if *provider == ProviderId::ANY {
        return bad(format!("provider {} means any provider; a router belongs to one", provider.0));
    }
    if *weight == 0 {
        return bad("weight 0 would get no clients; use 1 or more".into());
    }
    if name.len() > MAX_ROUTER_NAME {
        return bad(format!("the router's name has {} bytes; at most {MAX_ROUTER_NAME}", name.len()));
    }
    if chain.len() > MAX_ROUTER_CHAIN {
        return bad(format!("its chain has {} certificates; at most {MAX_ROUTER_CHAIN}", chain.len()));
    }
    if config.dmux_prefix.contains(*key.router.ip()) {
        return bad(format!(
            "{} lies in the anycast prefix {}: packets to it would come back",
            key.router, config.dmux_prefix
        ));
    }
    if !is_host(*key.router.ip()) || key.router.port() == 0 {
        return bad(format!("{} is not an address and port that packets can be sent to", key.router));
    }
    Ok(())
}
