//! The checks that a command makes before it changes anything on this machine.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, ensure};
use rustix::thread::{CapabilitySet, capabilities};

use super::args::StartArgs;
use crate::agent::control::{Request, RunningAgent};
use crate::files::Files;
use crate::units;

/// Fails unless this process may change the machine's network.
pub(crate) fn require_root() -> anyhow::Result<()> {
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    ensure!(capabilities(None)?.effective.contains(needed), "this needs root; put sudo before the command");
    Ok(())
}

pub(crate) fn require_machine(files: &Files) -> anyhow::Result<()> {
    ensure!(
        files.machine().0.exists(),
        "{} has no machine: neither `dmux up` nor `dmux join` has run here",
        files.dir.display()
    );
    Ok(())
}

impl StartArgs {
    /// Checks that the daemons can start, before anything is changed.
    pub fn check(&self) -> anyhow::Result<()> {
        require_root()?;
        File::open("/dev/net/tun")
            .context("/dev/net/tun cannot be opened; run `modprobe tun`, or pass the device into the container")?;
        if self.foreground || RunningAgent::find(&self.files).is_some() {
            return Ok(());
        }

        ensure!(Path::new(units::SYSTEMD).exists(), "this machine has no systemd; add --foreground");
        ensure!(self.files.is_default(), "--dir: the units use /etc/dmux; omit it, or add --foreground");
        let is_installed = ["/usr/bin/dmux", "/usr/local/bin/dmux"].iter().any(|file| Path::new(file).exists());
        ensure!(
            is_installed,
            "the units need the binary: run `install {} /usr/local/bin/`",
            std::env::current_exe()?.display()
        );
        Ok(())
    }

    /// Fails if the running agent would not understand new options for its daemons.
    pub fn check_agent_is_current(&self) -> anyhow::Result<()> {
        ensure!(
            RunningAgent::find(&self.files).is_none_or(|agent| !agent.is_of_earlier_release()),
            "the agent still runs 0.1.1; restart it (`systemctl restart dmux-agent`), and repeat the command"
        );
        Ok(())
    }

    /// Whether the agent of 0.1.2 or earlier still runs, as between the installation of a release and the restart.
    pub async fn is_amid_upgrade(&self) -> bool {
        let Some(agent) = RunningAgent::find(&self.files) else { return false };
        agent.call(Request::Status).await.is_ok_and(|status| !status.translates_ports)
    }
}
