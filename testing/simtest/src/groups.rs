//! A scenario: the effect on an anycast group's clients when a component on their path fails. The times are the rows of
//! table 1 in the PIAS paper (Ballani and Francis, "Towards a Global IP Anycast Service", 2005), whose terms
//! [`FailoverTimes`] uses.
//!
//! ```text
//!  client ──▶ its gateway (ingress proxy) ── tunnel ──▶ the member's gateway (join proxy) ──▶ member
//! ```
//!
//! No clients are simulated. The scenario reads from a switch's tables to which members or gateways it sends new flows.
//!
//! A *site* is one gateway: a switch with its controller. The client is at site 0. The members join at site 1, and
//! later also at site 2. A *rendezvous proxy* is a gateway that collects which gateways have members.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_controller::model::{Command, Group, GroupAddress, GroupPolicy, NoGroupAddress};

use crate::faults::Fault;
use crate::group_paths::{self, Arrival};
use crate::run::{Failure, Run};
use crate::scenarios::{command, settled_cluster, wait};
use crate::server::Server;
use crate::topology::{Site, address, gateway_address};

/// Poll interval of the switches.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of each wait.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The client's site, which has a member only while `FailoverTimes::rendezvous_proxy` is measured.
const CLIENT: Site = 0;
/// Numbers of the servers, beyond those of the routers that run here. Both take their addresses from one series.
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
    /// Failure of a gateway that is not on the client's path, which stands for the paper's rendezvous proxy. New flows
    /// are not affected, so this is the time until a new member at another gateway gets flows.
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
    match fail_each_part(&mut run).await {
        Ok(times) => Ok(times),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

/// Destinations of a group's new flows at a site's switch.
fn targets(run: &Run, site: Site) -> BTreeSet<Ipv4Addr> {
    group_paths::targets(&run.world, site, Arrival::FromClient)
}

/// Waits until new flows at a site go to exactly these destinations. Returns the duration.
async fn until_flows_go_to(run: &mut Run, site: Site, to: &[Ipv4Addr]) -> Result<Duration, String> {
    let from = run.world.now();
    let wanted: BTreeSet<_> = to.iter().copied().collect();
    while targets(run, site) != wanted {
        if run.world.now() > from + TIMEOUT {
            return Err(format!("site {site} sends new flows to {:?}, not {wanted:?}", targets(run, site)));
        }
        wait(run, POLL_INTERVAL).await?;
    }
    Ok(run.world.now() - from)
}

/// `n` is an index into `SERVERS`, not a server's number.
fn server_address(n: usize) -> Ipv4Addr {
    *address(SERVERS[n]).ip()
}

async fn fail_each_part(run: &mut Run) -> Result<FailoverTimes, String> {
    let group: GroupAddress = "198.51.100.20:80/tcp".parse().map_err(|e: NoGroupAddress| e.to_string())?;
    let policy = GroupPolicy::default();
    command(run, CLIENT, |at| Command::PutGroup { at, group: Group { address: group, name: "web".into(), policy } })
        .await?;

    // Two members join at site 1. The pause afterwards lets the gateways measure their distances to it.
    let mut first = Server::start(&run.world, SERVERS[0], 1, group)?;
    let second = Server::start(&run.world, SERVERS[1], 1, group)?;
    until_flows_go_to(run, 1, &[server_address(0), server_address(1)]).await?;
    until_flows_go_to(run, CLIENT, &[gateway_address(1)]).await?;
    wait(run, Duration::from_secs(5)).await?;

    first.power_off();
    let member = until_flows_go_to(run, 1, &[server_address(1)]).await?;

    let rendezvous_proxy = fail_gateway_without_members(run, group).await?;

    // A client that is routed to another gateway is served at once. Nothing needs to fail to measure that: site 2,
    // which stands for that gateway, must have the entries already.
    let ingress_proxy = until_flows_go_to(run, 2, &[gateway_address(1)]).await?;

    // The first member returns at site 2, so two gateways have members. The one that the client's gateway uses fails.
    let first = Server::start(&run.world, SERVERS[0], 2, group)?;
    until_flows_go_to(run, 2, &[server_address(0)]).await?;
    wait(run, Duration::from_secs(5)).await?;
    let uses_site_1 = targets(run, CLIENT) == [gateway_address(1)].into();
    let (failing, its_member, remaining) = if uses_site_1 { (1, second, 2) } else { (2, first, 1) };
    run.perform(Fault::SwitchOff(failing)).await?;
    run.perform(Fault::CrashController(failing)).await?;
    let failed_at = run.world.now();
    let join_proxy = until_flows_go_to(run, CLIENT, &[gateway_address(remaining)]).await?;

    // Anycast routes its member to the remaining gateway.
    its_member.route_to(remaining);
    until_flows_go_to(run, remaining, &[server_address(0), server_address(1)]).await?;
    Ok(FailoverTimes { member, join_proxy, rejoined: run.world.now() - failed_at, rendezvous_proxy, ingress_proxy })
}

/// Site 2, which has no members, fails and returns. Returns the time in which a new member gets flows meanwhile.
async fn fail_gateway_without_members(run: &mut Run, group: GroupAddress) -> Result<Duration, String> {
    run.perform(Fault::SwitchOff(2)).await?;
    run.perform(Fault::CrashController(2)).await?;
    for _ in 0..100 {
        wait(run, POLL_INTERVAL).await?;
        if targets(run, CLIENT) != [gateway_address(1)].into() {
            return Err("new flows changed their gateway when one without members failed".into());
        }
    }

    // A member at the client's own site is the closest, so it gets all new flows.
    let mut third = Server::start(&run.world, SERVERS[2], CLIENT, group)?;
    let joined_after = until_flows_go_to(run, CLIENT, &[server_address(2)]).await?;
    third.power_off();
    until_flows_go_to(run, CLIENT, &[gateway_address(1)]).await?;

    run.perform(Fault::SwitchOn(2)).await?;
    run.perform(Fault::StartController(2)).await?;
    run.settle().await?;
    Ok(joined_after)
}
