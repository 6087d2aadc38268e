//! The promises of `dmux status`: what a gateway has to do for its clients, and whether it has been seen to do it.
//! Pure.
//!
//! A promise is one such duty, for example that a next hop answers or that a group is served. Evidence is what the
//! controller has observed to pass the switch. `gateway.rs` gathers it into [`Facts`].
//!
//! ```text
//!   configuration, replicated state ──▶ `Promise::all` ──▶ `judge`, with the evidence ──▶ `Verdict`
//!                                                                                           │
//!                                             `Ledger`: findings, counts, the list ◀────────┘
//! ```
//!
//! "All is well" means that there is no finding, and each promise without fresh evidence has one. So a fault that
//! nobody has thought of shows as a promise that is not seen.
//!
//! A group is a load-balanced address and port, and its members are its servers. A router is a daemon that serves one
//! protocol's clients. An access link is a LAN, its hosts are endpoints, and a metalink is a rate that one has leased.
//! The agent is the daemon on the gateway's machine that has the tunnels to joined machines.

mod endpoints;
mod judge;
mod ledger;
mod public_ports;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_api::states::{AnnouncementState, FindingKind, PromiseKind, PromiseState, Severity};
use dmux_api::v1;
use dmux_wire::GatewayId;

pub(super) use self::ledger::Ledger;
use super::clients::{Offer, Offers};
use crate::actor::evidence::{Evidence, Sign};
use crate::api::names::GatewayNames;
use crate::disk::WriteTest;
use crate::entrance::{Passage, Route, Target};
use crate::internal::model::filters::Service;
use crate::internal::model::{Destination, GroupAddress};
use crate::internal::path_checks::tunnels::Tunnel;
use crate::machines::internal::PortReport;
use crate::problem::Problem;
use crate::site::{AccessLan, SiteConfig};

/// What is known about one gateway at one moment.
pub(super) struct Facts<'a> {
    /// The gateway as commands name it.
    pub name: &'a str,
    pub names: &'a GatewayNames,
    pub site: &'a SiteConfig,
    /// The severity of a failure: a warning while the gateway gets no clients.
    pub outage: Severity,
    pub evidence: &'a Evidence,
    /// The switch has a finding that explains why nothing passes it.
    pub is_switch_down: bool,
    /// The configured ports that have no link, or that the switch lacks.
    pub ports_down: Vec<u16>,
    /// The ports that the switch has; `None` if it does not list them.
    pub ports_of_switch: Option<Vec<u32>>,
    /// The upstream routers. The link to the agent is left out.
    pub next_hops: Vec<v1::NextHop>,
    /// Whether IPv6 clients go on arriving when no IPv6 next hop answers.
    pub keeps_ipv6_clients: bool,
    /// The probed gateways of the own cluster, and those of them that count as unreachable.
    pub probed: Vec<GatewayId>,
    pub unreachable: Vec<GatewayId>,
    /// The protocols and groups that clients may ask for, each with who serves it.
    pub offers: Offers,
    /// Interval of the routers' keepalives.
    pub keepalive: Duration,
    /// The numbers of all routers, and of the members here.
    pub routers: usize,
    pub members: usize,
    pub has_metalinks: bool,
    pub queues: Queues,
    pub announcement: AnnouncementState,
    /// The checks that its machine makes as a client.
    pub entrance: Vec<(Route, Passage)>,
    /// `None` if the gateway has no agent.
    pub agent: Option<AgentState>,
    /// At a gateway with one address: the address of the groups whose ports it opens there, and the tests of those.
    pub public_groups: Option<Ipv4Addr>,
    pub port_tests: &'a [PortReport],
    pub disk: WriteTest,
    /// The disk has a finding.
    pub is_disk_failing: bool,
}

/// Whether nothing passes between the controller and its switch. All other failures are then only its effects.
pub(super) fn is_cut_off(is_switch_down: bool, evidence: &Evidence) -> bool {
    is_switch_down || evidence.cpu_port == Sign::Missing
}

/// The queues that give metalinks their priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Queues {
    /// No metalink has been promised anything.
    Unused,
    /// The operator has set them up where the controller cannot see it.
    Vouched,
    /// The switch is disconnected, not ready or too slow.
    Unread,
    /// They have a finding.
    Faulty,
    InOrder,
}

/// The state of the gateway's agent, which has the tunnels to joined machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AgentState {
    /// It has a finding.
    Failing,
    /// It has not finished its first checks.
    Checking,
    /// The age of its last report.
    Reporting(Duration),
}

/// One thing that has to work at a gateway.
#[derive(Debug, Clone, Copy)]
pub(super) enum Promise<'a> {
    /// Frames pass between the controller and the switch.
    CpuPort,
    /// Metalinks have priority at the ports.
    Queues,
    /// This next hop answers.
    Uplink(&'a v1::NextHop),
    /// The anycast prefixes are announced.
    Announcement(AnnouncementState),
    /// The packets of clients arrive, wherever they come from.
    Entrance,
    /// The packets of this machine, acting as a client, arrive through the upstream router.
    EntranceFromSite(Route, Passage),
    /// UDP passes between this switch and another gateway's.
    Path(GatewayId),
    /// Packets pass a tunnel to another gateway.
    Tunnel(Tunnel),
    /// A router serves the clients of this protocol.
    Protocol(Offer<Destination>),
    /// A member serves the clients of this anycast group.
    Group(Offer<GroupAddress>),
    /// The programs behind the members here answer. A kernel accepts connections for one that hangs.
    Servers,
    /// Visitors reach this group at the address of the gateway's machine.
    PublicPort(Offer<GroupAddress>),
    /// Frames arrive from this access link.
    Lan(&'a AccessLan),
    /// The endpoints on this access link keep up their leases.
    Endpoints(&'a AccessLan),
    /// The agent reports, and its checks pass.
    Agent(AgentState),
    /// The data directory can be written.
    Disk,
}

impl<'a> Promise<'a> {
    /// The promises that apply to this gateway.
    pub fn all(facts: &'a Facts<'_>) -> Vec<Self> {
        let mut all = vec![Self::CpuPort, Self::Disk, Self::Entrance];
        if facts.queues != Queues::Unused {
            all.push(Self::Queues);
        }
        if facts.announcement != AnnouncementState::NotConfigured {
            all.push(Self::Announcement(facts.announcement));
        }
        all.extend(facts.entrance.iter().map(|&(route, passage)| Self::EntranceFromSite(route, passage)));
        all.extend(facts.agent.map(Self::Agent));
        all.extend(facts.next_hops.iter().map(Self::Uplink));
        all.extend(facts.site.access_links.iter().map(Self::Lan));
        all.extend(facts.site.access_links.iter().map(Self::Endpoints));
        all.extend(facts.probed.iter().copied().map(Self::Path));
        all.extend(facts.evidence.tunnels.keys().copied().map(Self::Tunnel));
        all.extend(facts.offers.protocols.iter().copied().map(Self::Protocol));
        all.extend(facts.offers.groups.iter().copied().map(Self::Group));
        let public =
            facts.offers.groups.iter().filter(|offer| Some(*offer.service.address.ip()) == facts.public_groups);
        all.extend(public.copied().map(Self::PublicPort));
        if facts.members > 0 {
            all.push(Self::Servers);
        }
        all
    }

    fn kind(self) -> PromiseKind {
        match self {
            Self::CpuPort => PromiseKind::CpuPort,
            Self::Queues => PromiseKind::Queues,
            Self::Uplink(_) => PromiseKind::Uplink,
            Self::Announcement(_) => PromiseKind::Announcement,
            Self::Entrance | Self::EntranceFromSite(..) => PromiseKind::Entrance,
            Self::Path(_) => PromiseKind::Path,
            Self::Tunnel(_) => PromiseKind::Tunnel,
            Self::Protocol(_) => PromiseKind::Protocol,
            Self::Group(_) => PromiseKind::Group,
            Self::Servers => PromiseKind::Servers,
            Self::Lan(_) => PromiseKind::Lan,
            Self::Endpoints(_) => PromiseKind::Endpoints,
            Self::PublicPort(_) => PromiseKind::PublicPort,
            Self::Agent(_) => PromiseKind::Agent,
            Self::Disk => PromiseKind::Disk,
        }
    }

    /// Which one of its kind it is.
    fn subject(self, names: &GatewayNames) -> String {
        match self {
            Self::CpuPort
            | Self::Queues
            | Self::Announcement(_)
            | Self::Entrance
            | Self::Servers
            | Self::Agent(_)
            | Self::Disk => String::new(),
            Self::EntranceFromSite(route, _) => route.to.to_string(),
            Self::Uplink(hop) if hop.ipv6 => format!("{} (IPv6)", hop.name),
            Self::Uplink(hop) => hop.name.clone(),
            Self::Path(to) => format!("to {}", names.name(to)),
            Self::Tunnel(Tunnel { to, carries }) => format!("to {} ({carries})", names.name(to)),
            Self::Protocol(Offer { service, .. }) if service == Destination::any(service.protocol) => {
                service.protocol.to_string()
            }
            Self::Protocol(Offer { service, .. }) => format!("{} of provider {}", service.protocol, service.provider),
            Self::Group(offer) => offer.service.to_string(),
            Self::PublicPort(offer) => public_ports::name(offer.service),
            Self::Lan(lan) | Self::Endpoints(lan) => lan.name.clone(),
        }
    }

    /// The service that its finding names in a field, so that the findings of other gateways can be matched with it.
    fn service(self) -> Option<Service> {
        match self {
            Self::EntranceFromSite(Route { to: Target::Group { group, .. }, .. }, _) => Some(Service::Group(group)),
            _ => None,
        }
    }

    /// Whether its evidence has to come through the switch.
    fn needs_switch(self) -> bool {
        match self {
            Self::Queues | Self::Uplink(_) | Self::Path(_) | Self::Tunnel(_) => true,
            Self::Protocol(_) | Self::Group(_) | Self::Lan(_) | Self::EntranceFromSite(..) => true,
            Self::PublicPort(_) | Self::Endpoints(_) => true,
            Self::CpuPort | Self::Announcement(_) | Self::Entrance | Self::Servers | Self::Agent(_) | Self::Disk => {
                false
            }
        }
    }
}

/// The judgement about one promise.
#[derive(Debug)]
enum Verdict {
    Working {
        evidence: &'static str,
        /// `None` for a state that holds at present.
        age: Option<Duration>,
    },
    /// The promise is broken. `None` if another check has already made a finding that knows more.
    Failing(Option<Failure>),
    /// There is no fresh evidence. Has the age of the last evidence, if there was any.
    NotSeen(Option<Duration>),
    /// Nothing can be seen, because nothing passes the switch. That has a finding.
    SwitchCutOff,
    /// A gateway has no way to check it. The text completes "not checked:".
    Unchecked(&'static str),
}

impl Verdict {
    fn state(&self) -> PromiseState {
        match self {
            Self::Working { .. } => PromiseState::Working,
            Self::Failing(_) => PromiseState::Failing,
            Self::NotSeen(_) | Self::SwitchCutOff => PromiseState::NotSeen,
            Self::Unchecked(_) => PromiseState::Unchecked,
        }
    }
}

/// The finding of a promise.
#[derive(Debug)]
struct Failure {
    severity: Severity,
    kind: FindingKind,
    /// The gateway whose name begins the cause, if that is not the own one.
    other_gateway: Option<GatewayId>,
    problem: Problem,
}
