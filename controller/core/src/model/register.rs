//! Registrations: register, change, deregister, expire, adopt.

use std::collections::BTreeSet;

use dmux_wire::{GatewayId, ProviderId};

use super::gateway::is_news;
use super::gateway_commands::is_host;
use super::index::first_free;
use super::{
    Change, Config, Destination, MAX_BUCKETS, MAX_DESTINATIONS, MAX_REGISTRATIONS, MAX_ROUTER_CHAIN, MAX_ROUTER_NAME,
    Model, Refusal, Registered, Registration, RegistrationKey, Reply, RouterIndex, SetId,
};

/// In this number of keepalive intervals, a registration moves between live gateways once without a penalty. Another
/// gateway adopts the router earlier only if the owner is dead or if it receives successive keepalives, which counts as
/// a change ([`Dampening::change`](super::Dampening::change)). So flapping anycast routes cost the cluster one write in
/// that time.
pub const MOVE_HOLD_INTERVALS: u32 = 120;

impl Model {
    pub(super) fn register(&mut self, at: u64, new: &Registration) -> Result<Reply, Refusal> {
        let key = new.key;
        let old = self.state.registrations.get(&key);
        let drained = self.state.drains.contains(&key).then_some(at);
        let since = old.and_then(|old| old.registration.draining);
        let draining = new.draining.or(drained).map(|from| since.unwrap_or(from));
        let new = &Registration { draining, ..new.clone() };
        if let Some(old) = old.filter(|old| old.registration == *new) {
            return Ok(Reply::Registered { router: old.router });
        }
        self.known_gateway(new.gateway)?;
        check_registration(new, self.config())?;
        if let Some(&revoked) = self.revoked(&new.chain) {
            return Err(Refusal::Revoked(revoked));
        }
        let was_imported = old.is_some_and(|old| self.is_imported(&old.registration));
        // The sequence number of an import counts only if this router has signed it, because a peer could lock it out.
        let have = match old.filter(|old| !was_imported || old.registration.public_key == new.public_key) {
            Some(old) => Some(old.registration.sequence),
            None => self.state.tombstones.sequence(&key, at),
        };
        if let Some(have) = have.filter(|&have| new.sequence <= have) {
            return Err(Refusal::StaleSequence { have, got: new.sequence });
        }
        let kept = old.map(|old| old.router);
        let moved = old.is_some_and(|old| old.registration.gateway != new.gateway);
        let says_the_same = match was_imported {
            // As an adoption: only a further move within the hold time is a change.
            true => !self.moved_recently(&key, at),
            false => old.map(|old| &old.registration).is_none_or(|old| {
                let is_renewed = self.level() >= super::Level::V23 && new.not_after > old.not_after;
                old.has_same_attributes(new)
                    || is_renewed && old.has_same_attributes(&Registration { not_after: old.not_after, ..new.clone() })
            }),
        };
        let has_same_chain = old.is_some_and(|old| old.registration.chain == new.chain);
        let needed = Destination::served_by(new).iter().filter(|d| !self.state.sets.contains_key(d)).count();
        if self.state.sets.len() + needed > MAX_DESTINATIONS {
            return Err(Refusal::TooManyDestinations(MAX_DESTINATIONS));
        }
        if needed > 0 {
            let config = &self.state.config;
            check_buckets(self.buckets(config) + needed * config.buckets(key.protocol))?;
        }
        let router = match kept {
            Some(router) => router,
            None => self.allocate_router()?,
        };
        self.replace(key, Some(Registered { router, registration: new.clone() }));
        self.state.certifiers.routers.remove(&key);
        self.outdate_signature(&key, has_same_chain);
        self.state.tombstones.forget(&key);
        if moved {
            self.state.moves.insert(key, at);
        }
        if !says_the_same {
            self.flapped(at, key, |dampening| dampening.change);
        }
        Ok(Reply::Registered { router })
    }

    pub(super) fn deregister(&mut self, at: u64, key: &RegistrationKey, sequence: u64) -> Result<Reply, Refusal> {
        let Some(old) = self.own_registration(key) else {
            return Ok(Reply::Done);
        };
        let have = old.registration.sequence;
        if sequence <= have {
            return Err(Refusal::StaleSequence { have, got: sequence });
        }
        self.remove_registration(at, *key, sequence);
        self.flapped(at, *key, |dampening| dampening.flap);
        Ok(Reply::Done)
    }

    pub(super) fn expire(
        &mut self,
        at: u64,
        key: &RegistrationKey,
        gateway: GatewayId,
        sequence: u64,
        excused: bool,
    ) -> Result<Reply, Refusal> {
        let Some(old) = self.own_registration(key) else {
            return Ok(Reply::Done);
        };
        let (owner, have) = (old.registration.gateway, old.registration.sequence);
        if owner != gateway {
            return Err(Refusal::NotOwner(owner));
        }
        if sequence < have {
            return Err(Refusal::StaleSequence { have, got: sequence });
        }
        // The gateway may have received higher numbers than it recorded; none of them may be replayed.
        self.remove_registration(at, *key, sequence);
        if !excused {
            self.flapped(at, *key, |dampening| dampening.flap);
        }
        Ok(Reply::Done)
    }

    pub(super) fn adopt(
        &mut self,
        at: u64,
        key: &RegistrationKey,
        gateway: GatewayId,
        sequence: u64,
        excused: bool,
    ) -> Result<Reply, Refusal> {
        self.known_gateway(gateway)?;
        let old = self.own_registration(key).ok_or(Refusal::NoSuchRegistration)?;
        let (owner, have) = (old.registration.gateway, old.registration.sequence);
        if owner == gateway && sequence == have {
            return Ok(Reply::Registered { router: old.router });
        }
        if sequence <= have {
            return Err(Refusal::StaleSequence { have, got: sequence });
        }
        let mut adopted = old.clone();
        adopted.registration.gateway = gateway;
        adopted.registration.sequence = sequence;
        let router = adopted.router;
        self.replace(*key, Some(adopted));
        if owner != gateway && excused {
            self.state.moves.remove(key);
        } else if owner != gateway {
            if self.moved_recently(key, at) {
                self.flapped(at, *key, |dampening| dampening.change);
            }
            self.state.moves.insert(*key, at);
        }
        Ok(Reply::Registered { router })
    }

    /// The number that a router must exceed after the end of its registration, for [`TOMBSTONE_MS`](super::TOMBSTONE_MS).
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

    pub(super) fn drain(&mut self, at: u64, key: &RegistrationKey, draining: bool) -> Result<Reply, Refusal> {
        let mut changed = self.registration(key).ok_or(Refusal::NoSuchRegistration)?.clone();
        let since = changed.registration.draining;
        let wanted = draining.then(|| since.unwrap_or(at));
        if draining {
            self.state.drains.insert(*key);
        } else {
            self.state.drains.remove(key);
        }
        if self.is_imported(&changed.registration) {
            // The peer's draining stays.
            self.settle(at, *key);
        } else if since != wanted {
            changed.registration.draining = wanted;
            self.replace(*key, Some(changed));
        }
        Ok(Reply::Done)
    }

    pub(super) fn record_router_rtts(
        &mut self,
        gateway: GatewayId,
        samples: &[(RegistrationKey, u32)],
    ) -> Result<Reply, Refusal> {
        self.known_gateway(gateway)?;
        for &(key, rtt_us) in samples {
            let heard_there = self.state.registrations.get(&key).is_some_and(|r| r.registration.gateway == gateway);
            let known = self.state.router_rtts.get(&key);
            if heard_there && known.is_none_or(|&known| is_news(known, rtt_us)) {
                let old = self.state.router_rtts.insert(key, rtt_us);
                if let Some(registered) = self.state.registrations.get(&key) {
                    self.index.measured(registered, old, Some(rtt_us));
                }
                self.note(Change::Registration(key));
            }
        }
        Ok(Reply::Done)
    }

    /// Number of buckets of all served destinations under a configuration.
    pub(super) fn buckets(&self, config: &Config) -> usize {
        self.state.sets.keys().map(|destination| config.buckets(destination.protocol)).sum()
    }

    /// `sequence`: the registration's highest known number.
    pub(super) fn remove_registration(&mut self, at: u64, key: RegistrationKey, sequence: u64) {
        let is_own = self.own_registration(&key).is_some();
        self.state.certifiers.routers.remove(&key);
        self.replace_by_offer(at, key);
        if is_own {
            self.state.tombstones.record(at, key, sequence);
        }
    }

    /// Replaces a registration by an imported one with its round trip, or removes it.
    pub(super) fn replace_import(&mut self, key: RegistrationKey, new: Option<(Registration, Option<u32>)>) {
        let Some((registration, rtt_us)) = new else { return self.replace(key, None) };
        let kept = self.registration(&key).map(|old| old.router);
        // Imports leave indices free.
        let Some(router) = kept.or_else(|| self.allocate_router().ok()) else { return };
        let registered = Registered { router, registration };
        self.replace(key, Some(registered.clone()));
        let old = match rtt_us {
            Some(rtt_us) => self.state.router_rtts.insert(key, rtt_us),
            None => self.state.router_rtts.remove(&key),
        };
        self.index.measured(&registered, old, rtt_us);
    }

    /// Inserts or removes a registration, and updates the index, the sets and the journal.
    fn replace(&mut self, key: RegistrationKey, new: Option<Registered>) {
        let old = self.state.registrations.remove(&key).map(|old| *old);
        if let Some(old) = &old {
            self.index.remove(old, self.state.router_rtts.get(&key).copied());
        }
        let gateway = |registered: &Option<Registered>| registered.as_ref().map(|r| r.registration.gateway);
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
                self.sync_set(destination);
            }
        }
        self.note(Change::Registration(key));
    }

    /// Assigns a set id to a served destination, and releases that of an unserved one.
    fn sync_set(&mut self, destination: Destination) {
        if !self.index.is_served(destination) {
            self.state.sets.remove(&destination);
        } else if !self.state.sets.contains_key(&destination) {
            let used: BTreeSet<u32> = self.state.sets.values().map(|set| set.0).collect();
            let free = first_free(self.state.last_set, MAX_DESTINATIONS as u32, used.len(), |id| used.contains(&id));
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
            "{} lies in the dmux-prefix {}: packets to it would come back",
            key.router, config.dmux_prefix
        ));
    }
    if !is_host(*key.router.ip()) || key.router.port() == 0 {
        return bad(format!("{} is not an address and port that packets can be sent to", key.router));
    }
    Ok(())
}
