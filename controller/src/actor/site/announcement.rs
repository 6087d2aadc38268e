//! Announcement of the anycast prefixes that this gateway serves. The actor calls it, and `speaker` sends the result to
//! the upstream routers.
//!
//! ```text
//!   ownership, switch, links, next hops, drain ──▶ Health ──┬─▶ Announcement ──▶ BGP sessions, or the kernel's routes
//!                      test frames ◀──▶ switch ────▲        └─▶ AnnouncementStatus ──▶ operator API, log, events
//! ```
//!
//! The pure [`Health`] decides. This module collects the facts for it, and sends its *test frames*: frames that the
//! switch returns at once, so that their absence shows a hanging or overloaded switch.
//!
//! | state | what the upstream routers get |
//! | --- | --- |
//! | `Starting` | no decision yet, so they keep the routes of the previous process |
//! | `Announced` | the prefixes; by BGP with a lower preference while the switch may be hanging |
//! | `Draining` | the prefixes with a lower preference, or with `via = "kernel"` no routes |
//! | `Withdrawn` | no prefixes |
//!
//! The *agent* is the daemon on this machine that keeps the tunnels to joined machines. The switch's link to it is no
//! uplink, and is left out of all judgements here.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_wire::frame::{Datagram, udp_frame};
use dmux_wire::internal::Ipv6Prefix;
use dmux_wire::{DMUX_PORT, GatewayId, MacAddr, Probe, ProbeType, Shim, ShimKind, WireError};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::next_hops::NextHops;
use crate::actor::clock::earliest;
use crate::actor::context::Context;
use crate::actor::inbox::Input;
use crate::agent_hop::agent_port;
use crate::announce::health::{Conditions, Health, State};
use crate::announce::{Announcement, bgp};
use crate::config::AnnounceVia;
use crate::events::ClusterEvent;
use crate::internal::model::{Ipv4Prefix, Model};
use crate::internal::{Ipv6Announcement, Ipv6View, plan};
use crate::random::random_u64;
use crate::site::{PortRole, SiteConfig};
use crate::speaker::Sessions;
use crate::switch::packets;

/// Reason why a healthy gateway does not announce its prefixes.
const NO_SESSION: &str = "no BGP session is established";
/// Interval of test frames at a gateway that announces nothing. They only have to show an overload.
const SLOW_TEST_INTERVAL: Duration = Duration::from_millis(500);

/// State of the announcement for the operator API and the metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AnnouncementStatus {
    pub state: State,
    /// Reason of the state; empty if there is nothing to explain.
    pub reason: String,
    /// Start of the state, ms since the Unix epoch.
    pub since_ms: u64,
    /// The prefixes that the gateway serves, announced or not.
    pub prefixes: BTreeSet<Ipv4Prefix>,
    /// An operator drains the gateway.
    pub is_drained: bool,
    /// Test frames that were lost since the start.
    pub lost_test_frames: u64,
    /// The IPv6 prefix, if the gateway serves it, and why it alone is not announced.
    pub ipv6: Option<(Ipv6Prefix, Option<&'static str>)>,
}

impl AnnouncementStatus {
    /// Corrects the state by the BGP sessions: a healthy gateway announces nothing while no session is established.
    /// `before` is the state that was last published.
    fn apply_bgp_sessions(&mut self, sessions: &Sessions, before: State) {
        let mut reasons = vec![self.reason.as_str()];
        let is_offered = matches!(self.state, State::Announced | State::Draining);
        if is_offered && sessions.values().all(|session| session.state != bgp::State::Established) {
            let is_first_attempt = sessions.values().all(|session| session.last_error.is_empty());
            self.state = if before == State::Starting && is_first_attempt { State::Starting } else { State::Withdrawn };
            reasons.push(NO_SESSION);
        }
        reasons.extend(sessions.values().filter_map(|session| session.off_link.as_deref()));
        reasons.retain(|reason| !reason.is_empty());
        self.reason = reasons.join("; ");
    }
}

/// What the replicated state says about this gateway.
struct ClusterFacts {
    /// The log index of that state.
    applied: u64,
    owns_gateway: bool,
    is_drained: bool,
    /// The prefixes that it serves; `None` if the state has not changed.
    new_prefixes: Option<BTreeSet<Ipv4Prefix>>,
}

impl ClusterFacts {
    /// `last_applied` is the log index of the previous facts.
    fn of(cx: &Context, model: &Model, last_applied: Option<u64>) -> Self {
        let has_changed = last_applied != Some(model.applied());
        Self {
            applied: model.applied(),
            owns_gateway: model.is_held_by(cx.gateway(), cx.config.node),
            is_drained: cx.is_drained(model, cx.gateway()),
            new_prefixes: if has_changed { Some(served_prefixes(model, cx.gateway())) } else { None },
        }
    }
}

/// Announces and withdraws the gateway's prefixes.
#[derive(Debug)]
pub(crate) struct PrefixAnnouncement {
    health: Health,
    /// The health of the IPv6 next hops. Paths to routers and members are IPv4, so the IPv6 prefix needs both.
    ipv6_health: Health,
    /// Input of the BGP sessions for the IPv6 prefix.
    pub ipv6: watch::Sender<Ipv6Announcement>,
    /// `None`: the configuration has no `[announce]`, and the state is computed for operators only.
    via: Option<AnnounceVia>,
    /// States of the BGP sessions. Their changes do not wake the actor: test frames do so ten times a second.
    sessions: watch::Sender<Sessions>,
    /// Input of the BGP sessions, or of the kernel's routes.
    announcement: watch::Sender<Announcement>,
    status: watch::Sender<AnnouncementStatus>,
    /// Log index of the state that `status.prefixes` reflects.
    applied: Option<u64>,
    /// The machine shuts down.
    shuts_down: bool,
    /// The session with the switch, and the call that shows whether a switch without test frames is frozen.
    session: watch::Receiver<Option<Session>>,
    call: Option<JoinHandle<()>>,
}

impl PrefixAnnouncement {
    /// `now` is the actor's monotonic time.
    pub fn new(
        via: Option<AnnounceVia>,
        session: watch::Receiver<Option<Session>>,
        now: Duration,
        unix_ms: u64,
    ) -> Self {
        let first_test_frame = Some(random_u64() as u32);
        let mut health = Health::new(now, first_test_frame);
        if via.is_none() {
            health.set_test_interval(SLOW_TEST_INTERVAL);
        }

        let status = AnnouncementStatus {
            state: health.state(),
            reason: health.reason(),
            since_ms: unix_ms,
            prefixes: BTreeSet::new(),
            is_drained: false,
            lost_test_frames: 0,
            ipv6: None,
        };
        Self {
            health,
            // It sends no test frames of its own.
            ipv6_health: Health::new(now, None),
            ipv6: watch::Sender::default(),
            via,
            sessions: watch::Sender::default(),
            announcement: watch::channel(Announcement::Undecided).0,
            status: watch::channel(status).0,
            applied: None,
            shuts_down: false,
            session,
            call: None,
        }
    }

    /// Withdraws the prefixes for good, because the switch ends with this machine.
    pub fn shut_down(&mut self) {
        self.shuts_down = true;
    }

    /// Receiver of the announcement for the neighbours.
    pub fn announcement(&self) -> watch::Receiver<Announcement> {
        self.announcement.subscribe()
    }

    /// Receiver of the state for operators.
    pub fn status(&self) -> watch::Receiver<AnnouncementStatus> {
        self.status.subscribe()
    }

    /// Sender for the states of the BGP sessions.
    pub fn sessions(&self) -> watch::Sender<Sessions> {
        self.sessions.clone()
    }

    /// Handles any frame that the switch has punted.
    pub fn on_packet_in(&mut self) {
        self.health.on_packet_in();
    }

    /// Handles a probe reply from the gateway's own address, which is a test frame: the switch drops frames of others
    /// with that source.
    pub fn on_test_frame(&mut self, probe: &Probe) {
        self.health.on_test_frame(probe.sequence);
    }

    /// Handles the switch's answer to [`Self::call_switch`].
    pub fn on_api_answer(&mut self) {
        self.health.on_api_answer();
    }

    /// Calls the switch's API, unless a call is pending. An answer shows that a switch without test frames is
    /// overloaded, not frozen.
    fn call_switch(&mut self, cx: &Context) {
        if self.call.as_ref().is_some_and(|call| !call.is_finished()) {
            return;
        }
        let Some(session) = self.session.borrow().clone() else { return };

        let inputs = cx.inputs.clone();
        self.call = Some(tokio::spawn(async move {
            if session.capabilities().await.is_ok() {
                // Fails only when the controller stops.
                let _ = inputs.send(Input::SwitchAnswers).await;
            }
        }));
    }

    /// Updates the announcement. Returns when to call again. Has to be called while another controller owns the
    /// gateway, too, because then the prefixes are withdrawn.
    ///
    /// `has_groups_ready`: the plan has what the clients of anycast groups need.
    pub fn tick(
        &mut self,
        cx: &mut Context,
        next_hops: &NextHops,
        has_groups_ready: bool,
        now: Duration,
    ) -> Option<Duration> {
        let facts = cx.store.read(|replica| ClusterFacts::of(cx, replica, self.applied));
        self.applied = Some(facts.applied);
        let conditions = self.conditions(cx, &facts, next_hops, has_groups_ready);

        // A long read of the switch delays the test frames, which must not count against it.
        if cx.is_switch_in_long_audit() && self.health.state() != State::Withdrawn {
            self.health.on_packet_in();
        }
        let step = self.health.tick(now, &conditions);
        if let Some(sequence) = step.test_frame {
            send_test_frame(cx, sequence);
            if self.health.is_switch_in_doubt() {
                self.call_switch(cx);
            }
        }
        cx.is_switch_overloaded = self.health.is_switch_overloaded();

        let ipv6_due = self.tick_ipv6(cx, conditions, now);
        self.publish(cx, facts.is_drained, facts.new_prefixes);
        earliest([step.due, ipv6_due])
    }

    /// The facts by which the health is judged.
    fn conditions(
        &self,
        cx: &Context,
        facts: &ClusterFacts,
        next_hops: &NextHops,
        has_groups_ready: bool,
    ) -> Conditions {
        let is_programmed = cx.reconciler.is_fully_programmed();
        let site = &cx.config.site;
        let ports_down = &cx.planner.local().ports_down;
        // The link to this machine's agent says nothing about the way to the site's routers.
        let agent = agent_port(site);
        // An operator has forced a new cluster without this node, which will never have a quorum again.
        let is_cluster_replaced = cx.store.replaced_by().is_some();
        Conditions {
            owns_gateway: facts.owns_gateway && !is_cluster_replaced,
            is_connected: cx.switch.is_connected()
                && (is_programmed || cx.reconciler.status().state != plan::State::Disconnected),
            is_programmed: is_programmed && has_groups_ready,
            has_link: has_link(site, agent, ports_down),
            has_next_hop: has_next_hop(site, agent, ports_down, |name| next_hops.may_be_alive(name)),
            is_drained: facts.is_drained,
            shuts_down: self.shuts_down,
        }
    }

    /// Judges the same conditions with the IPv6 next hops, if the site has IPv6. Returns when to call again.
    fn tick_ipv6(&mut self, cx: &Context, conditions: Conditions, now: Duration) -> Option<Duration> {
        let (_, routes) = cx.planner.ipv6()?;
        let agent = agent_port(&cx.config.site);
        let has_next_hop = routes.iter().any(|route| Some(route.port) != agent);
        self.ipv6_health.tick(now, &Conditions { has_next_hop, ..conditions }).due
    }

    /// Passes the IPv6 prefix to the BGP sessions. Returns it for [`AnnouncementStatus::ipv6`].
    fn announce_ipv6(&self, cx: &Context) -> Option<(Ipv6Prefix, Option<&'static str>)> {
        let has_ipv6 = cx.planner.ipv6().is_some();
        let prefix = if has_ipv6 { cx.store.read(|replica| Ipv6View(replica).announced_prefix()) } else { None };
        let announcement = self.ipv6_announcement(prefix);
        if *self.ipv6.borrow() != announcement {
            self.ipv6.send_replace(announcement);
        }

        let (addresses, _) = cx.planner.ipv6()?;
        Some((prefix?, self.ipv6_fault(!addresses.is_empty())))
    }

    /// The IPv6 prefix is announced while neither health is withdrawn or still starting.
    fn ipv6_announcement(&self, prefix: Option<Ipv6Prefix>) -> Ipv6Announcement {
        let is_either = |state| self.health.state() == state || self.ipv6_health.state() == state;
        match prefix {
            Some(prefix) if !is_either(State::Withdrawn) => {
                if is_either(State::Starting) {
                    return Ipv6Announcement::Undecided;
                }
                let draining = is_either(State::Draining) || self.health.is_switch_suspect();
                Ipv6Announcement::Prefix { prefix, draining }
            }
            // A controller that starts leaves the neighbours the routes of the previous one.
            _ if self.health.state() == State::Starting => Ipv6Announcement::Undecided,
            _ => Ipv6Announcement::Withdrawn,
        }
    }

    /// Why the neighbours lack the IPv6 prefix, although they have the IPv4 ones.
    fn ipv6_fault(&self, has_own_address: bool) -> Option<&'static str> {
        if self.health.state() != State::Announced {
            return None;
        }
        if self.via? == AnnounceVia::Kernel {
            Some("via = \"kernel\" has only IPv4 routes")
        } else if !has_own_address {
            Some("site.ipv6.addresses has no address for the route's next hop")
        } else if self.ipv6_health.state() == State::Withdrawn {
            Some("no IPv6 next hop answers, or one has only just returned")
        } else if !self.sessions.borrow().values().any(|session| session.carries_ipv6) {
            Some("no BGP neighbour has the address family IPv6 unicast")
        } else {
            None
        }
    }

    /// Publishes the announcement and the status, each if it has changed. `prefixes` is `None` if they are the same as
    /// before.
    fn publish(&mut self, cx: &Context, is_drained: bool, prefixes: Option<BTreeSet<Ipv4Prefix>>) {
        let before = self.status.borrow().clone();
        let mut status = AnnouncementStatus {
            state: self.health.state(),
            reason: self.health.reason(),
            since_ms: before.since_ms,
            prefixes: prefixes.unwrap_or_else(|| before.prefixes.clone()),
            is_drained,
            lost_test_frames: self.health.lost_test_frames(),
            ipv6: self.announce_ipv6(cx),
        };
        if self.via == Some(AnnounceVia::Bgp) {
            status.apply_bgp_sessions(&self.sessions.borrow(), before.state);
        }

        // This comes before the comparison, because without a BGP session the announcement can change while the status
        // stays the same.
        self.announce_ipv4(&status.prefixes);
        if status == before {
            return;
        }

        if status.state != before.state {
            status.since_ms = cx.clock.unix_ms();
        }
        if self.via.is_some() {
            self.report(cx, &before, &status);
        }
        self.status.send_replace(status);
    }

    fn announce_ipv4(&self, prefixes: &BTreeSet<Ipv4Prefix>) {
        let mut announcement = self.health.announcement(prefixes);
        // The kernel's routes have no preference, and a suspicion must not remove them.
        if let Announcement::Prefixes { draining, .. } = &mut announcement
            && self.via == Some(AnnounceVia::Kernel)
        {
            *draining = self.health.state() == State::Draining;
        }
        if *self.announcement.borrow() != announcement {
            self.announcement.send_replace(announcement);
        }
    }

    /// Logs a change that operators care about, and publishes a change of the state as an event.
    fn report(&self, cx: &Context, before: &AnnouncementStatus, now: &AnnouncementStatus) {
        let has_new_preference = now.state == State::Announced && before.reason != now.reason;
        let is_news = before.state != now.state || before.prefixes != now.prefixes || has_new_preference;
        if !is_news {
            return;
        }

        let prefixes = now.prefixes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        match now.state {
            State::Withdrawn if !now.is_drained => {
                tracing::warn!(%prefixes, why = now.reason, "anycast prefixes: {}", now.state);
            }
            state => tracing::info!(%prefixes, why = now.reason, "anycast prefixes: {state}"),
        }
        if before.state != now.state {
            let detail = now.reason.clone();
            cx.events.publish([ClusterEvent::Announcement { before: before.state, now: now.state, detail }]);
        }
    }
}

/// The dmux-prefix (the anycast prefix that all gateways serve), and the anycast prefixes that are assigned to the
/// gateway.
pub(crate) fn served_prefixes(model: &Model, gateway: GatewayId) -> BTreeSet<Ipv4Prefix> {
    let assigned = model.anycast_prefixes().filter(|known| known.gateways.contains(&gateway));
    assigned.map(|known| known.prefix).chain([model.config().dmux_prefix]).collect()
}

/// Whether packets can arrive. A site without WAN ports serves its access LANs only, so it depends on none.
fn has_link(site: &SiteConfig, agent: Option<u16>, ports_down: &BTreeSet<u16>) -> bool {
    let mut wan = site.ports.iter().filter(|port| port.role == PortRole::Wan && Some(port.number) != agent).peekable();
    wan.peek().is_none() || wan.any(|port| !ports_down.contains(&port.number))
}

/// Whether packets can leave. Next hops with a configured MAC address are not checked, apart from their links.
fn has_next_hop(
    site: &SiteConfig,
    agent: Option<u16>,
    ports_down: &BTreeSet<u16>,
    may_be_alive: impl Fn(&str) -> bool,
) -> bool {
    let mut hops = site.next_hops.iter().filter(|(_, hop)| Some(hop.port) != agent).peekable();
    hops.peek().is_none()
        || hops.any(|(name, hop)| {
            let has_configured_mac = hop.mac != MacAddr::ZERO;
            let answers = has_configured_mac || may_be_alive(name);
            answers && !ports_down.contains(&hop.port)
        })
}

fn send_test_frame(cx: &mut Context, sequence: u32) {
    let sent = match test_frame(cx.gateway(), cx.config.gateway.address, sequence) {
        Ok(frame) => cx.switch.send(packets::as_received(frame)),
        Err(error) => Err(error.to_string()),
    };
    match sent {
        Ok(()) => cx.packet_outs = cx.packet_outs.saturating_add(1),
        Err(error) => tracing::debug!(%error, "a test frame was not sent"),
    }
}

/// A probe reply from the gateway to itself. The switch punts it if it is submitted as a received frame.
fn test_frame(gateway: GatewayId, own: Ipv4Addr, sequence: u32) -> Result<Vec<u8>, WireError> {
    let mut payload = Vec::new();
    Probe { probe_type: ProbeType::Reply, ..Probe::request(gateway, sequence) }.emit(&mut payload);
    let shim = Shim::of_no_protocol(ShimKind::Probe);
    let own = SocketAddrV4::new(own, DMUX_PORT);
    udp_frame(MacAddr::ZERO, MacAddr::ZERO, own, own, &Datagram { shim, origin: None, payload: &payload }.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigBuilder;
    use crate::internal::model::{AnycastPrefix, Command, Gateway};

    const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

    #[test]
    fn a_gateway_announces_the_dmux_prefix_and_those_that_are_assigned_to_it() {
        let mut model = Model::new();
        let [own, other] = [1, 2].map(GatewayId);
        let prefix = |text: &str, gateway: GatewayId| {
            let prefix: Ipv4Prefix = text.parse().unwrap();
            let registration = Ipv4Addr::from_bits(prefix.address().to_bits() + 1);
            let prefix = AnycastPrefix { prefix, gateways: [gateway].into(), registration, shared: true };
            Command::PutPrefix { at: 0, prefix }
        };
        let gateway = |id: GatewayId| {
            let unicast = Ipv4Addr::new(192, 0, 2, id.0 as u8);
            let gateway = Gateway { id, name: "g".into(), unicast, api: String::new(), node: id.0.into() };
            Command::PutGateway { at: 0, gateway }
        };
        let commands = [gateway(own), gateway(other), prefix("203.0.113.0/28", own), prefix("203.0.113.16/28", other)];
        for (index, command) in (1..).zip(&commands) {
            assert_eq!(model.apply_command(index, command).refusal(), None);
        }
        let expected = ["198.51.100.0/24", "203.0.113.0/28"].map(|text| text.parse().unwrap());
        assert_eq!(served_prefixes(&model, own), expected.into());
    }

    #[test]
    fn prefixes_count_as_announced_only_with_an_established_session() {
        let shown = |before, state, sessions: &[(bgp::State, &str)]| {
            let session = |&(state, last_error): &(bgp::State, &str)| crate::speaker::SessionStatus {
                remote_as: 65_001,
                state,
                since: tokio::time::Instant::now(),
                last_error: last_error.into(),
                bfd: None,
                established: 0,
                rejected: 0,
                off_link: None,
                carries_ipv6: false,
            };
            let sessions = (1..).map(Ipv4Addr::from_bits).zip(sessions.iter().map(session)).collect();
            let first =
                PrefixAnnouncement::new(None, watch::channel(None).1, Duration::ZERO, 0).status.borrow().clone();
            let mut status = AnnouncementStatus { state, reason: String::new(), ..first };
            status.apply_bgp_sessions(&sessions, before);
            (status.state, status.reason == NO_SESSION)
        };
        let [up, connecting, refused] =
            [(bgp::State::Established, ""), (bgp::State::Connect, ""), (bgp::State::Idle, "refused")];
        assert_eq!(shown(State::Starting, State::Announced, &[refused, up]), (State::Announced, false));
        assert_eq!(shown(State::Starting, State::Announced, &[connecting]), (State::Starting, true));
        assert_eq!(shown(State::Starting, State::Announced, &[refused]), (State::Withdrawn, true));
        assert_eq!(shown(State::Announced, State::Announced, &[connecting]), (State::Withdrawn, true));
        assert_eq!(shown(State::Announced, State::Draining, &[refused]), (State::Withdrawn, true));
        assert_eq!(shown(State::Announced, State::Withdrawn, &[refused]), (State::Withdrawn, false));
    }

    #[test]
    fn one_wan_link_and_one_next_hop_are_enough() {
        let site = ConfigBuilder::default().port(1, "wan", MAC).port(2, "wan", MAC).access_lan("lan", [3], MAC, 0);
        let site = site.site().unwrap();
        assert!(has_link(&site, None, &[1, 3].into()) && !has_link(&site, None, &[1, 2].into()));
        assert!(has_next_hop(&site, None, &[].into(), |_| false), "there is none");

        let site = ConfigBuilder::default().neighbour(1, MAC, "a", MAC, &["0.0.0.0/0"]);
        let mut site = site.neighbour(2, MAC, "b", MAC, &["10.0.0.0/8"]).site().unwrap();
        for hop in site.next_hops.values_mut() {
            hop.mac = MacAddr::ZERO;
        }
        assert!(!has_next_hop(&site, None, &[].into(), |_| false), "none has answered yet");
        assert!(has_next_hop(&site, None, &[].into(), |name| name == "a"));
        assert!(!has_next_hop(&site, None, &[1].into(), |name| name == "a"), "its port has no link");
    }

    #[test]
    fn the_cable_to_an_agent_is_no_uplink() {
        let alone = || ConfigBuilder::default().neighbour(100, MAC, "agent", MAC, &["198.19.0.0/16"]);
        let facts = |draft: ConfigBuilder, down| {
            let site = draft.site().unwrap();
            let agent = agent_port(&site);
            [has_link(&site, agent, &[down].into()), has_next_hop(&site, agent, &[down].into(), |_| false)]
        };
        assert_eq!(facts(alone(), 100), [true; 2]);
        assert_eq!(facts(alone().neighbour(1, MAC, "upstream", MAC, &["0.0.0.0/0"]), 1), [false; 2]);
    }

    #[test]
    fn a_test_frame_is_a_probe_reply_from_the_gateway_to_itself() {
        let own = Ipv4Addr::new(192, 0, 2, 1);
        let frame = test_frame(GatewayId(3), own, 77).unwrap();
        let udp = dmux_wire::frame::UdpFrame::parse(&frame).unwrap();
        assert_eq!((udp.from, udp.to), (SocketAddrV4::new(own, DMUX_PORT), SocketAddrV4::new(own, DMUX_PORT)));
        let (probe, _) = Probe::parse(Datagram::parse(udp.payload).unwrap().payload).unwrap();
        assert_eq!((probe.probe_type, probe.origin, probe.sequence), (ProbeType::Reply, GatewayId(3), 77));
    }
}
