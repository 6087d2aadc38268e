//! Finds the held labs of this user, and sends requests to them. `dmux lab exec`, `kill` and `start` use this, and so
//! does each command of an operator that has no other controller. The labs answer in the crate of the scenarios.
//!
//! A held lab's only record is its Unix socket, which network namespaces share. The socket may be in a directory that
//! all users can write, so both its file and the process behind it must belong to this user.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use rustix::net::sockopt::socket_peercred;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The variable that selects a lab by the path of its socket.
pub const SOCKET_VARIABLE: &str = "DMUX_LAB";
/// Maximum length of a request or an answer.
pub const MAX_MESSAGE: u64 = 1 << 16;
/// The beginning and the end of the name of each lab's socket.
const SOCKET_PREFIX: &str = "dmux-lab-";
const SOCKET_SUFFIX: &str = ".socket";
/// Time for a lab's description, and for its other answers, which may wait for processes.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// A request to a lab. Each connection carries one request and its answer, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Describe,
    Enter(String),
    Kill(String),
    Start(String),
}

/// A lab's answer.
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    Description(Description),
    Entrance(Entrance),
    Done(String),
    Refused(String),
}

/// What an operator's command needs to know about a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The name, as in `dmux lab NAME`.
    pub name: String,
    /// The addresses of its API, separated by commas.
    pub api: String,
    /// The [`network_namespace`] in which the lab was started, and in which these addresses are valid.
    pub network: String,
}

/// The way into a machine of a lab.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entrance {
    /// Files of its namespaces, by the names of `nsenter`.
    pub namespaces: Vec<(String, String)>,
    /// The lab's directory.
    pub dir: PathBuf,
    /// Addresses of the controllers' APIs, if the machine can reach them.
    pub api: Option<String>,
}

/// The reason why no lab has answered.
#[derive(Debug, Error)]
pub enum LabError {
    #[error("no lab is held at {}: run `dmux lab --hold`, and wait until it prints its commands", .0.display())]
    Missing(PathBuf),
    #[error("no lab is held at {}: its lab was killed; run `dmux lab --hold` for a new one", .0.display())]
    Stale(PathBuf),
    #[error("{} belongs to another user; set {SOCKET_VARIABLE} to the path that your own lab prints", .0.display())]
    Foreign(PathBuf),
    #[error("the lab at {} does not answer ({cause}); resume it if it is suspended, or else end it", socket.display())]
    Unresponsive { socket: PathBuf, cause: io::Error },
    #[error("the lab at {} is of another release; start it again", .0.display())]
    OtherRelease(PathBuf),
    #[error("several labs are held; end all but one, or select one with {}", choices(.0))]
    Several(Vec<FoundLab>),
}

/// A held lab that has answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundLab {
    pub socket: PathBuf,
    pub description: Description,
}

/// One line, because `dmux status` shows it as the cause of a problem.
fn choices(labs: &[FoundLab]) -> String {
    let mut choices = Vec::new();
    for FoundLab { socket, description } in labs {
        choices.push(format!("`export {SOCKET_VARIABLE}={}` (the lab {})", socket.display(), description.name));
    }
    choices.join(" or ")
}

/// The name of this process's network namespace.
pub fn network_namespace() -> String {
    fs::read_link("/proc/self/ns/net").unwrap_or_default().display().to_string()
}

fn selected_socket() -> Option<PathBuf> {
    env::var_os(SOCKET_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn socket_directory() -> PathBuf {
    env::var_os("XDG_RUNTIME_DIR").filter(|path| !path.is_empty()).map_or_else(env::temp_dir, PathBuf::from)
}

fn socket_named(distinction: &str) -> PathBuf {
    let user = env::var("USER").unwrap_or_default();
    socket_directory().join(format!("{SOCKET_PREFIX}{user}{distinction}{SOCKET_SUFFIX}"))
}

/// The socket that the variable selects, or else that of the user's first lab.
pub fn first_socket() -> PathBuf {
    selected_socket().unwrap_or_else(|| socket_named(""))
}

/// The socket for a lab in this process, if [`first_socket`] is taken.
pub fn further_socket() -> PathBuf {
    socket_named(&format!("-{}", std::process::id()))
}

/// The socket that the variable selects, or else those of all labs of this user. Some may be stale.
pub fn sockets() -> Vec<PathBuf> {
    match selected_socket() {
        Some(socket) => vec![socket],
        None => sockets_in(&socket_directory()),
    }
}

fn sockets_in(directory: &Path) -> Vec<PathBuf> {
    let mut sockets = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let has_name_of_lab = name.starts_with(SOCKET_PREFIX) && name.ends_with(SOCKET_SUFFIX);
        if has_name_of_lab && is_own_socket(&entry.path()) {
            sockets.push(entry.path());
        }
    }
    sockets.sort();
    sockets
}

/// Follows no symbolic link, because another user could point one at any socket.
fn is_own_socket(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket() && file.uid() == geteuid().as_raw())
}

/// Whether the other end of a connection is a process of this user.
pub fn is_own_user(stream: impl AsFd) -> bool {
    socket_peercred(stream).is_ok_and(|peer| peer.uid == geteuid())
}

/// Connects to a lab of this user. Removes the socket of a lab that was killed, so that it is reported only once.
pub fn connect(socket: &Path) -> Result<UnixStream, LabError> {
    match UnixStream::connect(socket) {
        Ok(stream) if is_own_user(&stream) => Ok(stream),
        Ok(_) => Err(LabError::Foreign(socket.to_owned())),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(LabError::Foreign(socket.to_owned())),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused && is_own_socket(socket) => {
            // Another command may have removed it.
            let _ = fs::remove_file(socket);
            Err(LabError::Stale(socket.to_owned()))
        }
        Err(_) => Err(LabError::Missing(socket.to_owned())),
    }
}

/// Sends a request to a lab, and blocks until it answers.
pub fn ask(socket: &Path, request: &Request) -> Result<Answer, LabError> {
    let stream = connect(socket)?;
    let message =
        exchange(stream, request).map_err(|cause| LabError::Unresponsive { socket: socket.to_owned(), cause })?;
    serde_json::from_slice(&message).map_err(|_| LabError::OtherRelease(socket.to_owned()))
}

fn exchange(mut stream: UnixStream, request: &Request) -> io::Result<Vec<u8>> {
    let timeout = if matches!(request, Request::Describe) { DESCRIPTION_TIMEOUT } else { ANSWER_TIMEOUT };
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(&serde_json::to_vec(request)?)?;
    stream.shutdown(Shutdown::Write)?;

    let mut message = Vec::new();
    match stream.take(MAX_MESSAGE).read_to_end(&mut message) {
        Ok(_) => Ok(message),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
        Err(error) => Err(error),
    }
}

/// The only lab at these sockets that was started in this network namespace. `None` if there is none.
///
/// The namespace keeps the commands on a lab's own machines, and those of tests, away from the labs outside.
pub fn only_lab(sockets: &[PathBuf]) -> Result<Option<FoundLab>, LabError> {
    let mut labs = Vec::new();
    let mut stale = None;
    for socket in sockets {
        match ask(socket, &Request::Describe) {
            Ok(Answer::Description(description)) => labs.push(FoundLab { socket: socket.clone(), description }),
            Ok(_) => return Err(LabError::OtherRelease(socket.clone())),
            Err(LabError::Missing(_)) => {}
            Err(error @ LabError::Stale(_)) => stale = Some(error),
            Err(error) => return Err(error),
        }
    }

    let network = network_namespace();
    labs.retain(|lab| lab.description.network == network);
    match (labs.len(), stale) {
        (0, Some(stale)) => Err(stale),
        (0 | 1, _) => Ok(labs.pop()),
        _ => Err(LabError::Several(labs)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Listens as a lab that answers each request with this message.
    fn listen(directory: &Path, name: &str, message: Vec<u8>) -> PathBuf {
        let socket = directory.join(format!("dmux-lab-{name}.socket"));
        let listener = UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                stream.read_to_end(&mut Vec::new()).unwrap();
                stream.write_all(&message).unwrap();
            }
        });
        socket
    }

    fn hold(directory: &Path, name: &str, network: String) -> FoundLab {
        let description = Description { name: name.into(), api: "127.0.0.1:1".into(), network };
        let message = serde_json::to_vec(&Answer::Description(description.clone())).unwrap();
        FoundLab { socket: listen(directory, name, message), description }
    }

    /// A socket that is bound but does not listen refuses connections, as that of a killed lab does.
    fn leave_stale_socket(directory: &Path) -> PathBuf {
        use rustix::net::{AddressFamily, SocketAddrUnix, SocketType, bind, socket};
        let path = directory.join("dmux-lab-killed.socket");
        let socket = socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap();
        bind(socket, &SocketAddrUnix::new(&path).unwrap()).unwrap();
        path
    }

    #[test]
    fn the_only_lab_of_this_namespace_is_found_beside_a_stale_socket() {
        let dir = tempfile::tempdir().unwrap();
        let lab = hold(dir.path(), "cloud", network_namespace());
        hold(dir.path(), "elsewhere", "net:[1]".into());
        leave_stale_socket(dir.path());
        assert_eq!(only_lab(&sockets_in(dir.path())).unwrap(), Some(lab));
    }

    #[test]
    fn several_labs_are_listed_with_the_commands_that_select_them() {
        let dir = tempfile::tempdir().unwrap();
        let labs = ["cloud", "groups"].map(|name| hold(dir.path(), name, network_namespace()));
        let error = only_lab(&sockets_in(dir.path())).unwrap_err().to_string();
        for FoundLab { socket, description } in labs {
            let line = format!("`export DMUX_LAB={}` (the lab {})", socket.display(), description.name);
            assert!(error.contains(&line), "{error}");
        }
    }

    #[test]
    fn a_stale_socket_is_reported_once() {
        let dir = tempfile::tempdir().unwrap();
        let sockets = [leave_stale_socket(dir.path())];
        assert!(matches!(only_lab(&sockets), Err(LabError::Stale(_))));
        assert_eq!(only_lab(&sockets).unwrap(), None);
    }

    #[test]
    fn a_file_that_is_no_socket_is_not_removed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(matches!(connect(file.path()), Err(LabError::Missing(_))));
        assert!(file.path().exists());
    }

    #[test]
    fn a_lab_that_does_not_know_the_request_is_of_another_release() {
        let dir = tempfile::tempdir().unwrap();
        let socket = listen(dir.path(), "old", Vec::new());
        assert!(matches!(only_lab(&[socket]), Err(LabError::OtherRelease(_))));
    }

    #[test]
    fn a_symbolic_link_is_no_lab() {
        let dir = tempfile::tempdir().unwrap();
        let lab = hold(dir.path(), "cloud", network_namespace());
        symlink(&lab.socket, dir.path().join("dmux-lab-link.socket")).unwrap();
        assert_eq!(sockets_in(dir.path()), [lab.socket]);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_socket_of_another_user_is_no_lab() {
        const NOBODY: u32 = 65_534;
        let dir = tempfile::tempdir().unwrap();
        let lab = hold(dir.path(), "planted", network_namespace());
        std::os::unix::fs::chown(lab.socket, Some(NOBODY), None).unwrap();
        assert!(sockets_in(dir.path()).is_empty());
    }
}
