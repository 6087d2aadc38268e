//! One command for each machine: `dmux up`, `invite`, `join`, `down` and `leave`, and the agent that they start.
//!
//! This crate is a part of the `dmux` binary and not for direct use: any release may change it.

// These macros panic on a closed pipe; the functions of `dmux_cli::output` do not.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod address;
mod admin_group;
mod agent;
mod agent_cmd;
mod files;
mod invite_cmd;
mod join_cmd;
mod leave_cmd;
mod local_address;
mod options;
mod read_only;
mod restore;
mod settings;
mod site;
mod site_addresses;
mod start;
mod units;
mod up_cmd;
mod waiting;

use clap::Subcommand;
use dmux_cli::Running;

use files::Files;

/// The commands that make a machine part of a network, and stop it.
#[derive(Debug, Subcommand)]
pub enum Command {
    Up(up_cmd::UpArgs),
    Invite(invite_cmd::InviteArgs),
    Join(join_cmd::JoinArgs),
    /// Stop what `dmux up` or `dmux join` has started on this machine. Keys and data stay.
    Down(Files),
    Leave(leave_cmd::LeaveArgs),
    Agent(agent_cmd::AgentArgs),
}

impl Command {
    /// Whether the command may run the agent, which reports through its log.
    pub fn has_log(&self) -> bool {
        matches!(self, Self::Up(_) | Self::Join(_) | Self::Agent(_))
    }

    /// Runs the command.
    pub fn run(self) -> Running {
        Box::pin(async move {
            match self {
                Self::Up(args) => up_cmd::run(args).await,
                Self::Invite(args) => invite_cmd::run(args).await,
                Self::Join(args) => join_cmd::run(args).await,
                Self::Down(files) => start::down(&files).await,
                Self::Leave(args) => leave_cmd::run(args).await,
                Self::Agent(args) => agent_cmd::run(args).await,
            }
        })
    }
}
