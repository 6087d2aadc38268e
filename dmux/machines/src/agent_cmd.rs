//! `dmux agent`, and `dmux agent status`.

use anyhow::Context;
use clap::{Args, Subcommand};
use dmux_cli::machine_status::State;
use dmux_cli::output::print_line;
use dmux_cli::signals;

use crate::agent;
use crate::agent::control::{Request, RunningAgent};
use crate::files::Files;

/// Keep the tunnels, certificates and daemons of this machine. `dmux up` and `dmux join` start it.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct AgentArgs {
    #[command(subcommand)]
    command: Option<AgentCommand>,
    #[command(flatten)]
    files: Files,
}

#[derive(Debug, Subcommand)]
enum AgentCommand {
    /// Show the gateway that this machine uses, the results of its checks, and the packets that its agent has dropped. Requires root.
    Status(Files),
}

/// Runs `dmux agent`.
pub(crate) async fn run(args: AgentArgs) -> anyhow::Result<()> {
    match args.command {
        Some(AgentCommand::Status(files)) => print_status(&files).await,
        None => agent::run(&args.files, false, signals::terminated()?).await,
    }
}

async fn print_status(files: &Files) -> anyhow::Result<()> {
    let agent = RunningAgent::find(files)
        .context("no running agent is found; put sudo before the command, or start the agent with `dmux up`")?;
    let status = agent.call(Request::Status).await?;

    print_line(format_args!("gateway  {}", status.site.as_deref().unwrap_or("none answers")))?;
    for problem in status.problems {
        print_line(format_args!("problem  {problem}"))?;
    }
    for check in status.checks.iter().flatten() {
        let label = if check.state == State::Works { "works" } else { "problem" };
        print_line(format_args!("{label:<9}{}", check.sentence()))?;
    }
    for drops in status.drops {
        print_line(format_args!("dropped  {drops}"))?;
    }
    Ok(())
}
