//! Conversions between the protobuf messages that the clusters of different operators exchange (`wire`), and the types
//! of the replicated state. Nothing in a message is trusted.
//!
//! A function named `to_…` makes a part of a message. Each of the others reads one, and refuses a value that is missing
//! or out of range as [`malformed`].

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use dmux_wire::{GatewayId, ProtocolId, ProviderId};

use super::wire;
use crate::admission::chain::certificate_fingerprint;
use crate::model::peering::{ClusterId, Description, PeeringRefusal, Reason};
use crate::model::{Destination, Fingerprint, RegistrationKey};

/// The refusal of a message in which `what` is invalid.
pub(super) fn malformed(what: &str) -> PeeringRefusal {
    Reason::Malformed.because(format!("a message has an invalid {what}"))
}

/// Reads the fingerprint of a key.
pub(super) fn fingerprint(bytes: &[u8]) -> Result<Fingerprint, PeeringRefusal> {
    bytes.try_into().map(Fingerprint).map_err(|_| malformed("fingerprint"))
}

/// Reads a list of fingerprints.
pub(super) fn fingerprints(list: &[Vec<u8>]) -> Result<BTreeSet<Fingerprint>, PeeringRefusal> {
    list.iter().map(|bytes| fingerprint(bytes)).collect()
}

/// Reads the id of a gateway.
pub(super) fn gateway_id(id: u32) -> Result<GatewayId, PeeringRefusal> {
    id.try_into().map(GatewayId).map_err(|_| malformed("gateway id"))
}

fn protocol(number: u32) -> Result<ProtocolId, PeeringRefusal> {
    number.try_into().map(ProtocolId).map_err(|_| malformed("protocol"))
}

/// Reads a list of protocols with their providers.
pub(super) fn destinations(list: &[wire::Destination]) -> Result<BTreeSet<Destination>, PeeringRefusal> {
    list.iter()
        .map(|one| Ok(Destination { protocol: protocol(one.protocol)?, provider: ProviderId(one.provider) }))
        .collect()
}

/// The inverse of [`destinations`].
pub(super) fn to_destinations(list: &BTreeSet<Destination>) -> Vec<wire::Destination> {
    list.iter().map(|one| wire::Destination { protocol: one.protocol.0.into(), provider: one.provider.0 }).collect()
}

/// Reads the protocol and the address of a router.
pub(super) fn router_key(key: &wire::RouterKey) -> Result<RegistrationKey, PeeringRefusal> {
    let port = key.port.try_into().map_err(|_| malformed("port"))?;
    Ok(RegistrationKey { protocol: protocol(key.protocol)?, router: SocketAddrV4::new(key.address.into(), port) })
}

/// The inverse of [`router_key`].
pub(super) fn to_router_key(RegistrationKey { protocol, router }: RegistrationKey) -> wire::RouterKey {
    wire::RouterKey { protocol: protocol.0.into(), address: router.ip().to_bits(), port: router.port().into() }
}

/// Reads a cluster's description of itself, and checks its limits.
pub(super) fn description(cluster: Option<wire::Cluster>) -> Result<Description, PeeringRefusal> {
    let cluster = cluster.ok_or_else(|| malformed("description"))?;
    let description = Description {
        cluster: ClusterId(cluster.id),
        history: cluster.history,
        name: cluster.name,
        prefix: cluster.prefix.parse().map_err(|_| malformed("prefix"))?,
        addresses: cluster.addresses,
        controller_authorities: fingerprints(&cluster.controller_authorities)?,
        router_authorities: cluster
            .router_authorities
            .into_iter()
            .map(certificate_with_key)
            .collect::<Result<_, _>>()?,
        exports: destinations(&cluster.exports)?,
        probe_stride: cluster.probe_stride,
    };
    description.check()?;
    Ok(description)
}

/// A certificate in DER, with the fingerprint of its key.
fn certificate_with_key(der: Vec<u8>) -> Result<(Fingerprint, Vec<u8>), PeeringRefusal> {
    let (key, _) = certificate_fingerprint(&der).map_err(|_| malformed("certificate"))?;
    Ok((key, der))
}

/// The inverse of [`description`].
pub(super) fn to_cluster(description: &Description) -> wire::Cluster {
    wire::Cluster {
        id: description.cluster.0,
        history: description.history,
        name: description.name.clone(),
        prefix: description.prefix.to_string(),
        addresses: description.addresses.clone(),
        controller_authorities: description.controller_authorities.iter().map(|key| key.0.to_vec()).collect(),
        router_authorities: description.router_authorities.values().cloned().collect(),
        exports: to_destinations(&description.exports),
        probe_stride: description.probe_stride,
    }
}
