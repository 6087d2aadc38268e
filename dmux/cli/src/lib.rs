//! The command line of dmux: the commands of an operator, and what all commands share.
//!
//! `set_up`, `look` and `change` have a module for each command, roughly by the sections of `dmux --help`. The other
//! modules read arguments and files, reach a controller's API and print. The crates of the daemons, the machines and the
//! labs use them.
//!
//! This crate is a part of the `dmux` binary and not for direct use: any release may change it.

// These macros panic on a closed pipe; the functions of `output` do not.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod api_client;
pub mod change;
pub mod contexts;
pub mod directories;
pub mod gateway_backup;
pub mod held_labs;
pub mod input;
pub mod kernel_conflicts;
pub mod key_file;
pub mod listing;
pub mod look;
pub mod machine_folder;
mod machine_names;
pub mod machine_status;
pub mod memory;
pub mod metanet;
pub mod names;
pub mod output;
pub mod pasted_token;
pub mod set_up;
pub mod signals;
pub mod site_answers;
pub mod systemd;
mod unserved;

use std::pin::Pin;

use clap::Subcommand;

use change::{
    access_cmd, backup_cmd, config_cmd, entry_cmd, filter_cmd, gateway_cmd, group_cmd, machine_cmd, metanet_cmd,
    node_cmd, peer_cmd, prefix_cmd, registry_cmd, settings_cmd,
};
use look::{dashboard, explain_cmd, get_cmd, ping_cmd, status_cmd, watch_cmd};
use set_up::{ca_cmd, completion_cmd, context_cmd, manual_cmd, site_cmd};

/// A command that runs when it is awaited.
///
/// rustc compiles an `async fn` in the crate that awaits it. The box keeps each command in its own crate, so that the
/// crates compile side by side, and each at its own level of optimisation.
pub type Running = Pin<Box<dyn Future<Output = anyhow::Result<()>>>>;

/// The commands of an operator.
#[derive(Debug, Subcommand)]
pub enum Command {
    Site(site_cmd::SiteArgs),
    Ca(ca_cmd::CaArgs),
    Context(context_cmd::ContextArgs),
    Completion(completion_cmd::CompletionArgs),
    Status(status_cmd::StatusArgs),
    Apply(settings_cmd::ApplyArgs),
    Export(settings_cmd::ExportArgs),
    Get(get_cmd::GetArgs),
    Explain(explain_cmd::ExplainArgs),
    Watch(watch_cmd::WatchArgs),
    Dashboard(dashboard::DashboardArgs),
    Ping(ping_cmd::PingArgs),
    Config(config_cmd::ConfigArgs),
    #[command(hide = true)]
    Drain(registry_cmd::DrainArgs),
    #[command(hide = true)]
    ClearPenalty(registry_cmd::ClearPenaltyArgs),
    Revoke(registry_cmd::RevokeArgs),
    Group(group_cmd::GroupArgs),
    Filter(filter_cmd::FilterArgs),
    Entry(entry_cmd::EntryArgs),
    Prefix(prefix_cmd::PrefixArgs),
    Peer(peer_cmd::PeerArgs),
    AccessLink(access_cmd::AccessLinkArgs),
    Metanet(metanet_cmd::MetanetArgs),
    Metalink(access_cmd::MetalinkArgs),
    Gateway(gateway_cmd::GatewayArgs),
    Machine(machine_cmd::MachineArgs),
    Node(node_cmd::NodeArgs),
    Backup(backup_cmd::BackupArgs),
    Restore(backup_cmd::RestoreArgs),
    Manual(manual_cmd::ManualArgs),
}

impl Command {
    /// Runs the command. `program` describes the whole command line, for `dmux manual`.
    pub fn run(self, program: fn() -> clap::Command) -> Running {
        Box::pin(async move {
            match self {
                Self::Site(args) => site_cmd::run(args),
                Self::Ca(args) => ca_cmd::run(args).await,
                Self::Context(args) => context_cmd::run(args),
                Self::Completion(args) => completion_cmd::run(&args),
                Self::Status(args) => status_cmd::run(args).await,
                Self::Apply(args) => settings_cmd::apply(args).await,
                Self::Export(args) => settings_cmd::export(args).await,
                Self::Get(args) => get_cmd::run(args).await,
                Self::Explain(args) => explain_cmd::run(args).await,
                Self::Watch(args) => watch_cmd::run(args).await,
                Self::Dashboard(args) => dashboard::run(args).await,
                Self::Ping(args) => ping_cmd::run(args).await,
                Self::Config(args) => config_cmd::run(args).await,
                Self::Drain(args) => registry_cmd::drain(args).await,
                Self::ClearPenalty(args) => registry_cmd::clear_penalty(args).await,
                Self::Revoke(args) => registry_cmd::revoke(args).await,
                Self::Group(args) => group_cmd::group(args).await,
                Self::Filter(args) => filter_cmd::run(args).await,
                Self::Entry(args) => entry_cmd::run(args).await,
                Self::Prefix(args) => prefix_cmd::run(args).await,
                Self::Peer(args) => peer_cmd::run(args).await,
                Self::AccessLink(args) => access_cmd::access_link(args).await,
                Self::Metanet(args) => metanet_cmd::metanet(args).await,
                Self::Metalink(args) => access_cmd::metalink(args).await,
                Self::Gateway(args) => gateway_cmd::run(args).await,
                Self::Machine(args) => machine_cmd::run(args).await,
                Self::Node(args) => node_cmd::run(args).await,
                Self::Backup(args) => backup_cmd::backup(args).await,
                Self::Restore(args) => backup_cmd::restore(&args),
                Self::Manual(args) => manual_cmd::run(&args, program()),
            }
        })
    }
}
