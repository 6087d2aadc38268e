//! Access links in the replicated state: the bandwidth that a gateway may promise to the hosts on its LANs ("Network
//! Access in a Diversified Internet", §3.2).
//!
//! | term | meaning |
//! | --- | --- |
//! | access link | ports of a gateway's LAN that share one capacity |
//! | endpoint | a host at such a port |
//! | metanet | the network of one protocol |
//! | metalink, MLI | a virtual link with a promised rate from an endpoint to a metanet, and its number |
//! | claim, lease | the request for a metalink, and the time for which it is granted |
//!
//! The main rule is that the promises never exceed the capacity, nor the maximum for one endpoint. This file has the
//! operator's commands that add, change and remove access links; `metalink.rs` has the claims. VLANs and ports are in
//! each gateway's own configuration, because the other controllers need not agree on them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use dmux_wire::{GatewayId, MacAddr};
use serde::{Deserialize, Serialize};

use super::lease::Waiting;
use super::metalink::{Metalink, MetalinkId, Owner};
use super::metanet::Metanet;
use super::numbers::Numbers;
use super::shared::SharedMlis;
use super::{Change, Destination, LeaseKind, Model, Refusal, Reply};

/// Maximum access links of a gateway: each uses two of the 1,024 entries of `access_vlan`.
pub const MAX_ACCESS_LINKS: usize = 512;
/// Maximum length of an access link's name in bytes.
pub const MAX_LINK_NAME: usize = 32;
/// Maximum rate in bit/s: far above any link, and far below an overflow of sums.
pub const MAX_RATE: u64 = 1_000_000_000_000_000;
/// Minimum lease time of an access link, in ms.
pub const MIN_LEASE_MS: u64 = 1_000;
/// Maximum lease time, in ms: 30 days.
pub const MAX_LEASE_MS: u64 = 30 * 86_400_000;
/// Default time of a short-term lease, in ms.
pub const DEFAULT_SHORT_LEASE_MS: u64 = 60_000;
/// Default time of a long-term lease, in ms.
pub const DEFAULT_LONG_LEASE_MS: u64 = 3_600_000;
/// Maximum port number of a switch. v1model ports have 9 bits, and the last value means "drop".
pub const MAX_PORT: u16 = 510;

/// The key of an access link: its gateway, and its name there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkKey {
    /// The gateway.
    pub gateway: GatewayId,
    /// The name in the site configuration: letters, digits, `-`, `_` and `.`; at most [`MAX_LINK_NAME`] bytes.
    pub name: String,
}

impl LinkKey {
    /// The key that precedes those of all access links of a gateway.
    pub(super) fn first_of(gateway: GatewayId) -> Self {
        Self { gateway, name: String::new() }
    }
}

impl fmt::Display for LinkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of gateway {}", self.name, self.gateway)
    }
}

/// Treatment of frames above their metalink's rate. The switch counts and reports them in both cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum OutOfProfile {
    /// Drops them.
    #[default]
    Drop,
    /// Forwards them (the paper's gateways monitor and report, §3.2).
    ReportOnly,
}

impl OutOfProfile {
    /// All variants, with their names in the API and the CLI.
    pub const NAMES: [(Self, &str); 2] = [(Self::Drop, "drop"), (Self::ReportOnly, "report-only")];
}

impl fmt::Display for OutOfProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Self::NAMES.iter().find(|(policy, _)| policy == self).map_or("", |(_, name)| name);
        f.pad(name)
    }
}

impl FromStr for OutOfProfile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::NAMES.iter().find(|(_, name)| name.eq_ignore_ascii_case(text)).map(|(policy, _)| *policy);
        found.ok_or_else(|| format!("{text:?} is not an action for frames out of profile; use drop or report-only"))
    }
}

/// An access link as configured by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessLink {
    pub key: LinkKey,
    /// Assignable capacity in bit/s. The sum of all promised rates never exceeds it, in either direction.
    pub capacity: u64,
    /// Maximum for all metalinks of one endpoint together, in bit/s.
    pub endpoint_maximum: u64,
    /// Time of a short-term lease, in ms.
    pub short_lease_ms: u64,
    /// Time of a long-term lease, in ms.
    pub long_lease_ms: u64,
    /// Endpoints need a certificate to attach.
    pub authenticate: bool,
    /// Treatment of frames above the promised rate.
    pub out_of_profile: OutOfProfile,
    /// Capacity that is assignable but currently unused is lent to short-term metalinks that need more, by the
    /// gateway's own controller ([`lending`](crate::lending)).
    pub lend_unused: bool,
}

/// Validates the name of an access link. The error is a message for the user.
pub fn check_link_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > MAX_LINK_NAME || !name.bytes().all(is_allowed) {
        return Err(format!("its name has to have 1 to {MAX_LINK_NAME} letters, digits, \"-\", \"_\" or \".\""));
    }
    Ok(())
}

impl AccessLink {
    /// An access link with defaults for all optional settings.
    pub fn new(key: LinkKey, capacity: u64) -> Self {
        Self {
            key,
            capacity,
            endpoint_maximum: capacity,
            short_lease_ms: DEFAULT_SHORT_LEASE_MS,
            long_lease_ms: DEFAULT_LONG_LEASE_MS,
            authenticate: false,
            out_of_profile: OutOfProfile::default(),
            lend_unused: false,
        }
    }

    /// The time of a lease of this kind, in ms.
    pub fn lease_ms(&self, kind: LeaseKind) -> u64 {
        match kind {
            LeaseKind::Short => self.short_lease_ms,
            LeaseKind::Long => self.long_lease_ms,
        }
    }

    /// Validates the access link. The error is a message for the user.
    pub fn check(&self) -> Result<(), String> {
        check_link_name(&self.key.name)?;
        if !(1..=MAX_RATE).contains(&self.capacity) {
            return Err(format!("capacity {} bit/s is not between 1 and {MAX_RATE}", self.capacity));
        }
        if !(1..=self.capacity).contains(&self.endpoint_maximum) {
            return Err(format!(
                "an endpoint's maximum of {} bit/s is not between 1 and the capacity, {}",
                self.endpoint_maximum, self.capacity
            ));
        }

        let leases = [("short", self.short_lease_ms), ("long", self.long_lease_ms)];
        for (kind, ms) in leases {
            if !(MIN_LEASE_MS..=MAX_LEASE_MS).contains(&ms) {
                return Err(format!("a {kind}-term lease of {ms} ms is not between {MIN_LEASE_MS} and {MAX_LEASE_MS}"));
            }
        }
        if self.short_lease_ms > self.long_lease_ms {
            return Err(format!(
                "a short-term lease of {} ms is longer than a long-term one of {}",
                self.short_lease_ms, self.long_lease_ms
            ));
        }
        Ok(())
    }
}

/// An endpoint of metalinks, identified by the source port and MAC address of its frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// Port of the gateway's switch: 1 to `MAX_PORT`.
    pub port: u16,
    /// The endpoint's MAC address.
    pub mac: MacAddr,
}

impl Endpoint {
    /// Validates the endpoint. The error is a message for the user.
    pub(super) fn check(&self) -> Result<(), String> {
        if !(1..=MAX_PORT).contains(&self.port) {
            return Err(format!("port {} is not between 1 and {MAX_PORT}", self.port));
        }
        if self.mac.is_multicast() || self.mac == MacAddr::ZERO {
            return Err(format!("{} is not a unicast MAC address", self.mac));
        }
        Ok(())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at port {}", self.mac, self.port)
    }
}

/// The part of the replicated state that is about access LANs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Access {
    pub(super) metanets: BTreeMap<Destination, Metanet>,
    pub(super) links: BTreeMap<LinkKey, AccessLink>,
    pub(super) metalinks: BTreeMap<MetalinkId, Metalink>,
    /// Long-term claims that wait for the end of short-term leases, by access link, in order of arrival. Lists are
    /// never empty.
    pub(super) waiting: BTreeMap<LinkKey, Vec<Waiting>>,
    /// Number allocation of every gateway that has had a metalink. It stays when a gateway is removed, so that the
    /// quarantine of MLIs survives if the gateway is added again.
    pub(super) numbers: BTreeMap<GatewayId, Numbers>,
    /// MLIs of metanets on multipoint VLANs.
    pub(super) shared: SharedMlis,
    /// Maximum sum of the rates of a gateway's metalinks, in bit/s, where the rate of its uplink is known.
    #[serde(default)]
    pub(super) uplinks: BTreeMap<GatewayId, u64>,
    /// The metalinks that their metanets' policies have admitted, and not an owner or an operator.
    #[serde(default)]
    pub(super) automatic: BTreeSet<MetalinkId>,
}

/// The promised capacity of an access link, in bit/s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkUse {
    /// By long-term leases.
    pub long: u64,
    /// By short-term leases.
    pub short: u64,
    /// The part of `short` that is not renewed, because a long-term claim needs the capacity.
    pub yielding: u64,
    /// Capacity reserved for waiting long-term claims.
    pub waiting: u64,
    /// Number of metalinks.
    pub metalinks: usize,
}

impl Model {
    /// The access links, by gateway and name.
    pub fn access_links(&self) -> impl ExactSizeIterator<Item = &AccessLink> {
        self.state.access.links.values()
    }

    /// One access link.
    pub fn access_link(&self, key: &LinkKey) -> Option<&AccessLink> {
        self.state.access.links.get(key)
    }

    /// The promised capacity of an access link.
    pub fn link_use(&self, key: &LinkKey) -> LinkUse {
        let waiting = self.state.access.waiting.get(key).into_iter().flatten().map(|claim| claim.rate).sum();
        let Some(totals) = self.totals.link(key) else { return LinkUse { waiting, ..LinkUse::default() } };
        LinkUse {
            long: totals.long,
            short: totals.short,
            yielding: totals.yielding,
            waiting,
            metalinks: totals.metalinks,
        }
    }

    /// Whether an endpoint has a metalink on the access link.
    pub fn has_metalinks(&self, link: &LinkKey, endpoint: &Endpoint) -> bool {
        // Rates are never 0.
        self.promised_to(link, endpoint) > 0
    }

    /// Sum of the rates of an endpoint's metalinks on an access link, in bit/s.
    pub fn promised_to(&self, link: &LinkKey, endpoint: &Endpoint) -> u64 {
        self.totals.link(link).and_then(|totals| totals.endpoints.get(endpoint)).copied().unwrap_or(0)
    }

    /// The access links of a gateway, by name.
    pub fn access_links_of(&self, gateway: GatewayId) -> impl Iterator<Item = &AccessLink> {
        let links = self.state.access.links.range(LinkKey::first_of(gateway)..).map(|(_, link)| link);
        links.take_while(move |link| link.key.gateway == gateway)
    }

    /// Adds or replaces an access link, unless its new limits are below what it has promised.
    pub(super) fn put_access_link(&mut self, link: &AccessLink) -> Result<Reply, Refusal> {
        let key = &link.key;
        if self.access_link(key) == Some(link) {
            return Ok(Reply::Done);
        }

        self.known_gateway(key.gateway)?;
        link.check().map_err(Refusal::BadAccessLink)?;
        if self.access_link(key).is_none() && self.access_links_of(key.gateway).count() >= MAX_ACCESS_LINKS {
            return Err(Refusal::TooManyAccessLinks(MAX_ACCESS_LINKS));
        }
        if let Some(totals) = self.totals.link(key) {
            let promised = totals.promised();
            let to_one_endpoint = totals.endpoints.values().copied().max().unwrap_or(0);
            if link.capacity < promised || link.endpoint_maximum < to_one_endpoint {
                return Err(Refusal::BelowPromised { promised, to_one_endpoint });
            }
        }

        // Of a link's settings, only the treatment of frames above their rate is in the switch.
        let old = self.state.access.links.insert(key.clone(), link.clone());
        if old.is_none_or(|old| old.out_of_profile != link.out_of_profile) {
            self.record_change(Change::AccessLinks(key.gateway));
        }
        Ok(Reply::Done)
    }

    /// Removes an access link that has no metalinks.
    pub(super) fn remove_access_link(&mut self, key: &LinkKey) -> Result<Reply, Refusal> {
        let metalinks = self.totals.link(key).map_or(0, |totals| totals.metalinks);
        if metalinks > 0 {
            return Err(Refusal::AccessLinkInUse { metalinks });
        }
        self.state.access.links.remove(key);
        self.state.access.waiting.remove(key);
        self.record_change(Change::AccessLinks(key.gateway));
        Ok(Reply::Done)
    }

    /// The metalink of an endpoint to a metanet.
    pub fn metalink_of(&self, owner: &Owner) -> Option<&Metalink> {
        let mli = self.totals.mli_of(owner)?;
        self.state.access.metalinks.get(&MetalinkId { gateway: owner.gateway, mli })
    }
}
