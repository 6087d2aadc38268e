//! The `Machines` service (proto/dmux/api/v1/machines.proto): operators make and withdraw tokens, list and remove
//! machines, and withdraw groups from them.
//!
//! A machine joins the network with a token, which is a secret together with the gateways' addresses and CAs. The
//! cluster stores only the invitation: the token's id, its expiry, and its grants, which say what the machine may be.
//!
//! An issuer is a gateway with CAs of its own, at which machines can join. `Level` is the format version of the
//! replicated state, which limits the commands that may be proposed.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::sync::Arc;

use dmux_api::v1::machines_server::Machines;
use dmux_api::v1::{self, GetRequest};
use tonic::{Request, Response, Status};

use super::{list, removal};
use crate::api::backend;
use crate::api::groups::messages::parse_group;
use crate::api::names::{GatewayNames, invitation_name};
use crate::api::proposal::propose;
use crate::api::routers::registry::fingerprint_of;
use crate::api::services::GroupsService;
use crate::api::status_memory::StatusMemory;
use crate::certificates::Operator;
use crate::internal::machines::TokenMaker;
use crate::internal::model::peering::{ClusterId, MAX_LISTENERS};
use crate::internal::model::{Command, Level, Model};
use crate::machines::{Grant, Grants, MachineChange, MachineInvitation, TOKEN_PREFIX};
use crate::peering::Token;
use crate::random::random_bytes;

/// Maximum validity of a token: 30 days.
const MAX_VALID_FOR_MS: u32 = 30 * 86_400_000;

/// The implementation of the `Machines` service.
pub(crate) struct MachinesService {
    /// Used only for its handles to the store and the other controllers.
    pub cluster: Arc<GroupsService>,
    /// Has the last report of this gateway's agent, the daemon that counts the traffic in the machines' tunnels.
    pub status_memory: Arc<StatusMemory>,
}

impl MachinesService {
    /// The sender of a request. Only the remote API authenticates its callers.
    fn maker<T>(&self, request: &Request<T>) -> TokenMaker {
        match request.extensions().get::<Operator>() {
            Some(operator) => TokenMaker::Operator { key: operator.fingerprint, name: operator.name.clone() },
            None => TokenMaker::Gateway(self.cluster.gateway),
        }
    }
}

/// The invitation that a request asks for.
fn requested_invitation(request: &v1::InviteMachineRequest, unix_ms: u64) -> Result<MachineInvitation, Status> {
    let mut grants = Grants::new();
    for text in &request.grants {
        grants.insert(text.parse().map_err(Status::invalid_argument)?);
    }
    if !(1..=MAX_VALID_FOR_MS).contains(&request.valid_for_ms) || request.uses == 0 {
        return Err(Status::invalid_argument("a token is valid for 30 days at most, and for one use at least"));
    }
    Ok(MachineInvitation { grants, expires_at: unix_ms + u64::from(request.valid_for_ms), uses_left: request.uses })
}

/// A token with a new secret, and with the addresses and CAs of all gateways.
fn new_token(model: &Model, invitation: &MachineInvitation) -> Result<Token, Status> {
    if model.issuers().next().is_none() {
        return Err(Status::failed_precondition(
            "no gateway issues certificates; run `dmux up` on each gateway's machine",
        ));
    }
    let Some(secret) = random_bytes() else {
        return Err(Status::unavailable("the operating system provides no random numbers"));
    };
    Ok(Token {
        // The same type serves for tokens between operators' clusters. Only those name a cluster.
        cluster: ClusterId(0),
        name: Grant::list(&invitation.grants),
        addresses: model.issuers().map(|(_, issuer)| issuer.host.clone()).collect(),
        authorities: model.issuers().map(|(_, issuer)| issuer.fingerprint).collect(),
        secret,
        expires_at: invitation.expires_at,
    })
}

/// The address from which this machine reaches the IPv6 internet.
fn own_ipv6_address() -> Option<IpAddr> {
    // Only a default route covers this address, and nothing is sent to it.
    const ANYWHERE: (Ipv6Addr, u16) = (Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 1), 9);
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(ANYWHERE).ok()?;

    match socket.local_addr().ok()?.ip() {
        IpAddr::V6(own) if !own.is_unicast_link_local() && !own.is_loopback() => Some(own.into()),
        _ => None,
    }
}

#[tonic::async_trait]
impl Machines for MachinesService {
    async fn invite_machine(
        &self,
        request: Request<v1::InviteMachineRequest>,
    ) -> Result<Response<v1::MachineInvitation>, Status> {
        let GroupsService { store, wall, proposal_deadline, .. } = &*self.cluster;
        let invitation = requested_invitation(request.get_ref(), wall.unix_ms())?;

        backend::catch_up_with_cluster(store, *proposal_deadline).await?;
        backend::require_format(store, Level::V23).await?;
        let mut token = store.read(|r| new_token(r, &invitation))?;
        // For machines without IPv4. It is the last address, so that machines try IPv4 first.
        let is_issuer = store.read(|r| r.issuers().any(|(gateway, _)| gateway == self.cluster.gateway));
        if is_issuer
            && token.addresses.len() < MAX_LISTENERS
            && let Some(own) = own_ipv6_address()
        {
            token.addresses.push(own.to_string());
        }
        let id = token.invitation();

        let records_makers = store.read(|r| r.level()) >= Level::V25;
        let maker = if records_makers { Some(self.maker(&request)) } else { None };
        let names = store.read(|r| GatewayNames::of(r));
        let mut answer = list::invitation_message(&id, &invitation, maker.as_ref(), &names);
        answer.token = token.text_after(TOKEN_PREFIX);

        let at = wall.unix_ms();
        let command = match maker {
            Some(maker) => Command::InviteMachine { at, id, invitation, maker: Box::new(maker) },
            None => MachineChange::Invite { id, invitation }.at(at),
        };
        propose(store, command, *proposal_deadline).await?;
        Ok(Response::new(answer))
    }

    async fn withdraw_invitation(
        &self,
        request: Request<v1::InvitationId>,
    ) -> Result<Response<v1::InvitationId>, Status> {
        let GroupsService { store, wall, proposal_deadline, .. } = &*self.cluster;
        let request = request.into_inner();

        backend::catch_up_with_cluster(store, *proposal_deadline).await?;
        let mut ids: Vec<_> = store.read(|r| r.machine_invitations().keys().copied().collect());
        ids.retain(|id| invitation_name(id) == request.id);
        if ids.is_empty() {
            return Err(Status::not_found("there is no such invitation; `dmux get invitations` lists all"));
        }

        // Operators see only the start of an id. If two begin alike, the one that is meant must not stay.
        for id in ids {
            propose(store, MachineChange::Withdraw { id }.at(wall.unix_ms()), *proposal_deadline).await?;
        }
        Ok(Response::new(request))
    }

    async fn get_machines(&self, request: Request<GetRequest>) -> Result<Response<v1::MachineList>, Status> {
        let GroupsService { store, wall, proposal_deadline, .. } = &*self.cluster;
        let request = request.into_inner();
        if request.up_to_date {
            backend::catch_up_with_cluster(store, *proposal_deadline).await?;
        }

        let tunnels = match &*self.status_memory.agent_report.lock() {
            Some((_, report)) => report.tunnels.clone(),
            None => Vec::new(),
        };
        let mut list = store.read(|r| list::own_list(r, self.cluster.gateway, &tunnels, wall.unix_ms()));
        if !request.local && !list.machines.is_empty() {
            list::add_other_gateways(&self.cluster, &mut list).await;
        }
        Ok(Response::new(list))
    }

    async fn remove_machine(
        &self,
        request: Request<v1::RemoveMachineRequest>,
    ) -> Result<Response<v1::RemoveMachineReply>, Status> {
        let key = fingerprint_of(&request.get_ref().fingerprint)?;
        removal::remove(&self.cluster, key).await.map(Response::new)
    }

    async fn withdraw_group(
        &self,
        request: Request<v1::WithdrawGroupRequest>,
    ) -> Result<Response<v1::WithdrawGroupReply>, Status> {
        let key = fingerprint_of(&request.get_ref().fingerprint)?;
        let group = parse_group(&request.get_ref().group)?;
        removal::withdraw_group(&self.cluster, key, group).await.map(Response::new)
    }
}
