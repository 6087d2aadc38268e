//! The commands of peering: the variants of [`PeeringChange`], and their dispatch to the other files of this module.
//!
//! A *peer* is another operator's cluster, with which this one exchanges protocol routers. A peering has these steps:
//!
//! 1. Controllers publish their *listeners*, the addresses at which peers can connect (`PutListener`).
//! 2. One cluster makes a token (`Invite`). The other presents it, and each then adds the other (`Redeem`, `Accept`).
//! 3. An operator says which routers are *exported* to the peer, and which are *imported* from it (`Configure`).
//! 4. This cluster's leader records what the peer sends (`Describe`, `Import`), and the state of that connection
//!    (`SetLost`, `Expire`, `Count`).
//!
//! An *authority* is a CA. A *guest* is a router of the peer that anycast has brought to a gateway of this cluster.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::{
    ClusterId, Description, Listener, Lost, Offer, PeerCluster, PeerSettings, PeeringRefusal, Reason, RefusalCount,
};
use crate::model::{Change, Fingerprint, Model, Refusal, RegistrationKey, Reply};

/// The content of [`Command::Peering`](crate::model::Command::Peering).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeeringChange {
    /// Publishes a controller's listener, or withdraws it. The first random `nonce` becomes the cluster's id.
    PutListener { gateway: GatewayId, listener: Option<Listener>, nonce: u64 },
    /// Records the SHA-256 of a token's secret.
    Invite { invitation: Fingerprint, expires_at: u64, name: Option<String> },
    /// Adds the peer that presents this cluster's token, with a certificate of `authority`.
    Redeem { invitation: Fingerprint, description: Description, authority: Fingerprint },
    /// Adds the peer whose token this cluster has presented.
    Accept { invitation: Fingerprint, description: Description, authority: Fingerprint, name: Option<String> },
    /// Removes a peer with its imports and guests.
    Remove { peer: ClusterId },
    /// Replaces an operator's settings of a peer.
    Configure { peer: ClusterId, settings: PeerSettings },
    /// Records a peer's changed description.
    Describe { description: Description },
    /// Records changes of a peer's exports, if its revision is still `revision`. `applied` is the peer's log index.
    Import { peer: ClusterId, revision: u64, applied: u64, items: Vec<Item> },
    /// Records why the peer's exports do not arrive, or that they do.
    SetLost { peer: ClusterId, why: Option<String> },
    /// Removes the imports and guests of a peer that has been unreachable for too long. The peering itself stays.
    Expire { peer: ClusterId },
    /// Raises the counts of refusals to these.
    Count { peer: ClusterId, refusals: BTreeMap<String, RefusalCount> },
}

/// A change of a peer's exports. The `No…` variants are removals. Gateways have the ids of the peer's cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    Revocation { key: Fingerprint, is_revoked: bool },
    Gateway { id: GatewayId, name: String, unicast: Ipv4Addr },
    NoGateway { id: GatewayId },
    Router { key: RegistrationKey, offer: Offer },
    NoRouter { key: RegistrationKey },
}

impl Model {
    /// Applies a change.
    pub(in crate::model) fn change_peering(&mut self, at: u64, change: &PeeringChange) -> Result<Reply, Refusal> {
        match change {
            PeeringChange::PutListener { gateway, listener, nonce } => {
                self.known_gateway(*gateway)?;
                if let Some(listener) = listener {
                    self.put_listener(*gateway, listener, *nonce)?;
                } else {
                    self.state.peering.listeners.remove(gateway);
                }
                // A listener also names this cluster's CAs, on which the routers that peers offer may depend.
                self.reconsider_all_offers(at);
            }

            // The beginning and the end of a peering.
            PeeringChange::Invite { invitation, expires_at, name } => {
                self.invite(at, *invitation, *expires_at, name)?
            }
            PeeringChange::Redeem { invitation, description, authority } => {
                self.redeem(at, *invitation, description, *authority)?;
            }
            PeeringChange::Accept { invitation, description, authority, name } => {
                self.add_peer(at, *invitation, description, *authority, name.as_deref())?;
            }
            PeeringChange::Remove { peer } => self.remove_peer(at, *peer),

            // Changes of an existing peer.
            PeeringChange::Configure { peer, settings } => self.configure_peer(at, *peer, settings)?,
            PeeringChange::Describe { description } => self.describe_peer(at, description)?,
            PeeringChange::Import { peer, revision, applied, items } => {
                self.import(at, *peer, *revision, *applied, items)?;
            }
            PeeringChange::SetLost { peer, why } => self.peer_mut(*peer)?.set_lost(at, why.as_deref()),
            PeeringChange::Expire { peer } => self.drop_imports(at, *peer),
            PeeringChange::Count { peer, refusals } => self.peer_mut(*peer)?.raise_counts(refusals),
        }
        Ok(Reply::Done)
    }

    /// The peer, or the refusal of a command that names an unknown one.
    pub(super) fn peer_mut(&mut self, id: ClusterId) -> Result<&mut PeerCluster, PeeringRefusal> {
        let unknown = || Reason::NotPeer.because("there is no such peer; `dmux get peers` lists all");
        self.state.peering.peers.get_mut(&id).ok_or_else(unknown)
    }

    fn configure_peer(&mut self, at: u64, id: ClusterId, settings: &PeerSettings) -> Result<(), Refusal> {
        settings.check().map_err(Refusal::BadConfig)?;
        let peer = self.peer_mut(id)?;
        peer.settings = settings.clone();

        // The settings include a margin that is added to the distances of the peer's gateways. Reporting any one
        // gateway as changed makes the planner compute all distances again.
        if let Some(alias) = peer.gateways.values().next().copied() {
            self.record_change(Change::Gateway(alias));
        }
        // Other routers may be imported now, and routers that are no longer exported need no signed requests.
        self.reconsider_all_offers(at);
        self.drop_unused_signatures();
        Ok(())
    }
}

impl PeerCluster {
    /// Records why the peer's exports do not arrive, or with `None` that they do.
    fn set_lost(&mut self, at: u64, why: Option<&str>) {
        if let Some(why) = why {
            let since = self.lost.as_ref().map_or(at, |lost| lost.since);
            self.lost = Some(Lost { since, why: why.to_owned() });
        } else {
            self.lost = None;
            // The peer has evidently got the answer to its token, so it may not present the token again.
            self.is_confirmed = true;
        }
    }

    /// Counts never fall, so a repeated or late command changes nothing.
    fn raise_counts(&mut self, refusals: &BTreeMap<String, RefusalCount>) {
        for (code, new) in refusals {
            if self.refusals.get(code).is_none_or(|old| old.count < new.count) {
                self.refusals.insert(code.clone(), new.clone());
            }
        }
    }
}
