//! The replacement of a file, which neither a crash nor a reader sees half done.

use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// Writes a file whole or not at all, unless it has these bytes. A file that root writes gets the owner of its directory.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(());
    }

    // A random name, because two processes may write at once.
    let beside = path.with_extension(format!("{:x}", RandomState::new().hash_one(path)));
    write_and_rename(&beside, path, bytes, mode).map_err(|error| {
        // It may not have been created.
        let _ = fs::remove_file(&beside);
        io::Error::new(error.kind(), format!("{}: cannot be written: {error}", path.display()))
    })
}

fn write_and_rename(beside: &Path, path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let directory = File::open(path.parent().unwrap_or(Path::new(".")))?;
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(beside)?;
    let owner = directory.metadata()?;
    if file.metadata()?.uid() == 0 {
        fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    }
    file.set_permissions(Permissions::from_mode(mode))?;

    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(beside, path)?;
    directory.sync_all()
}
