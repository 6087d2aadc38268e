//! `RemoveMachine`, behind `dmux machine remove` and `dmux leave`: takes a joined machine out of the network. A machine
//! is a host that has joined with a token, and is known by its key. It may be a gateway, and then has a Raft node.
//! `WithdrawGroup` takes only the right to serve one anycast group from a machine, and has the same steps except the
//! second.
//!
//! ```text
//!  checks ──▶ remove the Raft node of a gateway ──▶ Command::RemoveMachine ──▶ confirmations of the other gateways
//! ```
//!
//! The node goes first, because a cluster of two needs that node's vote to remove it, and refuses its key after the
//! command. The machine stays listed until the command, so a repeated call finds it and does what is left.

use std::time::Duration;

use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::list::list_of;
use crate::api::cluster::nodes::status_of as membership_status;
use crate::api::names::{gateway_name, invitation_name};
use crate::api::proposal::propose;
use crate::api::refusals::status_of;
use crate::api::routers::registry::check_quorum_without;
use crate::api::services::GroupsService;
use crate::api::{audit, backend};
use crate::internal::machines::MachinesView;
use crate::internal::model::{Command, Fingerprint, GroupAddress, Level, Model, NodeId, Reply};

/// Deadline for the answer of another controller.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Time in which the remaining voters have a leader, also if the removed node was the leader.
const NEW_LEADER_WITHIN: Duration = Duration::from_secs(15);
/// Pause between two attempts to reach that leader.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Removes the machine with this key.
pub(super) async fn remove(cluster: &GroupsService, key: Fingerprint) -> Result<v1::RemoveMachineReply, Status> {
    let GroupsService { store, wall, proposal_deadline, .. } = cluster;
    let command = Command::RemoveMachine { at: wall.unix_ms(), key };
    audit::note_command(store, &command);

    backend::catch_up_with_cluster(store, *proposal_deadline).await?;
    if let Err(status) = backend::require_format(store, Level::V25).await {
        let text = format!("{}. Until then, `dmux revoke --machine` shuts a machine out", status.message());
        return Err(Status::failed_precondition(text));
    }

    // The result has the gateway that runs on this machine, if one does.
    let checked = store.read(|r| MachinesView(r).check_removal(&key).map(|machine| machine?.gateway()));
    let gateway = checked.map_err(|refusal| status_of(&refusal))?;
    let node = match gateway {
        Some(gateway) => removable_node(cluster, gateway).await?,
        None => None,
    };

    if audit::dry_run().is_none() {
        if let Some(node) = node {
            remove_node(cluster, node).await?;
        }
        // Another voter may use this key, for example after a gateway was handed over to another node. The removal must
        // not cost the cluster its quorum.
        check_quorum_without(store, key).await?;
    }

    // The answer names the open tokens that end together with this machine.
    let invitations = store.read(|r| MachinesView(r).invitations_ending_with(&key, wall.unix_ms()));
    let (_, reply) = propose(store, command, *proposal_deadline).await?;
    let Reply::Revoked { registrations, metalinks } = reply else {
        return Err(Status::internal(format!("the cluster answered a removal with {reply:?}")));
    };

    Ok(v1::RemoveMachineReply {
        gateway: gateway.map_or(0, |gateway| gateway.0.into()),
        node: node.unwrap_or(0),
        registrations,
        metalinks,
        invitations: invitations.iter().map(invitation_name).collect(),
        silent: unconfirmed_gateways(cluster, "removal").await,
    })
}

/// Takes the grant of a group from the machine with this key.
pub(super) async fn withdraw_group(
    cluster: &GroupsService,
    key: Fingerprint,
    group: GroupAddress,
) -> Result<v1::WithdrawGroupReply, Status> {
    let GroupsService { store, wall, proposal_deadline, .. } = cluster;
    let command = Command::WithdrawGroup { at: wall.unix_ms(), key, group };
    audit::note_command(store, &command);

    backend::catch_up_with_cluster(store, *proposal_deadline).await?;
    backend::require_format(store, Level::V26).await?;
    // The open tokens that end with the grant; `None` if the machine does not have the grant.
    let checked = store.read(|r| MachinesView(r).check_withdrawal(&key, group, wall.unix_ms()));
    let invitations = checked.map_err(|refusal| status_of(&refusal))?;

    propose(store, command, *proposal_deadline).await?;
    Ok(v1::WithdrawGroupReply {
        withdrawn: invitations.is_some(),
        invitations: invitations.iter().flatten().map(invitation_name).collect(),
        silent: unconfirmed_gateways(cluster, "withdrawal").await,
    })
}

/// The Raft node that is removed together with a gateway, if it has one. Fails if the removal could not be completed.
async fn removable_node(cluster: &GroupsService, gateway: GatewayId) -> Result<Option<NodeId>, Status> {
    let store = &cluster.store;
    let name = gateway_name(store, gateway);
    // A removed node can neither propose the command nor learn of its outcome.
    if gateway == cluster.gateway {
        let hint = store.read(|r| other_host(r, gateway)).map(|host| format!(", or as an operator with --api {host}"));
        return Err(Status::failed_precondition(format!(
            "gateway {name} cannot remove itself; run this command on a gateway that stays{}",
            hint.unwrap_or_default()
        )));
    }

    let Some(node) = store.read(|r| node_of(r, gateway)) else { return Ok(None) };
    let status = store.status();
    if status.learners.contains_key(&node) {
        return Ok(Some(node));
    }
    if !status.voters.contains_key(&node) {
        return Ok(None);
    }

    store.check_removal(node, ANSWER_WITHIN).await.map_err(membership_status)?;
    Ok(Some(node))
}

/// The address or name of a gateway other than this one.
fn other_host(model: &Model, gateway: GatewayId) -> Option<String> {
    let (_, issuer) = model.issuers().find(|(other, _)| *other != gateway)?;
    Some(issuer.host.clone())
}

/// The node of a gateway, unless that node runs another gateway.
fn node_of(model: &Model, gateway: GatewayId) -> Option<NodeId> {
    let node = match model.gateway(gateway) {
        Some(entry) => entry.node,
        // A joining machine becomes a node, under the id of its gateway, before that gateway has an entry.
        None => NodeId::from(gateway.0),
    };
    let runs_another = model.gateways().any(|other| other.node == node && other.id != gateway);
    if runs_another { None } else { Some(node) }
}

/// Removes a node, and waits until the remaining ones have a leader.
async fn remove_node(cluster: &GroupsService, node: NodeId) -> Result<(), Status> {
    let GroupsService { store, proposal_deadline, .. } = cluster;
    store.remove_member(node, NEW_LEADER_WITHIN).await.map_err(membership_status)?;

    let deadline = Instant::now() + NEW_LEADER_WITHIN;
    while Instant::now() < deadline {
        let has_new_leader = store.status().leader.is_some_and(|leader| leader != node);
        if has_new_leader && backend::catch_up_with_cluster(store, *proposal_deadline).await.is_ok() {
            return Ok(());
        }
        sleep(RETRY_PAUSE).await;
    }
    Err(Status::unavailable(format!(
        "node {node} is removed, but its machine is not, because the other nodes have no leader; repeat the command \
         once `dmux get nodes` shows a quorum"
    )))
}

/// A sentence for each other gateway that may not have applied a change. `change` is its noun.
async fn unconfirmed_gateways(cluster: &GroupsService, change: &str) -> Vec<String> {
    // A controller answers a linearizable read only when it has all earlier changes.
    let request = GetRequest { local: true, up_to_date: true, ..GetRequest::default() };
    let mut sentences = Vec::new();
    for (gateway, answer) in cluster.call_other_gateways(ANSWER_WITHIN, |_, peer| list_of(peer, request)).await {
        if let Err(why) = answer {
            let name = gateway_name(&cluster.store, gateway);
            sentences.push(format!(
                "gateway {name} has not confirmed the {change}, and may serve the machine until it has a quorum: {why}"
            ));
        }
    }
    sentences
}
