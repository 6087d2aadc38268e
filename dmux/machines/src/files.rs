//! The files of this machine.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use dmux_cli::input::read_text;
use dmux_cli::machine_folder::MachineFolder;
use dmux_controller::machines::replace_file;

use crate::settings::Settings;

const ETC: &str = "/etc/dmux";
/// The file with the [`Settings`], in the machine's directory.
pub(crate) const SETTINGS: &str = "options.toml";

#[derive(Debug, Clone, Args)]
pub struct Files {
    /// Directory of this machine's configuration and keys. The units use the default.
    #[arg(long, env = "DMUX_DIR", value_name = "DIR", default_value = ETC)]
    pub(super) dir: PathBuf,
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

    /// The kernel's settings from before the IPv6 router, which outlast a crash of the agent here.
    pub(super) fn forwarding_record(&self) -> PathBuf {
        self.machine().0.join("forwarding.json")
    }

    pub(super) fn settings(&self) -> anyhow::Result<Settings> {
        let file = self.machine().0.join(SETTINGS);
        let text = match read_text(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Settings::default()),
            read => read.with_context(|| file.display().to_string())?,
        };
        toml::from_str(&text).with_context(|| file.display().to_string())
    }

    pub(super) fn change_settings(&self, change: impl FnOnce(&mut Settings)) -> anyhow::Result<()> {
        let before = self.settings()?;
        let mut settings = before.clone();
        change(&mut settings);
        if settings != before {
            replace_file(&self.machine().0.join(SETTINGS), &toml::to_string(&settings)?, 0o644)?;
        }
        Ok(())
    }

    /// Creates the folders, and keeps other runs of `up` and `join` out while the result exists.
    pub(super) fn begin(&self) -> anyhow::Result<File> {
        fs::create_dir_all(self.machine().0).with_context(|| format!("{}: cannot be created", self.dir.display()))?;
        let lock = File::open(&self.dir)?;
        lock.try_lock().ok().context("another `dmux up` or `dmux join` is at work on this machine; wait for it")?;
        Ok(lock)
    }
}
