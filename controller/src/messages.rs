//! Conversions between the replicated state and those messages that both the operator API and the actor's events
//! contain.

use dmux_api::states::PeerState;
use dmux_api::v1;
use dmux_wire::{ProtocolId, ProviderId};

use crate::internal::model::peering::PeerCluster;
use crate::internal::model::{Destination, Registered};

/// The message for a metanet: the network of one protocol and provider.
pub(crate) fn metanet_name(id: Destination) -> v1::MetanetName {
    v1::MetanetName { protocol: id.protocol.0.into(), provider: id.provider.0 }
}

/// The reverse. Provider 0 means any provider. The error is a text for the operator.
pub(crate) fn metanet_id(name: Option<&v1::MetanetName>) -> Result<Destination, String> {
    let name = name.ok_or("give the metanet's protocol")?;
    let protocol = u16::try_from(name.protocol).ok().filter(|&p| p > 0);
    let protocol = protocol.ok_or_else(|| format!("protocol {} is not between 1 and 65535", name.protocol))?;
    let provider = if name.provider == 0 { ProviderId::ANY } else { ProviderId(name.provider) };
    Ok(Destination { protocol: ProtocolId(protocol), provider })
}

/// The short description of a registered router.
pub(crate) fn to_considered(registered: &Registered) -> v1::Considered {
    let registration = &registered.registration;
    v1::Considered {
        address: registration.key.router.to_string(),
        name: registration.name.clone(),
        provider: registration.provider.0,
        gateway: registration.gateway.0.into(),
        weight: registration.weight.into(),
        index: registered.router.0,
    }
}

/// Whether the routers that a peer (another operator's cluster) exports reach this cluster, and the reason if not. A
/// lost peer is only `Suspect` while its earlier imports are still in use.
pub(crate) fn peer_state(peer: &PeerCluster, has_quorum: bool) -> (PeerState, String) {
    let why = match &peer.lost {
        Some(lost) => lost.why.clone(),
        // A cluster without a quorum imports nothing, and cannot record that.
        None if !has_quorum => "this controller has no quorum".to_owned(),
        None => return (PeerState::Connected, String::new()),
    };
    let state = if peer.has_imports() { PeerState::Suspect } else { PeerState::Disconnected };
    (state, why)
}
