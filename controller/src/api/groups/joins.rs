//! `Join`, `Leave` and `Discover` of the `Groups` service: the calls of servers and clients, and not of operators.
//!
//! An anycast group is a load-balanced address and port. A server becomes a member of one at this gateway by `Join`,
//! and repeats that call before its lease ends. The actor, the controller's central task, keeps the members; they are
//! not in the replicated state. `Discover` returns a random sample of a group's members.

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_api::v1;
use dmux_wire::control::MemberBody;
use dmux_wire::failed_checks::FailedChecks;
use dmux_wire::internal::INNER_PREFIX;
use tonic::Status;

use super::messages::{parse_group, parse_member, parse_weight};
use crate::actor::groups::membership::{JoinError, Membership, NO_GRANT, ONLY_DIRECT, wrong_gateway_text};
use crate::api::audit;
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::groups::{MAX_SAMPLED_MEMBERS, Share};
use crate::internal::members::ServerReport;
use crate::internal::messages::{MemberQuery, PeerRequest, decode_drawn};
use crate::internal::model::{GroupAddress, Refusal};

/// Maximum number of known members that a client may exclude from a search.
const MAX_EXCLUDED: usize = 1024;
/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(1);

impl GroupsService {
    /// Makes a server a member, or renews its lease.
    pub(super) async fn join_group(&self, request: v1::JoinRequest) -> Result<v1::JoinReply, Status> {
        let group = parse_group(&request.group)?;
        let member = parse_member(&request.member)?;
        self.check_member_by_api(group, member)?;
        let weight = parse_weight(request.weight)?;
        // The payload with which the gateway checks the server, which the error calls a question.
        let check = request.check;
        if check.as_ref().is_some_and(|question| question.len() > MemberBody::MAX_QUESTION) {
            return Err(Status::invalid_argument(format!("a request has at most {} bytes", MemberBody::MAX_QUESTION)));
        }

        // A share says how the member takes part: its weight, whether it is only a backup, and whether it answers
        // clients directly.
        let share = Share { weight, backup: request.backup, direct: request.direct, silent: false };
        let report = ServerReport {
            is_failing: request.draining,
            close_on_failure: request.close_on_failure,
            is_stopping: request.stopping,
            ..ServerReport::healthy(share)
        };
        let outcome =
            self.ask_actor_about_members(|reply| Membership::Join { group, member, report, check, reply }).await?;

        let (lease, failed_checks) = outcome.map_err(join_status)?;
        let (failed_checks_from, checks_refused) = FailedChecks::to_fields(failed_checks);
        Ok(v1::JoinReply { lease_ms: lease.as_millis() as u32, failed_checks_from, checks_refused })
    }

    /// Ends a membership at this gateway.
    pub(super) async fn leave_group(&self, name: v1::MemberName) -> Result<(), Status> {
        let group = parse_group(&name.group)?;
        let member = parse_member(&name.member)?;
        self.check_member_by_api(group, member)?;

        let was_member = self.ask_actor_about_members(|reply| Membership::Leave { group, member, reply }).await?;
        if !was_member {
            return Err(Status::not_found(format!("{member} is not a member of {group} at this gateway")));
        }
        Ok(())
    }

    /// Describes the call for the audit log, and refuses a server on a machine that has joined the network with a
    /// token. That machine's owner alone decides which of its ports are served, so its servers become members only
    /// through its own agent, with a certificate.
    fn check_member_by_api(&self, group: GroupAddress, member: SocketAddrV4) -> Result<(), Status> {
        audit::note_change(&format!("member {member} of {}", self.written_address(group)));
        let address = *member.ip();
        if !INNER_PREFIX.contains(address) {
            return Ok(());
        }

        let name = self.store.read(|r| {
            let machine = r.machines().values().find(|machine| machine.address() == address);
            machine.map(|machine| machine.name.clone())
        });
        match name {
            Some(name) => Err(Status::permission_denied(format!(
                "{address} is the joined machine {name}, whose servers join only by `dmux join` on that machine"
            ))),
            None => Ok(()),
        }
    }

    /// Samples members at this gateway, and then at others until there are enough.
    pub(super) async fn discover_members(&self, request: v1::DiscoverRequest) -> Result<v1::Discovered, Status> {
        let mut query = member_query(&request)?;
        let wanted = query.count;
        if self.store.read(|r| r.group(query.group).is_none()) {
            return Err(status_of(&Refusal::NoSuchGroup));
        }

        let (mut members, other_nodes) =
            self.ask_actor_about_members(|reply| Membership::Sample(query.clone(), reply)).await?;
        for node in other_nodes {
            query.count = wanted.saturating_sub(members.len());
            if query.count == 0 {
                break;
            }
            // A controller that does not answer, or is of an older release, counts as one without members.
            let answer = self.store.ask(node, PeerRequest::Draw(query.clone()).encode(), PEER_DEADLINE).await;
            if let Some(drawn) = answer.ok().and_then(|answer| decode_drawn(answer).ok()) {
                query.exclude.extend(&drawn);
                members.extend(drawn);
            }
        }

        members.truncate(wanted);
        Ok(v1::Discovered { members: members.iter().map(SocketAddrV4::to_string).collect() })
    }
}

fn member_query(request: &v1::DiscoverRequest) -> Result<MemberQuery, Status> {
    let group = parse_group(&request.group)?;
    let count = match usize::try_from(request.count) {
        Ok(count @ 1..=MAX_SAMPLED_MEMBERS) => count,
        _ => return Err(Status::invalid_argument(format!("request 1 to {MAX_SAMPLED_MEMBERS} members"))),
    };
    if request.exclude.len() > MAX_EXCLUDED {
        let text = format!("{} members are excluded; at most {MAX_EXCLUDED}", request.exclude.len());
        return Err(Status::invalid_argument(text));
    }

    let exclude = request.exclude.iter().map(|address| parse_member(address)).collect::<Result<_, _>>()?;
    Ok(MemberQuery { group, count, exclude })
}

fn join_status(error: JoinError) -> Status {
    match error {
        JoinError::Refused(refusal) => status_of(&refusal),
        JoinError::TooMany(why) => Status::resource_exhausted(why.to_string()),
        JoinError::Elsewhere(registration) => Status::failed_precondition(wrong_gateway_text(registration)),
        JoinError::NoGrant => Status::permission_denied(NO_GRANT),
        JoinError::OnlyDirect => Status::failed_precondition(ONLY_DIRECT),
        JoinError::NoGroupsHere => Status::failed_precondition(
            "this gateway's switch runs a program without anycast groups; join at another gateway",
        ),
    }
}
