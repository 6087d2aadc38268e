//! Anycast prefixes that only some of the gateways announce ("Towards a Global IP Anycast Service", §3.4), and the
//! operator's commands that add and remove them.
//!
//! An *anycast group* is a load-balanced address and port. Its address has to lie in one of these prefixes, or in the
//! *dmux-prefix*, which is in the cluster's configuration. The prefix decides which gateways *announce* the address by
//! BGP, and which *serve* the group, by having its entries in their switches:
//!
//! | longest prefix with the address | announced by | served by |
//! | --- | --- | --- |
//! | the dmux-prefix | all gateways | all gateways |
//! | an [`AnycastPrefix`] | its `gateways` | its `gateways`, or all while it is `shared` |

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use dmux_wire::GatewayId;
use dmux_wire::internal::twin;
use serde::{Deserialize, Serialize};

use super::ipv6::Ipv6View;
use super::{Change, Config, GroupAddress, Ipv4Prefix, Model, Refusal, Reply};

/// Maximum anycast prefixes besides the dmux-prefix.
pub const MAX_PREFIXES: usize = 64;
/// The shortest allowed prefix; no organisation has a larger one.
const MIN_LENGTH: u8 = 8;

/// A prefix for groups that some of the gateways announce. It may be a part of the dmux-prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnycastPrefix {
    pub prefix: Ipv4Prefix,
    /// The gateways that announce it and serve its groups.
    pub gateways: BTreeSet<GatewayId>,
    /// The address at which servers join its groups.
    pub registration: Ipv4Addr,
    /// The other gateways serve its groups too, while routes and members move.
    pub shared: bool,
}

impl AnycastPrefix {
    /// The longest prefix that contains the address.
    pub fn of<'a>(all: impl IntoIterator<Item = &'a Self>, address: Ipv4Addr) -> Option<&'a Self> {
        all.into_iter().filter(|known| known.prefix.contains(address)).max_by_key(|known| known.prefix.length())
    }

    /// Whether a gateway serves the groups in the prefix.
    pub fn is_served_by(&self, gateway: GatewayId) -> bool {
        self.shared || self.gateways.contains(&gateway)
    }

    /// Validates the prefix. The error is a message for the user.
    fn check(&self, model: &Model) -> Result<(), String> {
        let Self { prefix, gateways, registration, .. } = self;
        let config = model.config();
        if prefix.length() < MIN_LENGTH {
            return Err(format!("{prefix} is wider than a /{MIN_LENGTH}; announce only addresses that are yours"));
        }
        if prefix.contains(config.dmux_prefix.address()) && prefix.length() <= config.dmux_prefix.length() {
            return Err(format!("{prefix} holds the anycast prefix {}; give a part of it", config.dmux_prefix));
        }
        if !prefix.contains(*registration) {
            return Err(format!("registration address {registration} is outside {prefix}"));
        }

        if gateways.is_empty() {
            return Err("no gateway announces it; name at least one".into());
        }
        if let Some(unknown) = gateways.iter().find(|&&gateway| model.gateway(gateway).is_none()) {
            return Err(format!("there is no gateway {unknown}; `dmux get gateways` lists all"));
        }

        if let Some(inside) = model.gateways().find(|gateway| prefix.contains(gateway.unicast)) {
            return Err(format!("{prefix} holds {}, the unicast address of gateway {}", inside.unicast, inside.id));
        }
        // A twin is the IPv4 address of groups that also have an IPv6 address.
        if let Some(twin) = Ipv6View(model).given().keys().find(|twin| prefix.contains(**twin)) {
            return Err(format!("{prefix} holds {twin}, whose IPv6 address every gateway serves"));
        }
        self.check_common_addresses(config)
    }

    /// Checks that the prefix contains no address of the configuration, because every gateway serves those.
    fn check_common_addresses(&self, config: &Config) -> Result<(), String> {
        let mut common = config.services.values().chain([&config.registration]);
        match common.find(|address| self.prefix.contains(**address)) {
            Some(address) => Err(format!("{} holds {address}, which every gateway serves", self.prefix)),
            None => Ok(()),
        }
    }
}

impl Model {
    /// All anycast prefixes besides the dmux-prefix.
    pub fn anycast_prefixes(&self) -> impl Iterator<Item = &AnycastPrefix> {
        self.state.prefixes.values()
    }

    /// The longest anycast prefix that contains the address.
    pub fn anycast_prefix(&self, address: Ipv4Addr) -> Option<&AnycastPrefix> {
        AnycastPrefix::of(self.anycast_prefixes(), address)
    }

    /// Whether groups may use the address.
    pub fn is_for_groups(&self, address: Ipv4Addr) -> bool {
        if self.config().dmux_prefix.contains(address) || self.anycast_prefix(address).is_some() {
            return true;
        }
        // A group that has only an IPv6 address is stored under an IPv4 address from this reserved range.
        twin::HIDDEN.contains(address) && Ipv6View(self).announced_prefix().is_some()
    }

    /// Whether the gateway announces the address.
    pub fn is_announced(&self, by: GatewayId, address: Ipv4Addr) -> bool {
        match self.anycast_prefix(address) {
            Some(known) => known.gateways.contains(&by),
            None => self.config().dmux_prefix.contains(address),
        }
    }

    /// Whether the gateway serves the group.
    pub fn serves(&self, gateway: GatewayId, group: GroupAddress) -> bool {
        let address = *group.address.ip();
        match self.anycast_prefix(address) {
            Some(known) => known.is_served_by(gateway),
            None => self.is_for_groups(address),
        }
    }

    /// Adds an anycast prefix, or replaces it.
    pub(super) fn put_prefix(&mut self, at: u64, wanted: &AnycastPrefix) -> Result<Reply, Refusal> {
        wanted.check(self).map_err(Refusal::BadPrefix)?;
        let prefixes = &mut self.state.prefixes;
        if prefixes.len() >= MAX_PREFIXES && !prefixes.contains_key(&wanted.prefix) {
            return Err(Refusal::BadPrefix(format!("there are {MAX_PREFIXES} already; delete one first")));
        }

        let old = prefixes.insert(wanted.prefix, wanted.clone());
        if old.as_ref() != Some(wanted) {
            self.record_change(Change::Config);
            // A gateway or router of another operator's cluster may have an address in the prefix.
            self.recheck_addresses_of_peers(at);
        }
        Ok(Reply::Done)
    }

    /// Removes an anycast prefix, unless a group would be left without a prefix.
    pub(super) fn remove_prefix(&mut self, prefix: Ipv4Prefix) -> Result<Reply, Refusal> {
        let Some(removed) = self.state.prefixes.remove(&prefix) else { return Ok(Reply::Done) };

        // The prefix is removed on trial, and put back if no other prefix covers its first group.
        if let Some(address) = self.first_group_address_from(prefix.address())
            && prefix.contains(address)
            && !self.is_for_groups(address)
        {
            self.state.prefixes.insert(prefix, removed);
            return Err(Refusal::BadPrefix(format!("{prefix} has groups, as at {address}; remove them first")));
        }

        self.record_change(Change::Config);
        Ok(Reply::Done)
    }

    /// Checks a new configuration against the existing prefixes.
    pub(super) fn check_prefixes(&self, config: &Config) -> Result<(), Refusal> {
        self.anycast_prefixes().try_for_each(|known| known.check_common_addresses(config)).map_err(Refusal::BadConfig)
    }
}
