//! `GetNextHops`, behind `dmux get next-hops`: the upstream routers to which each switch sends, and whether they
//! answer.
//!
//! Each controller knows only its own gateway's next hops, in its central task (the actor). So this call merges the
//! lists of all controllers.

use std::time::Duration;

use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use tonic::{Response, Status};

use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;

/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(1);

impl DmuxService {
    /// The next hops of all gateways, or only of this one if `local`; ordered by gateway and name. Gateways whose
    /// controllers do not answer are named in the field `silent`.
    pub(crate) async fn next_hops(&self, local: bool) -> Result<v1::NextHops, Status> {
        let own = backend::ask_actor(&self.inputs, Input::NextHops);
        if local {
            return Ok(v1::NextHops { next_hops: own.await?, silent: Vec::new() });
        }

        let (own, others) = tokio::join!(own, self.collect_from_other_gateways(PEER_DEADLINE, next_hops_of));
        let mut next_hops: Vec<_> = others.answers.into_iter().flat_map(|answer| answer.next_hops).collect();
        next_hops.extend(own?);
        next_hops.sort_by(|a, b| (a.gateway, &a.name).cmp(&(b.gateway, &b.name)));
        Ok(v1::NextHops { next_hops, silent: others.silent })
    }
}

async fn next_hops_of(peer: PeerChannel) -> Result<Response<v1::NextHops>, Status> {
    DmuxClient::new(peer).get_next_hops(GetRequest { local: true, ..Default::default() }).await
}
