//! One controller: the real store on a disk that can lose power, the real actor, and a session with the simulated
//! switch of its site.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dmux_controller::config::{ConfigBuilder, ConfigFile};
use dmux_controller::internal::plan::{Action, Event, Update};
use dmux_controller::model::{Level, Model, RegistrationKey};
use dmux_controller::peering::Peering;
use dmux_controller::runtime::internal::{SwitchAction, SwitchEvent, SwitchInput};
use dmux_controller::runtime::{ActorView, PacketOutSink, Parts, Replicated, SimulatedController, SwitchInputs};
use dmux_p4rt::ElectionId;
use dmux_p4rt::p4::v1::PacketOut;
use dmux_raft_store::engine::CrashEngine;
use dmux_raft_store::{Listen, Simulated, SnapshotPolicy, Start, Store, StoreBuilder, StoreConfig, StoreError, Timing};
use dmux_tables::internal::{AnyEntry, MetalinkRxAction};
use dmux_wire::{CONTROL_MLI, Ethernet, MacAddr, Substrate, ethernet};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle};

use crate::crash_points::FaultPoint;
use crate::histories::AppliedStates;
use crate::net::{MemberTransport, PeerListener};
use crate::peer_network::PeerNetwork;
use crate::topology::{self, ACCESS_LINK, ACCESS_PORT, Site, unicast};
use crate::world::World;
use crate::{access, certs};

/// A short interval, so that runs of half a minute contain transfers of snapshots.
const SNAPSHOTS: SnapshotPolicy = SnapshotPolicy { every: 40, keep: 10 };
/// Switch ports of each site's access link.
pub const ACCESS_PORTS: [u16; 4] = [ACCESS_PORT, 3, 4, 5];
const HEARTBEAT: Duration = Duration::from_millis(200);

/// The machine of a controller.
pub struct Node {
    world: Arc<World>,
    histories: Arc<AppliedStates>,
    site: Site,
    /// Node id in the Raft cluster.
    id: u64,
    /// Whether it joins the cluster; the first members bootstrap it.
    joins: bool,
    /// Node id of the member that it replaces.
    replaces: Option<u64>,
    boot: u64,
    /// Newest format version that its release supports; `None` for the latest.
    format_limit: Option<Level>,
    disk: CrashEngine,
    is_disk_full: bool,
    running: Option<Running>,
}

struct Running {
    store: Store<Replicated>,
    bare: SimulatedController,
    peering: Option<Peering>,
    tasks: Vec<AbortHandle>,
}

/// Address of a node in the Raft cluster.
fn address(id: u64) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 7000 + u16::try_from(id).unwrap_or(0)))
}

fn config(world: &World, site: Site, id: u64) -> Result<ConfigFile, String> {
    let (number, nowhere) = (site + 1, SocketAddr::from((Ipv4Addr::LOCALHOST, 1)));
    let mac = |a, b| MacAddr([2, 0, 0, 0, a, b]);
    let own = mac(1, number as u8);
    let draft = ConfigBuilder::new(topology::gateway(site).0, &format!("site-{number}"), unicast(site))
        .listen(address(id), nowhere, nowhere)
        .set("node", id as i64)
        .set("timers.audit_s", world.audits() as i64)
        .neighbour(1, own, "upstream", mac(0xff, 1), &["0.0.0.0/0"])
        .access_lan(ACCESS_LINK, ACCESS_PORTS, own, 7);
    let draft = if world.setup().has_ipv6() {
        draft.ipv6_next_hop(1, "upstream", ("mac", mac(0xff, 1).to_string()), 1500)
    } else {
        draft
    };
    let text = world.setup().dmux(draft).to_string();
    ConfigFile::parse(&text, Path::new("simulated.toml")).map_err(|e| e.to_string())
}

impl Node {
    /// A machine that is off, with an empty disk.
    pub fn new(world: Arc<World>, histories: Arc<AppliedStates>, site: Site) -> Self {
        let id = site as u64 + 1;
        let knows = world.setup().upgrade;
        let disk = CrashEngine::new();
        Self {
            world,
            histories,
            site,
            id,
            joins: false,
            replaces: None,
            boot: 0,
            format_limit: knows,
            disk,
            is_disk_full: false,
            running: None,
        }
    }

    /// Another machine with the same configuration except for a new node id.
    pub fn copy(&self, id: u64) -> Self {
        let mut new = Self::new(self.world.clone(), self.histories.clone(), self.site);
        (new.id, new.joins, new.format_limit) = (id, true, None);
        new
    }

    /// The same, and it replaces this node.
    pub fn successor(&self, id: u64) -> Self {
        Self { replaces: Some(self.id), ..self.copy(id) }
    }

    pub fn site(&self) -> Site {
        self.site
    }

    /// Node id and number of starts.
    pub fn process(&self) -> (u64, u64) {
        (self.id, self.boot)
    }

    /// Erases the disk. Call it while the machine is off.
    pub fn wipe(&mut self) {
        self.disk = CrashEngine::new();
        self.histories.wiped(self.id);
    }

    /// Fills the disk, or frees it. A controller restarts its store then, if a write has failed.
    pub async fn set_disk_full(&mut self, is_full: bool) -> Result<(), String> {
        self.is_disk_full = is_full;
        self.disk.set_full(is_full);
        if !is_full && self.store().is_some_and(|store| matches!(store.failure(), Some(StoreError::Io { .. }))) {
            self.crash();
            self.start().await?;
        }
        Ok(())
    }

    /// Reads the state from which its gateway serves, while it runs.
    pub fn known<T>(&self, read: impl FnOnce(&Model) -> T) -> Option<T> {
        self.running.as_ref().map(|running| running.bare.read_known_state(read))
    }

    /// The routers whose latest registrations its gateway knows, and its replica lacks.
    pub fn provisional(&self) -> BTreeSet<RegistrationKey> {
        let registered = |model: &Model| -> BTreeSet<_> {
            model.registrations().map(|r| (r.registration.key, r.registration.sequence)).collect()
        };
        let replica = self.store().map(|store| store.read(|r| registered(r))).unwrap_or_default();
        self.known(registered).unwrap_or_default().difference(&replica).map(|(key, _)| *key).collect()
    }

    /// Selects the release for the next start.
    pub fn take_release(&mut self, knows: Level) {
        self.format_limit = Some(knows);
    }

    /// Cuts its connections to the other controllers, while it continues to run.
    pub fn partition(&self) {
        self.world.net.unplug(&address(self.id).to_string());
    }

    /// The store, while it runs.
    pub fn store(&self) -> Option<&Store<Replicated>> {
        self.running.as_ref().map(|r| &r.store)
    }

    /// Connects the simulated metanet owner to this controller. It admits all endpoints.
    pub fn connect_metanet_owner(&self) {
        if let Some(running) = &self.running {
            running.bare.grant_all(access::metanet().id);
        }
    }

    /// Whether the controller has got the switch's epoch.
    pub fn has_announced(&self) -> bool {
        self.running.as_ref().is_some_and(|r| r.bare.epoch().borrow().is_some())
    }

    /// Calls a function with the state of its actor.
    pub async fn look<T: Send + 'static>(&self, f: impl FnOnce(ActorView<'_>) -> T + Send + 'static) -> Option<T> {
        self.running.as_ref()?.bare.inspect(f).await
    }

    /// The causes for which its `dmux status` reports failing clients of its gateway.
    pub async fn failing_clients(&self) -> Option<Vec<String>> {
        self.running.as_ref()?.bare.failing_clients(self.world.now().as_millis() as u64).await
    }

    /// Starts the process, if it does not run.
    pub async fn start(&mut self) -> Result<(), String> {
        if self.running.is_some() {
            return Ok(());
        }
        self.boot += 1;
        self.world.net.hang(self.site, false);
        let (world, site, boot, id) = (self.world.clone(), self.site, self.boot, self.id);
        let sites = (0..world.sites()).filter(|other| topology::cluster(*other) == topology::cluster(site));
        let members = sites.map(|site| site as u64 + 1).map(|n| (n, address(n).to_string()));
        let start = match self.joins {
            false => Start::Bootstrap { members: members.collect() },
            true => Start::Join { seeds: members.map(|(_, addr)| addr).collect(), replaces: self.replaces },
        };
        let mut store_config = StoreConfig::new(id, "disk", Listen::Addr(address(id)), start);
        store_config.timing = Timing { heartbeat: HEARTBEAT, ..Timing::default() };
        store_config.snapshots = SNAPSHOTS;
        let builder = StoreBuilder::new(store_config).level_limit(self.format_limit.take().map(|level| level.0));
        self.disk.set_full(self.is_disk_full);
        let net = world.net.clone();
        let simulated = Simulated {
            engine: Arc::new(self.disk.clone()),
            sync_time: Arc::new(move || net.sync_time(site)),
            wire: Arc::new(MemberTransport {
                net: world.net.clone(),
                site,
                boot,
                addr: address(id).to_string(),
                traps: world.traps.clone(),
            }),
        };
        let store = match builder.read_if_unwritable().open_simulated(simulated, Replicated::default()).await {
            Ok(store) => store,
            Err(error) => {
                // The new process opens the directory again.
                self.disk = self.disk.reopen();
                // A node that has not joined yet has no state to serve from.
                let is_expected = self.joins && self.is_disk_full;
                return if is_expected { Ok(()) } else { Err(format!("node {id} does not start: {error}")) };
            }
        };
        let connected = Arc::new(AtomicBool::new(false));
        let config = config(&world, site, id)?;
        let parts = Parts {
            config: config.controller,
            store: store.clone(),
            authorities: certs::authorities(topology::cluster(site))?,
            secret: world.net.bytes(),
            wall: world.wall_of(site),
            frames: Arc::new(ToSwitch { world: world.clone(), site, connected: connected.clone() }),
        };
        let (bare, actions) = SimulatedController::spawn_with(parts, config.routing, |_| ());
        let session = Session {
            world: world.clone(),
            site,
            who: (id, boot),
            epoch: bare.epoch(),
            actions,
            inputs: bare.switch(),
            connected,
        };
        let session: JoinHandle<()> = tokio::spawn(session.run());
        let (histories, fresh) = (self.histories.clone(), store.clone());
        tokio::spawn(async move {
            // A store reports term 0 until it has read its disk.
            let status = fresh.wait_for(Duration::from_secs(1), |status| status.term > 0).await;
            if let Some(status) = status.filter(|_| fresh.failure().is_none()) {
                histories.in_term(id, status.term);
            }
        });
        let follow: JoinHandle<()> = tokio::spawn(follow(world.clone(), store.clone(), self.histories.clone(), site));
        let mut tasks = vec![session.abort_handle(), follow.abort_handle()];
        let peering = (world.setup().clusters > 1).then(|| self.start_peering(&store, &mut tasks)).transpose()?;
        self.running = Some(Running { store, bare, peering, tasks });
        Ok(())
    }

    fn start_peering(&self, store: &Store<Replicated>, tasks: &mut Vec<AbortHandle>) -> Result<Peering, String> {
        let (chain, listener) = certs::peering(topology::cluster(self.site), self.site.to_string())?;
        let (accepted, incoming) = mpsc::channel(1);
        self.world.net.listen_for_peers(self.site, PeerListener { chain: chain.clone(), accepted });
        let network = PeerNetwork { net: self.world.net.clone(), site: self.site, chain };
        let peering = Peering::new(store.clone(), self.world.wall_of(self.site), Arc::new(network));
        let running = peering.clone().run(topology::gateway(self.site), watch::channel(Some(listener)).1, incoming);
        tasks.push(tokio::spawn(running).abort_handle());
        Ok(peering)
    }

    /// Its peering, while it runs in one of several clusters.
    pub fn peering(&self) -> Option<&Peering> {
        self.running.as_ref()?.peering.as_ref()
    }

    /// The states that the nodes of its cluster have applied.
    pub fn histories(&self) -> &Arc<AppliedStates> {
        &self.histories
    }

    /// Cuts the power: unsynced data may be lost, and all tasks stop.
    pub fn crash(&mut self) {
        self.histories.lose_provisional(self.provisional(), self.world.now());
        let Some(running) = self.running.take() else { return };
        self.partition();
        // A term that a full disk has not stored has had no effect either.
        if !self.is_disk_full && running.store.failure().is_none() {
            self.histories.in_term(self.id, running.store.status().term);
        }
        for task in running.tasks {
            task.abort();
        }
        drop(running.bare);
        let who = (self.id, self.boot);
        self.world.switch(self.site).end_session(who);
        let mut disks = self.disk.after_crash();
        let survivor = self.world.net.pick(0..disks.len() as u64);
        let left = disks.swap_remove(usize::try_from(survivor).unwrap_or(0));
        let dead = std::mem::replace(&mut self.disk, left);
        dead.cut_after(0);
        // Its tasks end in the background, disconnected from the cluster.
        tokio::spawn(async move { running.store.shutdown().await });
    }
}

/// Records the states that a store applies.
async fn follow(world: Arc<World>, store: Store<Replicated>, histories: Arc<AppliedStates>, site: Site) {
    let mut changed = store.changed();
    loop {
        histories.note(&world, site, &store);
        store.read(|r| world.traps.applied(site, r));
        if changed.changed().await.is_err() {
            return;
        }
    }
}

/// Sends frames to a switch.
struct ToSwitch {
    world: Arc<World>,
    site: Site,
    connected: Arc<AtomicBool>,
}

impl PacketOutSink for ToSwitch {
    fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    fn send(&self, packet: PacketOut) -> Result<(), String> {
        if self.world.switch(self.site).boot() == 0 {
            return Err("the switch is off".into());
        }
        let answers = is_answer(&packet.payload);
        let traps = &self.world.traps;
        if traps.is_dead(self.site) || answers && traps.reached(self.site, FaultPoint::Answering) {
            return Err("it is dead".into());
        }
        self.world.from_switch(self.site, &packet.payload);
        if answers {
            traps.reached(self.site, FaultPoint::Answered);
        }
        Ok(())
    }
}

/// Whether a frame answers an endpoint's request.
fn is_answer(frame: &[u8]) -> bool {
    let Ok((header, rest)) = Ethernet::parse(frame) else { return false };
    let substrate = Substrate::parse(rest).map(|(substrate, _)| substrate);
    header.ether_type == ethernet::SUBSTRATE && substrate.is_ok_and(|substrate| substrate.mli == CONTROL_MLI)
}

/// Whether an action creates, changes or deletes a metalink.
fn writes_metalink(action: &Action) -> bool {
    let Action::Write(updates) = action else { return false };
    updates.iter().any(|update| match update {
        Update::Insert(entry, _) | Update::Modify(entry, _) | Update::Delete(entry) => {
            matches!(entry, AnyEntry::MetalinkRx(_, MetalinkRxAction::Metalink { .. }))
        }
        _ => false,
    })
}

/// Replaces the switch task: the same events, from the simulated switch.
struct Session {
    world: Arc<World>,
    site: Site,
    who: (u64, u64),
    epoch: watch::Receiver<Option<u64>>,
    actions: mpsc::Receiver<SwitchAction>,
    inputs: SwitchInputs,
    connected: Arc<AtomicBool>,
}

impl Session {
    async fn run(mut self) {
        let mut generation = 0;
        loop {
            let Ok(epoch) = self.epoch.wait_for(Option::is_some).await.map(|e| *e) else { return };
            let id = ElectionId::of_epoch(epoch.unwrap_or(0), self.who.0);
            generation += 1;
            let Some(why) = self.serve(generation, id).await else { return };
            self.connected.store(false, Ordering::Relaxed);
            if !self.tell(generation, Event::Disconnected { why }).await {
                return;
            }
            tokio::time::sleep(Duration::from_millis(self.world.net.pick(50..500))).await;
        }
    }

    async fn tell(&self, generation: u64, event: Event) -> bool {
        self.inputs.deliver(SwitchInput { generation, event: SwitchEvent::Reconcile(event) }).await
    }

    /// Runs one session until it ends; `None` if the controller has stopped.
    async fn serve(&mut self, generation: u64, id: ElectionId) -> Option<String> {
        let (cpu, mut packets) = mpsc::unbounded_channel();
        let mut turns = self.world.session_notifications(self.site);
        let boot = self.world.switch(self.site).boot();
        if boot == 0 {
            return Some("connection refused".into());
        }
        if let Err(primary) = self.world.switch(self.site).claim(id, self.who, cpu) {
            return Some(format!("another controller, with election id {primary}, is its primary"));
        }
        self.world.notify_sessions(self.site);
        self.connected.store(true, Ordering::Relaxed);
        self.tell(generation, Event::Connected).await;
        loop {
            tokio::select! {
                turned = turns.changed() => {
                    let switch = self.world.switch(self.site);
                    if turned.is_err() || switch.boot() != boot {
                        return Some("the switch closed the stream".into());
                    }
                    if !switch.is_primary(id, self.who) {
                        return Some("another controller is its primary".into());
                    }
                }
                packet = packets.recv() => {
                    let Some(packet) = packet else { return Some("the switch closed the stream".into()) };
                    let event = SwitchEvent::PacketIn(packet);
                    if !self.inputs.deliver(SwitchInput { generation, event }).await {
                        return None;
                    }
                }
                action = self.actions.recv() => {
                    let action = action?;
                    if action.generation == generation {
                        self.start(boot, id, action);
                    }
                }
                changed = self.epoch.changed() => {
                    changed.ok()?;
                    return Some("another epoch".into());
                }
            }
        }
    }

    fn start(&self, boot: u64, id: ElectionId, action: SwitchAction) {
        let (world, site, who, inputs) = (self.world.clone(), self.site, self.who, self.inputs.clone());
        tokio::spawn(async move {
            let pause = || Duration::from_millis(world.net.pick(1..5));
            tokio::time::sleep(pause()).await;
            let (traps, writes) = (&world.traps, writes_metalink(&action.action));
            if traps.is_dead(site) || writes && traps.reached(site, FaultPoint::Writing) {
                return;
            }
            let event = {
                let mut switch = world.switch(site);
                if switch.boot() != boot {
                    return;
                }
                switch.perform(id, who, &action.action)
            };
            if writes && traps.reached(site, FaultPoint::Written) {
                return;
            }
            tokio::time::sleep(pause()).await;
            if let Some(event) = event {
                let event = SwitchEvent::Reconcile(event);
                inputs.deliver(SwitchInput { generation: action.generation, event }).await;
            }
        });
    }
}
