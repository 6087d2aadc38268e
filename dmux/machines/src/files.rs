//! The files of this machine.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use dmux_controller::machines::replace_file;
use serde::{Deserialize, Serialize};

use dmux_cli::input::read_text;
use dmux_cli::machine_folder::MachineFolder;

const ETC: &str = "/etc/dmux";

#[derive(Debug, Clone, Args)]
pub struct Files {
    /// Directory of this machine's configuration and keys. The units use the default.
    #[arg(long, env = "DMUX_DIR", value_name = "DIR", default_value = ETC)]
    pub(super) dir: PathBuf,
}

/// The choices of this machine's owner, in machine/options.toml.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Options {
    /// Its routers also serve clients that have not joined.
    pub serves_anybody: bool,
    /// The server's port for each group where it is not the group's own.
    pub ports: BTreeMap<String, u16>,
    /// Further arguments of each daemon.
    pub arguments: BTreeMap<String, Vec<String>>,
}

/// An agent that runs.
pub(crate) struct RunningAgent {
    pub pid: i32,
    /// The name of the site that it uses, or else empty.
    pub site: String,
}

impl Files {
    pub(super) fn is_default(&self) -> bool {
        self.dir == Path::new(ETC)
    }

    pub(super) fn machine(&self) -> MachineFolder {
        MachineFolder(self.dir.join("machine"))
    }

    pub(super) fn configuration(&self) -> PathBuf {
        self.dir.join("controller.toml")
    }

    pub(super) fn options(&self) -> anyhow::Result<Options> {
        let file = self.machine().0.join("options.toml");
        let text = match read_text(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            read => read,
        };
        text.map_err(anyhow::Error::new)
            .and_then(|text| Ok(toml::from_str(&text)?))
            .with_context(|| file.display().to_string())
    }

    pub(super) fn change_options(&self, change: impl FnOnce(&mut Options)) -> anyhow::Result<()> {
        let before = self.options()?;
        let mut options = before.clone();
        change(&mut options);
        if options != before {
            replace_file(&self.machine().0.join("options.toml"), &toml::to_string(&options)?, 0o644)?;
        }
        Ok(())
    }

    /// The file that a running agent locks. It has the agent's process id and site.
    pub(super) fn agent_lock(&self) -> PathBuf {
        self.machine().0.join("agent.lock")
    }

    pub(super) fn running_agent(&self) -> Option<RunningAgent> {
        let mut file = File::open(self.agent_lock()).ok().filter(|file| file.try_lock_shared().is_err())?;
        let mut text = String::new();
        file.read_to_string(&mut text).ok()?;
        let (pid, site) = text.split_once(' ')?;
        Some(RunningAgent { pid: pid.parse().ok()?, site: site.trim().to_owned() })
    }

    /// Creates the folders, and keeps other runs of `up` and `join` out while the result exists.
    pub(super) fn begin(&self) -> anyhow::Result<File> {
        fs::create_dir_all(self.machine().0).with_context(|| format!("{}: cannot be created", self.dir.display()))?;
        let lock = File::open(&self.dir)?;
        lock.try_lock().ok().context("another `dmux up` or `dmux join` is at work on this machine; wait for it")?;
        Ok(lock)
    }
}
