//! A scenario: restarts are invisible to the clients of an anycast group. From the kill of a controller until it is in
//! sync again, no switch changes its decisions for old or new flows. Nor does a restart of `dmux member`, the daemon by
//! which a server stays a *member* of the group, end a flow.
//!
//! The simulated switches record each update of the tables that decide on flows, so the scenario checks that a
//! controller's restart causes none. A stopping `dmux member` does cause some: it tells its gateway, and then gets no
//! new flows, but keeps its old ones for a while. A server that loses its power just falls *silent*.
//!
//! A *site* is one gateway: a switch with its controller. Each server joins at the site near it.

use std::time::Duration;

use dmux_controller::internal::plan::{Entry, Update};
use dmux_controller::model::{Command, Group, GroupAddress, GroupPolicy, NoGroupAddress, Policy};

use crate::faults::Fault;
use crate::run::{Failure, Run};
use crate::scenarios::{SITES, attach_log, command, settled_cluster, wait};
use crate::server::{Probes, Server, ServerOptions};
use crate::topology::{FIRST_SERVER, HOST_PORT, Site, address};

/// Time in which servers join, checks fail, and distances are measured.
const CONVERGENCE: Duration = Duration::from_secs(8);
/// After this long without a message, a controller regards a member as silent, but has not removed it yet.
const SILENCE: Duration = Duration::from_secs(4);
/// Longest absence of a controller or member, ms.
const MAX_ABSENCE_MS: u64 = 6_000;
/// Time for which the switches are watched after a restart. By then, all state that the controller has restored is
/// confirmed or has expired.
const CONFIRMATION: Duration = Duration::from_secs(12);
/// A shorter time for that, while a member is silent. Later that member is rightly removed, which changes the switch.
const BEFORE_REMOVAL: Duration = Duration::from_secs(6);
const MAX_SERVERS: u64 = 7;

/// A server with its place and options.
struct Member {
    server: Server,
    /// Its number, from which its address follows, and the site near it.
    n: usize,
    home: Site,
    options: ServerOptions,
}

/// A group with random options and members; a controller restarts, then all members, and then a controller again.
///
/// # Errors
/// The first update of a switch.
pub async fn restarts_change_no_decision(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = restart_all(&mut run).await;
    attach_log(seed, &run, outcome).await
}

/// A seeded choice.
fn pick<T: Copy>(run: &Run, choices: &[T]) -> T {
    choices[run.world.net.random_index(choices.len())]
}

/// Seeded: true in one of so many cases.
fn one_in(run: &Run, cases: u64) -> bool {
    run.world.net.random_in(0..cases) == 0
}

/// Creates a group with a random transport and policy.
async fn create_group(run: &Run) -> Result<GroupAddress, String> {
    let is_udp = one_in(run, 2);
    // The group has the servers' own port, because a member that answers clients directly must serve the group's port.
    let text = format!("198.51.100.20:{HOST_PORT}/{}", if is_udp { "udp" } else { "tcp" });
    let group: GroupAddress = text.parse().map_err(|e: NoGroupAddress| e.to_string())?;

    // The policy selects members by the distances of their gateways and by their weights. Its values only serve to
    // vary the tables. Packets may be copied to several members only with UDP.
    let by = pick(run, &[Policy::Closest, Policy::Weighted]);
    let policy = GroupPolicy {
        by,
        margin_ms: pick(run, &[0, 1000]),
        within_ms: pick(run, &[None, None, Some(0), Some(1000)]),
        affinity: one_in(run, 2),
        copies: if is_udp && by == Policy::Closest { pick(run, &[1, 1, 2]) } else { 1 },
    };

    run.world.log(|| format!("{group}: {policy:?}"));
    command(run, 0, |at| Command::PutGroup { at, group: Group { address: group, name: "g".into(), policy } }).await?;
    Ok(group)
}

/// Starts the server with the number `n`, with random options and sometimes with an operator's settings.
async fn add_member(run: &Run, group: GroupAddress, n: usize) -> Result<Member, String> {
    let home = run.world.net.random_index(SITES);
    let options = ServerOptions {
        weight: pick(run, &[1, 1, 5, 95]),
        backup: one_in(run, 3),
        direct: one_in(run, 3),
        close_on_failure: pick(run, &[None, Some(true), Some(false)]),
        is_failing: one_in(run, 5),
        probes: if one_in(run, 5) { Probes::Unanswered } else { Probes::NotRequested },
    };

    let member = address(n);
    run.world.log(|| format!("{member} at site {home}: {options:?}"));
    if one_in(run, 5) {
        command(run, home, |at| Command::DrainMember { at, group, member, draining: true }).await?;
    }
    if one_in(run, 5) {
        command(run, home, |at| Command::SetMemberWeight { at, group, member, weight: Some(7) }).await?;
    }
    Ok(Member { server: Server::start_with(&run.world, n, home, group, options)?, n, home, options })
}

/// The updates of groups' entries at all switches since the last call.
fn take_updates(run: &Run) -> Vec<(Site, Update)> {
    let mut updates = Vec::new();
    for site in 0..SITES {
        updates.extend(run.world.switch(site).group_updates.drain(..).map(|update| (site, update)));
    }
    updates
}

/// Restarts a controller, and checks that no switch gets an update until `watched` after its start.
async fn restart_controller(run: &mut Run, site: Site, watched: Duration) -> Result<(), String> {
    // Earlier updates have other causes.
    take_updates(run);
    let absence = Duration::from_millis(run.world.net.random_in(0..MAX_ABSENCE_MS));
    run.perform(Fault::CrashController(site)).await?;
    wait(run, absence).await?;
    run.perform(Fault::StartController(site)).await?;
    wait(run, watched).await?;

    match take_updates(run).first() {
        Some((at, update)) => {
            Err(format!("controller {site} was away for {absence:?}, and switch {at} got {update:?}"))
        }
        None => Ok(()),
    }
}

/// Restarts `dmux member` on all servers, and checks that no switch ends the flows of a healthy one.
async fn restart_members(run: &mut Run, group: GroupAddress, members: &mut [Member]) -> Result<(), String> {
    members.iter().for_each(|member| member.server.stop());
    wait(run, Duration::from_millis(run.world.net.random_in(1000..MAX_ABSENCE_MS))).await?;
    for member in members.iter_mut() {
        member.server = Server::start_with(&run.world, member.n, member.home, group, member.options)?;
    }
    wait(run, Duration::from_secs(2)).await?;

    // The flows of a failing member may have stayed only for lack of a better one.
    let healthy =
        members.iter().filter(|member| !member.options.is_failing && member.options.probes != Probes::Unanswered);
    let healthy: Vec<_> = healthy.map(|member| *address(member.n).ip()).collect();
    // A flow stays at its member only while the switch has that member's entry.
    for (at, update) in take_updates(run) {
        if matches!(&update, Update::Delete(Entry::Member(key, _)) if healthy.contains(&key.dst)) {
            return Err(format!("the members have restarted, and switch {at} got {update:?}"));
        }
    }
    Ok(())
}

async fn restart_all(run: &mut Run) -> Result<(), String> {
    let group = create_group(run).await?;
    let mut members = Vec::new();
    let servers = run.world.net.random_in(1..MAX_SERVERS + 1) as usize;
    for n in (FIRST_SERVER..).take(servers) {
        members.push(add_member(run, group, n).await?);
    }
    wait(run, CONVERGENCE).await?;
    if !take_updates(run).iter().any(|(_, update)| matches!(update, Update::Insert(Entry::Member(..), _))) {
        return Err("no server has joined".into());
    }

    restart_controller(run, run.world.net.random_index(SITES), CONFIRMATION).await?;
    restart_members(run, group, &mut members).await?;

    // The last restart meets a member that is silent or stopping, and in some runs a gateway that has failed.
    let member = &mut members[0];
    if one_in(run, 3) {
        run.perform(Fault::SwitchOff((member.home + 1) % SITES)).await?;
        wait(run, CONVERGENCE).await?;
    }
    if one_in(run, 2) {
        member.server.power_off();
    } else {
        member.server.stop();
    }
    wait(run, SILENCE).await?;
    restart_controller(run, member.home, BEFORE_REMOVAL).await
}
