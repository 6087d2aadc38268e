//! The replicated state of peering. A *peer* is another operator's cluster, with which this one exchanges protocol
//! routers: each *imports* what the other *exports*, and can then send its clients there.
//!
//! ```text
//!   peer's export ──verified──▶ Offer ──imports.rs──▶ Registration at a ForeignGateway ──▶ selection, plan
//! ```
//!
//! A gateway of a peer has a local id, its *alias*, which no gateway of this cluster has. An imported router is an
//! ordinary registration at an alias, so selection and plan need no second kind of router.
//!
//! This file has the types and the simple queries. `change.rs` has the commands, and dispatches them to the other
//! files. In all of them an *authority* is a CA, and a *listener* is a controller that peers can connect to.

mod change;
mod description;
mod gateways;
mod guests;
mod imports;
mod peers;
mod refusal;
mod settings;
mod shared_prefix;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_wire::{GatewayId, ProviderId};
use serde::{Deserialize, Serialize};

pub use change::{Item, PeeringChange};
pub use description::{Description, Listener, MAX_AUTHORITIES, MAX_LISTENERS, check_name};
pub use gateways::MAX_REFLECTED;
pub use peers::{MAX_INVITATIONS, MAX_PEERS};
pub use refusal::{PeeringRefusal, Reason};
pub use settings::{Import, MAX_PEER_ROUTERS, PeerSettings, covers, destination_text, parse_destination};

use super::{Fingerprint, Model, Registered, Registration, RegistrationKey};

/// The random number that identifies a cluster among its peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

/// This module's part of the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeeringState {
    /// `None` until the first listener is published.
    cluster: Option<ClusterId>,
    /// A random number, drawn again when a backup is restored.
    history: u64,
    listeners: BTreeMap<GatewayId, Listener>,
    /// By the SHA-256 of their secrets.
    invitations: BTreeMap<Fingerprint, Invitation>,
    peers: BTreeMap<ClusterId, PeerCluster>,
    /// By alias.
    foreign: BTreeMap<GatewayId, ForeignGateway>,
    /// The last assigned alias. Aliases descend, because operators number their gateways from 1.
    last_alias: u16,
    /// The signed requests of this cluster's exported routers.
    signed: BTreeMap<RegistrationKey, SignedRegistration>,
}

/// A token that this cluster has made for a future peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Invitation {
    /// Ms since the Unix epoch.
    expires_at: u64,
    /// The name that the peer gets here, in place of its own.
    name: Option<String>,
    used_by: Option<ClusterId>,
}

/// Another cluster with which this one peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerCluster {
    /// Its name in this cluster's commands.
    pub name: String,
    pub description: Description,
    pub settings: PeerSettings,
    /// The SHA-256 of the secret with which the peering began.
    pub invitation: Fingerprint,
    /// The peer has sent its exports since the token was used. Until then it may present the token again, because it
    /// may have missed the answer.
    pub is_confirmed: bool,
    /// `None` while the peer's exports arrive.
    pub lost: Option<Lost>,
    /// Counts the changes of the imports, so that a late proposal of a previous leader is refused.
    pub revision: u64,
    /// The peer's log index at the last imported change.
    pub applied: u64,
    /// The alias of each gateway, by the peer's id.
    pub gateways: BTreeMap<GatewayId, GatewayId>,
    /// The routers that the peer exports.
    pub offers: BTreeMap<RegistrationKey, Offer>,
    /// The keys that the peer has revoked.
    pub revoked: BTreeSet<Fingerprint>,
    /// Routers with the peer's certificates that anycast has brought to this cluster, each with its authority.
    pub guests: BTreeMap<RegistrationKey, Fingerprint>,
    /// How often messages of the peer were refused, by [`Reason::code`].
    pub refusals: BTreeMap<String, RefusalCount>,
}

/// The loss of the connection on which a peer's exports arrive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// Ms since the Unix epoch.
    pub since: u64,
    pub why: String,
}

/// The refusals of a peer's messages for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusalCount {
    pub count: u64,
    /// Time of the last one, in ms since the Unix epoch.
    pub at: u64,
    /// Text of the last one.
    pub text: String,
}

/// A gateway of a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignGateway {
    pub peer: ClusterId,
    /// Its id in the peer's cluster.
    pub id: GatewayId,
    pub name: String,
    pub unicast: Ipv4Addr,
}

/// A router that a peer exports, with a verified chain and signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub provider: ProviderId,
    pub weight: u16,
    /// The peer's id of its gateway.
    pub gateway: GatewayId,
    pub public_key: [u8; 32],
    /// The sequence number of its signed registration.
    pub sequence: u64,
    pub name: String,
    /// Expiry of the chain, in seconds since the Unix epoch.
    pub not_after: u64,
    pub draining: bool,
    /// Round trip between the router and its gateway, in µs.
    pub rtt_us: Option<u32>,
    pub chain: Vec<Fingerprint>,
    pub authority: Fingerprint,
}

/// A router's request, with which peers verify its registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRegistration {
    pub body: Vec<u8>,
    pub signature: Vec<u8>,
    /// Certificates in DER.
    pub chain: Vec<Vec<u8>>,
    /// The authority at which the chain ends.
    pub authority: Fingerprint,
    /// The peer to which that authority belongs, unless it is this cluster's.
    pub guest_of: Option<ClusterId>,
}

impl SignedRegistration {
    /// Maximum size in bytes. A datagram has 1,200 at most; only calls of the API can bring more.
    pub const MAX_BYTES: usize = 8 << 10;

    /// Its size in bytes.
    pub fn bytes(&self) -> usize {
        self.body.len() + self.signature.len() + self.chain.iter().map(Vec::len).sum::<usize>()
    }
}

#[doc(hidden)]
impl Model {
    /// All peers, by their ids.
    pub fn peers(&self) -> impl ExactSizeIterator<Item = &PeerCluster> {
        self.state.peering.peers.values()
    }

    /// The peer with this id.
    pub fn peer(&self, id: ClusterId) -> Option<&PeerCluster> {
        self.state.peering.peers.get(&id)
    }

    /// The peer with this name in this cluster's commands.
    pub fn peer_named(&self, name: &str) -> Option<&PeerCluster> {
        self.peers().find(|peer| peer.name == name)
    }

    /// The peer of the gateway with this alias.
    pub fn peer_at(&self, alias: GatewayId) -> Option<&PeerCluster> {
        self.peer(self.foreign_gateway(alias)?.peer)
    }

    /// The peer's gateway with this alias.
    pub fn foreign_gateway(&self, alias: GatewayId) -> Option<&ForeignGateway> {
        self.state.peering.foreign.get(&alias)
    }

    /// Whether a registration is that of a peer's router, at one of the peer's gateways.
    pub fn is_imported(&self, registration: &Registration) -> bool {
        self.state.peering.foreign.contains_key(&registration.gateway)
    }

    /// The registration, if a gateway of this cluster has it.
    pub fn own_registration(&self, key: &RegistrationKey) -> Option<&Registered> {
        self.registration(key).filter(|registered| !self.is_imported(&registered.registration))
    }

    /// Number of a peer's routers that are in use here.
    pub fn imported_count(&self, peer: &PeerCluster) -> usize {
        peer.gateways.values().map(|alias| self.index.count_at(*alias)).sum()
    }

    /// The signed request of an own router, if a peer needs it.
    pub fn signed_registration(&self, key: &RegistrationKey) -> Option<&SignedRegistration> {
        self.state.peering.signed.get(key)
    }

    /// Marks the state as restored from a backup, so that peers notice it. Invitations end, because they may have been
    /// used since the backup.
    pub fn mark_restored(&mut self, nonce: u64) {
        if self.state.peering.cluster.is_some() {
            self.state.peering.history = nonce;
            self.state.peering.invitations.clear();
        }
    }
}

impl PeeringState {
    /// The gateways of the peers, by alias.
    pub(super) fn foreign(&self) -> &BTreeMap<GatewayId, ForeignGateway> {
        &self.foreign
    }

    /// Whether the aliases of the peers and the foreign gateways match.
    pub(super) fn is_consistent(&self) -> bool {
        let is_listed = |(alias, gateway): (&GatewayId, &ForeignGateway)| {
            self.peers.get(&gateway.peer).is_some_and(|peer| peer.gateways.get(&gateway.id) == Some(alias))
        };
        let aliases: usize = self.peers.values().map(|peer| peer.gateways.len()).sum();
        aliases == self.foreign.len() && self.foreign.iter().all(is_listed)
    }
}
