//! Ownership of gateway ids. An id belongs to its node until that node leaves the cluster or an operator hands the
//! gateway over. So a configuration file that was copied with another site's id takes nothing from that site.
//!
//! A *node* is a controller as a member of Raft, and its configuration file names the id of its gateway. The functions
//! here only read the replicated state. The task in `gateway_claim` calls them before each attempt to register the
//! gateway, and acts on the [`Ownership`].

use std::fmt;
use std::net::Ipv4Addr;

use dmux_wire::GatewayId;

use crate::internal::model::{Gateway, Level, Model, NodeId};

/// Ownership of the gateway id in this controller's file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// The id is free or belongs to this node.
    Ours,
    /// The owner has left the cluster, so this node may take the gateway over.
    Abandoned(NodeId),
    /// This process owned the id until another node took it. Only controllers of older releases do that without a
    /// hand-over.
    Robbed(OwnershipConflict),
    /// Another node owns the id.
    OwnedByOther(OwnershipConflict),
}

/// A gateway that another node owns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnershipConflict {
    /// As registered in the cluster.
    gateway: Gateway,
    /// The node that requests the gateway.
    node: NodeId,
}

impl OwnershipConflict {
    /// Returns the gateway if a node other than `node` owns it.
    pub fn find(model: &Model, gateway: GatewayId, node: NodeId) -> Option<Self> {
        let gateway = model.gateway(gateway).filter(|gateway| gateway.node != node)?;
        Some(Self { gateway: gateway.clone(), node })
    }

    /// Log line of the previous owner when it takes the gateway back.
    pub fn reclaim_message(&self) -> String {
        let Gateway { id, name, unicast, node, .. } = &self.gateway;
        format!(
            "node {node} ({name:?}, {unicast}) has taken gateway {id} from this controller, which takes it back; \
             set a different [gateway] id in that node's file"
        )
    }
}

impl fmt::Display for OwnershipConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Gateway { id, name, unicast, node, .. } = &self.gateway;
        write!(
            f,
            "gateway {id} belongs to node {node} ({name:?}, {unicast}); set a different [gateway] id in this controller's \
             file and restart it, or transfer the gateway to it: dmux gateway hand-over {id} --to {}",
            self.node
        )
    }
}

/// Ownership of `gateway`, as seen by `node`. `has_owned` says whether this process has owned it before, and
/// `is_member` whether a node is still in the cluster.
pub(crate) fn ownership(
    model: &Model,
    gateway: GatewayId,
    node: NodeId,
    has_owned: bool,
    is_member: impl Fn(NodeId) -> bool,
) -> Ownership {
    // From this format version on, a member's gateway changes its owner only by a hand-over.
    let may_be_robbed = model.level() < Level::V16;
    match OwnershipConflict::find(model, gateway, node) {
        None => Ownership::Ours,
        Some(taken) if !is_member(taken.gateway.node) => Ownership::Abandoned(taken.gateway.node),
        Some(taken) if has_owned && may_be_robbed && is_member(node) => Ownership::Robbed(taken),
        Some(taken) => Ownership::OwnedByOther(taken),
    }
}

/// The gateway of node `node` if its file has a gateway id that the cluster does not have: the one that the node owns
/// already, or the one with the file's address if its owner has left the cluster. `dmux site new` writes such a file
/// for a machine that replaces a lost one.
pub(crate) fn gateway_to_inherit(
    model: &Model,
    gateway: GatewayId,
    address: Ipv4Addr,
    node: NodeId,
    is_member: impl Fn(NodeId) -> bool,
) -> Option<&Gateway> {
    if model.gateway(gateway).is_some() {
        return None;
    }
    let owned = model.gateways().find(|known| known.node == node);
    owned.or_else(|| model.gateways().find(|known| known.unicast == address && !is_member(known.node)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::model::{Command, Reply};

    const G1: GatewayId = GatewayId(1);

    fn model(level: Level) -> Model {
        let mut model = Model::new();
        let gateway = Gateway {
            id: G1,
            name: "berlin".into(),
            unicast: Ipv4Addr::new(192, 0, 2, 1),
            api: String::new(),
            node: 1,
        };
        for (index, command) in (1..).zip([Command::PutGateway { at: 0, gateway }, Command::RaiseLevel { level }]) {
            assert_eq!(model.apply_command(index, &command), Reply::Done);
        }
        model
    }

    #[test]
    fn a_gateway_belongs_to_its_owner_while_the_owner_is_a_member() {
        let model = model(Level::V16);
        let members = |node| (1..=4).contains(&node);
        assert_eq!(ownership(&model, G1, 1, false, members), Ownership::Ours);
        assert_eq!(ownership(&model, GatewayId(4), 4, false, members), Ownership::Ours, "nobody has it");
        assert_eq!(ownership(&model, G1, 4, false, |node| node != 1), Ownership::Abandoned(1));
        let Ownership::OwnedByOther(taken) = ownership(&model, G1, 4, false, members) else { panic!("it is node 1's") };
        let text = taken.to_string();
        for word in ["node 1", "berlin", "192.0.2.1", "[gateway] id", "hand-over 1 --to 4"] {
            assert!(text.contains(word), "{word}: {text}");
        }
    }

    #[test]
    fn a_replacement_inherits_the_gateway_of_a_lost_node() {
        let (model, address) = (model(Level::V16), Ipv4Addr::new(192, 0, 2, 1));
        let id = |gateway, address, node, is_member: fn(NodeId) -> bool| {
            gateway_to_inherit(&model, gateway, address, node, is_member).map(|gateway| gateway.id)
        };
        let has_left = |node| node != 1;
        assert_eq!(id(GatewayId(6), address, 6, has_left), Some(G1));
        assert_eq!(id(GatewayId(6), address, 6, |_| true), None, "its node is there");
        assert_eq!(id(GatewayId(6), address, 1, |_| true), Some(G1), "it is this node's already");
        assert_eq!(id(G1, address, 6, has_left), None, "the file has its id");
        assert_eq!(id(GatewayId(6), Ipv4Addr::new(192, 0, 2, 6), 6, has_left), None, "it is another gateway");
    }

    #[test]
    fn the_previous_owner_reclaims_a_gateway_taken_by_an_older_release() {
        let (old, new) = (model(Level::V15), model(Level::V16));
        assert!(matches!(ownership(&old, G1, 4, true, |_| true), Ownership::Robbed(_)));
        assert!(matches!(ownership(&old, G1, 4, false, |_| true), Ownership::OwnedByOther(_)), "it never had it");
        assert!(
            matches!(ownership(&old, G1, 4, true, |node| node != 4), Ownership::OwnedByOther(_)),
            "it was replaced itself"
        );
        assert!(matches!(ownership(&new, G1, 4, true, |_| true), Ownership::OwnedByOther(_)), "it was handed over");
    }
}
