//! The beginning and the end of a peering: an exchange of protocol routers with another operator's cluster, the *peer*.
//!
//! 1. The inviting cluster makes a token ([`Model::invite`]). Its state has only the token's hash, the *invitation*.
//! 2. An operator takes the token to the accepting cluster, which connects and presents it.
//! 3. The inviting cluster checks the token and adds the peer ([`Model::redeem`]).
//! 4. The accepting cluster gets the answer, and adds the peer too ([`Model::add_peer`]).
//!
//! Known peers *renew* their peering in the same way, as they must after one was restored from a backup. An *authority*
//! here is the CA that has certified the other cluster's controller. *Offers* and *imports* are the routers that a peer
//! exports; *guests* are its routers that have registered here.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterId, Description, Invitation, Lost, PeerCluster, PeerSettings, PeeringRefusal, Reason, check_name};
use crate::model::{Fingerprint, Model};

/// Maximum number of peers. Each of their gateways needs a free gateway id here, and this many can take half of all
/// ids.
pub const MAX_PEERS: usize = 32;

/// Maximum number of invitations that have not expired.
pub const MAX_INVITATIONS: usize = 256;

#[doc(hidden)]
impl Model {
    /// Records an invitation. `name` is the name that the invited cluster will get here.
    pub(super) fn invite(
        &mut self,
        at: u64,
        invitation: Fingerprint,
        expires_at: u64,
        name: &Option<String>,
    ) -> Result<(), PeeringRefusal> {
        // A token is useless while no controller listens for peers. Then the cluster has no description.
        self.description(None)?;
        if let Some(name) = name {
            check_name(name).map_err(|why| Reason::Malformed.because(why))?;
        }

        let invitations = &mut self.state.peering.invitations;
        invitations.retain(|_, known| known.expires_at > at);
        if invitations.len() >= MAX_INVITATIONS {
            return Err(
                Reason::Quota.because(format!("{MAX_INVITATIONS} tokens are valid already; wait for one to expire"))
            );
        }
        invitations.entry(invitation).or_insert(Invitation { expires_at, name: name.clone(), used_by: None });
        Ok(())
    }

    /// Checks a token that a cluster presents. Returns the name that the invitation gives it.
    ///
    /// The same cluster may present a token again until it has served its exports, because it may have missed the
    /// answer.
    pub fn check_invitation(
        &self,
        at: u64,
        invitation: &Fingerprint,
        cluster: ClusterId,
        authority: Fingerprint,
    ) -> Result<Option<&str>, PeeringRefusal> {
        const REMEDY: &str = "ask for a new one from `dmux peer invite`";
        let Some(known) = self.state.peering.invitations.get(invitation) else {
            return Err(Reason::TokenInvalid.because(format!("the token is unknown, or has expired; {REMEDY}")));
        };

        let is_retry = self.peer(cluster).is_some_and(|peer| {
            let has_authority = peer.description.controller_authorities.contains(&authority);
            peer.invitation == *invitation && !peer.is_confirmed && has_authority
        });
        if known.used_by.is_some() && !is_retry {
            return Err(Reason::TokenUsed.because(format!("the token has been used; {REMEDY}")));
        }
        if known.expires_at <= at {
            return Err(Reason::TokenExpired.because(format!("the token has expired; {REMEDY}")));
        }
        Ok(known.name.as_deref())
    }

    /// Checks that a cluster may become a peer, or renew its peering. Returns its name here.
    ///
    /// `announced` is its own name, and `given` an operator's. A known peer needs one of its known `authorities`, or
    /// its name from an operator. Otherwise any holder of a token could take over a peer's lists.
    pub fn check_new_peer(
        &self,
        cluster: ClusterId,
        authorities: &BTreeSet<Fingerprint>,
        announced: &str,
        given: Option<&str>,
    ) -> Result<String, PeeringRefusal> {
        if self.state.peering.cluster == Some(cluster) {
            return Err(Reason::Oneself.because("the token is this cluster's own; accept it at the other cluster"));
        }

        let known = self.peer(cluster);
        if let Some(PeerCluster { name, description, .. }) = known
            && !authorities.is_subset(&description.controller_authorities)
            && given != Some(name)
        {
            return Err(Reason::Conflict.because(format!(
                "the cluster claims to be peer {name}, and has another CA; if that is right, add `--name {name}`"
            )));
        }

        let name = given.or(known.map(|peer| peer.name.as_str())).unwrap_or(announced);
        check_name(name).map_err(|why| Reason::Malformed.because(why))?;
        if self.peer_named(name).is_some_and(|other| other.description.cluster != cluster) {
            return Err(Reason::Conflict.because(format!(
                "another peer has the name {name}; choose one with `--name`, or `dmux peer remove {name}` first"
            )));
        }

        if known.is_none() && self.peers().len() >= MAX_PEERS {
            return Err(Reason::Quota.because(format!("the cluster has {MAX_PEERS} peers already; remove one first")));
        }
        Ok(name.to_owned())
    }

    /// Adds the peer that presents one of this cluster's tokens, and marks the token as used.
    pub(super) fn redeem(
        &mut self,
        at: u64,
        invitation: Fingerprint,
        description: &Description,
        authority: Fingerprint,
    ) -> Result<(), PeeringRefusal> {
        let name = self.check_invitation(at, &invitation, description.cluster, authority)?.map(str::to_owned);
        self.add_peer(at, invitation, description, authority, name.as_deref())?;
        if let Some(known) = self.state.peering.invitations.get_mut(&invitation) {
            known.used_by = Some(description.cluster);
        }
        Ok(())
    }

    /// Adds a peer, or renews the peering with a known one.
    pub(super) fn add_peer(
        &mut self,
        at: u64,
        invitation: Fingerprint,
        description: &Description,
        authority: Fingerprint,
        name: Option<&str>,
    ) -> Result<(), PeeringRefusal> {
        description.check()?;
        let name = self.check_new_peer(description.cluster, &[authority].into(), &description.name, name)?;
        let new = PeerCluster {
            name,
            description: description.clone(),
            settings: PeerSettings::default(),
            invitation,
            is_confirmed: false,
            lost: Some(Lost { since: at, why: "it has not connected yet".into() }),
            revision: 0,
            applied: 0,
            gateways: BTreeMap::new(),
            offers: BTreeMap::new(),
            revoked: BTreeSet::new(),
            guests: BTreeMap::new(),
            refusals: BTreeMap::new(),
        };

        let peer = match self.state.peering.peers.remove(&description.cluster) {
            // The command is repeated.
            Some(old) if old.invitation == invitation => old,
            // A renewed peering keeps its settings and imports.
            Some(PeerCluster { settings, revision, gateways, offers, revoked, guests, refusals, .. }) => {
                PeerCluster { settings, revision: revision + 1, gateways, offers, revoked, guests, refusals, ..new }
            }
            None => new,
        };
        self.state.peering.peers.insert(description.cluster, peer);
        self.reconsider_all_offers(at);
        Ok(())
    }

    /// Replaces a peer's description, and reconsiders the routers that depend on its old or new CAs.
    pub(super) fn describe_peer(&mut self, at: u64, new: &Description) -> Result<(), PeeringRefusal> {
        new.check()?;
        let peer = self.peer_mut(new.cluster)?;
        peer.check_history(new, None)?;
        let old = std::mem::replace(&mut peer.description, new.clone());
        let authorities = old.router_authorities.into_keys().chain(new.router_authorities.keys().copied());
        self.reconsider_offers_of(at, new.cluster, &authorities.collect());
        Ok(())
    }

    /// Removes a peer with its imports and guests.
    pub(super) fn remove_peer(&mut self, at: u64, id: ClusterId) {
        self.drop_imports(at, id);
        self.state.peering.peers.remove(&id);
        // Other peers may export routers of its authorities.
        self.reconsider_all_offers(at);
        self.drop_unused_signatures();
    }
}

impl PeerCluster {
    /// Whether anything of the peer's is left to expire.
    pub fn has_imports(&self) -> bool {
        !self.gateways.is_empty() || !self.description.exports.is_empty()
    }

    /// Refuses a peer whose state is older than one that it has shown: it may have forgotten revocations.
    pub fn check_history(&self, description: &Description, applied: Option<u64>) -> Result<(), PeeringRefusal> {
        if description.history == self.description.history && applied.is_none_or(|applied| applied >= self.applied) {
            return Ok(());
        }
        Err(Reason::Restored.because(format!(
            "cluster {} was restored from a backup, and may have lost revocations; check them, then peer again with \
             `dmux peer invite` and `dmux peer accept`",
            description.name
        )))
    }
}
