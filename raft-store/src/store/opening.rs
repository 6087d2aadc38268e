//! Opening a store: its directory, its transport, openraft, and the bootstrap or join.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::Config;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::builder::{Options, StoreBuilder};
use super::{Inner, Store};
use crate::app::Application;
use crate::batcher::Batcher;
use crate::config::{Listen, SnapshotPolicy, Start, StoreConfig};
use crate::election_task::run_election_task;
use crate::engine::{Engine, SledEngine, WatchedEngine};
use crate::error::{OpenStep, StoreError};
use crate::flusher::Flusher;
use crate::levels::{self, Levels};
use crate::log_store::LogStore;
use crate::member_runtime::MemberRuntime;
use crate::member_server::{MemberServer, MountSlot, RaftListener, serve_on};
use crate::members::Members;
use crate::open::{begin_writing, open};
use crate::replacement;
use crate::request_handler::HandlerSlot;
use crate::rollback::{Memory, RollbackGuard};
use crate::service::Service;
use crate::simulated::Simulated;
use crate::start;
use crate::state::{Raft, StateMachine, restore_failed};
use crate::transport::{Dialer, Network, Peers, Remote, bind, check_addr};
use crate::types::LogId;
use crate::{leadership, own_address, rollback_task};

/// Maximum log entries in one message to a lagging peer (and at most 1 MiB).
const MAX_PAYLOAD_ENTRIES: u64 = 4096;
/// Timeout in ms for installing the largest snapshot, and for streaming it to a member that takes no pieces.
/// The transport's keepalive
/// detects dead connections much earlier.
const SNAPSHOT_TIMEOUT_MS: u64 = 120_000;
/// openraft's leader lease in ms, so long that it never ends. A leader refuses commands once its lease has ended, which
/// would happen on a slow line or disk. `leadership` decides that instead, and `service` lets votes pass the lease.
/// The lease begins with the first answers of a majority, so a new leader refuses commands for one round trip.
const ENDLESS_LEASE_MS: u64 = 365 * 24 * 3600 * 1000;
/// Minimum number of entries purged together, so that purges are rare.
const PURGE_BATCH: u64 = 64;
/// Delay of the sync of the commit index. Under load, the syncs of later entries cover it before.
const COMMIT_SYNC_DELAY: Duration = Duration::from_millis(200);
/// Interval at which an idle node saves changed confirmations.
const CONFIRMATIONS_INTERVAL: Duration = Duration::from_secs(1);

/// Not generic, so that openraft is compiled only once, in this crate.
async fn start_raft(
    id: u64,
    config: Config,
    network: Network,
    log: LogStore,
    machine: StateMachine,
) -> Result<Raft, StoreError> {
    Raft::new(id, Arc::new(config), network, log, machine).await.map_err(|e| StoreError::Raft(e.to_string()))
}

impl<A: Application> Store<A> {
    /// Opens the directory, starts the transport, and returns; bootstrapping and joining go on in the background
    /// ([`Store::wait_ready`]). `initial` is the state of a cluster that has no history, the same on every node.
    /// Call it inside a multi-threaded tokio runtime.
    ///
    /// # Errors
    /// [`StoreError`]; nothing on disk is changed by a refusal.
    pub async fn open(config: StoreConfig, initial: A) -> Result<Store<A>, StoreError> {
        StoreBuilder::new(config).open(initial).await
    }

    /// The files of a store's directory.
    pub(super) async fn engine_of(config: &StoreConfig) -> Result<Arc<dyn Engine>, StoreError> {
        start::check(config)?;
        let dir = config.dir.clone();
        if config.start == Start::Existing && SledEngine::is_absent(&dir) {
            return Err(StoreError::Empty { dir });
        }
        let opened = tokio::task::spawn_blocking(move || SledEngine::open(&dir)).await;
        Ok(Arc::new(opened.map_err(|e| StoreError::Raft(e.to_string()))??))
    }

    /// Opens a store on an engine other than sled; `config.dir` only names it in errors.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn open_on(engine: Arc<dyn Engine>, config: StoreConfig, initial: A) -> Result<Store<A>, StoreError> {
        StoreBuilder::new(config).open_on(engine, initial).await
    }

    /// Opens a store in simulated surroundings. `config.listen` only names the node: an address, not a listener.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn open_simulated(simulated: Simulated, config: StoreConfig, initial: A) -> Result<Store<A>, StoreError> {
        StoreBuilder::new(config).open_simulated(simulated, initial).await
    }

    pub(super) async fn open_or_close(
        engine: Arc<dyn Engine>,
        simulated: Option<Simulated>,
        config: StoreConfig,
        options: Options,
        initial: A,
    ) -> Result<Store<A>, StoreError> {
        let opened = match simulated {
            Some(simulated) => Store::open_inner(engine.clone(), Some(simulated), config, options, initial).await,
            None => {
                let home = MemberRuntime::new()?;
                let opening = home.handle.spawn(Store::open_inner(engine.clone(), None, config, options, initial));
                let opened = opening.await.unwrap_or_else(|e| Err(StoreError::Raft(e.to_string())));
                opened.inspect(|store| drop(store.inner.home.set(home)))
            }
        };
        if opened.is_err() {
            // Releases the directory, so that a second attempt gets its real error.
            engine.close();
        }
        opened
    }

    async fn open_inner(
        engine: Arc<dyn Engine>,
        simulated: Option<Simulated>,
        config: StoreConfig,
        options: Options,
        initial: A,
    ) -> Result<Store<A>, StoreError> {
        start::check(&config)?;
        let patience = config.timing.election_timeouts(config.node_id)?;
        let (failure, _) = watch::channel(None);
        let engine = WatchedEngine { engine, dir: config.dir.clone(), failure: failure.clone() };
        let engine: Arc<dyn Engine> = Arc::new(engine);
        let draw = || rand::random::<u64>() | 1;
        let create: Option<&dyn Fn() -> u64> = if config.start == Start::Existing { None } else { Some(&draw) };
        let opened = open(&engine, &config.dir, config.node_id, create)?;
        let has_history = opened.has_history();
        if config.start == Start::Existing && !has_history {
            return Err(StoreError::NeverStarted { dir: config.dir });
        }
        let (listener, addr) = match (&simulated, config.listen) {
            (None, listen) => {
                let (listener, addr) = bind(listen, config.tls.is_some())?;
                (Some(listener), addr)
            }
            (Some(_), Listen::Addr(addr)) => (None, addr),
            (Some(_), Listen::Bound(_)) => {
                return Err(StoreError::Config("a simulated member has no listener of its own".to_owned()));
            }
        };
        let advertise = config.advertise.unwrap_or_else(|| addr.to_string());
        check_addr(&advertise, config.tls.is_some())?;

        let flusher = match &simulated {
            Some(simulated) => Flusher::simulated(engine.clone(), simulated.sync_time.clone()),
            None => {
                let started = Flusher::start(engine.clone());
                started.map_err(|e| StoreError::Config(format!("the flusher thread does not start: {e}")))?.0
            }
        };
        let dialer = Dialer::new(config.tls.as_ref(), simulated.as_ref().map(|s| s.wire.clone()));
        let levels = Levels::of::<A>(options.level_limit);
        let pace = simulated.as_ref().map(|s| s.sync_time.clone());
        let (machine, shared) = StateMachine::new(engine.clone(), pace, initial, opened.snapshot, levels.clone())
            .map_err(|e| restore_failed(&config.dir, &e))?;
        let log = LogStore::new(engine.clone(), flusher.clone(), machine.covered(), opened.bounds);
        let log = log.of_node(config.node_id, machine.ahead());

        let rollback = RollbackGuard::open(config.node_id, log.clone(), engine.clone())
            .map_err(|e| StoreError::of_engine(e, OpenStep::Read, &config.dir))?;
        if rollback.memory() == Memory::Diverged {
            return Err(StoreError::Diverged { dir: config.dir });
        }

        let identity = opened.identity;
        let peers = Peers::new(identity, engine.clone(), flusher.clone(), dialer, opened.peers, levels, rollback);
        let peers = Arc::new(peers);
        if let Some(by) = opened.replaced_by {
            peers.replaced_by.get_or_init(|| by);
        }
        peers.set_ready(has_history || !start::must_exchange_incarnations(&config.start, &peers));

        if let Err(error) = begin_writing(&engine, identity) {
            let is_unwritable = matches!(*failure.borrow(), Some(StoreError::Io { .. }));
            if !(is_unwritable && has_history && options.read_if_unwritable) {
                return Err(StoreError::of_engine(error, OpenStep::Write, &config.dir));
            }
        }

        let raft_config = raft_config(patience.tick, config.snapshots)?;
        let ahead = machine.ahead();
        let network =
            Network { peers: peers.clone(), ahead: ahead.clone(), failure: failure.clone(), paces: Default::default() };
        let raft = start_raft(config.node_id, raft_config, network, log, machine).await?;

        let remote = Remote { peers: peers.clone() };
        let batcher = Batcher::to_log(raft.clone(), peers.clone());
        let forwarder = Batcher::to_leader(raft.clone(), remote.clone());
        let members = Members::new(raft.clone(), peers.clone());
        let desk = HandlerSlot::default();
        let service = Service {
            raft: raft.clone(),
            peers: peers.clone(),
            ahead,
            batcher: batcher.clone(),
            members: members.clone(),
            is_command: |bytes, newest| levels::decode::<A, A::Command>(bytes, newest).map(drop),
            desk: desk.clone(),
            receiving: Semaphore::new(1),
            inbox: Mutex::default(),
            timeouts: patience,
            failure: failure.subscribe(),
        };
        let mounted = MountSlot::default();
        let server = MemberServer::new(service, mounted.clone());
        tokio::spawn(members.follow_membership());
        let mut entrance = None;
        let mut serving = None;
        match (listener, &simulated) {
            (Some(listener), _) => {
                let entrance = entrance.insert(RaftListener::new(listener, server));
                match entrance.open(config.tls.as_ref()) {
                    Ok(stop) => serving = Some(stop),
                    Err(e) => {
                        let _ = raft.shutdown().await;
                        return Err(e);
                    }
                }
            }
            (None, Some(simulated)) => serve_on(&*simulated.wire, &advertise, server),
            (None, None) => {}
        }
        let rising = tokio::spawn(members.clone().raise_levels::<A>(config.timing.heartbeat)).abort_handle();
        let store = Store {
            inner: Arc::new(Inner {
                raft,
                shared,
                batcher,
                forwarder,
                members,
                remote,
                engine,
                flusher,
                addr,
                desk,
                mounted,
                failure,
                stopped: AtomicBool::new(false),
                entrance: Mutex::new(entrance),
                serving: Mutex::new(serving),
                raise_level_task: rising,
                patience,
                background: Mutex::new(None),
                home: OnceLock::new(),
            }),
        };
        let role = Role::in_log(&store.inner.raft, config.node_id).await?;
        store.begin(config.start, options.max_voters, has_history, (opened.member_by, role), advertise, config.dir);
        Ok(store)
    }

    /// Bootstraps or joins in the background where that has not been done, and then runs this node's election task.
    fn begin(
        &self,
        start: Start,
        max_voters: Option<u32>,
        has_history: bool,
        (member_by, role): (Option<LogId>, Role),
        advertise: String,
        dir: PathBuf,
    ) {
        let inner = &self.inner;
        let remote = inner.remote.clone();
        let (raft, failure, patience) = (inner.raft.clone(), inner.failure.clone(), inner.patience);
        let members = inner.members.clone();
        let flusher = inner.flusher.clone();
        let applied = self.changed();
        let take_part = move |raft: Raft| async move {
            let started = match start {
                Start::Bootstrap { members } if !has_history => start::bootstrap(members, &raft, &remote).await,
                Start::Join { .. } | Start::Learn { .. } if member_by.is_some() || role.ends(&start, max_voters) => {
                    Ok(())
                }
                Start::Join { seeds, replaces } => {
                    let wish = start::JoinRole { voter: true, replaces, voters_up_to: max_voters.unwrap_or(0) };
                    start::join(seeds, wish, &advertise, &remote).await
                }
                Start::Learn { seeds } => start::join(seeds, start::JoinRole::default(), &advertise, &remote).await,
                Start::Bootstrap { .. } | Start::Existing => Ok(()),
            };
            started?;
            let upkeep = async {
                tokio::join!(
                    leadership::watch_followers(raft.clone(), &remote.peers, members.clone(), patience),
                    leadership::watch_leader(raft.clone(), remote.clone(), patience),
                    own_address::keep_reachable(raft.clone(), remote.clone(), members.clone(), &advertise),
                    members.complete_changes(),
                    sync_commit_index(applied, &flusher, &remote.peers.rollback),
                )
            };
            tokio::select! {
                biased;
                () = replacement::detect(&raft, &remote, patience) => {}
                ended = run_election_task(raft.clone(), remote.clone(), patience, member_by) => return ended,
                _ = upkeep => return Ok(()),
            }
            replacement::retire(&raft, &remote).await;
            Ok(())
        };

        let remote = inner.remote.clone();
        let flusher = inner.flusher.clone();
        let task = async move {
            let mut failed = failure.subscribe();
            let write_failed = async move { failed.wait_for(Option::is_some).await.is_ok() };
            let ended = tokio::select! {
                biased;
                _ = write_failed => Ok(()),
                // Beside the join, which cannot end before a rolled-back node has recovered.
                diverged = rollback_task::recover(&raft, &remote, &flusher, &dir) => Err(diverged),
                ended = take_part(raft.clone()) => ended,
            };
            if let Err(error) = ended {
                failure.send_replace(Some(error));
            }
            // A node that is refused, or cannot write, must not vote either.
            if failure.borrow().is_some() {
                let _ = raft.shutdown().await;
            }
        };
        let handle = tokio::spawn(task).abort_handle();
        *inner.background.lock() = Some(handle);
    }
}

/// Makes the commit index durable soon after it has advanced, so that a node that restarts without a leader has the
/// state that it had before. The same sync covers the confirmations of the voters.
async fn sync_commit_index(mut applied: watch::Receiver<u64>, flusher: &Flusher, rollback: &RollbackGuard) {
    loop {
        // Confirmations also change without an entry, when a lagging voter catches up.
        let has_applied = match tokio::time::timeout(CONFIRMATIONS_INTERVAL, applied.changed()).await {
            Ok(Ok(())) => true,
            Ok(Err(_)) => return,
            Err(_) => false,
        };
        if has_applied {
            tokio::time::sleep(COMMIT_SYNC_DELAY).await;
            applied.mark_unchanged();
        }

        let has_saved = rollback.save_confirmations();
        if has_applied || has_saved {
            // The engine reports a failure to the store.
            let _ = flusher.durable().await;
        }
    }
}

/// A node's role in the last membership of its own log. The cluster may have removed the node since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    None,
    Learner { voters: usize },
    Voter,
}

impl Role {
    /// Reads openraft's state, because its metrics have no membership until its task has started.
    async fn in_log(raft: &Raft, id: u64) -> Result<Role, StoreError> {
        let role = raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective();
            if membership.voter_ids().any(|voter| voter == id) {
                Role::Voter
            } else if membership.get_node(&id).is_some() {
                Role::Learner { voters: membership.voter_ids().count() }
            } else {
                Role::None
            }
        });
        role.await.map_err(|e| StoreError::Raft(e.to_string()))
    }

    /// Whether a join with this role has ended, so that the node does not join again after its removal. It matters only
    /// for directories without a record of the join: those of older releases, and of nodes that stopped within a second
    /// of it.
    fn ends(self, start: &Start, max_voters: Option<u32>) -> bool {
        match (self, start) {
            (Role::None, _) => false,
            (Role::Voter, _) | (Role::Learner { .. }, Start::Learn { .. }) => true,
            // A learner of a cluster that needs another voter was interrupted before it became one.
            (Role::Learner { voters }, Start::Join { replaces: None, .. }) => {
                max_voters.is_some_and(|max| voters >= max as usize)
            }
            (Role::Learner { .. }, _) => false,
        }
    }
}

fn raft_config(tick: Duration, snapshots: SnapshotPolicy) -> Result<Config, StoreError> {
    let config = Config {
        cluster_name: "dmux".to_owned(),
        heartbeat_interval: u64::try_from(tick.as_millis()).unwrap_or(u64::MAX),
        // openraft uses the upper limit for its leader lease. The election task decides when elections start.
        election_timeout_min: ENDLESS_LEASE_MS - 1,
        election_timeout_max: ENDLESS_LEASE_MS,
        enable_elect: false,
        // A leader accepts that a follower's log goes back. `rollback` makes that safe.
        allow_log_reversion: Some(true),
        // Otherwise an entry may be sent only after the next append, which waits for the entry's sync.
        broadcast_submitted_on_append: Some(true),
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(snapshots.every),
        max_in_snapshot_log_to_keep: snapshots.keep,
        purge_batch_size: PURGE_BATCH.min(snapshots.every),
        ..Config::default()
    };
    config.validate().map_err(|e| StoreError::Config(e.to_string()))
}
