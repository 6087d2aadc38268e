//! The limit of a daemon's open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard one. The usual 1024 files are fewer than the connections that the listeners of a
/// daemon accept, so idle connections to one port would take the descriptors of all others.
pub fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // With the old limit, only fewer sockets fit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}
