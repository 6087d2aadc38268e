//! The registrar's read access to the replicated state.
//!
//! The registrar sees the [`Model`] only through the trait [`RegistrationView`]. Applications may implement the trait,
//! so a new method needs a default.
//!
//! Terms: a router is *suppressed* while it has flapped too often (RFC 2439). Its *destination* is the protocol and
//! provider that it serves. A *peer* is another operator's cluster; clusters *export* routers to their peers, which
//! *import* them.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use dmux_wire::{GatewayId, ProtocolId};

use crate::model::certified::AuthorityRecord;
use crate::model::peering::ClusterId;
use crate::model::{Change, Config, Destination, Fingerprint, Level, MetalinkId, Model, Registration, RegistrationKey};

/// The part of the replicated state that a [`Registrar`](super::Registrar) reads. It is this node's copy, which may
/// lag.
pub trait RegistrationView {
    /// Log index of the last applied command.
    fn applied(&self) -> u64;

    /// The registrations that changed after [`applied`](Self::applied) was `index`. `None` if the journal does not
    /// reach back that far: then check all registrations.
    fn changed_since(&self, index: u64) -> Option<Vec<RegistrationKey>>;

    /// Timers and the dmux-prefix.
    fn config(&self) -> &Config;

    /// A registration at a gateway of this cluster.
    fn registration(&self, key: &RegistrationKey) -> Option<&Registration>;

    /// The replicated round trip in µs between a router and its gateway.
    fn router_rtt(&self, key: &RegistrationKey) -> Option<u32>;

    /// The registrations that a gateway owns: it tracks their keepalives.
    fn owned_by(&self, gateway: GatewayId) -> Box<dyn Iterator<Item = &Registration> + '_>;

    /// End of a router's suppression; `None` if it is not suppressed. Both times are in ms since the Unix epoch.
    fn suppressed_until(&self, key: &RegistrationKey, now: u64) -> Option<u64>;

    /// Whether the registration moved between gateways so recently that it should stay at its owner; `now` in ms since
    /// the Unix epoch.
    fn moved_lately(&self, key: &RegistrationKey, now: u64) -> bool;

    /// Time of the registration's last move between gateways, in ms since the Unix epoch, if its owner was registered
    /// then.
    fn moved_at(&self, _key: &RegistrationKey) -> Option<u64> {
        None
    }

    /// The first revoked key of a chain.
    fn revoked(&self, chain: &[Fingerprint]) -> Option<Fingerprint>;

    /// Whether an operator drains the registration.
    fn is_drained(&self, key: &RegistrationKey) -> bool;

    /// Whether gateways other than this one have routers of the destination, not counting those that are unreachable.
    fn is_served_elsewhere(&self, _: Destination, _own: GatewayId, _unreachable: &BTreeSet<GatewayId>) -> bool {
        true
    }

    /// Whether the destination has a registration for which `is_usable` holds.
    fn has_router(&self, _: Destination, _is_usable: &dyn Fn(&Registration) -> bool) -> bool {
        true
    }

    /// The registrations after a key, in the order of their keys.
    fn registrations_after(&self, _: RegistrationKey) -> Box<dyn Iterator<Item = &Registration> + '_> {
        Box::new(std::iter::empty())
    }

    /// The replicated distance in µs between two gateways.
    fn distance_us(&self, _from: GatewayId, _to: GatewayId) -> Option<u64> {
        None
    }

    /// Whether the version of the log's format has the commands `ExpireExcused` and `AdoptExcused`, which add nothing
    /// to a router's flap penalty. It is true once every controller supports them.
    fn excuses(&self) -> bool {
        false
    }

    /// Whether peers get the routers of a destination, and so need their signed requests.
    #[doc(hidden)]
    fn is_exported(&self, _: Destination) -> bool {
        false
    }

    /// Whether the cluster lacks a router's signed request, and so cannot export it until it registers again.
    #[doc(hidden)]
    fn lacks_signature(&self, _: &RegistrationKey) -> bool {
        false
    }

    /// The CA that has certified a router.
    #[doc(hidden)]
    fn authority(&self, _: &RegistrationKey) -> AuthorityRecord {
        AuthorityRecord::NotKept
    }

    /// The sequence number of a router's registration at a peer.
    #[doc(hidden)]
    fn imported_sequence(&self, _: &RegistrationKey) -> Option<u64> {
        None
    }

    /// The last sequence number of a registration that has ended lately; `now` in ms since the Unix epoch.
    #[doc(hidden)]
    fn ended_sequence(&self, _: &RegistrationKey, _now: u64) -> Option<u64> {
        None
    }

    /// The certificates of the peers' authorities whose routers of a destination may register here.
    #[doc(hidden)]
    fn guest_authorities(&self, _: Destination) -> Vec<(ClusterId, Vec<u8>)> {
        Vec::new()
    }

    /// Whether the switches accept a router's packets to clients: it is registered here, or at a peer that exports it.
    #[doc(hidden)]
    fn may_return(&self, key: &RegistrationKey) -> bool {
        self.registration(key).is_some()
    }

    /// The promised rate of a metalink in bit/s, if it leads to a metanet of this protocol.
    #[doc(hidden)]
    fn metalink_rate(&self, _: MetalinkId, _: ProtocolId) -> Option<u64> {
        None
    }
}

/// The cluster's interval between the keepalives of a router.
pub(super) fn keepalive_interval(view: &dyn RegistrationView) -> Duration {
    Duration::from_millis(view.config().timers.keepalive_ms.into())
}

/// The time without a message after which a router counts as silent.
pub(super) fn expiry_time(view: &dyn RegistrationView) -> Duration {
    Duration::from_millis(view.config().timers.expire_after_ms.into())
}

impl RegistrationView for Model {
    fn applied(&self) -> u64 {
        Model::applied(self)
    }

    fn changed_since(&self, index: u64) -> Option<Vec<RegistrationKey>> {
        let mut keys = Vec::new();
        for change in self.changes_after(index)? {
            if let Change::Registration(key) = change {
                keys.push(key);
            }
        }
        Some(keys)
    }

    fn config(&self) -> &Config {
        Model::config(self)
    }

    fn registration(&self, key: &RegistrationKey) -> Option<&Registration> {
        self.own_registration(key).map(|r| &r.registration)
    }

    fn router_rtt(&self, key: &RegistrationKey) -> Option<u32> {
        Model::router_rtt(self, key)
    }

    fn owned_by(&self, gateway: GatewayId) -> Box<dyn Iterator<Item = &Registration> + '_> {
        Box::new(self.registrations_at(gateway).map(|r| &r.registration).filter(|r| !self.is_imported(r)))
    }

    fn suppressed_until(&self, key: &RegistrationKey, now: u64) -> Option<u64> {
        Model::suppressed_until(self, key, now)
    }

    fn moved_lately(&self, key: &RegistrationKey, now: u64) -> bool {
        Model::moved_recently(self, key, now)
    }

    fn moved_at(&self, key: &RegistrationKey) -> Option<u64> {
        Model::moved_at(self, key)
    }

    fn revoked(&self, chain: &[Fingerprint]) -> Option<Fingerprint> {
        Model::revoked(self, chain).copied()
    }

    fn is_drained(&self, key: &RegistrationKey) -> bool {
        Model::is_drained(self, key)
    }

    fn is_served_elsewhere(&self, destination: Destination, own: GatewayId, unreachable: &BTreeSet<GatewayId>) -> bool {
        self.gateways_serving(destination).any(|gateway| gateway != own && !unreachable.contains(&gateway))
    }

    fn has_router(&self, destination: Destination, is_usable: &dyn Fn(&Registration) -> bool) -> bool {
        let mut routers = self.gateways_serving(destination).flat_map(|gateway| self.serving(destination, gateway));
        routers.any(|registered| is_usable(&registered.registration))
    }

    fn registrations_after(&self, key: RegistrationKey) -> Box<dyn Iterator<Item = &Registration> + '_> {
        Box::new(self.registrations_from(Bound::Excluded(key)).map(|r| &r.registration))
    }

    fn distance_us(&self, from: GatewayId, to: GatewayId) -> Option<u64> {
        // A measurement in either direction is better than the estimate from the coordinates.
        let recorded = self.latency(from, to).or_else(|| self.latency(to, from)).map(|latency| latency.rtt_us.into());
        recorded.or_else(|| Some(self.coordinate(from)?.distance_us(self.coordinate(to)?)))
    }

    fn excuses(&self) -> bool {
        self.level() >= Level::V16
    }

    fn is_exported(&self, destination: Destination) -> bool {
        Model::is_exported(self, destination)
    }

    fn lacks_signature(&self, key: &RegistrationKey) -> bool {
        Model::lacks_signature(self, key)
    }

    fn authority(&self, key: &RegistrationKey) -> AuthorityRecord {
        self.authority_of_router(key)
    }

    fn imported_sequence(&self, key: &RegistrationKey) -> Option<u64> {
        let known = &Model::registration(self, key)?.registration;
        self.is_imported(known).then_some(known.sequence)
    }

    fn ended_sequence(&self, key: &RegistrationKey, now: u64) -> Option<u64> {
        self.tombstone_sequence(key, now)
    }

    fn guest_authorities(&self, destination: Destination) -> Vec<(ClusterId, Vec<u8>)> {
        Model::guest_authorities(self, destination).map(|(peer, certificate)| (peer, certificate.to_vec())).collect()
    }

    fn may_return(&self, key: &RegistrationKey) -> bool {
        Model::registration(self, key).is_some()
    }

    fn metalink_rate(&self, id: MetalinkId, protocol: ProtocolId) -> Option<u64> {
        let metalink = self.metalink(id)?;
        if metalink.metanet.protocol == protocol { Some(metalink.rate) } else { None }
    }
}
