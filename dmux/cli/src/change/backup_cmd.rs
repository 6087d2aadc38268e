//! `dmux backup` and `dmux restore`: the cluster's replicated state as a file, and a new cluster from it.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use dmux_api::v1::BackupRequest;
use dmux_controller::config::ConfigFile;
use dmux_controller::runtime;
use dmux_kernel::file::{Access, Replacement, sync_file_system};

use crate::api_client::{ApiArgs, status_error};
use crate::directories::ETC;
use crate::gateway_backup::GatewayBackup;
use crate::output::{print_line, print_warning};

/// Maximum size of a backup, in bytes: several times that of the largest state.
const MAX_BACKUP: u64 = 2 << 30;
/// The length and the beginning of its header (raft-store/FORMAT.md).
const HEADER: u64 = 16;
const MAGIC: &[u8] = b"DMUXSNAP";

/// Save the cluster's replicated state to a file.
///
/// The state consists of registrations, configuration, access links, metalinks, groups and the entries of your own
/// tables. A controller without a quorum gives its own copy, with a warning.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Output file. An existing file is replaced atomically.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Read the data directory of a stopped controller, in place of asking a running one.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// On a gateway of `dmux up` or `dmux join`: also save its keys and its configuration, for `dmux up --restore`.
    /// Whoever has such a file controls the network.
    #[arg(long)]
    with_keys: bool,
    /// Directory of those keys.
    #[arg(long, env = "DMUX_DIR", value_name = "DIR", default_value = ETC)]
    dir: PathBuf,
    #[command(flatten)]
    api: ApiArgs,
}

/// Create a new cluster from a backup, after all controllers of the old one are lost, or to return to an earlier state.
///
/// This creates the data directory of the first controller, which must not exist yet. Start that controller, then let
/// the others join it, each with an empty data directory. They keep their gateways if they keep their node ids.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// File written by `dmux backup`, or the file `snapshot` in a controller's data directory.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Configuration file of the first controller.
    #[arg(short, long, value_name = "FILE")]
    config: PathBuf,
}

/// Runs `dmux backup`.
pub(crate) async fn backup(args: BackupArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        !args.with_keys || !args.api.is_remote(),
        "--with-keys: the keys are those of this machine, so the state must be, too; run this on the gateway, without a context"
    );
    let name = args.file.display();
    // The new file would take the place of a link, a pipe or a device, such as /dev/stdout.
    if std::fs::symlink_metadata(&args.file).is_ok_and(|existing| !existing.is_file()) {
        anyhow::bail!("{name}: cannot be written, because it is no regular file; name a file for the backup");
    }

    let mut backup = match &args.data {
        Some(dir) => {
            let backup = runtime::backup_of_directory(dir)?;
            print_warning(format_args!("this is the copy in {}, which may lack the latest changes", dir.display()));
            backup
        }
        None => download(&args.api).await?,
    };
    if args.with_keys {
        backup = serde_json::to_vec(&GatewayBackup::of(&args.dir, &backup)?)?;
    }

    let written = Replacement::of(&args.file, Access::OfProcess { mode: 0o600 }).write(&backup);
    written.with_context(|| format!("{name}: cannot be written"))?;
    print_line(format_args!("{name}: {} bytes", backup.len()))
}

async fn download(api: &ApiArgs) -> anyhow::Result<Vec<u8>> {
    let mut parts = api.nodes().await?.backup(BackupRequest {}).await.map_err(status_error)?.into_inner();
    let mut backup = Vec::new();
    while let Some(part) = parts.message().await.map_err(status_error)? {
        if !part.warning.is_empty() {
            print_warning(&part.warning);
        }
        backup.extend(part.data);
    }
    Ok(backup)
}

/// The content of a backup. Of another file only the beginning, which is enough to refuse it.
fn read_backup(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    let mut start = Vec::new();
    file.by_ref().take(HEADER).read_to_end(&mut start)?;
    if start.starts_with(MAGIC) { dmux_wire::text::read_bytes(start.chain(file), MAX_BACKUP) } else { Ok(start) }
}

/// Runs `dmux restore`.
pub fn restore(args: &RestoreArgs) -> anyhow::Result<()> {
    let config = ConfigFile::read(&args.config)?;
    anyhow::ensure!(
        config.members().is_ok_and(|members| members.contains_key(&config.node))
            || !config.cluster.listen.ip().is_unspecified(),
        "cluster.members of {} does not list node {}: add the address at which the other controllers reach it",
        args.config.display(),
        config.node
    );
    let backup = read_backup(&args.file);
    let backup = backup.with_context(|| format!("{}: cannot be read", args.file.display()))?;
    let address = runtime::restore(&config, &backup).with_context(|| args.file.display().to_string())?;
    // The files have changed their owner since they were synced.
    sync_file_system(&config.data).with_context(|| format!("{}: cannot be written", config.data.display()))?;
    print_line(format_args!(
        "node {} is the first of a new cluster, in {}\nstart it: dmux controller --config {}\nthen the others, with empty data directories: dmux \
         controller --config … --join {address}",
        config.node,
        config.data.display(),
        args.config.display()
    ))
}
