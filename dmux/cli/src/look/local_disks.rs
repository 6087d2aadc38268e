//! The directories of this machine that keep its daemons from starting. No daemon is there to report those.

use std::path::Path;

use dmux_api::states::{FindingKind, Severity};
use dmux_api::v1::Finding;
use dmux_controller::config::ConfigFile;
use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::gateway_backup::NETWORK;
use crate::machine_status;

/// For a status that no controller has answered.
pub(super) fn findings() -> Vec<Finding> {
    let dir = machine_status::directory();
    let mut needed = Vec::new();
    // An agent that has joined does without writing there.
    if !dir.join(NETWORK).exists() {
        needed.push(dir.join("machine"));
    }
    if let Ok(file) = ConfigFile::read(&dir.join("controller.toml")) {
        needed.push(file.data.clone());
    }
    needed.iter().filter_map(|directory| finding(directory)).collect()
}

fn finding(directory: &Path) -> Option<Finding> {
    let disk = statvfs(directory).ok()?;
    let (fault, remedy) = fault(disk.f_flag, disk.f_bavail)?;
    Some(Finding {
        kind: FindingKind::Disk.into(),
        // It need not be the only cause, so the state stays unknown.
        severity: Severity::Unknown.into(),
        cause: format!("{} on this machine {fault}", directory.display()),
        remedy: remedy.to_owned(),
        ..Finding::default()
    })
}

/// The fault and its remedy.
fn fault(flags: StatVfsMountFlags, free_blocks: u64) -> Option<(&'static str, &'static str)> {
    if flags.contains(StatVfsMountFlags::RDONLY) {
        return Some(("is read-only", "make it writable, and start dmux again"));
    }
    if free_blocks == 0 {
        return Some(("is full", "free some space, and start dmux again"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_takes_no_writes_is_named() {
        let cause = |flags, free_blocks| fault(flags, free_blocks).map(|(cause, _)| cause);
        assert_eq!(cause(StatVfsMountFlags::NOSUID, 1), None);
        assert_eq!(cause(StatVfsMountFlags::NOSUID, 0), Some("is full"));
        assert_eq!(cause(StatVfsMountFlags::RDONLY, 1), Some("is read-only"));
    }
}
