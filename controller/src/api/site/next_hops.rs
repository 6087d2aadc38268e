//! `GetNextHops`: the next hops of a site, and whether they answer.

use std::time::Duration;

use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use tonic::Status;

use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::services::DmuxService;

/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(1);

impl DmuxService {
    /// The next hops of all gateways, by gateway and name. Those of controllers that do not answer are missing.
    pub(crate) async fn next_hops(&self, local: bool) -> Result<v1::NextHops, Status> {
        let own = backend::actor(&self.inputs, Input::NextHops);
        if local {
            return Ok(v1::NextHops { next_hops: own.await?, silent: Vec::new() });
        }
        let request = GetRequest { local: true, ..Default::default() };
        let others = self
            .peer_answers(PEER_DEADLINE, move |peer| async move { DmuxClient::new(peer).get_next_hops(request).await });
        let (own, (others, silent)) = tokio::join!(own, others);
        let mut next_hops: Vec<_> = others.into_iter().flat_map(|answer| answer.next_hops).chain(own?).collect();
        next_hops.sort_by(|a, b| (a.gateway, &a.name).cmp(&(b.gateway, &b.name)));
        Ok(v1::NextHops { next_hops, silent })
    }
}
