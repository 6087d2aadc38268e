//! What all machines of a simulation share: the time and the wall clocks, the switches, the log, and the paths of
//! frames.
//!
//! ```text
//!  router or server ── from_host ─────▶ arrive ────────▶ packet-in to the controller, or a reflected probe
//!  endpoint ────────── from_endpoint ─▶ arrive_by_lan ─▶ packet-in to the controller
//!  controller ──────── from_switch ───▶ endpoint, router or server, or another site's `arrive`
//! ```
//!
//! Each copy of a frame is a task that sleeps for the latency that [`Net`] draws.
//!
//! A *site* is one gateway: a switch with its controller. The switches run no P4 program. Instead, `arrive` and
//! `arrive_by_lan` do what that program would do with control traffic:
//!
//! - They *punt* control messages, which is to pass them to the controller as packet-ins.
//! - They reflect the *probes* by which gateways measure their distances.
//!
//! Routers and servers send UDP datagrams. Endpoints are on a site's own LAN, and send *substrate* frames: Ethernet
//! with a header that names a virtual link by its identifier, the *MLI*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dmux_controller::runtime::WallClock;
use dmux_p4rt::p4::v1::PacketIn;
use dmux_tables::{PacketInHeader, PortId, SwitchTime};
use dmux_wire::frame::{Datagram, UdpFrame, udp_frame};
use dmux_wire::{Ethernet, MLI_DISCOVERY, MacAddr, Probe, ProbeType, PuntReason, ShimKind, Substrate, ethernet};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::crash_points::{CrashPoint, CrashPoints};
use crate::net::Net;
use crate::setup::Setup;
use crate::switch::Switch;
use crate::topology::{ACCESS_PORT, REGISTRATION, Site, UPSTREAM_PORT, gateway_address};

/// The wall clock at the start: 2027-01-15, inside the certificates' validity.
const UNIX_TIME_AT_START: Duration = Duration::from_secs(1_800_000_000);
/// Maximum number of log lines.
const MAX_LOG_LINES: usize = 2_000;

/// The network connection of a router or a server.
#[derive(Debug, Clone)]
pub struct Uplink {
    /// The nearest site.
    pub home: Site,
    /// The site that anycast routes its datagrams to.
    pub routed_to: Site,
    /// The router's socket; `None` while it is off.
    pub inbox: Option<UnboundedSender<(SocketAddrV4, Vec<u8>)>>,
}

/// The shared state.
pub struct World {
    pub net: Arc<Net>,
    /// The crash that a scenario has planned for a certain step of a request.
    pub crash_points: Arc<CrashPoints>,
    /// The servers of groups that answer clients.
    pub answering_servers: Mutex<BTreeSet<Ipv4Addr>>,
    setup: Setup,
    start: Instant,
    switches: Vec<Mutex<Switch>>,
    /// For each switch, a counter of its starts, stops and changes of the primary.
    session_changes: Vec<watch::Sender<u64>>,
    /// Error of each wall clock, seconds; positive if ahead.
    clock_errors: Mutex<BTreeMap<Clock, i64>>,
    uplinks: Mutex<BTreeMap<SocketAddrV4, Uplink>>,
    /// Stations on the access LANs.
    lans: Mutex<BTreeMap<LanStation, UnboundedSender<Vec<u8>>>>,
    log_lines: Mutex<Vec<String>>,
    audit_s: AtomicU64,
    prints_log: bool,
}

/// A station on a site's access LAN.
type LanStation = (Site, MacAddr);

/// The owner of a wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Clock {
    /// The controller of this site.
    Controller(Site),
    /// The router or server with this number.
    Host(usize),
}

impl World {
    /// A world whose switches are on and empty.
    pub fn new(seed: u64, sites: usize, setup: Setup, prints_log: bool) -> Arc<Self> {
        Arc::new(Self {
            net: Net::new(seed, sites),
            crash_points: Arc::default(),
            answering_servers: Mutex::default(),
            setup,
            start: Instant::now(),
            switches: (0..sites).map(|_| Mutex::new(Switch::started())).collect(),
            session_changes: (0..sites).map(|_| watch::channel(0).0).collect(),
            clock_errors: Mutex::default(),
            uplinks: Mutex::default(),
            lans: Mutex::default(),
            log_lines: Mutex::default(),
            audit_s: AtomicU64::new(3_600),
            prints_log,
        })
    }

    /// Configuration of the cluster.
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// Simulated time since the start.
    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Converts a time since the start to an [`Instant`].
    pub fn at(&self, moment: Duration) -> Instant {
        self.start + moment
    }

    /// Number of sites.
    pub fn sites(&self) -> usize {
        self.switches.len()
    }

    /// The time that a wall clock shows.
    pub fn unix_time(&self, whose: Clock) -> Duration {
        let error = self.clock_errors.lock().get(&whose).copied().unwrap_or(0);
        let ahead = Duration::from_secs(error.unsigned_abs());
        let time = UNIX_TIME_AT_START + self.now();
        if error < 0 { time.saturating_sub(ahead) } else { time + ahead }
    }

    /// The same in ms, as commands carry it.
    pub fn unix_ms(&self, whose: Clock) -> u64 {
        u64::try_from(self.unix_time(whose).as_millis()).unwrap_or(u64::MAX)
    }

    /// A controller's wall clock.
    pub fn controller_clock(self: &Arc<Self>, site: Site) -> WallClock {
        let world = self.clone();
        WallClock::of(move || world.unix_time(Clock::Controller(site)))
    }

    /// Sets the error of a wall clock, seconds; positive if ahead.
    pub fn set_clock_error(&self, whose: Clock, error: i64) {
        self.clock_errors.lock().insert(whose, error);
    }

    /// Corrects all wall clocks.
    pub fn correct_clocks(&self) {
        self.clock_errors.lock().clear();
    }

    /// Sets the interval, in seconds, at which controllers that start from now on *audit* their switch: they read it
    /// back and repair it. It is long unless switches forget updates, because an audit would hide errors of the
    /// controller.
    pub fn set_audit_interval(&self, seconds: u64) {
        self.audit_s.store(seconds, Ordering::Relaxed);
    }

    /// The audit interval ([`set_audit_interval`](Self::set_audit_interval)).
    pub fn audit_interval(&self) -> u64 {
        self.audit_s.load(Ordering::Relaxed)
    }

    /// Adds a line to the log, which is printed after a failure.
    pub fn log(&self, what: impl FnOnce() -> String) {
        let line = format!("{:9.3} s  {}", self.now().as_secs_f64(), what());
        if self.prints_log {
            println!("{line}");
        }
        let mut log_lines = self.log_lines.lock();
        if log_lines.len() < MAX_LOG_LINES {
            log_lines.push(line);
        }
    }

    /// The log so far.
    pub fn log_lines(&self) -> Vec<String> {
        self.log_lines.lock().clone()
    }

    /// A site's switch.
    pub fn switch(&self, site: Site) -> MutexGuard<'_, Switch> {
        self.switches[site].lock()
    }

    /// Notifies the sessions of a switch of a change.
    pub fn notify_sessions(&self, site: Site) {
        self.session_changes[site].send_modify(|changes| *changes += 1);
    }

    /// Receives the notifications of [`notify_sessions`](Self::notify_sessions).
    pub fn session_notifications(&self, site: Site) -> watch::Receiver<u64> {
        self.session_changes[site].subscribe()
    }

    /// Adds or changes a router's connection.
    pub fn set_uplink(&self, router: SocketAddrV4, uplink: Uplink) {
        self.uplinks.lock().insert(router, uplink);
    }

    /// A router's connection.
    pub fn uplink(&self, router: SocketAddrV4) -> Option<Uplink> {
        self.uplinks.lock().get(&router).cloned()
    }

    /// Whether datagrams pass between a site and a router without loss.
    pub fn reaches(&self, site: Site, router: SocketAddrV4) -> bool {
        self.uplink(router).is_some_and(|uplink| self.net.is_lossless(site, uplink.home))
    }

    /// Sends a datagram from a router to a gateway.
    pub fn from_router(self: &Arc<Self>, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) {
        self.from_host(from, from, to, payload);
    }

    /// The same with a source that may differ from the host's address.
    pub fn from_host(self: &Arc<Self>, host: SocketAddrV4, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) {
        let Some(uplink) = self.uplink(host) else { return };
        let site = if to == REGISTRATION { Some(uplink.routed_to) } else { self.site_of_gateway(*to.ip()) };
        let frame = udp_frame(MacAddr::ZERO, MacAddr::ZERO, from, to, payload);
        if let (Some(site), Ok(frame)) = (site, frame) {
            self.travel(uplink.home, site, &frame);
        }
    }

    /// Sends a controller's packet-out from a switch.
    pub fn from_switch(self: &Arc<Self>, site: Site, frame: &[u8]) {
        if let Some(station) = self.station(site, frame) {
            return self.over_lan(station, frame);
        }
        // A probe for an anycast group's server is answered in that server's place.
        if self.answer_probe(site, frame) {
            return;
        }

        let Ok(udp) = UdpFrame::parse(frame) else { return };
        if let Some(uplink) = self.uplink(udp.to) {
            let UdpFrame { from, to, .. } = udp;
            self.carry(site, uplink.home, udp.payload, move |world, payload| {
                if let Some(inbox) = world.uplink(to).and_then(|uplink| uplink.inbox) {
                    // A router that is stopping drops it.
                    let _ = inbox.send((from, payload));
                }
            });
        } else if let Some(to) = self.site_of_gateway(*udp.to.ip()) {
            // A switch writes the time into each probe that it sends.
            let stamped = self.with_changed_probe(&udp, |probe, now| probe.t_out = now);
            self.travel(site, to, stamped.as_deref().unwrap_or(frame));
        }
    }

    /// Carries a datagram between two sites, or within one. `deliver` gets each copy that arrives.
    fn carry(
        self: &Arc<Self>,
        from: Site,
        to: Site,
        bytes: &[u8],
        deliver: impl FnOnce(&Arc<Self>, Vec<u8>) + Copy + Send + 'static,
    ) {
        for latency in self.net.datagram_latencies(from, to) {
            let world = self.clone();
            let bytes = bytes.to_vec();
            tokio::spawn(async move {
                tokio::time::sleep(latency).await;
                deliver(&world, bytes);
            });
        }
    }

    /// The site whose gateway has this unicast address.
    pub fn site_of_gateway(&self, address: Ipv4Addr) -> Option<Site> {
        (0..self.sites()).find(|&site| gateway_address(site) == address)
    }

    /// Carries a frame to a site's gateway.
    fn travel(self: &Arc<Self>, from: Site, to: Site, frame: &[u8]) {
        self.carry(from, to, frame, move |world, frame| world.arrive(to, frame));
    }

    /// Simulates the data plane for a frame to the site's gateway.
    fn arrive(self: &Arc<Self>, site: Site, frame: Vec<u8>) {
        let Ok(udp) = UdpFrame::parse(&frame) else { return };
        let Ok(datagram) = Datagram::parse(udp.payload) else { return };
        match datagram.shim.kind {
            ShimKind::Control => self.punt(site, PuntReason::Control, frame),
            ShimKind::Probe => {
                let Ok((probe, _)) = Probe::parse(datagram.payload) else { return };
                if probe.probe_type == ProbeType::Reply {
                    self.punt(site, PuntReason::ProbeReply, frame);
                } else if self.switch(site).reflects(*udp.from.ip()) {
                    self.reflect(site, udp);
                }
            }
            _ => {}
        }
    }

    /// Returns the probe by which another gateway measures its distance. A switch does this without its controller.
    fn reflect(self: &Arc<Self>, site: Site, udp: UdpFrame<'_>) {
        let Some(prober) = self.site_of_gateway(*udp.from.ip()) else { return };
        let back = UdpFrame { from: udp.to, to: udp.from, ..udp };
        let reply = self.with_changed_probe(&back, |probe, now| {
            probe.probe_type = ProbeType::Reply;
            probe.t_reflect_in = now;
            probe.t_reflect_out = now;
        });
        if let Some(reply) = reply {
            self.travel(site, prober, &reply);
        }
    }

    fn micros(&self) -> u64 {
        u64::try_from(self.now().as_micros()).unwrap_or(u64::MAX)
    }

    /// The frame with its probe changed; `None` if it contains none.
    fn with_changed_probe(&self, udp: &UdpFrame<'_>, change: impl FnOnce(&mut Probe, u64)) -> Option<Vec<u8>> {
        let datagram = Datagram::parse(udp.payload).ok()?;
        if datagram.shim.kind != ShimKind::Probe {
            return None;
        }
        let (mut probe, rest) = Probe::parse(datagram.payload).ok()?;
        change(&mut probe, self.micros());

        let mut payload = Vec::new();
        probe.emit(&mut payload);
        payload.extend_from_slice(rest);
        let payload = Datagram { shim: datagram.shim, origin: None, payload: &payload }.to_vec();
        udp_frame(MacAddr::ZERO, MacAddr::ZERO, udp.from, udp.to, &payload).ok()
    }

    /// Connects a station to a site's access LAN.
    pub fn join_lan(&self, site: Site, mac: MacAddr, inbox: UnboundedSender<Vec<u8>>) {
        self.lans.lock().insert((site, mac), inbox);
    }

    /// The station that a substrate frame is addressed to.
    fn station(&self, site: Site, frame: &[u8]) -> Option<LanStation> {
        let (header, _) = Ethernet::parse(frame).ok().filter(|(h, _)| h.ether_type == ethernet::SUBSTRATE)?;
        let station = (site, header.dst);
        if self.lans.lock().contains_key(&station) { Some(station) } else { None }
    }

    fn over_lan(self: &Arc<Self>, station @ (site, _): LanStation, frame: &[u8]) {
        self.carry(site, site, frame, move |world, frame| {
            if let Some(inbox) = world.lans.lock().get(&station) {
                // A station that is stopping drops it.
                let _ = inbox.send(frame);
            }
        });
    }

    /// Sends a substrate frame from a station.
    pub fn from_endpoint(self: &Arc<Self>, site: Site, frame: Vec<u8>) {
        self.carry(site, site, &frame, move |world, frame| world.arrive_by_lan(site, frame));
    }

    /// Simulates the data plane for a frame from the access LAN.
    fn arrive_by_lan(&self, site: Site, frame: Vec<u8>) {
        let Ok((header, rest)) = Ethernet::parse(&frame) else { return };
        let Ok((substrate, _)) = Substrate::parse(rest) else { return };
        let port = PortId::of::<ACCESS_PORT>();
        if substrate.mli == MLI_DISCOVERY {
            return self.punt_from(site, port, PuntReason::Discovery, frame);
        }
        let is_to_controller = self.switch(site).is_control_metalink(ACCESS_PORT, header.src, substrate.mli);
        if is_to_controller && !self.crash_points.crashes_at(site, CrashPoint::Heard) {
            self.punt_from(site, port, PuntReason::MetalinkControl, frame);
        }
    }

    /// Sends a frame from the upstream port to a site's controller, if the switch has an entry for this reason.
    pub fn punt(&self, site: Site, reason: PuntReason, frame: Vec<u8>) {
        self.punt_from(site, PortId::of::<UPSTREAM_PORT>(), reason, frame);
    }

    fn punt_from(&self, site: Site, ingress_port: PortId, reason: PuntReason, frame: Vec<u8>) {
        let header = PacketInHeader { ingress_port, reason, path_mtu: 0, t_in: SwitchTime::from_micros(self.micros()) };
        let switch = self.switch(site);
        // Frames from an access LAN are punted by its table entries, or unconditionally.
        let by_metalink = matches!(reason, PuntReason::Discovery | PuntReason::MetalinkControl);
        if by_metalink || switch.punts(reason) {
            switch.punt(PacketIn { payload: frame.into(), metadata: header.encode() });
        }
    }
}
