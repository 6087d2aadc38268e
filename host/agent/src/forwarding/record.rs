//! The file with the kernel's settings from before dmux turned forwarding on.
//!
//! [`ClientForwarding`](super::ClientForwarding) writes it before it changes anything, so that the settings can be
//! restored after a crash. A reboot resets them anyway, so the record names the boot to which it belongs.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dmux_kernel::file::{Access, Replacement};
use serde::{Deserialize, Serialize};

use super::about;
use super::settings::Settings;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const NAMESPACE: &str = "/proc/thread-self/ns/net";

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    boot: Boot,
    former: Settings,
}

/// The lifetime of the kernel's settings. A container that restarts keeps the boot id, and gets a new namespace.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Boot {
    id: String,
    namespace: u64,
}

impl Boot {
    fn current() -> io::Result<Self> {
        let id = fs::read_to_string(BOOT_ID).map_err(|error| about(Path::new(BOOT_ID), error))?;
        let namespace = fs::metadata(NAMESPACE).map_err(|error| about(Path::new(NAMESPACE), error))?;
        Ok(Self { id: id.trim().to_owned(), namespace: namespace.ino() })
    }
}

/// The recorded settings. `None` without the file, or if it is from an earlier boot.
pub(super) fn read(file: &Path) -> io::Result<Option<Settings>> {
    let bytes = match fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(about(file, error)),
    };
    let Ok(record) = serde_json::from_slice::<Record>(&bytes) else {
        let text = "the file is damaged; remove it, and reboot to restore the kernel's IPv6 settings";
        return Err(about(file, io::Error::new(io::ErrorKind::InvalidData, text)));
    };
    if record.boot != Boot::current()? {
        return Ok(None);
    }
    Ok(Some(record.former))
}

/// Records the settings for this boot.
pub(super) fn write(file: &Path, former: &Settings) -> io::Result<()> {
    let record = Record { boot: Boot::current()?, former: former.clone() };
    let bytes = serde_json::to_vec(&record)?;
    Replacement::of(file, Access::USUAL).by_only_writer().write(&bytes).map_err(|error| about(file, error))
}

/// Removes the file if it exists.
pub(super) fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(about(file, error)),
        _ => Ok(()),
    }
}
