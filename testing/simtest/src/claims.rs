//! A scenario: many requests compete for the capacity of one *access link*, which is a gateway's LAN, while a
//! controller crashes. No bit/s may be promised twice, or be lost.
//!
//! A *metalink* is an endpoint's share of the link, and a *claim* is the command by which a controller asks the cluster
//! for one. A metalink leads to a *metanet*, the network of one protocol. No endpoints run here: tasks propose the
//! claims directly, through all controllers, so that many are under way at once.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use dmux_controller::internal::model::{
    AccessLink, Admission, Claim, Command, Destination, Endpoint, LeaseKind, LinkKey, Metalink, Metanet, Refusal, Reply,
};
use dmux_controller::runtime::Replicated;
use dmux_raft_store::Store;
use dmux_wire::{GatewayId, MacAddr, ProtocolId};
use tokio::task::JoinSet;

use crate::faults::Fault;
use crate::node::ACCESS_PORTS;
use crate::run::{Failure, Run};
use crate::scenarios::{attach_log, create_link_and_metanet, settled_cluster, site_of_seed, wait};
use crate::world::{Clock, World};

/// Number of concurrent claimers.
const CLAIMERS: u8 = 64;
/// Maximum rate of a claim, bit/s. Together they exceed the capacity.
const MAX_RATE: u64 = 10_000_000;
/// The link's capacity, bit/s. A claim that does not fit is offered the rest, so all of it is assigned in the end.
const CAPACITY: u64 = 100_000_001;
/// Attempts of a claimer, 0.1 s or a proposal's timeout apart. The cluster recovers long before the last one.
const TRIES: usize = 200;

/// 64 claimers at three controllers, one of which crashes meanwhile. Each claimer's metalink exists as answered, and
/// the capacity is assigned completely, to the last bit/s.
///
/// # Errors
/// The condition that did not hold.
pub async fn claims_are_exact(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = claim_during_crash(&mut run, seed).await;
    attach_log(seed, &run, outcome).await
}

fn link() -> LinkKey {
    LinkKey { gateway: GatewayId(1), name: "a".into() }
}

async fn claim_during_crash(run: &mut Run, seed: u64) -> Result<(), String> {
    let metanet = Destination::any(ProtocolId(41));
    let policy = Metanet::new(metanet, "video", Admission::Automatic { up_to: MAX_RATE });
    create_link_and_metanet(run, AccessLink::new(link(), CAPACITY), policy).await?;
    let mut claimers = spawn_claimers(run, metanet);

    // The time and the node vary; sometimes it is the leader.
    let site = site_of_seed(seed);
    wait(run, Duration::from_millis(run.world.net.random_in(1..400))).await?;
    run.perform(Fault::CrashController(site)).await?;
    wait(run, Duration::from_secs(5)).await?;
    run.perform(Fault::StartController(site)).await?;

    let mut granted = Vec::new();
    while let Some(joined) = claimers.join_next().await {
        let answer = joined.map_err(|e| e.to_string())?;
        granted.extend(answer?);
    }
    granted.sort_unstable();

    run.settle().await?;
    for node in &run.nodes {
        check_replica(node.store().ok_or("a node is off")?, &granted)?;
    }
    Ok(())
}

fn spawn_claimers(run: &Run, metanet: Destination) -> JoinSet<Result<Option<Granted>, String>> {
    let stores: Vec<_> = run.nodes.iter().filter_map(|node| node.store().cloned()).collect();
    let mut claimers = JoinSet::new();
    for n in 0..CLAIMERS {
        let port = ACCESS_PORTS[usize::from(n) % ACCESS_PORTS.len()];
        let claim = Claim {
            link: link(),
            endpoint: Endpoint { port, mac: MacAddr([2, 0, 0, 0, 0, n]) },
            metanet,
            rate: run.world.net.random_in(MAX_RATE / 2..MAX_RATE),
            lease: LeaseKind::Long,
            request: 1,
            by_operator: false,
            chain: Vec::new(),
        };
        claimers.spawn(claimer(run.world.clone(), stores.clone(), n, claim));
    }
    claimers
}

/// Checks that a replica has exactly the granted metalinks, and that these take the whole capacity.
fn check_replica(store: &Store<Replicated>, granted: &[Granted]) -> Result<(), String> {
    let mut held: Vec<_> = store.read(|state| state.metalinks_from(Bound::Unbounded).map(as_granted).collect());
    held.sort_unstable();
    if held != granted {
        return Err(format!("node {} holds {held:?}, but the answers contained {granted:?}", store.id()));
    }

    // This is the sum of the rates of all metalinks with long leases, which all claims here ask for.
    let long_leased = store.read(|state| state.link_use(&link()).long);
    if long_leased != CAPACITY {
        return Err(format!("node {} has promised {long_leased} bit/s of {CAPACITY}", store.id()));
    }
    Ok(())
}

/// A metalink as the answer to a claim names it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Granted {
    endpoint: MacAddr,
    /// The metalink's identifier.
    mli: u32,
    rate: u64,
}

fn as_granted(metalink: &Metalink) -> Granted {
    Granted { endpoint: metalink.endpoint.mac, mli: metalink.mli.0, rate: metalink.rate }
}

/// Sends the claim to one controller after the other until one answers. If the rate is too high, claims the offered
/// one. `None` if no capacity is left.
async fn claimer(
    world: Arc<World>,
    stores: Vec<Store<Replicated>>,
    n: u8,
    mut claim: Claim,
) -> Result<Option<Granted>, String> {
    for through in (0..stores.len()).cycle().skip(n.into()).take(TRIES) {
        let at = world.unix_ms(Clock::Controller(through));
        let proposal = Command::ClaimMetalink { at, claim: claim.clone() };
        match stores[through].propose_as::<Reply>(proposal, Duration::from_secs(1)).await {
            Ok((_, Reply::Metalink { mli, rate, .. })) => {
                return Ok(Some(Granted { endpoint: claim.endpoint.mac, mli: mli.0, rate }));
            }
            Ok((_, Reply::Refused(Refusal::NoRoom { fits: 0, .. }))) => return Ok(None),
            Ok((_, Reply::Refused(Refusal::NoRoom { fits, .. }))) if fits < claim.rate => claim.rate = fits,
            Ok((_, other)) => return Err(format!("a claim is answered with {other:?}")),
            // The first attempt may have been applied: then the same request returns the same metalink.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
    Err("the cluster does not answer a claim".into())
}
