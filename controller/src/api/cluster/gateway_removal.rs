//! `RemoveGateway` of the `Nodes` service: removes a gateway that is gone for good from the replicated state.
//!
//! ```text
//!  checks ──▶ its routers and metalinks ──▶ its access links ──▶ the gateway
//! ```
//!
//! Each object has its own command. The gateway goes last, so a call that fails midway can be repeated.
//!
//! A gateway is a switch with its controller. Its objects are the protocol routers that have registered at it, its LANs
//! (access links), and the rates that hosts have leased on those (metalinks). A gateway whose controller is still a
//! Raft node is refused: the operator has to remove that node first.

use std::time::Duration;

use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use dmux_wire::units::counted;
use tokio::task::JoinSet;
use tonic::Status;

use crate::actor::clock::WallClock;
use crate::api::audit;
use crate::api::backend::catch_up_with_cluster;
use crate::api::names::gateway_name;
use crate::api::other_controllers::ANSWER_WITHIN;
use crate::api::proposal::propose;
use crate::calls::PeerChannel;
use crate::config::ControllerConfig;
use crate::internal::model::{Command, Model, NodeId, Registration};
use crate::replicated::Replicated;

/// Maximum number of concurrent commands while a gateway's objects are removed.
const MAX_CONCURRENT_COMMANDS: usize = 64;

/// The parts of this controller that a removal needs.
pub(super) struct GatewayRemoval<'a> {
    pub config: &'a ControllerConfig,
    pub store: &'a Store<Replicated>,
    pub wall: &'a WallClock,
    /// Deadline of a proposal.
    pub proposal_deadline: Duration,
}

/// The commands that remove a gateway's objects.
#[derive(Default)]
struct Cleanup {
    registrations: Vec<Command>,
    metalinks: Vec<Command>,
    access_links: Vec<Command>,
}

impl Cleanup {
    fn of(model: &Model, gateway: GatewayId, at: u64) -> Self {
        let mut cleanup = Self::default();
        for registered in model.registrations_at(gateway) {
            let Registration { key, sequence, .. } = registered.registration;
            // "Excused" means that the router gets no penalty for flapping, because the end is not its fault.
            cleanup.registrations.push(Command::ExpireExcused { at, key, gateway, sequence });
        }
        for metalink in model.metalinks_of(gateway) {
            cleanup.metalinks.push(Command::ReleaseMetalink { at, metalink: metalink.id() });
        }
        for link in model.access_links_of(gateway) {
            cleanup.access_links.push(Command::RemoveAccessLink { at, link: link.key.clone() });
        }
        cleanup
    }

    fn counts(&self) -> v1::RemoveGatewayReply {
        v1::RemoveGatewayReply {
            registrations: self.registrations.len() as u64,
            access_links: self.access_links.len() as u64,
            metalinks: self.metalinks.len() as u64,
        }
    }
}

impl GatewayRemoval<'_> {
    /// Removes the gateway. One that has objects is removed only if the request has `with_all`.
    pub async fn run(&self, request: v1::RemoveGatewayRequest) -> Result<v1::RemoveGatewayReply, Status> {
        // No gateway has the id 0.
        let gateway = u16::try_from(request.gateway).map_or(GatewayId(0), GatewayId);
        let remove = Command::RemoveGateway { at: self.wall.unix_ms(), gateway };
        // The audit log keeps the first command that is noted in a call. It has to name the removal, and not the
        // cleanup, also if a check below refuses it.
        audit::note_command(self.store, &remove);

        catch_up_with_cluster(self.store, self.proposal_deadline).await?;
        let raft = self.store.status();
        let at = self.wall.unix_ms();
        let found = self.store.read(|r| r.gateway(gateway).map(|known| (known.node, Cleanup::of(r, gateway, at))));
        let Some((node, cleanup)) = found else {
            let id = request.gateway;
            return Err(Status::not_found(format!("there is no gateway {id}; `dmux get gateways` shows all")));
        };

        let name = gateway_name(self.store, gateway);
        let is_raft_node = raft.voters.contains_key(&node) || raft.learners.contains_key(&node);
        if is_raft_node && !self.runs_other_gateway(node, gateway).await {
            return Err(Status::failed_precondition(format!(
                "node {node} controls gateway {name}: stop it for good, and remove it first with `dmux node remove {node}`"
            )));
        }

        let counts = cleanup.counts();
        let has_objects = counts != v1::RemoveGatewayReply::default();
        if has_objects && !request.with_all {
            return Err(Status::failed_precondition(format!(
                "gateway {name} has {}, {} and {}, which go with it",
                counted(counts.registrations, "registered router"),
                counted(counts.access_links, "access link"),
                counted(counts.metalinks, "metalink")
            )));
        }

        // The cluster refuses to remove an access link that still has metalinks.
        self.propose_concurrently(cleanup.registrations.into_iter().chain(cleanup.metalinks).collect()).await?;
        self.propose_concurrently(cleanup.access_links).await?;
        propose(self.store, remove, self.proposal_deadline).await?;
        Ok(counts)
    }

    /// Whether a node reports that it runs another gateway than this one. Earlier releases could leave a node with two.
    /// A node that does not answer counts as running this one.
    async fn runs_other_gateway(&self, node: NodeId, gateway: GatewayId) -> bool {
        if node == self.config.node {
            return self.config.gateway_id() != gateway;
        }
        let mut peer = DmuxClient::new(PeerChannel::at(self.store, node, ANSWER_WITHIN));
        // Only the gateway's id is of interest: a local answer always has one entry, that of the node's own gateway.
        let answer = peer.get_announcements(GetRequest { local: true, ..GetRequest::default() }).await;
        answer.is_ok_and(|answer| answer.get_ref().announcements.iter().any(|own| own.gateway != u32::from(gateway.0)))
    }

    /// Proposes independent commands, up to the first failure.
    async fn propose_concurrently(&self, commands: Vec<Command>) -> Result<(), Status> {
        let mut proposals: JoinSet<Result<(), Status>> = JoinSet::new();
        for command in commands {
            if proposals.len() >= MAX_CONCURRENT_COMMANDS
                && let Some(Ok(outcome)) = proposals.join_next().await
            {
                outcome?;
            }
            let store = self.store.clone();
            let proposal_deadline = self.proposal_deadline;
            proposals.spawn(async move { propose(&store, command, proposal_deadline).await.map(drop) });
        }

        while let Some(joined) = proposals.join_next().await {
            let outcome = joined.map_err(|error| Status::internal(error.to_string()))?;
            outcome?;
        }
        Ok(())
    }
}
