//! The held lab that a command talks to if no option, variable or context names a controller.
//!
//! A change that is meant for a real network must never reach a lab, not even while the real controller is down. So
//! any sign of a real network on this machine rules the labs out.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_reuseaddr, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with};

use super::connection::LOCAL_PORT;
use crate::directories::ETC;
use crate::held_labs::{self, FoundLab, LabError};

/// Time for the kernel to accept or refuse a connection on the loopback interface.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The lab of this process. It is chosen once, so that a command that waits or watches never changes its network.
pub(super) fn find() -> &'static Result<Option<FoundLab>, LabError> {
    static FOUND: OnceLock<Result<Option<FoundLab>, LabError>> = OnceLock::new();
    FOUND.get_or_init(|| {
        let sockets = held_labs::sockets();
        if sockets.is_empty() || has_real_network() {
            return Ok(None);
        }
        held_labs::only_lab(&sockets)
    })
}

/// Whether this machine has a controller or a configuration of dmux.
pub(super) fn has_real_network() -> bool {
    std::env::var_os("DMUX_DIR").is_some()
        || has_configuration(Path::new(ETC))
        || has_listener((Ipv4Addr::LOCALHOST, LOCAL_PORT).into())
}

/// The package creates the directory empty. A directory that cannot be read may hold a configuration.
fn has_configuration(directory: &Path) -> bool {
    match std::fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Only a refusal proves that nothing listens, because a controller that hangs may let connections time out.
fn has_listener(address: SocketAddr) -> bool {
    !try_connection(address).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// If nothing listens, the socket may get the wanted port as its own, and connect to itself. SO_REUSEADDR then lets a
/// starting controller bind that port all the same.
fn try_connection(address: SocketAddr) -> io::Result<()> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    set_socket_reuseaddr(&socket, true)?;
    set_socket_timeout(&socket, Timeout::Send, Some(PROBE_TIMEOUT))?;
    Ok(connect(&socket, &address)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn any_file_is_a_configuration() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!has_configuration(&dir.path().join("missing")));
        assert!(!has_configuration(dir.path()));

        fs::write(dir.path().join("controller.toml"), "").unwrap();
        assert!(has_configuration(dir.path()));
    }

    #[test]
    fn a_controller_that_does_not_answer_is_still_a_controller() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(has_listener(listener.local_addr().unwrap()));
    }
}
