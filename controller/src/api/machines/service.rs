//! The `Machines` service (proto/dmux/api/v1/machines.proto).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::machines_client::MachinesClient;
use dmux_api::v1::machines_server::Machines;
use dmux_api::v1::{self, GetRequest};
use dmux_controller_core::model::peering::ClusterId;
use tonic::{Request, Response, Status};

use crate::api::backend;
use crate::api::names::GatewayNames;
use crate::api::proposal::propose;
use crate::api::services::GroupsService;
use crate::api::status_memory::StatusMemory;
use crate::machines::{Grant, Grants, MachineChange, MachineInvitation, TOKEN_PREFIX};
use crate::model::{Fingerprint, Level, Model};
use crate::peering::Token;
use crate::random::random_bytes;

const MAX_VALID_FOR_MS: u32 = 30 * 86_400_000;
const PEER_DEADLINE: Duration = Duration::from_secs(2);

pub(crate) struct MachinesService {
    pub cluster: Arc<GroupsService>,
    pub status: Arc<StatusMemory>,
}

fn invitation_message((id, invitation): (&Fingerprint, &MachineInvitation)) -> v1::MachineInvitation {
    v1::MachineInvitation {
        id: format!("{:.8}", id.to_string()),
        grants: invitation.grants.iter().map(Grant::to_string).collect(),
        expires_at_ms: invitation.expires_at,
        uses_left: invitation.uses_left,
        token: String::new(),
    }
}

impl MachinesService {
    /// The list with the counts of this site.
    fn own_list(&self, model: &Model) -> v1::MachineList {
        let report = self.status.agent.lock();
        let tunnels: BTreeMap<_, _> =
            report.iter().flat_map(|(_, report)| &report.tunnels).map(|tunnel| (tunnel.machine, tunnel)).collect();
        let machines = model.machines().iter().map(|(key, machine)| {
            let tunnel = tunnels.get(&machine.address());
            v1::Machine {
                name: machine.name.clone(),
                address: machine.address().to_string(),
                grants: machine.grants.iter().map(Grant::to_string).collect(),
                fingerprint: key.to_string(),
                revoked: model.revoked(&[*key]).is_some(),
                source: tunnel.and_then(|tunnel| Some(tunnel.source?.to_string())).unwrap_or_default(),
                sent_bytes: tunnel.map_or(0, |tunnel| tunnel.sent),
                received_bytes: tunnel.map_or(0, |tunnel| tunnel.received),
            }
        });
        let usable = model
            .machine_invitations()
            .iter()
            .filter(|(_, known)| known.uses_left > 0 && known.expires_at > self.cluster.wall.unix_ms());
        v1::MachineList {
            machines: machines.collect(),
            invitations: usable.map(invitation_message).collect(),
            public_group_address: model.public_group_address().to_string(),
            silent: Vec::new(),
        }
    }
}

#[tonic::async_trait]
impl Machines for MachinesService {
    async fn invite_machine(
        &self,
        request: Request<v1::InviteMachineRequest>,
    ) -> Result<Response<v1::MachineInvitation>, Status> {
        let GroupsService { store, wall, within, .. } = &*self.cluster;
        let v1::InviteMachineRequest { grants, valid_for_ms, uses } = request.into_inner();
        let grants: Grants = grants
            .iter()
            .map(|grant| grant.parse())
            .collect::<Result<_, String>>()
            .map_err(Status::invalid_argument)?;
        if !(1..=MAX_VALID_FOR_MS).contains(&valid_for_ms) || uses == 0 {
            return Err(Status::invalid_argument("a token is valid for 30 days at most, and for one use at least"));
        }

        backend::up_to_date(store, *within).await?;
        backend::require_format(store, Level::V23).await?;
        let (addresses, authorities): (Vec<_>, _) =
            store.read(|r| r.issuers().map(|(_, issuer)| (issuer.host.clone(), issuer.fingerprint)).unzip());
        if addresses.is_empty() {
            return Err(Status::failed_precondition(
                "no site issues certificates; run `dmux up` on each gateway's machine",
            ));
        }

        let secret =
            random_bytes().ok_or_else(|| Status::unavailable("the operating system provides no random numbers"))?;
        let expires_at = wall.unix_ms() + u64::from(valid_for_ms);
        let token =
            Token { cluster: ClusterId(0), name: Grant::list(&grants), addresses, authorities, secret, expires_at };
        let (id, invitation) = (token.invitation(), MachineInvitation { grants, expires_at, uses_left: uses });
        let answer =
            v1::MachineInvitation { token: token.text_after(TOKEN_PREFIX), ..invitation_message((&id, &invitation)) };
        propose(store, MachineChange::Invite { id, invitation }.at(wall.unix_ms()), *within).await?;
        Ok(Response::new(answer))
    }

    async fn withdraw_invitation(
        &self,
        request: Request<v1::InvitationId>,
    ) -> Result<Response<v1::InvitationId>, Status> {
        let GroupsService { store, wall, within, .. } = &*self.cluster;
        backend::up_to_date(store, *within).await?;
        let found = store.read(|r| {
            r.machine_invitations()
                .iter()
                .find(|known| invitation_message(*known).id == request.get_ref().id)
                .map(|(id, _)| *id)
        });
        let id =
            found.ok_or_else(|| Status::not_found("there is no such invitation; `dmux get invitations` lists all"))?;
        propose(store, MachineChange::Withdraw { id }.at(wall.unix_ms()), *within).await?;
        Ok(Response::new(request.into_inner()))
    }

    async fn get_machines(&self, request: Request<GetRequest>) -> Result<Response<v1::MachineList>, Status> {
        let (mut list, names) = self.cluster.store.read(|r| (self.own_list(r), GatewayNames::of(r)));
        list.machines.sort_by(|a, b| a.name.cmp(&b.name));
        if request.get_ref().local || list.machines.is_empty() {
            return Ok(Response::new(list));
        }

        let ask = |_, peer| async {
            let answer =
                MachinesClient::new(peer).get_machines(GetRequest { local: true, ..GetRequest::default() }).await;
            answer.map(|list| list.into_inner().machines).map_err(|status| status.message().to_owned())
        };
        for (gateway, answer) in self.cluster.call_other_gateways(PEER_DEADLINE, ask).await {
            list.silent.extend(
                answer
                    .as_ref()
                    .err()
                    .map(|why| format!("the traffic at gateway {} is missing: {why}", names.name(gateway))),
            );
            for theirs in answer.unwrap_or_default() {
                let Ok(at) = list.machines.binary_search_by(|known| known.name.cmp(&theirs.name)) else { continue };
                let known = &mut list.machines[at];
                known.sent_bytes = known.sent_bytes.saturating_add(theirs.sent_bytes);
                known.received_bytes = known.received_bytes.saturating_add(theirs.received_bytes);
                if known.source.is_empty() {
                    known.source = theirs.source;
                }
            }
        }
        Ok(Response::new(list))
    }
}
