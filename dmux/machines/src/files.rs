//! The files of this machine.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use dmux_cli::input::read_text;
use dmux_cli::machine_folder::MachineFolder;
use dmux_cli::machine_status::ETC;
use dmux_cli::set_up::site_cmd::STATE;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::replace_file;

use crate::settings::Settings;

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

    /// The data directory of this machine's controller, also before it has a configuration.
    pub(super) fn data(&self) -> PathBuf {
        match ConfigFile::read(&self.configuration()) {
            Ok(site) => site.data.clone(),
            Err(_) if self.is_default() => STATE.into(),
            Err(_) => self.dir.join("data"),
        }
    }

    /// Whether a controller has stored anything. Only root can tell.
    pub(super) fn has_data(&self) -> bool {
        fs::read_dir(self.data()).is_ok_and(|mut files| files.next().is_some())
    }

    /// Empties the data directory. It stays, because the package has given it to the controller's user.
    pub(super) fn delete_data(&self) -> anyhow::Result<()> {
        let Ok(entries) = fs::read_dir(self.data()) else { return Ok(()) };
        for entry in entries {
            delete(&entry?.path())?;
        }
        Ok(())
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

    /// Creates the folders, and keeps other runs of `up`, `join` and `leave` out while the result exists.
    pub(super) fn begin(&self) -> anyhow::Result<File> {
        fs::create_dir_all(self.machine().0).with_context(|| format!("{}: cannot be created", self.dir.display()))?;
        let lock = File::open(&self.dir)?;
        lock.try_lock().ok().context("another `dmux up`, `join` or `leave` is at work on this machine; wait for it")?;
        Ok(lock)
    }
}

/// Deletes a file or a directory, if it exists. A link is not followed.
pub(super) fn delete(path: &Path) -> anyhow::Result<()> {
    let result = match fs::symlink_metadata(path) {
        Ok(file) if file.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    result.with_context(|| format!("{}: cannot be deleted", path.display()))
}
