//! `dmux lab routing`: gateways in three of six autonomous systems announce the same prefix by BGP.
//!
//! ```text
//!             65005
//!            ╱     ╲
//!   65006 ─ 65004 ─ 65001 ─ 65002 ─ 65003
//!     │              │  │     │     │  │
//!   client      client  │   paris   │  client
//!                    berlin       oslo
//! ```

mod client;
mod daemons;
mod homes;
mod multicast;
mod network;
mod path_vector;
mod rendezvous;
mod site;
mod topology;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use dmux_api::states::AnnouncementState;
use dmux_lab::wait::until_async;
use serde_json::json;
use tokio::task::JoinSet;

use self::client::{Client, Losses};
use self::daemons::Daemon;
use self::network::Network;
use self::topology::{CLIENTS, PREFIX, as_number, nearest};
use super::operator::{LOAD_PATIENCE, Operator, PATIENCE};
use super::report::{Report, human, ms};
use super::setup::Lab;
use super::topology::Role;

/// Systems with a gateway.
const BERLIN: u8 = 1;
const PARIS: u8 = 2;
const OSLO: u8 = 3;
const SITES: [u8; 3] = [BERLIN, PARIS, OSLO];
/// Maximum outages after a gateway's end, of its system's own client and of one whose packets cross three systems.
const LIMITS: [(u8, Duration); 2] = [(1, Duration::from_millis(500)), (6, Duration::from_secs(2))];

/// The labs on this network.
#[derive(Debug, Clone, Copy)]
pub enum Scenario {
    /// The lab `routing`, which finally kills a gateway this many more times.
    Failover {
        repeat: u32,
    },
    Multicast,
    Rendezvous,
}

/// Runs all steps.
pub(crate) async fn all(lab: &mut Lab, report: &mut Report, scenario: Scenario) -> anyhow::Result<()> {
    let users = match scenario {
        Scenario::Failover { .. } => "three clients",
        Scenario::Multicast => "each a multicast domain",
        Scenario::Rendezvous => "three i3 servers",
    };
    report.say(&format!("dmux lab: three gateways announce one prefix by BGP, six autonomous systems, {users}\n"));
    let network = Arc::new(Network::new(&SITES)?);
    lab.machines.extend(network.machines());
    lab.keep(network.clone());
    let daemons = Daemon::installed();
    if daemons.is_empty() {
        let sessions = path_vector::listen(&network, &SITES)?;
        let routed = network.clone();
        let mut routers = JoinSet::new();
        routers.spawn(async move { path_vector::run(&routed, sessions).await });
        let outcome = tokio::select! {
            outcome = steps(lab, report, &network, &daemons, scenario) => outcome,
            Some(end) = routers.join_next() => end?.map(|never| match never {}),
        };
        lab.keep(routers);
        return outcome;
    }
    daemons::start(lab, &network, &daemons)?;
    steps(lab, report, &network, &daemons, scenario).await
}

async fn steps(
    lab: &mut Lab,
    report: &mut Report,
    network: &Network,
    daemons: &[Daemon],
    scenario: Scenario,
) -> anyhow::Result<()> {
    let took = site::start(lab).await?;
    let software = match daemons.iter().map(Daemon::name).collect::<Vec<_>>() {
        names if names.is_empty() => "the lab, because neither FRR nor BIRD is installed".to_owned(),
        names => names.join(" and "),
    };
    let line = format!("berlin, paris and oslo are up in {}; the systems' routers: {software}", human(took));
    report.step("start", true, vec![line], json!({ "ms": ms(took), "routers": software }));
    let repeat = match scenario {
        Scenario::Failover { repeat } => repeat,
        Scenario::Multicast => return multicast::steps(lab, report, network).await,
        Scenario::Rendezvous => return rendezvous::steps(lab, report, network).await,
    };

    let clients = CLIENTS
        .into_iter()
        .map(|system| Ok((system, Client::start(network.client(system)?, topology::client(system))?)));
    let clients = clients.collect::<anyhow::Result<_>>()?;
    let mut internet = Internet { lab, report, network, clients };
    internet.announced().await?;
    if !internet.lab.demonstrates {
        return Ok(());
    }

    internet.killed_gateway().await?;
    internet.drained().await?;
    internet.returned().await?;
    if repeat > 0 {
        internet.repeated(repeat).await?;
    }
    Ok(())
}

/// State shared by the steps.
struct Internet<'a> {
    lab: &'a mut Lab,
    report: &'a mut Report,
    network: &'a Network,
    /// By system.
    clients: BTreeMap<u8, Client>,
}

/// Number of requests that each client had sent at an event.
type Event = BTreeMap<u8, usize>;

impl Internet<'_> {
    async fn announced(&mut self) -> anyhow::Result<()> {
        self.clients_reach(&SITES).await?;
        let title = format!("all three announce {PREFIX}, and each client reaches the nearest:");
        self.step("announced", &title, None, false)
    }

    async fn killed_gateway(&mut self) -> anyhow::Result<()> {
        let event = self.event();
        self.lab.process(&site::switch(BERLIN))?.kill();
        self.clients_reach(&[PARIS, OSLO]).await?;
        let title = "berlin's switch killed, its controller withdraws the prefix:";
        self.step("killed_gateway", title, Some(&event), true)
    }

    async fn drained(&mut self) -> anyhow::Result<()> {
        let event = self.event();
        let operator = self.operator(OSLO)?;
        operator.drain_gateway(PARIS.into(), true).await?;
        self.clients_reach(&[OSLO]).await?;
        let withdrawn = async || {
            let all = operator.announcements().await?;
            Ok(all
                .iter()
                .any(|one| one.gateway == u32::from(PARIS) && one.state() == AnnouncementState::Withdrawn)
                .then_some(()))
        };
        until_async(PATIENCE, "paris withdraws the prefix", withdrawn).await?;
        self.clients_reach(&[OSLO]).await?;
        self.step("drained", "paris drained (`dmux gateway drain`):", Some(&event), false)
    }

    async fn returned(&mut self) -> anyhow::Result<()> {
        let event = self.event();
        self.lab.process(&site::switch(BERLIN))?.restart()?;
        self.operator(OSLO)?.drain_gateway(PARIS.into(), false).await?;
        self.clients_reach(&SITES).await?;
        self.step("returned", "berlin's switch restarted, paris no longer drained:", Some(&event), true)
    }

    /// Kills a gateway several times, and checks the longest outages.
    async fn repeated(&mut self, times: u32) -> anyhow::Result<()> {
        let mut outages = LIMITS.map(|_| Vec::new());
        for _ in 0..times {
            let event = self.event();
            self.lab.process(&site::switch(BERLIN))?.kill();
            self.clients_reach(&[PARIS, OSLO]).await?;
            for (outages, (system, _)) in outages.iter_mut().zip(LIMITS) {
                outages.push(self.losses(system, &event)?.outage);
            }
            // A controller that has seen several faults waits longer before it announces the prefix again.
            self.lab.process(&format!("controller{BERLIN}"))?.restart()?;
            self.lab.process(&site::switch(BERLIN))?.restart()?;
            self.clients_reach(&SITES).await?;
        }
        let mut lines = vec![format!("berlin's switch killed {times} more times; packets were lost for")];
        let (mut holds, mut measured) = (true, Vec::new());
        for (mut outages, (system, limit)) in outages.into_iter().zip(LIMITS) {
            outages.sort_unstable();
            let [p50, p99] = [50, 99].map(|percent| percentile(&outages, percent));
            holds &= p99 <= limit;
            let client = as_number(system);
            lines.push(format!(
                "client in AS {client}: p50 {}, p99 {}, limit {}",
                human(p50),
                human(p99),
                human(limit)
            ));
            measured.push(json!({ "client_as": client, "p50_ms": ms(p50), "p99_ms": ms(p99), "limit_ms": ms(limit) }));
        }
        self.report.step("repeated", holds, lines, json!({ "times": times, "outages": measured }));
        Ok(())
    }

    fn operator(&self, system: u8) -> anyhow::Result<Operator> {
        Operator::new(self.lab.topology.gateway(system.into()).api)
    }

    fn event(&self) -> Event {
        self.clients.iter().map(|(&system, client)| (system, client.sent())).collect()
    }

    fn losses(&self, system: u8, event: &Event) -> anyhow::Result<Losses> {
        let client = self.clients.get(&system).with_context(|| format!("no client in AS {}", as_number(system)))?;
        Ok(client.losses(event.get(&system).copied().unwrap_or_default()))
    }

    /// The system and the name of the gateway's router that serves a client.
    fn served_by(&self, client: &Client) -> Option<(u8, &'static str)> {
        let router = client.router()?;
        let host =
            self.lab.topology.hosts.iter().find(|host| matches!(host.role, Role::Router(_, own) if own == router))?;
        Some((u8::try_from(host.gateway).ok()?, host.name))
    }

    /// Waits until each client is served by the gateway with the shortest path, of those that announce the prefix.
    async fn clients_reach(&self, announcing: &[u8]) -> anyhow::Result<()> {
        let arrived = async || {
            let mut clients = self.clients.iter();
            let served = |client| self.served_by(client).map(|(system, _)| system);
            Ok(clients.all(|(&system, client)| served(client) == nearest(system, announcing)).then_some(()))
        };
        until_async(LOAD_PATIENCE, "each client reaches the nearest gateway", arrived).await
    }

    /// Reports the path and the router of each client, and its losses since an event. Fails if a path ends at another
    /// gateway than the packets, or if packets were lost although `may_lose` is false.
    fn step(&mut self, name: &'static str, title: &str, event: Option<&Event>, may_lose: bool) -> anyhow::Result<()> {
        let (mut lines, mut measured, mut holds) = (vec![title.to_owned()], Vec::new(), true);
        for (&system, client) in &self.clients {
            let (at, router) = self.served_by(client).context("a client has lost its router")?;
            let path = self.network.path(system)?;
            holds &= path.last() == Some(&at);
            let path: Vec<u32> = path.into_iter().map(as_number).collect();
            let gateway = &self.lab.topology.gateway(at.into()).name;
            let systems: Vec<String> = path.iter().map(ToString::to_string).collect();
            let mut line = format!("client in AS {} → {gateway}, {router}", systems.join(" → "));
            let mut result = json!({ "as_path": path, "gateway": gateway, "router": router });
            if let Some(event) = event {
                let Losses { packets, outage } = self.losses(system, event)?;
                holds &= may_lose || packets == 0;
                line += &match packets {
                    0 => "; no packet lost".to_owned(),
                    _ => format!("; packets lost for {}", human(outage)),
                };
                result["lost"] = packets.into();
                result["outage_ms"] = ms(outage).into();
            }
            lines.push(line);
            measured.push(result);
        }
        self.report.step(name, holds, lines, json!({ "clients": measured }));
        Ok(())
    }
}

/// The nearest-rank percentile of sorted times.
fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}
