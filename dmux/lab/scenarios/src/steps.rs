//! The steps of the lab, in order. Each checks a result and reports measurements.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_api::states::NodeRole;
use dmux_api::states::SwitchState;
use dmux_lab::wait::until_async;
use dmux_wire::ProviderId;
use serde_json::json;

use crate::client::{Answer, Client};
use crate::flow::{Flow, LATE, ROUND};
use crate::operator::{LOAD_PATIENCE, Operator, PATIENCE, until_synced};
use crate::report::{Report, human, ms};
use crate::setup::Lab;
use crate::topology::{LINKS, PROVIDERS, Role};

/// Timeout of a ping that may be lost, longer than the longest round trip.
const LOST: Duration = Duration::from_millis(250);
/// Number of pings for a median.
const PINGS: usize = 5;

/// State shared by the steps.
pub(crate) struct LabState<'a> {
    lab: &'a mut Lab,
    pub(super) report: &'a mut Report,
    operators: BTreeMap<u16, Operator>,
    pub(super) c1: Client,
    pub(super) c2: Client,
}

/// Runs all steps. Returns the clients, which stay attached.
pub(crate) async fn all(lab: &mut Lab, report: &mut Report) -> anyhow::Result<[Client; 2]> {
    report.say("dmux lab: three gateways, IPv6 as the new protocol, four routers of two providers, two clients\n");
    let gateways = lab.topology.gateways.clone();
    let operators = gateways.iter().map(|g| Ok((g.id, Operator::new(g.api)?))).collect::<anyhow::Result<_>>()?;
    let c1 = Client::attach(&lab.topology, lab.topology.host("c1"))?;
    let c2 = Client::attach(&lab.topology, lab.topology.host("c2"))?;
    let mut stage = LabState { lab, report, operators, c1, c2 };
    stage.start().await?;
    stage.registrations().await?;
    stage.latencies().await?;
    stage.closest_router().await?;
    if !stage.lab.demonstrates {
        return Ok([stage.c1, stage.c2]);
    }

    stage.named_provider().await?;
    stage.explained().await?;
    stage.killed_router().await?;
    let leader = stage.killed_leader().await?;
    stage.returned_leader(leader).await?;
    stage.wiped_switch().await?;
    Ok([stage.c1, stage.c2])
}

impl LabState<'_> {
    pub(super) fn operator(&self, gateway: u16) -> anyhow::Result<&Operator> {
        self.operators.get(&gateway).with_context(|| format!("no gateway {gateway}"))
    }

    /// Name of a router by its IPv6 address.
    pub(super) fn router_name(&self, address: Ipv6Addr) -> String {
        let hosts = &self.lab.topology.hosts;
        let host = hosts.iter().find(|h| matches!(h.role, Role::Router(_, a) if a == address));
        host.map_or_else(|| address.to_string(), |h| h.name.to_owned())
    }

    fn at(&self, router: &str) -> String {
        let gateway = self.lab.topology.gateway(self.lab.topology.host(router).gateway);
        format!("{router} at {}", gateway.name)
    }

    /// Waits until these gateways' switches are synchronised with their controllers' plans.
    async fn synced(&self, gateways: &[u16]) -> anyhow::Result<Duration> {
        let began = Instant::now();
        for &gateway in gateways {
            until_synced(self.lab.topology.gateway(gateway)).await?;
        }
        Ok(began.elapsed())
    }

    async fn start(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        let ids: Vec<u16> = self.lab.topology.gateways.iter().map(|g| g.id).collect();
        self.lab.start_gateways()?;
        let any = self.operator(ids[0])?.clone();
        let all_known = async || {
            let gateways = any.gateways().await?;
            Ok((gateways.len() == ids.len() && gateways.iter().any(|g| g.role() == NodeRole::Leader))
                .then_some(gateways))
        };
        let gateways = until_async(PATIENCE, "three controllers form a cluster", all_known).await?;
        self.synced(&ids).await?;
        let took = began.elapsed();
        let leader = gateways.iter().find(|g| g.role() == NodeRole::Leader).map_or("", |g| &g.name);
        let names: Vec<_> = gateways.iter().map(|g| g.name.clone()).collect();
        self.report.step(
            "start",
            true,
            vec![format!(
                "{} are up in {}: each a P4 switch and a controller, {leader} leads the cluster",
                names.join(", "),
                human(took)
            )],
            json!({ "ms": ms(took), "gateways": names, "leader": leader }),
        );
        Ok(())
    }

    async fn registrations(&mut self) -> anyhow::Result<()> {
        // The demonstration starts r4 later, while the cluster has no leader.
        let (count, names): (_, &[&str]) =
            if self.lab.demonstrates { ("three", &["r1", "r2", "r3"]) } else { ("four", &["r1", "r2", "r3", "r4"]) };
        let mut lines =
            vec![format!("{count} IPv6 routers registered (certificate, cookie, signature; replicated to all):")];
        let mut measured = Vec::new();
        for &name in names {
            let began = Instant::now();
            self.lab.start_router(name)?;
            self.registered_everywhere(name, &[1, 2, 3]).await?;
            let took = began.elapsed();
            let host = self.lab.topology.host(name);
            let Role::Router(provider, _) = host.role else { anyhow::bail!("{name} is not a router") };
            lines.push(format!("{} of provider {provider}: {} from its start", self.at(name), human(took)));
            measured.push(json!({ "router": name, "gateway": host.gateway, "provider": provider.0, "ms": ms(took) }));
        }
        self.synced(&[1, 2, 3]).await?;
        self.report.step("registrations", true, lines, json!({ "routers": measured }));
        Ok(())
    }

    /// Waits until these gateways' controllers have a router's registration.
    async fn registered_everywhere(&self, router: &str, gateways: &[u16]) -> anyhow::Result<()> {
        for &gateway in gateways {
            let operator = self.operator(gateway)?;
            let known = async || Ok(operator.routers().await?.iter().any(|r| r.name == router).then_some(()));
            until_async(PATIENCE, &format!("gateway {gateway} knows {router}"), known).await?;
        }
        Ok(())
    }

    async fn latencies(&mut self) -> anyhow::Result<()> {
        let operator = self.operator(1)?.clone();
        let all_pairs = async || {
            let known = operator.latencies().await?;
            let rtts: BTreeMap<_, _> = known.iter().map(|l| ((l.from, l.to), u64::from(l.rtt_us))).collect();
            // Router selection depends on the order of the distances, which a busy machine can disturb at first.
            let is_ordered = [[(1, 2), (2, 3), (1, 3)], [(2, 1), (3, 2), (3, 1)]]
                .iter()
                .all(|pairs| pairs.map(|pair| rtts.get(&pair)).is_sorted());
            Ok((rtts.len() == 2 * LINKS.len() && is_ordered).then_some(rtts))
        };
        let known =
            until_async(PATIENCE, "every gateway has measured every other, in the links' order", all_pairs).await?;
        let rtt = |a: u16, b: u16| known.get(&(a.into(), b.into())).copied().unwrap_or(0);
        let mut lines = vec!["round trips between gateways, stamped by the switches:".to_owned()];
        let mut measured = Vec::new();
        let mut ok = true;
        for (a, b, delay) in LINKS {
            let (there, back) = (Duration::from_micros(rtt(a, b)), Duration::from_micros(rtt(b, a)));
            // A switch stamps probes with the time at which a batch of packets begins, which on a busy machine is
            // earlier than their arrival.
            let least = 2 * delay * 9 / 10;
            ok &= there >= least && back >= least;
            let (from, to) = (&self.lab.topology.gateway(a).name, &self.lab.topology.gateway(b).name);
            lines.push(format!("{from} ↔ {to}: {} (link: {})", human(there), human(2 * delay)));
            measured.push(
                json!({ "from": a, "to": b, "rtt_ms": ms(there), "reverse_ms": ms(back), "link_ms": ms(2 * delay) }),
            );
        }
        self.report.step("latencies", ok, lines, json!({ "pairs": measured }));
        Ok(())
    }

    /// Median of several pings. Fails unless one router answers all of them.
    async fn pings(&self, client: &Client, from: Ipv4Addr, provider: ProviderId) -> anyhow::Result<Answer> {
        let mut answers = Vec::new();
        for _ in 0..PINGS {
            let answer = client.ping(from, provider, LATE).await?;
            answers.push(answer.with_context(|| format!("no echo reply for {from}, provider {provider}"))?);
        }
        answers.sort_by_key(|a| a.rtt);
        let median = answers[PINGS / 2];
        anyhow::ensure!(answers.iter().all(|a| a.router == median.router), "{from} reached several routers in turn");
        Ok(median)
    }

    /// The router that answers each address of `c2`; `None` if there is no answer.
    pub(super) async fn landing(&self, provider: ProviderId) -> BTreeMap<Ipv4Addr, Option<Answer>> {
        self.landing_with_losses(provider, &BTreeSet::new()).await
    }

    /// The same, without a long wait for the addresses whose pings may be lost.
    async fn landing_with_losses(
        &self,
        provider: ProviderId,
        may_be_lost: &BTreeSet<Ipv4Addr>,
    ) -> BTreeMap<Ipv4Addr, Option<Answer>> {
        let mut asked = tokio::task::JoinSet::new();
        for &address in self.c2.addresses() {
            let (client, timeout) = (self.c2.clone(), if may_be_lost.contains(&address) { LOST } else { LATE });
            asked.spawn(async move { (address, client.ping(address, provider, timeout).await.ok().flatten()) });
        }
        asked.join_all().await.into_iter().collect()
    }

    async fn closest_router(&mut self) -> anyhow::Result<()> {
        let c1_address = self.c1.addresses()[0];
        let c1 = self.pings(&self.c1, c1_address, ProviderId::ANY).await?;
        let udp = self.c1.udp_echo(c1_address, c1.router, LATE).await?;
        let first = self.landing(ProviderId::ANY).await;
        let second = self.landing(ProviderId::ANY).await;
        let router_of = |landing: &BTreeMap<Ipv4Addr, Option<Answer>>| -> BTreeMap<Ipv4Addr, Option<Ipv6Addr>> {
            landing.iter().map(|(&a, answer)| (a, answer.map(|x| x.router))).collect()
        };
        let (before, after) = (router_of(&first), router_of(&second));
        let mut shares: BTreeMap<String, usize> = BTreeMap::new();
        for router in before.values() {
            *shares.entry(router.map_or_else(|| "nobody".into(), |r| self.router_name(r))).or_default() += 1;
        }
        let mut rtts: Vec<_> = first.values().flatten().map(|a| a.rtt).collect();
        rtts.sort();
        let c2_rtt = rtts.get(rtts.len() / 2).copied().unwrap_or_default();
        let landed: BTreeSet<&str> = shares.keys().map(String::as_str).collect();
        let ok = self.router_name(c1.router) == "r1"
            && udp.is_some_and(|u| u.router == c1.router)
            && landed == BTreeSet::from(["r2", "r3"])
            && before == after;
        let split: Vec<_> = shares.iter().map(|(r, n)| format!("{n} at {r}")).collect();
        let udp_rtt = udp.map(|u| u.rtt).unwrap_or_default();
        let lines = vec![
            "client → service address → gateway → closest router → gateway → client:".to_owned(),
            format!(
                "c1 at berlin reaches {}, ICMPv6 echo in {}, UDP echo in {}",
                self.at(&self.router_name(c1.router)),
                human(c1.rtt),
                human(udp_rtt)
            ),
            format!(
                "c2's {} addresses at paris share two routers: {}, echo in {}",
                before.len(),
                split.join(", "),
                human(c2_rtt)
            ),
            "a second request from each address reaches the same router".to_owned(),
        ];
        let measured = json!({
            "c1": { "router": self.router_name(c1.router), "rtt_ms": ms(c1.rtt), "udp_rtt_ms": ms(udp_rtt) },
            "c2": { "shares": shares, "rtt_ms": ms(c2_rtt), "stable": before == after },
        });
        self.report.step("closest_router", ok, lines, measured);
        Ok(())
    }

    async fn named_provider(&mut self) -> anyhow::Result<()> {
        let near = self.pings(&self.c1, self.c1.addresses()[0], PROVIDERS[0]).await?;
        let far = self.pings(&self.c1, self.c1.addresses()[0], PROVIDERS[1]).await?;
        let (near_name, far_name) = (self.router_name(near.router), self.router_name(far.router));
        let ok = near_name == "r1" && far_name == "r2" && far.rtt > near.rtt;
        let lines = vec![format!(
            "c1 requests a provider: {} is served by {near_name} in {}, {} by {} in {}",
            PROVIDERS[0],
            human(near.rtt),
            PROVIDERS[1],
            self.at(&far_name),
            human(far.rtt)
        )];
        let measured = json!([
            { "provider": PROVIDERS[0].0, "router": near_name, "rtt_ms": ms(near.rtt) },
            { "provider": PROVIDERS[1].0, "router": far_name, "rtt_ms": ms(far.rtt) },
        ]);
        self.report.step("named_provider", ok, lines, measured);
        Ok(())
    }

    async fn killed_router(&mut self) -> anyhow::Result<()> {
        let before = self.landing(ProviderId::ANY).await;
        let name_of = |answer: &Option<Answer>| answer.map_or_else(String::new, |a| self.router_name(a.router));
        let on_r3: BTreeSet<_> = before.iter().filter(|(_, a)| name_of(a) == "r3").map(|(&a, _)| a).collect();
        let on_r2: BTreeSet<_> = before.keys().filter(|a| !on_r3.contains(a)).copied().collect();
        let began = Instant::now();
        self.lab.process("r3")?.kill();
        let mut disturbed = BTreeSet::new();
        let mut moved = false;
        while began.elapsed() < PATIENCE && !moved {
            let now = self.landing_with_losses(ProviderId::ANY, &on_r3).await;
            let is_r2 = |a: &Ipv4Addr| now[a].is_some_and(|x| self.router_name(x.router) == "r2");
            disturbed.extend(on_r2.iter().filter(|a| !is_r2(a)).copied());
            moved = on_r3.iter().all(is_r2);
            if !moved {
                tokio::time::sleep(ROUND).await;
            }
        }
        let took = began.elapsed();
        let ok = moved && disturbed.is_empty() && !on_r3.is_empty() && !on_r2.is_empty();
        let lines = vec![format!(
            "r3 killed: its {} clients are at r2 after {}; the {} of r2 stayed, {} of them disturbed",
            on_r3.len(),
            human(took),
            on_r2.len(),
            disturbed.len()
        )];
        let measured = json!({
            "moved": on_r3.len(), "stayed": on_r2.len(), "disturbed": disturbed.len(), "ms": ms(took),
        });
        self.report.step("killed_router", ok, lines, measured);
        Ok(())
    }

    /// Kills the leader's controller. Returns the id of its gateway.
    async fn killed_leader(&mut self) -> anyhow::Result<u16> {
        let gateways = self.operator(1)?.gateways().await?;
        let leader = gateways.iter().find(|g| g.role() == NodeRole::Leader).context("no leader is known")?;
        let (leader, leader_name) = (u16::try_from(leader.id)?, leader.name.clone());
        let flow = Flow::start(&[(&self.c1, ProviderId::ANY), (&self.c2, ProviderId::ANY)]);
        // The router must register at a gateway whose controller is running.
        let newcomer = if leader == self.lab.topology.host("r4").gateway { "r3" } else { "r4" };
        let living: Vec<u16> = self.operators.keys().copied().filter(|&g| g != leader).collect();
        let began = Instant::now();
        self.lab.process(&format!("controller{leader}"))?.kill();
        if newcomer == "r3" {
            self.lab.process("r3")?.restart()?;
        } else {
            self.lab.start_router(newcomer)?;
        }
        self.registered_everywhere(newcomer, &living).await?;
        let took = began.elapsed();
        let new_leader = self.operator(living[0])?.gateways().await?.into_iter().find(|g| g.role() == NodeRole::Leader);
        let new_leader = new_leader.map(|g| g.name).unwrap_or_default();
        let (sent, lost) = flow.stop().await?;
        let ok = lost == 0 && sent > 0 && !new_leader.is_empty() && new_leader != leader_name;
        let lines = vec![
            format!("the leader's controller ({leader_name}) killed, and {newcomer} started at once:"),
            format!("{new_leader} leads, {newcomer} is registered {} after the kill", human(took)),
            format!("{sent} pings meanwhile, {lost} lost: the switches keep forwarding"),
        ];
        let measured = json!({
            "leader": leader_name, "new_leader": new_leader, "newcomer": newcomer, "registered_ms": ms(took),
            "pings": sent, "lost": lost,
        });
        self.report.step("killed_leader", ok, lines, measured);
        Ok(leader)
    }

    async fn returned_leader(&mut self, leader: u16) -> anyhow::Result<()> {
        self.lab.process(&format!("controller{leader}"))?.restart()?;
        let began = Instant::now();
        self.synced(&[leader]).await?;
        let took = began.elapsed();
        let here = self.operator(leader)?.routers().await?.len();
        let there = self.operator(if leader == 1 { 2 } else { 1 })?.routers().await?.len();
        let name = &self.lab.topology.gateway(leader).name;
        let lines = vec![format!(
            "{name}'s controller restarted from its directory: {here} routers, its switch synchronised after {}",
            human(took)
        )];
        let measured = json!({ "gateway": name, "ms": ms(took), "routers": here });
        self.report.step("returned_leader", here == there && here > 0, lines, measured);
        Ok(())
    }

    /// Pings from c1. `None` unless r1 answers.
    async fn answer_of_r1(&self, address: Ipv4Addr) -> anyhow::Result<Option<Answer>> {
        let answer = self.c1.ping(address, ProviderId::ANY, LOST / 5).await?;
        Ok(answer.filter(|answer| self.router_name(answer.router) == "r1"))
    }

    async fn wiped_switch(&mut self) -> anyhow::Result<()> {
        let address = self.c1.addresses()[0];
        let client = self.c1.clone();
        // On a busy machine r1's registration may have expired while its controller was down.
        until_async(PATIENCE, "c1 is answered by r1 again", async || self.answer_of_r1(address).await).await?;
        let before = self.operator(1)?.own_switch().await?;
        self.lab.process("switch1")?.restart()?;
        let began = Instant::now();
        let answered = async || client.ping(address, ProviderId::ANY, LOST / 5).await;
        until_async(LOAD_PATIENCE, "c1 is answered again", answered).await?;
        let took = began.elapsed();
        let operator = self.operator(1)?;
        let resynced = async || {
            let switch = operator.own_switch().await?;
            Ok((switch.state() == SwitchState::Synced && switch.resyncs > before.resyncs).then_some(switch))
        };
        let switch = until_async(LOAD_PATIENCE, "the switch of berlin holds its plan", resynced).await?;
        let whole = began.elapsed();
        // On a busy machine r1's registration may expire while the switch is down, because its keepalives pass through
        // the switch.
        until_async(PATIENCE, "c1 is answered by r1 behind the new switch", async || self.answer_of_r1(address).await)
            .await?;
        let ok = switch.refused == 0;
        let lines = vec![
            format!("berlin's switch killed and restarted empty: c1 is answered again after {}", human(took)),
            format!(
                "reprogrammed and verified after {}: program loaded, {} entries ({} from the connection)",
                human(whole),
                switch.planned,
                human(Duration::from_micros(switch.resync_us))
            ),
        ];
        let measured = json!({
            "answered_ms": ms(took), "whole_ms": ms(whole), "resync_ms": ms(Duration::from_micros(switch.resync_us)),
            "entries": switch.planned,
        });
        self.report.step("wiped_switch", ok, lines, measured);
        Ok(())
    }
}
