//! `dmux lab`: a whole dmux network on one machine, without root. Three gateways with a switch and a controller each,
//! routers and clients run as processes that are connected by UDP links. The other labs are chosen by
//! name, and each is a module. They build their networks with `dmux-lab`, as the system tests do.
//!
//! Each lab first builds its network and checks it. Its demonstration follows, unless the lab is held without `--demo`.
//!
//! This crate is a part of the `dmux` binary and not for direct use: any release may change it.

// These macros panic on a closed pipe; the functions of `dmux_cli::output` do not.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod anycast;
mod args;
mod client;
mod cloud;
mod control;
mod disaster;
mod explained;
mod federation;
mod flow;
mod hosts;
mod internet;
mod machines;
mod metalinks;
mod operator;
mod outside;
mod programs;
mod protocol;
mod report;
mod setup;
mod showcase;
mod sshd;
mod steps;
mod topology;
mod web_server;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
pub use args::LabArgs;
use args::{LabName, Plan, Switches};
use client::Client;
use control::HeldLab;
use dmux_lab::namespace::{self, Privileges};
use dmux_lab::{Gateway, SwitchKind};
use dmux_wire::ProtocolId;
use internet::Scenario;
use outside::{ControllerApi, Outside};
use programs::Program;
use report::Report;
use setup::Lab;
use tokio::task::JoinSet;
use topology::Topology;

use dmux_cli::look::dashboard::{self, DashboardArgs};
use dmux_cli::output::{error_text, print_line, print_warning};

/// Timeout of the whole lab.
const LIMIT: Duration = Duration::from_secs(300);
/// Additional time for each repetition of --repeat.
const REPETITION: Duration = Duration::from_secs(15);
/// The device through which clients and routers exchange packets with the kernel.
const TUN: &str = "/dev/net/tun";
/// Lines of each process's log that are printed after a failure.
const TAIL: usize = 12;

impl LabArgs {
    /// Runs `dmux lab`.
    pub fn run(self) -> dmux_cli::Running {
        Box::pin(run(self))
    }
}

/// Runs `dmux lab`. Fails if a step fails.
async fn run(args: LabArgs) -> anyhow::Result<()> {
    if let Some(command) = args.command {
        return control::run(command).await;
    }
    let plan = args.plan()?;
    if args.switch != Switches::Embedded {
        SwitchKind::CabledBmv2.check()?;
    }
    let own_program = args.pipeline.as_deref().map(programs::of_user).transpose()?;
    let has_namespace = enter_namespace(&args, plan)?;
    check_requirements(plan.lab)?;

    let temporary =
        tempfile::Builder::new().prefix("dmux-lab-").tempdir().context("no directory can be created for the lab")?;
    let dir = match &args.keep {
        Some(dir) => kept_directory(dir)?,
        None => temporary.path().to_owned(),
    };
    match plan.lab {
        LabName::Cloud => run_cloud(&args, plan, &dir).await,
        LabName::Metalinks => run_metalinks(&args, plan, &dir, has_namespace).await,
        _ => {
            let topology = topology_with_switches(&args, plan, &dir, own_program.as_deref())?;
            run_on_topology(&args, plan, Lab::prepare(topology, &dir, plan.demonstrates)?).await
        }
    }
}

/// Runs this command again in a network namespace, if the lab needs one. Returns whether this process is in one.
fn enter_namespace(args: &LabArgs, plan: Plan) -> anyhow::Result<bool> {
    let is_required = match plan.lab {
        LabName::Tour | LabName::Peering | LabName::Outages => return Ok(false),
        // BMv2 needs the kernel's queues.
        LabName::Metalinks => args.switch != Switches::Embedded,
        _ => true,
    };
    // The demonstration of metalinks skips its download if it gets no namespace.
    let wants_download = plan.lab == LabName::Metalinks && plan.demonstrates && !args.from_hosts;
    if !is_required && !wants_download {
        return Ok(false);
    }

    let privileges = if plan.lab == LabName::Protocols { Privileges::highest() } else { Privileges::UserNamespace };
    let entered = if plan.holds {
        outside::enter_namespace(privileges, plan.shows_dashboard)
    } else {
        namespace::enter(privileges).map_err(anyhow::Error::from)
    };
    match entered {
        Ok(()) => Ok(true),
        Err(error) if is_required => Err(error),
        Err(_) => Ok(false),
    }
}

fn check_requirements(lab: LabName) -> anyhow::Result<()> {
    if lab == LabName::I3 {
        let has_programs = sshd::is_installed() && dmux_lab::on_path("rsync").is_some();
        anyhow::ensure!(
            has_programs,
            "this lab needs ssh, sshd and rsync: install openssh-client, openssh-server and rsync"
        );
    }
    if matches!(lab, LabName::Hosts | LabName::Multicast | LabName::Cloud) {
        open_tun().with_context(|| {
            format!("this lab needs {TUN}: `modprobe tun`, or start the container with `--device {TUN}`")
        })?;
    }
    Ok(())
}

/// Creates the directory of `--keep`. Returns its absolute path.
fn kept_directory(dir: &Path) -> anyhow::Result<PathBuf> {
    std::fs::create_dir_all(dir).with_context(|| format!("--keep {}", dir.display()))?;
    let is_empty = std::fs::read_dir(dir).with_context(|| format!("--keep {}", dir.display()))?.next().is_none();
    anyhow::ensure!(is_empty, "--keep {}: the directory is not empty; give a new one", dir.display());
    Ok(std::fs::canonicalize(dir)?)
}

/// The lab's topology, with the kind of switch and the P4 program of each gateway.
fn topology_with_switches(
    args: &LabArgs,
    plan: Plan,
    dir: &Path,
    own_program: Option<&Path>,
) -> anyhow::Result<Topology> {
    let pcap = args.pcap.as_deref();
    if let Some(pcap) = pcap {
        std::fs::create_dir_all(pcap).with_context(|| format!("--pcap {}: cannot be created", pcap.display()))?;
    }
    let mut topology = match plan.lab {
        LabName::Protocols => Topology::for_protocol(args.protocol(), pcap),
        LabName::Hosts => Topology::for_hosts(),
        LabName::Groups => Topology::for_anycast(),
        LabName::Routing => Topology::for_internet(),
        LabName::Multicast => Topology::without_hosts(ProtocolId(dmux_frm::PROTOCOL)),
        LabName::I3 => Topology::without_hosts(ProtocolId(dmux_i3::PROTOCOL)),
        LabName::Peering => federation::gateways().map(Topology::of_gateways),
        LabName::Tour if plan.shows_dashboard => Topology::for_dashboard(pcap),
        _ => Topology::new(pcap),
    }?;

    // In a lab that is held, its user may create groups.
    let needs_groups = plan.lab == LabName::Groups || plan.holds;
    let on_bmv2 = if needs_groups { Program::FullWithSmallTables } else { Program::Core };
    if args.switch != Switches::Embedded {
        on_bmv2.write(dir)?;
    }
    for gateway in &mut topology.gateways {
        gateway.switch.kind = args.switch.kind_at(gateway.id);
        if let Some(program) = own_program {
            gateway.set_pipeline(program);
        } else if gateway.switch.kind != SwitchKind::Embedded {
            gateway.set_pipeline(on_bmv2.prefix());
        }
    }
    Ok(topology)
}

/// Runs any lab but `cloud` and `metalinks`, which build their networks in their own ways.
async fn run_on_topology(args: &LabArgs, plan: Plan, mut lab: Lab) -> anyhow::Result<()> {
    let mut report = Report::new(args.is_json());
    let interrupted = dmux_cli::signals::terminated()?;
    let limit = LIMIT + REPETITION * args.repeat;
    let outcome = tokio::select! {
        outcome = tokio::time::timeout(limit, run_steps(args, plan.lab, &mut lab, &mut report)) => {
            outcome.unwrap_or_else(|_| Err(anyhow::anyhow!("the lab did not finish within {} s", limit.as_secs())))
        }
        () = interrupted => {
            report.say("\nThe lab is stopped.");
            return Ok(());
        }
    };

    let verdict = conclude(&mut report, outcome.as_ref().err(), &lab.processes);
    if let Some(pcap) = &args.pcap {
        report.say(&format!("captures of every link: {}", pcap.display()));
    }
    if args.is_json() {
        print_line(report.json()?)?;
    }
    if plan.holds
        && let Ok(clients) = outcome
    {
        hold_topology(&mut lab, plan, &report, clients).await?;
    }
    verdict
}

/// Returns the clients of the lab `tour`, which stay attached.
async fn run_steps(
    args: &LabArgs,
    name: LabName,
    lab: &mut Lab,
    report: &mut Report,
) -> anyhow::Result<Option<[Client; 2]>> {
    match name {
        LabName::Protocols => protocol::all(lab, report).await?,
        LabName::Hosts => hosts::all(lab, report).await?,
        LabName::Groups => anycast::all(lab, report).await?,
        LabName::Routing => internet::all(lab, report, Scenario::Failover { repeat: args.repeat }).await?,
        LabName::Multicast => internet::all(lab, report, Scenario::Multicast).await?,
        LabName::I3 => internet::all(lab, report, Scenario::Rendezvous).await?,
        LabName::Peering => federation::all(lab, report).await?,
        LabName::Outages => disaster::all(lab, report).await?,
        _ => return steps::all(lab, report).await.map(Some),
    }
    Ok(None)
}

async fn run_cloud(args: &LabArgs, plan: Plan, dir: &Path) -> anyhow::Result<()> {
    let mut report = Report::new(args.is_json());
    let mut cloud = cloud::network(dir)?;
    let outcome = tokio::select! {
        outcome = cloud::all(&mut cloud, &mut report, plan.demonstrates) => outcome,
        interrupted = interruption() => return interrupted,
    };

    let verdict = conclude(&mut report, outcome.as_ref().err(), &cloud.processes);
    if args.is_json() {
        print_line(report.json()?)?;
    }
    if plan.holds && outcome.is_ok() {
        let machines =
            cloud.machines.iter().map(|(name, machine)| (name.clone(), machine.namespace.namespace())).collect();
        let lab = HeldLab {
            name: plan.lab.to_string(),
            dir,
            gateways: &[],
            controllers: cloud::controllers(&cloud),
            processes: &mut cloud.processes,
            machines: &machines,
        };
        hold(lab, plan, &report).await?;
    }
    verdict
}

async fn run_metalinks(args: &LabArgs, plan: Plan, dir: &Path, has_namespace: bool) -> anyhow::Result<()> {
    let mut report = Report::new(args.is_json());
    let is_bmv2 = args.switch != Switches::Embedded;
    let setup = metalinks::Setup { is_bmv2, from_hosts: args.from_hosts, has_namespace };
    let svg = args.svg();
    let demonstration = metalinks::Demonstration { svg: &svg, is_quick: args.quick };
    let mut site = metalinks::run(&mut report, dir, setup, plan.demonstrates.then_some(demonstration)).await?;

    if args.is_json() {
        print_line(report.json()?)?;
    }
    if plan.holds {
        let gateways = std::slice::from_ref(&site.gateway);
        let lab = HeldLab {
            name: plan.lab.to_string(),
            dir,
            gateways,
            controllers: controllers_of(gateways),
            processes: &mut site.processes,
            machines: &BTreeMap::new(),
        };
        hold(lab, plan, &report).await?;
    }
    let (held, all) = report.tally();
    anyhow::ensure!(report.ok(), "{} of {all} rates are not as provisioned", all - held);
    Ok(())
}

/// Ends a report with the number of passed steps. Fails, and prints the logs, if a step has failed.
fn conclude(report: &mut Report, error: Option<&anyhow::Error>, processes: &dmux_lab::Processes) -> anyhow::Result<()> {
    if let Some(error) = error {
        let why = error_text(error);
        report.step("error", false, vec![why.clone()], serde_json::json!({ "error": why }));
    }
    let (held, all) = report.tally();
    report.say("");
    let skipped = match report.skipped() {
        0 => String::new(),
        skipped => format!(", {skipped} not tried"),
    };
    report.say(&format!("{held} of {all} steps passed{skipped}, {:.1} s", report.elapsed().as_secs_f64()));
    if !report.ok() {
        for line in processes.tails(TAIL) {
            print_warning(line);
        }
    }
    anyhow::ensure!(report.ok(), "{} of {all} steps failed", all - held);
    Ok(())
}

/// Holds a lab. In the dashboard of the lab `tour`, its clients send traffic meanwhile.
async fn hold_topology(lab: &mut Lab, plan: Plan, report: &Report, clients: Option<[Client; 2]>) -> anyhow::Result<()> {
    let mut traffic = JoinSet::new();
    let gateways = lab.topology.gateways.clone();
    let mut cluster = &gateways[..];
    if plan.lab == LabName::Peering {
        // A command must not fail over to the other operator's cluster.
        cluster = &gateways[..federation::GATEWAYS_OF_CLUSTER];
    }

    report.say("Switches have counted drops for the packets that reached them before their entries.");
    if plan.shows_dashboard
        && let Some(clients) = clients
    {
        traffic = showcase::start(lab, clients).await?;
        let metrics: Vec<_> = lab.topology.metrics.iter().map(ToString::to_string).collect();
        report.say(&format!("Prometheus can scrape {}", metrics.join(" ")));
        report.say("The clients also ask for a provider without routers, so that the charts have drops (no_route).");
        report.say("When this machine stalls, the metalink's packets arrive together and count as a violation.");
    }

    let held = HeldLab {
        name: plan.lab.to_string(),
        dir: &lab.testbed.dir,
        gateways: &gateways,
        controllers: controllers_of(cluster),
        processes: &mut lab.processes,
        machines: &lab.machines,
    };
    tokio::select! {
        outcome = hold(held, plan, report) => outcome,
        Some(ended) = traffic.join_next() => ended?.map(drop).context("the lab's traffic has ended"),
    }
}

fn controllers_of(gateways: &[Gateway]) -> Vec<ControllerApi> {
    gateways.iter().map(|gateway| ControllerApi { address: gateway.api, namespace: None }).collect()
}

/// Answers commands, and serves the dashboard if the plan has it, until Ctrl-C.
async fn hold(mut lab: HeldLab<'_>, plan: Plan, report: &Report) -> anyhow::Result<()> {
    let interrupted = dmux_cli::signals::terminated()?;
    let outside = Outside::of_this_lab()?;
    let socket = lab.listen(report, outside.as_ref())?;

    // An outside process serves the dashboard itself.
    let serves_dashboard = plan.shows_dashboard && outside.is_none();
    if let Some(outside) = outside {
        outside.start_relay(lab.controllers.clone())?;
    }
    let first_controller = lab.controllers.first().context("the lab has no controller")?.address;
    tokio::select! {
        () = interrupted => Ok(()),
        outcome = dashboard::run(DashboardArgs::at(first_controller.to_string())), if serves_dashboard => outcome,
        failed = lab.serve(&socket) => failed,
    }
}

fn open_tun() -> std::io::Result<std::fs::File> {
    std::fs::OpenOptions::new().read(true).write(true).open(TUN)
}

/// Waits for Ctrl-C.
async fn interruption() -> anyhow::Result<()> {
    dmux_cli::signals::terminated()?.await;
    Ok(())
}
