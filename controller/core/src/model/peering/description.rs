//! How a cluster describes itself to a *peer*: another operator's cluster, with which it exchanges protocol routers.
//!
//! Each controller that accepts connections from peers publishes a [`Listener`]. The [`Description`] combines them. It
//! tells a peer where to connect, which CAs (*authorities*) certify this cluster's controllers and routers, and what it
//! may import.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::{ClusterId, PeeringRefusal, Reason};
use crate::model::{Config, Destination, Fingerprint, Ipv4Prefix, MAX_DESTINATIONS, Model};

/// Maximum number of controllers whose addresses peers get.
pub const MAX_LISTENERS: usize = 16;

/// Maximum number of a cluster's authorities for controllers, and again for routers.
pub const MAX_AUTHORITIES: usize = 16;

/// Maximum size of an authority's certificate, in bytes.
const MAX_CERTIFICATE: usize = 2_048;

/// Maximum lengths in bytes.
const MAX_NAME: usize = 64;
const MAX_ADDRESS: usize = 256;

/// A controller that peers can connect to, and the authorities in its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// `HOST:PORT`.
    pub address: String,
    /// The name that its file gives the cluster.
    pub name: String,
    pub controller_authorities: BTreeSet<Fingerprint>,
    /// Certificates in DER.
    pub router_authorities: BTreeMap<Fingerprint, Vec<u8>>,
}

impl Listener {
    /// Checks the bounds of a description with this listener alone.
    pub fn check(&self) -> Result<(), PeeringRefusal> {
        let Self { address, name, controller_authorities, router_authorities } = self.clone();
        let alone = Description {
            cluster: ClusterId::default(),
            history: 0,
            name,
            prefix: Config::default().dmux_prefix,
            addresses: vec![address],
            controller_authorities,
            router_authorities,
            exports: BTreeSet::new(),
            probe_stride: 1,
        };
        alone.check()
    }
}

/// A cluster, as one peer sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    pub cluster: ClusterId,
    /// A random number that changes when the cluster is restored from a backup, so that peers notice that.
    pub history: u64,
    pub name: String,
    /// The anycast prefix that all its gateways announce.
    pub prefix: Ipv4Prefix,
    /// `HOST:PORT` of its listeners.
    pub addresses: Vec<String>,
    pub controller_authorities: BTreeSet<Fingerprint>,
    /// Certificates in DER.
    pub router_authorities: BTreeMap<Fingerprint, Vec<u8>>,
    /// The pairs of protocol and provider whose routers it exports to this peer.
    pub exports: BTreeSet<Destination>,
    /// Each of its switches answers the probes of one in this many foreign gateways.
    pub probe_stride: u32,
}

impl Description {
    /// Checks all bounds, because the description is replicated.
    pub fn check(&self) -> Result<(), PeeringRefusal> {
        let invalid = |what| Err(Reason::Malformed.because(format!("the cluster's description has an invalid {what}")));
        if !(1..=MAX_LISTENERS).contains(&self.addresses.len()) {
            return invalid("number of addresses");
        }
        for address in &self.addresses {
            if address.len() > MAX_ADDRESS || !address.chars().all(|c| c.is_ascii_graphic()) {
                return invalid("address");
            }
        }

        if !(1..=MAX_AUTHORITIES).contains(&self.controller_authorities.len())
            || self.router_authorities.len() > MAX_AUTHORITIES
        {
            return invalid("number of CAs");
        }
        if self.router_authorities.values().any(|der| der.len() > MAX_CERTIFICATE) {
            return invalid("size of a certificate");
        }

        if self.exports.len() > MAX_DESTINATIONS {
            return invalid("number of exports");
        }
        if self.probe_stride == 0 {
            return invalid("stride of probes");
        }
        if check_name(&self.name).is_err() {
            return invalid("name");
        }
        Ok(())
    }
}

/// Checks the name of a cluster.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_word = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_word && name.len() <= MAX_NAME && name.starts_with(|c: char| c.is_ascii_alphabetic()) {
        return Ok(());
    }
    Err(format!(
        "a cluster's name begins with a letter, and has up to {MAX_NAME} ASCII letters, digits, '-', '_' and '.'"
    ))
}

#[doc(hidden)]
impl Model {
    /// The listeners of this cluster's controllers, by gateway.
    pub fn listeners(&self) -> &BTreeMap<GatewayId, Listener> {
        &self.state.peering.listeners
    }

    /// This cluster's description for a peer. Authorities count if any listener has them, so that they can be replaced
    /// controller by controller.
    pub fn description(&self, to: Option<ClusterId>) -> Result<Description, PeeringRefusal> {
        let peering = &self.state.peering;
        let listeners = peering.listeners.values();
        let Some((cluster, first)) = peering.cluster.zip(listeners.clone().next()) else {
            return Err(Reason::Unavailable.because(
                "no controller of this cluster listens for peers; add [peering] to the files of the voters, and restart them",
            ));
        };

        let controllers: BTreeSet<_> = listeners.clone().flat_map(|own| &own.controller_authorities).collect();
        let routers: BTreeMap<_, _> = listeners.clone().flat_map(|own| &own.router_authorities).collect();
        let peer = to.and_then(|id| self.peer(id));
        Ok(Description {
            cluster,
            history: peering.history,
            name: first.name.clone(),
            prefix: self.config().dmux_prefix,
            addresses: listeners.map(|own| own.address.clone()).collect(),
            controller_authorities: controllers.into_iter().take(MAX_AUTHORITIES).copied().collect(),
            router_authorities: routers
                .into_iter()
                .take(MAX_AUTHORITIES)
                .map(|(key, der)| (*key, der.clone()))
                .collect(),
            exports: peer.map(|peer| peer.settings.exports.clone()).unwrap_or_default(),
            probe_stride: self.probe_stride(),
        })
    }

    /// The certificate of one of this cluster's CAs for routers, in DER.
    pub(super) fn own_router_authority(&self, authority: &Fingerprint) -> Option<&[u8]> {
        self.listeners().values().find_map(|own| own.router_authorities.get(authority)).map(Vec::as_slice)
    }

    /// Publishes a controller's listener. With the cluster's first listener, `nonce` becomes the cluster's id.
    pub(super) fn put_listener(
        &mut self,
        gateway: GatewayId,
        listener: &Listener,
        nonce: u64,
    ) -> Result<(), PeeringRefusal> {
        if self.listeners().len() >= MAX_LISTENERS && !self.listeners().contains_key(&gateway) {
            return Err(Reason::Quota.because(format!("{MAX_LISTENERS} controllers listen for peers already")));
        }
        listener.check()?;
        self.state.peering.cluster.get_or_insert(ClusterId(nonce));
        self.state.peering.listeners.insert(gateway, listener.clone());
        Ok(())
    }
}
