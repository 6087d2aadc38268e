//! The machine of one controller: the real store on a disk that can lose power, and the real actor, which is the task
//! that has all of a controller's state. A `Run` starts and crashes a [`Node`], and the checks read its state.
//!
//! ```text
//!  other nodes ◀─ MemberTransport ─▶ Store ◀─▶ actor ◀─ Session, ToSwitch ─▶ the site's simulated switch
//!                                      └─ each applied state ─▶ AppliedStates, crash points
//! ```
//!
//! The *store* is the controller's member of Raft, with its replica of the cluster's state. A release of dmux is
//! simulated by the newest format version (`Level`) of that state that its store supports.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use dmux_controller::config::{ConfigBuilder, ConfigFile};
use dmux_controller::model::{Level, Model, RegistrationKey};
use dmux_controller::peering::Peering;
use dmux_controller::runtime::{ActorView, Parts, Replicated, SimulatedController};
use dmux_raft_store::engine::CrashEngine;
use dmux_raft_store::{Listen, Simulated, SnapshotPolicy, Start, Store, StoreBuilder, StoreConfig, StoreError, Timing};
use dmux_wire::MacAddr;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use crate::histories::AppliedStates;
use crate::net::{MemberTransport, PeerListener};
use crate::peer_network::PeerNetwork;
use crate::switch::ControllerProcess;
use crate::switch_session::{Session, ToSwitch};
use crate::topology::{self, ACCESS_LINK, ACCESS_PORT, Site, gateway_address};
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
    history: Arc<AppliedStates>,
    site: Site,
    /// Node id in the Raft cluster.
    id: u64,
    /// Whether it joins the cluster; the first members bootstrap it.
    joins: bool,
    /// Node id of the member that it replaces.
    replaces: Option<u64>,
    /// Number of starts.
    start_number: u64,
    /// Newest format version that its release supports; `None` for the latest.
    format_limit: Option<Level>,
    disk: CrashEngine,
    is_disk_full: bool,
    running: Option<Running>,
}

/// The parts of a running process.
struct Running {
    store: Store<Replicated>,
    controller: SimulatedController,
    peering: Option<Peering>,
    tasks: Vec<AbortHandle>,
}

/// Address of a node in the Raft cluster.
fn address(id: u64) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 7000 + u16::try_from(id).unwrap_or(0)))
}

/// The configuration file of a site's controller.
fn config(world: &World, site: Site, id: u64) -> Result<ConfigFile, String> {
    let number = site + 1;
    let unused = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let own_mac = MacAddr([2, 0, 0, 0, 1, number as u8]);
    let upstream_mac = MacAddr([2, 0, 0, 0, 0xff, 1]);

    let mut draft = ConfigBuilder::new(topology::gateway(site).0, &format!("site-{number}"), gateway_address(site))
        .listen(address(id), unused, unused)
        .set("node", id as i64)
        .set("timers.audit_s", world.audit_interval() as i64)
        .neighbour(1, own_mac, "upstream", upstream_mac, &["0.0.0.0/0"])
        .access_lan(ACCESS_LINK, ACCESS_PORTS, own_mac, 7);
    if world.setup().has_ipv6() {
        draft = draft.ipv6_next_hop(1, "upstream", ("mac", upstream_mac.to_string()), 1500);
    }

    let text = world.setup().configure(draft).to_string();
    ConfigFile::parse(&text, Path::new("simulated.toml")).map_err(|e| e.to_string())
}

impl Node {
    /// A machine that is off, with an empty disk.
    pub fn new(world: Arc<World>, history: Arc<AppliedStates>, site: Site) -> Self {
        let id = site as u64 + 1;
        let format_limit = world.setup().upgrade;
        let disk = CrashEngine::new();
        Self {
            world,
            history,
            site,
            id,
            joins: false,
            replaces: None,
            start_number: 0,
            format_limit,
            disk,
            is_disk_full: false,
            running: None,
        }
    }

    /// Another machine with the same configuration except for a new node id.
    pub fn copy_with_id(&self, id: u64) -> Self {
        Self { id, joins: true, format_limit: None, ..Self::new(self.world.clone(), self.history.clone(), self.site) }
    }

    /// The same, and it replaces this node.
    pub fn successor(&self, id: u64) -> Self {
        Self { replaces: Some(self.id), ..self.copy_with_id(id) }
    }

    /// The site whose switch it controls.
    pub fn site(&self) -> Site {
        self.site
    }

    /// Node id in the Raft cluster.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Identifies its current or last process.
    pub fn process(&self) -> ControllerProcess {
        ControllerProcess { node: self.id, start_number: self.start_number }
    }

    /// Whether a state names this node as the controller of its site's gateway.
    pub fn owns_gateway(&self, model: &Model) -> bool {
        let gateway = topology::gateway(self.site);
        model.is_held_by(gateway, self.id) && model.owner(gateway).is_some_and(|owner| owner.node == self.id)
    }

    /// Erases the disk. Call it while the machine is off.
    pub fn wipe(&mut self) {
        self.disk = CrashEngine::new();
        self.history.note_wiped(self.id);
    }

    /// Fills the disk, or frees it. If a write has failed meanwhile, freeing it restarts the controller, as a real one
    /// would restart its store.
    pub async fn set_disk_full(&mut self, is_full: bool) -> Result<(), String> {
        self.is_disk_full = is_full;
        self.disk.set_full(is_full);
        if !is_full && self.store().is_some_and(|store| matches!(store.failure(), Some(StoreError::Io { .. }))) {
            self.crash();
            self.start().await?;
        }
        Ok(())
    }

    /// Reads the state from which its gateway serves: its replica, and provisional registrations. `None` while it is
    /// off.
    pub fn read_serving_state<T>(&self, read: impl FnOnce(&Model) -> T) -> Option<T> {
        self.running.as_ref().map(|running| running.controller.read_known_state(read))
    }

    /// The routers with *provisional* registrations, which this gateway has accepted without a quorum, and which its
    /// replica therefore lacks.
    pub fn provisional(&self) -> BTreeSet<RegistrationKey> {
        let in_replica = self.store().map(|store| store.read(|state| sequence_numbers(state))).unwrap_or_default();
        let known = self.read_serving_state(sequence_numbers).unwrap_or_default();
        known.difference(&in_replica).map(|(key, _)| *key).collect()
    }

    /// Lets the next start use the release that supports format versions up to this one.
    pub fn select_release(&mut self, format_limit: Level) {
        self.format_limit = Some(format_limit);
    }

    /// Cuts its connections to the other controllers, while it continues to run.
    pub fn cut_off_from_raft(&self) {
        self.world.net.unplug(&address(self.id).to_string());
    }

    /// The store, while it runs.
    pub fn store(&self) -> Option<&Store<Replicated>> {
        self.running.as_ref().map(|r| &r.store)
    }

    /// Connects a simulated owner of the *metanet*, the network to which endpoints lease their links. It grants all
    /// their requests.
    pub fn connect_metanet_owner(&self) {
        if let Some(running) = &self.running {
            running.controller.grant_all(access::metanet().id);
        }
    }

    /// Whether the cluster has granted the controller an *epoch*, the number that it needs to write its switch.
    pub fn may_write_switch(&self) -> bool {
        self.running.as_ref().is_some_and(|r| r.controller.epoch().borrow().is_some())
    }

    /// Calls a function with the state of its actor.
    pub async fn inspect<T: Send + 'static>(&self, f: impl FnOnce(ActorView<'_>) -> T + Send + 'static) -> Option<T> {
        self.running.as_ref()?.controller.inspect(f).await
    }

    /// The causes for which its `dmux status` reports failing clients of its gateway.
    pub async fn critical_causes(&self) -> Option<Vec<String>> {
        self.running.as_ref()?.controller.failing_clients(self.world.now().as_millis() as u64).await
    }

    /// Starts the process, if it does not run.
    pub async fn start(&mut self) -> Result<(), String> {
        if self.running.is_some() {
            return Ok(());
        }
        self.start_number += 1;
        self.world.net.set_hung(self.site, false);

        let store = match self.open_store().await {
            Ok(store) => store,
            Err(error) => {
                // The next process opens the directory again.
                self.disk = self.disk.reopen();
                // A node that has not joined yet has no state to serve from.
                let is_expected = self.joins && self.is_disk_full;
                return if is_expected { Ok(()) } else { Err(format!("node {} does not start: {error}", self.id)) };
            }
        };

        let (controller, session) = self.spawn_controller(&store)?;
        let mut tasks = vec![tokio::spawn(session.run()).abort_handle()];
        tokio::spawn(record_first_term(store.clone(), self.history.clone(), self.id));
        let following = record_applied_states(self.world.clone(), store.clone(), self.history.clone(), self.site);
        tasks.push(tokio::spawn(following).abort_handle());

        let has_peers = self.world.setup().clusters > 1;
        let peering = if has_peers { Some(self.start_peering(&store, &mut tasks)?) } else { None };
        self.running = Some(Running { store, controller, peering, tasks });
        Ok(())
    }

    fn store_config(&self) -> StoreConfig {
        let sites = (0..self.world.sites()).filter(|site| topology::cluster(*site) == topology::cluster(self.site));
        let first_members = sites.map(|site| site as u64 + 1).map(|id| (id, address(id).to_string()));
        let start = if self.joins {
            Start::Join { seeds: first_members.map(|(_, addr)| addr).collect(), replaces: self.replaces }
        } else {
            Start::Bootstrap { members: first_members.collect() }
        };

        let mut config = StoreConfig::new(self.id, "disk", Listen::Addr(address(self.id)), start);
        config.timing = Timing { heartbeat: HEARTBEAT, ..Timing::default() };
        config.snapshots = SNAPSHOTS;
        config
    }

    async fn open_store(&mut self) -> Result<Store<Replicated>, StoreError> {
        // The limit holds for one start, so each restart is an upgrade.
        let format_limit = self.format_limit.take().map(|level| level.0);
        let builder = StoreBuilder::new(self.store_config()).level_limit(format_limit);
        self.disk.set_full(self.is_disk_full);

        let site = self.site;
        let net = self.world.net.clone();
        let transport = MemberTransport {
            net: net.clone(),
            site,
            start_number: self.start_number,
            addr: address(self.id).to_string(),
            crash_points: self.world.crash_points.clone(),
        };
        let simulated = Simulated {
            engine: Arc::new(self.disk.clone()),
            sync_time: Arc::new(move || net.sync_time(site)),
            wire: Arc::new(transport),
        };
        builder.read_if_unwritable().open_simulated(simulated, Replicated::default()).await
    }

    /// Starts the actor. Returns it, and its session with the switch, which does not run yet.
    fn spawn_controller(&self, store: &Store<Replicated>) -> Result<(SimulatedController, Session), String> {
        let Self { ref world, site, .. } = *self;
        let connected = Arc::new(AtomicBool::new(false));
        let config = config(world, site, self.id)?;
        let parts = Parts {
            config: config.controller,
            store: store.clone(),
            authorities: certs::authorities(topology::cluster(site))?,
            secret: world.net.random_bytes(),
            wall: world.controller_clock(site),
            frames: Arc::new(ToSwitch { world: world.clone(), site, connected: connected.clone() }),
        };
        let (controller, actions) = SimulatedController::spawn_with(parts, config.routing, |_| ());

        let session = Session {
            world: world.clone(),
            site,
            process: self.process(),
            epoch: controller.epoch(),
            actions,
            inputs: controller.switch(),
            connected,
        };
        Ok((controller, session))
    }

    fn start_peering(&self, store: &Store<Replicated>, tasks: &mut Vec<AbortHandle>) -> Result<Peering, String> {
        let (chain, listener) = certs::peering(topology::cluster(self.site), self.site.to_string())?;
        let (accepted, incoming) = mpsc::channel(1);
        self.world.net.listen_for_peers(self.site, PeerListener { chain: chain.clone(), accepted });

        let network = PeerNetwork { net: self.world.net.clone(), site: self.site, chain };
        let peering = Peering::new(store.clone(), self.world.controller_clock(self.site), Arc::new(network));
        let running = peering.clone().run(topology::gateway(self.site), watch::channel(Some(listener)).1, incoming);
        tasks.push(tokio::spawn(running).abort_handle());
        Ok(peering)
    }

    /// Its peering, while it runs in one of several clusters.
    pub fn peering(&self) -> Option<&Peering> {
        self.running.as_ref()?.peering.as_ref()
    }

    /// The states that the nodes of its cluster have applied.
    pub fn history(&self) -> &Arc<AppliedStates> {
        &self.history
    }

    /// Cuts the power: unsynced data may be lost, and all tasks stop.
    pub fn crash(&mut self) {
        self.history.note_lost_provisional(self.provisional(), self.world.now());
        let Some(running) = self.running.take() else { return };
        self.cut_off_from_raft();
        // A term that a full disk has not stored has had no effect either.
        if !self.is_disk_full && running.store.failure().is_none() {
            self.history.note_term(self.id, running.store.status().term);
        }

        for task in running.tasks {
            task.abort();
        }
        drop(running.controller);
        self.world.switch(self.site).end_session(self.process());

        // The seed selects one of the states in which a loss of power may leave the disk. The old process writes no
        // more.
        let mut outcomes = self.disk.after_crash();
        let chosen = self.world.net.random_index(outcomes.len());
        let surviving = outcomes.swap_remove(chosen);
        let dead = std::mem::replace(&mut self.disk, surviving);
        let remaining_operations = 0;
        dead.cut_after(remaining_operations);
        // Its tasks end in the background, disconnected from the cluster.
        tokio::spawn(async move { running.store.shutdown().await });
    }
}

fn sequence_numbers(model: &Model) -> BTreeSet<(RegistrationKey, u64)> {
    model.registrations().map(|known| (known.registration.key, known.registration.sequence)).collect()
}

/// Records the term in which a store has started.
async fn record_first_term(store: Store<Replicated>, history: Arc<AppliedStates>, id: u64) {
    // A store reports term 0 until it has read its disk.
    let status = store.wait_for(Duration::from_secs(1), |status| status.term > 0).await;
    if let Some(status) = status
        && store.failure().is_none()
    {
        history.note_term(id, status.term);
    }
}

/// Records the states that a store applies.
async fn record_applied_states(world: Arc<World>, store: Store<Replicated>, history: Arc<AppliedStates>, site: Site) {
    let mut changed = store.changed();
    loop {
        history.note(&world, site, &store);
        store.read(|state| world.crash_points.note_applied(site, state));
        if changed.changed().await.is_err() {
            return;
        }
    }
}
