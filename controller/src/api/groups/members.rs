//! Members of anycast groups in the operator API: `StreamMembers`, `ListMembers`, `DrainMember`, `CloseFlows`,
//! `SetMemberWeight`.

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::messages::{group, member};
use crate::actor::groups::membership::Membership;
use crate::api::cluster::gateways::ANSWER_WITHIN;
use crate::api::names::{GatewayNames, gateway_name};
use crate::api::proposal::propose;
use crate::api::services::GroupsService;
use crate::api::site::switches::no_packet_counts;
use crate::api::{audit, backend, parts};
use crate::calls::PeerChannel;
use crate::internal::Ipv6View;
use crate::internal::statistics::ListedMember;
use crate::model::{Command, GroupAddress, Level, MemberSettings};
use crate::switch::io;

/// Deadline for reading the packet counts of this gateway's switch.
pub(crate) const READ_WITHIN: Duration = Duration::from_secs(3);
/// The same while another controller waits for the answer.
const READ_FOR_PEER_WITHIN: Duration = Duration::from_secs(2);
/// Deadline for another controller's members.
const PEER_DEADLINE: Duration = Duration::from_secs(3);

impl GroupsService {
    /// The members at this gateway, of one group or of all. Also returns a message if packet counts are missing.
    pub(crate) async fn own_members(
        &self,
        only: Option<GroupAddress>,
        within: Duration,
    ) -> Result<(impl Iterator<Item = v1::Member> + Send + 'static, Vec<String>), Status> {
        let session = self.session.borrow().clone();
        let switch_down = session.is_none() || self.snapshot.borrow().silent_since.is_some();
        let counted = match session {
            Some(session) => match tokio::time::timeout(within, io::member_counters(&session)).await {
                Ok(counted) => counted.map_err(|e| e.to_string()),
                Err(_) => Err("it does not answer".to_owned()),
            },
            None => Err("it is not connected".to_owned()),
        };
        let silent = counted.as_ref().err().map(|why| no_packet_counts(&gateway_name(&self.store, self.gateway), why));
        let (counted, gateway) = (counted.unwrap_or_default(), self.gateway.0.into());
        let members = self.request_members(Membership::ListMembers).await?;
        let names = self.request_members(Membership::Names).await?;
        let store = self.store.clone();
        let members = members.into_iter().filter(move |listed| only.is_none_or(|only| only == listed.group));
        let members = members.map(move |ListedMember { group, member, status, flows }| {
            let counted = counted.of(group, status.share.end(group, member));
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
        Ok((members, Vec::from_iter(silent)))
    }

    /// The members at all gateways, ordered by group.
    pub(crate) async fn all_members(&self, request: v1::ListMembersRequest) -> Result<v1::MemberList, Status> {
        let only = if request.group.is_empty() { None } else { Some(group(&request.group)?) };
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
        all.members.sort_by_cached_key(|listed| {
            let address = |text: &str| text.parse::<SocketAddrV4>().ok();
            (listed.group.parse::<GroupAddress>().ok(), address(&listed.member), listed.gateway)
        });
        Ok(all)
    }

    /// Calls the controllers of all other gateways at once. Returns their answers, ordered by gateway.
    pub(crate) async fn call_other_gateways<T, F>(
        &self,
        deadline: Duration,
        call: impl Fn(GatewayId, PeerChannel) -> F,
    ) -> Vec<(GatewayId, Result<T, String>)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let others: Vec<_> = self.store.read(|r| {
            let others = r.gateways().filter(|gateway| gateway.id != self.gateway);
            others.map(|gateway| (gateway.id, gateway.node)).collect()
        });
        let answering = self.store.reachable_members(ANSWER_WITHIN).await;
        // Bounded by MAX_GATEWAYS, each with a deadline.
        let mut calls = JoinSet::new();
        for (gateway, node) in others {
            let call = answering.contains(&node).then(|| call(gateway, PeerChannel::at(&self.store, node, deadline)));
            calls.spawn(async move {
                match call {
                    Some(call) => (gateway, call.await),
                    None => (gateway, Err("its controller does not answer".to_owned())),
                }
            });
        }
        let mut answers = calls.join_all().await;
        answers.sort_unstable_by_key(|(gateway, _)| *gateway);
        answers
    }

    /// Starts or ends the draining of a member. Returns whether that is a change.
    pub(crate) async fn set_member_draining(&self, request: v1::DrainMemberRequest) -> Result<bool, Status> {
        let v1::DrainMemberRequest { group: of, member: host, draining } = request;
        let (group, member) = (group(&of)?, member(&host)?);
        let command = Command::DrainMember { at: self.wall.unix_ms(), group, member, draining };
        let before = self.change_member(group, member, command).await?;
        Ok(before.draining != draining)
    }

    /// Ends the flows of a drained member.
    pub(crate) async fn close_member_flows(
        &self,
        request: v1::CloseFlowsRequest,
    ) -> Result<v1::CloseFlowsReply, Status> {
        let group = group(&request.group)?;
        let member = member(&request.member)?;
        audit::describe_change(&format!("member {member} of {group}: flows closed"));
        backend::up_to_date(&self.store, self.within).await?;
        if !self.store.read(|r| r.member_settings(group).get(&member).is_some_and(|settings| settings.draining)) {
            return Err(Status::failed_precondition(format!("{member} is not drained in {group}; drain it first")));
        }
        self.request_members(|reply| Membership::CloseFlows { group, member, reply }).await?;
        if request.local {
            return Ok(v1::CloseFlowsReply::default());
        }
        let request = v1::CloseFlowsRequest { local: true, ..request };
        let close = |_, peer| {
            let request = request.clone();
            async move { GroupsClient::new(peer).close_flows(request).await.map_err(|status| peer_error(&status)) }
        };
        let answers = self.call_other_gateways(PEER_DEADLINE, close).await.into_iter();
        let names = self.store.read(|r| GatewayNames::of(r));
        let failure = |(gateway, answer): (_, Result<_, String>)| {
            answer.err().map(|why| format!("flows at gateway {} may continue: {why}", names.name(gateway)))
        };
        Ok(v1::CloseFlowsReply { silent: answers.filter_map(failure).collect() })
    }

    /// Sets a member's weight. Returns whether that is a change.
    pub(crate) async fn change_weight(&self, request: v1::SetMemberWeightRequest) -> Result<bool, Status> {
        let v1::SetMemberWeightRequest { group: of, member: host, weight } = request;
        let (group, member) = (group(&of)?, member(&host)?);
        let weight = u16::try_from(weight)
            .map_err(|_| Status::invalid_argument(format!("a weight of {weight} is more than {}", u16::MAX)))?;
        let weight = Some(weight).filter(|weight| *weight > 0);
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
        propose(&self.store, command, self.within).await?;
        Ok(before)
    }
}

/// The reason why another gateway's controller has failed a call.
pub(crate) fn peer_error(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => "its controller runs an earlier release".to_owned(),
        _ => status.message().to_owned(),
    }
}

/// The members at another gateway.
async fn members_of(
    gateway: GatewayId,
    peer: PeerChannel,
    request: v1::ListMembersRequest,
) -> Result<v1::MemberList, String> {
    let only = request.group.clone();
    let mut client = GroupsClient::new(peer);
    let answer = match client.list_members(request).await {
        // A controller of an earlier release.
        Err(status) if status.code() == Code::Unimplemented => client.stream_members(GetRequest::default()).await,
        answer => answer,
    };
    let mut parts = answer.map_err(|status| status.message().to_owned())?.into_inner();
    let mut all = v1::MemberList::default();
    while let Some(part) = parts.message().await.map_err(|status| status.message().to_owned())? {
        all.members.extend(
            part.members
                .into_iter()
                .filter(|listed| only.is_empty() || listed.group.parse::<GroupAddress>().ok() == only.parse().ok()),
        );
        all.silent.extend(part.silent);
    }
    for listed in &mut all.members {
        listed.gateway = gateway.0.into();
    }
    Ok(all)
}

/// Splits a list into the messages of a stream.
pub(crate) fn to_parts(
    members: impl Iterator<Item = v1::Member>,
    silent: Vec<String>,
    missing: Vec<u32>,
) -> impl Iterator<Item = v1::MemberList> {
    let members = parts::split_list(members, |members| v1::MemberList { members, ..Default::default() });
    members.chain([v1::MemberList { members: Vec::new(), silent, missing }])
}
