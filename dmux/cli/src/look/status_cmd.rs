//! `dmux status`: whether all is well, or else each problem with its cause and remedy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use dmux_api::states::{FindingKind, Severity};
use dmux_api::v1::{Finding, GetRequest, Program, Promise, StatusReport};
use dmux_wire::text::escaped;
use dmux_wire::units::{counted, date, parse_time};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use super::local_disks;
use crate::api_client::{ApiArgs, Format, status_error, to_json};
use crate::input::unix_now;
use crate::listing::{Listing, Resource};
use crate::machine_status::MachineStatus;
use crate::output::{ExitStatus, error_text, fit_to_terminal, print_line, print_warning, table};
use crate::set_up::ca_cmd::write_new;

/// Time after which the state counts as unknown. With its start, the command ends within 2 s.
const DEADLINE: Duration = Duration::from_millis(1800);
/// The warnings with which a gateway cannot tell whether clients fail.
const MAY_AFFECT_CLIENTS: [FindingKind; 4] =
    [FindingKind::Entrance, FindingKind::GroupEntrance, FindingKind::Port, FindingKind::Founders];
/// Time for which a missing piece of evidence is awaited without --wait, and the pause between these queries.
const EVIDENCE_WITHIN: Duration = Duration::from_millis(1500);
const EVIDENCE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between two queries of --wait.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of each part of a bundle.
const BUNDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of round trips in a bundle.
const MAX_BUNDLED_PAIRS: usize = 10_000;

/// Show whether all is well, or else each problem with its cause and remedy.
///
/// On a joined machine that is no gateway, it shows the state of that machine. Anywhere else it asks a controller about the
/// whole network.
///
/// Exit status: 0 all is well, 1 warnings, 2 clients are affected, 3 unknown.
#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    api: ApiArgs,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
    /// Wait until all is well, for this time at most [default: 1min].
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "1min", value_parser = parse_time)]
    wait: Option<Duration>,
    /// Also list what each gateway has to do, with the evidence that it does, and the versions of all daemons.
    #[arg(long)]
    all: bool,
    /// Also write a new file for a bug report, in JSON: the status, the settings, and all lists except the clients' flows.
    /// It has addresses and names, but no keys or passwords.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

/// Runs `dmux status`.
pub(crate) async fn run(args: StatusArgs) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut outcome = Outcome::read(&args.api, args.all || args.bundle.is_some()).await;
    while !outcome.report.findings.is_empty() && args.wait.is_some_and(|limit| began.elapsed() < limit) {
        tokio::time::sleep(POLL_INTERVAL).await;
        outcome = Outcome::read(&args.api, args.all || args.bundle.is_some()).await;
    }

    let Outcome { report, summary } = outcome;
    let mut output = if args.output == Format::Json { to_json(&report)? } else { text(&report, summary) };
    if args.all && args.output != Format::Json && !report.promises.is_empty() {
        output = [output, promise_table(&report), program_table(&report)].join("\n\n");
    }
    // The exit status counts even if nothing reads the output.
    let _ = print_line(output);
    if let Some(file) = &args.bundle {
        write_bundle(&args.api, &report, file).await?;
    }
    match report.findings.first().map(Finding::severity) {
        None => Ok(()),
        Some(Severity::Warning) => Err(ExitStatus(1).into()),
        Some(Severity::Critical) => Err(ExitStatus(2).into()),
        Some(_) => Err(ExitStatus(3).into()),
    }
}

/// The problems, and the lines that follow them.
struct Outcome {
    report: StatusReport,
    summary: Vec<String>,
}

impl Outcome {
    async fn read(api: &ApiArgs, with_promises: bool) -> Self {
        let mut outcome = Self::ask(api, with_promises).await;
        let has_failed_here = api.is_default() && outcome.report.nodes == 0 && !outcome.report.findings.is_empty();
        if has_failed_here {
            outcome.report.findings.extend(local_disks::findings());
            outcome.report.findings.extend(MachineStatus::missing_agent_of_gateway().await);
        }
        outcome
    }

    async fn ask(api: &ApiArgs, with_promises: bool) -> Self {
        if api.is_default()
            && let Some(machine) = MachineStatus::of_this_machine().await
        {
            return Self { report: machine.report(), summary: machine.summary() };
        }

        // The first evidence for something new is usually only a moment away.
        let request = GetRequest { with_promises, ..GetRequest::default() };
        let began = Instant::now();
        let mut report = read(api, request).await;
        while only_lacks_evidence(&report) && began.elapsed() < EVIDENCE_WITHIN {
            tokio::time::sleep(EVIDENCE_POLL_INTERVAL).await;
            let Ok(later) = timeout_at((began + DEADLINE).into(), read(api, request)).await else { break };
            report = later;
        }
        Self { summary: summary(&report), report }
    }
}

fn only_lacks_evidence(report: &StatusReport) -> bool {
    report.nodes > 0 && report.findings.first().is_some_and(|worst| worst.severity() == Severity::Unknown)
}

/// The controller's report, or else one with the reason why there is none.
pub(crate) async fn read(api: &ApiArgs, request: GetRequest) -> StatusReport {
    let query = async { api.connect().await?.get_status(request).await.map_err(status_error) };
    let cause = match tokio::time::timeout(DEADLINE, query).await {
        Ok(Ok(report)) => return report.into_inner(),
        Ok(Err(error)) => error_text(&error),
        Err(_) => format!("the controller at {} did not answer within {DEADLINE:?}", api.address()),
    };
    let finding = Finding {
        kind: FindingKind::Unchecked.into(),
        severity: Severity::Unknown.into(),
        cause,
        remedy: "ask another controller, with --api or a context that has several".into(),
        ..Finding::default()
    };
    StatusReport { findings: vec![finding], ..StatusReport::default() }
}

fn summary(report: &StatusReport) -> Vec<String> {
    let StatusReport { reported_by, leader, nodes, answering, gateways, announcing, routers, groups, .. } = report;
    if *nodes == 0 {
        return Vec::new();
    }
    let leader = if leader.is_empty() { "no quorum".to_owned() } else { format!("leader: {leader}") };
    let mut lines = vec![
        format!("controllers  {answering} of {nodes} answer; {leader}; asked: {reported_by}"),
        format!("gateways     {announcing} of {gateways} take clients"),
        format!("services     {}, {}", counted(routers, "router"), counted(groups, "group")),
    ];
    if report.working > 0 {
        lines.push(format!("seen working {}; --all lists them", counted(report.working, "promise")));
    }
    if !report.unchecked.is_empty() {
        lines.push(format!("not checked  {}", report.unchecked.join("; ")));
    }
    lines.extend(report.notes.iter().map(|note| format!("note         {note}")));
    lines
}

fn text(report: &StatusReport, summary: Vec<String>) -> String {
    let findings = &report.findings;
    let problems = counted(findings.iter().map(|finding| finding.more.saturating_add(1)).sum::<u64>(), "problem");
    let has_unknown = findings.iter().any(|finding| finding.severity() == Severity::Unknown);
    let may_affect_clients = findings.iter().any(|finding| MAY_AFFECT_CLIENTS.contains(&finding.kind()));
    let mut lines = vec![match findings.first().map(Finding::severity) {
        None => "all is well".to_owned(),
        Some(Severity::Critical) => format!("clients are affected: {problems}"),
        Some(Severity::Warning) if may_affect_clients => format!("clients may be affected: {problems}"),
        Some(Severity::Warning) if has_unknown => format!("there are warnings, and not all is known: {problems}"),
        Some(Severity::Warning) => format!("clients are served, but there are warnings: {problems}"),
        Some(_) => "the state is unknown".to_owned(),
    }];
    for Finding { kind, severity, cause, remedy, more, .. } in findings {
        lines.extend([String::new(), format!("{severity} [{kind}] {cause}"), format!("  to do: {remedy}")]);
        lines.extend((*more > 0).then(|| format!("  and {more} more of this kind")));
    }
    if !findings.is_empty() && !summary.is_empty() {
        lines.push(String::new());
    }
    lines.extend(summary);
    lines.iter().map(|line| escaped(line, &[])).collect::<Vec<_>>().join("\n")
}

fn promise_table(report: &StatusReport) -> String {
    let mut rows = Vec::new();
    for Promise { gateway, kind, subject, state, evidence, age_ms } in &report.promises {
        let age = age_ms.map_or_else(String::new, |ms| format!("{} s", ms / 1000));
        rows.push([gateway.clone(), format!("{kind} {subject}"), state.clone(), age, evidence.clone()]);
    }
    table_of(["GATEWAY", "PROMISE", "STATE", "AGE", "EVIDENCE"], rows)
}

fn program_table(report: &StatusReport) -> String {
    let mut rows = Vec::new();
    for Program { machine, name, version } in &report.programs {
        let version = if version.is_empty() { "an earlier release" } else { version };
        rows.push([machine.clone(), name.clone(), version.to_owned()]);
    }
    table_of(["MACHINE", "DAEMON", "VERSION"], rows)
}

fn table_of<const COLUMNS: usize>(header: [&str; COLUMNS], rows: Vec<[String; COLUMNS]>) -> String {
    let mut table = table(&header);
    table.add_rows(rows.iter().map(|row| row.iter().map(|cell| escaped(cell, &[]))));
    fit_to_terminal(&mut table);
    table.trim_fmt()
}

/// Writes all that the controller shows. A part that cannot be read has its error instead.
async fn write_bundle(api: &ApiArgs, report: &StatusReport, file: &Path) -> anyhow::Result<()> {
    let mut reads = JoinSet::new();
    for &resource in Resource::value_variants().iter().filter(|resource| **resource != Resource::Flows) {
        let api = api.clone();
        reads.spawn(part(resource.name(), async move {
            let listing = Listing::read(&api, resource, GetRequest::default(), Some(MAX_BUNDLED_PAIRS)).await?;
            Ok(json!({ "objects": serde_json::from_str::<Value>(&listing.json()?)?, "warnings": listing.warnings }))
        }));
    }
    let api = api.clone();
    reads.spawn(part("settings".into(), async move {
        let config = api.connect().await?.get_config(GetRequest::default()).await.map_err(status_error)?;
        let settings = api.settings().await?.get_settings(GetRequest::default()).await.map_err(status_error)?;
        Ok(json!({ "config": config.into_inner(), "export": settings.into_inner().text }))
    }));
    let bundle = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "commit": dmux_metrics::build_info::commit(),
        "time": date(unix_now().as_millis() as u64),
        "status": report,
        "parts": reads.join_all().await.into_iter().collect::<BTreeMap<_, _>>(),
    });
    write_new(file, &to_json(&bundle)?, 0o600)?;
    print_warning(format_args!("{} is written; add the logs of the affected controller and switch", file.display()));
    Ok(())
}

async fn part(name: String, read: impl Future<Output = anyhow::Result<Value>>) -> (String, Value) {
    let value = match tokio::time::timeout(BUNDLE_TIMEOUT, read).await {
        Ok(read) => read.unwrap_or_else(|error| json!({ "error": error_text(&error) })),
        Err(_) => json!({ "error": format!("no answer within {BUNDLE_TIMEOUT:?}") }),
    };
    (name, value)
}
