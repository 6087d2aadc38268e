//! Client connectivity after failures: of a whole site, of a gateway whose router stays up, of a router.
//!
//! Every component is a process and is killed with SIGKILL, while a client at another site sends a packet per
//! millisecond. Timers are the defaults. [`no_false_alarms`] is the opposite test: without a failure, but on a busy
//! machine, no controller may mark a gateway as unreachable.

mod internet;
mod stream;
mod world;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_api::v1::GetRequest;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_host::client::ClientLink;
use dmux_lab::namespace::{self, Privileges};
use dmux_lab::wait::until_async;
use dmux_wire::ProviderId;

use self::stream::{EVERY, Stream};
use self::world::{SITES, World, provider, router_ipv6};
use crate::Options;
use crate::table::{Better, Cell, Row, Section, percentile};

const REPETITIONS: usize = 5;
const QUICK_REPETITIONS: usize = 3;
/// Timeout of each wait.
const PATIENCE: Duration = Duration::from_secs(60);
/// A client is assigned to a router once that has answered all packets for this long.
const SETTLED: Duration = Duration::from_millis(1500);
/// Timeout of an answer: the longest round trip here, and a margin for the machine.
const ANSWERED_WITHIN: Duration = Duration::from_millis(300);

struct Stage {
    world: World,
    link: Arc<ClientLink>,
}

/// Measures the section.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let world = World::start(&options.pipeline, &dir.join("failover"))?;
    // The processes end with this thread, so the runtime must not move them to another one.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let repetitions = if options.quick { QUICK_REPETITIONS } else { REPETITIONS };
    runtime.block_on(async {
        let link = Arc::new(world.client()?);
        let mut stage = Stage { world, link };
        let (mut on_next, mut lost) = (Vec::new(), Vec::new());
        for n in 0..repetitions {
            let (time, packets) = stage.site_killed(n).await.with_context(|| format!("site killed, {n}"))?;
            on_next.push(time);
            lost.push(packets);
        }
        let (mut confirmed, mut lost_beside) = (Vec::new(), Vec::new());
        for n in 0..repetitions.div_ceil(2) {
            let (time, packets) = stage.gateway_killed(n).await.with_context(|| format!("gateway killed, {n}"))?;
            confirmed.push(time);
            lost_beside.push(packets);
        }
        let mut expired = Vec::new();
        for n in 0..repetitions.div_ceil(2) {
            expired.push(stage.router_killed(n).await.with_context(|| format!("router killed, {n}"))?);
        }
        Ok(section(&mut on_next, &mut lost, &mut confirmed, &mut lost_beside, &mut expired))
    })
}

fn section(
    on_next: &mut [f64],
    lost: &mut [f64],
    confirmed: &mut [f64],
    lost_beside: &mut [f64],
    expired: &mut [f64],
) -> Section {
    let mut section = Section::new("failover, three sites", "");
    let counts = [on_next.len(), confirmed.len(), expired.len()];
    for (what, unit, samples) in [
        ("site killed → client at another gateway is served by another router", "ms", on_next),
        ("… packets lost by that client, which sends one per millisecond", "packets", lost),
        ("gateway killed, its router alive → router accepted by another gateway", "ms", confirmed),
        ("… packets lost by a client that has no other router", "packets", lost_beside),
        ("router killed → its clients are served by another router", "ms", expired),
    ] {
        for p in [50.0, 100.0] {
            let value = percentile(samples, p).unwrap_or(f64::NAN);
            let cell = Cell::samples(vec![value]);
            section.rows.push(Row::alone(format!("{what}, p{p}"), unit, Better::Lower, cell));
        }
    }
    section.notes.push(format!(
        "{} sites, {} gateways and {} routers killed one after the other by SIGKILL, default timers (watch_ms 40, \
         watch_misses 4, keepalive_ms 1000, expire_after_ms 2900). Three sites of real processes, 5 and 15 ms from the \
         client one way, 12 ms between them. The client, the simulated delays and all processes share the processors.",
        counts[0], counts[1], counts[2]
    ));
    section.notes.push(format!(
        "Times count from the signal to the sending of the first packet that the other router answers, with a packet \
         every {} ms. Anycast routing follows a killed gateway at once: the time that BGP takes is not included. \
         The simulated hosts send no ICMP errors.",
        EVERY.as_millis()
    ));
    section
}

impl Stage {
    /// Waits until only the router of a site has answered the client for [`SETTLED`].
    async fn settled(&mut self, stream: &Stream, site: u8) -> Result<()> {
        let router = router_ipv6(site);
        let outcome = wait(&format!("the client uses the router of site {site} only"), async || {
            let from = Instant::now().checked_sub(SETTLED + ANSWERED_WITHIN)?;
            let recent = stream.since(from);
            let due = recent.iter().filter(|sent| sent.at.elapsed() > ANSWERED_WITHIN);
            let (mut count, mut wrong) = (0_usize, 0_usize);
            for sent in due {
                count += 1;
                wrong += usize::from(sent.by != Some(router));
            }
            // On a busy machine, some packets are late without a failure.
            (count > 200 && wrong == 0).then_some(())
        })
        .await;
        self.world.processes.check()?;
        outcome
    }

    /// Kills all of site 2 and restarts it. Returns the time until site 3's router served the client, ms, and the
    /// number of lost packets.
    async fn site_killed(&mut self, n: usize) -> Result<(f64, f64)> {
        let stream = Stream::start(self.link.clone(), ProviderId::ANY);
        self.settled(&stream, 2).await?;
        // Vary the failure's phase relative to probes and keepalives.
        tokio::time::sleep(Duration::from_millis((n as u64 * 377) % 1000)).await;
        let killed = Instant::now();
        self.world.processes.kill(&["switch2", "controller2", "r2"])?;
        let moved = wait("the client uses the next router", async || stream.first_by(killed, router_ipv6(3))).await?;
        tokio::time::sleep(ANSWERED_WITHIN).await;
        let lost = stream.since(killed).iter().take_while(|s| s.at < moved).filter(|s| s.by.is_none()).count();
        self.world.start_gateway(2)?;
        self.world.start_router(2)?;
        Ok((ms(moved - killed), lost as f64))
    }

    /// Kills switch and controller of site 2. Returns the time until the replicated state assigned its router to site
    /// 3, ms, and the number of lost packets.
    async fn gateway_killed(&mut self, n: usize) -> Result<(f64, f64)> {
        let stream = Stream::start(self.link.clone(), provider(2));
        self.settled(&stream, 2).await?;
        tokio::time::sleep(Duration::from_millis((n as u64 * 377) % 1000)).await;
        let killed = Instant::now();
        self.world.withdrawn.set(2, true);
        self.world.processes.kill(&["switch2", "controller2"])?;
        let api = format!("http://{}", self.world.api(1));
        let mut client = DmuxClient::connect(api).await?;
        let adopted = wait("another gateway owns the router", async || {
            let routers = client.get_routers(GetRequest::default()).await.ok()?.into_inner().routers;
            let own = routers.iter().find(|r| r.provider == provider(2).0)?;
            (own.gateway != 2).then(Instant::now)
        })
        .await?;
        tokio::time::sleep(ANSWERED_WITHIN).await;
        let until = Instant::now().checked_sub(ANSWERED_WITHIN).unwrap_or(adopted);
        let lost = stream.since(killed).iter().take_while(|s| s.at < until).filter(|s| s.by.is_none()).count();
        self.world.start_gateway(2)?;
        self.world.withdrawn.set(2, false);
        // After the restart, anycast takes the router's keepalives to site 2 again.
        let mut client = DmuxClient::connect(format!("http://{}", self.world.api(1))).await?;
        wait("the router is back at site 2", async || {
            let routers = client.get_routers(GetRequest::default()).await.ok()?.into_inner().routers;
            routers.iter().any(|r| r.provider == provider(2).0 && r.gateway == 2).then_some(())
        })
        .await?;
        Ok((ms(adopted - killed), lost as f64))
    }

    /// Kills the router of site 2 and restarts it. Returns the time until the next router served its client, ms.
    async fn router_killed(&mut self, n: usize) -> Result<f64> {
        let stream = Stream::start(self.link.clone(), ProviderId::ANY);
        self.settled(&stream, 2).await?;
        tokio::time::sleep(Duration::from_millis((n as u64 * 377) % 1000)).await;
        let killed = Instant::now();
        self.world.processes.kill(&["r2"])?;
        let moved = wait("the client uses the next router", async || stream.first_by(killed, router_ipv6(3))).await?;
        self.world.start_router(2)?;
        Ok(ms(moved - killed))
    }
}

/// Keeps the machine busy with `load` spinning threads while clients send. Fails if a controller marks a gateway or
/// router as unreachable, or if a client changes its router or member.
pub fn no_false_alarms(pipeline: &Path, minutes: u64, load: usize) -> Result<()> {
    let beside = std::env::current_exe()?.parent().context("cannot find this program's folder")?.to_owned();
    let dir = tempfile::Builder::new().prefix("quiet-").tempdir_in(beside)?;
    let world = World::start(pipeline, dir.path())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let stop = Arc::new(AtomicBool::new(false));
    let outcome = runtime.block_on(async {
        let link = Arc::new(world.client()?);
        let mut stage = Stage { world, link };
        let stream = Stream::start(stage.link.clone(), ProviderId::ANY);
        stage.settled(&stream, 2).await?;
        let before = accusations(&mut stage.world)?;
        let mut on_hosts = namespace::reexecute(Privileges::UserNamespace)?;
        on_hosts.args(["internal", "quiet", "--minutes", &minutes.to_string(), "--pipeline"]).arg(pipeline);
        let mut on_hosts = on_hosts.arg("--dir").arg(dir.path().join("hosts")).spawn()?;
        for _ in 0..load {
            let stop = stop.clone();
            std::thread::spawn(move || {
                let mut x = 1_u64;
                while !stop.load(Ordering::Relaxed) {
                    x = std::hint::black_box(x.wrapping_add(1));
                }
            });
        }
        let began = Instant::now();
        tokio::time::sleep(Duration::from_secs(60 * minutes)).await;
        let sent = stream.since(began);
        let moved = sent.iter().filter(|s| s.by.is_some_and(|by| by != router_ipv6(2))).count();
        let lost = sent.iter().filter(|s| s.by.is_none() && s.at.elapsed() > ANSWERED_WITHIN).count();
        let mut lines = accusations(&mut stage.world)?;
        lines.retain(|line| !before.contains(line));
        let accused = lines.len();
        println!(
            "{minutes} min with {load} busy threads: {} packets, {lost} without an answer, {moved} answered by another router, \
             {accused} times a gateway or router was marked as unreachable",
            sent.len()
        );
        let has_kept_hosts = on_hosts.wait()?.success();
        ensure!(accused == 0 && moved == 0, "a running gateway or router was marked as unreachable:\n{}", lines.join("\n"));
        ensure!(has_kept_hosts, "the run with routers and members on hosts has failed");
        Ok(())
    });
    stop.store(true, Ordering::Relaxed);
    outcome
}

/// The controllers' log lines about unreachable gateways and routers.
fn accusations(world: &mut World) -> Result<Vec<String>> {
    let is_accusation = |line: &&str| line.contains("answers=false") || line.contains("a router answers neither");
    let mut lines = Vec::new();
    for site in SITES {
        let log = world.processes.get(&format!("controller{site}"))?.log();
        lines.extend(log.lines().filter(is_accusation).map(|line| format!("site {site}: {line}")));
    }
    Ok(lines)
}

async fn wait<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    until_async(PATIENCE, what, async || Ok(ask().await)).await
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
