//! `dmux lab multicast`: six multicast domains, one in each autonomous system of the lab `routing`.
//!
//! ```text
//!   alice, bob ─ d1 ─── d2 ─── d3 ─ carol
//!                │             │
//!                d4 ────────── d6 ─ erin, frank
//!                 ╲           ╱
//!                  ╰── d5 ───╯
//!                      dave
//! ```

mod machines;
mod stream;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use dmux_lab::SwitchKind;
use dmux_lab::wait::until_async;
use dmux_overlay::mesh::NeighbourState;
use rustix::process::Signal;
use serde_json::json;

use super::homes::{self, has_nat, router_address};
use super::network::Network;
use super::topology::SYSTEMS;
use super::{BERLIN, percentile, site};
use crate::operator::LOAD_PATIENCE;
use crate::report::{Report, human, ms};
use crate::setup::Lab;
use machines::{HOSTS, Host, LINKS, router_name};
use stream::{Receiver, Sender};

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);
/// The member whose gateway and routers outlive berlin, and which leaves for a while.
const CAROL: &str = "carol";
/// The domain that is killed. It has no hosts.
const TRANSIT: u8 = 4;
/// Interval of the stream's packets. One gateway copies each for five hosts, which BMv2 does slowly.
const INTERVAL: Duration = Duration::from_millis(5);
const BMV2_INTERVAL: Duration = Duration::from_millis(40);
/// Duration of a measurement.
const MEASUREMENT: Duration = Duration::from_secs(1);
/// Time for which all members must receive each packet for a stream to count as steady. It outlasts a hold time.
const STEADY: Duration = Duration::from_secs(2);
/// Time after which no packet is under way.
const UNDER_WAY: Duration = Duration::from_millis(200);
/// Time after which a missing packet of a measurement is lost, also on a busy machine.
const LOST_AFTER: Duration = Duration::from_secs(5);
/// Length and number of the intervals of the loss over time.
const LOSS_INTERVAL: Duration = Duration::from_millis(100);
const LOSS_INTERVALS: u32 = 15;

/// State shared by the steps.
struct Multicast<'a> {
    lab: &'a mut Lab,
    report: &'a mut Report,
    network: &'a Network,
    hosts: Vec<Host>,
    alice: Sender,
    /// Packets of a measurement.
    packets: usize,
    members: BTreeMap<&'static str, Receiver>,
}

/// Runs the steps after the gateways' start.
pub(super) async fn steps(lab: &mut Lab, report: &mut Report, network: &Network) -> anyhow::Result<()> {
    let began = Instant::now();
    machines::start_routers(lab, network)?;
    let hosts = (0..HOSTS.len()).map(|index| machines::start_host(lab, network, index));
    let hosts = hosts.collect::<anyhow::Result<Vec<_>>>()?;
    let members = HOSTS.iter().zip(&hosts).skip(1).map(|((name, _), host)| Ok((*name, Receiver::on(&host.machine)?)));
    let members = members.collect::<anyhow::Result<_>>()?;
    let is_embedded = lab.topology.gateways.iter().all(|gateway| gateway.switch.kind == SwitchKind::Embedded);
    let alice = Sender::on(&hosts[0].machine, if is_embedded { INTERVAL } else { BMV2_INTERVAL })?;
    let mut multicast =
        Multicast { lab, report, network, packets: alice.packets_in(MEASUREMENT), alice, hosts, members };
    multicast.domains(began).await?;
    multicast.joined().await?;
    if !multicast.lab.demonstrates {
        return Ok(());
    }

    multicast.tree().await?;
    multicast.delay().await?;
    multicast.left().await?;
    multicast.killed_router().await?;
    multicast.killed_gateway().await
}

impl Multicast<'_> {
    /// Waits until all neighbours have sessions, and each host is attached to the router of its system.
    async fn converged(&self) -> anyhow::Result<()> {
        let is_ready = |domain| {
            machines::status(self.lab, self.network, domain).is_some_and(|status| {
                let has_hosts = status.hosts == HOSTS.iter().filter(|(_, system)| *system == domain).count();
                has_hosts && status.neighbours.iter().all(|neighbour| neighbour.state == NeighbourState::Established)
            })
        };
        let all_ready = async || Ok(SYSTEMS.into_iter().all(is_ready).then_some(()));
        until_async(LOAD_PATIENCE, "each router has its neighbours and its hosts", all_ready).await
    }

    async fn domains(&mut self, began: Instant) -> anyhow::Result<()> {
        self.converged().await?;
        let took = began.elapsed();
        let links = LINKS.map(|(a, b)| format!("d{a}–d{b}")).join(" ");
        let hosts = HOSTS.map(|(name, system)| format!("{name} (d{system})")).join(", ");
        let lines = vec![
            format!("six routers (`dmux frm`) have their neighbours after {}: {links}", human(took)),
            format!("hosts (`dmux client --multicast`): {hosts}"),
            homes::description(),
        ];
        self.report.step("domains", true, lines, json!({ "ms": ms(took), "nat": has_nat() }));
        Ok(())
    }

    /// Sends packets, and waits for them. Returns their numbers.
    async fn send(&mut self, to: Ipv4Addr, count: usize) -> anyhow::Result<Range<usize>> {
        let first = self.alice.sent.len();
        for _ in 0..count {
            self.alice.send(to).await?;
        }
        tokio::time::sleep(UNDER_WAY).await;
        Ok(first..self.alice.sent.len())
    }

    /// Joins a group while alice sends to it. Returns the time until the first packet.
    async fn join(&mut self, name: &str, group: Ipv4Addr) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let first = self.alice.sent.len();
        self.members[name].socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?;
        loop {
            self.alice.send(group).await?;
            if let Some(time) = self.members[name].received(first..usize::MAX).values().min() {
                return Ok(*time - began);
            }
            ensure!(began.elapsed() < LOAD_PATIENCE, "{name} gets no packet for {group}");
        }
    }

    async fn joined(&mut self) -> anyhow::Result<()> {
        let mut lines = vec![format!("alice sends to {GROUP} every {}; the others join:", human(self.alice.interval))];
        let mut measured = BTreeMap::new();
        for (name, system) in &HOSTS[1..] {
            let took = self.join(name, GROUP).await?;
            lines.push(format!("{name} (d{system}): first packet after {}", human(took)));
            measured.insert(name, ms(took));
        }
        self.report.step("joined", true, lines, json!({ "first_packet_ms": measured }));
        Ok(())
    }

    /// The packets that each link has carried so far.
    fn link_packets(&self) -> anyhow::Result<Vec<u64>> {
        let packets = |(a, b)| {
            let neighbours = machines::status(self.lab, self.network, a)?.neighbours;
            let neighbour = neighbours.into_iter().find(|neighbour| neighbour.address == router_address(b))?;
            Some(neighbour.sent + neighbour.received)
        };
        LINKS.into_iter().map(packets).collect::<Option<_>>().context("a router has no status")
    }

    /// Sends the packets of a measurement to each group. Returns their numbers, and the packets on each link.
    async fn count_links(&mut self, groups: &[Ipv4Addr], copies: usize) -> anyhow::Result<(Range<usize>, Vec<u64>)> {
        // Paths keep the order, so no earlier packet is under way after these.
        self.deliver(groups, 1, copies).await?;
        let before = self.link_packets()?;
        let numbers = self.deliver(groups, self.packets, copies).await?;
        Ok((
            numbers,
            self.link_packets()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before)).collect(),
        ))
    }

    /// Sends packets to each group, and waits until the members have so many `copies` of each, or the rest is lost.
    async fn deliver(&mut self, groups: &[Ipv4Addr], count: usize, copies: usize) -> anyhow::Result<Range<usize>> {
        let first = self.alice.sent.len();
        for group in groups {
            for _ in 0..count {
                self.alice.send(*group).await?;
            }
        }
        let numbers = first..self.alice.sent.len();
        let began = Instant::now();
        while self.counts(numbers.clone()).0.values().sum::<usize>() < copies * count && began.elapsed() < LOST_AFTER {
            tokio::time::sleep(INTERVAL).await;
        }
        Ok(numbers)
    }

    /// Waits until alice's router has learnt of carol's leave. Returns the time for that.
    async fn until_pruned(&mut self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        loop {
            let before = self.link_packets()?;
            let took = began.elapsed();
            self.deliver(&[GROUP], 1, self.members.len() - 1).await?;
            if self.link_packets()?[..2] == before[..2] {
                return Ok(took);
            }
            ensure!(took < LOAD_PATIENCE, "packets still go to d3 after carol's leave");
        }
    }

    /// The number of these packets that each member has received, and that as text.
    fn counts(&self, numbers: Range<usize>) -> (BTreeMap<&'static str, usize>, String) {
        let counts = self.members.iter().map(|(name, member)| (*name, member.received(numbers.clone()).len()));
        let counts: BTreeMap<_, _> = counts.collect();
        let text = counts.iter().map(|(name, count)| format!("{name} {count}")).collect::<Vec<_>>().join(", ");
        (counts, text)
    }

    async fn tree(&mut self) -> anyhow::Result<()> {
        let (numbers, multicast) = self.count_links(&[GROUP], self.members.len()).await?;
        let (counts, text) = self.counts(numbers);
        // A group with one member takes the path of unicast.
        let mut own_groups = Vec::new();
        for ((name, _), last) in HOSTS[1..].iter().zip(1..) {
            own_groups.push(Ipv4Addr::new(239, 2, 0, last));
            self.join(name, Ipv4Addr::new(239, 2, 0, last)).await?;
        }
        let (_, unicast) = self.count_links(&own_groups, self.members.len()).await?;
        let mut lines = vec![format!("of {} packets, the members received: {text}", self.packets)];
        lines.push("packets on each link, beside a copy of its own for each member:".into());
        let links = LINKS.iter().zip(multicast.iter().zip(&unicast));
        lines.extend(links.map(|((a, b), (multicast, unicast))| format!("d{a}–d{b} {multicast:>4} {unicast:>4}")));
        let ok = counts.values().all(|count| *count == self.packets)
            && multicast.iter().all(|count| *count <= self.packets as u64);
        self.report.step("tree", ok, lines, json!({ "received": counts, "multicast": multicast, "unicast": unicast }));
        Ok(())
    }

    async fn delay(&mut self) -> anyhow::Result<()> {
        let numbers = self.send(GROUP, self.packets).await?;
        let delays = |alice: &Sender, member: &Receiver, numbers| -> Vec<Duration> {
            member.received(numbers).into_iter().map(|(number, time)| time - alice.sent[number]).collect()
        };
        let mut added = Vec::new();
        for (index, (name, _)) in HOSTS.iter().enumerate().skip(1) {
            let (machine, address) = self.hosts[index].public.clone();
            // Without NATs, the member's socket has the public address itself.
            let own = has_nat().then(|| Receiver::on(&machine)).transpose()?;
            let direct = self.send(address, self.packets / 10).await?;
            let mut direct = delays(&self.alice, own.as_ref().unwrap_or(&self.members[name]), direct);
            direct.sort_unstable();
            let multicast = delays(&self.alice, &self.members[name], numbers.clone());
            added.extend(multicast.into_iter().map(|delay| delay.saturating_sub(percentile(&direct, 50))));
        }
        added.sort_unstable();
        let percentiles = [10, 25, 50, 75, 90].map(|percent| percentile(&added, percent));
        let text = percentiles.map(human).join(", ");
        let line = format!("one-way delay beyond that of direct unicast, percentiles 10, 25, 50, 75, 90: {text}");
        self.report.step("delay", !added.is_empty(), vec![line], json!({ "added_ms": percentiles.map(ms) }));
        Ok(())
    }

    async fn left(&mut self) -> anyhow::Result<()> {
        self.members[CAROL].socket.leave_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)?;
        let pruned = self.until_pruned().await?;
        let (numbers, links) = self.count_links(&[GROUP], self.members.len() - 1).await?;
        let (counts, text) = self.counts(numbers);
        let took = self.join(CAROL, GROUP).await?;
        let branch = links[0] + links[1];
        let lines = vec![
            format!("carol leaves: {text}; {branch} packets on the links to d3 after {}", human(pruned)),
            format!("carol joins again: first packet after {}", human(took)),
        ];
        let ok =
            branch == 0 && counts.iter().all(|(name, count)| *count == if *name == CAROL { 0 } else { self.packets });
        self.report.step("left", ok, lines, json!({ "received": counts, "first_packet_ms": ms(took) }));
        Ok(())
    }

    /// Sends until all members receive every packet. Returns the numbers of all these packets.
    async fn until_steady(&mut self) -> anyhow::Result<Range<usize>> {
        let began = Instant::now();
        let first = self.alice.sent.len();
        let lag = self.alice.packets_in(UNDER_WAY);
        let steady = self.alice.packets_in(STEADY);
        loop {
            self.alice.send(GROUP).await?;
            let end = self.alice.sent.len().saturating_sub(lag);
            let is_due = end >= first + steady && end.is_multiple_of(lag);
            if is_due && self.members.values().all(|member| member.received(end - steady..end).len() == steady) {
                return Ok(first..end);
            }
            ensure!(began.elapsed() < LOAD_PATIENCE, "the stream does not resume: {}", self.counts(first..end).1);
        }
    }

    /// Reports for how long each member lost packets.
    fn outages(
        &mut self,
        step: &'static str,
        mut lines: Vec<String>,
        numbers: Range<usize>,
        mut measured: serde_json::Value,
    ) {
        for (name, member) in &self.members {
            let received = member.received(numbers.clone());
            let lost = numbers.clone().filter(|number| !received.contains_key(number));
            let outage: Duration = lost.map(|number| self.alice.sent[number + 1] - self.alice.sent[number]).sum();
            let text =
                if outage.is_zero() { "no packet lost".into() } else { format!("packets lost for {}", human(outage)) };
            lines.push(format!("{name}: {text}, {} duplicates", member.duplicates()));
            measured["outage_ms"][name] = ms(outage).into();
        }
        self.report.step(step, self.members.values().all(|member| member.duplicates() == 0), lines, measured);
    }

    async fn killed_router(&mut self) -> anyhow::Result<()> {
        let name = router_name(TRANSIT);
        self.lab.process(&name)?.signal(Signal::KILL)?;
        let numbers = self.until_steady().await?;
        self.outages(
            "killed_router",
            vec![format!("{name} killed; its neighbours route around it:")],
            numbers,
            json!({}),
        );
        self.lab.process(&name)?.restart()?;
        self.converged().await?;
        self.until_steady().await.map(drop)
    }

    async fn killed_gateway(&mut self) -> anyhow::Result<()> {
        // Nothing is sent while this task waits for the end of a process, so a wait would hide the first losses.
        self.lab.process(&site::switch(BERLIN))?.signal(Signal::KILL)?;
        let began = Instant::now();
        let numbers = self.until_steady().await?;
        let received = self.members[CAROL].received(numbers.clone());
        let loss = |interval| {
            let times = LOSS_INTERVAL * interval..LOSS_INTERVAL * (interval + 1);
            let sent: Vec<_> =
                numbers.clone().filter(|number| times.contains(&(self.alice.sent[*number] - began))).collect();
            100 * sent.iter().filter(|number| !received.contains_key(number)).count() / sent.len().max(1)
        };
        let losses: Vec<_> = (0..LOSS_INTERVALS).map(loss).collect();
        let text = losses.iter().map(usize::to_string).collect::<Vec<_>>().join(" ");
        let lines = vec![
            "berlin's switch killed, the gateway of all hosts but carol; BGP takes them to paris:".into(),
            format!("carol's loss in %, for each {}: {text}", human(LOSS_INTERVAL)),
        ];
        self.outages("killed_gateway", lines, numbers, json!({ "loss_percent": losses }));
        self.lab.process(&site::switch(BERLIN))?.restart()?;
        let began = Instant::now();
        self.converged().await?;
        let line = format!("berlin's switch restarted: alice and bob are at d1 again after {}", human(began.elapsed()));
        let numbers = self.until_steady().await?;
        self.outages("returned", vec![line], numbers, json!({}));
        Ok(())
    }
}
