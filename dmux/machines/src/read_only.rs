//! A machine whose /etc is read-only. Its agent works on a copy of the machine's directory below /run.
//!
//! The key never changes, so the agent gets new certificates after each boot, also if those in /etc have expired.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use dmux_wire::checksum::crc32c;
use rustix::fs::{StatVfsMountFlags, statvfs};

/// The `RuntimeDirectory` of the agent's unit.
const COPIES: &str = "/run/dmux-agent";

pub(crate) fn is_read_only(directory: &Path) -> bool {
    statvfs(directory).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// The place for the copy of a directory.
pub(crate) fn copy_of(directory: &Path) -> PathBuf {
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    Path::new(COPIES).join(format!("machine-{:08x}", crc32c(absolute.as_os_str().as_encoded_bytes())))
}

/// Copies the files and links of a directory. The copy appears as a whole.
pub(crate) fn copy(directory: &Path, to: &Path) -> io::Result<()> {
    let draft = to.with_extension("draft");
    if draft.exists() {
        fs::remove_dir_all(&draft)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&draft)?;

    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let target = draft.join(entry.file_name());
        let kind = entry.file_type()?;
        if kind.is_symlink() {
            symlink(fs::read_link(entry.path())?, target)?;
        } else if kind.is_file() && entry.path().extension().is_none_or(|extension| extension != "lock") {
            fs::copy(entry.path(), target)?;
        }
    }
    fs::rename(draft, to)
}
