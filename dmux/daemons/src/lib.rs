//! The daemons of dmux as commands: each reads its options and files, opens its sockets and runs until a signal.
//!
//! Their logic is in `dmux-controller`, `dmux-softswitch`, `dmux-host` and the crates of the protocols. rustc compiles
//! their async loops here, except the controller's, so a release optimises this crate, unlike the command line and the
//! labs.
//!
//! This crate is a part of the `dmux` binary and not for direct use: any release may change it.

// These macros panic on a closed pipe; the functions of `dmux_cli::output` do not.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod client_cmd;
mod controller_cmd;
mod credentials;
mod encryption;
mod endpoint_cmd;
mod frm_cmd;
mod host_metrics;
mod host_status_cmd;
mod i3_cmd;
mod member_cmd;
mod router_cmd;
mod status_rows;
mod switch_cmd;

use clap::Subcommand;
use dmux_cli::Running;

pub use switch_cmd::{LogArgs, from_bmv2, spaced_pcap};

/// The commands that run a daemon, with their subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    Controller(controller_cmd::ControllerArgs),
    Switch(switch_cmd::SwitchArgs),
    Router(host_status_cmd::RouterCommand),
    #[command(name = "multicast-router", visible_alias = "frm")]
    Frm(frm_cmd::FrmArgs),
    I3(i3_cmd::I3Args),
    Client(host_status_cmd::ClientCommand),
    Endpoint(endpoint_cmd::EndpointArgs),
    Member(member_cmd::MemberArgs),
}

impl Command {
    /// Whether the command reports through its log. The others print their results and events.
    pub fn has_log(&self) -> bool {
        match self {
            Self::Controller(_) | Self::Switch(_) | Self::Router(_) | Self::Frm(_) | Self::Client(_) => true,
            Self::I3(args) => args.is_daemon(),
            Self::Endpoint(_) | Self::Member(_) => false,
        }
    }

    /// The options for the log, which only the switch has.
    pub fn log_args(&self) -> Option<&LogArgs> {
        match self {
            Self::Switch(args) => Some(args.log()),
            _ => None,
        }
    }

    /// Whether the command may keep memory that it does not use, to be faster.
    pub fn prefers_speed_to_memory(&self) -> bool {
        matches!(self, Self::Switch(args) if !args.serves_only_its_agent())
    }

    /// Whether the command is faster without tokio's worker threads.
    pub fn needs_one_thread(&self) -> bool {
        match self {
            // The control plane runs beside the packet workers, and a write takes less time than waking another thread.
            Self::Switch(_) => true,
            // Each is a single task, so worker threads would only be woken to look for work.
            Self::Router(_) | Self::Frm(_) | Self::I3(_) | Self::Client(_) => true,
            Self::Controller(_) | Self::Endpoint(_) | Self::Member(_) => false,
        }
    }

    /// Runs the command.
    pub fn run(self) -> Running {
        Box::pin(async move {
            // `host_status_cmd` runs the subcommands of `router` and `client`, and starts the daemon if there is none.
            match self {
                Self::Controller(args) => controller_cmd::run(args).await,
                Self::Switch(args) => switch_cmd::run(args).await,
                Self::Router(args) => host_status_cmd::router(args).await,
                Self::Frm(args) => frm_cmd::run(args).await,
                Self::I3(args) => i3_cmd::run(args).await,
                Self::Client(args) => host_status_cmd::client(args).await,
                Self::Endpoint(args) => endpoint_cmd::run(args).await,
                Self::Member(args) => member_cmd::run(args).await,
            }
        })
    }
}
