//! The `Groups` service (proto/dmux/api/v1/groups.proto). An anycast group is a load-balanced address and port, and a
//! member is one of its servers.
//!
//! This file only dispatches the calls:
//!
//! | module | calls |
//! | --- | --- |
//! | `group_changes`, `group_list` | groups and their scopes |
//! | `prefixes` | the anycast prefixes in which the groups' addresses lie |
//! | `joins` | the calls of servers and clients: join, leave, discover |
//! | `members` | operators' lists and changes of members |
//! | `flow_list`, `flows` | the running flows; the explanation of one |

use dmux_api::v1::groups_server::Groups;
use dmux_api::v1::{self, GetRequest};
use tonic::{Request, Response, Status};

use super::members::{READ_WITHIN, to_parts};
use crate::api::parts::{self, Parts};
use crate::api::services::GroupsService;

#[tonic::async_trait]
impl Groups for GroupsService {
    async fn put_group(&self, request: Request<v1::Group>) -> Result<Response<v1::PutGroupReply>, Status> {
        self.create_or_change_group(request.into_inner()).await?;
        Ok(Response::new(v1::PutGroupReply {}))
    }

    async fn delete_group(&self, request: Request<v1::GroupName>) -> Result<Response<v1::DeleteGroupReply>, Status> {
        self.remove_group(request.into_inner()).await?;
        Ok(Response::new(v1::DeleteGroupReply {}))
    }

    type StreamGroupsStream = Parts<v1::GroupList>;

    async fn stream_groups(&self, request: Request<GetRequest>) -> Result<Response<Parts<v1::GroupList>>, Status> {
        let groups = self.list_groups(request.into_inner()).await?;
        Ok(parts::stream(parts::split_list(groups, |groups| v1::GroupList { groups })))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        Ok(Response::new(self.join_group(request.into_inner()).await?))
    }

    async fn leave(&self, request: Request<v1::MemberName>) -> Result<Response<v1::LeaveReply>, Status> {
        self.leave_group(request.into_inner()).await?;
        Ok(Response::new(v1::LeaveReply {}))
    }

    async fn put_scope(&self, request: Request<v1::GroupScope>) -> Result<Response<v1::PutScopeReply>, Status> {
        self.set_scope(request.into_inner()).await?;
        Ok(Response::new(v1::PutScopeReply {}))
    }

    async fn delete_scope(&self, request: Request<v1::GroupScope>) -> Result<Response<v1::DeleteScopeReply>, Status> {
        self.remove_scope(request.into_inner()).await?;
        Ok(Response::new(v1::DeleteScopeReply {}))
    }

    async fn put_prefix(&self, request: Request<v1::AnycastPrefix>) -> Result<Response<v1::PutPrefixReply>, Status> {
        self.create_or_change_prefix(request.into_inner()).await?;
        Ok(Response::new(v1::PutPrefixReply {}))
    }

    async fn delete_prefix(
        &self,
        request: Request<v1::AnycastPrefix>,
    ) -> Result<Response<v1::DeletePrefixReply>, Status> {
        self.remove_prefix(request.into_inner()).await?;
        Ok(Response::new(v1::DeletePrefixReply {}))
    }

    async fn get_prefixes(&self, _: Request<GetRequest>) -> Result<Response<v1::AnycastPrefixes>, Status> {
        Ok(Response::new(self.list_prefixes()))
    }

    type StreamMembersStream = Parts<v1::MemberList>;

    async fn stream_members(&self, _: Request<GetRequest>) -> Result<Response<Parts<v1::MemberList>>, Status> {
        let (members, silent) = self.own_members(None, READ_WITHIN).await?;
        Ok(parts::stream(to_parts(members, silent, Vec::new())))
    }

    type ListMembersStream = Parts<v1::MemberList>;

    async fn list_members(
        &self,
        request: Request<v1::ListMembersRequest>,
    ) -> Result<Response<Parts<v1::MemberList>>, Status> {
        let v1::MemberList { members, silent, missing } = self.all_members(request.into_inner()).await?;
        Ok(parts::stream(to_parts(members.into_iter(), silent, missing)))
    }

    async fn list_flows(&self, request: Request<v1::ListFlowsRequest>) -> Result<Response<v1::FlowList>, Status> {
        Ok(Response::new(self.all_flows(request.into_inner()).await?))
    }

    async fn drain_member(
        &self,
        request: Request<v1::DrainMemberRequest>,
    ) -> Result<Response<v1::DrainMemberReply>, Status> {
        let changed = self.set_member_draining(request.into_inner()).await?;
        Ok(Response::new(v1::DrainMemberReply { changed }))
    }

    async fn close_flows(
        &self,
        request: Request<v1::CloseFlowsRequest>,
    ) -> Result<Response<v1::CloseFlowsReply>, Status> {
        Ok(Response::new(self.close_member_flows(request.into_inner()).await?))
    }

    async fn set_member_weight(
        &self,
        request: Request<v1::SetMemberWeightRequest>,
    ) -> Result<Response<v1::SetMemberWeightReply>, Status> {
        let changed = self.change_weight(request.into_inner()).await?;
        Ok(Response::new(v1::SetMemberWeightReply { changed }))
    }

    async fn discover(&self, request: Request<v1::DiscoverRequest>) -> Result<Response<v1::Discovered>, Status> {
        Ok(Response::new(self.discover_members(request.into_inner()).await?))
    }

    async fn explain_flow(&self, request: Request<v1::FlowName>) -> Result<Response<v1::ExplainedFlow>, Status> {
        Ok(Response::new(self.explain(request.into_inner()).await?))
    }
}
