//! A small file system for each directory of the daemons, which can be filled or made read-only.

use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Above the free space at which a controller warns. Only the used part takes memory.
const SIZE: &str = "1g";
/// Room that is left for the filler, in case a daemon writes while the file system shrinks.
const FILLER_BYTES: u64 = 8 << 20;
const FILLER: &str = "filler";

#[derive(Debug, Clone, Copy)]
pub enum Defect {
    Full,
    /// The files that are open stay writable, because the kernel refuses to make their file system read-only.
    ReadOnly,
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Full => "full",
            Self::ReadOnly => "read-only",
        })
    }
}

/// From now on, only this thread and its later children see its mounts.
pub fn keep_mounts_private() {
    // SAFETY: the threads go on sharing their file descriptors.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
    mount("--make-rprivate", Path::new("/"));
}

pub struct Disk {
    directory: PathBuf,
}

impl Disk {
    /// The directory keeps its files. Call [`keep_mounts_private`] first.
    pub fn under(directory: PathBuf) -> Self {
        let original = directory.with_extension("original");
        fs::create_dir_all(&directory).unwrap();
        fs::rename(&directory, &original).unwrap();
        fs::create_dir(&directory).unwrap();

        mount(&format!("-t tmpfs -o size={SIZE},mode=700 none"), &directory);
        for file in fs::read_dir(original).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), directory.join(file.file_name())).unwrap();
        }
        Self { directory }
    }

    pub fn cause(&self, defect: Defect) {
        match defect {
            Defect::Full => {
                let usage = rustix::fs::statvfs(&self.directory).unwrap();
                let size = (usage.f_blocks - usage.f_bfree) * usage.f_frsize + FILLER_BYTES;
                mount(&format!("-o remount,size={size}"), &self.directory);

                let mut filler = fs::File::create(self.directory.join(FILLER)).unwrap();
                let error = std::io::copy(&mut std::io::repeat(0), &mut filler).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::StorageFull);
            }
            Defect::ReadOnly => {
                mount(&format!("--bind -o ro {}", self.directory.display()), &self.directory);
                let error = fs::File::create(self.directory.join(FILLER)).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem);
            }
        }
    }

    pub fn repair(&self, defect: Defect) {
        match defect {
            Defect::Full => {
                fs::remove_file(self.directory.join(FILLER)).unwrap();
                mount(&format!("-o remount,size={SIZE}"), &self.directory);
            }
            Defect::ReadOnly => self.unmount().unwrap(),
        }
    }

    fn unmount(&self) -> dmux_lab::Result<()> {
        dmux_lab::run(Command::new("umount").arg("--lazy").arg(&self.directory)).map(drop)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A mount point would keep the test's folder from being deleted, and nothing worse.
        let _ = self.unmount();
    }
}

fn mount(options: &str, directory: &Path) {
    dmux_lab::run(Command::new("mount").args(options.split(' ')).arg(directory)).unwrap();
}
