//! Keeps anycast groups out of a prefix that a *peer*, another operator's cluster, announces too.
//!
//! Two clusters may share a prefix for their protocol routers, which they exchange. But they do not exchange *groups*,
//! their load-balanced addresses and ports. Anycast would bring some of a group's clients to the peer's gateways, which
//! do not know the group and refuse them.
//!
//! The API and the handshake with a new peer call these checks before they propose a command. The commands themselves
//! are not checked, because the logs of earlier releases have such groups.

use std::ops::Bound;

use super::{Description, PeerCluster, PeeringRefusal, Reason};
use crate::model::{GroupAddress, Model};

const REMEDY: &str = "give it a prefix of its own with `dmux prefix create`, which may be a part of that one";

#[doc(hidden)]
impl Model {
    /// Whether a peer's prefix covers a group's address, and this cluster announces no longer prefix for it.
    fn is_announced_by(&self, group: GroupAddress, peer: &Description) -> bool {
        let address = *group.address.ip();
        let is_more_specific =
            self.anycast_prefix(address).is_some_and(|own| own.prefix.length() > peer.prefix.length());
        peer.prefix.contains(address) && !is_more_specific
    }

    /// A peer that gets some of the group's clients, and the remedy.
    pub fn peer_at_group(&self, group: GroupAddress) -> Option<(&PeerCluster, &'static str)> {
        self.peers().find(|peer| self.is_announced_by(group, &peer.description)).map(|peer| (peer, REMEDY))
    }

    /// Refuses a new group whose clients a peer would get. The error is a message for the user.
    pub fn check_new_group(&self, group: GroupAddress) -> Result<(), String> {
        if self.group(group).is_some() {
            return Ok(());
        }
        let Some((peer, _)) = self.peer_at_group(group) else { return Ok(()) };
        Err(format!(
            "peer {} announces {}, too, and would refuse the clients of {group}; {REMEDY}",
            peer.name, peer.description.prefix
        ))
    }

    /// Refuses a new peer that would get the clients of a group.
    pub(crate) fn check_prefix_of(&self, new: &Description) -> Result<(), PeeringRefusal> {
        if self.peer(new.cluster).is_some() {
            return Ok(());
        }
        let shared = self.groups_from(Bound::Unbounded).find(|group| self.is_announced_by(group.address, new));
        let Some(group) = shared else { return Ok(()) };
        Err(Reason::Conflict.because(format!(
            "{} announces {}, too, and would refuse the clients of {}; {REMEDY}",
            new.name, new.prefix, group.address
        )))
    }
}
