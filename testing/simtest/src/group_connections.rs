//! A scenario: a TCP connection through an anycast group survives each disturbance that a direct one would survive. No
//! disturbance here ends a server or lasts a minute, so all direct connections would survive.
//!
//! A switch spreads a group's new connections over the group's servers (*members*), and over the gateways of distant
//! ones. Each later segment needs the entry for its next hop in the switch's table `member`. A switch that has the
//! group and lacks that entry would give the connection to another member, which resets it. A switch without the group
//! only loses packets.
//!
//! No connections are simulated. The scenario notes the entries that new connections would get, and checks through all
//! disturbances that no switch with the group lacks one.
//!
//! The switches' registers are not simulated either, so a switch never restarts together with its controller.
//! dmux/tests/it/disturbances.rs tests that.

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_controller::model::{Command, Group, GroupAddress, GroupPolicy, NoGroupAddress, Policy};
use dmux_tables::internal::{AnyEntry, GroupBucketAction, MemberKey};

use crate::faults::Fault;
use crate::net::DatagramFaults;
use crate::run::{Failure, Run};
use crate::scenarios::{SITES, attach_log, command, settled_cluster, wait};
use crate::server::{Probes, Server, ServerOptions};
use crate::topology::{self, FIRST_SERVER, HOST_PORT, Site, address};

/// Time in which servers join, and distances are measured.
const CONVERGENCE: Duration = Duration::from_secs(8);
/// Interval at which the switches are inspected.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const DISTURBANCES_IN_A_RUN: usize = 5;
/// Longest disturbance, and longest rest after one, in ms.
const MAX_DISTURBANCE_MS: u64 = 30_000;
const MAX_REST_MS: u64 = 8_000;
/// Longest absence of a member after SIGTERM. Its connections are kept for 10 s.
const MAX_RESTART: Duration = Duration::from_secs(6);
/// Longest time of heavy loss. It makes the checks of members fail at random, and the invariant about `dmux status`
/// tolerates such churn only for 25 s.
const MAX_LOSS: Duration = Duration::from_secs(15);
/// Number of cuts in [`Disturbance::Flaps`].
const FLAPS: u32 = 4;

/// What happens to a site for a while.
#[derive(Debug, Clone, Copy)]
enum Disturbance {
    /// A share of the datagrams of all sites.
    Loss,
    Cut,
    /// The site is cut off and reconnected several times.
    Flaps,
    PauseController,
    RestartController,
    RestartSwitch,
    DrainGateway,
    DrainMember,
    /// The member loses its power, or gets SIGTERM. It starts again in both cases.
    KillMember,
    StopMember,
}

const DISTURBANCES: [Disturbance; 10] = {
    use Disturbance::*;
    [
        Loss,
        Cut,
        Flaps,
        PauseController,
        RestartController,
        RestartSwitch,
        DrainGateway,
        DrainMember,
        KillMember,
        StopMember,
    ]
};

/// A server of the group, with the options for its restart.
struct Member {
    server: Server,
    options: ServerOptions,
}

/// A group with a member at each site, and connections from each site to each member.
struct Connections<'a> {
    run: &'a mut Run,
    group: GroupAddress,
    /// By site.
    members: Vec<Member>,
    /// The entries that the connections name, with the site of their switch.
    hops: BTreeSet<(Site, MemberKey)>,
}

/// Disturbs a group's connections in a seeded sequence.
///
/// # Errors
/// The first connection that a switch would give to another member.
pub async fn connections_survive_disturbances(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = disturb_all(&mut run).await;
    attach_log(seed, &run, outcome).await
}

async fn disturb_all(run: &mut Run) -> Result<(), String> {
    let mut connections = Connections::open(run).await?;
    for _ in 0..DISTURBANCES_IN_A_RUN {
        let world = connections.run.world.clone();
        let disturbance = DISTURBANCES[world.net.random_index(DISTURBANCES.len())];
        let site = world.net.random_index(SITES);
        let duration = Duration::from_millis(world.net.random_in(0..MAX_DISTURBANCE_MS));
        world.log(|| format!("{disturbance:?} at site {site} for {duration:?}"));

        connections.disturb(disturbance, site, duration).await?;
        connections.watch(Duration::from_millis(world.net.random_in(0..MAX_REST_MS))).await?;
    }
    connections.watch(CONVERGENCE).await
}

/// The links between a site and all others, in both directions.
fn links_of(site: Site) -> Vec<(Site, Site)> {
    let others = (0..SITES).filter(|other| *other != site);
    others.flat_map(|other| [(site, other), (other, site)]).collect()
}

impl<'a> Connections<'a> {
    /// Creates the group and its members, and notes the entries that new connections get.
    async fn open(run: &'a mut Run) -> Result<Self, String> {
        // The group has the servers' own port, because a member that answers clients directly must serve the group's
        // port.
        let text = format!("198.51.100.20:{HOST_PORT}/tcp");
        let group: GroupAddress = text.parse().map_err(|error: NoGroupAddress| error.to_string())?;
        let policy = GroupPolicy { by: Policy::Weighted, margin_ms: 1000, ..GroupPolicy::default() };
        command(run, 0, |at| Command::PutGroup { at, group: Group { address: group, name: "g".into(), policy } })
            .await?;

        let mut members = Vec::new();
        for site in 0..SITES {
            let direct = run.world.net.random_in(0..2) == 0;
            let options = ServerOptions { direct, probes: Probes::Answered, ..ServerOptions::DEFAULT };
            let server = Server::start_with(&run.world, FIRST_SERVER + site, site, group, options)?;
            members.push(Member { server, options });
        }
        // A member that answers directly is at first reached by source NAT. This waits until that unused entry is gone.
        wait(run, 2 * CONVERGENCE).await?;

        let mut hops = BTreeSet::new();
        for site in 0..SITES {
            hops.extend(hops_of_new_flows(run, site).into_iter().map(|key| (site, key)));
        }
        if hops.len() != SITES * SITES {
            return Err(format!("not each site has a way to each member: {hops:?}"));
        }
        Ok(Self { run, group, members, hops })
    }

    async fn disturb(&mut self, disturbance: Disturbance, site: Site, duration: Duration) -> Result<(), String> {
        let group = self.group;
        match disturbance {
            Disturbance::Loss => {
                let lossy = DatagramFaults { loss: 0.4, ..DatagramFaults::NORMAL };
                self.watch_during(
                    Fault::SetDatagramFaults(lossy),
                    duration.min(MAX_LOSS),
                    Fault::SetDatagramFaults(DatagramFaults::NORMAL),
                )
                .await
            }
            Disturbance::Cut => {
                self.watch_during(Fault::CutLinks(links_of(site)), duration, Fault::RestoreLinks(links_of(site))).await
            }
            Disturbance::Flaps => {
                for _ in 0..FLAPS {
                    self.watch_during(
                        Fault::CutLinks(links_of(site)),
                        duration / (2 * FLAPS),
                        Fault::RestoreLinks(links_of(site)),
                    )
                    .await?;
                    self.watch(duration / (2 * FLAPS)).await?;
                }
                Ok(())
            }

            Disturbance::PauseController => {
                self.watch_during(Fault::HangController(site), duration, Fault::ResumeController(site)).await
            }
            Disturbance::RestartController => {
                self.watch_during(Fault::CrashController(site), duration, Fault::StartController(site)).await?;
                self.watch(CONVERGENCE).await
            }
            Disturbance::RestartSwitch => {
                self.watch_during(Fault::SwitchOff(site), duration, Fault::SwitchOn(site)).await?;
                self.watch(CONVERGENCE).await
            }

            Disturbance::DrainGateway => {
                let gateway = topology::gateway(site);
                self.drained(duration, |at, draining| Command::DrainGateway { at, gateway, draining }).await
            }
            Disturbance::DrainMember => {
                let member = address(FIRST_SERVER + site);
                self.drained(duration, |at, draining| Command::DrainMember { at, group, member, draining }).await
            }

            Disturbance::KillMember => {
                self.members[site].server.power_off();
                self.restart_member(site, duration).await
            }
            Disturbance::StopMember => {
                self.members[site].server.stop();
                self.restart_member(site, duration.min(MAX_RESTART)).await
            }
        }
    }

    /// Applies a fault for some time, and watches the connections meanwhile.
    async fn watch_during(&mut self, begin: Fault, duration: Duration, end: Fault) -> Result<(), String> {
        self.run.perform(begin).await?;
        self.watch(duration).await?;
        self.run.perform(end).await
    }

    /// Drains something for some time. `drain` makes the command from the time and from whether to drain.
    async fn drained(&mut self, duration: Duration, drain: impl Fn(u64, bool) -> Command) -> Result<(), String> {
        self.run.propose(|at| drain(at, true));
        self.watch(duration).await?;
        self.run.propose(|at| drain(at, false));
        Ok(())
    }

    async fn restart_member(&mut self, site: Site, after: Duration) -> Result<(), String> {
        self.watch(after).await?;
        let Member { server, options } = &mut self.members[site];
        server.power_off();
        *server = Server::start_with(&self.run.world, FIRST_SERVER + site, site, self.group, *options)?;
        Ok(())
    }

    /// Lets time pass, in which each connection could send a segment at any moment.
    async fn watch(&mut self, duration: Duration) -> Result<(), String> {
        let end = self.run.world.now() + duration;
        while self.run.world.now() < end {
            wait(self.run, POLL_INTERVAL).await?;
            for site in 0..SITES {
                self.check(site)?;
            }
        }
        Ok(())
    }

    /// Checks that a site's switch has the entries of all connections, unless it is off or lacks the group.
    fn check(&self, site: Site) -> Result<(), String> {
        let switch = self.run.world.switch(site);
        let mut has_group = false;
        let mut known = BTreeSet::new();
        for entry in switch.entries() {
            match entry {
                AnyEntry::Group(..) => has_group = true,
                AnyEntry::Member(key, _) => {
                    known.insert(*key);
                }
                _ => {}
            }
        }

        if switch.is_off() || !has_group {
            return Ok(());
        }
        match self.hops.iter().find(|(at, key)| *at == site && !known.contains(key)) {
            Some((_, key)) => Err(format!("site {site} would give the connections of {key:?} to another member")),
            None => Ok(()),
        }
    }
}

/// The entries of the table `member` that the buckets of a switch lead to.
fn hops_of_new_flows(run: &Run, site: Site) -> BTreeSet<MemberKey> {
    let switch = run.world.switch(site);
    let mut targets = BTreeSet::new();
    let mut hops = BTreeSet::new();
    for entry in switch.entries() {
        match entry {
            AnyEntry::GroupBucket(_, GroupBucketAction::ToMemberBy { dst, dst_port, .. }) => {
                targets.insert((*dst, *dst_port));
            }
            AnyEntry::Member(key, _) => {
                hops.insert(*key);
            }
            _ => {}
        }
    }
    hops.retain(|key| targets.contains(&(key.dst, key.dst_port)));
    hops
}
