//! `dmux controller`: the controller of a gateway.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use dmux_controller::config::{ConfigFile, ControllerConfig};
use dmux_controller::runtime::{self, Controller};
use dmux_controller::speaker;
use dmux_raft_store::Start;
use tokio::signal::unix::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use dmux_cli::kernel_conflicts::{Conflicts, conflicts};
use dmux_cli::output::print_line;

/// Run a gateway's controller, which programs the gateway's switch.
///
/// SIGHUP reloads the configuration file.
#[derive(Debug, Args)]
pub struct ControllerArgs {
    /// Configuration file (docs/reference/configuration.md). `dmux site new` writes one.
    #[arg(short, long, value_name = "FILE", required_unless_present = "check")]
    config: Option<PathBuf>,
    /// Check a configuration file and all files that it names, and whether the switch and the first controllers answer,
    /// without starting anything. Combine with --bootstrap or --join to check such a start.
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    check: Option<PathBuf>,
    /// Form a new cluster with the nodes that the configuration lists. Ignored once the cluster exists.
    #[arg(long, conflicts_with = "join")]
    bootstrap: bool,
    /// Join a running cluster through any of its controllers.
    #[arg(long, value_name = "HOST:PORT")]
    join: Vec<String>,
    /// With --join: id of a lost node that leaves the cluster for good. This node takes over its gateway.
    #[arg(long, value_name = "NODE", requires = "join")]
    replaces: Option<u64>,
}

/// Runs `dmux controller` until SIGTERM or SIGINT.
pub(crate) async fn run(args: ControllerArgs) -> anyhow::Result<()> {
    // First of all, because SIGHUP would end a controller that is still starting.
    let hangups = dmux_cli::signals::hangups()?;
    // clap requires one of the two.
    let file = args.config.as_ref().or(args.check.as_ref()).cloned().unwrap_or_default();
    let config = ConfigFile::read(&file)?;
    let is_check = args.check.is_some();
    let start = if args.bootstrap || (is_check && args.join.is_empty() && is_first_member(&config)) {
        Start::Bootstrap { members: first_members(&config, &file)? }
    } else if args.join.is_empty() {
        Start::Existing
    } else {
        Start::Join { seeds: args.join, replaces: args.replaces }
    };
    let conflicts = conflicts(&config);
    if is_check {
        return check(&file, &config, &start, conflicts).await;
    }
    conflicts.log();
    dmux_kernel::file_limit::raise_file_limit();
    let controller = Controller::start(config, start).await.context("the controller cannot start")?;
    tracing::info!(api = %controller.api(), gateway = controller.name(), "controller started");
    let (sender, files) = mpsc::channel(1);
    tokio::spawn(read_at_hangups(file, hangups, sender));
    let stop = dmux_cli::signals::terminated()?;
    dmux_cli::systemd::notify_ready();
    controller.run_with_read_files(stop, ReceiverStream::new(files)).await?;
    Ok(())
}

/// Reads the file at each SIGHUP, and sends it to the controller.
async fn read_at_hangups(file: PathBuf, mut hangups: Signal, controller: mpsc::Sender<Result<ConfigFile, String>>) {
    // The room comes first, so that a file does not grow stale in the queue.
    while let (Ok(room), Some(())) = (controller.reserve().await, hangups.recv().await) {
        // The disk may hang, so the thread's other tasks move to another one.
        let config = tokio::task::block_in_place(|| ConfigFile::read(&file).inspect(|config| conflicts(config).log()));
        room.send(config.map_err(|error| error.to_string()));
    }
}

/// Whether this node is among the first members of a new cluster. The configuration of a node that only joins does not
/// list the node.
fn is_first_member(config: &ControllerConfig) -> bool {
    config.is_new() && config.cluster.members.contains_key(&config.node.to_string())
}

/// The first members of the cluster. They are validated at the first start only, because later starts may repeat
/// `--bootstrap` but do not use them.
fn first_members(config: &ControllerConfig, file: &Path) -> anyhow::Result<BTreeMap<u64, String>> {
    let members = if config.is_new() { config.first_members() } else { config.members() };
    members.map_err(|why| anyhow::anyhow!("{}: {why}", file.display()))
}

/// Prints the problems that a controller would have with this file.
async fn check(file: &Path, config: &ConfigFile, start: &Start, conflicts: Conflicts) -> anyhow::Result<()> {
    let Conflicts { errors, warnings, forwarding } = conflicts;
    ensure!(errors.is_empty(), "{}: {}", file.display(), errors.join("\n"));
    let mut odd = runtime::check(config)?;
    runtime::check_peering(config)?;
    odd.extend(warnings);
    odd.extend(forwarding);
    odd.extend(speaker::off_link_warnings(config));
    odd.extend(speaker::check_passwords(config).await.err());
    odd.extend(runtime::preflight_check(config).await?);
    let only_joins = matches!(start, Start::Existing) && config.is_new();
    if only_joins && !config.cluster.members.is_empty() {
        odd.extend(config.first_members().err());
    }
    odd.sort();
    odd.iter().try_for_each(|odd| print_line(format_args!("warning: {odd}")))?;
    let (node, gateway, name) = (config.node, config.gateway.id, &config.gateway.name);
    let how = if only_joins { " and --join HOST:PORT" } else { "" };
    print_line(format_args!(
        "{}: a controller can start with it{how}, as node {node} of gateway {gateway} ({name})",
        file.display()
    ))
}
