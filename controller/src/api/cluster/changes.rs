//! `GetChanges`, behind `dmux get changes`. Each controller logs only the changes that were requested at it, so this
//! call merges the audit logs of all controllers.

use std::cmp::Reverse;
use std::time::Duration;

use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use tonic::{Response, Status};

use crate::api::audit_log::{LogEntry, MAX_CHANGES};
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;

/// Deadline for another controller's changes. One that misses it is named in the answer's field `silent`.
const PEER_DEADLINE: Duration = Duration::from_secs(1);

impl DmuxService {
    /// The changes that were requested at this controller and, unless `local`, at the others that answer; the latest
    /// first.
    pub(crate) async fn changes(&self, local: bool) -> v1::Changes {
        let gateway = self.config.gateway.id.into();
        let mut all = v1::Changes::default();
        for LogEntry { at_ms, by, call, what, refused } in self.audit_log.latest() {
            all.changes.push(v1::Change { at_ms, by, gateway, call, what, refused });
        }

        if !local {
            let others = self.collect_from_other_gateways(PEER_DEADLINE, changes_of).await;
            all.changes.extend(others.answers.into_iter().flat_map(|answer| answer.changes));
            all.silent = others.silent;
        }

        all.changes.sort_by_key(|change| Reverse(change.at_ms));
        all.changes.truncate(MAX_CHANGES);
        all
    }
}

async fn changes_of(peer: PeerChannel) -> Result<Response<v1::Changes>, Status> {
    DmuxClient::new(peer).get_changes(GetRequest { local: true, ..Default::default() }).await
}
