//! `HandOver`, behind `dmux gateway hand-over`: the transfer of a gateway to another node.
//!
//! Each gateway's switch is controlled by one Raft node, its owner. An operator hands the gateway over when another
//! controller is to take that place.

use std::time::Duration;

use dmux_api::v1;
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use tonic::Status;

use crate::actor::clock::WallClock;
use crate::api::audit;
use crate::api::backend::require_format;
use crate::api::proposal::propose;
use crate::internal::model::{Command, Level, Model, NodeId};
use crate::replicated::Replicated;

/// Makes another node the owner of a gateway.
pub(crate) async fn hand_over(
    store: &Store<Replicated>,
    wall: &WallClock,
    request: v1::HandOverRequest,
    within: Duration,
) -> Result<v1::HandOverReply, Status> {
    let v1::HandOverRequest { gateway, to } = request;
    let (gateway, from) = store.read(|r| transferable_gateway(r, gateway, to))?;
    let command = Command::HandOver { at: wall.unix_ms(), gateway, from, to };
    audit::note_command(store, &command);

    let status = store.status();
    if !status.voters.contains_key(&to) && !status.learners.contains_key(&to) {
        return Err(Status::failed_precondition(format!(
            "node {to} is not a member of the cluster: start its controller first, with `node = {to}` in its file"
        )));
    }

    if from != to {
        // All controllers must support the format version that has this command.
        require_format(store, Level::V16).await?;
        propose(store, command, within).await?;
    }
    Ok(v1::HandOverReply { from })
}

/// The gateway and its owner, if `to` may take it over.
fn transferable_gateway(model: &Model, gateway: u32, to: NodeId) -> Result<(GatewayId, NodeId), Status> {
    if to == 0 {
        return Err(Status::invalid_argument("to: 0 is not a node id; give `node` of the controller's file"));
    }
    let known = u16::try_from(gateway).ok().and_then(|id| model.gateway(GatewayId(id)));
    let Some(known) = known else {
        return Err(Status::not_found(format!("there is no gateway {gateway}; `dmux get gateways` lists all")));
    };

    // A controller has one gateway only, so the other one would be without a controller.
    if let Some(other) = model.gateways().find(|other| other.node == to && other.id != known.id) {
        return Err(Status::failed_precondition(format!(
            "node {to} has gateway {} ({:?}), and a controller can have only one; give `node` \
             of the controller with [gateway] id = {gateway} in its file",
            other.id, other.name
        )));
    }
    Ok((known.id, known.node))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tonic::Code;

    use super::*;
    use crate::internal::model::Gateway;

    #[test]
    fn a_gateway_can_be_transferred_only_to_a_node_without_one() {
        let mut model = Model::new();
        for id in [1, 2] {
            let unicast = Ipv4Addr::new(192, 0, 2, id);
            let gateway = Gateway {
                id: GatewayId(id.into()),
                name: format!("g{id}"),
                unicast,
                api: String::new(),
                node: id.into(),
            };
            assert_eq!(model.apply_command(id.into(), &Command::PutGateway { at: 0, gateway }).refusal(), None);
        }
        assert_eq!(transferable_gateway(&model, 1, 4).unwrap(), (GatewayId(1), 1));
        assert_eq!(transferable_gateway(&model, 1, 1).unwrap(), (GatewayId(1), 1), "it has it");
        for (gateway, to, code, word) in [
            (1, 0, Code::InvalidArgument, "node"),
            (3, 4, Code::NotFound, "dmux get gateways"),
            (65_537, 4, Code::NotFound, "no gateway 65537"),
            (1, 2, Code::FailedPrecondition, "gateway 2"),
        ] {
            let refused = transferable_gateway(&model, gateway, to).unwrap_err();
            assert_eq!(refused.code(), code, "{refused}");
            assert!(refused.message().contains(word), "{refused}");
        }
    }
}
