//! `dmux lab peering`: two operators under one prefix. Their clusters peer; the peering breaks and returns;
//! anycast moves a router to the other operator; one operator's cluster dies.

mod network;
mod operators;

use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_api::states::PeerState;
use dmux_api::v1::{ExplainRequest, Peer};
use dmux_lab::wait::until_async;
use dmux_wire::ProviderId;
use serde_json::json;
use tokio::task::JoinSet;

use self::operators::{BERLIN, Host, NORTH_CLIENT, NORTH_ROUTER, OPERATORS, Operators, PARIS, PARIS_ROUTER};
pub use self::operators::{GATEWAYS_OF_CLUSTER, gateways};
use self::operators::{ROME, ROME_ROUTER, SOUTH_CLIENT};
use super::client::Client;
use super::flow::{Flow, LATE};
use super::operator::{Operator, PATIENCE, until_synced};
use super::report::{Report, human, ms};
use super::setup::Lab;
use super::topology::PROTOCOL;

/// Timeout of a ping that may get no answer.
const SOON: Duration = Duration::from_millis(300);

/// Interval of the pings that measure an outage.
const PING_EVERY: Duration = Duration::from_millis(10);

/// Timeout of a peering's return, which includes the longest pause between two connections.
const RETURN_PATIENCE: Duration = Duration::from_secs(40);

struct Federation<'a> {
    lab: &'a mut Lab,
    operators: Operators,
    north: Client,
    south: Client,
}

/// Runs all steps.
pub(crate) async fn all(lab: &mut Lab, report: &mut Report) -> anyhow::Result<()> {
    report.say("dmux lab: the operators north (berlin, oslo) and south (paris, rome) announce one prefix.\n");
    let operators = Operators::start(lab).await?;
    for gateway in &lab.topology.gateways {
        until_synced(gateway).await?;
    }
    for router in [NORTH_ROUTER, PARIS_ROUTER, ROME_ROUTER] {
        operators.start_router(lab, router).await?;
    }
    let north = operators.client(lab, NORTH_CLIENT).await?;
    let south = operators.client(lab, SOUTH_CLIENT).await?;
    let mut federation = Federation { lab, operators, north, south };
    federation.alone(report).await?;
    federation.peer(report).await?;
    if federation.lab.demonstrates {
        federation.break_peering(report).await?;
        federation.move_router(report).await?;
        federation.kill_site(report).await?;
        federation.kill_cluster(report).await?;
        federation.revive(report).await?;
    }
    let Federation { lab, operators, .. } = federation;
    lab.keep(operators);
    Ok(())
}

/// Waits until a client's pings to a provider are answered by a router. Returns the round trip.
async fn until_served(client: &Client, provider: ProviderId, router: Host) -> anyhow::Result<Duration> {
    let served = async || {
        let answer = client.ping(client.addresses()[0], provider, SOON).await?;
        Ok(answer.filter(|answer| answer.router == router.ipv6()).map(|answer| answer.rtt))
    };
    until_async(RETURN_PATIENCE, &format!("router {} answers a client", router.name), served).await
}

/// The time from `began` to the first ping that a router other than `dead` answers, and that router.
async fn outage(client: &Client, dead: Host, began: Instant) -> anyhow::Result<(Duration, Ipv6Addr)> {
    let mut pings = JoinSet::new();
    let mut ticks = tokio::time::interval(PING_EVERY);
    while began.elapsed() < PATIENCE {
        tokio::select! {
            _ = ticks.tick() => {
                let client = client.clone();
                let sent = began.elapsed();
                pings.spawn(async move { (sent, client.ping(client.addresses()[0], ProviderId::ANY, LATE).await) });
            }
            Some(ping) = pings.join_next() => {
                let (sent, answer) = ping?;
                if let Some(answer) = answer?.filter(|answer| answer.router != dead.ipv6()) {
                    return Ok((sent, answer.router));
                }
            }
        }
    }
    anyhow::bail!("no other router answers within {}", human(PATIENCE))
}

impl Federation<'_> {
    fn operator(&self, gateway: u16) -> anyhow::Result<Operator> {
        Operator::new(self.lab.topology.gateway(gateway).api)
    }

    /// Runs a command of an operator. It has a thread of its own, because this process is the network.
    async fn run(&self, gateway: u16, line: &str) -> anyhow::Result<String> {
        let api = self.lab.topology.gateway(gateway).api.to_string();
        let mut command = self.lab.testbed.command(&line.split(' ').chain(["--api", &api]).collect::<Vec<_>>());
        Ok(tokio::task::spawn_blocking(move || dmux_lab::run(&mut command)).await??)
    }

    /// Waits until a cluster's view of its peer meets a condition.
    async fn until_peer(&self, gateway: u16, what: &str, holds: impl Fn(&Peer) -> bool) -> anyhow::Result<Peer> {
        let operator = self.operator(gateway)?;
        until_async(RETURN_PATIENCE, what, async || Ok(operator.peers().await?.into_iter().find(&holds))).await
    }

    async fn until_both(&self, state: PeerState) -> anyhow::Result<()> {
        for gateway in [BERLIN, PARIS] {
            self.until_peer(gateway, &format!("the peer is {state}"), |peer| peer.state() == state).await?;
        }
        Ok(())
    }

    /// Kills processes that are started again later.
    fn kill(&mut self, names: &[&str]) -> anyhow::Result<()> {
        names.iter().try_for_each(|name| {
            self.lab.process(name)?.kill();
            Ok(())
        })
    }

    /// Pings of each client to the other operator's provider.
    fn crossing_flow(&self) -> Flow {
        Flow::start(&[(&self.north, PARIS_ROUTER.provider()), (&self.south, NORTH_ROUTER.provider())])
    }

    async fn alone(&self, report: &mut Report) -> anyhow::Result<()> {
        let rtt = until_served(&self.north, ProviderId::ANY, NORTH_ROUTER).await?;
        until_served(&self.south, ProviderId::ANY, PARIS_ROUTER).await?;
        let foreign = self.north.ping(NORTH_CLIENT.address(), PARIS_ROUTER.provider(), SOON).await?;
        let lines = vec![
            "two clusters run, each with its own authorities, and with the gateway ids 1 and 2".into(),
            format!("c1 in berlin is served by north's only router, rn in oslo: {}", human(rtt)),
        ];
        report.step("start", foreign.is_none(), lines, json!({ "rtt_ms": ms(rtt) }));
        Ok(())
    }

    async fn peer(&self, report: &mut Report) -> anyhow::Result<()> {
        let token = self.run(BERLIN, "peer invite").await?;
        self.run(PARIS, &format!("peer accept {}", token.trim())).await?;
        let set = |peer| format!("peer set {peer} --export {PROTOCOL} --import {PROTOCOL}");
        for (gateway, peer) in [PARIS, BERLIN].into_iter().zip(OPERATORS) {
            self.run(gateway, &set(peer)).await?;
        }
        self.until_both(PeerState::Connected).await?;
        let lines = vec![
            "north: dmux peer invite; south: dmux peer accept TOKEN".into(),
            format!("both: dmux {}", set("PEER")),
        ];
        report.step("peered", true, lines, json!({}));

        let rtt = until_served(&self.north, ProviderId::ANY, PARIS_ROUTER).await?;
        until_served(&self.south, NORTH_ROUTER.provider(), NORTH_ROUTER).await?;
        let request = ExplainRequest {
            client: NORTH_CLIENT.address().to_string(),
            protocol: PROTOCOL.0.into(),
            ..Default::default()
        };
        let explanation = self.operator(BERLIN)?.explain(request).await?;
        let lines = vec![
            format!("c1 is served by the closer rs1 in paris: {}", human(rtt)),
            format!(
                "dmux explain: imported from peer {}, with a margin of {} ms",
                explanation.peer, explanation.peer_margin_ms
            ),
        ];
        report.step("closest_router", explanation.peer == OPERATORS[1], lines, json!({ "rtt_ms": ms(rtt) }));
        Ok(())
    }

    async fn break_peering(&self, report: &mut Report) -> anyhow::Result<()> {
        let flow = self.crossing_flow();
        let began = Instant::now();
        self.operators.is_peering_open.send_replace(false);
        self.until_both(PeerState::Suspect).await?;
        let noticed = began.elapsed();
        let still = until_served(&self.north, ProviderId::ANY, PARIS_ROUTER).await;
        self.operators.is_peering_open.send_replace(true);
        self.until_both(PeerState::Connected).await?;
        let (sent, lost) = flow.stop().await?;
        let lines = vec![
            format!("a firewall drops the controllers' connections: both peers are suspect after {}", human(noticed)),
            format!("it opens, and they are connected again; {lost} of {sent} pings between the operators are lost"),
        ];
        report.step("broken_peering", lost == 0 && still.is_ok(), lines, json!({ "sent": sent, "lost": lost }));
        Ok(())
    }

    async fn move_router(&self, report: &mut Report) -> anyhow::Result<()> {
        let provider = PARIS_ROUTER.provider();
        let flow = Flow::start(&[(&self.north, provider), (&self.south, provider)]);
        for (gateway, guests) in [(BERLIN, 1), (PARIS, 0)] {
            self.operators.internet.route(PARIS_ROUTER.address(), self.lab.topology.gateway(gateway).address);
            self.until_peer(BERLIN, "north has the router's registration, or not", |peer| peer.guests == guests)
                .await?;
            self.until_peer(PARIS, "south has followed the router", |peer| peer.routers == 1 + guests).await?;
        }
        until_served(&self.north, ProviderId::ANY, PARIS_ROUTER).await?;
        let (sent, lost) = flow.stop().await?;
        let lines = vec![
            "anycast moves south's router rs1 to berlin, where it registers as a guest, and back".into(),
            format!("{lost} of {sent} pings to its provider are lost"),
        ];
        report.step("moved_router", lost == 0, lines, json!({ "sent": sent, "lost": lost }));
        Ok(())
    }

    async fn kill_site(&mut self, report: &mut Report) -> anyhow::Result<()> {
        let measured = |peer: &Peer| peer.sites.len() == 2 && peer.sites.iter().all(|site| site.rtt_us.is_some());
        self.until_peer(BERLIN, "berlin probes both sites of south", measured).await?;
        let began = Instant::now();
        self.kill(&[PARIS_ROUTER.name, &format!("switch{PARIS}"), &format!("controller{PARIS}")])?;
        let (took, router) = outage(&self.north, PARIS_ROUTER, began).await?;
        let heir = [NORTH_ROUTER, ROME_ROUTER]
            .into_iter()
            .find(|heir| heir.ipv6() == router)
            .context("an unknown router answers")?;
        let line =
            format!("paris dies with rs1, and south has no quorum: c1 is at {} after {}", heir.name, human(took));
        report.step("killed_site", true, vec![line], json!({ "outage_ms": ms(took), "router": heir.name }));
        Ok(())
    }

    async fn kill_cluster(&mut self, report: &mut Report) -> anyhow::Result<()> {
        let flow = Flow::start(&[(&self.north, NORTH_ROUTER.provider())]);
        self.kill(&[&format!("switch{ROME}"), &format!("controller{ROME}")])?;
        for host in [SOUTH_CLIENT, ROME_ROUTER] {
            self.operators.internet.route(host.address(), self.lab.topology.gateway(BERLIN).address);
        }
        let peer = self
            .until_peer(BERLIN, "rs2 is a guest", |peer| peer.guests == 1 && peer.state() == PeerState::Suspect)
            .await?;
        let rtt = until_served(&self.south, ROME_ROUTER.provider(), ROME_ROUTER).await?;
        let (sent, lost) = flow.stop().await?;
        let lines = vec![
            format!(
                "rome's gateway dies, too: peer {} is {}; {lost} of {sent} pings within north are lost",
                peer.name, peer.state
            ),
            format!("anycast brings south's client c2 and router rs2 to berlin, where they meet: {}", human(rtt)),
        ];
        report.step("killed_cluster", lost == 0, lines, json!({ "sent": sent, "lost": lost }));
        Ok(())
    }

    async fn revive(&mut self, report: &mut Report) -> anyhow::Result<()> {
        for gateway in [PARIS, ROME] {
            self.lab.process(&format!("switch{gateway}"))?.restart()?;
            self.lab.process(&format!("controller{gateway}"))?.restart()?;
        }
        for host in [SOUTH_CLIENT, ROME_ROUTER] {
            until_synced(self.lab.topology.gateway(host.gateway)).await?;
            self.operators.internet.route(host.address(), self.lab.topology.gateway(host.gateway).address);
        }
        self.lab.process(PARIS_ROUTER.name)?.restart()?;
        self.until_both(PeerState::Connected).await?;
        self.until_peer(BERLIN, "both routers of south are imported", |peer| (peer.routers, peer.guests) == (2, 0))
            .await?;
        until_served(&self.north, ProviderId::ANY, PARIS_ROUTER).await?;
        report.step(
            "returned",
            true,
            vec!["south starts again: its routers go home, and c1 is back at rs1".into()],
            json!({}),
        );
        Ok(())
    }
}
