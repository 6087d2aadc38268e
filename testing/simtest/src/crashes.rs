//! A controller crashes at each step of a request by an endpoint or an operator. Nothing leaks, the capacity is
//! accounted for, and a retry succeeds.

use std::fmt;
use std::ops::Bound;
use std::time::Duration;

use dmux_controller::internal::model::{Admission, Command, Metalink, Metanet, Model, Reply};
use dmux_host::endpoint::{ActiveMetalink, Event};
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::Lease;
use tokio::task::JoinHandle;

use crate::access;
use crate::crash_points::{FaultPoint, PlannedCrash};
use crate::endpoint::{Endpoint, EndpointView};
use crate::faults::Fault;
use crate::node::Node;
use crate::run::{Failure, Run};
use crate::scenarios::{command, settled_cluster, wait, with_log};
use crate::topology::{ACCESS_PORT, Site};
use crate::world::Clock;

const HOME: Site = 0;
/// Downtime of a crashed controller.
const DOWNTIME: Duration = Duration::from_secs(3);
/// Timeout for the result of the request, and for reaching a crash point.
const PATIENCE: Duration = Duration::from_secs(40);
const LOOK: Duration = Duration::from_millis(100);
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
    pub fn passes(self, point: FaultPoint) -> bool {
        match point {
            // Operators' requests arrive without a frame.
            FaultPoint::Heard => !self.is_operators(),
            // A renewal changes nothing in the switch.
            FaultPoint::Writing | FaultPoint::Written => self != Self::Renew,
            _ => true,
        }
    }

    fn is_operators(self) -> bool {
        matches!(self, Self::Adjust | Self::Revoke)
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Crash {
    /// During this request, ...
    pub request: Request,
    /// ... at this step, ...
    pub point: FaultPoint,
    /// ... the controller of this site crashes. The endpoint is at site 0; the leader depends on the seed.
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
    let mut endpoint = Endpoint::new(run.world.clone(), HOME, access::mac(HOME));
    let outcome = crashed(&mut run, &mut endpoint, crash).await.map_err(|what| format!("{crash}: {what}"));
    with_log(seed, &run, outcome).await
}

/// An endpoint loses power. Its metalink ends with its lease, and the capacity is available again.
///
/// # Errors
/// The condition that did not hold.
pub async fn an_endpoint_dies(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let mut endpoint = Endpoint::new(run.world.clone(), HOME, access::mac(HOME));
    let outcome = died(&mut run, &mut endpoint).await;
    with_log(seed, &run, outcome).await
}

async fn died(run: &mut Run, endpoint: &mut Endpoint) -> Result<(), String> {
    prepare(run).await?;
    endpoint.start(access::wanted(Lease::Long));
    let held = connected(run, endpoint).await?;
    // Several renewals.
    wait(run, 3 * Duration::from_millis(access::LONG_LEASE_MS)).await?;
    has_exactly(run, &held).await?;
    endpoint.pull();
    let until = metalink(run)?.until;
    let clock = |run: &Run| u64::try_from(run.world.wall(Clock::Site(HOME)).as_millis()).unwrap_or(u64::MAX);
    while clock(run) < until {
        if metalink(run).is_err() {
            return Err("the metalink ended before its lease".into());
        }
        wait(run, LOOK).await?;
    }
    wait(run, DOWNTIME).await?;
    has_nothing(run).await
}

/// The quorum is lost for several leases, and the endpoint's controller restarts. The endpoint keeps its metalink, and
/// soon has another one when the cluster has ended the lease.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_metalink_outlasts_the_quorum(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let mut endpoint = Endpoint::new(run.world.clone(), HOME, access::mac(HOME));
    let outcome = outlasted(&mut run, &mut endpoint).await;
    with_log(seed, &run, outcome).await
}

async fn outlasted(run: &mut Run, endpoint: &mut Endpoint) -> Result<(), String> {
    prepare(run).await?;
    endpoint.start(access::wanted(Lease::Long));
    let first = connected(run, endpoint).await?;
    wait(run, DOWNTIME).await?;
    run.perform(Fault::Sever(HOME, true)).await?;
    for _ in 0..2 {
        wait(run, Duration::from_millis(access::LONG_LEASE_MS * 3 / 2)).await?;
        run.perform(Fault::Crash(HOME)).await?;
        run.perform(Fault::Boot(HOME)).await?;
    }
    wait(run, PATIENCE).await?;
    let is_programmed = run.world.switch(HOME).metalinks_of(ACCESS_PORT, access::mac(HOME)) == Some(1);
    if !is_programmed || endpoint.belief().held.is_none_or(|held| held.mli != first.mli) {
        return Err(format!("it had {first:?} and has {:?}", endpoint.belief().held));
    }
    run.perform(Fault::Sever(HOME, false)).await?;
    until(run, "the lease has ended", |_| endpoint.belief().held.is_none_or(|held| held.mli != first.mli)).await?;
    wait(run, Duration::from_secs(2)).await?;
    has_exactly(run, &endpoint.belief().held.ok_or("the endpoint pauses before it connects again")?).await
}

/// All metalinks.
fn metalinks(model: &Model) -> Vec<Metalink> {
    model.metalinks_from(Bound::Unbounded).cloned().collect()
}

async fn crashed(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    prepare(run).await?;
    match crash.request {
        Request::Connect => connect(run, endpoint, crash).await?,
        Request::ConnectByOperator => {
            let metanet = Metanet { admission: Admission::ByOperator, ..access::metanet() };
            command(run, 1, |at| Command::PutMetanet { at, metanet }).await?;
            run.nodes.iter().for_each(Node::connect_metanet_owner);
            connect(run, endpoint, crash).await?;
        }
        Request::Renew | Request::Release | Request::Adjust | Request::Revoke => {
            endpoint.start(access::wanted(Lease::Long));
            let held = connected(run, endpoint).await?;
            run.settle().await?;
            match crash.request {
                Request::Renew => renew(run, endpoint, crash, held).await?,
                Request::Adjust => adjust(run, endpoint, crash, held).await?,
                Request::Revoke => revoke(run, endpoint, crash, held).await?,
                _ => {
                    let fired = run.world.traps.set(trap(crash, |model| metalinks(model).is_empty()));
                    endpoint.leave();
                    await_crash(run, crash, fired).await?;
                }
            }
        }
    }
    // In any case, nothing remains after the endpoint has left.
    endpoint.leave();
    until(run, "the endpoint has left", |_| endpoint.belief().stopped).await?;
    has_nothing(run).await
}

async fn connect(run: &mut Run, endpoint: &mut Endpoint, crash: Crash) -> Result<(), String> {
    let fired = run.world.traps.set(trap(crash, |model| !metalinks(model).is_empty()));
    endpoint.start(access::wanted(Lease::Long));
    let first = await_crash(run, crash, fired).await?;
    let held = connected(run, endpoint).await?;
    if first.as_ref().is_some_and(|first| first.mli.0 != held.mli) {
        return Err(format!("{first:?} was claimed, and the endpoint has {held:?}"));
    }
    has_exactly(run, &held).await?;
    // Temporary refusals are allowed; there must be only one decision.
    let passing = |code: &RefusalCode| matches!(code, RefusalCode::ClusterUnavailable | RefusalCode::Busy);
    let wrong = |event: &Event| match event {
        Event::Refused { code, .. } => !passing(code),
        Event::Gone { .. } => true,
        _ => false,
    };
    match endpoint.belief().events.iter().find(|event| wrong(event)) {
        Some(event) => Err(format!("unexpected event {event:?}")),
        None => Ok(()),
    }
}

async fn renew(run: &mut Run, endpoint: &Endpoint, crash: Crash, held: ActiveMetalink) -> Result<(), String> {
    let until = metalink(run)?.until;
    let fired = run.world.traps.set(trap(crash, move |model| metalinks(model).iter().any(|m| m.until > until)));
    await_crash(run, crash, fired).await?;
    wait(run, PATIENCE).await?;
    let now = endpoint.belief().held;
    let renewed = now.filter(|now| now.mli == held.mli && now.until > held.until);
    has_exactly(run, &renewed.ok_or(format!("it had {held:?} and has {now:?}"))?).await
}

async fn adjust(run: &mut Run, endpoint: &Endpoint, crash: Crash, held: ActiveMetalink) -> Result<(), String> {
    let (metalink, rate) = (metalink(run)?.id(), access::RATE / 3);
    let fired = run.world.traps.set(trap(crash, move |model| metalinks(model).iter().any(|m| m.rate == rate)));
    let asked = operator(run, move |at| Command::AdjustMetalink { at, metalink, rate });
    await_crash(run, crash, fired).await?;
    asked.await.map_err(|e| e.to_string())??;
    until(run, "the endpoint has its new rate", |_| {
        endpoint.belief().held.is_some_and(|now| (now.mli, now.rate) == (held.mli, rate))
    })
    .await?;
    has_exactly(run, &ActiveMetalink { rate, ..held }).await
}

async fn revoke(run: &mut Run, endpoint: &Endpoint, crash: Crash, held: ActiveMetalink) -> Result<(), String> {
    let metalink = metalink(run)?.id();
    let gone = move |model: &Model| model.metalink(metalink).is_none();
    let fired = run.world.traps.set(trap(crash, gone));
    let asked = operator(run, move |at| Command::ReleaseMetalink { at, metalink });
    await_crash(run, crash, fired).await?;
    asked.await.map_err(|e| e.to_string())??;
    let another = |belief: EndpointView| belief.held.filter(|now| now.mli != held.mli);
    until(run, "the endpoint has another metalink", |_| another(endpoint.belief()).is_some()).await?;
    has_exactly(run, &another(endpoint.belief()).ok_or("it lost the other one")?).await
}

/// An operator sends a command to one controller after the other, first to the endpoint's own, until one answers.
fn operator(run: &Run, command: impl Fn(u64) -> Command + Send + 'static) -> JoinHandle<Result<(), String>> {
    let stores: Vec<_> = run.nodes.iter().filter_map(|node| node.store().cloned()).collect();
    let world = run.world.clone();
    tokio::spawn(async move {
        for store in stores.iter().cycle().take(OPERATOR_TRIES) {
            let at = u64::try_from(world.wall(Clock::Site(HOME)).as_millis()).unwrap_or(u64::MAX);
            match store.propose_as::<Reply>(command(at), LOOK * 10).await {
                Ok((_, Reply::Refused(why))) => return Err(format!("an operator is refused: {why}")),
                Ok(_) => return Ok(()),
                Err(_) => tokio::time::sleep(LOOK).await,
            }
        }
        Err("no controller answers an operator".into())
    })
}

/// Checks that no controller and no switch has a metalink.
async fn has_nothing(run: &mut Run) -> Result<(), String> {
    run.settle().await?;
    for node in &run.nodes {
        let store = node.store().ok_or("a node is off")?;
        let (left, promised) = store.read(|r| (metalinks(r), r.link_use(&access::key(HOME)).long));
        if !left.is_empty() || promised != 0 {
            return Err(format!("node {} has {left:?} and {promised} bit/s promised when all have left", store.id()));
        }
    }
    if run.world.switch(HOME).metalinks_of(ACCESS_PORT, access::mac(HOME)) != Some(0) {
        return Err(format!(
            "the switch has metalinks of it: {:?}",
            run.world.switch(HOME).metalinks_of(ACCESS_PORT, access::mac(HOME))
        ));
    }
    Ok(())
}

/// Creates a metanet that admits endpoints without asking its owner, and an access link with capacity for one metalink.
async fn prepare(run: &Run) -> Result<(), String> {
    let (link, metanet) = (access::link(HOME, access::SHORT_LEASE_MS), access::metanet());
    for reply in [
        command(run, 0, |at| Command::PutAccessLink { at, link }).await?,
        command(run, 1, |at| Command::PutMetanet { at, metanet }).await?,
    ] {
        if reply != Reply::Done {
            return Err(format!("preparing answers {reply:?}"));
        }
    }
    Ok(())
}

fn trap(crash: Crash, applied: impl Fn(&Model) -> bool + Send + 'static) -> PlannedCrash {
    let Crash { request, point, victim } = crash;
    PlannedCrash { point, home: HOME, victim, by_operator: request.is_operators(), applied: Box::new(applied) }
}

/// Waits until a controller reaches the crash point, then cuts its power for a while. Returns the metalink that the
/// other controllers had at that time.
async fn await_crash(
    run: &mut Run,
    crash: Crash,
    mut fired: tokio::sync::oneshot::Receiver<()>,
) -> Result<Option<Metalink>, String> {
    let patience = run.world.now() + PATIENCE;
    // Without a poll interval, because the power must be cut at the very moment of the crash.
    let waited = tokio::time::timeout_at(run.world.at(patience), &mut fired).await;
    if !matches!(waited, Ok(Ok(()))) {
        return Err("this point is never reached".into());
    }
    run.perform(Fault::Crash(crash.victim)).await?;
    run.world.traps.finish_crash(crash.victim);
    let mut first = None;
    for _ in 0..DOWNTIME.as_millis() / LOOK.as_millis() {
        wait(run, LOOK).await?;
        first = first.or_else(|| metalink(run).ok());
    }
    run.perform(Fault::Boot(crash.victim)).await?;
    if crash.request == Request::ConnectByOperator {
        run.nodes[crash.victim].connect_metanet_owner();
    }
    Ok(first)
}

/// The only metalink, from any controller's replica.
fn metalink(run: &Run) -> Result<Metalink, String> {
    let mut known = run.nodes.iter().filter_map(|node| node.store()?.read(|r| metalinks(r).into_iter().next()));
    known.next().ok_or("no controller has a metalink".into())
}

async fn until(run: &mut Run, what: &str, mut so: impl FnMut(&Run) -> bool) -> Result<(), String> {
    let patience = run.world.now() + PATIENCE;
    while !so(run) {
        if run.world.now() > patience {
            return Err(format!("{what}: not within {PATIENCE:?}"));
        }
        wait(run, LOOK).await?;
    }
    Ok(())
}

async fn connected(run: &mut Run, endpoint: &Endpoint) -> Result<ActiveMetalink, String> {
    until(run, "the endpoint has a metalink", |_| endpoint.belief().held.is_some()).await?;
    endpoint.belief().held.ok_or("it lost its metalink".into())
}

/// Checks that the cluster, all controllers and the switch have the endpoint's metalink and no other.
async fn has_exactly(run: &mut Run, held: &ActiveMetalink) -> Result<(), String> {
    // The endpoint may have got its answer before the crashed controller was back.
    run.settle().await?;
    for node in &run.nodes {
        let store = node.store().ok_or("a node is off")?;
        let (all, promised) = store.read(|r| (metalinks(r), r.link_use(&access::key(HOME)).long));
        let same = |m: &Metalink| m.mli.0 == held.mli && m.rate == held.rate && m.endpoint.mac == access::mac(HOME);
        if all.len() != 1 || !all.iter().all(same) || promised != held.rate {
            return Err(format!(
                "node {} has {all:?} and {promised} bit/s promised; the endpoint {held:?}",
                store.id()
            ));
        }
    }
    match run.world.switch(HOME).metalinks_of(ACCESS_PORT, access::mac(HOME)) {
        Some(1) => Ok(()),
        other => Err(format!("the switch has {other:?} metalinks of the endpoint")),
    }
}
