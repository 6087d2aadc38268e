//! Events for `dmux watch` about the controllers, drained gateways and peers (other operators' clusters). Pure.
//!
//! Each type here remembers its last observation. The event bus passes it the next one by `follow`, and publishes the
//! differences that it returns.

use std::collections::{BTreeMap, BTreeSet};

use dmux_api::states::{GatewayChange, NodeChange, PeerState};
use dmux_api::v1::event::What;
use dmux_api::v1::{GatewayEvent, NodeEvent, PeerEvent};
use dmux_wire::GatewayId;

use crate::internal::model::{Model, NodeId};
use crate::messages::peer_state;

/// The gateways that an operator drains, which means that clients are steered away from them.
#[derive(Debug, Default)]
pub(crate) struct DrainedGateways(BTreeSet<GatewayId>);

impl DrainedGateways {
    /// An event for each gateway that was drained or undrained since the last call.
    pub fn follow(&mut self, model: &Model) -> Vec<What> {
        let drained = model.gateways().map(|gateway| gateway.id).filter(|id| model.is_gateway_drained(*id)).collect();
        let before = std::mem::replace(&mut self.0, drained);

        let mut events = Vec::new();
        for id in before.symmetric_difference(&self.0) {
            // A removed gateway has an event of its own.
            let Some(gateway) = model.gateway(*id) else { continue };
            let kind = if self.0.contains(id) { GatewayChange::Drained } else { GatewayChange::Undrained };
            let name = gateway.name.clone();
            events.push(What::GatewayEvent(GatewayEvent { kind: kind.into(), id: id.0.into(), name }));
        }
        events
    }
}

/// The state of each peer, by name.
#[derive(Debug, Default)]
pub(crate) struct PeerStates(BTreeMap<String, PeerState>);

impl PeerStates {
    /// An event for each peer that was added, was removed, or has changed its state since the last call.
    pub fn follow(&mut self, model: &Model) -> Vec<What> {
        // Without a quorum, all peers would count as lost. That is ignored here, because it has an event of its own.
        let has_quorum = true;
        let states = model.peers().map(|peer| (peer.name.clone(), peer_state(peer, has_quorum).0)).collect();
        let before = std::mem::replace(&mut self.0, states);
        let changed: BTreeSet<_> =
            before.keys().chain(self.0.keys()).filter(|name| before.get(*name) != self.0.get(*name)).collect();

        let text = |state: Option<&PeerState>| state.map(ToString::to_string).unwrap_or_default();
        let mut events = Vec::new();
        for name in changed {
            events.push(What::Peer(PeerEvent {
                name: name.clone(),
                before: text(before.get(name)),
                now: text(self.0.get(name)),
                detail: model.peer_named(name).map(|peer| peer_state(peer, has_quorum).1).unwrap_or_default(),
            }));
        }
        events
    }
}

/// The cluster, as this controller sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterView {
    /// `None` without a quorum.
    pub leader: Option<NodeId>,
    /// Whether each other node answers.
    pub answers: BTreeMap<NodeId, bool>,
}

/// The last reported state of the cluster.
#[derive(Debug, Default)]
pub(crate) struct NodeChanges {
    reported: ClusterView,
    /// The last observation. A failure is reported only when two observations in a row show it, so that an election or
    /// a lost message causes no event.
    last: ClusterView,
}

impl NodeChanges {
    /// Starts with this leader, and with nodes that answer.
    pub fn new(leader: Option<NodeId>) -> Self {
        let view = ClusterView { leader, answers: BTreeMap::new() };
        Self { reported: view.clone(), last: view }
    }

    /// Returns the changes to report, each with the node that it is about. `own` is this controller's node.
    pub fn follow(&mut self, own: NodeId, now: ClusterView) -> Vec<(NodeChange, NodeId)> {
        let mut changes = Vec::new();
        self.reported.answers.retain(|node, _| now.answers.contains_key(node));
        for (&node, &answers) in &now.answers {
            let is_confirmed = answers || self.last.answers.get(&node) == Some(&false);
            if !is_confirmed {
                continue;
            }
            let has_answered = self.reported.answers.insert(node, answers).unwrap_or(true);
            if answers != has_answered {
                changes.push((if answers { NodeChange::Answers } else { NodeChange::Silent }, node));
            }
        }

        let is_leader_confirmed = now.leader.is_some() || self.last.leader.is_none();
        if is_leader_confirmed && now.leader != self.reported.leader {
            if now.leader.is_none() {
                changes.push((NodeChange::QuorumLost, own));
            } else if self.reported.leader.is_none() {
                changes.push((NodeChange::QuorumRegained, own));
            }
            changes.extend(now.leader.map(|leader| (NodeChange::Leads, leader)));
            self.reported.leader = now.leader;
        }
        self.last = now;
        changes
    }
}

/// The message for a change of a node, with the id of its gateway, or 0 if it has none.
pub(crate) fn node_event(model: &Model, (kind, node): (NodeChange, NodeId)) -> What {
    let gateway = model.gateways().find(|gateway| gateway.node == node).map_or(0, |gateway| gateway.id.0.into());
    What::Node(NodeEvent { kind: kind.into(), node, gateway })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_is_no_lost_quorum() {
        use NodeChange::{Answers, Leads, QuorumLost, QuorumRegained, Silent};
        let mut changes = NodeChanges::new(Some(2));
        let mut see = |leader, answers: [bool; 2]| {
            changes.follow(1, ClusterView { leader, answers: (2..).zip(answers).collect() })
        };
        assert_eq!(see(Some(2), [true, false]), []);
        assert_eq!(see(None, [false, true]), []);
        assert_eq!(see(Some(3), [false, true]), [(Silent, 2), (Leads, 3)]);
        assert_eq!(see(None, [false, false]), []);
        assert_eq!(see(None, [false, false]), [(Silent, 3), (QuorumLost, 1)]);
        assert_eq!(see(None, [false, false]), []);
        assert_eq!(see(Some(3), [false, true]), [(Answers, 3), (QuorumRegained, 1), (Leads, 3)]);
    }
}
