//! `GetAnnouncements` and `DrainGateway`: which gateways announce their anycast prefixes, and to which neighbours.
//!
//! A drained gateway withdraws its prefixes. A drain is normally a command of the cluster. But an operator must be able
//! to drain a gateway during an outage, so a controller takes the drain of its own gateway even without a quorum. That
//! local drain holds at once, and is proposed to the cluster later.
//!
//! | the gateway | the cluster | result |
//! | --- | --- | --- |
//! | any | takes the command | recorded in the replicated state |
//! | this one | is unavailable, or an earlier local drain waits | a local drain; the answer has `unconfirmed` |
//! | another | is unavailable | an error, which names the controller to ask |

use std::time::Duration;

use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use crate::agent_hop::has_one_address;
use crate::api::audit;
use crate::api::backend::require_format;
use crate::api::names::gateway_name;
use crate::api::proposal::propose;
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;
use crate::internal::model::{Command, Level};

/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(1);
/// Maximum wait for the cluster. Below the timeout of `dmux`, so that the operator learns of a local drain.
const MAX_WAIT: Duration = Duration::from_secs(4);
/// Maximum wait for the cluster and the disk together, for the same reason.
const MAX_WAIT_WITH_DISK: Duration = Duration::from_millis(4200);
/// Maximum wait for the replica after the cluster has recorded a drain of this gateway.
const REPLICA_WITHIN: Duration = Duration::from_secs(1);

impl DmuxService {
    /// The announcements of all gateways, or only of this one if `local`; ordered by gateway.
    pub(crate) async fn announcements(&self, local: bool) -> v1::Announcements {
        let mut all = v1::Announcements::default();
        if !local {
            let others = self.collect_from_other_gateways(PEER_DEADLINE, announcements_of).await;
            all.announcements.extend(others.answers.into_iter().flat_map(|answer| answer.announcements));
            all.silent = others.silent;
        }

        let mut own = self.announcement.to_message(self.config.gateway_id(), &self.wall);
        // Such a gateway, for example a cloud VM, is reached at its machine's address, and not by anycast.
        own.has_one_address = has_one_address(&self.current_config.borrow().site);
        all.announcements.push(own);
        all.announcements.sort_by_key(|announcement| announcement.gateway);
        all
    }

    /// Starts or ends the draining of a gateway.
    pub(crate) async fn set_draining(&self, request: v1::DrainGatewayRequest) -> Result<v1::DrainGatewayReply, Status> {
        let v1::DrainGatewayRequest { gateway: id, draining } = request;
        let deadline = Instant::now() + MAX_WAIT_WITH_DISK;
        // All controllers must run a release that has the command.
        require_format(&self.store, Level::V20).await?;
        let found = self.store.read(|r| {
            let gateway = r.gateway(GatewayId(id.try_into().ok()?))?.id;
            Some((gateway, r.is_gateway_drained(gateway)))
        });
        let Some((gateway, was_draining)) = found else {
            return Err(Status::not_found(format!("there is no gateway {id}; `dmux get gateways` lists all")));
        };

        // A dry run must not become a local drain.
        if gateway == self.config.gateway_id() && audit::dry_run().is_none() {
            return self.drain_own_gateway(draining, was_draining, deadline).await;
        }

        match self.propose_drain(self.drain_command(gateway, draining)).await {
            Ok(_) => Ok(v1::DrainGatewayReply { changed: was_draining != draining, ..Default::default() }),
            Err(status) if status.code() == Code::Unavailable => {
                let gateway = gateway_name(&self.store, gateway);
                let advice = format!("the controller of gateway {gateway} takes this command without a quorum");
                Err(Status::unavailable(format!("{}; {advice}", status.message())))
            }
            Err(status) => Err(status),
        }
    }

    /// Drains this gateway through the cluster if possible, and locally otherwise. `was_draining` is the replica's
    /// state.
    async fn drain_own_gateway(
        &self,
        draining: bool,
        was_draining: bool,
        deadline: Instant,
    ) -> Result<v1::DrainGatewayReply, Status> {
        let command = self.drain_command(self.config.gateway_id(), draining);
        let pending = self.local_drain.requested();
        let changed = pending.unwrap_or(was_draining) != draining;

        // A local request that still waits for the cluster is replaced instead, so that it cannot undo this one.
        if self.store.has_quorum() && pending.is_none() {
            match self.propose_drain(command.clone()).await {
                Ok(index) => {
                    // If this controller's disk hangs, the others commit the drain, but the replica here never applies
                    // it. A local drain then makes it take effect.
                    if !self.replica_applies_in_time(index, deadline).await {
                        self.local_drain.request(draining, Instant::now()).await;
                    }
                    return Ok(v1::DrainGatewayReply { changed, ..Default::default() });
                }
                Err(status) if status.code() == Code::Unavailable => {}
                Err(status) => return Err(status),
            }
        }

        audit::note_command(&self.store, &command);
        let is_stored = self.local_drain.request(draining, deadline).await;
        Ok(v1::DrainGatewayReply { changed, unconfirmed: true, not_stored: !is_stored })
    }

    fn drain_command(&self, gateway: GatewayId, draining: bool) -> Command {
        Command::DrainGateway { at: self.wall.unix_ms(), gateway, draining }
    }

    /// Returns the log index of the command.
    async fn propose_drain(&self, command: Command) -> Result<u64, Status> {
        let (index, _) = propose(&self.store, command, self.proposal_deadline().min(MAX_WAIT)).await?;
        Ok(index)
    }

    /// Whether this controller's replica applies a committed entry soon.
    async fn replica_applies_in_time(&self, index: u64, deadline: Instant) -> bool {
        let mut applied = self.store.changed();
        let deadline = deadline.min(Instant::now() + REPLICA_WITHIN);
        tokio::time::timeout_at(deadline, applied.wait_for(|applied| *applied >= index)).await.is_ok()
    }
}

async fn announcements_of(peer: PeerChannel) -> Result<Response<v1::Announcements>, Status> {
    DmuxClient::new(peer).get_announcements(GetRequest { local: true, ..Default::default() }).await
}
