//! Directories that can be filled, and made read-only. Only the test's thread and what it starts see the mounts.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::thread::{UnshareFlags, unshare_unsafe};

fn sh(script: &str, directory: &Path) {
    dmux_lab::run(Command::new("sh").args(["-ec", script]).arg(directory)).unwrap();
}

/// Gives this thread its own mounts, and an empty /run, to which an agent copies a read-only directory.
pub fn separate_mounts() {
    // SAFETY: the table of file descriptors stays shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
    sh("mount --make-rprivate /; mount -t tmpfs none \"$0\"", Path::new("/run"));
}

/// A directory with a file system of its own.
pub struct Disk {
    directory: PathBuf,
    /// The root of the file system. The filler lies there, so that dmux does not take it for its data.
    root: PathBuf,
}

impl Disk {
    /// It is larger than the free space of which a controller warns.
    pub fn mount(directory: PathBuf, root: PathBuf) -> Self {
        fs::create_dir_all(&directory).unwrap();
        sh("mkdir \"$0\"; mount -t tmpfs -o size=300m,mode=755 none \"$0\"; mkdir \"$0/files\"", &root);
        dmux_lab::run(Command::new("mount").arg("--bind").arg(root.join("files")).arg(&directory)).unwrap();
        Self { directory, root }
    }

    pub fn fill(&self) {
        let mut filler = File::create(self.root.join("filler")).unwrap();
        let error = io::copy(&mut io::repeat(0), &mut filler).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    pub fn make_room(&self) {
        fs::remove_file(self.root.join("filler")).unwrap();
    }

    /// Files that are open stay writable, because Linux refuses to remount their file system.
    pub fn make_read_only(&self) {
        sh("mount --bind -o ro \"$0\" \"$0\"", &self.directory);
    }

    pub fn make_writable(&self) {
        sh("umount --lazy \"$0\"", &self.directory);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A failure leaves only empty directories behind.
        let _ = Command::new("umount").arg("--lazy").arg(&self.directory).arg(&self.root).status();
    }
}
