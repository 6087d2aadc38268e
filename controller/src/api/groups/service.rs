//! The `Groups` service: anycast groups, and their members at this gateway (proto/dmux/api/v1/groups.proto).

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::ops::Bound;
use std::time::Duration;

use dmux_api::v1::groups_server::Groups;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;
use dmux_wire::control::MemberBody;
use dmux_wire::failed_checks::FailedChecks;
use dmux_wire::internal::{AnyPrefix, INNER_PREFIX, twin};
use tonic::{Request, Response, Status};

use super::members::{READ_WITHIN, to_parts};
use super::messages::{group, member, prefix};
use super::public_ports;
use crate::actor::groups::membership::{JoinError, Membership, wrong_gateway_text};
use crate::actor::groups::membership::{NO_GRANT, ONLY_DIRECT};
use crate::api::names::check_name;
use crate::api::parts::{self, Parts};
use crate::api::proposal::propose;
use crate::api::public_addresses::PublicAddresses;
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::api::{audit, backend};
use crate::groups::{MAX_SAMPLED_MEMBERS, Share};
use crate::internal::members::ServerReport;
use crate::internal::messages::{MemberQuery, PeerRequest, decode_drawn};
use crate::internal::model::{AnycastPrefix, Command, Group, GroupAddress, GroupPolicy, Ipv4Prefix, Refusal};
use crate::internal::{Ipv6View, scope_command};
use crate::machines::Machine;

/// Maximum number of known members that a client may exclude from a search.
const MAX_EXCLUDED: usize = 1024;
/// Deadline for another controller's answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

impl GroupsService {
    /// Names a member for the audit log, and refuses a joined machine. Its owner alone decides which of its ports are served,
    /// and its agent joins with a certificate.
    fn check_member_by_api(&self, group: GroupAddress, member: SocketAddrV4) -> Result<(), Status> {
        audit::describe_change(&format!("member {member} of {}", self.store.read(|r| Ipv6View(r).revealed(group))));
        if !INNER_PREFIX.contains(*member.ip()) {
            return Ok(());
        }

        let name_of = |machine: &Machine| (machine.address() == *member.ip()).then(|| machine.name.clone());
        match self.store.read(|r| r.machines().values().find_map(name_of)) {
            Some(name) => Err(Status::permission_denied(format!(
                "{} is the joined machine {name}, whose servers join only by `dmux join` on that machine",
                member.ip()
            ))),
            None => Ok(()),
        }
    }

    /// Refuses a new anycast prefix that contains a registered router or a member of a group, because gateways drop
    /// packets from anycast prefixes. An existing prefix can still be changed.
    pub(crate) async fn check_unused(&self, prefix: Ipv4Prefix) -> Result<(), Status> {
        let (is_known, router) = self.store.read(|r| {
            // Imported routers yield to a prefix.
            let own = r.registrations().filter(|registered| !r.is_imported(&registered.registration));
            let mut routers = own.map(|registered| registered.registration.key.router);
            let is_known = r.anycast_prefixes().any(|known| known.prefix == prefix);
            (is_known, routers.find(|router| prefix.contains(*router.ip())))
        });
        if is_known {
            return Ok(());
        }
        let host = match router {
            Some(router) => Some(format!("router {router}")),
            None => {
                let all = self.all_members(v1::ListMembersRequest::default()).await?;
                let is_inside = |listed: &&v1::Member| {
                    listed.member.parse().is_ok_and(|server: SocketAddrV4| prefix.contains(*server.ip()))
                };
                all.members.iter().find(is_inside).map(|listed| format!("server {} of {}", listed.member, listed.group))
            }
        };
        match host {
            Some(host) => {
                let why = format!(
                    "{prefix} contains {host}; gateways would drop its packets, so give a prefix without hosts"
                );
                Err(status_of(&Refusal::BadPrefix(why)))
            }
            None => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl Groups for GroupsService {
    async fn put_group(&self, request: Request<v1::Group>) -> Result<Response<v1::PutGroupReply>, Status> {
        let address = group(&request.get_ref().address)?;
        let ipv6 = self.wanted_ipv6(address, request.get_ref()).await?;
        let v1::Group { name, policy, last_port, .. } = request.into_inner();
        let checked = self.store.read(|r| check_name(&name, r.group(address).map(|before| before.name.as_str())));
        checked.map_err(Status::invalid_argument)?;
        if self.store.read(|r| r.check_new_group(address)).is_err() {
            // Its prefix may just have been created at another controller.
            backend::up_to_date(&self.store, self.within).await?;
            self.store.read(|r| r.check_new_group(address)).map_err(Status::failed_precondition)?;
        }
        let policy = match policy {
            Some(policy) => GroupPolicy {
                by: policy.by.parse().map_err(Status::invalid_argument)?,
                margin_ms: policy.margin_ms,
                within_ms: policy.within_ms,
                affinity: policy.affinity,
                copies: match policy.copies {
                    0 => 1,
                    copies => u8::try_from(copies).unwrap_or(u8::MAX),
                },
            },
            // Clients of older releases send no policy, so the present one stays.
            None => {
                backend::up_to_date(&self.store, self.within).await?;
                self.store.read(|r| r.group(address).map(|group| group.policy)).unwrap_or_default()
            }
        };
        let last_port = last_port
            .map(u16::try_from)
            .transpose()
            .map_err(|_| Status::invalid_argument("a port is 65535 at most"))?;
        if let Some(last_port) = last_port {
            backend::require_format(&self.store, crate::model::Level::V23).await?;
            self.store.read(|r| r.check_last_port(address, last_port)).map_err(|refusal| status_of(&refusal))?;
        }
        let can_be_opened = self.store.read(|r| public_ports::check(r, address, last_port));
        can_be_opened.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;

        let at = self.wall.unix_ms();
        let mut commands = vec![Command::PutGroup { at, group: Group { address, name, policy } }];
        let mut change = self.store.read(|r| audit::describe(r, &commands[0]));
        if let Some(ipv6) = ipv6 {
            change = format!(
                "{}; IPv6 address {}",
                twin::revealed(&change, |_| ipv6),
                ipv6.map_or("none".into(), |new| new.to_string())
            );
            commands.push(Command::SetIpv6Address { at, twin: *address.address.ip(), address: ipv6 });
        }
        if let Some(last_port) = last_port {
            change += &format!("; ports up to {last_port}");
            commands.push(Command::SetLastPort { at, group: address, last_port });
        }
        if commands.len() > 1 {
            audit::describe_change(&change);
        }
        for command in commands {
            propose(&self.store, command, self.within).await?;
        }
        Ok(Response::new(v1::PutGroupReply {}))
    }

    async fn delete_group(&self, request: Request<v1::GroupName>) -> Result<Response<v1::DeleteGroupReply>, Status> {
        let group = group(&request.into_inner().address)?;
        let command = Command::RemoveGroup { at: self.wall.unix_ms(), group };
        audit::describe_command(&self.store, &command);
        backend::up_to_date(&self.store, self.within).await?;
        if self.store.read(|r| r.group(group).is_none()) {
            return Err(status_of(&Refusal::NoSuchGroup));
        }
        propose(&self.store, command, self.within).await?;
        Ok(Response::new(v1::DeleteGroupReply {}))
    }

    type StreamGroupsStream = Parts<v1::GroupList>;

    async fn stream_groups(&self, request: Request<GetRequest>) -> Result<Response<Parts<v1::GroupList>>, Status> {
        if request.get_ref().up_to_date {
            backend::up_to_date(&self.store, self.within).await?;
        }
        let has_ipv6 = self.current.borrow().routing.ipv6.is_some();
        let mut public = PublicAddresses::known_here(&self.store, self.gateway, has_ipv6);
        if !request.get_ref().local {
            public.ask_other_gateways(&self.store, self.gateway).await;
        }

        // The number of members, and how many of them are backups.
        let mut members: BTreeMap<GroupAddress, (u32, u32)> = BTreeMap::new();
        for listed in self.request_members(Membership::ListMembers).await? {
            let (all, backups) = members.entry(listed.group).or_default();
            *all += 1;
            *backups += u32::from(listed.status.share.backup);
        }
        let serving = self.request_members(Membership::Serving).await?;
        let mut scopes = BTreeMap::<_, Vec<_>>::new();
        let (groups, ipv6): (Vec<_>, BTreeMap<_, _>) = self.store.read(|r| {
            let view = Ipv6View(r);
            for (group, clients, to) in view.all_scopes() {
                scopes.entry(group).or_default().push(v1::GroupScope {
                    group: view.revealed(group),
                    clients: clients.into(),
                    to: view.revealed(to),
                });
            }
            (
                r.groups_from(Bound::Unbounded).cloned().collect(),
                view.addresses().filter(|_| view.announced_prefix().is_some()).collect(),
            )
        });
        let last_ports = self.store.read(|r| r.last_ports().clone());
        let groups = groups.into_iter().map(move |Group { address, name, policy }| v1::Group {
            last_port: last_ports.get(&address).map(|port| (*port).into()),
            address: twin::revealed(&address.to_string(), |twin| ipv6.get(&twin).copied()),
            ipv6_address: ipv6.get(address.address.ip()).map(ToString::to_string),
            name,
            members: members.get(&address).map_or(0, |(all, _)| *all),
            backups: members.get(&address).map_or(0, |(_, backups)| *backups),
            elsewhere: serving.get(&address).map_or(0, |serving| serving.elsewhere),
            proxy: serving.get(&address).and_then(|serving| serving.proxy).map(|gateway| gateway.0.into()),
            policy: Some(v1::GroupPolicy {
                by: policy.by.to_string(),
                margin_ms: policy.margin_ms,
                within_ms: policy.within_ms,
                affinity: policy.affinity,
                copies: policy.copies.into(),
            }),
            serving: serving.get(&address).into_iter().flat_map(|at| &at.gateways).map(|at| at.0.into()).collect(),
            scopes: scopes.remove(&address).unwrap_or_default(),
            public_addresses: public.of_group(address, last_ports.get(&address).copied()),
        });
        Ok(parts::stream(parts::split_list(groups, |groups| v1::GroupList { groups })))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        let v1::JoinRequest {
            group: address,
            member: host,
            weight,
            backup,
            direct,
            draining: is_failing,
            check,
            close_on_failure,
            stopping: is_stopping,
        } = request.into_inner();
        let (group, member) = (group(&address)?, member(&host)?);
        self.check_member_by_api(group, member)?;
        let weight = u16::try_from(weight)
            .map_err(|_| Status::invalid_argument(format!("a weight of {weight} is more than {}", u16::MAX)))?;
        if check.as_ref().is_some_and(|question| question.len() > MemberBody::MAX_QUESTION) {
            return Err(Status::invalid_argument(format!("a question has at most {} bytes", MemberBody::MAX_QUESTION)));
        }
        let share = Share { weight, backup, direct, silent: false };
        let report = ServerReport { share, is_failing, close_on_failure, is_stopping, ..ServerReport::healthy(share) };
        match self.request_members(|reply| Membership::Join { group, member, report, check, reply }).await? {
            Ok((lease, failed)) => {
                let (failed_checks_from, checks_refused) = FailedChecks::to_fields(failed);
                Ok(Response::new(v1::JoinReply {
                    lease_ms: lease.as_millis() as u32,
                    failed_checks_from,
                    checks_refused,
                }))
            }
            Err(JoinError::Refused(refusal)) => Err(status_of(&refusal)),
            Err(JoinError::TooMany(why)) => Err(Status::resource_exhausted(why.to_string())),
            Err(JoinError::Elsewhere(registration)) => {
                Err(Status::failed_precondition(wrong_gateway_text(registration)))
            }
            Err(JoinError::NoGrant) => Err(Status::permission_denied(NO_GRANT)),
            Err(JoinError::OnlyDirect) => Err(Status::failed_precondition(ONLY_DIRECT)),
            Err(JoinError::NoGroupsHere) => Err(Status::failed_precondition(
                "this gateway's switch runs a program without anycast groups; join at another gateway",
            )),
        }
    }

    async fn leave(&self, request: Request<v1::MemberName>) -> Result<Response<v1::LeaveReply>, Status> {
        let request = request.into_inner();
        let (group, member) = (group(&request.group)?, member(&request.member)?);
        self.check_member_by_api(group, member)?;
        if self.request_members(|reply| Membership::Leave { group, member, reply }).await? {
            Ok(Response::new(v1::LeaveReply {}))
        } else {
            Err(Status::not_found(format!("{member} is not a member of {group} at this gateway")))
        }
    }

    async fn put_scope(&self, request: Request<v1::GroupScope>) -> Result<Response<v1::PutScopeReply>, Status> {
        let v1::GroupScope { group: of, clients, to } = request.into_inner();
        let (group, clients, to) = (group(&of)?, self.clients(&clients).await?, group(&to)?);
        let at = self.wall.unix_ms();
        propose(&self.store, scope_command(at, group, clients, Some(to)), self.within).await?;
        Ok(Response::new(v1::PutScopeReply {}))
    }

    async fn delete_scope(&self, request: Request<v1::GroupScope>) -> Result<Response<v1::DeleteScopeReply>, Status> {
        let v1::GroupScope { group: of, clients, .. } = request.into_inner();
        let (group, clients) = (group(&of)?, self.clients(&clients).await?);
        let at = self.wall.unix_ms();
        propose(&self.store, scope_command(at, group, clients, None), self.within).await?;
        Ok(Response::new(v1::DeleteScopeReply {}))
    }

    async fn put_prefix(&self, request: Request<v1::AnycastPrefix>) -> Result<Response<v1::PutPrefixReply>, Status> {
        let v1::AnycastPrefix { prefix: text, gateways, registration, shared } = request.into_inner();
        if let AnyPrefix::V6(prefix) = self.clients(&text).await? {
            if !gateways.is_empty() || !registration.is_empty() || shared {
                return Err(Status::invalid_argument(
                    "all gateways with IPv6 serve an IPv6 prefix; give only the prefix",
                ));
            }
            return self.set_ipv6_prefix(prefix, true).await.map(|()| Response::new(v1::PutPrefixReply {}));
        }
        let gateway = |id: u32| {
            let id = u16::try_from(id).map(GatewayId);
            id.map_err(|_| Status::invalid_argument("a gateway's id is 65535 at most"))
        };
        let registration = registration.parse();
        let prefix = AnycastPrefix {
            prefix: prefix(&text)?,
            gateways: gateways.into_iter().map(gateway).collect::<Result<_, _>>()?,
            registration: registration.map_err(|_| Status::invalid_argument("registration is not an IPv4 address"))?,
            shared,
        };
        let addresses = prefix.prefix;
        let command = Command::PutPrefix { at: self.wall.unix_ms(), prefix };
        audit::describe_command(&self.store, &command);
        self.check_unused(addresses).await?;
        propose(&self.store, command, self.within).await?;
        Ok(Response::new(v1::PutPrefixReply {}))
    }

    async fn delete_prefix(
        &self,
        request: Request<v1::AnycastPrefix>,
    ) -> Result<Response<v1::DeletePrefixReply>, Status> {
        let prefix = match self.clients(&request.into_inner().prefix).await? {
            AnyPrefix::V4(prefix) => prefix,
            AnyPrefix::V6(prefix) => {
                return self.set_ipv6_prefix(prefix, false).await.map(|()| Response::new(v1::DeletePrefixReply {}));
            }
        };
        let command = Command::RemovePrefix { at: self.wall.unix_ms(), prefix };
        audit::describe_command(&self.store, &command);
        backend::up_to_date(&self.store, self.within).await?;
        if self.store.read(|r| r.anycast_prefixes().all(|known| known.prefix != prefix)) {
            return Err(Status::not_found(format!(
                "there is no anycast prefix {prefix}; `dmux get prefixes` shows all"
            )));
        }
        propose(&self.store, command, self.within).await?;
        Ok(Response::new(v1::DeletePrefixReply {}))
    }

    async fn get_prefixes(&self, _: Request<GetRequest>) -> Result<Response<v1::AnycastPrefixes>, Status> {
        let shown = |known: &AnycastPrefix| v1::AnycastPrefix {
            prefix: known.prefix.to_string(),
            gateways: known.gateways.iter().map(|gateway| gateway.0.into()).collect(),
            registration: known.registration.to_string(),
            shared: known.shared,
        };
        let ipv6 = self
            .store
            .read(|r| Ipv6View(r).announced_prefix())
            .map(|prefix| v1::AnycastPrefix { prefix: prefix.into(), ..Default::default() });
        let prefixes = self.store.read(|r| r.anycast_prefixes().map(shown).chain(ipv6).collect());
        Ok(Response::new(v1::AnycastPrefixes { prefixes }))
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
        let v1::DiscoverRequest { group: address, count, exclude } = request.into_inner();
        let group = group(&address)?;
        let count = usize::try_from(count).ok().filter(|count| (1..=MAX_SAMPLED_MEMBERS).contains(count));
        let count =
            count.ok_or_else(|| Status::invalid_argument(format!("request 1 to {MAX_SAMPLED_MEMBERS} members")))?;
        if exclude.len() > MAX_EXCLUDED {
            let text = format!("{} members are excluded; at most {MAX_EXCLUDED}", exclude.len());
            return Err(Status::invalid_argument(text));
        }
        let exclude = exclude.iter().map(|host| member(host)).collect::<Result<_, _>>()?;
        if self.store.read(|r| r.group(group).is_none()) {
            return Err(status_of(&Refusal::NoSuchGroup));
        }
        let mut draw = MemberQuery { group, count, exclude };
        let (mut members, others) = self.request_members(|reply| Membership::Sample(draw.clone(), reply)).await?;
        for node in others {
            draw.count = count.saturating_sub(members.len());
            if draw.count == 0 {
                break;
            }
            // A controller that does not answer, or is of an older release, counts as one without members.
            let answer = self.store.ask(node, PeerRequest::Draw(draw.clone()).encode(), ANSWERS_WITHIN).await;
            if let Some(drawn) = answer.ok().and_then(|answer| decode_drawn(answer).ok()) {
                draw.exclude.extend(&drawn);
                members.extend(drawn);
            }
        }
        members.truncate(count);
        Ok(Response::new(v1::Discovered { members: members.iter().map(SocketAddrV4::to_string).collect() }))
    }

    async fn explain_flow(&self, request: Request<v1::FlowName>) -> Result<Response<v1::ExplainedFlow>, Status> {
        Ok(Response::new(self.explain(request.into_inner()).await?))
    }
}
