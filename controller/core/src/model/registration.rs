//! The replicated entry of a protocol router: a host that takes the tunnelled packets of one protocol's clients.
//!
//! A router registers at a gateway with a certificate, and then sends it keepalives (IPdmux §III-A:
//! `register(proto id, router id, credentials)`). `register.rs` has the commands that add, move and remove these
//! entries.

use std::net::SocketAddrV4;

use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};

use super::Fingerprint;

/// Maximum keys in a registration's certificate chain.
pub const MAX_ROUTER_CHAIN: usize = 4;

/// The key of a registration: one protocol router serves one protocol at one address and UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RegistrationKey {
    /// The protocol that the router serves.
    pub protocol: ProtocolId,
    /// The router's address and UDP port: the destination of tunnelled packets and the source of returned ones.
    pub router: SocketAddrV4,
}

/// One registered protocol router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub key: RegistrationKey,
    /// The provider that its certificate chain names.
    pub provider: ProviderId,
    /// Relative weight for the distribution of clients; at least 1.
    pub weight: u16,
    /// The gateway that receives its keepalives and decides about its expiry.
    pub gateway: GatewayId,
    /// The Ed25519 key of the router's certificate, which signs its keepalives and its deregistration.
    pub public_key: [u8; 32],
    /// The highest signed sequence number in the replicated state, in µs since the Unix epoch. A message with this or a
    /// lower number is a replay.
    pub sequence: u64,
    /// The subject of the router's certificate, for display; at most 64 bytes.
    pub name: String,
    /// Time of the registration, in ms since the Unix epoch (the command's time stamp).
    pub registered_at: u64,
    /// Expiry of the certificate chain, in seconds since the Unix epoch.
    pub not_after: u64,
    /// Since when the router drains, in ms since the Unix epoch: it keeps its clients and gets no new ones. Requested
    /// by the router or by an operator ([`Command::Drain`](super::Command::Drain)).
    pub draining: Option<u64>,
    /// The keys of the certificates that authorise the registration, the router's first, without the authority's.
    pub chain: Vec<Fingerprint>,
}

impl Registration {
    /// Whether two registrations differ at most in their sequence numbers and time stamps. Such a repeated registration
    /// changes nothing for other gateways, and costs the router no penalty for flapping.
    pub fn has_same_attributes(&self, other: &Self) -> bool {
        let Self {
            key,
            provider,
            weight,
            gateway,
            public_key,
            sequence: _,
            name,
            registered_at: _,
            not_after,
            draining,
            chain,
        } = self;
        *key == other.key
            && *provider == other.provider
            && *weight == other.weight
            && *gateway == other.gateway
            && *public_key == other.public_key
            && *name == other.name
            && *not_after == other.not_after
            && draining.is_some() == other.draining.is_some()
            && *chain == other.chain
    }
}
