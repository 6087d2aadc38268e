//! The path of one client's packet through the tables, as in p4src: the entry that each stage hits, and the result.
//!
//! ```text
//! client:   source_guard ─▶ local_service ──────────────────────────────────────┐
//! metalink: port_role ─▶ access_port ─▶ access_vlan ─▶ endpoint ─▶ metalink_rx ─┴─▶ demux
//!
//! demux ─┬──────────────────────────▶ router ─┬─▶ ipv4_route ─▶ nexthop ─▶ sent
//!        └─▶ bucket ─┬────────────────┘       └─▶ metalink_tx ───────────▶ sent
//!                    └─▶ (client_seen)┘
//!
//! an answer by a metalink: return_source ─▶ metalink_tx ─▶ delivered
//! ```
//!
//! A [`Walk`] returns the keys to look up and receives the entries, so the same code walks through a plan in memory and
//! through a switch that has to be read. If the client's bucket has a draining router, it also needs the client's state
//! in the switch ([`Walk::awaited_presence`]). It ignores conditions that are in no table: a client's port and its role, rates, TTL
//! and MTU.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use dmux_tables::internal::{
    AccessLinkIndex, AccessPortAction, AccessPortKey, AccessVlanAction, AccessVlanKey, BucketAction, BucketKey,
    DemuxAction, DemuxKey, EndpointAction, EndpointIndex, EndpointKey, Ipv4RouteAction, Ipv4RouteKey,
    LocalServiceAction, LocalServiceKey, MetalinkRxAction, MetalinkRxKey, MetalinkTxAction, MetalinkTxKey,
    NexthopAction, NexthopIndex, NexthopKey, PortRole, PortRoleAction, PortRoleKey, Prefix, Priority8,
    ReturnSourceAction, ReturnSourceKey, RouterAction, RouterKey, SourceGuardAction, SourceGuardKey, VlanId,
};
use dmux_wire::internal::{DropReason, Ipv6Prefix};
use dmux_wire::{DMUX_PORT, GatewayId, MacAddr, PuntReason};

use super::presence::{Leaving, Presence};
use super::{Ingress, Metaframe, Question, metalink};
use crate::model::{Destination, RouterIndex};
use crate::plan::{Entry, Key};
use crate::selection::{client_cell, client_hash, flow_hash};

const IP_PROTOCOL_UDP: u8 = 17;

/// The result for the packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Sent to a router.
    Sent {
        /// The router's index.
        router: RouterIndex,
        /// The tunnel's destination.
        to: SocketAddrV4,
        /// The egress port.
        port: u16,
        /// The next hop's MAC address.
        neighbour: MacAddr,
    },
    /// Sent to the endpoint of a metalink.
    Delivered {
        endpoint: MacAddr,
        /// The egress port.
        port: u16,
        /// The VLAN id.
        vid: VlanId,
        /// The priority code point.
        pcp: Priority8,
        /// The egress queue.
        queue: Priority8,
    },
    /// Sent to the controller.
    Punted(PuntReason),
    /// Dropped, and counted under this reason.
    Dropped(DropReason),
}

impl Outcome {
    /// The egress port, if the packet is sent.
    pub fn port(&self) -> Option<u16> {
        match self {
            Self::Sent { port, .. } | Self::Delivered { port, .. } => Some(*port),
            Self::Punted(_) | Self::Dropped(_) => None,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent { router, to, port, neighbour } => {
                write!(f, "to router {router} at {to}, by port {port} and neighbour {neighbour}")
            }
            Self::Delivered { endpoint, port, vid, pcp, queue } => {
                write!(
                    f,
                    "to endpoint {endpoint} by port {port}, on VLAN {vid} with priority {pcp}, from queue {queue}"
                )
            }
            Self::Punted(reason) => write!(f, "to the controller: {reason}"),
            Self::Dropped(reason) => write!(f, "dropped: {reason}"),
        }
    }
}

/// A lookup in one table: the keys that match the packet, by descending precedence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    pub(crate) keys: Vec<Key>,
}

impl Lookup {
    pub fn one(key: impl Into<Key>) -> Self {
        Self { keys: vec![key.into()] }
    }

    pub fn longest(address: Ipv4Addr, key: impl Fn(Prefix<Ipv4Addr>) -> Key) -> Self {
        let prefix = |length| {
            let masked = crate::model::Ipv4Prefix::containing(address, length).address();
            Prefix::new(masked, length)
        };
        Self { keys: (0..=32).rev().filter_map(prefix).map(key).collect() }
    }

    #[doc(hidden)]
    pub fn longest_ipv6(address: Ipv6Addr, key: impl Fn(Prefix<Ipv6Addr>) -> Key) -> Self {
        let prefix = |length| Prefix::new(Ipv6Prefix::containing(address, length).address(), length);
        Self { keys: (0..=128).rev().filter_map(prefix).map(key).collect() }
    }

    /// The keys, by descending precedence.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// The table's name.
    pub fn table(&self) -> &'static str {
        self.keys.first().map_or("", Key::table_name)
    }

    /// The matching entry with the highest precedence.
    pub fn best(&self, entry: impl FnMut(&Key) -> Option<Entry>) -> Option<Entry> {
        self.keys.iter().find_map(entry)
    }
}

/// A stage that the packet passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hop {
    /// The lookup.
    pub lookup: Lookup,
    /// The matching entry; `None` for a miss.
    pub hit: Option<Entry>,
}

/// The next stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    PortRole(Metaframe),
    AccessPort(Metaframe),
    AccessVlan(AccessLinkIndex, Metaframe),
    Endpoint(Metaframe),
    MetalinkRx(EndpointIndex, Metaframe),
    SourceGuard,
    LocalService,
    Demux,
    /// The set, and its number of buckets minus one.
    Bucket(dmux_tables::internal::SetId, u16),
    /// Waits for the client's state at a draining router.
    Leaving(Leaving),
    Router(RouterIndex),
    Route(RouterIndex, SocketAddrV4),
    Nexthop(RouterIndex, SocketAddrV4, NexthopIndex),
    /// For an answer: its sender, and the metalink that it leaves by.
    ReturnSource(SocketAddrV4, MetalinkTxKey),
    /// To this router, or to the metalink's endpoint if `None`.
    MetalinkTx(Option<RouterIndex>, MetalinkTxKey),
}

/// A walk, in progress or complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Walk {
    question: Question,
    hops: Vec<Hop>,
    leaving: Option<Leaving>,
    /// The next stage, or the result.
    at: Result<Stage, Outcome>,
}

impl Walk {
    /// Starts at the packet's arrival.
    pub fn new(question: Question) -> Self {
        let first = match question.way {
            Ingress::Outside => Stage::SourceGuard,
            Ingress::Controller => Stage::LocalService,
            Ingress::Metalink(metaframe) => Stage::PortRole(metaframe),
        };
        Self { question, hops: Vec::new(), leaving: None, at: Ok(first) }
    }

    /// Runs a complete walk with this source of entries and the client's state at a draining router.
    pub fn through(question: Question, presence: Presence, entry: impl Fn(&Key) -> Option<Entry>) -> Self {
        Self::new(question).finish(presence, entry)
    }

    /// Completes a walk in the same way.
    pub fn finish(mut self, presence: Presence, entry: impl Fn(&Key) -> Option<Entry>) -> Self {
        loop {
            if self.awaited_presence().is_some() {
                self.set_presence(presence);
            }
            let Some(lookup) = self.next() else { return self };
            let hit = lookup.best(&entry);
            self.found(lookup, hit);
        }
    }

    /// The walk of a router's answer to a packet from a metalink, starting at the check of the router. If the packet
    /// reaches no router, the walk of any answer. `None` for clients, because their answers need not pass this gateway.
    pub fn back(&self) -> Option<Self> {
        let Ingress::Metalink(Metaframe { mli, .. }) = self.question.way else { return None };
        let Question { client_port, destination, .. } = self.question;
        let key = MetalinkTxKey { gateway: GatewayId(client_port), mli, protocol: destination.protocol };
        let first = match self.outcome() {
            Some(Outcome::Sent { to, .. }) => Stage::ReturnSource(to, key),
            _ => Stage::MetalinkTx(None, key),
        };
        Some(Self { question: self.question, hops: Vec::new(), leaving: None, at: Ok(first) })
    }

    /// The draining router for which the client's state is needed. No lookup is possible until then.
    pub fn awaited_presence(&self) -> Option<Leaving> {
        match self.at {
            Ok(Stage::Leaving(leaving)) => Some(leaving),
            _ => None,
        }
    }

    /// Provides the state requested by [`Walk::awaited_presence`].
    pub fn set_presence(&mut self, presence: Presence) {
        if let Some(Leaving { cell, .. }) = self.awaited_presence() {
            self.set_presence_of_cell(cell, presence);
        }
    }

    /// Provides the state requested by [`Walk::awaited_presence`], as read from this cell.
    pub fn set_presence_of_cell(&mut self, cell: u32, presence: Presence) {
        if let Some(leaving) = self.awaited_presence() {
            self.leave(Leaving { cell, presence, ..leaving });
        }
    }

    fn leave(&mut self, leaving: Leaving) {
        self.leaving = Some(leaving);
        self.at = Ok(Stage::Router(if leaving.presence.stays() { leaving.router } else { leaving.heir }));
    }

    /// The draining router in the client's bucket, if any.
    pub fn leaving(&self) -> Option<Leaving> {
        self.leaving
    }

    /// The next lookup; `None` at the end, and while [`Walk::awaited_presence`] returns a router.
    pub fn next(&self) -> Option<Lookup> {
        let question = &self.question;
        Some(match self.at.ok()? {
            Stage::PortRole(Metaframe { port, .. }) => Lookup::one(PortRoleKey { port }),
            Stage::AccessPort(Metaframe { port, .. }) => Lookup::one(AccessPortKey { port }),
            Stage::AccessVlan(link, Metaframe { vid, .. }) => Lookup::one(AccessVlanKey { link, vid }),
            Stage::Endpoint(Metaframe { port, src, .. }) => Lookup::one(EndpointKey { port, src }),
            Stage::MetalinkRx(endpoint, Metaframe { mli, .. }) => Lookup::one(MetalinkRxKey { endpoint, mli }),
            Stage::SourceGuard => Lookup::longest(question.client, |src| SourceGuardKey { src }.into()),
            Stage::LocalService => {
                let (protocol, dst_port) = (IP_PROTOCOL_UDP, DMUX_PORT);
                Lookup::one(LocalServiceKey { dst: question.service, protocol, dst_port })
            }
            Stage::Demux => {
                let Destination { protocol, provider } = question.destination;
                Lookup::one(DemuxKey { protocol, provider })
            }
            Stage::Bucket(set, mask) => Lookup::one(BucketKey { set, bucket: client_hash(question.client) & mask }),
            Stage::Leaving(_) => return None,
            Stage::Router(router) => Lookup::one(RouterKey { router: dmux_tables::internal::RouterIndex(router.0) }),
            Stage::Route(_, to) => Lookup::longest(*to.ip(), |dst| Ipv4RouteKey { dst }.into()),
            Stage::Nexthop(_, _, nexthop) => Lookup::one(NexthopKey { nexthop }),
            Stage::ReturnSource(router, MetalinkTxKey { protocol, .. }) => {
                Lookup::one(ReturnSourceKey { src: *router.ip(), src_port: router.port(), protocol })
            }
            Stage::MetalinkTx(_, key) => Lookup::one(key),
        })
    }

    /// Provides the result of [`Walk::next`].
    pub fn found(&mut self, lookup: Lookup, hit: Option<Entry>) {
        if let Ok(stage) = self.at {
            self.at = self.next_step(stage, hit);
        }
        if let Some(leaving) = self.awaited_presence().filter(|leaving| leaving.presence == Presence::Learning) {
            self.leave(leaving);
        }
        self.hops.push(Hop { lookup, hit });
    }

    /// The next step after a hit or a miss, as in p4src. An entry of a different table counts as a miss.
    fn next_step(&mut self, stage: Stage, hit: Option<Entry>) -> Result<Stage, Outcome> {
        let dropped = |reason| Err(Outcome::Dropped(reason));
        match (stage, hit) {
            (Stage::PortRole(metaframe), Some(Entry::PortRole(_, PortRoleAction::SetRole { role, .. }))) => {
                match role {
                    PortRole::Access => Ok(Stage::AccessPort(metaframe)),
                    PortRole::Wan => dropped(DropReason::UnsupportedEthertype),
                    PortRole::Cpu => dropped(DropReason::NoPortRole),
                }
            }
            (Stage::PortRole(_), _) => dropped(DropReason::NoPortRole),
            (Stage::AccessPort(metaframe), Some(Entry::AccessPort(_, action))) => {
                let AccessPortAction::SetAccessLink { link, gateway, gateway_addr, .. } = action;
                (self.question.client_port, self.question.service) = (gateway.0, gateway_addr);
                Ok(Stage::AccessVlan(link, metaframe))
            }
            (Stage::AccessPort(_), _) => dropped(DropReason::NoPortRole),
            (Stage::AccessVlan(_, metaframe), Some(Entry::AccessVlan(_, AccessVlanAction::Provisioned))) => {
                Ok(Stage::Endpoint(metaframe))
            }
            // Metalinks use provisioned VLANs only.
            (Stage::AccessVlan(..), Some(_)) => dropped(DropReason::UnknownMetalink),
            (Stage::AccessVlan(..), None) => dropped(DropReason::WrongVlan),
            (Stage::Endpoint(metaframe), Some(Entry::Endpoint(_, EndpointAction::SetEndpoint { endpoint }))) => {
                Ok(Stage::MetalinkRx(endpoint, metaframe))
            }
            (Stage::Endpoint(_), _) => dropped(DropReason::UnknownEndpoint),
            (Stage::MetalinkRx(..), Some(Entry::MetalinkRx(_, action))) => match action {
                MetalinkRxAction::Metalink { protocol, provider, .. } => {
                    self.question.destination = Destination { protocol, provider };
                    Ok(Stage::Demux)
                }
                MetalinkRxAction::MetalinkControl { .. } => Err(Outcome::Punted(PuntReason::MetalinkControl)),
            },
            (Stage::MetalinkRx(..), _) => dropped(DropReason::UnknownMetalink),
            (Stage::SourceGuard, Some(Entry::SourceGuard(_, SourceGuardAction::Deny))) => {
                dropped(DropReason::SpoofedSource)
            }
            (Stage::SourceGuard, _) => Ok(Stage::LocalService),
            (Stage::LocalService, Some(Entry::LocalService(_, LocalServiceAction::ShimService { .. }))) => {
                Ok(Stage::Demux)
            }
            (Stage::LocalService, Some(_)) => dropped(DropReason::BadShimKind),
            // Routed like any other destination, into the dmux-prefix, where the address is unused.
            (Stage::LocalService, None) => dropped(DropReason::NoService),
            (Stage::Demux, Some(Entry::Demux(_, DemuxAction::ToRouter { router }))) => {
                Ok(Stage::Router(RouterIndex(router.0)))
            }
            (Stage::Demux, Some(Entry::Demux(_, DemuxAction::ToSet { set, mask }))) => Ok(Stage::Bucket(set, mask)),
            (Stage::Demux, _) => dropped(DropReason::NoRoute),
            (Stage::Bucket(..), Some(Entry::Bucket(_, BucketAction::ToRouter { router }))) => {
                Ok(Stage::Router(RouterIndex(router.0)))
            }
            (
                Stage::Bucket(..),
                Some(Entry::Bucket(_, BucketAction::ToDraining { leaving, router, idle, learning })),
            ) => {
                let leaving = RouterIndex(leaving.0);
                Ok(Stage::Leaving(Leaving {
                    router: leaving,
                    heir: RouterIndex(router.0),
                    idle,
                    cell: client_cell(self.question.client, leaving),
                    presence: if learning != 0 { Presence::Learning } else { Presence::Unknown },
                }))
            }
            (Stage::Bucket(..), _) => dropped(DropReason::NoBucket),
            (Stage::Router(router), Some(Entry::Router(_, RouterAction::Tunnel { dst, dst_port }))) => {
                Ok(Stage::Route(router, SocketAddrV4::new(dst, dst_port)))
            }
            (Stage::Router(router), Some(Entry::Router(_, RouterAction::ToMetalink { mli, gateway }))) => {
                let protocol = self.question.destination.protocol;
                Ok(Stage::MetalinkTx(Some(router), MetalinkTxKey { gateway, mli, protocol }))
            }
            (Stage::Router(_), _) => dropped(DropReason::NoRouter),
            (Stage::Route(router, to), Some(Entry::Ipv4Route(_, Ipv4RouteAction::Via { nexthop }))) => {
                Ok(Stage::Nexthop(router, to, nexthop))
            }
            (Stage::Route(router, to), Some(Entry::Ipv4Route(_, Ipv4RouteAction::ViaGroup { first, mask }))) => {
                let member = first.0.wrapping_add(self.flow_hash() & mask);
                Ok(Stage::Nexthop(router, to, NexthopIndex(member)))
            }
            (Stage::Route(..), Some(_)) => dropped(DropReason::NoService),
            (Stage::Route(..), None) => dropped(DropReason::NoIpv4Route),
            (Stage::Nexthop(router, to, _), Some(Entry::Nexthop(_, action))) => {
                let NexthopAction::SetNexthop { port, dst_mac, .. } = action;
                Err(Outcome::Sent { router, to, port: port.get(), neighbour: dst_mac })
            }
            (Stage::Nexthop(..), _) => dropped(DropReason::NoNexthop),
            (Stage::ReturnSource(_, key), Some(Entry::ReturnSource(_, ReturnSourceAction::AcceptReturn))) => {
                Ok(Stage::MetalinkTx(None, key))
            }
            (Stage::ReturnSource(..), _) => dropped(DropReason::UnregisteredReturner),
            (Stage::MetalinkTx(router, key), Some(Entry::MetalinkTx(_, action))) => {
                let MetalinkTxAction::SendMetalink { port, dst_mac, vid, pcp, queue, .. } = action;
                let port = port.get();
                Err(match router {
                    Some(router) => {
                        Outcome::Sent { router, to: metalink::address(key.mli, key.gateway), port, neighbour: dst_mac }
                    }
                    None => Outcome::Delivered { endpoint: dst_mac, port, vid, pcp, queue },
                })
            }
            (Stage::MetalinkTx(..), _) => dropped(DropReason::UnknownMetalink),
            // This stage has no lookup.
            (stage @ Stage::Leaving(_), _) => Ok(stage),
        }
    }

    fn flow_hash(&self) -> u16 {
        let Question { client, client_port, service, way, .. } = self.question;
        // A metaframe has no UDP ports.
        let (client_port, port) = if let Ingress::Metalink(_) = way { (0, 0) } else { (client_port, DMUX_PORT) };
        flow_hash(SocketAddrV4::new(client, client_port), SocketAddrV4::new(service, port))
    }

    /// The packet; for a metaframe, as converted by the stages so far.
    pub fn question(&self) -> &Question {
        &self.question
    }

    /// The stages so far.
    pub fn hops(&self) -> &[Hop] {
        &self.hops
    }

    /// The result; `None` while lookups remain.
    pub fn outcome(&self) -> Option<Outcome> {
        self.at.err()
    }

    /// The client's bucket, if one was looked up.
    pub fn bucket(&self) -> Option<u16> {
        self.hops.iter().find_map(|hop| match hop.lookup.keys() {
            [Key::Bucket(key)] => Some(key.bucket),
            _ => None,
        })
    }

    /// The selected router, whether or not it is reachable.
    pub fn router(&self) -> Option<RouterIndex> {
        self.hops.iter().rev().find_map(|hop| match hop.hit {
            Some(Entry::Bucket(_, BucketAction::ToRouter { router })) => Some(RouterIndex(router.0)),
            Some(Entry::Bucket(_, BucketAction::ToDraining { .. })) => {
                let leaving = self.leaving?;
                Some(if leaving.presence.stays() { leaving.router } else { leaving.heir })
            }
            Some(Entry::Demux(_, DemuxAction::ToRouter { router })) => Some(RouterIndex(router.0)),
            _ => None,
        })
    }
}
