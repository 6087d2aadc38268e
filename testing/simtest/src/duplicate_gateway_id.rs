//! Scenarios in which two controllers have the same gateway id, as when an operator copies a configuration file. A
//! *gateway* is one switch with its controller, and two controllers must never both write that switch.
//!
//! The cluster records which Raft node *owns* each gateway. Only the owner gets an *epoch*, a number with which it may
//! write the switch. Versions of the replicated state's format (`Level`) before 16 do not protect the owner, so there
//! is a scenario for each case.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_controller::internal::model::{Command, Gateway, Level, Reply};

use crate::node::Node;
use crate::outages::wait_for_format_16;
use crate::run::{Failure, Run};
use crate::scenarios::{SITES, attach_log, command, settled_cluster, settled_cluster_with, site_of_seed, wait};
use crate::setup::Setup;
use crate::topology::{Site, gateway};

/// In seconds: several times the lifetime of a registration without keepalives.
const OBSERVATION_S: u32 = 15;

/// A controller joins with another site's gateway id. The site is not affected until an operator transfers the gateway:
/// then the new controller owns it and the old one releases it. The same works in the other direction.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_gateway_id_is_copied(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let site = site_of_seed(seed);
    // Node ids begin at 1, so this is the first free one.
    let mut copy = run.nodes[site].copy_with_id(SITES as u64 + 1);
    let outcome = join_and_hand_over(&mut run, site, &mut copy).await;
    attach_log(seed, &run, outcome).await
}

async fn join_and_hand_over(run: &mut Run, site: Site, copy: &mut Node) -> Result<(), String> {
    // A new cluster raises its format version only after its start.
    wait_for_format_16(run).await?;
    let owner = run.nodes[site].id();

    // The copy joins the cluster, but does not get the gateway.
    copy.start().await?;
    for _ in 0..OBSERVATION_S {
        wait(run, Duration::from_secs(1)).await?;
        if copy.may_write_switch() {
            return Err(format!("node {} has taken gateway {}", copy.id(), gateway(site)));
        }
    }
    if copy.store().is_none_or(|store| !store.status().voters.contains_key(&store.id())) {
        return Err("the copy has not joined, so the test is void".into());
    }
    check_owner(run, site, owner)?;
    run.settle().await?;

    // An operator hands the gateway over and back. After each swap, `copy` is the controller that has lost it.
    let other_node = copy.id();
    for (from, to) in [(owner, other_node), (other_node, owner)] {
        let reply = command(run, site, |at| Command::HandOver { at, gateway: gateway(site), from, to }).await?;
        if reply != Reply::Done {
            return Err(format!("handing it over from node {from} to node {to} answers {reply:?}"));
        }
        std::mem::swap(&mut run.nodes[site], copy);
        run.settle().await?;
        check_owner(run, site, to)?;
        if copy.may_write_switch() {
            return Err(format!("node {from} goes on as gateway {}", gateway(site)));
        }
    }
    copy.crash();
    Ok(())
}

/// While the cluster has format version 15, a copied id takes a gateway over. Its original controller detects
/// that and takes it back.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_gateway_is_taken_back(seed: u64) -> Result<(), Failure> {
    // The controllers start as the release of that version. None restarts here, so none is upgraded.
    let mut run = settled_cluster_with(seed, Setup { upgrade: Some(Level::V15), ..Setup::PLAIN }).await?;
    let site = site_of_seed(seed);
    let outcome = take_over(&mut run, site).await;
    attach_log(seed, &run, outcome).await
}

async fn take_over(run: &mut Run, site: Site) -> Result<(), String> {
    let id = gateway(site);
    let owner = run.nodes[site].id();
    let store = run.nodes[site].store().ok_or("its controller is off")?;
    let known = store.read(|state| state.gateway(id).cloned()).ok_or("it has not announced its epoch")?;

    // These are the commands that a controller of that version with the copied id would propose: the first replaces
    // the gateway's record, and the second obtains an epoch. Another site's node stands in for that controller.
    let node = run.nodes[(site + 1) % SITES].id();
    let copied = Gateway { name: "copied".into(), unicast: Ipv4Addr::new(192, 0, 2, 99), node, ..known.clone() };
    for takeover in
        [Command::PutGateway { at: 0, gateway: copied }, Command::ClaimSwitch { at: 0, gateway: id, node, claim: 0 }]
    {
        let reply = command(run, site, |_| takeover).await?;
        if let Some(refusal) = reply.refusal() {
            return Err(format!("the release before takes a gateway over without asking, and is told: {refusal}"));
        }
    }

    wait(run, Duration::from_secs(2)).await?;
    check_owner(run, site, owner)?;
    // Both commands must be undone: the record is as before, and the latest epoch is the original node's.
    let store = run.nodes[site].store().ok_or("its controller is off")?;
    if store.read(|state| state.gateway(id) != Some(&known) || state.owner(id).is_none_or(|now| now.node != owner)) {
        return Err(format!("gateway {id} is not what it was"));
    }
    run.settle().await.map(|_| ())
}

/// Checks the owner of the gateway in every replica.
fn check_owner(run: &Run, site: Site, node: u64) -> Result<(), String> {
    for store in run.nodes.iter().filter_map(Node::store) {
        if !store.read(|state| state.is_held_by(gateway(site), node)) {
            let now = store.read(|state| state.gateway(gateway(site)).cloned());
            return Err(format!("gateway {} is not node {node}'s: {now:?}", gateway(site)));
        }
    }
    Ok(())
}
