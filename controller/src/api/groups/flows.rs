//! `ExplainFlow` of the `Groups` service, behind `dmux explain`: how this gateway's switch forwards one client's flow
//! to an anycast group.
//!
//! A group is a load-balanced address and port, and its members are its servers. The plan is the set of entries that
//! the controller wants the switch to have.
//!
//! The answer has three parts: the member that a new flow would get (`flow_trace.rs` finds it in the switch's tables);
//! each entry on that way beside the planned one, as proof; and the member that the flow already has, if the switch
//! remembers the flow in a cell, which is one index of its registers. A switch that cannot be read is no error: the
//! answer then says why it has no proof.

use std::net::{IpAddr, Ipv6Addr, SocketAddrV4};

use dmux_api::v1;
use dmux_controller_core::model::filters::Service;
use dmux_p4rt::client::Session;
use dmux_tables::internal::{Ipv6ScopeKey, Prefix};
use dmux_wire::internal::twin;
use thiserror::Error;
use tonic::Status;

use super::flow_trace::FlowTrace;
use super::messages::parse_group;
use crate::actor::clock::SwitchClock;
use crate::actor::groups::membership::Membership;
use crate::api::ipv6_entries::{Ipv6Entries, Ipv6Visit};
use crate::api::proofs::{NoProof, proof_of};
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::groups::{Cell, Flow, tunnel_number};
use crate::internal::Ipv6View;
use crate::internal::explain::Lookup;
use crate::internal::model::{GroupAddress, Refusal};
use crate::switch::io;

/// Mask of the bits of a cell's index that are the gateway's source port for the flow.
const SOURCE_PORT_MASK: u32 = 0xffff;

/// The switch's registers cannot be read.
#[derive(Debug, Error)]
#[error("the switch does not show its flows, as BMv2 does not ({0})")]
struct FlowsNotShown(String);

/// A flow that the switch remembers.
struct StoredFlow {
    index: u32,
    cell: Cell,
}

impl GroupsService {
    /// Explains the flow from the request's client to its group.
    pub(crate) async fn explain(&self, name: v1::FlowName) -> Result<v1::ExplainedFlow, Status> {
        let group = parse_group(&name.group)?;
        let Ok(client) = name.client.parse::<IpAddr>() else {
            return Err(Status::invalid_argument(format!("`{}` is not an IP address", name.client)));
        };
        let Ok(port) = u16::try_from(name.client_port) else {
            return Err(Status::invalid_argument(format!("{} is not a port", name.client_port)));
        };
        let (is_known, has_scopes) = self.store.read(|r| (r.group(group).is_some(), !r.scopes(group).is_empty()));
        if !is_known {
            return Err(status_of(&Refusal::NoSuchGroup));
        }
        let ipv6 = match client {
            IpAddr::V4(_) => None,
            IpAddr::V6(client) => Some(self.ipv6_keys(group, client)?),
        };

        let mut answer = v1::ExplainedFlow { gateway: self.gateway.0.into(), ..Default::default() };
        if let Some(prefix) = self.store.read(|r| r.denied_by(Service::Group(group), client)) {
            answer.denied_by = prefix.to_string();
        }
        let session = self.session.borrow().clone();
        let Some(session) = session else {
            answer.no_proof = "the switch is not connected".into();
            return Ok(answer);
        };

        // Inside the switch, an IPv4 address stands in for an IPv6 client.
        let flow = Flow { client: SocketAddrV4::new(twin::group_client(client), port), group };
        let (trace, ipv6_entries) = match self.read_entries(&session, flow, has_scopes, ipv6).await {
            Ok(entries) => entries,
            Err(why) => return Ok(v1::ExplainedFlow { no_proof: why.to_string(), ..answer }),
        };
        let stored = match stored_flow(&session, flow, &trace.cells).await {
            Ok(stored) => stored,
            Err(why) => {
                answer.flow_unknown = why.to_string();
                None
            }
        };

        let keys = trace.lookups.iter().map(|(key, _)| *key).collect();
        let (planned, clock) = self.ask_actor_about_members(|reply| Membership::Planned(keys, reply)).await?;
        for (&(key, in_switch), &in_plan) in trace.lookups.iter().zip(&planned) {
            answer.proof.push(proof_of(&Lookup::one(key), in_switch, in_plan));
        }
        if let Some(entries) = ipv6_entries {
            answer.proof = entries.around(answer.proof);
        }

        answer.differs = answer.proof.iter().any(|entry| entry.differs);
        answer.next = trace.member.map(|member| self.describe_member(group, member));
        answer.flow = stored.and_then(|stored| self.remembered_flow(group, &stored, clock));
        Ok(answer)
    }

    fn ipv6_keys(&self, group: GroupAddress, client: Ipv6Addr) -> Result<Ipv6Keys, Status> {
        let keys = self.store.read(|r| Ipv6Keys::of(Ipv6View(r), group, client));
        keys.ok_or_else(|| {
            Status::failed_precondition("the group has no IPv6 address; `dmux group create --ipv6` gives it one")
        })
    }

    /// Reads the entries that the flow hits: those for all clients, and the further ones for an IPv6 client.
    async fn read_entries(
        &self,
        session: &Session,
        flow: Flow,
        has_scopes: bool,
        ipv6: Option<Ipv6Keys>,
    ) -> Result<(FlowTrace, Option<Ipv6Entries>), NoProof> {
        let Some(Ipv6Keys { visit, scope }) = ipv6 else {
            return Ok((FlowTrace::read(session, flow, has_scopes, None).await?, None));
        };

        let entries = visit.read(session, &self.inputs).await?;
        if !entries.has_address {
            // The packet is never translated, and so reaches no further table.
            return Ok((FlowTrace::default(), Some(entries)));
        }
        Ok((FlowTrace::read(session, flow, has_scopes, scope).await?, Some(entries)))
    }

    /// The message about a stored flow. `None` if it has expired, which can only be seen if the switch's clock is
    /// known.
    fn remembered_flow(
        &self,
        group: GroupAddress,
        StoredFlow { index, cell }: &StoredFlow,
        clock: Option<SwitchClock>,
    ) -> Option<v1::RememberedFlow> {
        let time_left = match clock {
            Some(clock) => Some(cell.left(clock.now_us())?),
            None => None,
        };
        Some(v1::RememberedFlow {
            end: Some(self.describe_member(group, cell.member())),
            port: index & SOURCE_PORT_MASK,
            ends_in_ms: time_left.map(|time| time.as_millis() as u64),
            closing: cell.is_closing(),
        })
    }

    /// Names what the switch has as a flow's member: a server at this gateway, or another gateway that acts as a proxy.
    fn describe_member(&self, group: GroupAddress, mut member: SocketAddrV4) -> v1::FlowEnd {
        let proxy = self.store.read(|r| r.gateways().find(|gateway| gateway.unicast == *member.ip()).map(|g| g.id));
        if let Some(gateway) = proxy {
            return v1::FlowEnd { proxy: gateway.0.into(), ..Default::default() };
        }

        // A member with direct server return is reached by a tunnel, and listens at the group's port. The switch has a
        // number for the group in place of that port.
        if member.port() == tunnel_number(group) {
            member.set_port(group.address.port());
        }
        v1::FlowEnd { member: member.to_string(), ..Default::default() }
    }
}

/// The further keys for an IPv6 client.
#[derive(Clone, Copy)]
struct Ipv6Keys {
    visit: Ipv6Visit,
    /// The key of the group's most specific scope that contains the client. A scope sends a prefix of clients to
    /// another group's members.
    scope: Option<Ipv6ScopeKey>,
}

impl Ipv6Keys {
    /// `None` if the group has no IPv6 address.
    fn of(view: Ipv6View<'_>, group: GroupAddress, client: Ipv6Addr) -> Option<Self> {
        let dst = *group.address.ip();
        // The twin is the IPv4 address that represents the group's IPv6 address inside the switch.
        let visit = Ipv6Visit { client, service: Service::Group(group), address: view.address_of(dst)?, twin: dst };

        let longest = view.scopes(group).map(|(clients, _)| clients).filter(|clients| clients.contains(client)).max();
        let prefix = longest.and_then(|clients| Prefix::new(client, clients.length()));
        let scope = prefix.map(|client| Ipv6ScopeKey {
            dst,
            protocol: group.transport.number(),
            dst_port: group.address.port(),
            client,
        });
        Some(Self { visit, scope })
    }
}

/// Looks for the flow in the cells with these indexes. A request without the client's port names no flow.
async fn stored_flow(session: &Session, flow: Flow, indexes: &[u32]) -> Result<Option<StoredFlow>, FlowsNotShown> {
    if flow.client.port() == 0 {
        return Ok(None);
    }
    for &index in indexes {
        let cell = io::flow(session, index).await.map_err(|why| FlowsNotShown(why.to_string()))?;
        if flow.has(&cell) {
            return Ok(Some(StoredFlow { index, cell }));
        }
    }
    Ok(None)
}
