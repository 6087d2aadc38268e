//! Effect on an anycast group's clients when a component on their path fails: the rows of table 1 in the PIAS paper.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_controller::model::{Command, Group, GroupAddress, GroupPolicy, NoGroupAddress};

use crate::faults::Fault;
use crate::group_paths;
use crate::run::{Failure, Run};
use crate::scenarios::{command, settled_cluster, wait, with_log};
use crate::server::Server;
use crate::topology::{Site, address, unicast};

/// Poll interval of the switches.
const LOOK: Duration = Duration::from_millis(5);
/// Timeout of each wait.
const PATIENCE: Duration = Duration::from_secs(30);
/// The client's site, which has no members.
const CLIENT: Site = 0;
/// Numbers of the servers, beyond those of the routers.
const SERVERS: [usize; 3] = [3, 4, 5];

/// Times for which new flows of a client went to a failed component.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailoverTimes {
    /// Failure of a member whose gateway has another one.
    pub member: Duration,
    /// Failure of the join proxy: the members' gateway, with its switch and controller.
    pub join_proxy: Duration,
    /// Time from then until the members have joined at another gateway.
    pub rejoined: Duration,
    /// Failure of a rendezvous proxy, which only counts members. New flows are not affected; this is the time until a
    /// new member at another gateway gets flows.
    pub rendezvous_proxy: Duration,
    /// Failure of the client's own gateway. Anycast routes the client to another gateway, which already has the
    /// members.
    pub ingress_proxy: Duration,
}

/// Each component on a client's path to a group's member fails, one after the other.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_group_outlives_its_parts(seed: u64) -> Result<FailoverTimes, Failure> {
    let mut run = settled_cluster(seed).await?;
    let mut deaths = None;
    let outcome = async {
        deaths = Some(outlived(&mut run).await?);
        Ok(())
    };
    let outcome = outcome.await;
    with_log(seed, &run, outcome).await?;
    deaths.ok_or_else(|| Failure { seed, what: "nothing was measured".into(), story: Vec::new() })
}

/// Destinations of a group's new flows at a site's switch.
fn leads(run: &Run, site: Site) -> BTreeSet<Ipv4Addr> {
    group_paths::targets(&run.world, site, false)
}

/// Waits until new flows at a site go to exactly these destinations. Returns the duration.
async fn until(run: &mut Run, site: Site, to: &[Ipv4Addr]) -> Result<Duration, String> {
    let (from, wanted) = (run.world.now(), to.iter().copied().collect::<BTreeSet<_>>());
    while leads(run, site) != wanted {
        if run.world.now() > from + PATIENCE {
            return Err(format!("site {site} sends new flows to {:?}, not {wanted:?}", leads(run, site)));
        }
        wait(run, LOOK).await?;
    }
    Ok(run.world.now() - from)
}

async fn outlived(run: &mut Run) -> Result<FailoverTimes, String> {
    let group: GroupAddress = "198.51.100.20:80/tcp".parse().map_err(|e: NoGroupAddress| e.to_string())?;
    let policy = GroupPolicy::default();
    command(run, CLIENT, |at| Command::PutGroup { at, group: Group { address: group, name: "web".into(), policy } })
        .await?;
    let host = |n: usize| *address(SERVERS[n]).ip();
    let world = run.world.clone();
    let start = |n: usize, home| Server::start(&world, SERVERS[n], home, group);

    let mut first = start(0, 1)?;
    let second = start(1, 1)?;
    until(run, 1, &[host(0), host(1)]).await?;
    until(run, CLIENT, &[unicast(1)]).await?;
    // The prober must first measure the relevant gateways.
    wait(run, Duration::from_secs(5)).await?;

    first.pull();
    let member = until(run, 1, &[host(1)]).await?;

    // All three gateways count members; this one fails while it has none.
    run.perform(Fault::SwitchOff(2)).await?;
    run.perform(Fault::Crash(2)).await?;
    for _ in 0..100 {
        wait(run, LOOK).await?;
        if leads(run, CLIENT) != [unicast(1)].into() {
            return Err("new flows changed their gateway when one without members failed".into());
        }
    }
    let mut third = start(2, CLIENT)?;
    let rendezvous_proxy = until(run, CLIENT, &[host(2)]).await?;
    third.pull();
    until(run, CLIENT, &[unicast(1)]).await?;
    run.perform(Fault::SwitchOn(2)).await?;
    run.perform(Fault::Boot(2)).await?;
    run.settle().await?;

    // A client that is routed to another gateway is served at once.
    let ingress_proxy = until(run, 2, &[unicast(1)]).await?;

    let fourth = start(0, 2)?;
    until(run, 2, &[host(0)]).await?;
    wait(run, Duration::from_secs(5)).await?;
    let others = [unicast(1), unicast(2)];
    let before = leads(run, CLIENT);
    let [dies, stays] = if before == [others[0]].into() { [1, 2] } else { [2, 1] };
    run.perform(Fault::SwitchOff(dies)).await?;
    run.perform(Fault::Crash(dies)).await?;
    let began = run.world.now();
    let join_proxy = until(run, CLIENT, &[unicast(stays)]).await?;
    // Anycast routes its members to the remaining gateway.
    let (moved, there) = if dies == 1 { (second, [host(0), host(1)]) } else { (fourth, [host(1), host(0)]) };
    moved.route(stays);
    until(run, stays, &there).await?;
    Ok(FailoverTimes { member, join_proxy, rejoined: run.world.now() - began, rendezvous_proxy, ingress_proxy })
}
