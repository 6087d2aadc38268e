//! 100,000 registrations: memory of a node, cost of one more registration, and time to compute the plan and to fill an
//! empty switch.
//!
//! The benchmark drives the controller's state machines as its runtime does, but without Raft: the model applies
//! commands, the planner follows it, and the reconciler writes the difference to a `dmux switch` process over
//! P4Runtime.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dmux_controller::config::ConfigBuilder;
use dmux_controller::internal::plan::{Action, Event, Planner, ReadBack, Reconciler, ReconcilerOptions, SiteConfig};
use dmux_controller::model::{Command, Config, Gateway, Model, Policy, ProtocolConfig, Registration, RegistrationKey};
use dmux_controller::runtime::internal::{read_back, write};
use dmux_controller::selection::{LocalState, Selection};
use dmux_wire::{GatewayId, MacAddr, ProtocolId, ProviderId};

use crate::gateway::Pipeline;
use crate::scale::resident;
use crate::switches::{Kind, Switch};
use crate::table::{Better, Cell, Row, Section};
use crate::{Options, flood, keepalives};

/// Number of registrations; half of them are at this gateway and half at another.
pub const MANY_REGISTRATIONS: u32 = 100_000;
/// Number of registrations for comparison.
const FEW_REGISTRATIONS: u32 = 1_000;
/// Number of measured additional registrations.
const ADDITIONAL_REGISTRATIONS: u32 = 1_000;
const OWN: GatewayId = GatewayId(1);

pub fn site() -> Result<SiteConfig> {
    let mac = |n| MacAddr([2, 0, 0, 0, n, 1]);
    Ok(ConfigBuilder::default().neighbour(1, mac(1), "upstream", mac(0xff), &["0.0.0.0/0"]).site()?)
}

/// Distribution of the registrations over protocols.
#[derive(Clone, Copy)]
pub struct ProtocolDistribution {
    name: &'static str,
    protocols: u16,
    policy: Policy,
    /// One router in a hundred drains.
    drains: bool,
}

pub const PLAIN: ProtocolDistribution =
    ProtocolDistribution { name: "one protocol", protocols: 1, policy: Policy::Closest, drains: false };
const SPREADS: [ProtocolDistribution; 2] =
    [PLAIN, ProtocolDistribution { name: "200 protocols", protocols: 200, ..PLAIN }];
/// Further distributions, for which only an additional registration is measured, because the other costs do not depend
/// on them.
const CHANGES: [ProtocolDistribution; 2] = [
    ProtocolDistribution { name: "some routers draining", drains: true, ..PLAIN },
    ProtocolDistribution { name: "closest-router", policy: Policy::ClosestRouter, ..PLAIN },
];

/// Measures the section.
pub fn measure(options: &Options, pipeline: &Pipeline, dir: &Path) -> Result<Section> {
    let mut section = Section::new("100 000 registrations", "");
    let repetitions = if options.quick { 1 } else { 3 };
    let alone = |what: String, unit: &str, samples| Row::alone(what, unit, Better::Lower, Cell::samples(samples));
    for (n, spread) in SPREADS.into_iter().enumerate() {
        let mut child = std::process::Command::new(std::env::current_exe()?);
        let bytes: f64 =
            dmux_lab::run(child.args(["internal", "registration-memory", &n.to_string()]))?.trim().parse()?;
        section.rows.push(alone(format!("memory of a controller, {}", spread.name), "MB", vec![bytes / 1e6]));

        one_more_rows(spread, repetitions, &mut section)?;

        let model = model(spread, MANY_REGISTRATIONS)?;
        let mut samples = Vec::new();
        for _ in 0..repetitions {
            let began = Instant::now();
            let planner = Planner::new(site()?, &model, LocalState::new(OWN), &Selection::default());
            samples.push(began.elapsed().as_secs_f64());
            ensure!(planner.plan().table_entries().len() > 2 * MANY_REGISTRATIONS as usize, "the plan is too small");
        }
        section.rows.push(alone(format!("complete plan, {}", spread.name), "s", samples));
    }

    for spread in CHANGES {
        one_more_rows(spread, repetitions, &mut section)?;
    }

    section.rows.push(keepalives::measure(repetitions, dir)?);
    section.rows.extend(flood::measure(dir)?);

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    for spread in SPREADS {
        let planner =
            Planner::new(site()?, &model(spread, MANY_REGISTRATIONS)?, LocalState::new(OWN), &Selection::default());
        let entries = planner.plan().table_entries().len();
        let mut samples = Vec::new();
        for _ in 0..repetitions {
            samples.push(runtime.block_on(fill(pipeline, dir, &planner))?.as_secs_f64());
        }
        let what = format!("an empty switch filled and read back, {} ({entries} entries)", spread.name);
        section.rows.push(alone(what, "s", samples));
    }
    section.notes.push(format!(
        "{MANY_REGISTRATIONS} registrations of one provider, in one protocol or in 200, half at this gateway and half at another, so \
         that each destination has a set and a backup. One more: the model applies the command, the planner updates \
         the plan, the reconciler requests the write and receives its result; mean of {ADDITIONAL_REGISTRATIONS}. Memory is the growth of \
         the process's resident set: model, plan, and the reconciler's copy of the switch's entries. Raft's log and \
         the sessions of the gateway's own routers are not included. Filling counts from `Connected` to `Synced`: read \
         back empty, written in batches, read back in full, with controller and switch on the same processors. \
         Keepalives: the registrar verifies signed ones of 2,000 routers and acknowledges them, without switch and \
         Raft."
    ));
    section.notes.push(
        "Processed by the registrar: 500 keepalives a second of 2,000 routers, and ten registrations a second of \
         routers that restart, each with its certificate chain and the challenge. Either alone, or with 100,000 \
         invalid messages in ten seconds: forged, replayed, dated ahead or signed for another purpose in the names of \
         live routers; truncated, oversized, without cookie, and of unknown routers, each from a different source; and \
         from one proven source with a chain that does not certify it. Arrivals follow a simulated clock that advances \
         by the registrar's CPU time, so queueing is included. The switch, whose meter passes 5,000 control messages a \
         second, valid or not, is not part of it."
            .to_owned(),
    );
    Ok(section)
}

/// Entry point of a child process, which has no freed memory to reuse: prints the bytes of a node.
pub fn print_memory(distribution: usize) -> Result<()> {
    let spread = *SPREADS.get(distribution).context("no such distribution")?;
    let before = resident()?;
    let _node = Node::new(spread, MANY_REGISTRATIONS)?;
    println!("{}", resident()?.saturating_sub(before));
    Ok(())
}

fn one_more_rows(spread: ProtocolDistribution, repetitions: u32, section: &mut Section) -> Result<()> {
    for count in [FEW_REGISTRATIONS, MANY_REGISTRATIONS] {
        let mut samples = Vec::new();
        for _ in 0..repetitions {
            samples.push(one_more(spread, count)?.as_secs_f64() * 1e6);
        }
        let what = format!("one registration more than {count}, {}", spread.name);
        section.rows.push(Row::alone(what, "µs", Better::Lower, Cell::samples(samples)));
    }
    Ok(())
}

/// The `n`th router. Consecutive numbers alternate between the two gateways and cycle through the protocols.
pub fn registration(spread: ProtocolDistribution, n: u32) -> Registration {
    let address = Ipv4Addr::from(0x0a00_0000 + n);
    let protocol = ProtocolId(1 + (n / 2 % u32::from(spread.protocols)) as u16);
    Registration {
        key: RegistrationKey { protocol, router: SocketAddrV4::new(address, 4000) },
        provider: ProviderId(7),
        weight: 1,
        gateway: GatewayId(1 + (n % 2) as u16),
        public_key: [0; 32],
        sequence: 1,
        name: format!("router-{n}.example"),
        registered_at: 0,
        not_after: 0,
        chain: Vec::new(),
        draining: (spread.drains && n % 100 < 2).then_some(1),
    }
}

pub fn apply(model: &mut Model, command: &Command) -> Result<()> {
    match model.apply_command(model.applied() + 1, command).refusal() {
        Some(refusal) => bail!("{refusal}"),
        None => Ok(()),
    }
}

fn register(model: &mut Model, spread: ProtocolDistribution, n: u32) -> Result<()> {
    let registration = registration(spread, n);
    let (key, gateway) = (registration.key, registration.gateway);
    apply(model, &Command::Register { at: 0, registration })?;
    if spread.policy == Policy::ClosestRouter {
        // For half of them, the distance is within the hysteresis of the closest one.
        let samples = vec![(key, 5_000 + n % 1_000 * 2)];
        apply(model, &Command::RecordRouterRtts { at: 0, gateway, samples })?;
    }
    Ok(())
}

pub fn model(spread: ProtocolDistribution, count: u32) -> Result<Model> {
    let mut model = Model::new();
    for id in 1..=2 {
        let gateway = Gateway {
            id: GatewayId(id),
            name: format!("site-{id}"),
            unicast: Ipv4Addr::new(192, 0, 2, id as u8),
            api: String::new(),
            node: id.into(),
        };
        apply(&mut model, &Command::PutGateway { at: 0, gateway })?;
    }
    let protocols = [(ProtocolId(1), ProtocolConfig { policy: spread.policy, ..ProtocolConfig::default() })];
    if spread.policy != Policy::default() {
        let config = model.config().clone();
        let config = Config { version: config.version + 1, protocols: protocols.into(), ..config };
        apply(&mut model, &Command::PutConfig { at: 0, config })?;
    }
    for n in 0..count {
        register(&mut model, spread, n)?;
    }
    Ok(model)
}

/// A controller with a fully programmed switch.
struct Node {
    model: Model,
    planner: Planner,
    reconciler: Reconciler,
}

impl Node {
    fn new(spread: ProtocolDistribution, count: u32) -> Result<Self> {
        let model = model(spread, count)?;
        let planner = Planner::new(site()?, &model, LocalState::new(OWN), &Selection::default());
        let mut node = Self { model, planner, reconciler: Reconciler::new(ReconcilerOptions::default()) };
        node.reconciler.handle(Duration::ZERO, node.planner.plan(), Event::Connected);
        node.settle();
        Ok(node)
    }

    /// Simulates a switch that accepts every update. Returns the number of updates.
    fn settle(&mut self) -> usize {
        let plan = self.planner.plan();
        let mut written = 0;
        loop {
            let event = match self.reconciler.next_action(Duration::ZERO, plan) {
                Action::Wait { .. } => return written,
                Action::CheckPipeline => Event::Pipeline(Ok(true)),
                Action::SetPipeline => Event::PipelineSet(Ok(())),
                Action::ReadBack => Event::ReadBack(Ok(ReadBack {
                    entries: plan.table_entries().clone(),
                    meters: plan.meter_rates().clone(),
                    punt_rates: plan.punt_rates().clone(),
                    ..ReadBack::default()
                })),
                Action::Write(updates) => {
                    written += updates.len();
                    Event::Written(Ok(updates.iter().map(|_| Ok(())).collect()))
                }
            };
            self.reconciler.handle(Duration::ZERO, plan, event);
        }
    }
}

fn one_more(spread: ProtocolDistribution, count: u32) -> Result<Duration> {
    let mut node = Node::new(spread, count)?;
    let mut spent = Duration::ZERO;
    for n in count..count + ADDITIONAL_REGISTRATIONS {
        let began = Instant::now();
        register(&mut node.model, spread, n)?;
        let delta = node.planner.update(&node.model);
        node.reconciler.on_plan_change(&delta);
        let written = node.settle();
        spent += began.elapsed();
        ensure!(written >= 2, "a registration has two entries at least");
    }
    Ok(spent / ADDITIONAL_REGISTRATIONS)
}

/// Programs an empty switch.
async fn fill(pipeline: &Pipeline, dir: &Path, planner: &Planner) -> Result<Duration> {
    let mut switch = Switch::start(Kind::Dmux, &[], pipeline, dir).await?;
    let plan = planner.plan();
    let mut reconciler = Reconciler::new(ReconcilerOptions::default());
    let began = Instant::now();
    reconciler.handle(began.elapsed(), plan, Event::Connected);
    loop {
        let event = match reconciler.next_action(began.elapsed(), plan) {
            Action::CheckPipeline => Event::Pipeline(Ok(true)),
            Action::SetPipeline => bail!("the gateway program exists"),
            Action::ReadBack => Event::ReadBack(read_back(&switch.session).await.map_err(|e| e.to_string())),
            Action::Write(updates) => Event::Written(write(&switch.session, updates).await),
            Action::Wait { .. } => break,
        };
        reconciler.handle(began.elapsed(), plan, event);
    }
    let took = began.elapsed();
    switch.process.check()?;
    let status = reconciler.status();
    ensure!(
        status.resyncs == 1 && status.refused == 0,
        "the switch is not fully programmed: {} {}",
        status.state,
        status.detail
    );
    ensure!(status.entries == plan.table_entries().len(), "the switch holds {} entries", status.entries);
    Ok(took)
}
