//! One run: a cluster starts, faults occur and end, and the invariants are checked.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use dmux_controller::internal::model::{Command, Reply};
use dmux_controller::model::{Group, GroupPolicy, Policy};
use dmux_wire::metalink::Lease;

use crate::access;
use crate::check::{self, Checks};
use crate::endpoint::Endpoint;
use crate::faults::{self, Fault};
use crate::histories::{AppliedStates, MOVED_SERVICE};
use crate::machines::Machines;
use crate::node::Node;
use crate::quorum_loss;
use crate::router::Router;
use crate::server::{Server, ServerOptions};
use crate::setup::Setup;
use crate::topology::{self, CLUSTER_SITES, MAX_ROUTERS, Site};
use crate::world::{Clock, World};

/// Interval of the checks in a running cluster.
const LOOK: Duration = Duration::from_millis(250);
/// Time at which operators create access links and metanets.
const PROMISES_AT: Duration = Duration::from_secs(2);
/// Start of the faults: the cluster is running by then.
const FAULTS_FROM: Duration = Duration::from_secs(4);
/// End of the short faults.
const FAULTS_UNTIL: Duration = Duration::from_secs(20);
/// End of a loss of the quorum.
const QUORUM_LOST_UNTIL: Duration = Duration::from_secs(60);
/// Longest pause between the events of that time. It exceeds the time in which clients must be answered.
const MAX_PAUSE: Duration = Duration::from_secs(20);
/// Timeout for the cluster to settle after that.
const SETTLE: Duration = Duration::from_secs(60);
/// Time for which an operator retries a command.
const PATIENCE: Duration = Duration::from_secs(3);
/// Time for which the cluster must then stay settled.
const STABLE_FOR: Duration = Duration::from_secs(2);

/// A failed run.
#[derive(Debug)]
pub struct Failure {
    pub seed: u64,
    /// The violated condition, and when.
    pub what: String,
    /// Log of the run.
    pub story: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.story {
            writeln!(f, "{line}")?;
        }
        write!(f, "seed {}: {}", self.seed, self.what)
    }
}

/// A successful run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Time from the end of the faults until the cluster was settled.
    pub settled_after: Duration,
    /// The simulated time of the whole run.
    pub simulated: Duration,
    /// Last log index of all nodes.
    pub applied: u64,
    /// Digest of all events, which is equal for equal seeds.
    pub digest: u32,
}

/// A scheduled event.
pub enum ScheduledEvent {
    /// Checks the invariants ([`Checks::during`]).
    Look,
    Churn,
    /// A step of the joined machines and their operators.
    Machines,
    /// Creates access links and metanets.
    Promises,
    /// A fault, or its end.
    Fault(Fault),
}

/// A running cluster, or several that peer.
pub struct Run {
    pub world: Arc<World>,
    checks: Checks,
    pub nodes: Vec<Node>,
    /// Replaced controllers that are still running.
    pub replaced_nodes: Vec<Node>,
    pub routers: Vec<Router>,
    /// One endpoint at each site, or none.
    pub endpoints: Vec<Endpoint>,
    /// The machines that join by tokens, if the run has any.
    pub machines: Option<Machines>,
    /// The running servers of the group.
    servers: BTreeMap<usize, Server>,
    due: BTreeMap<(Duration, u64), ScheduledEvent>,
    /// Orders events that are due at the same time.
    count: u64,
    /// The last proposed configuration.
    moved: u8,
}

/// Runs one seed, on a paused current-thread runtime whose thread has the same seed. `aloud` prints the log.
///
/// # Errors
/// The violated condition.
pub async fn run(seed: u64, aloud: bool) -> Result<Report, Failure> {
    let world = World::new(seed, 3, Setup::draw(seed), aloud);
    let mut run = Run::new(&world);
    world.log(|| format!("{:?}", world.setup()));
    match run.all(seed).await {
        Ok(report) => Ok(report),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

impl Run {
    /// A cluster whose machines are off.
    pub fn new(world: &Arc<World>) -> Self {
        let histories: Vec<Arc<AppliedStates>> = (0..world.setup().clusters).map(|_| Arc::default()).collect();
        let node = |site| Node::new(world.clone(), histories[topology::cluster(site)].clone(), site);
        let nodes = (0..world.sites()).map(node).collect();
        Self {
            world: world.clone(),
            checks: Checks::default(),
            nodes,
            replaced_nodes: Vec::new(),
            routers: Vec::new(),
            endpoints: Vec::new(),
            machines: None,
            servers: BTreeMap::new(),
            due: BTreeMap::new(),
            count: 0,
            moved: 0,
        }
    }

    /// Describes a violated condition, with its time and the state of the cluster.
    pub async fn failure(&self, seed: u64, what: String) -> Failure {
        let what = format!("{what} (at {:.3} s)", self.world.now().as_secs_f64());
        let mut story = self.world.story();
        for (site, node) in self.nodes.iter().enumerate() {
            let switch = node.look(|inside| (inside.reconciler.status(), inside.registrar.silent().clone())).await;
            let store = node.store().map(|store| (store.status().role, store.read(|r| r.applied())));
            story.push(format!("node {}: {store:?}, switch and silent routers: {switch:?}", site + 1));
        }
        Failure { seed, what, story }
    }

    /// Starts routers, and runs the faults of a seed from now on.
    pub(crate) async fn all(&mut self, seed: u64) -> Result<Report, String> {
        let begin = self.world.now();
        let routers = usize::try_from(self.world.net.pick(2..MAX_ROUTERS as u64 + 1)).unwrap_or(2);
        for n in 0..routers {
            let home = self.site();
            self.routers.push(Router::new(self.world.clone(), n, home));
            let at = Duration::from_millis(self.world.net.pick(500..3_500));
            self.plan(begin + at, ScheduledEvent::Fault(Fault::RouterStart(n)));
        }
        if self.world.setup().endpoints {
            for site in 0..self.nodes.len() {
                self.endpoints.push(Endpoint::new(self.world.clone(), site, access::mac(site)));
                let at = Duration::from_millis(self.world.net.pick(500..3_500));
                self.plan(at, ScheduledEvent::Fault(Fault::EndpointStart(site)));
            }
        }
        self.plan(begin + PROMISES_AT, ScheduledEvent::Promises);
        let mut drawn = faults::draw(seed, self.world.setup(), self.nodes.len(), routers, FAULTS_FROM, FAULTS_UNTIL);
        let mut heal_at = FAULTS_UNTIL;
        if self.world.setup().quorum_loss {
            heal_at = QUORUM_LOST_UNTIL;
            let lost_at = FAULTS_FROM + Duration::from_millis(self.world.net.pick(0..16_000));
            drawn.extend(quorum_loss::draw(seed, self.nodes.len(), routers, lost_at..heal_at, MAX_PAUSE));
        }
        if self.world.setup().group.is_some() {
            drawn.extend(faults::of_servers(seed, PROMISES_AT..heal_at, MAX_PAUSE));
        }
        if drawn.iter().any(|(_, fault)| matches!(fault, Fault::Forget(..))) {
            self.world.set_audits(4);
        }
        for (at, fault) in drawn {
            self.plan(begin + at, ScheduledEvent::Fault(fault));
        }
        let heal_at = begin + heal_at;
        self.start().await?;
        self.plan(begin + FAULTS_FROM, ScheduledEvent::Churn);
        self.until(heal_at).await?;
        self.heal().await?;
        let settled = self.settle().await?;
        self.until(settled + STABLE_FOR).await?;
        self.settle().await.map_err(|why| format!("it had settled, and then: {why}"))?;
        let applied = self.nodes[0].store().map_or(0, |store| store.read(|r| r.applied()));
        let digest = crc32fast::hash(self.world.story().join("\n").as_bytes());
        Ok(Report { settled_after: settled - heal_at, simulated: self.world.now(), applied, digest })
    }

    /// Starts all controllers and the checks.
    pub async fn start(&mut self) -> Result<(), String> {
        for site in 0..self.nodes.len() {
            self.nodes[site].start().await?;
        }
        self.plan(self.world.now() + LOOK, ScheduledEvent::Look);
        Ok(())
    }

    fn site(&self) -> Site {
        usize::try_from(self.world.net.pick(0..self.nodes.len() as u64)).unwrap_or(0)
    }

    /// Schedules an event.
    pub fn plan(&mut self, at: Duration, due: ScheduledEvent) {
        self.count += 1;
        self.due.insert((at, self.count), due);
    }

    /// Advances the time, with all scheduled events.
    pub async fn until(&mut self, end: Duration) -> Result<(), String> {
        while let Some(entry) = self.due.first_entry().filter(|e| e.key().0 <= end) {
            let ((at, _), due) = entry.remove_entry();
            tokio::time::sleep_until(self.world.at(at)).await;
            match due {
                ScheduledEvent::Look => {
                    self.checks.note_replaced(&self.world, &self.replaced_nodes);
                    self.checks.during(&self.world, &self.nodes, &self.routers, &self.endpoints).await?;
                    self.plan(at + LOOK, ScheduledEvent::Look);
                }
                ScheduledEvent::Churn => {
                    self.change_configuration();
                    let pause = Duration::from_millis(self.world.net.pick(300..1_500));
                    self.plan(at + pause, ScheduledEvent::Churn);
                }
                ScheduledEvent::Machines => {
                    if let Some(machines) = &mut self.machines {
                        machines.step(&self.nodes)?;
                        self.plan(at + LOOK, ScheduledEvent::Machines);
                    }
                }
                ScheduledEvent::Promises => self.create_services(),
                ScheduledEvent::Fault(fault) => {
                    self.world.log(|| format!("{fault:?}"));
                    self.perform(fault).await?;
                }
            }
        }
        tokio::time::sleep_until(self.world.at(end)).await;
        Ok(())
    }

    /// Applies a fault or its end now.
    pub async fn perform(&mut self, fault: Fault) -> Result<(), String> {
        let world = &self.world;
        for (n, router) in self.routers.iter_mut().enumerate() {
            router.may_have_flapped |= fault.may_be_a_flap_of(n);
            router.may_be_refused |= matches!(fault, Fault::Clock(whose, _) if whose == Clock::Router(n));
        }
        match fault {
            Fault::Cut(pairs, cut) => pairs.into_iter().for_each(|(from, to)| world.net.cut(from, to, cut)),
            Fault::Crash(site) => self.nodes[site].crash(),
            Fault::Boot(site) => self.nodes[site].start().await?,
            // At most one per run, because the other controllers must be a majority.
            Fault::Replace(_) if !self.replaced_nodes.is_empty() => {}
            Fault::Replace(site) => {
                let successor = self.nodes[site].successor(self.nodes.len() as u64 + 1);
                let deposed = std::mem::replace(&mut self.nodes[site], successor);
                deposed.partition();
                self.replaced_nodes.push(deposed);
                self.nodes[site].start().await?;
            }
            Fault::SwitchOff(site) => {
                world.switch(site).stop();
                world.notify_sessions(site);
            }
            Fault::SwitchOn(site) => self.switch_on(site),
            Fault::Clock(whose, skew) => world.set_wall(whose, skew),
            Fault::Weather(weather) => world.net.weather(weather),
            Fault::Disk(site, time) => world.net.slow_disk(site, time),
            Fault::RouterStop(n, farewell) => self.routers[n].stop(farewell),
            Fault::RouterStart(n) => self.routers[n].start()?,
            Fault::RouterMove(n, site) => self.routers[n].route(site),
            Fault::Refuse(site, updates) => world.switch(site).refused_updates += updates,
            Fault::Forget(site, updates) => world.switch(site).forgotten_updates += updates,
            Fault::Sever(site, severed) => world.net.sever(site, severed),
            Fault::Hang(site, hung) => world.net.hang(site, hung),
            Fault::Stall(site, time) => world.net.stall(site, time),
            Fault::RouterDrain(n, drains) => self.routers[n].drain(drains),
            Fault::Drain(n, draining) => {
                self.propose(|at| Command::Drain { at, key: topology::key(n), draining });
            }
            Fault::Revoke(n, providers) => {
                // The router's own operator revokes it, so that this holds in all clusters.
                let first = self.world.setup().home_of(n) * CLUSTER_SITES;
                let chain = self.nodes[first].histories().chain(&topology::key(n));
                // A router without any registration has no recorded key.
                if let Some(&fingerprint) = chain.get(usize::from(providers)) {
                    let site = first + self.site() % CLUSTER_SITES;
                    self.propose_at(site, |at| Command::Revoke { at, fingerprint, note: format!("router {n}'s") });
                }
            }
            Fault::EndpointStart(n) => self.endpoints[n].start(access::wanted(Lease::Short)),
            Fault::EndpointStop(n, true) => self.endpoints[n].leave(),
            Fault::EndpointStop(n, false) => self.endpoints[n].pull(),
            Fault::ClosePort(site, closed) => world.net.close_port(site, closed),
            Fault::FillDisk(site, is_full) => self.nodes[site].set_disk_full(is_full).await?,
            Fault::Isolate(cluster, is_isolated) => world.net.isolate(cluster, is_isolated),
            Fault::Server(n, None) => self.servers.remove(&n).iter_mut().for_each(Server::pull),
            Fault::Server(n, Some(site)) if self.servers.contains_key(&n) => self.servers[&n].route(site),
            Fault::Server(n, Some(site)) => {
                let group = world.setup().group.ok_or("the run has no group")?;
                let options = ServerOptions { is_checked: true, ..ServerOptions::DEFAULT };
                self.servers.insert(n, Server::start_with(world, n, site, group, options)?);
            }
            Fault::Wipe(site) => {
                self.nodes[site].crash();
                self.nodes[site].wipe();
            }
        }
        Ok(())
    }

    /// Creates access links, metanets and the group. Existing ones stay unchanged.
    pub fn create_services(&self) {
        if let Some(address) = self.world.setup().group {
            let by =
                if self.world.setup().policies[0] == Policy::Weighted { Policy::Weighted } else { Policy::Closest };
            let group = Group {
                address,
                name: "g".into(),
                policy: GroupPolicy { by, margin_ms: 1000, ..GroupPolicy::default() },
            };
            self.propose_at(0, |at| Command::PutGroup { at, group });
            if self.world.setup().has_ipv6() {
                self.propose_at(0, |at| Command::SetIpv6Prefix { at, prefix: "2001:db8::/48".parse().ok() });
                self.propose_at(0, |at| Command::SetIpv6Address {
                    at,
                    twin: *address.address.ip(),
                    address: "2001:db8::20".parse().ok(),
                });
            }
        }
        for site in 0..if self.endpoints.is_empty() { 0 } else { self.nodes.len() } {
            self.propose(|at| Command::PutAccessLink { at, link: access::link(site, access::SHORT_LEASE_MS) });
        }
        if !self.endpoints.is_empty() {
            self.propose(|at| Command::PutMetanet { at, metanet: access::metanet() });
        }
    }

    /// Sends an operator's command to a random controller and ignores the result.
    pub(crate) fn propose(&self, command: impl FnOnce(u64) -> Command) {
        self.propose_at(self.site(), command);
    }

    fn propose_at(&self, site: Site, command: impl FnOnce(u64) -> Command) {
        let Some(store) = self.nodes[site].store().cloned() else { return };
        let world = self.world.clone();
        let command = command(u64::try_from(world.wall(Clock::Site(site)).as_millis()).unwrap_or(u64::MAX));
        tokio::spawn(async move {
            let outcome = store.propose_as::<Reply>(command.clone(), PATIENCE).await;
            world.log(|| format!("{command:?} through node {}: {outcome:?}", site + 1));
        });
    }

    fn switch_on(&self, site: Site) {
        let mut switch = self.world.switch(site);
        if switch.boot() == 0 {
            switch.start();
            drop(switch);
            self.world.notify_sessions(site);
        }
    }

    /// Changes the configuration through a random node. Each change names its predecessor, so a lost one is detected.
    fn change_configuration(&mut self) {
        let site = self.site();
        let Some(store) = self.nodes[site].store().cloned() else { return };
        self.moved = self.moved.wrapping_add(1).clamp(16, 250);
        let moved = self.moved;
        let mut config = store.read(|r| r.config().clone());
        if config.version == 0 {
            return;
        }
        config.version += 1;
        config.services.insert(MOVED_SERVICE, Ipv4Addr::new(198, 51, 100, moved));
        let histories = self.nodes[site].histories().clone();
        let world = self.world.clone();
        tokio::spawn(async move {
            let version = config.version;
            let command = Command::PutConfig { at: 0, config };
            let outcome = store.propose_as::<Reply>(command, PATIENCE).await;
            world.log(|| format!("configuration {version} with {moved} through node {}: {outcome:?}", site + 1));
            if let Ok((_, Reply::Done)) = outcome {
                histories.acknowledged(version, moved);
            }
        });
    }

    /// Ends all faults.
    pub async fn heal(&mut self) -> Result<(), String> {
        self.world.log(|| "everything heals".into());
        self.due.retain(|_, due| matches!(due, ScheduledEvent::Look | ScheduledEvent::Machines));
        self.world.net.heal();
        self.world.set_walls_right();
        // A replaced controller is finally turned off.
        self.replaced_nodes.iter_mut().for_each(Node::crash);
        for site in 0..self.nodes.len() {
            {
                let mut switch = self.world.switch(site);
                switch.refused_updates = 0;
                switch.forgotten_updates = 0;
            }
            self.switch_on(site);
            self.nodes[site].set_disk_full(false).await?;
            self.nodes[site].start().await?;
        }
        // Repeated, because the first attempt may have been too early.
        let again = self.world.now() + PATIENCE;
        self.plan(again, ScheduledEvent::Promises);
        Ok(())
    }

    /// Waits until the cluster is settled. Returns when that was.
    pub async fn settle(&mut self) -> Result<Duration, String> {
        let patience = self.world.now() + SETTLE;
        loop {
            let settled = check::settled(&self.world, &self.nodes, &self.routers, &self.endpoints);
            let settled = settled.await;
            match settled {
                Ok(()) => return Ok(self.world.now()),
                Err(why) if self.world.now() > patience => return Err(why),
                Err(_) => self.until(self.world.now() + LOOK).await?,
            }
        }
    }
}
