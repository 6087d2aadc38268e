//! One run: a cluster starts, faults occur and end, and the invariants are checked. Scenarios use a [`Run`] step by
//! step, and [`run`] draws all steps from a seed:
//!
//! ```text
//!  0 s          2 s        4 s             20 s, or 60 s without a quorum
//!  controllers  services   faults begin    all faults end ──▶ settled ──▶ still settled 2 s later
//!  and routers  created    ──────────── invariants checked every 250 ms ────────────
//! ```
//!
//! A cluster is *settled* when its controllers agree, know exactly the running routers, and have their switches in
//! sync.
//!
//! A *site* is one switch with its controller, whose machine is a [`Node`]. The *services* are an anycast group, which
//! [`Server`]s join, and the *access links* and the *metanet*, which an [`Endpoint`] needs to lease a share of its
//! site's LAN.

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
use crate::server::{Probes, Server, ServerOptions};
use crate::setup::Setup;
use crate::topology::{self, CLUSTER_SITES, MAX_ROUTERS, Site};
use crate::world::{Clock, World};

/// Interval of the checks in a running cluster.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time at which operators create access links and metanets.
const SERVICES_AT: Duration = Duration::from_secs(2);
/// Start of the faults: the cluster is running by then.
const FAULTS_FROM: Duration = Duration::from_secs(4);
/// End of the short faults.
const FAULTS_UNTIL: Duration = Duration::from_secs(20);
/// End of a loss of the quorum.
const QUORUM_LOST_UNTIL: Duration = Duration::from_secs(60);
/// Longest pause between the events during a loss of the quorum, and between those of servers. It exceeds the time in
/// which clients must be answered.
const MAX_PAUSE: Duration = Duration::from_secs(20);
/// Timeout for the cluster to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which an operator retries a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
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
    Check,
    /// An operator changes the configuration, and will do so again soon.
    ChangeConfiguration,
    /// A step of the joined machines and their operators.
    Machines,
    /// Creates access links and metanets.
    CreateServices,
    /// A fault, or its end.
    Fault(Fault),
}

/// A running cluster, or several that peer.
pub struct Run {
    pub world: Arc<World>,
    checks: Checks,
    /// The controller of each site.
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
    /// The future events, by their times and their numbers.
    events: BTreeMap<(Duration, u64), ScheduledEvent>,
    /// The number of the last scheduled event, which orders events that are due at the same time.
    last_event_number: u64,
    /// The last byte of a service's address in the last proposed configuration. It tells configurations apart.
    marker: u8,
}

/// Runs one seed, on a paused current-thread runtime whose thread has the same seed. `prints_log` prints the log.
///
/// # Errors
/// The violated condition.
pub async fn run(seed: u64, prints_log: bool) -> Result<Report, Failure> {
    let world = World::new(seed, CLUSTER_SITES, Setup::draw(seed), prints_log);
    let mut run = Run::new(&world);
    world.log(|| format!("{:?}", world.setup()));
    match run.run_seeded_faults(seed).await {
        Ok(report) => Ok(report),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

impl Run {
    /// A cluster whose machines are off.
    pub fn new(world: &Arc<World>) -> Self {
        let history: Vec<Arc<AppliedStates>> = (0..world.setup().clusters).map(|_| Arc::default()).collect();
        let node = |site| Node::new(world.clone(), history[topology::cluster(site)].clone(), site);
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
            events: BTreeMap::new(),
            last_event_number: 0,
            marker: 0,
        }
    }

    /// Describes a violated condition, with its time and the state of the cluster.
    pub async fn failure(&self, seed: u64, what: String) -> Failure {
        let what = format!("{what} (at {:.3} s)", self.world.now().as_secs_f64());
        let mut story = self.world.log_lines();
        for (site, node) in self.nodes.iter().enumerate() {
            let switch = node.inspect(|actor| (actor.reconciler.status(), actor.registrar.silent().clone())).await;
            let store = node.store().map(|store| (store.status().role, store.read(|state| state.applied())));
            story.push(format!("site {site}: {store:?}, switch and silent routers: {switch:?}"));
        }
        Failure { seed, what, story }
    }

    /// Starts routers, and runs the faults of a seed from now on.
    pub(crate) async fn run_seeded_faults(&mut self, seed: u64) -> Result<Report, String> {
        let begin = self.world.now();
        let routers = self.add_routers_and_endpoints(begin);
        self.schedule(begin + SERVICES_AT, ScheduledEvent::CreateServices);
        let heal_at = self.schedule_faults(seed, begin, routers);

        self.start().await?;
        self.schedule(begin + FAULTS_FROM, ScheduledEvent::ChangeConfiguration);
        self.advance_to(heal_at).await?;

        self.heal().await?;
        let settled_at = self.settle().await?;
        self.advance_to(settled_at + STABLE_FOR).await?;
        self.settle().await.map_err(|why| format!("it had settled, and then: {why}"))?;

        let applied = self.nodes[0].store().map_or(0, |store| store.read(|state| state.applied()));
        let digest = crc32fast::hash(self.world.log_lines().join("\n").as_bytes());
        Ok(Report { settled_after: settled_at - heal_at, simulated: self.world.now(), applied, digest })
    }

    /// Adds machines, and schedules their starts. Returns the number of routers.
    fn add_routers_and_endpoints(&mut self, begin: Duration) -> usize {
        let routers = usize::try_from(self.world.net.random_in(2..MAX_ROUTERS as u64 + 1)).unwrap_or(2);
        for n in 0..routers {
            let home = self.random_site();
            self.routers.push(Router::new(self.world.clone(), n, home));
            let at = Duration::from_millis(self.world.net.random_in(500..3_500));
            self.schedule(begin + at, ScheduledEvent::Fault(Fault::StartRouter(n)));
        }

        if self.world.setup().endpoints {
            for site in 0..self.nodes.len() {
                self.endpoints.push(Endpoint::new(self.world.clone(), site, access::endpoint_mac(site)));
                let at = Duration::from_millis(self.world.net.random_in(500..3_500));
                self.schedule(at, ScheduledEvent::Fault(Fault::StartEndpoint(site)));
            }
        }
        routers
    }

    /// Draws the faults of a seed, and schedules them. Returns the time at which all of them are to end.
    fn schedule_faults(&mut self, seed: u64, begin: Duration, routers: usize) -> Duration {
        let setup = self.world.setup();
        let sites = self.nodes.len();
        let end = if setup.quorum_loss { QUORUM_LOST_UNTIL } else { FAULTS_UNTIL };

        let mut drawn = faults::draw(seed, setup, sites, routers, FAULTS_FROM, FAULTS_UNTIL);
        if setup.quorum_loss {
            let lost_at = FAULTS_FROM + Duration::from_millis(self.world.net.random_in(0..16_000));
            drawn.extend(quorum_loss::draw(seed, sites, routers, lost_at..end, MAX_PAUSE));
        }
        if setup.group.is_some() {
            drawn.extend(faults::draw_server_events(seed, SERVICES_AT..end, MAX_PAUSE));
        }

        // Only an audit, in which a controller reads its switch back, finds the updates that the switch has forgotten.
        if drawn.iter().any(|(_, fault)| matches!(fault, Fault::ForgetUpdates { .. })) {
            self.world.set_audit_interval(4);
        }
        for (at, fault) in drawn {
            self.schedule(begin + at, ScheduledEvent::Fault(fault));
        }
        begin + end
    }

    /// Starts all controllers and the checks.
    pub async fn start(&mut self) -> Result<(), String> {
        for site in 0..self.nodes.len() {
            self.nodes[site].start().await?;
        }
        self.schedule(self.world.now() + CHECK_INTERVAL, ScheduledEvent::Check);
        Ok(())
    }

    fn random_site(&self) -> Site {
        self.world.net.random_index(self.nodes.len())
    }

    /// Schedules an event.
    pub fn schedule(&mut self, at: Duration, event: ScheduledEvent) {
        self.last_event_number += 1;
        self.events.insert((at, self.last_event_number), event);
    }

    /// Advances the time, with all scheduled events.
    pub async fn advance_to(&mut self, end: Duration) -> Result<(), String> {
        while let Some(entry) = self.events.first_entry() {
            let (at, _) = *entry.key();
            if at > end {
                break;
            }
            let event = entry.remove();
            tokio::time::sleep_until(self.world.at(at)).await;
            self.handle(at, event).await?;
        }
        tokio::time::sleep_until(self.world.at(end)).await;
        Ok(())
    }

    /// Handles the event that was scheduled for `at`. A periodic event schedules its successor.
    async fn handle(&mut self, at: Duration, event: ScheduledEvent) -> Result<(), String> {
        match event {
            ScheduledEvent::Check => {
                self.checks.note_replaced(&self.world, &self.replaced_nodes);
                self.checks.during(&self.world, &self.nodes, &self.routers, &self.endpoints).await?;
                self.schedule(at + CHECK_INTERVAL, ScheduledEvent::Check);
            }
            ScheduledEvent::ChangeConfiguration => {
                self.change_configuration();
                let pause = Duration::from_millis(self.world.net.random_in(300..1_500));
                self.schedule(at + pause, ScheduledEvent::ChangeConfiguration);
            }
            ScheduledEvent::Machines => {
                if let Some(machines) = &mut self.machines {
                    machines.step(&self.nodes)?;
                    self.schedule(at + CHECK_INTERVAL, ScheduledEvent::Machines);
                }
            }
            ScheduledEvent::CreateServices => self.create_services(),
            ScheduledEvent::Fault(fault) => {
                self.world.log(|| format!("{fault:?}"));
                self.perform(fault).await?;
            }
        }
        Ok(())
    }

    /// Applies a fault or its end now.
    pub async fn perform(&mut self, fault: Fault) -> Result<(), String> {
        for (n, router) in self.routers.iter_mut().enumerate() {
            router.may_have_flapped |= fault.may_be_a_flap_of(n);
            router.may_be_refused |= matches!(fault, Fault::SetClockError { clock, .. } if clock == Clock::Host(n));
        }

        let world = &self.world;
        match fault {
            Fault::CrashController(site) => self.nodes[site].crash(),
            Fault::StartController(site) => self.nodes[site].start().await?,
            Fault::WipeController(site) => {
                self.nodes[site].crash();
                self.nodes[site].wipe();
            }
            Fault::ReplaceController(site) => self.replace_controller(site).await?,
            Fault::HangController(site) => world.net.set_hung(site, true),
            Fault::ResumeController(site) => world.net.set_hung(site, false),
            Fault::SetClockError { clock, seconds } => world.set_clock_error(clock, seconds),
            Fault::SlowDisk { site, max_sync_time } => world.net.set_slow_disk(site, Some(max_sync_time)),
            Fault::EndSlowDisk(site) => world.net.set_slow_disk(site, None),
            Fault::FillDisk(site) => self.nodes[site].set_disk_full(true).await?,
            Fault::FreeDisk(site) => self.nodes[site].set_disk_full(false).await?,

            Fault::CutLinks(pairs) => world.net.set_links_cut(pairs, true),
            Fault::RestoreLinks(pairs) => world.net.set_links_cut(pairs, false),
            Fault::SetDatagramFaults(faults) => world.net.set_datagram_faults(faults),
            Fault::CutRaft(site) => world.net.set_raft_cut(site, true),
            Fault::RestoreRaft(site) => world.net.set_raft_cut(site, false),
            Fault::CloseRaftPort(site) => world.net.set_port_closed(site, true),
            Fault::OpenRaftPort(site) => world.net.set_port_closed(site, false),
            Fault::DelayCalls { site, max_delay } => world.net.set_call_delay(site, Some(max_delay)),
            Fault::EndCallDelay(site) => world.net.set_call_delay(site, None),
            Fault::CutPeering { cluster } => world.net.set_peering_cut(cluster, true),
            Fault::RestorePeering { cluster } => world.net.set_peering_cut(cluster, false),

            Fault::SwitchOff(site) => {
                world.switch(site).stop();
                world.notify_sessions(site);
            }
            Fault::SwitchOn(site) => self.switch_on(site),
            Fault::RefuseUpdates { site, count } => world.switch(site).updates_to_refuse += count,
            Fault::ForgetUpdates { site, count } => world.switch(site).updates_to_forget += count,

            Fault::StartRouter(router) => self.routers[router].start()?,
            Fault::StopRouter { router, deregisters } => self.routers[router].stop(deregisters),
            Fault::MoveRouter { router, to } => self.routers[router].route_to(to),
            Fault::DrainByRouter { router, drains } => self.routers[router].drain(drains),
            Fault::DrainByOperator { router, drains } => {
                self.propose(|at| Command::Drain { at, key: topology::router_key(router), draining: drains })
            }
            Fault::RevokeKey { router, is_providers_key } => self.revoke(router, is_providers_key),

            Fault::StartEndpoint(site) => self.endpoints[site].start(access::metalink_request(Lease::Short)),
            Fault::StopEndpoint { site, releases: true } => self.endpoints[site].leave(),
            Fault::StopEndpoint { site, releases: false } => self.endpoints[site].power_off(),

            Fault::StartOrMoveServer { server, site } => self.start_or_move_server(server, site)?,
            Fault::PowerOffServer(n) => {
                if let Some(mut server) = self.servers.remove(&n) {
                    server.power_off();
                }
            }
        }
        Ok(())
    }

    /// Partitions a controller, and starts a successor. This happens once at most, because the others must be a
    /// majority.
    async fn replace_controller(&mut self, site: Site) -> Result<(), String> {
        if !self.replaced_nodes.is_empty() {
            return Ok(());
        }
        let successor = self.nodes[site].successor(self.nodes.len() as u64 + 1);
        let replaced = std::mem::replace(&mut self.nodes[site], successor);
        replaced.cut_off_from_raft();
        self.replaced_nodes.push(replaced);
        self.nodes[site].start().await
    }

    /// The router's own operator revokes its key or its provider's, so that this holds in all clusters.
    fn revoke(&self, n: usize, is_providers_key: bool) {
        let first_site = self.world.setup().cluster_of_router(n) * CLUSTER_SITES;
        let chain = self.nodes[first_site].history().certificate_keys(&topology::router_key(n));
        let place_in_chain = if is_providers_key { 1 } else { 0 };
        // A router without any registration has no recorded key.
        let Some(&fingerprint) = chain.get(place_in_chain) else { return };

        let site = first_site + self.random_site() % CLUSTER_SITES;
        self.propose_at(site, |at| Command::Revoke { at, fingerprint, note: format!("router {n}'s") });
    }

    fn start_or_move_server(&mut self, n: usize, site: Site) -> Result<(), String> {
        if let Some(server) = self.servers.get(&n) {
            server.route_to(site);
            return Ok(());
        }
        let group = self.world.setup().group.ok_or("the run has no group")?;
        let options = ServerOptions { probes: Probes::Answered, ..ServerOptions::DEFAULT };
        self.servers.insert(n, Server::start_with(&self.world, n, site, group, options)?);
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

        if !self.endpoints.is_empty() {
            for site in 0..self.nodes.len() {
                self.propose(|at| Command::PutAccessLink { at, link: access::link(site, access::SHORT_LEASE_MS) });
            }
            self.propose(|at| Command::PutMetanet { at, metanet: access::metanet() });
        }
    }

    /// Sends an operator's command to a random controller and ignores the result.
    pub(crate) fn propose(&self, command: impl FnOnce(u64) -> Command) {
        self.propose_at(self.random_site(), command);
    }

    fn propose_at(&self, site: Site, command: impl FnOnce(u64) -> Command) {
        let Some(store) = self.nodes[site].store().cloned() else { return };
        let world = self.world.clone();
        let command = command(world.unix_ms(Clock::Controller(site)));
        tokio::spawn(async move {
            let outcome = store.propose_as::<Reply>(command.clone(), COMMAND_TIMEOUT).await;
            world.log(|| format!("{command:?} through site {site}: {outcome:?}"));
        });
    }

    fn switch_on(&self, site: Site) {
        let mut switch = self.world.switch(site);
        if switch.is_off() {
            switch.start();
            drop(switch);
            self.world.notify_sessions(site);
        }
    }

    /// Changes the configuration through a random node. Each change names its predecessor, so a lost one is detected.
    fn change_configuration(&mut self) {
        let site = self.random_site();
        let Some(store) = self.nodes[site].store().cloned() else { return };
        self.marker = self.marker.wrapping_add(1).clamp(16, 250);
        let marker = self.marker;

        // Version 0 means that the cluster has no configuration yet.
        let mut config = store.read(|state| state.config().clone());
        if config.version == 0 {
            return;
        }
        config.version += 1;
        config.services.insert(MOVED_SERVICE, Ipv4Addr::new(198, 51, 100, marker));

        let history = self.nodes[site].history().clone();
        let world = self.world.clone();
        tokio::spawn(async move {
            let version = config.version;
            let command = Command::PutConfig { at: 0, config };
            let outcome = store.propose_as::<Reply>(command, COMMAND_TIMEOUT).await;
            world.log(|| format!("configuration {version} with {marker} through site {site}: {outcome:?}"));
            if let Ok((_, Reply::Done)) = outcome {
                history.note_acknowledged(version, marker);
            }
        });
    }

    /// Ends all faults.
    pub async fn heal(&mut self) -> Result<(), String> {
        self.world.log(|| "everything heals".into());
        self.events.retain(|_, event| matches!(event, ScheduledEvent::Check | ScheduledEvent::Machines));
        self.world.net.heal();
        self.world.correct_clocks();
        // A replaced controller is finally turned off.
        self.replaced_nodes.iter_mut().for_each(Node::crash);
        for site in 0..self.nodes.len() {
            {
                let mut switch = self.world.switch(site);
                switch.updates_to_refuse = 0;
                switch.updates_to_forget = 0;
            }
            self.switch_on(site);
            self.nodes[site].set_disk_full(false).await?;
            self.nodes[site].start().await?;
        }
        // Repeated, because the first attempt may have been too early.
        let again = self.world.now() + COMMAND_TIMEOUT;
        self.schedule(again, ScheduledEvent::CreateServices);
        Ok(())
    }

    /// Waits until the cluster is settled. Returns when that was.
    pub async fn settle(&mut self) -> Result<Duration, String> {
        let deadline = self.world.now() + SETTLE_TIMEOUT;
        loop {
            let settled = check::settled(&self.world, &self.nodes, &self.routers, &self.endpoints).await;
            match settled {
                Ok(()) => return Ok(self.world.now()),
                Err(why) if self.world.now() > deadline => return Err(why),
                Err(_) => self.advance_to(self.world.now() + CHECK_INTERVAL).await?,
            }
        }
    }
}
