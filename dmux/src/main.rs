//! The `dmux` binary.
//!
//! Async functions are `pub(crate)`: rustc compiles each `pub async fn`, and all that it calls, into the unit tests too.

// These macros panic on a closed pipe; the functions of `output` do not.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod api_client;
mod change;
mod command_line;
mod contexts;
mod credentials;
mod daemons;
mod host_metrics;
mod input;
mod kernel_conflicts;
mod key_file;
mod lab;
mod listing;
mod look;
mod machine;
mod machine_folder;
mod metanet;
mod names;
mod output;
mod protocols;
mod set_up;
mod signals;
mod status_rows;
mod systemd;

use std::io::IsTerminal;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::debug_fn;

use change::{
    access_cmd, backup_cmd, config_cmd, gateway_cmd, group_cmd, node_cmd, peer_cmd, prefix_cmd, registry_cmd,
    settings_cmd,
};
use daemons::{controller_cmd, endpoint_cmd, host_status_cmd, member_cmd, switch_cmd};
use look::{dashboard, explain_cmd, get_cmd, ping_cmd, status_cmd, watch_cmd};
use output::{ClosedPipe, ExitStatus, error_text, print_warning};
use protocols::{frm_cmd, i3_cmd};
use set_up::{ca_cmd, completion_cmd, context_cmd, manual_cmd, site_cmd};

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("DMUX_BUILT_COMMIT"), ")");

/// Terms in the commands' help.
const TERMS: &str = "\
Terms:
  gateway        a P4 switch and its controller; all gateways announce the same anycast prefix
  node           a controller as a member of the controllers' Raft cluster
  protocol       a new network protocol, by its number; 41 is IPv6
  provider       an operator of routers, by its number; 1 means any provider
  router         a router of a new protocol, which registers at the nearest gateway
  peer           another operator's cluster, with which this one shares routers
  anycast group  an IPv4 address and port that is load-balanced over its members, ordinary servers
  access link    the capacity of a LAN at a gateway, on which endpoints lease metalinks
  endpoint       a host on such a LAN
  metanet        the network of a protocol (41), or of one provider's routers of it (41:7)
  metalink       a leased link with a guaranteed rate, from an endpoint to a metanet
  MLI            the id of a metalink at its gateway
  rate           in bits per second: 10M, 10Mbit and 10Mbps are the same

Start with `dmux lab`, which runs a whole network on this machine, or with `dmux up`, which sets up a gateway.";

/// Bring a new network protocol to hosts whose networks do not support it.
///
/// Clients tunnel packets of the new protocol to an anycast address. The nearest gateway's P4 switch forwards them to
/// the closest registered router of that protocol.
#[derive(Debug, Parser)]
#[command(name = "dmux", version = VERSION, about, long_about, after_long_help = TERMS)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Lab(lab::LabArgs),
    Up(machine::up_cmd::UpArgs),
    Invite(machine::invite_cmd::InviteArgs),
    Join(machine::join_cmd::JoinArgs),
    /// Stop what `dmux up` or `dmux join` has started on this machine. Keys and data stay.
    Down(machine::Files),
    /// Keep the tunnels, certificates and daemons of this machine. `dmux up` and `dmux join` start it.
    Agent(machine::Files),
    Filter(change::filter_cmd::FilterArgs),
    Site(site_cmd::SiteArgs),
    Ca(ca_cmd::CaArgs),
    Controller(controller_cmd::ControllerArgs),
    Switch(switch_cmd::SwitchArgs),
    Router(host_status_cmd::RouterCommand),
    Frm(frm_cmd::FrmArgs),
    I3(i3_cmd::I3Args),
    Client(host_status_cmd::ClientCommand),
    Endpoint(endpoint_cmd::EndpointArgs),
    Member(member_cmd::MemberArgs),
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
    Prefix(prefix_cmd::PrefixArgs),
    Peer(peer_cmd::PeerArgs),
    AccessLink(access_cmd::AccessLinkArgs),
    Metanet(access_cmd::MetanetArgs),
    Metalink(access_cmd::MetalinkArgs),
    Gateway(gateway_cmd::GatewayArgs),
    Node(node_cmd::NodeArgs),
    Backup(backup_cmd::BackupArgs),
    Restore(backup_cmd::RestoreArgs),
    Manual(manual_cmd::ManualArgs),
}

/// Allocator for P4Runtime messages, which consist of thousands of small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Default log filter of daemons. openraft logs every failed connection to a dead member as an error, and cranelift
/// logs all that it compiles at level info.
const DAEMON_LEVEL: &str = "info,openraft=off,cranelift_jit=warn,cranelift_codegen=warn";

fn main() -> ExitCode {
    dmux_metrics::build_info::set_commit(env!("DMUX_BUILT_COMMIT"));
    completion_cmd::answer_shell(Cli::command);
    let arguments = switch_cmd::spaced_pcap(switch_cmd::from_bmv2(std::env::args_os().collect()));
    let matches = command_line::parse(Cli::command(), arguments);
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // Other commands print results, so only warnings are logged beside them.
    let daemon = matches!(
        cli.command,
        Command::Controller(_) | Command::Switch(_) | Command::Router(_) | Command::Frm(_) | Command::Client(_)
    );
    let daemon = daemon || matches!(&cli.command, Command::I3(args) if args.is_daemon());
    let daemon = daemon || matches!(cli.command, Command::Up(_) | Command::Join(_) | Command::Agent(_));
    let default_level = if daemon { DAEMON_LEVEL } else { "warn" };
    let log = if let Command::Switch(args) = &cli.command { Some(&args.log) } else { None };
    let filter = match log.and_then(switch_cmd::LogArgs::filter) {
        Some(filter) => EnvFilter::new(filter),
        None => EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_level)),
    };
    // Log errors are not reported on standard error, because it may be the log itself.
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    let subscriber = subscriber.fmt_fields(debug_fn(output::log_field).delimited(" "));
    match log.map_or(Ok(None), switch_cmd::LogArgs::open) {
        Ok(Some(file)) => subscriber.with_ansi(false).with_writer(std::sync::Mutex::new(file)).init(),
        Ok(None) => subscriber.with_ansi(std::io::stderr().is_terminal()).with_writer(std::io::stderr).init(),
        Err(error) => {
            print_warning(format_args!("dmux: the log file cannot be opened: {error}"));
            return ExitCode::FAILURE;
        }
    }

    // A switch's control plane runs on one thread beside the packet workers: a write takes less time than waking
    // another thread.
    let mut runtime = match &cli.command {
        // A router or a client is a single task, so worker threads would only be woken to look for work.
        Command::Switch(_) | Command::Router(_) | Command::Frm(_) | Command::I3(_) | Command::Client(_) => {
            tokio::runtime::Builder::new_current_thread()
        }
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_warning(format_args!("dmux: the threads cannot be started: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let may_hang = matches!(cli.command, Command::Status(_) | Command::I3(_));
    let outcome = runtime.block_on(async {
        match cli.command {
            Command::Ca(args) => ca_cmd::run(args).await,
            Command::Up(args) => machine::up_cmd::run(args).await,
            Command::Invite(args) => machine::invite_cmd::run(args).await,
            Command::Join(args) => machine::join_cmd::run(args).await,
            Command::Down(files) => machine::down(&files).await,
            Command::Agent(files) => machine::agent_cmd::run(&files, false, signals::terminated()?).await,
            Command::Filter(args) => change::filter_cmd::run(args).await,
            Command::Site(args) => site_cmd::run(args),
            Command::Controller(args) => controller_cmd::run(args).await,
            Command::Switch(args) => switch_cmd::run(args).await,
            Command::Router(args) => host_status_cmd::router(args).await,
            Command::Frm(args) => frm_cmd::run(args).await,
            Command::I3(args) => i3_cmd::run(args).await,
            Command::Client(args) => host_status_cmd::client(args).await,
            Command::Endpoint(args) => endpoint_cmd::run(args).await,
            Command::Config(args) => config_cmd::run(args).await,
            Command::Context(args) => context_cmd::run(args),
            Command::Completion(args) => completion_cmd::run(&args),
            Command::Status(args) => status_cmd::run(args).await,
            Command::Apply(args) => settings_cmd::apply(args).await,
            Command::Export(args) => settings_cmd::export(args).await,
            Command::Get(args) => get_cmd::run(args).await,
            Command::Explain(args) => explain_cmd::run(args).await,
            Command::Watch(args) => watch_cmd::run(args).await,
            Command::Dashboard(args) => dashboard::run(args).await,
            Command::Ping(args) => ping_cmd::run(args).await,
            Command::Backup(args) => backup_cmd::backup(args).await,
            Command::Restore(args) => backup_cmd::restore(&args),
            Command::Gateway(args) => gateway_cmd::run(args).await,
            Command::Node(args) => node_cmd::run(args).await,
            Command::Revoke(args) => registry_cmd::revoke(args).await,
            Command::Drain(args) => registry_cmd::drain(args).await,
            Command::ClearPenalty(args) => registry_cmd::clear_penalty(args).await,
            Command::Metanet(args) => access_cmd::metanet(args).await,
            Command::AccessLink(args) => access_cmd::access_link(args).await,
            Command::Metalink(args) => access_cmd::metalink(args).await,
            Command::Group(args) => group_cmd::group(args).await,
            Command::Member(args) => member_cmd::run(args).await,
            Command::Prefix(args) => prefix_cmd::run(args).await,
            Command::Peer(args) => peer_cmd::run(args).await,
            Command::Manual(args) => manual_cmd::run(&args, Cli::command()),
            Command::Lab(args) => lab::run(args).await,
        }
    });
    if may_hang {
        // A name lookup that hangs, or a read of standard input, must not delay the result.
        runtime.shutdown_background();
    }
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if let Some(&ExitStatus(status)) = error.downcast_ref() => ExitCode::from(status),
        Err(error) if error.is::<ClosedPipe>() => ExitCode::SUCCESS,
        Err(error) if error.is::<api_client::DryRunResult>() => match output::print_line(error) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::FAILURE,
        },
        Err(error) => {
            print_warning(format_args!("dmux: {}", error_text(&error)));
            if error.is::<systemd::Unsupported>() { ExitCode::from(systemd::EX_CONFIG) } else { ExitCode::FAILURE }
        }
    }
}
