//! The files of this machine.
//!
//! The machine's directory is /etc/dmux/machine. Only if that is read-only, there is also a copy below /run (`read_only.rs`).

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use dmux_cli::directories::{ETC, STATE};
use dmux_cli::input::read_text;
use dmux_cli::machine_folder::MachineFolder;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::replace_file;
use dmux_kernel::file::{create_directories, sync_name};

use crate::read_only;
use crate::settings::Settings;

/// The file with the [`Settings`], in the machine's directory.
pub(crate) const SETTINGS: &str = "options.toml";
/// Only root can open it, so that no other user can hold up a command.
const COMMAND_LOCK: &str = "command.lock";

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

    /// The machine's directory, or the copy on which the agent works if that is read-only.
    pub(super) fn machine(&self) -> MachineFolder {
        let copy = self.machine_copy();
        MachineFolder(if copy.exists() { copy } else { self.stored_machine() })
    }

    /// The machine's directory that outlasts a boot.
    pub(super) fn stored_machine(&self) -> PathBuf {
        self.dir.join("machine")
    }

    pub(super) fn machine_copy(&self) -> PathBuf {
        read_only::copy_of(&self.stored_machine())
    }

    /// Whether changes of the machine's directory would fail, or be lost at the next boot.
    pub(super) fn is_read_only(&self) -> bool {
        self.machine_copy().exists() || read_only::is_read_only(&self.stored_machine())
    }

    /// Whether the agent cannot write, and has no copy yet.
    pub(super) fn needs_copy(&self) -> bool {
        self.is_read_only() && !self.machine_copy().exists()
    }

    pub(super) fn copy_if_needed(&self) -> anyhow::Result<()> {
        if !self.needs_copy() {
            return Ok(());
        }
        let stored = self.stored_machine();
        let copy = self.machine_copy();
        read_only::copy(&stored, &copy)
            .with_context(|| format!("{} is read-only, and cannot be copied to {}", stored.display(), copy.display()))
    }

    pub(super) fn require_writable(&self) -> anyhow::Result<()> {
        ensure!(
            !self.is_read_only(),
            "{} is read-only, or was so while the agent ran; make it writable, run `dmux down`, and repeat the command",
            self.stored_machine().display()
        );
        Ok(())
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

    /// The file from which a client's IPv6 addresses follow. A client of an earlier release has none, and uses /etc/machine-id.
    pub(super) fn client_identity(&self) -> PathBuf {
        self.machine().0.join("client-identity")
    }

    pub(super) fn settings(&self) -> anyhow::Result<Settings> {
        let file = self.stored_machine().join(SETTINGS);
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
            self.require_writable()?;
            replace_file(&self.stored_machine().join(SETTINGS), &toml::to_string(&settings)?, 0o644)?;
        }
        Ok(())
    }

    /// Creates the folders, and keeps other runs of `up`, `join` and `leave` out while the result exists.
    pub(super) fn begin(&self) -> anyhow::Result<File> {
        self.require_writable()?;
        let directory = self.stored_machine();
        create_directories(&directory).with_context(|| format!("{}: cannot be created", self.dir.display()))?;

        let path = directory.join(COMMAND_LOCK);
        let lock = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let lock = lock.with_context(|| format!("{}: cannot be written", path.display()))?;
        lock.try_lock().ok().context("another `dmux up`, `join` or `leave` is at work on this machine; wait for it")?;
        Ok(lock)
    }
}

/// Deletes a file or a directory, if it exists, so that no power cut brings it back. A link is not followed.
pub(super) fn delete(path: &Path) -> anyhow::Result<()> {
    let result = match fs::symlink_metadata(path) {
        Ok(file) if file.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => Err(error),
    };
    result.and_then(|()| sync_name(path)).with_context(|| format!("{}: cannot be deleted", path.display()))
}
