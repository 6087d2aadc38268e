//! The options that `dmux up` and `dmux join` have in common.

use std::fs;

use anyhow::ensure;
use clap::Args;
use dmux_controller::machines::check_machine_name;

use crate::files::Files;
use crate::settings::Settings;

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// Name of this machine [default: its host name].
    #[arg(long)]
    pub name: Option<String>,
    /// Run the daemons in this process until Ctrl-C, in place of systemd units.
    #[arg(long)]
    pub foreground: bool,
    /// Let this machine's routers also serve clients that have not joined.
    #[arg(long)]
    serve_anybody: bool,
    /// Undo --serve-anybody.
    #[arg(long, conflicts_with = "serve_anybody")]
    only_joined: bool,
    /// Succeed once this machine is connected, although its services may not work yet, as before a server is installed.
    #[arg(long)]
    pub(super) no_check: bool,
    #[command(flatten)]
    pub files: Files,
}

impl StartArgs {
    pub fn name(&self) -> anyhow::Result<String> {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let name = self.name.as_deref().or(host.trim().split('.').next()).unwrap_or_default();
        check_machine_name(name)?;
        Ok(name.to_owned())
    }

    /// Refuses another name for a machine that has one. The network adds a number to a name that was taken.
    pub fn check_name_is(&self, present: &str) -> anyhow::Result<()> {
        let Some(given) = &self.name else { return Ok(()) };
        let number = present.strip_prefix(given).and_then(|rest| rest.strip_prefix('+'));
        ensure!(
            present == given || number.is_some_and(|number| number.parse::<u32>().is_ok()),
            "--name: this machine is {present}, and keeps its name until `dmux leave`; omit the option"
        );
        Ok(())
    }

    /// Stores the options that `dmux up` and `dmux join` have in common.
    pub fn apply_to(&self, settings: &mut Settings) {
        if self.serve_anybody {
            settings.serves_anybody = true;
        }
        if self.only_joined {
            settings.serves_anybody = false;
        }
    }
}
