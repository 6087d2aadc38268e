//! Follows one packet through the switch's tables, for `dmux explain`: the entry that it hits in each, and the result.
//!
//! This file mirrors the control flow of p4src. Each `after_…` function does what the program does after that table. A
//! packet comes tunnelled from a client, or as a *metaframe* by a *metalink*: the virtual link of a host on an access
//! LAN, which its *MLI* identifies. The words in the drawing are the names of tables:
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
//! A [`Walk`] does no lookups itself. [`Walk::next`] returns the keys to look up, and [`Walk::found`] takes the entry.
//! So the same code walks through planned entries in memory and through a switch that has to be read.
//!
//! If the client's hash bucket has a draining router, the walk pauses at [`Walk::awaited_presence`]. The caller then
//! has to say whether that router still has the client, which the register `client_seen` shows.
//!
//! A walk ignores conditions that are in no table: a client's port and its role, rates, TTL and MTU.

use std::net::SocketAddrV4;

use dmux_tables::internal::{
    AccessLinkIndex, AccessPortAction, AccessPortKey, AccessVlanAction, AccessVlanKey, BucketAction, BucketKey,
    DemuxAction, DemuxKey, EndpointAction, EndpointIndex, EndpointKey, Ipv4RouteAction, Ipv4RouteKey,
    LocalServiceAction, LocalServiceKey, MetalinkRxAction, MetalinkRxKey, MetalinkTxAction, MetalinkTxKey,
    NexthopAction, NexthopIndex, NexthopKey, PortRole, PortRoleAction, PortRoleKey, ReturnSourceAction,
    ReturnSourceKey, RouterAction, RouterKey, SourceGuardAction, SourceGuardKey,
};
use dmux_wire::internal::DropReason;
use dmux_wire::{DMUX_PORT, GatewayId, PuntReason};

use self::Position::{Done, Next};
use super::presence::{Leaving, Presence};
use super::{Hop, Ingress, Lookup, Metaframe, Outcome, Question, metalink};
use crate::model::{Destination, RouterIndex};
use crate::plan::{Entry, Key};
use crate::selection::{client_cell, client_hash, flow_hash};

const IP_PROTOCOL_UDP: u8 = 17;

/// The table in which a packet is looked up next, with the results of earlier tables that the rest of the walk needs.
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
    /// The set of hash buckets, and the mask for the client's hash: the number of buckets minus one.
    Bucket {
        set: dmux_tables::internal::SetId,
        mask: u16,
    },
    /// Waits for the client's state at a draining router.
    AwaitPresence(Leaving),
    Router(RouterIndex),
    /// The table `ipv4_route`, for the tunnel to this router at this address.
    Route(RouterIndex, SocketAddrV4),
    Nexthop(RouterIndex, SocketAddrV4, NexthopIndex),
    /// For an answer: its sender, and the metalink that it leaves by.
    ReturnSource(SocketAddrV4, MetalinkTxKey),
    /// To this router, or to the metalink's endpoint if `None`.
    MetalinkTx(Option<RouterIndex>, MetalinkTxKey),
}

/// How far a walk has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    Next(Stage),
    Done(Outcome),
}

/// A walk, in progress or complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Walk {
    question: Question,
    hops: Vec<Hop>,
    leaving: Option<Leaving>,
    at: Position,
}

impl Walk {
    /// Starts at the packet's arrival.
    pub fn new(question: Question) -> Self {
        let first = match question.way {
            Ingress::Outside => Stage::SourceGuard,
            Ingress::Controller => Stage::LocalService,
            Ingress::Metalink(metaframe) => Stage::PortRole(metaframe),
        };
        Self { question, hops: Vec::new(), leaving: None, at: Next(first) }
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
        // For a metalink, the gateway's id takes the place of the client's port.
        let Question { client_port, destination, .. } = self.question;
        let key = MetalinkTxKey { gateway: GatewayId(client_port), mli, protocol: destination.protocol };
        let first = match self.outcome() {
            Some(Outcome::Sent { to, .. }) => Stage::ReturnSource(to, key),
            _ => Stage::MetalinkTx(None, key),
        };
        Some(Self { question: self.question, hops: Vec::new(), leaving: None, at: Next(first) })
    }

    /// The draining router for which the client's state is needed. No lookup is possible until then.
    pub fn awaited_presence(&self) -> Option<Leaving> {
        match self.at {
            Next(Stage::AwaitPresence(leaving)) => Some(leaving),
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
            self.continue_with_presence(Leaving { cell, presence, ..leaving });
        }
    }

    fn continue_with_presence(&mut self, leaving: Leaving) {
        self.leaving = Some(leaving);
        self.at = Next(Stage::Router(leaving.router_of_client()));
    }

    /// The draining router in the client's bucket, if any.
    pub fn leaving(&self) -> Option<Leaving> {
        self.leaving
    }

    /// The next lookup; `None` at the end, and while [`Walk::awaited_presence`] returns a router.
    pub fn next(&self) -> Option<Lookup> {
        let question = &self.question;
        let Next(stage) = self.at else { return None };
        Some(match stage {
            Stage::PortRole(Metaframe { port, .. }) => Lookup::one(PortRoleKey { port }),
            Stage::AccessPort(Metaframe { port, .. }) => Lookup::one(AccessPortKey { port }),
            Stage::AccessVlan(link, Metaframe { vid, .. }) => Lookup::one(AccessVlanKey { link, vid }),
            Stage::Endpoint(Metaframe { port, src, .. }) => Lookup::one(EndpointKey { port, src }),
            Stage::MetalinkRx(endpoint, Metaframe { mli, .. }) => Lookup::one(MetalinkRxKey { endpoint, mli }),
            Stage::SourceGuard => Lookup::longest(question.client, |src| SourceGuardKey { src }.into()),
            Stage::LocalService => {
                Lookup::one(LocalServiceKey { dst: question.service, protocol: IP_PROTOCOL_UDP, dst_port: DMUX_PORT })
            }
            Stage::Demux => {
                let Destination { protocol, provider } = question.destination;
                Lookup::one(DemuxKey { protocol, provider })
            }
            Stage::Bucket { set, mask } => Lookup::one(BucketKey { set, bucket: client_hash(question.client) & mask }),
            Stage::AwaitPresence(_) => return None,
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
        if let Next(stage) = self.at {
            self.at = self.next_step(stage, hit);
        }
        // While the switch learns, every client stays at the draining router, so no register has to be read.
        if let Some(leaving) = self.awaited_presence()
            && leaving.presence == Presence::Learning
        {
            self.continue_with_presence(leaving);
        }
        self.hops.push(Hop { lookup, hit });
    }

    /// The position after a hit or a miss, as in p4src. An entry of a different table counts as a miss.
    fn next_step(&mut self, stage: Stage, hit: Option<Entry>) -> Position {
        match stage {
            Stage::PortRole(metaframe) => after_port_role(metaframe, hit),
            Stage::AccessPort(metaframe) => self.after_access_port(metaframe, hit),
            Stage::AccessVlan(_, metaframe) => after_access_vlan(metaframe, hit),
            Stage::Endpoint(metaframe) => after_endpoint(metaframe, hit),
            Stage::MetalinkRx(..) => self.after_metalink_rx(hit),

            Stage::SourceGuard => after_source_guard(hit),
            Stage::LocalService => after_local_service(hit),

            Stage::Demux => after_demux(hit),
            Stage::Bucket { .. } => self.after_bucket(hit),
            // This stage has no lookup.
            Stage::AwaitPresence(_) => Next(stage),
            Stage::Router(router) => self.after_router(router, hit),
            Stage::Route(router, to) => self.after_route(router, to, hit),
            Stage::Nexthop(router, to, _) => after_nexthop(router, to, hit),

            Stage::ReturnSource(_, key) => after_return_source(key, hit),
            Stage::MetalinkTx(router, key) => after_metalink_tx(router, key, hit),
        }
    }

    fn after_access_port(&mut self, metaframe: Metaframe, hit: Option<Entry>) -> Position {
        let Some(Entry::AccessPort(_, action)) = hit else { return dropped(DropReason::NoPortRole) };
        let AccessPortAction::SetAccessLink { link, gateway, gateway_addr, .. } = action;
        // The switch turns the metaframe into a tunnelled packet, with these values as its source port and destination.
        self.question.client_port = gateway.0;
        self.question.service = gateway_addr;
        Next(Stage::AccessVlan(link, metaframe))
    }

    fn after_metalink_rx(&mut self, hit: Option<Entry>) -> Position {
        let Some(Entry::MetalinkRx(_, action)) = hit else { return dropped(DropReason::UnknownMetalink) };
        match action {
            MetalinkRxAction::Metalink { protocol, provider, .. } => {
                self.question.destination = Destination { protocol, provider };
                Next(Stage::Demux)
            }
            MetalinkRxAction::MetalinkControl { .. } => Done(Outcome::Punted(PuntReason::MetalinkControl)),
        }
    }

    fn after_bucket(&self, hit: Option<Entry>) -> Position {
        match hit {
            Some(Entry::Bucket(_, BucketAction::ToRouter { router })) => Next(Stage::Router(RouterIndex(router.0))),
            Some(Entry::Bucket(_, BucketAction::ToDraining { leaving, router, idle, learning })) => {
                let leaving = RouterIndex(leaving.0);
                Next(Stage::AwaitPresence(Leaving {
                    router: leaving,
                    heir: RouterIndex(router.0),
                    idle,
                    cell: client_cell(self.question.client, leaving),
                    presence: if learning != 0 { Presence::Learning } else { Presence::Unknown },
                }))
            }
            _ => dropped(DropReason::NoBucket),
        }
    }

    fn after_router(&self, router: RouterIndex, hit: Option<Entry>) -> Position {
        match hit {
            Some(Entry::Router(_, RouterAction::Tunnel { dst, dst_port })) => {
                Next(Stage::Route(router, SocketAddrV4::new(dst, dst_port)))
            }
            Some(Entry::Router(_, RouterAction::ToMetalink { mli, gateway })) => {
                let protocol = self.question.destination.protocol;
                Next(Stage::MetalinkTx(Some(router), MetalinkTxKey { gateway, mli, protocol }))
            }
            _ => dropped(DropReason::NoRouter),
        }
    }

    fn after_route(&self, router: RouterIndex, to: SocketAddrV4, hit: Option<Entry>) -> Position {
        match hit {
            Some(Entry::Ipv4Route(_, Ipv4RouteAction::Via { nexthop })) => Next(Stage::Nexthop(router, to, nexthop)),
            Some(Entry::Ipv4Route(_, Ipv4RouteAction::ViaGroup { first, mask })) => {
                let member = first.0.wrapping_add(self.flow_hash() & mask);
                Next(Stage::Nexthop(router, to, NexthopIndex(member)))
            }
            // The router's address is in a prefix of the gateway itself.
            Some(_) => dropped(DropReason::NoService),
            None => dropped(DropReason::NoIpv4Route),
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
        match self.at {
            Next(_) => None,
            Done(outcome) => Some(outcome),
        }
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
            Some(Entry::Bucket(_, BucketAction::ToDraining { .. })) => self.leaving.map(Leaving::router_of_client),
            Some(Entry::Demux(_, DemuxAction::ToRouter { router })) => Some(RouterIndex(router.0)),
            _ => None,
        })
    }
}

fn dropped(reason: DropReason) -> Position {
    Done(Outcome::Dropped(reason))
}

fn after_port_role(metaframe: Metaframe, hit: Option<Entry>) -> Position {
    let Some(Entry::PortRole(_, PortRoleAction::SetRole { role, .. })) = hit else {
        return dropped(DropReason::NoPortRole);
    };
    match role {
        PortRole::Access => Next(Stage::AccessPort(metaframe)),
        PortRole::Wan => dropped(DropReason::UnsupportedEthertype),
        PortRole::Cpu => dropped(DropReason::NoPortRole),
    }
}

fn after_access_vlan(metaframe: Metaframe, hit: Option<Entry>) -> Position {
    match hit {
        Some(Entry::AccessVlan(_, AccessVlanAction::Provisioned)) => Next(Stage::Endpoint(metaframe)),
        // This is the VLAN on which hosts exchange frames directly. Metalinks use only the provisioned one.
        Some(_) => dropped(DropReason::UnknownMetalink),
        None => dropped(DropReason::WrongVlan),
    }
}

fn after_endpoint(metaframe: Metaframe, hit: Option<Entry>) -> Position {
    match hit {
        Some(Entry::Endpoint(_, EndpointAction::SetEndpoint { endpoint })) => {
            Next(Stage::MetalinkRx(endpoint, metaframe))
        }
        _ => dropped(DropReason::UnknownEndpoint),
    }
}

fn after_source_guard(hit: Option<Entry>) -> Position {
    match hit {
        Some(Entry::SourceGuard(_, SourceGuardAction::Deny)) => dropped(DropReason::SpoofedSource),
        _ => Next(Stage::LocalService),
    }
}

fn after_local_service(hit: Option<Entry>) -> Position {
    match hit {
        Some(Entry::LocalService(_, LocalServiceAction::ShimService { .. })) => Next(Stage::Demux),
        // The gateway's own address takes probes and answers, but no packets of clients.
        Some(_) => dropped(DropReason::BadShimKind),
        // The packet is routed, and the route of the gateways' anycast prefix drops it as one to an unused address.
        None => dropped(DropReason::NoService),
    }
}

fn after_demux(hit: Option<Entry>) -> Position {
    match hit {
        Some(Entry::Demux(_, DemuxAction::ToRouter { router })) => Next(Stage::Router(RouterIndex(router.0))),
        Some(Entry::Demux(_, DemuxAction::ToSet { set, mask })) => Next(Stage::Bucket { set, mask }),
        _ => dropped(DropReason::NoRoute),
    }
}

fn after_nexthop(router: RouterIndex, to: SocketAddrV4, hit: Option<Entry>) -> Position {
    let Some(Entry::Nexthop(_, action)) = hit else { return dropped(DropReason::NoNexthop) };
    let NexthopAction::SetNexthop { port, dst_mac, .. } = action;
    Done(Outcome::Sent { router, to, port: port.get(), neighbour: dst_mac })
}

fn after_return_source(key: MetalinkTxKey, hit: Option<Entry>) -> Position {
    match hit {
        Some(Entry::ReturnSource(_, ReturnSourceAction::AcceptReturn)) => Next(Stage::MetalinkTx(None, key)),
        _ => dropped(DropReason::UnregisteredReturner),
    }
}

fn after_metalink_tx(router: Option<RouterIndex>, key: MetalinkTxKey, hit: Option<Entry>) -> Position {
    let Some(Entry::MetalinkTx(_, action)) = hit else { return dropped(DropReason::UnknownMetalink) };
    let MetalinkTxAction::SendMetalink { port, dst_mac, vid, pcp, queue, .. } = action;
    let port = port.get();
    Done(match router {
        Some(router) => {
            Outcome::Sent { router, to: metalink::pseudo_address(key.mli, key.gateway), port, neighbour: dst_mac }
        }
        None => Outcome::Delivered { endpoint: dst_mac, port, vid, pcp, queue },
    })
}
