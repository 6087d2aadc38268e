//! `ExplainFlow` of the `Groups` service: how a switch forwards a flow to an anycast group.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use dmux_api::v1;
use dmux_controller_core::model::filters::Service;
use dmux_p4rt::client::Session;
use dmux_tables::internal::{
    AnycastAddressKey, GroupAction, GroupBucketAction, GroupBucketKey, GroupKey, GroupScopeAction, GroupScopeKey,
    Ipv6ScopeAction, Ipv6ScopeKey, MemberKey, Prefix,
};
use dmux_wire::internal::twin;
use tonic::Status;

use super::messages::group;
use crate::actor::groups::membership::Membership;
use crate::api::ipv6_entries::Ipv6Visit;
use crate::api::proofs::proof_of;
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::groups::{Cell, Flow, tunnel_number};
use crate::internal::Ipv6View;
use crate::internal::explain::Lookup;
use crate::internal::model::{GroupAddress, Refusal};
use crate::internal::plan::{Entry, Key};
use crate::selection::client_hash;
use crate::switch::io;

/// Entries of the switch that a flow without state hits, and the resulting member.
#[derive(Default)]
struct FlowTrace {
    hops: Vec<(Key, Option<Entry>)>,
    next: Option<SocketAddrV4>,
    /// Register cells that may hold the flow.
    cells: Vec<u32>,
}

impl FlowTrace {
    async fn look(&mut self, session: &Session, key: impl Into<Key>) -> Result<Option<Entry>, String> {
        let key = key.into();
        let hit = io::best_entry(session, &Lookup::one(key)).await?;
        self.hops.push((key, hit));
        Ok(hit)
    }

    /// Looks for a member of this group. Programs of earlier releases refuse keys with a group.
    async fn look_for_member(
        &mut self,
        session: &Session,
        group: GroupAddress,
        (dst, dst_port): (Ipv4Addr, u16),
    ) -> Result<(), String> {
        let key = MemberKey { dst, dst_port, group: Cell::group_number(group) };
        if self.look(session, key).await.is_err() {
            self.look(session, MemberKey { group: 0, ..key }).await?;
        }
        Ok(())
    }
}

impl GroupsService {
    pub(crate) async fn explain(&self, name: v1::FlowName) -> Result<v1::ExplainedFlow, Status> {
        let group = group(&name.group)?;
        let client: Option<IpAddr> = name.client.parse().ok();
        let client =
            client.ok_or_else(|| Status::invalid_argument(format!("`{}` is not an IP address", name.client)))?;
        let port = u16::try_from(name.client_port);
        let port = port.map_err(|_| Status::invalid_argument(format!("{} is not a port", name.client_port)))?;
        let (is_known, scopes) = self.store.read(|r| (r.group(group).is_some(), !r.scopes(group).is_empty()));
        if !is_known {
            return Err(status_of(&Refusal::NoSuchGroup));
        }
        let ipv6 = match client {
            IpAddr::V4(_) => None,
            IpAddr::V6(client) => {
                Some(self.store.read(|r| Ipv6Keys::of(Ipv6View(r), group, client)).ok_or_else(|| {
                    Status::failed_precondition(
                        "the group has no IPv6 address; `dmux group create --ipv6` gives it one",
                    )
                })?)
            }
        };
        let mut answer = v1::ExplainedFlow { gateway: self.gateway.0.into(), ..Default::default() };
        answer.denied_by = self
            .store
            .read(|r| r.denied_by(Service::Group(group), client))
            .map(|prefix| prefix.to_string())
            .unwrap_or_default();
        let session = self.session.borrow().clone();
        let Some(session) = session else {
            answer.no_proof = "the switch is not connected".into();
            return Ok(answer);
        };
        let flow = Flow { client: SocketAddrV4::new(twin::group_client(client), port), group };
        let mut ipv6_entries = None;
        if let Some(keys) = ipv6 {
            match keys.visit.read(&session, &self.inputs).await {
                Ok(entries) => ipv6_entries = Some(entries),
                Err(why) => return Ok(v1::ExplainedFlow { no_proof: why.to_string(), ..answer }),
            }
        }
        let is_served = ipv6_entries.as_ref().is_none_or(|entries| entries.has_address);
        let walked = if is_served { walk(&session, flow, scopes, ipv6).await } else { Ok(FlowTrace::default()) };
        let walked = match walked {
            Ok(walked) => walked,
            Err(why) => {
                answer.no_proof = format!("the switch cannot be read: {why}");
                return Ok(answer);
            }
        };
        let remembered = stored_flow(&session, flow, &walked.cells).await.unwrap_or_else(|why| {
            answer.flow_unknown = format!("the switch does not show its flows, as BMv2 does not ({why})");
            None
        });
        let keys = walked.hops.iter().map(|(key, _)| *key).collect();
        let (planned, clock) = self.request_members(|reply| Membership::Planned(keys, reply)).await?;
        answer.proof = walked
            .hops
            .iter()
            .zip(&planned)
            .map(|((key, hit), planned)| proof_of(&Lookup::one(*key), *hit, *planned))
            .collect();
        if let Some(entries) = ipv6_entries {
            answer.proof = entries.around(answer.proof);
        }
        answer.differs = answer.proof.iter().any(|entry| entry.differs);
        answer.next = walked.next.map(|member| self.end(group, member));
        answer.flow = remembered.and_then(|(cell, remembered)| {
            let left = clock.map(|clock| remembered.left(clock.now_us()));
            // An expired flow counts as none.
            (left != Some(None)).then(|| v1::RememberedFlow {
                end: Some(self.end(group, remembered.member())),
                port: cell & 0xffff,
                ends_in_ms: left.flatten().map(|left| left.as_millis() as u64),
                closing: remembered.is_closing(),
            })
        });
        Ok(answer)
    }

    /// The member at this gateway, or the gateway with that address.
    fn end(&self, group: GroupAddress, member: SocketAddrV4) -> v1::FlowEnd {
        let proxy = self.store.read(|r| r.gateways().find(|gateway| gateway.unicast == *member.ip()).map(|g| g.id));
        match proxy {
            Some(gateway) => v1::FlowEnd { proxy: gateway.0.into(), ..Default::default() },
            // A DSR member, which has the group's address.
            None if member.port() == tunnel_number(group) => {
                let member = SocketAddrV4::new(*member.ip(), group.address.port());
                v1::FlowEnd { member: member.to_string(), ..Default::default() }
            }
            None => v1::FlowEnd { member: member.to_string(), ..Default::default() },
        }
    }
}

/// The further entries for an IPv6 client.
#[derive(Clone, Copy)]
struct Ipv6Keys {
    visit: Ipv6Visit,
    scope: Option<Ipv6ScopeKey>,
}

impl Ipv6Keys {
    fn of(view: Ipv6View<'_>, group: GroupAddress, client: std::net::Ipv6Addr) -> Option<Self> {
        let (dst, dst_port, protocol) = (*group.address.ip(), group.address.port(), group.transport.number());
        let clients = view.scopes(group).map(|(clients, _)| clients).filter(|clients| clients.contains(client)).max();
        let scope = clients.and_then(|clients| {
            Some(Ipv6ScopeKey { dst, protocol, dst_port, client: Prefix::new(client, clients.length())? })
        });
        let visit = Ipv6Visit { client, service: Service::Group(group), address: view.address_of(dst)?, twin: dst };
        Some(Self { visit, scope })
    }
}

async fn walk(
    session: &Session,
    Flow { client, group }: Flow,
    scopes: bool,
    ipv6: Option<Ipv6Keys>,
) -> Result<FlowTrace, String> {
    let (dst, dst_port, protocol) = (*group.address.ip(), group.address.port(), group.transport.number());
    let mut walked = FlowTrace::default();
    walked.look(session, AnycastAddressKey { dst }).await?;
    let found = walked.look(session, GroupKey { dst, protocol, dst_port }).await?;
    if let Some(Entry::Group(_, action)) = found {
        let flow = Flow { client, group };
        let (mut mask, mut affinity) = match action {
            GroupAction::ToMembers { mask, .. } => {
                walked.cells = flow.former_cells().into();
                (mask, true)
            }
            GroupAction::ToMembersBy { mask, last_flow_addr, affinity, .. }
            | GroupAction::ToCopies { mask, last_flow_addr, affinity, .. } => {
                walked.cells = flow.cells(last_flow_addr).collect();
                (mask, affinity)
            }
        };
        let (mut dst, mut dst_port) = (dst, dst_port);
        if scopes {
            let key = |client| GroupScopeKey { dst, protocol, dst_port, client }.into();
            let lookup = Lookup::longest(*client.ip(), key);
            if let Some(Entry::GroupScope(key, action)) = io::best_entry(session, &lookup).await? {
                walked.hops.push((key.into(), Some((key, action).into())));
                let GroupScopeAction::ToScope { dst: to, dst_port: port, mask: its, affinity: sticks, .. } = action;
                (dst, dst_port, mask, affinity) = (to, port, its, sticks);
            }
        }
        if let Some(key) = ipv6.and_then(|keys| keys.scope)
            && let Some(Entry::Ipv6Scope(_, action)) = walked.look(session, key).await?
        {
            let Ipv6ScopeAction::ToScope { dst: to, dst_port: port, mask: its, affinity: sticks, .. } = action;
            (dst, dst_port, mask, affinity) = (to, port, its, sticks);
        }
        let bucket = mask & if affinity { client_hash(*client.ip()) } else { flow.hash() };
        // With copies to several members, show the first one.
        let bucket = bucket + u16::from(matches!(action, GroupAction::ToCopies { .. }));
        let found = walked.look(session, GroupBucketKey { dst, protocol, dst_port, bucket }).await?;
        if let Some(Entry::GroupBucket(_, action)) = found {
            let served_by = GroupAddress { address: SocketAddrV4::new(dst, dst_port), transport: group.transport };
            let (dst, dst_port) = match action {
                GroupBucketAction::ToMember { dst, dst_port } => (dst, dst_port),
                GroupBucketAction::ToProxy { dst, number } => (dst, number),
                // A member does not get its own packets.
                GroupBucketAction::ToMemberBy { dst, other, other_port, .. } if dst == *client.ip() => {
                    (other, other_port)
                }
                GroupBucketAction::ToMemberBy { dst, dst_port, .. } => (dst, dst_port),
            };
            if dst.is_unspecified() {
                return Ok(walked);
            }
            walked.look_for_member(session, served_by, (dst, dst_port)).await?;
            walked.next = Some(SocketAddrV4::new(dst, dst_port));
        }
    }
    Ok(walked)
}

/// The register cell of the flow and its content, if the flow has one.
async fn stored_flow(session: &Session, flow: Flow, cells: &[u32]) -> Result<Option<(u32, Cell)>, String> {
    if flow.client.port() != 0 {
        for &cell in cells {
            let remembered = io::flow(session, cell).await?;
            if flow.has(&remembered) {
                return Ok(Some((cell, remembered)));
            }
        }
    }
    Ok(None)
}
