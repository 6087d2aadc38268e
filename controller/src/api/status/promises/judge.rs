//! The verdict about each kind of promise of `dmux status`. A promise is something that a gateway has to do. Pure.
//!
//! Most rules look at a `Sign`, which is the controller's last observation of one thing: seen some time ago, still
//! awaited, missing, or unobtainable.
//!
//! | verdict | meaning |
//! | --- | --- |
//! | `Working` | there is fresh evidence |
//! | `Failing(Some(…))` | there is evidence of a fault, and this is its finding |
//! | `Failing(None)` | the same, but another check has made the finding |
//! | `NotSeen` | there is no evidence yet, or it is too old |
//! | `SwitchCutOff` | nothing passes the switch, so there can be no evidence |
//! | `Unchecked` | a gateway has no way to find out |
//!
//! `Promise` in `mod.rs` says what each promise means. `outage` is the severity of a fault that fails clients. The CPU
//! port carries the frames between the switch and the controller, and so all evidence.

use std::time::Duration;

use dmux_api::states::{AnnouncementState, FindingKind as Kind, NextHopState, Severity};
use dmux_api::v1::NextHop;
use dmux_wire::{DMUX_PORT, GatewayId};

use super::{AgentState, Facts, Failure, Promise, Queues, Verdict, endpoints, is_cut_off, public_ports};
use crate::actor::evidence::{Sign, TunnelEvidence};
use crate::api::status::clients::{Offer, Supply};
use crate::disk::WriteTest;
use crate::entrance::{Passage, Route, Target};
use crate::internal::model::{Destination, GroupAddress};
use crate::internal::path_checks::tunnels::Tunnel;
use crate::problem::Problem;
use crate::site::AccessLan;

/// Age up to which evidence counts.
pub(super) const FRESH_FOR: Duration = Duration::from_secs(30);
/// The same for a group, because idle members are checked only once a minute.
const GROUP_FRESH_FOR: Duration = Duration::from_secs(150);
/// Further age that evidence may have for each probed gateway, and for each router or member. Each is three times the
/// time that one of them adds to a round of probes or checks.
const SLACK_FOR_A_GATEWAY: Duration = Duration::from_millis(150);
const SLACK_FOR_A_SERVER: Duration = Duration::from_millis(6);
/// Keepalives that a router's evidence may be old.
const FRESH_KEEPALIVES: u32 = 3;
/// Duration of a write from which the disk counts as hanging, and no longer as slow.
pub(super) const DISK_HANGS_AFTER: Duration = Duration::from_secs(10);
const COMPARE_PORTS: &str =
    "compare the numbers in `site.ports` with the switch's --port; `dmux get ports` lists its ports";

impl Facts<'_> {
    /// The verdict about one promise.
    pub(super) fn judge(&self, promise: Promise<'_>) -> Verdict {
        let needs_frames = promise.needs_switch() && !self.has_no_link(promise);
        if needs_frames && is_cut_off(self.is_switch_down, self.evidence) {
            return Verdict::SwitchCutOff;
        }

        match promise {
            Promise::CpuPort => self.cpu_port(),
            Promise::Queues => self.queues(),
            Promise::Uplink(hop) => self.uplink(hop),
            Promise::Announcement(state) => announcement(state),
            Promise::Entrance => Verdict::Unchecked("the routes and firewalls between clients and gateways"),
            Promise::EntranceFromSite(route, passage) => entrance(route, passage),
            Promise::Path(to) => self.path(to),
            Promise::Tunnel(tunnel) => self.tunnel(tunnel),
            Promise::Protocol(offer) => self.protocol(offer),
            Promise::Group(offer) => self.group(offer),
            Promise::Servers => Verdict::Unchecked("the servers' applications, beyond their members' --check"),
            Promise::Lan(lan) => self.lan(lan),
            Promise::Endpoints(lan) => endpoints::judge(lan, &self.evidence.endpoint_faults),
            Promise::PublicPort(offer) => public_ports::judge(offer, self.port_tests),
            Promise::Agent(AgentState::Failing) => Verdict::Failing(None),
            Promise::Agent(AgentState::Checking) => Verdict::NotSeen(None),
            Promise::Agent(AgentState::Reporting(age)) => {
                Verdict::Working { evidence: "it has reported its checks", age: Some(age) }
            }
            Promise::Disk => self.disk(),
        }
    }

    /// Whether the ports of a promise have no link. The switch reports that by itself, so it is known even if no frame
    /// passes.
    fn has_no_link(&self, promise: Promise<'_>) -> bool {
        if self.is_switch_down {
            return false;
        }
        match promise {
            Promise::Uplink(hop) => hop.state() == NextHopState::NoLink,
            Promise::Lan(lan) => lan.ports.iter().all(|port| self.ports_down.contains(port)),
            _ => false,
        }
    }

    fn lacks_port(&self, port: u32) -> bool {
        self.ports_of_switch.as_ref().is_some_and(|ports| !ports.contains(&port))
    }

    fn cpu_port(&self) -> Verdict {
        if self.is_switch_down {
            return Verdict::Failing(None);
        }
        if self.evidence.cpu_port != Sign::Missing {
            return verdict_by_age(self.evidence.cpu_port, FRESH_FOR);
        }
        failing(
            self.outage,
            Kind::SwitchDown,
            "its switch has its entries, but no frame that the controller has sent into it has come back".to_owned(),
            format!(
                "compare `site.cpu_port`, which is {}, with the switch's CPU port, and check the interface of that port if it has one",
                self.site.cpu_port
            ),
        )
    }

    fn queues(&self) -> Verdict {
        match self.queues {
            Queues::InOrder => Verdict::Working { evidence: "each port with metalinks has its queues", age: None },
            Queues::Faulty => Verdict::Failing(None),
            Queues::Unread => Verdict::NotSeen(None),
            Queues::Unused | Queues::Vouched => Verdict::Unchecked("the queues of `has_priority_queues`"),
        }
    }

    fn sign_of(&self, hop: &NextHop) -> Sign {
        let signs = if hop.ipv6 { &self.evidence.ipv6_next_hops } else { &self.evidence.next_hops };
        signs.get(&hop.name).copied().unwrap_or(Sign::Unobtainable("the next hops that are given by `mac`"))
    }

    /// Whether a next hop has no link or does not answer.
    fn is_dead(&self, hop: &NextHop) -> bool {
        matches!(hop.state(), NextHopState::Unreachable | NextHopState::NoLink) || self.sign_of(hop) == Sign::Missing
    }

    fn uplink(&self, hop: &NextHop) -> Verdict {
        if !self.is_dead(hop) {
            return verdict_by_age(self.sign_of(hop), FRESH_FOR);
        }
        if self.evidence.cpu_port == Sign::Awaited && hop.state() != NextHopState::NoLink {
            // Its answers may be lost at the CPU port, whose verdict takes longer.
            return Verdict::NotSeen(None);
        }

        let NextHop { name, address, port, .. } = hop;
        let (cause, remedy) = if self.lacks_port(*port) {
            (format!("its switch has no port {port}, which next hop {name} needs"), COMPARE_PORTS)
        } else if hop.ipv6 {
            let cause = format!("IPv6 next hop {name} ({address}) does not answer");
            (cause, "check that router, and its address in [site.ipv6.next_hops]")
        } else if hop.state() == NextHopState::NoLink {
            (format!("port {port} of next hop {name} has no link"), "check its cable")
        } else {
            let cause = format!("next hop {name} ({address}) does not answer ARP");
            (cause, "check that router, and its address in [site.next_hops]")
        };
        failing(self.severity_of_dead(hop), Kind::NextHop, cause, remedy.to_owned())
    }

    /// A dead next hop is only a warning while another one can take its traffic.
    fn severity_of_dead(&self, hop: &NextHop) -> Severity {
        let mut alive = self.next_hops.iter().filter(|other| other.ipv6 == hop.ipv6 && !self.is_dead(other));
        if hop.ipv6 {
            let fails_clients = self.keeps_ipv6_clients && alive.next().is_none();
            return if fails_clients { Severity::Critical } else { Severity::Warning };
        }

        // A next hop that only leads to some hosts is no substitute for the way to everybody else.
        let default_route = self.site.routes.iter().find(|route| route.prefix.length() == 0);
        let has_substitute = match default_route.filter(|route| route.next_hops.contains(&hop.name)) {
            Some(route) => alive.any(|other| route.next_hops.contains(&other.name)),
            None => alive.next().is_some(),
        };
        if has_substitute { Severity::Warning } else { self.outage }
    }

    fn path(&self, to: GatewayId) -> Verdict {
        if !self.unreachable.contains(&to) {
            return verdict_by_age(self.evidence.paths.get(&to).copied().unwrap_or_default(), FRESH_FOR + self.slack());
        }
        let problem = Problem::new(
            format!("its switch does not answer the probes of {}", self.name),
            format!("check that its switch runs, and that UDP {DMUX_PORT} passes between the gateways' addresses"),
        );
        Verdict::Failing(Some(Failure {
            severity: Severity::Warning,
            kind: Kind::GatewayUnreachable,
            other_gateway: Some(to),
            problem,
        }))
    }

    fn tunnel(&self, tunnel: Tunnel) -> Verdict {
        let Some(&TunnelEvidence { sign, affects }) = self.evidence.tunnels.get(&tunnel) else {
            return Verdict::NotSeen(None);
        };
        let verdict = verdict_by_age(sign, FRESH_FOR);
        if self.unreachable.contains(&tunnel.to) && matches!(verdict, Verdict::NotSeen(_)) {
            // The path to that gateway has the finding.
            return Verdict::Failing(None);
        }
        if sign != Sign::Missing {
            return verdict;
        }

        let Tunnel { to, carries } = tunnel;
        let mut cause = format!("checks of the tunnel that carries {carries} to {} get no answer", self.names.name(to));
        if let Some(group) = affects {
            cause.push_str(&format!(", and clients of {group} take it"));
        }
        let severity = if affects.is_some() { self.outage } else { Severity::Warning };
        let remedy = format!("let the network pass IP protocol {} between the gateways' addresses", carries.protocol());
        failing(severity, Kind::Tunnel, cause, remedy)
    }

    fn protocol(&self, offer: Offer<Destination>) -> Verdict {
        // A protocol that nobody serves has its finding from `clients.rs`. The same holds for groups below.
        let Supply::By(routers) = offer.supply else { return Verdict::Failing(None) };
        let fresh_for = FRESH_FOR.max(self.keepalive * FRESH_KEEPALIVES) + self.slack();
        verdict_by_age(self.evidence.protocols.get(&routers).copied().unwrap_or_default(), fresh_for)
    }

    fn group(&self, offer: Offer<GroupAddress>) -> Verdict {
        let Supply::By(members) = offer.supply else { return Verdict::Failing(None) };
        match self.evidence.groups.get(&members) {
            Some(sign) => verdict_by_age(*sign, GROUP_FRESH_FOR + self.slack()),
            None if members != offer.service => Verdict::Unchecked("scopes that lead to the prefix of other gateways"),
            None => Verdict::NotSeen(None),
        }
    }

    /// Further time for which evidence counts. Probes and checks have a limited rate, so their rounds take longer in a
    /// large network.
    fn slack(&self) -> Duration {
        let times = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        SLACK_FOR_A_GATEWAY * times(self.probed.len()) + SLACK_FOR_A_SERVER * times(self.routers + self.members)
    }

    fn lan(&self, lan: &AccessLan) -> Verdict {
        if lan.ports.iter().all(|port| self.ports_down.contains(port)) {
            let severity = if self.has_metalinks { Severity::Critical } else { Severity::Warning };
            if let Some(port) = lan.ports.iter().find(|port| self.lacks_port(u32::from(**port))) {
                let cause = format!("its switch has no port {port}, which access link {} needs", lan.name);
                return failing(severity, Kind::Port, cause, COMPARE_PORTS.to_owned());
            }
            let cause = format!("no port of access link {} has a link", lan.name);
            let ports: Vec<_> = lan.ports.iter().map(|port| format!("port {port}")).collect();
            let remedy = format!("check the cables of {}; see `dmux get ports`", ports.join(", "));
            return failing(severity, Kind::Port, cause, remedy);
        }

        // Nothing makes the hosts of a LAN answer, so silence is no fault.
        let signs = lan.ports.iter().filter_map(|port| self.evidence.lan_ports.get(port).copied());
        match verdict_by_age(signs.fold(Sign::Awaited, Sign::or), FRESH_FOR) {
            working @ Verdict::Working { .. } => working,
            _ => Verdict::Unchecked("the access links on which no endpoint speaks"),
        }
    }

    fn disk(&self) -> Verdict {
        const REMEDY: &str = "check the disk of the data directory, and the kernel's log (`dmesg`)";
        if self.is_disk_failing {
            return Verdict::Failing(None);
        }
        let cause = match &self.disk {
            WriteTest { running_for: Some(time), .. } if *time >= DISK_HANGS_AFTER => {
                format!(
                    "its disk hangs: a write to its data directory has not finished within {} s",
                    DISK_HANGS_AFTER.as_secs()
                )
            }
            WriteTest { error: Some(error), .. } => format!("a test write to its data directory has failed: {error}"),
            WriteTest { succeeded_ago: Some(age), .. } => {
                return verdict_by_age(Sign::Seen { what: "a test write has been synced", age: *age }, FRESH_FOR);
            }
            WriteTest { .. } => return Verdict::NotSeen(None),
        };
        failing(Severity::Warning, Kind::Disk, cause, REMEDY.to_owned())
    }
}

fn announcement(state: AnnouncementState) -> Verdict {
    match state {
        AnnouncementState::Announced => Verdict::Working { evidence: "the prefixes are announced", age: None },
        AnnouncementState::Draining | AnnouncementState::Withdrawn => Verdict::Failing(None),
        _ => Verdict::NotSeen(None),
    }
}

/// The verdict about a check that the gateway's machine makes as a client, through the site's upstream router.
fn entrance(Route { from, to }: Route, passage: Passage) -> Verdict {
    match passage {
        Passage::Answered(age) => {
            verdict_by_age(Sign::Seen { what: "the gateway's machine has got an answer as a client", age }, FRESH_FOR)
        }
        Passage::Awaited => Verdict::NotSeen(None),
        Passage::Inconclusive => {
            Verdict::Unchecked("the route to the anycast prefix, where a gateway's machine has never got an answer")
        }
        Passage::Blocked => {
            let (kind, step) = match to {
                Target::Registration(_) => (Kind::Entrance, "route the prefix to a gateway, and pass that port"),
                Target::Group { .. } => (Kind::GroupEntrance, "pass that port"),
            };
            let cause = format!("its machine ({from}) gets no answer as a client of {to}");
            let remedy = format!(
                "let the upstream router {step} both ways; if it admits only other clients, set `check_entrance = \
                 false` in the table [site]"
            );
            // Only a warning, because a firewall may admit the real clients.
            failing(Severity::Warning, kind, cause, remedy)
        }
    }
}

/// The verdict about evidence that shows no fault by itself. It counts if it is no older than `fresh_for`.
fn verdict_by_age(sign: Sign, fresh_for: Duration) -> Verdict {
    match sign {
        Sign::Seen { what, age } if age <= fresh_for => Verdict::Working { evidence: what, age: Some(age) },
        Sign::Seen { age, .. } => Verdict::NotSeen(Some(age)),
        Sign::Awaited | Sign::Missing => Verdict::NotSeen(None),
        Sign::Unobtainable(what) => Verdict::Unchecked(what),
    }
}

fn failing(severity: Severity, kind: Kind, cause: String, remedy: String) -> Verdict {
    Verdict::Failing(Some(Failure { severity, kind, other_gateway: None, problem: Problem::new(cause, remedy) }))
}
