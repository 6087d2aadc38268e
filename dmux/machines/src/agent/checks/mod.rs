//! Tries each service of this machine from end to end: for `dmux up` and `dmux join`, and afterwards for `dmux status`.
//!
//! ```text
//!   core ── Plan ──▶ `firewall`: keeps dmux's rules, every second
//!                └─▶ a round: `gateway`, `client`, `router`, `member` and `notes` ── Round ──▶ core
//! ```
//!
//! The core judges the tunnels itself (`connection`), because it has their state.

mod client;
mod firewall;
mod gateway;
mod member;
mod notes;
mod router;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use dmux_cli::machine_status::{Check, State};
use dmux_controller::machines::internal::FilteredGroups;
use dmux_controller::machines::{Grant, Network};
use dmux_host_agent::PortTest;
use dmux_host_agent::firewall::{FirewallFault, Needs};
use futures_util::future::join_all;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use self::member::Entrance;
use super::daemons::Daemon;
use super::writer::Writer;
use crate::address::has_route;
use crate::files::Files;
use crate::site_addresses::SiteAddresses;

/// Intervals of rounds: while all works; just after a change, for which a command may be waiting; and after a failure.
/// The first is long, because the line may be metered, and `dmux status` starts a round of its own.
const ROUTINE: Duration = Duration::from_mins(5);
const EAGER: Duration = Duration::from_millis(200);
const AFTER_FAILURE: Duration = Duration::from_secs(5);
/// Time after a change in which rounds are eager.
const EAGER_FOR: Duration = Duration::from_secs(20);
/// Time in which a daemon starts and reaches its gateway, also on a small and busy machine.
const PATIENCE: Duration = Duration::from_secs(20);

/// What there is to check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plan {
    /// Counts the commands and edits. Each needs results that are newer than itself.
    pub reloads: u64,
    /// Without the list of all machines, whose changes would start needless rounds.
    pub network: Network,
    pub daemons: Vec<Daemon>,
    /// This machine has a tunnel to another one.
    pub has_tunnels: bool,
    /// The names of the sites that answer a question about their ports, which those of 0.1.1 do not.
    pub answering_sites: Vec<String>,
    pub filtered: FilteredGroups,
}

impl Plan {
    fn needs(&self) -> Needs {
        let own = self.network.sites.iter().find(|site| site.machine == self.network.own);
        let mut needs = Needs { has_public_ports: own.is_some_and(|own| own.has_one_address), ..Needs::default() };
        for daemon in &self.daemons {
            match daemon {
                Daemon::Member(_) => needs.is_member = true,
                Daemon::Client { settings, .. } => needs.client_device = settings.ipv6_device().map(str::to_owned),
                _ => needs.router_device = daemon.forwarded_device().map(str::to_owned).or(needs.router_device),
            }
        }
        needs
    }
}

/// The results of one round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Round {
    pub plan: Plan,
    pub checks: Vec<Check>,
    /// The visits to public ports, each with the inner address of its site.
    pub tests: Vec<(Ipv4Addr, PortTest)>,
}

/// Runs until the sender of the plans is dropped. `hurry` starts a round before its time.
pub(super) async fn run(
    files: &Files,
    plans: watch::Receiver<Option<Plan>>,
    hurry: &Notify,
    rounds: watch::Sender<Option<Round>>,
) {
    let (found, faults) = watch::channel(Vec::new());
    tokio::select! {
        () = firewall::keep(plans.clone(), found) => {}
        () = repeat(files, plans, faults, hurry, rounds) => {}
    }
}

async fn repeat(
    files: &Files,
    mut plans: watch::Receiver<Option<Plan>>,
    mut faults: watch::Receiver<Vec<FirewallFault>>,
    hurry: &Notify,
    rounds: watch::Sender<Option<Round>>,
) {
    let writer = Writer::default();
    let mut changed_at = Instant::now();
    loop {
        let plan = plans.borrow_and_update().clone();
        let mut interval = ROUTINE;
        if let Some(plan) = plan {
            let mut round = round(files, &writer, plan).await;
            // `dmux status` asks the gateway while the round runs, and may learn why a visit has failed.
            if plans.borrow().as_ref().is_some_and(|latest| latest.filtered != round.plan.filtered) {
                continue;
            }
            round.checks.extend(firewall::check(&faults.borrow_and_update()));
            if round.checks.iter().any(|check| check.state >= State::Warning) {
                interval = if changed_at.elapsed() < EAGER_FOR { EAGER } else { AFTER_FAILURE };
            }
            rounds.send_replace(Some(round));
        }

        tokio::select! {
            () = sleep(interval) => {}
            () = hurry.notified() => {}
            _ = faults.changed() => {}
            changed = plans.changed() => match changed {
                Ok(()) => changed_at = Instant::now(),
                Err(_) => return,
            },
        }
    }
}

async fn round(files: &Files, writer: &Writer, plan: Plan) -> Round {
    let addresses = SiteAddresses::read(files);
    let entrances = Entrance::all(files, &plan, &addresses);
    let of_daemons = join_all(plan.daemons.iter().map(|daemon| check_daemon(daemon, &plan, &entrances)));
    let (of_gateway, of_daemons) = tokio::join!(gateway::check(files, writer, &plan), of_daemons);

    let mut checks: Vec<_> = gateway::link(&plan).into_iter().chain(of_gateway).collect();
    let mut tests = Vec::new();
    for (own_checks, own_tests) in of_daemons {
        checks.extend(own_checks);
        tests.extend(own_tests);
    }
    checks.extend(missing_ipv6_addresses(&plan.network, &addresses));
    checks.extend(notes::all(files, &plan));
    Round { plan, checks, tests }
}

/// The gateways that a machine without IPv4 reaches only through others.
fn missing_ipv6_addresses(network: &Network, addresses: &SiteAddresses) -> Option<Check> {
    let mut uses_ipv6 = false;
    let mut names = Vec::new();
    for site in &network.sites {
        match addresses.of(site) {
            Some(IpAddr::V6(_)) => uses_ipv6 = true,
            Some(address) if has_route(address) => {}
            _ => names.push(site.machine.name.as_str()),
        }
    }
    if !uses_ipv6 || names.is_empty() {
        return None;
    }

    let text = format!("this machine knows no IPv6 address of {}, and so depends on other gateways", names.join(", "));
    Some(Check::new(State::Note, text, "give each address with `dmux up --gateway ADDRESS`"))
}

async fn check_daemon(daemon: &Daemon, plan: &Plan, entrances: &[Entrance]) -> (Vec<Check>, Vec<(Ipv4Addr, PortTest)>) {
    let mut tests = Vec::new();
    let (grant, mut checks) = match daemon {
        Daemon::Client { settings, .. } => {
            (Grant::Client, client::check(settings, &plan.network).await.into_iter().collect())
        }
        Daemon::Router(own) => {
            (Grant::Router { protocol: own.protocol, provider: own.provider }, router::check(own).await)
        }
        Daemon::Member(own) => {
            (Grant::Member { group: own.group }, member::check(own, plan, entrances, &mut tests).await)
        }
        Daemon::Switch(_) | Daemon::Controller { .. } | Daemon::Endpoint { .. } => return (Vec::new(), tests),
    };
    for check in &mut checks {
        check.grant = Some(grant.to_string());
    }
    (checks, tests)
}

/// The result for a daemon that does not answer at its socket.
fn not_running(daemon: &str) -> Check {
    Check::failing(format!("{daemon} does not run"), "the agent's log has the reason (`sudo journalctl -u dmux-agent`)")
        .waiting_for(format!("{daemon} to start"), PATIENCE)
}
