//! The end of a machine's daemons, for `dmux down` and `dmux leave`.

use anyhow::{Context, ensure};
use dmux_cli::output::print_line;
use dmux_host_agent::{firewall, forwarding};
use rustix::process::{Signal, kill_process};

use super::patience::patiently;
use super::preconditions::{require_machine, require_root};
use crate::agent::control::RunningAgent;
use crate::files::{Files, delete};
use crate::settings::Subject;
use crate::units;

/// Runs `dmux down`.
pub(crate) async fn down(files: &Files) -> anyhow::Result<()> {
    require_machine(files)?;
    require_root()?;
    stop(files).await?;

    if is_configured_by_hand(files) {
        return print_line(
            "the agent is stopped, and `dmux up` starts it again. This gateway's switch and controller are configured by \
             hand, so they are left as they are",
        );
    }
    print_line("dmux is stopped on this machine. Its keys and data stay, and `dmux up` starts it again")
}

/// Whether the machine is a gateway whose controller is not one of `dmux up`.
fn is_configured_by_hand(files: &Files) -> bool {
    let lacks_controller =
        files.settings().is_ok_and(|settings| !settings.arguments.contains_key(&Subject::Controller));
    lacks_controller && files.configuration().exists()
}

/// Stops the daemons, and undoes their changes of the kernel.
pub(crate) async fn stop(files: &Files) -> anyhow::Result<()> {
    units::stop(files)?;
    if let Some(pid) = RunningAgent::find(files).and_then(|agent| agent.pid()) {
        kill_process(pid, Signal::TERM).context("the agent cannot be stopped; put sudo before the command")?;
    }
    patiently(async || {
        ensure!(RunningAgent::find(files).is_none(), "the agent does not stop");
        Ok(())
    })
    .await?;

    // An agent that has crashed has left them.
    forwarding::restore(&files.forwarding_record()).context("the kernel's IPv6 settings cannot be restored")?;
    firewall::remove_rules().context("dmux's rules cannot be removed from the firewall")?;
    delete(&files.machine_copy())
}
