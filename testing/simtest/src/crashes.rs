//! Scenarios of metalinks, above all: a controller crashes at a chosen step of a request by an endpoint or an operator.
//! Nothing leaks, the capacity is accounted for, and a retry succeeds.
//!
//! A *metalink* is an endpoint's leased share of an *access link*, which is its gateway's LAN. It has an identifier
//! (MLI) and a rate, and leads to a *metanet*, the network of one protocol. The link here has room for exactly one
//! metalink, so a leaked one would block the next.
//!
//! Each request has a function below, with the same steps: plan the crash, make the request, cut the controller's power
//! when it reaches the crash point, restart it, and compare the endpoint, all replicas and the switch.

use std::fmt;
use std::ops::Bound;
use std::time::Duration;

use dmux_controller::internal::model::{Admission, Command, Metalink, Metanet, Model, Reply};
use dmux_host::endpoint::{ActiveMetalink, Event};
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::Lease;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::access;
use crate::crash_points::{CrashPoint, PlannedCrash};
use crate::endpoint::{Endpoint, EndpointView};
use crate::faults::Fault;
use crate::node::Node;
use crate::run::{Failure, Run};
use crate::scenarios::{attach_log, command, create_link_and_metanet, settled_cluster, wait};
use crate::topology::{ACCESS_PORT, Site};
use crate::world::Clock;

/// The endpoint's site.
const HOME: Site = 0;
/// Downtime of a crashed controller.
const DOWNTIME: Duration = Duration::from_secs(3);
/// Timeout for the result of the request, and for reaching a crash point.
const TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of an operator's attempts, which take longer than the cluster needs to recover.
const OPERATOR_TRIES: usize = 30;

/// A request by an endpoint or an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// An endpoint requests a metalink.
    Connect,
    /// An endpoint requests a metalink, and the metanet owner decides.
    ConnectByOperator,
    /// An endpoint renews its lease.
    Renew,
    /// An endpoint releases its metalink.
    Release,
    /// An operator changes the metalink's rate.
    Adjust,
    /// An operator revokes the metalink; the endpoint requests another one.
    Revoke,
}

impl Request {
    /// Whether the request passes a crash point.
    pub fn passes(self, point: CrashPoint) -> bool {
        match point {
            // Operators' requests arrive without a frame.
            CrashPoint::Heard => !self.is_operators(),
            // A renewal changes nothing in the switch.
            CrashPoint::Writing | CrashPoint::Written => self != Self::Renew,
            _ => true,
        }
    }

    fn is_operators(self) -> bool {
        matches!(self, Self::Adjust | Self::Revoke)
    }
}

/// One case of [`nothing_leaks`].
#[derive(Debug, Clone, Copy)]
pub struct Crash {
    /// The request that the crash interrupts.
    pub request: Request,
    /// The step of the request at which the crash happens.
    pub point: CrashPoint,
    /// The site whose controller crashes. The endpoint is at site 0; the leader depends on the seed.
    pub victim: usize,
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {:?}, the controller of site {} crashes", self.request, self.point, self.victim)
    }
}

/// Runs one request with one crash.
///
/// # Errors
/// The condition that did not hold.
pub async fn nothing_leaks(seed: u64, crash: Crash) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let mut endpoint = Endpoint::new(run.world.clone(), HOME, access::endpoint_mac(HOME));
    let outcome = request_with_crash(&mut run, &mut endpoint, crash).await.map_err(|what| format!("{crash}: {what}"));
    attach_log(seed, &run, outcome).await
}

/// An endpoint loses power. Its metalink ends with its lease, and the capacity is available again.
///
/// # Errors
/// The condition that did not hold.
pub async fn an_endpoint_dies(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let mut endpoint = Endpoint::new(run.world.clone(), HOME, access::endpoint_mac(HOME));
    let outcome = lose_endpoint(&mut run, &mut endpoint).await;
    attach_log(seed, &run, outcome).await
}

async fn lose_endpoint(run: &mut Run, endpoint: &mut Endpoint) -> Result<(), String> {
    prepare(run).await?;
    endpoint.start(access::metalink_request(Lease::Long));
    let held = wait_for_metalink(run, endpoint).await?;
    // Several renewals.
    wait(run, 3 * Duration::from_millis(access::LONG_LEASE_MS)).await?;
    check_only_metalink_is(run, &held).await?;

    endpoint.power_off();
    let lease_end = only_metalink(run)?.until;
    while run.world.unix_ms(Clock::Controller(HOME)) < lease_end {
        if only_metalink(run).is_err() {
            return Err("the metalink ended before its lease".into());
        }
        wait(run, POLL_INTERVAL).await?;
    }
    wait(run, DOWNTIME).await?;
    check_no_metalink(run).await
}

/// The quorum is lost for several leases, and the endpoint's controller restarts. The endpoint keeps its metalink, and
/// soon has another one when the cluster has ended the lease.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_metalink_outlasts_the_quorum(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let mut endpoint = Endpoint::new(run.world.clone(), HOME, access::endpoint_mac(HOME));
    let outcome = outlast_quorum(&mut run, &mut endpoint).await;
    attach_log(seed, &run, outcome).await
}

async fn outlast_quorum(run: &mut Run, endpoint: &mut Endpoint) -> Result<(), String> {
    prepare(run).await?;
    endpoint.start(access::metalink_request(Lease::Long));
    let first = wait_for_metalink(run, endpoint).await?;
    wait(run, DOWNTIME).await?;

    run.perform(Fault::CutRaft(HOME)).await?;
    for _ in 0..2 {
        wait(run, Duration::from_millis(access::LONG_LEASE_MS * 3 / 2)).await?;
        run.perform(Fault::CrashController(HOME)).await?;
        run.perform(Fault::StartController(HOME)).await?;
    }
    wait(run, TIMEOUT).await?;

    let is_programmed = run.world.switch(HOME).count_metalinks(ACCESS_PORT, access::endpoint_mac(HOME)) == Some(1);
    if !is_programmed || endpoint.view().metalink.is_none_or(|held| held.mli != first.mli) {
        return Err(format!("it had {first:?} and has {:?}", endpoint.view().metalink));
    }

    run.perform(Fault::RestoreRaft(HOME)).await?;
    until(run, "the lease has ended", |_| endpoint.view().metalink.is_none_or(|held| held.mli != first.mli)).await?;
    wait(run, Duration::from_secs(2)).await?;
    check_only_metalink_is(run, &endpoint.view().metalink.ok_or("the endpoint pauses before it connects again")?).await
}

/// All metalinks.
fn metalinks(model: &Model) -> Vec<Metalink> {
    model.metalinks_from(Bound::Unbounded).cloned().collect()
}

/// The bit/s that the link has given to metalinks with long leases, which is the kind that the endpoint requests here.
fn leased_rate(model: &Model) -> u64 {
    model.link_use(&access::link_key(HOME)).long
}

async fn request_with_crash(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    prepare(run).await?;
    match crash.request {
        Request::Connect => connect(run, endpoint, crash).await?,
        Request::ConnectByOperator => {
            let metanet = Metanet { admission: Admission::ByOperator, ..access::metanet() };
            command(run, 1, |at| Command::PutMetanet { at, metanet }).await?;
            run.nodes.iter().for_each(Node::connect_metanet_owner);
            connect(run, endpoint, crash).await?;
        }
        Request::Renew => renew(run, endpoint, crash).await?,
        Request::Release => release(run, endpoint, crash).await?,
        Request::Adjust => adjust(run, endpoint, crash).await?,
        Request::Revoke => revoke(run, endpoint, crash).await?,
    }

    // In any case, nothing remains after the endpoint has left.
    endpoint.leave();
    until(run, "the endpoint has left", |_| endpoint.view().stopped).await?;
    check_no_metalink(run).await
}

/// Gives the endpoint its metalink without a crash, and lets the cluster settle.
async fn connect_undisturbed(run: &mut Run, endpoint: &mut Endpoint) -> Result<ActiveMetalink, String> {
    endpoint.start(access::metalink_request(Lease::Long));
    let held = wait_for_metalink(run, endpoint).await?;
    run.settle().await?;
    Ok(held)
}

async fn release(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    connect_undisturbed(run, endpoint).await?;
    let crashed = plan_crash(run, crash, |model| metalinks(model).is_empty());
    endpoint.leave();
    crash_and_restart(run, crash, crashed).await?;
    Ok(())
}

async fn connect(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    let crashed = plan_crash(run, crash, |model| !metalinks(model).is_empty());
    endpoint.start(access::metalink_request(Lease::Long));
    let first = crash_and_restart(run, crash, crashed).await?;
    let held = wait_for_metalink(run, endpoint).await?;
    if first.as_ref().is_some_and(|first| first.mli.0 != held.mli) {
        return Err(format!("{first:?} was claimed, and the endpoint has {held:?}"));
    }
    check_only_metalink_is(run, &held).await?;

    match endpoint.view().events.iter().find(|event| is_final_failure(event)) {
        Some(event) => Err(format!("unexpected event {event:?}")),
        None => Ok(()),
    }
}

/// Whether an event shows a second decision on the request. Temporary refusals are no decisions.
fn is_final_failure(event: &Event) -> bool {
    match event {
        Event::Refused { code, .. } => !matches!(code, RefusalCode::ClusterUnavailable | RefusalCode::Busy),
        Event::Gone { .. } => true,
        _ => false,
    }
}

async fn renew(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    let held = connect_undisturbed(run, endpoint).await?;
    let until = only_metalink(run)?.until;
    let crashed = plan_crash(run, crash, move |model| metalinks(model).iter().any(|m| m.until > until));
    crash_and_restart(run, crash, crashed).await?;

    wait(run, TIMEOUT).await?;
    let now = endpoint.view().metalink;
    let renewed = now.filter(|now| now.mli == held.mli && now.until > held.until);
    check_only_metalink_is(run, &renewed.ok_or(format!("it had {held:?} and has {now:?}"))?).await
}

async fn adjust(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    let held = connect_undisturbed(run, endpoint).await?;
    let metalink = only_metalink(run)?.id();
    let rate = access::RATE / 3;
    let crashed = plan_crash(run, crash, move |model| metalinks(model).iter().any(|m| m.rate == rate));
    let asked = operator(run, move |at| Command::AdjustMetalink { at, metalink, rate });
    crash_and_restart(run, crash, crashed).await?;
    asked.await.map_err(|e| e.to_string())??;

    until(run, "the endpoint has its new rate", |_| {
        endpoint.view().metalink.is_some_and(|now| (now.mli, now.rate) == (held.mli, rate))
    })
    .await?;
    check_only_metalink_is(run, &ActiveMetalink { rate, ..held }).await
}

async fn revoke(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    let held = connect_undisturbed(run, endpoint).await?;
    let metalink = only_metalink(run)?.id();
    let gone = move |model: &Model| model.metalink(metalink).is_none();
    let crashed = plan_crash(run, crash, gone);
    let asked = operator(run, move |at| Command::ReleaseMetalink { at, metalink });
    crash_and_restart(run, crash, crashed).await?;
    asked.await.map_err(|e| e.to_string())??;

    let another = |view: EndpointView| view.metalink.filter(|now| now.mli != held.mli);
    until(run, "the endpoint has another metalink", |_| another(endpoint.view()).is_some()).await?;
    check_only_metalink_is(run, &another(endpoint.view()).ok_or("it lost the other one")?).await
}

/// An operator sends a command to one controller after the other, first to the endpoint's own, until one answers.
fn operator(run: &Run, command: impl Fn(u64) -> Command + Send + 'static) -> JoinHandle<Result<(), String>> {
    let stores: Vec<_> = run.nodes.iter().filter_map(|node| node.store().cloned()).collect();
    let world = run.world.clone();
    tokio::spawn(async move {
        for store in stores.iter().cycle().take(OPERATOR_TRIES) {
            let at = world.unix_ms(Clock::Controller(HOME));
            match store.propose_as::<Reply>(command(at), POLL_INTERVAL * 10).await {
                Ok((_, Reply::Refused(why))) => return Err(format!("an operator is refused: {why}")),
                Ok(_) => return Ok(()),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        Err("no controller answers an operator".into())
    })
}

/// Checks that no controller and no switch has a metalink.
async fn check_no_metalink(run: &mut Run) -> Result<(), String> {
    run.settle().await?;
    for node in &run.nodes {
        let store = node.store().ok_or("a node is off")?;
        let (left, leased) = store.read(|state| (metalinks(state), leased_rate(state)));
        if !left.is_empty() || leased != 0 {
            return Err(format!("node {} has {left:?} and {leased} bit/s promised when all have left", store.id()));
        }
    }
    match run.world.switch(HOME).count_metalinks(ACCESS_PORT, access::endpoint_mac(HOME)) {
        Some(0) => Ok(()),
        other => Err(format!("the switch has metalinks of it: {other:?}")),
    }
}

/// Creates a metanet that admits endpoints without asking its owner, and an access link with capacity for one metalink.
async fn prepare(run: &Run) -> Result<(), String> {
    create_link_and_metanet(run, access::link(HOME, access::SHORT_LEASE_MS), access::metanet()).await
}

/// Plans the crash. `has_effect` tells whether a state has the effect of the request. The result resolves at the crash.
fn plan_crash(run: &Run, crash: Crash, has_effect: impl Fn(&Model) -> bool + Send + 'static) -> oneshot::Receiver<()> {
    let Crash { request, point, victim } = crash;
    let by_operator = request.is_operators();
    let planned = PlannedCrash { point, home: HOME, victim, by_operator, has_effect: Box::new(has_effect) };
    run.world.crash_points.schedule(planned)
}

/// Waits until a controller reaches the crash point, then cuts its power for a while. Returns the metalink that the
/// other controllers had at that time.
async fn crash_and_restart(
    run: &mut Run,
    crash: Crash,
    mut crashed: oneshot::Receiver<()>,
) -> Result<Option<Metalink>, String> {
    let deadline = run.world.now() + TIMEOUT;
    // Without a poll interval, because the power must be cut at the very moment of the crash.
    let waited = tokio::time::timeout_at(run.world.at(deadline), &mut crashed).await;
    if !matches!(waited, Ok(Ok(()))) {
        return Err("this point is never reached".into());
    }
    run.perform(Fault::CrashController(crash.victim)).await?;
    run.world.crash_points.finish_crash(crash.victim);

    let mut first = None;
    for _ in 0..DOWNTIME.as_millis() / POLL_INTERVAL.as_millis() {
        wait(run, POLL_INTERVAL).await?;
        first = first.or_else(|| only_metalink(run).ok());
    }

    run.perform(Fault::StartController(crash.victim)).await?;
    if crash.request == Request::ConnectByOperator {
        run.nodes[crash.victim].connect_metanet_owner();
    }
    Ok(first)
}

/// The only metalink, from any controller's replica.
fn only_metalink(run: &Run) -> Result<Metalink, String> {
    let mut known = run.nodes.iter().filter_map(|node| node.store()?.read(|state| metalinks(state).into_iter().next()));
    known.next().ok_or("no controller has a metalink".into())
}

/// Waits until a condition holds, at most for [`TIMEOUT`].
async fn until(run: &mut Run, what: &str, mut holds: impl FnMut(&Run) -> bool) -> Result<(), String> {
    let deadline = run.world.now() + TIMEOUT;
    while !holds(run) {
        if run.world.now() > deadline {
            return Err(format!("{what}: not within {TIMEOUT:?}"));
        }
        wait(run, POLL_INTERVAL).await?;
    }
    Ok(())
}

async fn wait_for_metalink(run: &mut Run, endpoint: &Endpoint) -> Result<ActiveMetalink, String> {
    until(run, "the endpoint has a metalink", |_| endpoint.view().metalink.is_some()).await?;
    endpoint.view().metalink.ok_or("it lost its metalink".into())
}

/// Checks that the cluster, all controllers and the switch have the endpoint's metalink and no other.
async fn check_only_metalink_is(run: &mut Run, held: &ActiveMetalink) -> Result<(), String> {
    // The endpoint may have got its answer before the crashed controller was back.
    run.settle().await?;
    for node in &run.nodes {
        let store = node.store().ok_or("a node is off")?;
        let (all, leased) = store.read(|state| (metalinks(state), leased_rate(state)));
        let same =
            |m: &Metalink| m.mli.0 == held.mli && m.rate == held.rate && m.endpoint.mac == access::endpoint_mac(HOME);
        if all.len() != 1 || !all.iter().all(same) || leased != held.rate {
            return Err(format!("node {} has {all:?} and {leased} bit/s promised; the endpoint {held:?}", store.id()));
        }
    }
    match run.world.switch(HOME).count_metalinks(ACCESS_PORT, access::endpoint_mac(HOME)) {
        Some(1) => Ok(()),
        other => Err(format!("the switch has {other:?} metalinks of the endpoint")),
    }
}
