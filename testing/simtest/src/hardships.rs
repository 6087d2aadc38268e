//! A scenario: a machine that is only slow is not given up as dead. A *hardship* is a fault that stops no machine: a
//! slow or lossy network, or a pause of one controller.
//!
//! Each of the three sites has a router, which is registered at its gateway, and a server, which is a member of an
//! anycast group there. Both stay so only by regular keepalives. Through all hardships, each router must stay
//! registered, and each server must stay in its site's switch. Router `n` is at site `n`.

use std::time::Duration;

use dmux_controller::model::{Command, Group, GroupPolicy, Transport};
use dmux_tables::internal::AnyEntry;

use crate::faults::Fault;
use crate::net::DatagramFaults;
use crate::run::{Failure, Run};
use crate::scenarios::{SITES, attach_log, command, settled_cluster, switches_with_router, wait};
use crate::server::{Probes, Server, ServerOptions};
use crate::topology::{self, FIRST_SERVER, Site, address};

/// Longer than a gateway keeps a silent router, or a silent member of a UDP group.
const HARDSHIP_DURATION: Duration = Duration::from_secs(20);
/// Duration of a controller's pause.
const PAUSE: Duration = Duration::from_secs(5);
/// Time after a hardship in which the full service is back.
const RECOVERY: Duration = Duration::from_secs(2);
/// Time in which servers join.
const CONVERGENCE: Duration = Duration::from_secs(8);
/// Interval at which the replicas and the switches are inspected.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A fault that stops no machine, with its duration and its end.
struct Hardship {
    begin: Fault,
    duration: Duration,
    end: Fault,
}

impl Hardship {
    fn of_datagrams(datagram_faults: DatagramFaults) -> Self {
        Self {
            begin: Fault::SetDatagramFaults(datagram_faults),
            duration: HARDSHIP_DURATION,
            end: Fault::SetDatagramFaults(DatagramFaults::NORMAL),
        }
    }

    fn round_trip(time: Duration) -> Self {
        Self::of_datagrams(DatagramFaults { delay: time / 2, ..DatagramFaults::NORMAL })
    }

    fn pause(site: Site) -> Self {
        Self { begin: Fault::HangController(site), duration: PAUSE, end: Fault::ResumeController(site) }
    }
}

/// Puts a cluster with a router and a server at each site through all hardships, in a seeded order.
///
/// # Errors
/// The first router or member that was given up.
pub async fn the_slow_are_not_given_up(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = endure_all(&mut run).await;
    attach_log(seed, &run, outcome).await
}

async fn endure_all(run: &mut Run) -> Result<(), String> {
    let _servers = start_servers(run).await?;

    let net = run.world.net.clone();
    let mut hardships = vec![
        Hardship::round_trip(Duration::from_millis(700)),
        Hardship::round_trip(Duration::from_secs(2)),
        Hardship::of_datagrams(DatagramFaults { loss: 0.05, ..DatagramFaults::NORMAL }),
        // A buffer that fills and empties.
        Hardship::of_datagrams(DatagramFaults { jitter: Duration::from_millis(500), ..DatagramFaults::NORMAL }),
        Hardship::pause(net.random_index(SITES)),
    ];

    while !hardships.is_empty() {
        let hardship = hardships.swap_remove(net.random_index(hardships.len()));
        endure(run, &hardship).await.map_err(|why| format!("under {:?}: {why}", hardship.begin))?;
    }
    Ok(())
}

async fn start_servers(run: &mut Run) -> Result<Vec<Server>, String> {
    let address = topology::group(Transport::Udp);
    let group = Group { address, name: "g".into(), policy: GroupPolicy::default() };
    command(run, 0, |at| Command::PutGroup { at, group }).await?;

    let options = ServerOptions { probes: Probes::Answered, ..ServerOptions::DEFAULT };
    let mut servers = Vec::new();
    for site in 0..SITES {
        servers.push(Server::start_with(&run.world, FIRST_SERVER + site, site, address, options)?);
    }
    wait(run, CONVERGENCE).await?;
    Ok(servers)
}

async fn endure(run: &mut Run, hardship: &Hardship) -> Result<(), String> {
    run.perform(hardship.begin.clone()).await?;
    watch(run, hardship.duration).await?;
    run.perform(hardship.end.clone()).await?;
    watch(run, RECOVERY).await?;

    for router in 0..SITES {
        let sites = switches_with_router(run, router);
        if sites.len() != SITES {
            return Err(format!("{RECOVERY:?} after its end, router {router} is only in the switches of {sites:?}"));
        }
    }
    Ok(())
}

async fn watch(run: &mut Run, duration: Duration) -> Result<(), String> {
    let end = run.world.now() + duration;
    while run.world.now() < end {
        wait(run, POLL_INTERVAL).await?;
        for site in 0..SITES {
            check_router(run, site)?;
            check_member(run, site)?;
        }
    }
    Ok(())
}

fn check_router(run: &Run, site: Site) -> Result<(), String> {
    let store = run.nodes[site].store().ok_or("a controller is off")?;
    if store.read(|model| model.registration(&topology::router_key(site)).is_none()) {
        return Err(format!("the router of site {site} is not registered"));
    }
    Ok(())
}

fn check_member(run: &Run, site: Site) -> Result<(), String> {
    let server = *address(FIRST_SERVER + site).ip();
    let is_of_server = |entry: &AnyEntry| matches!(entry, AnyEntry::Member(key, _) if key.dst == server);
    if !run.world.switch(site).entries().any(is_of_server) {
        return Err(format!("the server of site {site} is no member"));
    }
    Ok(())
}
