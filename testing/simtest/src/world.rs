//! Shared state of a simulated cluster: time, switches, and the paths of frames between all components.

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

use crate::crash_points::{CrashPoints, FaultPoint};
use crate::net::Net;
use crate::setup::Setup;
use crate::switch::Switch;
use crate::topology::{ACCESS_PORT, REGISTRATION, Site, unicast};

/// The wall clock at the start: 2027-01-15, inside the certificates' validity.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// Maximum number of log lines.
const MAX_STORY: usize = 2_000;

/// A router's network connection.
#[derive(Debug, Clone)]
pub struct Port {
    /// The nearest site.
    pub home: Site,
    /// The site that anycast routes its datagrams to.
    pub path: Site,
    /// The router's socket; `None` while it is off.
    pub inbox: Option<UnboundedSender<(SocketAddrV4, Vec<u8>)>>,
}

/// The shared state.
pub struct World {
    pub net: Arc<Net>,
    /// Crash points.
    pub traps: Arc<CrashPoints>,
    /// The servers of groups that answer clients.
    pub answering: Mutex<BTreeSet<Ipv4Addr>>,
    setup: Setup,
    start: Instant,
    switches: Vec<Mutex<Switch>>,
    /// For each switch, a counter of its starts, stops and changes of the primary.
    turns: Vec<watch::Sender<u64>>,
    /// Error of each wall clock, seconds; positive if ahead.
    skews: Mutex<BTreeMap<Clock, i64>>,
    ports: Mutex<BTreeMap<SocketAddrV4, Port>>,
    /// Stations on the access LANs.
    lans: Mutex<BTreeMap<LanStation, UnboundedSender<Vec<u8>>>>,
    story: Mutex<Vec<String>>,
    audit_s: AtomicU64,
    aloud: bool,
}

/// A station on a site's access LAN.
type LanStation = (Site, MacAddr);

/// The owner of a wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Clock {
    Site(Site),
    Router(usize),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl World {
    /// A world whose switches are on and empty.
    pub fn new(seed: u64, sites: usize, setup: Setup, aloud: bool) -> Arc<Self> {
        let switch = || {
            let mut switch = Switch::default();
            switch.start();
            Mutex::new(switch)
        };
        Arc::new(Self {
            net: Net::new(seed, sites),
            traps: Arc::default(),
            answering: Mutex::default(),
            setup,
            start: Instant::now(),
            switches: (0..sites).map(|_| switch()).collect(),
            turns: (0..sites).map(|_| watch::channel(0).0).collect(),
            skews: Mutex::default(),
            ports: Mutex::default(),
            lans: Mutex::default(),
            story: Mutex::default(),
            audit_s: AtomicU64::new(3_600),
            aloud,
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
    pub fn wall(&self, whose: Clock) -> Duration {
        let skew = lock(&self.skews).get(&whose).copied().unwrap_or(0);
        let ahead = Duration::from_secs(skew.unsigned_abs());
        let time = EPOCH + self.now();
        if skew < 0 { time.saturating_sub(ahead) } else { time + ahead }
    }

    /// A controller's wall clock.
    pub fn wall_of(self: &Arc<Self>, site: Site) -> WallClock {
        let world = self.clone();
        WallClock::of(move || world.wall(Clock::Site(site)))
    }

    /// Sets the error of a wall clock, seconds; positive if ahead.
    pub fn set_wall(&self, whose: Clock, skew: i64) {
        lock(&self.skews).insert(whose, skew);
    }

    /// Corrects all wall clocks.
    pub fn set_walls_right(&self) {
        lock(&self.skews).clear();
    }

    /// Sets the interval, in seconds, at which controllers that start from now on audit their switch. It is long in
    /// runs without forgetful switches, because an audit would hide errors of the controller.
    pub fn set_audits(&self, seconds: u64) {
        self.audit_s.store(seconds, Ordering::Relaxed);
    }

    /// The audit interval ([`set_audits`](Self::set_audits)).
    pub fn audits(&self) -> u64 {
        self.audit_s.load(Ordering::Relaxed)
    }

    /// Adds a line to the log, which is printed after a failure.
    pub fn log(&self, what: impl FnOnce() -> String) {
        let line = format!("{:9.3} s  {}", self.now().as_secs_f64(), what());
        if self.aloud {
            println!("{line}");
        }
        let mut story = lock(&self.story);
        if story.len() < MAX_STORY {
            story.push(line);
        }
    }

    pub fn story(&self) -> Vec<String> {
        lock(&self.story).clone()
    }

    /// A site's switch.
    pub fn switch(&self, site: Site) -> MutexGuard<'_, Switch> {
        lock(&self.switches[site])
    }

    /// Notifies the sessions of a switch of a change.
    pub fn notify_sessions(&self, site: Site) {
        self.turns[site].send_modify(|turn| *turn += 1);
    }

    /// Receives the notifications of [`notify_sessions`](Self::notify_sessions).
    pub fn session_notifications(&self, site: Site) -> watch::Receiver<u64> {
        self.turns[site].subscribe()
    }

    /// Adds or changes a router's connection.
    pub fn set_port(&self, router: SocketAddrV4, port: Port) {
        lock(&self.ports).insert(router, port);
    }

    /// A router's connection.
    pub fn port(&self, router: SocketAddrV4) -> Option<Port> {
        lock(&self.ports).get(&router).cloned()
    }

    /// Sends a datagram from a router.
    pub fn from_router(self: &Arc<Self>, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) {
        self.from_host(from, from, to, payload);
    }

    /// The same with a source that may differ from the host's address.
    pub fn from_host(self: &Arc<Self>, host: SocketAddrV4, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) {
        let Some(port) = self.port(host) else { return };
        let site = if to == REGISTRATION { Some(port.path) } else { self.site_of(*to.ip()) };
        let frame = udp_frame(MacAddr::ZERO, MacAddr::ZERO, from, to, payload);
        if let (Some(site), Ok(frame)) = (site, frame) {
            self.travel(port.home, site, frame);
        }
    }

    /// Sends a controller's packet-out from a switch.
    pub fn from_switch(self: &Arc<Self>, site: Site, frame: &[u8]) {
        if let Some(station) = self.station(site, frame) {
            return self.over_lan(station, frame);
        }
        if self.answer_check(site, frame).is_some() {
            return;
        }
        let Ok(udp) = UdpFrame::parse(frame) else { return };
        let port = self.port(udp.to);
        if let Some(port) = port {
            let (world, from, payload) = (self.clone(), udp.from, udp.payload.to_vec());
            let to = udp.to;
            for time in self.net.datagram(site, port.home) {
                let (world, payload) = (world.clone(), payload.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(time).await;
                    if let Some(inbox) = world.port(to).and_then(|port| port.inbox) {
                        // A router that is stopping drops it.
                        let _ = inbox.send((from, payload));
                    }
                });
            }
        } else if let Some(to) = self.site_of(*udp.to.ip()) {
            self.travel(site, to, self.stamped(&udp, |probe, now| probe.t_out = now).unwrap_or(frame.to_vec()));
        }
    }

    pub fn site_of(&self, address: Ipv4Addr) -> Option<Site> {
        (0..self.sites()).find(|&site| unicast(site) == address)
    }

    fn travel(self: &Arc<Self>, from: Site, to: Site, frame: Vec<u8>) {
        for time in self.net.datagram(from, to) {
            let (world, frame) = (self.clone(), frame.clone());
            tokio::spawn(async move {
                tokio::time::sleep(time).await;
                world.arrive(to, frame);
            });
        }
    }

    /// Simulates the data plane for a frame to the site's gateway.
    fn arrive(self: &Arc<Self>, site: Site, frame: Vec<u8>) {
        let Ok(udp) = UdpFrame::parse(&frame) else { return };
        let Ok(datagram) = Datagram::parse(udp.payload) else { return };
        match datagram.shim.kind {
            ShimKind::Control => self.punt(site, PuntReason::Control, frame),
            ShimKind::Probe => match Probe::parse(datagram.payload) {
                Ok((probe, _)) if probe.probe_type == ProbeType::Reply => {
                    self.punt(site, PuntReason::ProbeReply, frame);
                }
                Ok(_) if self.switch(site).reflects(*udp.from.ip()) => {
                    let back = UdpFrame { from: udp.to, to: udp.from, ..udp };
                    let reply = self.stamped(&back, |probe, now| {
                        probe.probe_type = ProbeType::Reply;
                        probe.t_reflect_in = now;
                        probe.t_reflect_out = now;
                    });
                    if let (Some(reply), Some(to)) = (reply, self.site_of(*udp.from.ip())) {
                        self.travel(site, to, reply);
                    }
                }
                _ => {}
            },
            _ => {}
        }
    }

    fn micros(&self) -> u64 {
        u64::try_from(self.now().as_micros()).unwrap_or(u64::MAX)
    }

    /// The frame with its probe changed; `None` if it contains none.
    fn stamped(&self, udp: &UdpFrame<'_>, change: impl FnOnce(&mut Probe, u64)) -> Option<Vec<u8>> {
        let datagram = Datagram::parse(udp.payload).ok()?;
        let (mut probe, rest) =
            Probe::parse(datagram.payload).ok().filter(|_| datagram.shim.kind == ShimKind::Probe)?;
        change(&mut probe, self.micros());
        let mut payload = Vec::new();
        probe.emit(&mut payload);
        payload.extend_from_slice(rest);
        let payload = Datagram { shim: datagram.shim, origin: None, payload: &payload }.to_vec();
        udp_frame(MacAddr::ZERO, MacAddr::ZERO, udp.from, udp.to, &payload).ok()
    }

    /// Connects a station to a site's access LAN.
    pub fn join_lan(&self, site: Site, mac: MacAddr, inbox: UnboundedSender<Vec<u8>>) {
        lock(&self.lans).insert((site, mac), inbox);
    }

    /// The station that a substrate frame is addressed to.
    fn station(&self, site: Site, frame: &[u8]) -> Option<LanStation> {
        let (header, _) = Ethernet::parse(frame).ok().filter(|(h, _)| h.ether_type == ethernet::SUBSTRATE)?;
        let station = (site, header.dst);
        lock(&self.lans).contains_key(&station).then_some(station)
    }

    fn over_lan(self: &Arc<Self>, station: LanStation, frame: &[u8]) {
        for time in self.net.datagram(station.0, station.0) {
            let (world, frame) = (self.clone(), frame.to_vec());
            tokio::spawn(async move {
                tokio::time::sleep(time).await;
                if let Some(inbox) = lock(&world.lans).get(&station) {
                    // A station that is stopping drops it.
                    let _ = inbox.send(frame);
                }
            });
        }
    }

    /// Sends a substrate frame from a station.
    pub fn from_endpoint(self: &Arc<Self>, site: Site, frame: Vec<u8>) {
        for time in self.net.datagram(site, site) {
            let (world, frame) = (self.clone(), frame.clone());
            tokio::spawn(async move {
                tokio::time::sleep(time).await;
                world.arrive_by_lan(site, frame);
            });
        }
    }

    /// Simulates the data plane for a frame from the access LAN.
    fn arrive_by_lan(&self, site: Site, frame: Vec<u8>) {
        let Ok((header, rest)) = Ethernet::parse(&frame) else { return };
        let Ok((substrate, _)) = Substrate::parse(rest) else { return };
        let port = PortId::of::<ACCESS_PORT>();
        if substrate.mli == MLI_DISCOVERY {
            return self.punt_from(site, port, PuntReason::Discovery, frame);
        }
        let known = self.switch(site).is_control(ACCESS_PORT, header.src, substrate.mli);
        if known && !self.traps.reached(site, FaultPoint::Heard) {
            self.punt_from(site, port, PuntReason::MetalinkControl, frame);
        }
    }

    pub fn punt(&self, site: Site, reason: PuntReason, frame: Vec<u8>) {
        self.punt_from(site, PortId::of::<1>(), reason, frame);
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
