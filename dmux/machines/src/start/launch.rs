//! The start of a machine's daemons: as systemd units, or in this process.

use std::fs::File;

use anyhow::Context;

use super::args::StartArgs;
use super::patience::patiently;
use crate::agent::control::{Request, RunningAgent};
use crate::{agent, units};

pub(super) const NOT_CONNECTED: &str = "this machine is set up, but not connected yet; `dmux up` looks again";

impl StartArgs {
    /// Starts the daemons that do not run, and meanwhile does the `rest`. `lock` is that of [`Files::begin`].
    pub(crate) async fn start(
        &self,
        lock: Option<File>,
        rest: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let rest = async move {
            // A running agent has to start the controller of a new site, which the rest may wait for.
            self.reload_agent().await?;
            rest.await?;
            drop(lock);
            Ok(())
        };

        let is_running = RunningAgent::find(&self.files).is_some();
        if !is_running && self.foreground {
            return self.run_in_foreground(rest).await;
        }
        // An agent in another process's foreground runs the daemons itself.
        if !is_running || units::is_active(&self.files, "dmux-agent") {
            units::start(&self.files)?;
        }
        rest.await
    }

    /// Runs the agent until a signal comes or the `rest` fails.
    async fn run_in_foreground(&self, rest: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let mut outcome = Ok(());
        let terminated = dmux_cli::signals::terminated()?;
        let stop = async {
            tokio::select! {
                () = terminated => {}
                Err(error) = rest => outcome = Err(error),
            }
        };
        agent::run(&self.files, true, stop).await?;
        outcome
    }

    pub(super) fn agent(&self) -> anyhow::Result<RunningAgent> {
        RunningAgent::find(&self.files).context("its agent does not run; see `sudo journalctl -u dmux-agent`")
    }

    /// Has the agent read the files that this command has changed.
    pub(crate) async fn reload_agent(&self) -> anyhow::Result<()> {
        patiently(async || self.agent()?.call(Request::Reload).await).await.context(NOT_CONNECTED)?;
        Ok(())
    }
}
