//! Time until a controller that joins a cluster with 100,000 registrations has programmed its switch, and the effect on
//! the cluster.
//!
//! The cluster consists of five voters in this process, with the replicated state only. A `dmux controller` with a
//! `dmux switch` joins as a learner. Meanwhile a router registers every few milliseconds.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dmux_api::states::SwitchState;
use dmux_api::v1::GetRequest;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_controller::model::Command;
use dmux_controller::runtime::Replicated;
use dmux_host::loopback::free_address;
use dmux_lab::wait::until_async;
use dmux_lab::{Gateway, Process};
use dmux_raft_store::{Listen, Role, Start, Store, StoreConfig};
use dmux_wire::MacAddr;
use tokio::task::JoinSet;

use crate::Options;
use crate::process::testbed;
use crate::registrations::{MANY_REGISTRATIONS, PLAIN, model, registration};
use crate::table::{Better, Cell, Row, Section, percentile};

const VOTERS: u64 = 5;
const WITHIN: Duration = Duration::from_secs(60);
/// Interval of registrations.
const EVERY: Duration = Duration::from_millis(5);
/// Duration of the baseline measurement before the join.
const BEFORE: Duration = Duration::from_secs(5);
/// Data folder of the joining controller, in memory: otherwise it would share the voters' disk.
const MEMORY: &str = "/dev/shm";
/// Additional pause between two queries, which take processor time from the joining controller.
const PAUSE: Duration = Duration::from_millis(10);
/// Time until a virtual disk is idle after many writes.
const DISK_SETTLE_TIME: Duration = Duration::from_secs(3);

/// Measures the section.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let mut section = Section::new("a controller joins a cluster with 100 000 registrations", "");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (mut took, mut before, mut meanwhile) = (Vec::new(), Vec::new(), Vec::new());
    let repetitions = if options.quick { 1 } else { 3 };
    for repetition in 0..repetitions {
        let joined = runtime.block_on(join(&dir.join(format!("joining{repetition}"))))?;
        took.push(joined.took.as_secs_f64());
        before.extend(joined.before);
        meanwhile.extend(joined.meanwhile);
    }
    // Over all repetitions, because a single one has only ten registrations above its 99th percentile.
    let p99 =
        |times: &mut Vec<f64>| percentile(times, 99.0).context("no registration succeeded").map(|time| vec![time]);
    let (before, meanwhile) = (p99(&mut before)?, p99(&mut meanwhile)?);
    let alone = |what: &str, unit: &str, samples| Row::alone(what, unit, Better::Lower, Cell::samples(samples));
    section.rows = vec![
        alone("from its start until its switch holds the plan", "s", took),
        alone("a registration at the leader, p99, before the join", "ms", before),
        alone("a registration at the leader, p99, during the join", "ms", meanwhile),
    ];
    section.notes.push(format!(
        "{repetitions} joins, five voters in one process, one registration every {} ms. The joining controller and its \
         switch run at idle priority (`chrt --idle`) and write to memory, because in a real cluster they have a \
         machine and a disk of their own.",
        EVERY.as_millis()
    ));
    Ok(section)
}

struct Joined {
    took: Duration,
    /// Latencies of registrations before the join, ms.
    before: Vec<f64>,
    meanwhile: Vec<f64>,
}

async fn join(dir: &Path) -> Result<Joined> {
    std::fs::create_dir_all(dir)?;
    let stores = cluster(dir).await?;
    let leader = stores.iter().find(|store| store.status().role == Role::Leader).context("nobody leads")?.clone();
    // The voters' earlier writes would otherwise reach the disk during the measurement. A virtual disk may block all
    // its users for about 0.2 s, a second later.
    dmux_lab::run(&mut std::process::Command::new("sync"))?;
    tokio::time::sleep(DISK_SETTLE_TIME).await;
    let before = registrations(&leader, async { tokio::time::sleep(BEFORE).await }).await?.1;
    let disk = tempfile::tempdir_in(MEMORY).context("there is no folder in memory")?;
    let mut gateway = Gateway::new(6, "joining")?;
    let mac = |n| MacAddr([2, 0, 0, 0, n, 1]);
    gateway.configure(|config| config.neighbour(1, mac(1), "upstream", mac(0xff), &["0.0.0.0/0"]));
    gateway.set("data", disk.path().join("data").display().to_string());
    let testbed = testbed(dir)?;
    testbed.create_authority()?;
    let idle = testbed.under(&["chrt", "--idle", "0"]);
    let _switch = idle.start_switch("switch", &gateway.switch)?;
    let began = Instant::now();
    let mut controller = idle.start_controller(&gateway, &["--join", &leader.addr().to_string()])?;
    let (programmed, meanwhile) = registrations(&leader, programmed(gateway.api, &mut controller)).await?;
    programmed?;
    let took = began.elapsed();
    for store in stores {
        store.shutdown().await;
    }
    Ok(Joined { took, before, meanwhile })
}

/// Five voters with the registrations.
async fn cluster(dir: &Path) -> Result<Vec<Store<Replicated>>> {
    let config =
        |id: u64, name: &str, addr: SocketAddr, start| StoreConfig::new(id, dir.join(name), Listen::Addr(addr), start);
    let addr = free_address()?;
    let members = [(1, addr.to_string())].into();
    let full = Replicated(model(PLAIN, MANY_REGISTRATIONS)?);
    let first = Store::open(config(1, "made", addr, Start::Bootstrap { members }), full).await?;
    first.wait_ready(WITHIN).await?;
    let backup = first.backup(WITHIN).await?;
    first.shutdown().await;
    let addr = free_address()?;
    Store::<Replicated>::restore(&dir.join("1"), 1, &addr.to_string(), &backup)?;
    let mut stores = vec![Store::open(config(1, "1", addr, Start::Existing), Replicated::default()).await?];
    stores[0].wait_ready(WITHIN).await?;
    for id in 2..=VOTERS {
        let start = Start::Join { seeds: vec![addr.to_string()], replaces: None };
        let store = Store::open(config(id, &id.to_string(), free_address()?, start), Replicated::default()).await?;
        store.wait_for(WITHIN, |status| status.voters.contains_key(&id)).await.context("a voter does not join")?;
        stores.push(store);
    }
    Ok(stores)
}

/// Registers a router repeatedly until `end`. Returns the result of `end` and the latencies in ms.
async fn registrations<T>(leader: &Store<Replicated>, end: impl Future<Output = T>) -> Result<(T, Vec<f64>)> {
    tokio::pin!(end);
    let mut under_way: JoinSet<Result<f64>> = JoinSet::new();
    let mut times = Vec::new();
    let mut ticks = tokio::time::interval(EVERY);
    let mut sequence = leader.read(|r| r.applied()) + 10;
    let ended = loop {
        tokio::select! {
            ended = &mut end => break ended,
            Some(time) = under_way.join_next() => times.push(time??),
            _ = ticks.tick() => {
                sequence += 1;
                let (leader, mut registration) = (leader.clone(), registration(PLAIN, 7));
                registration.sequence = sequence;
                under_way.spawn(async move {
                    let began = Instant::now();
                    let (_, reply) = leader.propose(Command::Register { at: 0, registration }, WITHIN).await?;
                    // Registrations that overtake each other are not a failure.
                    drop(reply);
                    Ok(began.elapsed().as_secs_f64() * 1e3)
                });
            }
        }
    };
    while let Some(time) = under_way.join_next().await {
        times.push(time??);
    }
    Ok((ended, times))
}

/// Waits until the controller reports that its switch is fully programmed.
async fn programmed(api: SocketAddr, controller: &mut Process) -> Result<()> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{api}"))?.timeout(Duration::from_secs(2));
    let is_there = |switch: &dmux_api::v1::Switch| {
        switch.state() == SwitchState::Synced && switch.planned > u64::from(MANY_REGISTRATIONS)
    };
    let programmed = async || {
        tokio::time::sleep(PAUSE).await;
        controller.check()?;
        let request = GetRequest { local: true, ..Default::default() };
        let answer = DmuxClient::new(endpoint.connect().await?).get_switches(request).await?.into_inner();
        Ok(answer.switches.iter().any(is_there).then_some(()))
    };
    until_async(WITHIN, "its switch is fully programmed", programmed).await
}
