//! Membership through a controller's API, for a server without a certificate of its own.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::{JoinRequest, MemberName};
use dmux_cli::api_client::{Connection, status_error};
use dmux_host_member::daemon::{Gateway, JoinError, Lease, Server, Share};
use dmux_wire::failed_checks::FailedChecks;
use tonic::Code;

/// The gateway of the controller at `--api`.
pub(super) struct ApiGateway {
    client: GroupsClient<Connection>,
    server: Arc<Server>,
}

impl ApiGateway {
    pub(super) fn new(client: GroupsClient<Connection>, server: Arc<Server>) -> Self {
        Self { client, server }
    }

    fn name(&self) -> MemberName {
        MemberName { group: self.server.group_name.clone(), member: self.server.config.member.to_string() }
    }
}

impl Gateway for ApiGateway {
    fn registration(&self) -> Option<SocketAddrV4> {
        None
    }

    async fn join(&mut self, Share { backup, draining, stopping }: Share) -> Result<Lease, JoinError> {
        let MemberName { group, member } = self.name();
        let request = JoinRequest {
            group,
            member,
            weight: self.server.config.weight.into(),
            // For controllers of earlier releases, a draining server is a backup.
            backup: backup || draining,
            draining,
            check: self.server.gateway_check.clone(),
            stopping,
            close_on_failure: self.server.close_on_failure,
            ..JoinRequest::default()
        };

        let joined = self.client.join(request).await.map_err(join_error)?.into_inner();
        Ok(Lease {
            ipv6_failure: None,
            duration: Duration::from_millis(joined.lease_ms.into()),
            failed_checks: FailedChecks::from_fields(joined.failed_checks_from, joined.checks_refused),
        })
    }

    async fn leave(&mut self) -> Result<(), JoinError> {
        self.client.leave(self.name()).await.map(drop).map_err(join_error)
    }
}

fn join_error(status: tonic::Status) -> JoinError {
    let is_transient = matches!(status.code(), Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded);
    let why = status_error(status).to_string();
    if is_transient { JoinError::Transient(why) } else { JoinError::Refused(why) }
}
