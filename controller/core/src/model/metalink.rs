//! Metalinks, and the commands that claim, renew, adjust and remove them.
//!
//! A *metalink* is a virtual link with a promised rate. It leads from a host on an access LAN (an *endpoint*) to a
//! *metanet*, the network of one protocol. The endpoint and the metanet together are its *owner*. It has two numbers at
//! its gateway: its *MLI* in frames, and the *cell* of its counters. A *claim* asks for a metalink, and gets it for the
//! time of a *lease*:
//!
//! ```text
//! claim ──▶ granted ◀── renew, adjust
//!              ├──▶ yields: a long-term claim needs the capacity, so it is not renewed (lease.rs) ──┐
//!              └──▶ released, revoked, rolled back, or its lease ends ──────────────────────────────┴──▶ removed
//! ```
//!
//! One command claims capacity, numbers and lease together, so that concurrent claims by several controllers never
//! promise the same capacity twice. A rate has to be within four limits: the metanet's policy, the maximum for one
//! endpoint, the rest of the access link, and the rest of the gateway's uplink.
//!
//! `at` is a command's time stamp, in ms since the Unix epoch.

use std::fmt;
use std::ops::Bound;

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::access::{AccessLink, Endpoint, LinkKey};
use super::numbers::{Cell, Mli};
use super::{Change, Destination, Fingerprint, LeaseKind, Level, MAX_RENEWALS, Model, Refusal, Reply};

/// Maximum metalinks of all gateways: as many as eight gateways have cells.
pub const MAX_METALINKS: usize = 131_072;

/// Maximum length of the reason for a rollback in bytes.
pub const MAX_GIVE_BACK_REASON: usize = 160;

/// In place of the maximum rate by a metanet's policy, where the policy does not apply.
const NO_POLICY_LIMIT: u64 = u64::MAX;

/// The key of a metalink: its MLI is unique at its gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MetalinkId {
    /// The gateway.
    pub gateway: GatewayId,
    /// The MLI, unique at the gateway.
    pub mli: Mli,
}

/// The two ends of a metalink. An endpoint of a gateway has at most one metalink to each metanet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    pub gateway: GatewayId,
    pub endpoint: Endpoint,
    pub metanet: Destination,
}

/// A request for a metalink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The access link that provides the capacity.
    pub link: LinkKey,
    pub endpoint: Endpoint,
    pub metanet: Destination,
    /// Rate in each direction, in bit/s; at least 1.
    pub rate: u64,
    /// Short-term or long-term.
    pub lease: LeaseKind,
    /// Request number, which increases with each new claim of an owner. A retry repeats the number and gets the same
    /// metalink again.
    pub request: u64,
    /// Claimed by an operator of the metanet, not by the endpoint: the metanet's policy does not apply, only capacity
    /// does.
    pub by_operator: bool,
    /// The keys of the endpoint's certificates, if it had to authenticate. Revoking one removes the metalink. If empty,
    /// an existing metalink keeps its keys.
    pub chain: Vec<Fingerprint>,
}

impl Claim {
    /// The endpoint and the metanet.
    pub fn owner(&self) -> Owner {
        Owner { gateway: self.link.gateway, endpoint: self.endpoint, metanet: self.metanet }
    }
}

/// A rate-limited virtual link between an endpoint and its gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metalink {
    /// The MLI, unique at the gateway.
    pub mli: Mli,
    /// The counter cell in the switch.
    pub cell: Cell,
    /// The access link that provides the capacity.
    pub link: LinkKey,
    /// The endpoint that uses the metalink.
    pub endpoint: Endpoint,
    /// The metanet that the metalink leads to.
    pub metanet: Destination,
    /// Maximum rate in each direction, in bit/s.
    pub rate: u64,
    /// Short-term or long-term.
    pub lease: LeaseKind,
    /// End of the lease, in ms since the Unix epoch.
    pub until: u64,
    /// Time at which the metalink was first granted, in ms since the Unix epoch (the command's time stamp).
    pub granted_at: u64,
    /// The request number of the last claim.
    pub request: u64,
    /// The lease is not renewed, because a long-term claim needs the capacity.
    pub yields: bool,
    /// The keys that authorise it; see [`Claim::chain`].
    pub chain: Vec<Fingerprint>,
}

impl Metalink {
    /// The endpoint and the metanet.
    pub fn owner(&self) -> Owner {
        Owner { gateway: self.link.gateway, endpoint: self.endpoint, metanet: self.metanet }
    }

    /// The key of the metalink.
    pub fn id(&self) -> MetalinkId {
        MetalinkId { gateway: self.link.gateway, mli: self.mli }
    }

    /// # Errors
    /// [`Refusal::LeaseEnded`] if the lease has ended by `at`.
    fn check_lease(&self, at: u64) -> Result<(), Refusal> {
        if at < self.until { Ok(()) } else { Err(Refusal::LeaseEnded { at: self.until }) }
    }

    /// The rate that stays with the owner when other claims wait: all of it, or none if the lease yields.
    pub(super) fn retained_rate(&self) -> u64 {
        if self.yields { 0 } else { self.rate }
    }

    /// Whether both need the same entries and meters in a switch.
    fn needs_same_entries(&self, other: &Self) -> bool {
        self.mli == other.mli
            && self.cell == other.cell
            && self.link == other.link
            && self.endpoint == other.endpoint
            && self.metanet == other.metanet
            && self.rate == other.rate
    }

    fn reply(&self) -> Reply {
        Reply::Metalink { mli: self.mli, cell: self.cell, rate: self.rate, until: self.until }
    }
}

/// The limit that a rate exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    /// The metanet's maximum for one endpoint.
    Policy,
    /// The access link's maximum for all metalinks of one endpoint.
    Endpoint,
    /// The remaining capacity of the access link.
    Link,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Policy => "than the metanet grants an endpoint automatically",
            Self::Endpoint => "than this endpoint may have on the access link",
            Self::Link => "than is left of the access link's assignable capacity",
        })
    }
}

/// The highest rates that an owner can have now, in bit/s.
#[derive(Debug, Clone, Copy)]
struct Available {
    by_policy: u64,
    for_endpoint: u64,
    on_link: u64,
    on_uplink: u64,
}

impl Available {
    fn rate(&self) -> u64 {
        self.by_policy.min(self.for_endpoint).min(self.on_link).min(self.on_uplink)
    }

    /// The first limit that sets the rate. `None` for the uplink, because [`Limit`] is released and cannot grow.
    fn limit(&self) -> Option<Limit> {
        let limits =
            [(self.by_policy, Limit::Policy), (self.for_endpoint, Limit::Endpoint), (self.on_link, Limit::Link)];
        limits.into_iter().find(|(rate, _)| *rate == self.rate()).map(|(_, limit)| limit)
    }

    /// The refusal of a higher rate.
    fn refusal(&self, retry_at: Option<u64>) -> Refusal {
        let fits = self.rate();
        match self.limit() {
            Some(limit) => Refusal::NoRoom { limit, fits, retry_at },
            None => Refusal::NoRoomOnUplink { fits, retry_at },
        }
    }

    /// Whether a claim that does not fit may wait for capacity that short-term leases have.
    fn may_wait(&self, claim: &Claim, level: Level) -> bool {
        // Older versions let leases yield even to a claim that another limit refuses afterwards.
        let lacks_only_capacity = if level >= Level::V27 {
            claim.rate <= self.by_policy.min(self.for_endpoint)
        } else {
            self.limit() == Some(Limit::Link)
        };
        claim.lease == LeaseKind::Long && lacks_only_capacity
    }
}

impl Model {
    /// The metalinks by gateway and MLI, from a bound on.
    pub fn metalinks_from(&self, from: Bound<MetalinkId>) -> impl Iterator<Item = &Metalink> {
        self.state.access.metalinks.range((from, Bound::Unbounded)).map(|(_, metalink)| metalink)
    }

    /// The metalinks of a gateway, by MLI.
    pub fn metalinks_of(&self, gateway: GatewayId) -> impl Iterator<Item = &Metalink> {
        let first = MetalinkId { gateway, mli: Mli(0) };
        self.metalinks_from(Bound::Included(first)).take_while(move |metalink| metalink.link.gateway == gateway)
    }

    /// The metalink with this key.
    pub fn metalink(&self, id: MetalinkId) -> Option<&Metalink> {
        self.state.access.metalinks.get(&id)
    }

    /// End of the gateway's next lease to end, in ms since the Unix epoch. [`Command::EndLeases`](super::Command) is
    /// due then.
    pub fn next_lease_end(&self, gateway: GatewayId) -> Option<u64> {
        self.totals.first_lease_end(gateway).map(|(until, _)| until)
    }

    /// Grants a claim, or refuses it. A refused long-term claim may still reserve capacity for its repetition.
    pub(super) fn claim_metalink(&mut self, at: u64, claim: &Claim) -> Result<Reply, Refusal> {
        let owner = claim.owner();
        let old = self.metalink_of(&owner).cloned();
        match &old {
            // A retry gets the same metalink again.
            Some(old) if claim.request == old.request => {
                old.check_lease(at)?;
                return Ok(old.reply());
            }
            Some(old) if claim.request < old.request => {
                return Err(Refusal::StaleSequence { have: old.request, got: claim.request });
            }
            Some(_) => {}
            None => self.check_not_duplicate_of_removed(at, claim)?,
        }

        let link = self.access_link(&claim.link).cloned().ok_or(Refusal::NoSuchAccessLink)?;
        let max_by_policy = self.check_admission(claim)?;
        if let Some(old) = &old
            && old.yields
            && claim.lease == LeaseKind::Short
        {
            return Err(Refusal::Yields { until: old.until });
        }

        self.drop_expired_reservations(at, &link.key);
        let available = self.available(&link, &owner, max_by_policy);
        if claim.rate > available.rate() {
            let retry_at =
                if available.may_wait(claim, self.level()) { self.reserve_by_yielding(at, &link, claim) } else { None };
            return Err(available.refusal(retry_at));
        }

        self.grant(at, claim, link, old)
    }

    /// Refuses a delayed duplicate of the claim of a metalink that has been removed since.
    fn check_not_duplicate_of_removed(&self, at: u64, claim: &Claim) -> Result<(), Refusal> {
        let Some(numbers) = self.state.access.numbers.get(&claim.link.gateway) else { return Ok(()) };
        let Some(removed) = numbers.recently_removed(&claim.owner(), at) else { return Ok(()) };
        if claim.request > removed.request {
            return Ok(());
        }

        // A metalink that was rolled back has a reason, which a retry of its claim gets too.
        match &removed.why {
            Some(why) if claim.request == removed.request => Err(Refusal::NotProgrammed(why.clone())),
            _ => Err(Refusal::StaleSequence { have: removed.request, got: claim.request }),
        }
    }

    /// Checks that a claim is valid, and that its metanet admits the endpoint. Returns the policy's maximum rate.
    fn check_admission(&self, claim: &Claim) -> Result<u64, Refusal> {
        let metanet = self.metanet(claim.metanet).ok_or(Refusal::NoSuchMetanet)?;
        claim.endpoint.check().map_err(Refusal::BadClaim)?;
        if let Some(&revoked) = self.revoked(&claim.chain) {
            return Err(Refusal::Revoked(revoked));
        }
        check_rate(claim.rate)?;

        if claim.by_operator { Ok(NO_POLICY_LIMIT) } else { metanet.admits(claim.endpoint.mac) }
    }

    /// Grants a claim that fits. The owner's `old` metalink, if any, keeps its numbers.
    fn grant(&mut self, at: u64, claim: &Claim, link: AccessLink, old: Option<Metalink>) -> Result<Reply, Refusal> {
        let owner = claim.owner();
        let (mli, cell, granted_at) = match &old {
            Some(old) => (old.mli, old.cell, old.granted_at),
            None if self.state.access.metalinks.len() >= MAX_METALINKS => {
                return Err(Refusal::TooManyMetalinks(MAX_METALINKS));
            }
            None => {
                let (mli, cell) = self.allocate_numbers(at, owner.gateway)?;
                (mli, cell, at)
            }
        };
        self.remove_waiting(&link.key, &owner);

        let chain = match old {
            Some(old) if claim.chain.is_empty() => old.chain,
            _ => claim.chain.clone(),
        };
        let metalink = Metalink {
            mli,
            cell,
            endpoint: claim.endpoint,
            metanet: claim.metanet,
            rate: claim.rate,
            lease: claim.lease,
            until: at.saturating_add(link.lease_ms(claim.lease)),
            granted_at,
            request: claim.request,
            yields: false,
            chain,
            link: link.key,
        };
        let reply = metalink.reply();
        // The metanet's policy also judges the renewals of a metalink, unless an operator has granted it.
        self.set_automatic(metalink.id(), !claim.by_operator);
        self.put_metalink(metalink);
        Ok(reply)
    }

    /// Renews each lease independently of the others.
    pub(super) fn renew_metalinks(&mut self, at: u64, ids: &[MetalinkId]) -> Result<Reply, Refusal> {
        if ids.len() > MAX_RENEWALS {
            return Err(Refusal::BadClaim(format!("{} renewals in one command; at most {MAX_RENEWALS}", ids.len())));
        }
        let renewed = ids.iter().map(|id| self.renew_metalink(at, *id));
        Ok(Reply::Each(renewed.map(|reply| reply.unwrap_or_else(Reply::Refused)).collect()))
    }

    fn renew_metalink(&mut self, at: u64, id: MetalinkId) -> Result<Reply, Refusal> {
        let mut metalink = self.metalink(id).ok_or(Refusal::NoSuchMetalink)?.clone();
        metalink.check_lease(at)?;
        if metalink.yields {
            return Err(Refusal::Yields { until: metalink.until });
        }
        let lease_ms = self.access_link(&metalink.link).ok_or(Refusal::NoSuchAccessLink)?.lease_ms(metalink.lease);

        // A changed policy may lower the rate, or remove the metalink.
        metalink.rate = self.enforce_policy(at, &metalink)?;
        // A renewal that arrives late must not shorten the lease.
        metalink.until = metalink.until.max(at.saturating_add(lease_ms));
        let reply = metalink.reply();
        self.put_metalink(metalink);
        Ok(reply)
    }

    /// Changes a metalink's rate. The metanet's policy does not apply, because its operator asks.
    pub(super) fn adjust_metalink(&mut self, at: u64, id: MetalinkId, rate: u64) -> Result<Reply, Refusal> {
        let mut metalink = self.metalink(id).ok_or(Refusal::NoSuchMetalink)?.clone();
        check_rate(rate)?;
        metalink.check_lease(at)?;

        let is_raised = rate > metalink.rate;
        if is_raised {
            if metalink.yields {
                return Err(Refusal::Yields { until: metalink.until });
            }
            let link = self.access_link(&metalink.link).cloned().ok_or(Refusal::NoSuchAccessLink)?;
            self.drop_expired_reservations(at, &link.key);
            let available = self.available(&link, &metalink.owner(), NO_POLICY_LIMIT);
            if rate > available.rate() {
                return Err(available.refusal(None));
            }
        }

        metalink.rate = rate;
        if is_raised {
            self.exempt_if_above_policy(&metalink);
        }
        let reply = metalink.reply();
        self.put_metalink(metalink);
        Ok(reply)
    }

    /// Removes a metalink, if it exists.
    pub(super) fn release_metalink(&mut self, at: u64, id: MetalinkId) -> Result<Reply, Refusal> {
        self.remove_metalink(at, id, None);
        Ok(Reply::Done)
    }

    /// Undoes the claim or adjustment with this request number and rate, which the switch has refused. The metalink
    /// gets the rate that the switch has `held`, or is removed.
    pub(super) fn roll_back_metalink(
        &mut self,
        at: u64,
        id: MetalinkId,
        request: u64,
        rate: u64,
        held: Option<u64>,
        why: &str,
    ) -> Result<Reply, Refusal> {
        let Some(metalink) = self.metalink(id) else { return Ok(Reply::Done) };
        // The switch may accept a later claim or adjustment.
        if metalink.request != request || metalink.rate != rate {
            return Ok(Reply::Done);
        }

        // Capacity that the adjustment released may have been claimed since.
        let link = self.access_link(&metalink.link);
        let available = link.map_or(0, |link| self.available(link, &metalink.owner(), NO_POLICY_LIMIT).rate());
        let restored_rate = held.unwrap_or(0).min(available);

        if restored_rate > 0 && restored_rate != rate {
            self.put_metalink(Metalink { rate: restored_rate, ..metalink.clone() });
        } else {
            let why = &why[..why.floor_char_boundary(MAX_GIVE_BACK_REASON)];
            self.remove_metalink(at, id, Some(why.to_owned()));
        }
        Ok(Reply::Done)
    }

    /// Removes the metalinks of a gateway whose leases have ended by `at`.
    pub(super) fn end_leases(&mut self, at: u64, gateway: GatewayId) -> Result<Reply, Refusal> {
        while let Some((until, mli)) = self.totals.first_lease_end(gateway)
            && until <= at
        {
            self.remove_metalink(at, MetalinkId { gateway, mli }, None);
        }
        Ok(Reply::Done)
    }

    /// The highest rates that the owner can have on the access link now. Its current rate counts as free and, unless
    /// its lease yields, is not reserved for waiting claims.
    fn available(&self, link: &AccessLink, owner: &Owner, by_policy: u64) -> Available {
        let own = self.metalink_of(owner).filter(|own| own.link == link.key);
        let own_rate = own.map_or(0, |own| own.rate);
        let retained = own.map_or(0, Metalink::retained_rate);

        let totals = self.totals.link(&link.key);
        let free = link.capacity - totals.map_or(0, |totals| totals.promised());
        let of_endpoint = totals.and_then(|totals| totals.endpoints.get(&owner.endpoint));
        let to_other_metanets = of_endpoint.map_or(0, |rate| rate - own_rate);
        let reserved = self.reserved_before(&link.key, owner);
        // Waiting claims come before the owner for all capacity but the part that it retains.
        let contested = free + own_rate - retained;
        Available {
            by_policy,
            for_endpoint: link.endpoint_maximum.saturating_sub(to_other_metanets),
            on_link: retained + contested.saturating_sub(reserved),
            on_uplink: self.available_on_uplink(&link.key, owner).unwrap_or(u64::MAX),
        }
    }

    /// Inserts or replaces a metalink, and updates the capacity totals.
    pub(super) fn put_metalink(&mut self, metalink: Metalink) {
        let old = self.state.access.metalinks.get(&metalink.id());
        let is_only_renewed = old.is_some_and(|old| old.needs_same_entries(&metalink) && old.yields == metalink.yields);
        if !is_only_renewed {
            self.record_change(Change::Metalink(metalink.id()));
        }

        if let Some(old) = self.state.access.metalinks.get(&metalink.id()) {
            self.totals.remove(old);
        }
        self.totals.add(&metalink);
        self.state.access.metalinks.insert(metalink.id(), metalink);
    }

    /// Removes the metalinks that depend on a key. Returns their number.
    pub(super) fn revoke_metalinks(&mut self, at: u64, fingerprint: &Fingerprint) -> usize {
        let dependent = self.state.access.metalinks.values().filter(|metalink| metalink.chain.contains(fingerprint));
        let gone: Vec<_> = dependent.map(Metalink::id).collect();
        for &id in &gone {
            self.remove_metalink(at, id, None);
        }
        gone.len()
    }

    /// Removes a metalink, and keeps its MLI out of use for a while (`numbers.rs`). `why` is the reason of a rollback.
    pub(super) fn remove_metalink(&mut self, at: u64, id: MetalinkId, why: Option<String>) {
        if let Some(old) = self.state.access.metalinks.remove(&id) {
            self.totals.remove(&old);
            self.set_automatic(id, false);
            self.state.certifiers.metalinks.remove(&id);
            let numbers = self.state.access.numbers.entry(id.gateway).or_default();
            numbers.quarantine(at, id.mli, old.owner(), old.request, why);
            self.record_change(Change::Metalink(id));
        }
    }
}

fn check_rate(rate: u64) -> Result<(), Refusal> {
    if rate == 0 {
        return Err(Refusal::BadClaim("a rate of 0 bit/s carries nothing; release the metalink instead".into()));
    }
    Ok(())
}
