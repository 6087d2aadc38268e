//! The members of anycast groups, which are their servers, for operators: `StreamMembers`, `ListMembers`,
//! `DrainMember`, `CloseFlows` and `SetMemberWeight` of the `Groups` service.
//!
//! A member is known only to the gateway at which it has joined, in the controller's central task (the actor), so lists
//! and `CloseFlows` go to all controllers. An operator's drain and weight are in the replicated state, and so hold
//! wherever the member joins.
//!
//! A drained member keeps its flows and gets no new ones; `CloseFlows` then ends the old ones. A `direct` member
//! answers its clients itself (direct server return).
//!
//! "Silent" has two meanings in the messages. A silent member is a last resort, because it has missed its renewals,
//! fails its checks or is drained. The field `silent` of a list has a sentence for each part that is missing.

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::{self, GetRequest};
use dmux_p4rt::client::{Session, SessionError};
use dmux_wire::GatewayId;
use thiserror::Error;
use tonic::{Code, Status};

use super::messages::{parse_group, parse_member, parse_weight};
use crate::actor::groups::membership::Membership;
use crate::api::names::{GatewayNames, gateway_name};
use crate::api::other_controllers::CallError;
use crate::api::proposal::propose;
use crate::api::services::GroupsService;
use crate::api::site::switches::no_packet_counts;
use crate::api::{audit, backend, parts};
use crate::calls::PeerChannel;
use crate::internal::Ipv6View;
use crate::internal::model::{Command, GroupAddress, Level, MemberSettings};
use crate::internal::statistics::ListedMember;
use crate::switch::io;

/// Deadline for reading the packet counts of this gateway's switch.
pub(crate) const READ_WITHIN: Duration = Duration::from_secs(3);
/// The same while another controller waits for the answer.
const READ_FOR_PEER_WITHIN: Duration = Duration::from_secs(2);
/// Deadline for another controller's members.
const PEER_DEADLINE: Duration = Duration::from_secs(3);

/// The reason why the packet counts of this gateway's switch are missing.
#[derive(Debug, Error)]
enum NoCounters {
    #[error("it is not connected")]
    Disconnected,
    #[error("it does not answer")]
    Timeout,
    #[error(transparent)]
    Read(#[from] SessionError),
}

impl GroupsService {
    /// The members at this gateway, of `only` one group or of all. Also returns a sentence for the field `silent` if
    /// their packet counts cannot be read `within` this time.
    pub(crate) async fn own_members(
        &self,
        only: Option<GroupAddress>,
        within: Duration,
    ) -> Result<(impl Iterator<Item = v1::Member> + Send + 'static, Vec<String>), Status> {
        let session = self.session.borrow().clone();
        let switch_down = session.is_none() || self.snapshot.borrow().silent_since.is_some();
        let mut silent = Vec::new();
        let counters = read_counters(session, within).await.unwrap_or_else(|why| {
            silent.push(no_packet_counts(&gateway_name(&self.store, self.gateway), why));
            io::MemberCounters::default()
        });

        let members = self.ask_actor_about_members(Membership::ListMembers).await?;
        let names = self.ask_actor_about_members(Membership::Names).await?;

        // The messages are made on demand, because there may be very many.
        let gateway = self.gateway.0.into();
        let store = self.store.clone();
        let members = members.into_iter().filter(move |listed| only.is_none_or(|only| only == listed.group));
        let members = members.map(move |ListedMember { group, member, status, flows }| {
            // `end` is the address and port by which the switch knows the member.
            let counted = counters.of(group, status.share.end(group, member));
            v1::Member {
                group: store.read(|r| Ipv6View(r).revealed(group)),
                member: member.to_string(),
                weight: status.share.weight.into(),
                backup: status.share.backup,
                direct: status.share.direct,
                silent: status.share.silent,
                packets: counted.map(|counted| counted.packets),
                bytes: counted.map(|counted| counted.bytes),
                gateway,
                state: status.state.to_string(),
                drained: status.is_drained,
                closed: status.is_closed,
                name: names.get(&(group, member)).cloned().unwrap_or_default(),
                group_name: store.read(|r| r.group(group).map(|group| group.name.clone())).unwrap_or_default(),
                switch_down,
                flows: flows.map(|(flows, _)| flows.running),
                new_flows: flows.map(|(_, rate)| rate),
            }
        });
        Ok((members, silent))
    }

    /// The members at all gateways, ordered by group; or those at this gateway if the request has `local`.
    pub(crate) async fn all_members(&self, request: v1::ListMembersRequest) -> Result<v1::MemberList, Status> {
        let only = if request.group.is_empty() { None } else { Some(parse_group(&request.group)?) };
        let within = if request.local { READ_FOR_PEER_WITHIN } else { READ_WITHIN };
        let own = async {
            let (members, silent) = self.own_members(only, within).await?;
            Ok::<_, Status>(v1::MemberList { members: members.collect(), silent, missing: Vec::new() })
        };
        if request.local {
            return own.await;
        }

        let request = v1::ListMembersRequest { local: true, ..request };
        let others =
            self.call_other_gateways(PEER_DEADLINE, |gateway, peer| members_of(gateway, peer, request.clone()));
        let (own, others) = tokio::join!(own, others);

        let mut all = own?;
        let names = self.store.read(|r| GatewayNames::of(r));
        for (gateway, answer) in others {
            match answer {
                Ok(theirs) => {
                    all.members.extend(theirs.members);
                    all.silent.extend(theirs.silent);
                }
                Err(why) => {
                    all.silent.push(format!("the members at gateway {} are missing: {why}", names.name(gateway)));
                    all.missing.push(gateway.0.into());
                }
            }
        }

        all.silent.sort_unstable();
        // By the addresses' values, because their texts would put 10 before 9.
        all.members.sort_by_cached_key(|listed| {
            let address = |text: &str| text.parse::<SocketAddrV4>().ok();
            (listed.group.parse::<GroupAddress>().ok(), address(&listed.member), listed.gateway)
        });
        Ok(all)
    }

    /// Starts or ends the draining of a member. Returns whether that is a change.
    pub(crate) async fn set_member_draining(&self, request: v1::DrainMemberRequest) -> Result<bool, Status> {
        let group = parse_group(&request.group)?;
        let member = parse_member(&request.member)?;
        let draining = request.draining;
        let command = Command::DrainMember { at: self.wall.unix_ms(), group, member, draining };
        let before = self.change_member(group, member, command).await?;
        Ok(before.draining != draining)
    }

    /// Ends the flows of a drained member.
    pub(crate) async fn close_member_flows(
        &self,
        request: v1::CloseFlowsRequest,
    ) -> Result<v1::CloseFlowsReply, Status> {
        let group = parse_group(&request.group)?;
        let member = parse_member(&request.member)?;
        audit::note_change(&format!("member {member} of {group}: flows closed"));

        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        let settings = self.store.read(|r| r.member_settings(group).get(&member).copied().unwrap_or_default());
        if !settings.draining {
            return Err(Status::failed_precondition(format!("{member} is not drained in {group}; drain it first")));
        }
        self.ask_actor_about_members(|reply| Membership::CloseFlows { group, member, reply }).await?;
        if request.local {
            return Ok(v1::CloseFlowsReply::default());
        }

        let request = v1::CloseFlowsRequest { local: true, ..request };
        let answers = self.call_other_gateways(PEER_DEADLINE, |_, peer| close_flows_at(peer, request.clone())).await;
        let names = self.store.read(|r| GatewayNames::of(r));
        let mut silent = Vec::new();
        for (gateway, answer) in answers {
            if let Err(why) = answer {
                silent.push(format!("flows at gateway {} may continue: {why}", names.name(gateway)));
            }
        }
        Ok(v1::CloseFlowsReply { silent })
    }

    /// Sets a member's weight. Returns whether that is a change.
    pub(crate) async fn change_weight(&self, request: v1::SetMemberWeightRequest) -> Result<bool, Status> {
        let group = parse_group(&request.group)?;
        let member = parse_member(&request.member)?;
        let weight = match parse_weight(request.weight)? {
            // The member gets back the weight with which it joins.
            0 => None,
            weight => Some(weight),
        };

        let command = Command::SetMemberWeight { at: self.wall.unix_ms(), group, member, weight };
        let before = self.change_member(group, member, command).await?;
        Ok(before.weight != weight)
    }

    /// Proposes a change of a member's settings. Returns those before.
    async fn change_member(
        &self,
        group: GroupAddress,
        member: SocketAddrV4,
        command: Command,
    ) -> Result<MemberSettings, Status> {
        backend::require_format(&self.store, Level::V20).await?;
        let before = self.store.read(|r| r.member_settings(group).get(&member).copied().unwrap_or_default());
        propose(&self.store, command, self.proposal_deadline).await?;
        Ok(before)
    }
}

/// The members at another gateway.
async fn members_of(
    gateway: GatewayId,
    peer: PeerChannel,
    request: v1::ListMembersRequest,
) -> Result<v1::MemberList, CallError> {
    let only = request.group.clone();
    let mut client = GroupsClient::new(peer);
    let answer = match client.list_members(request).await {
        // A controller of an earlier release. Its list has all groups, and does not name its gateway.
        Err(status) if status.code() == Code::Unimplemented => client.stream_members(GetRequest::default()).await,
        answer => answer,
    };

    let mut parts = answer?.into_inner();
    let mut all = v1::MemberList::default();
    while let Some(part) = parts.message().await? {
        for listed in part.members {
            let is_wanted = only.is_empty() || listed.group.parse::<GroupAddress>().ok() == only.parse().ok();
            if is_wanted {
                all.members.push(v1::Member { gateway: gateway.0.into(), ..listed });
            }
        }
        all.silent.extend(part.silent);
    }
    Ok(all)
}

async fn close_flows_at(peer: PeerChannel, request: v1::CloseFlowsRequest) -> Result<(), CallError> {
    GroupsClient::new(peer).close_flows(request).await.map(drop).map_err(CallError::of_recent_call)
}

async fn read_counters(session: Option<Session>, within: Duration) -> Result<io::MemberCounters, NoCounters> {
    let session = session.ok_or(NoCounters::Disconnected)?;
    match tokio::time::timeout(within, io::member_counters(&session)).await {
        Ok(counters) => Ok(counters?),
        Err(_) => Err(NoCounters::Timeout),
    }
}

/// Splits a list into the messages of a stream. The last message has the fields about the gateways that are missing.
pub(crate) fn to_parts(
    members: impl Iterator<Item = v1::Member>,
    silent: Vec<String>,
    missing: Vec<u32>,
) -> impl Iterator<Item = v1::MemberList> {
    let members = parts::split_list(members, |members| v1::MemberList { members, ..Default::default() });
    members.chain([v1::MemberList { members: Vec::new(), silent, missing }])
}
