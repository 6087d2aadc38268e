//! Sockets at which running daemons answer `dmux client status` and `dmux router status`.
//!
//! They are abstract (unix(7)): the kernel keeps their names for each network namespace, as those of devices, and removes
//! them with the process. So there are no stale files, and no directory that a service's user must be able to write.
//!
//! ```text
//!  dmux client status ──connect──▶ socket task ──request──▶ run loop of the daemon
//!                     ◀───JSON────             ◀──status───
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::future::pending;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use rustix::process::geteuid;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// Time for a measurement before the answer: longer than the timeout of probes.
const MEASUREMENT: Duration = Duration::from_millis(1500);
/// Interval at which the socket task checks whether the measurement is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time for a reader to take the answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a failed `accept`, for example because the process has too many open files.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Time for the whole answer, also if other readers are served first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of an answer.
const MAX_ANSWER: u64 = 1 << 20;
/// State of a listening socket in /proc/net/unix: `__SO_ACCEPTCON`.
const LISTENING: &str = "00010000";
/// User ids of people, as in /etc/login.defs. Services have others.
const PEOPLE: RangeInclusive<u32> = 1000..=60_000;

/// A daemon with a status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Daemon {
    /// `dmux client`, named by its TUN device, or by the address of its `--socket`.
    Client,
    /// `dmux router`, named by its address and port.
    Router,
}

impl fmt::Display for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::Router => "router",
        })
    }
}

/// Path of a daemon's socket; the first byte marks an abstract name.
fn socket_path(kind: impl fmt::Display, name: &str) -> String {
    format!("\0dmux/{kind}/{name}")
}

/// The status of a daemon.
pub trait Status: Serialize + Send + 'static {
    /// Whether a measurement has begun for this status. The socket task then requests the status again.
    fn is_measuring(&self) -> bool {
        false
    }
}

/// A status that needs no measurement.
#[derive(Debug, Serialize)]
pub struct Json<T>(pub T);

impl<T: Serialize + Send + 'static> Status for Json<T> {}

/// Requests for the status, for the run loop of a daemon. By default there are none.
#[derive(Debug)]
pub struct StatusRequests<T>(Option<mpsc::Receiver<oneshot::Sender<T>>>);

impl<T> Default for StatusRequests<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> StatusRequests<T> {
    /// The next request; pending forever without a socket. Cancel safe.
    #[doc(hidden)]
    pub async fn next(&mut self) -> oneshot::Sender<T> {
        if let Some(requests) = &mut self.0
            && let Some(request) = requests.recv().await
        {
            return request;
        }
        pending().await
    }
}

/// Opens a daemon's socket. The daemon runs without one if that fails. Must be called within a tokio runtime.
pub fn listen<T: Status>(daemon: Daemon, name: &str) -> StatusRequests<T> {
    listen_as(&daemon.to_string(), name)
}

/// As [`listen`], for the daemon of another command. [`Daemon`] cannot gain variants, because programs match on it.
pub fn listen_as<T: Status>(daemon: &str, name: &str) -> StatusRequests<T> {
    let listener = match UnixListener::bind(socket_path(daemon, name)) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, name, "`dmux {daemon} status` will not show this {daemon}: its socket cannot be opened");
            return StatusRequests::default();
        }
    };
    let (requests, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        if let Err(error) = answer(stream, &requests).await {
                            tracing::debug!(%error, "a request for the status was not answered");
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot accept a request for the status");
                        sleep(ACCEPT_RETRY).await;
                    }
                },
                () = requests.closed() => return,
            }
        }
    });
    StatusRequests(Some(receiver))
}

/// Answers one connection.
async fn answer<T: Status>(mut stream: UnixStream, requests: &mpsc::Sender<oneshot::Sender<T>>) -> io::Result<()> {
    let deadline = Instant::now() + MEASUREMENT;
    let status = loop {
        let (reply, status) = oneshot::channel();
        requests.send(reply).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        let status = status.await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        if !status.is_measuring() || Instant::now() >= deadline {
            break status;
        }
        sleep(POLL_INTERVAL).await;
    };
    let document = serde_json::to_vec(&status)?;
    timeout(WRITE_TIMEOUT, stream.write_all(&document)).await?
}

/// Reason why a daemon's status is not available.
#[derive(Debug, Error)]
pub enum StatusError {
    /// No daemon has this name.
    #[error("no `dmux {daemon}` named {name} runs in this network namespace; `dmux {daemon} status` lists all that do")]
    NotRunning { daemon: Daemon, name: String },
    /// Any process can take an abstract name, so only the answers of services and of the user's own processes count.
    #[error("the status of {name} comes from a process of user {user}; run this command as that user")]
    OtherUser { name: String, user: u32 },
    /// The run loop does not answer.
    #[error("`dmux {daemon}` ({name}) runs and does not answer; its log may have the reason")]
    Silent { daemon: Daemon, name: String },
    /// The answer has another format.
    #[error("the response of `dmux {daemon}` ({name}) cannot be read: {source}; is it of another release?")]
    Format { daemon: Daemon, name: String, source: serde_json::Error },
    /// The socket fails.
    #[error("the status of {name} cannot be read: {source}")]
    Socket { name: String, source: io::Error },
}

/// The status of a running daemon in this network namespace.
pub async fn query<T: DeserializeOwned>(daemon: Daemon, name: &str) -> Result<T, StatusError> {
    let own_name = || name.to_owned();
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::ConnectionRefused => StatusError::NotRunning { daemon, name: own_name() },
        _ => StatusError::Socket { name: own_name(), source },
    };
    let answer = timeout(ANSWER_TIMEOUT, read(&socket_path(daemon, name))).await;
    let (user, document) = answer.map_err(|_| StatusError::Silent { daemon, name: own_name() })?.map_err(failed)?;
    if !is_trusted(user, geteuid().as_raw()) {
        return Err(StatusError::OtherUser { name: own_name(), user });
    }
    if document.is_empty() {
        return Err(StatusError::Silent { daemon, name: own_name() });
    }
    serde_json::from_slice(&document).map_err(|source| StatusError::Format { daemon, name: own_name(), source })
}

/// The daemons of [`listen_as`] in this network namespace, by name.
pub async fn query_all<T: DeserializeOwned>(daemon: &str) -> io::Result<Vec<(String, io::Result<T>)>> {
    let mut all = Vec::new();
    for name in names(daemon)? {
        let status = query_as(daemon, &name).await;
        all.push((name, status));
    }
    Ok(all)
}

/// The status of one daemon of [`listen_as`].
pub async fn query_as<T: DeserializeOwned>(daemon: &str, name: &str) -> io::Result<T> {
    let (user, document) = timeout(ANSWER_TIMEOUT, read(&socket_path(daemon, name))).await??;
    if !is_trusted(user, geteuid().as_raw()) {
        return Err(io::Error::other(format!("it is a process of user {user}; run this command as that user")));
    }
    Ok(serde_json::from_slice(&document)?)
}

/// The user of a socket's process, and its answer if that user is trusted.
async fn read(path: &str) -> io::Result<(u32, Vec<u8>)> {
    let stream = UnixStream::connect(path).await?;
    let user = stream.peer_cred()?.uid();
    let mut document = Vec::new();
    if is_trusted(user, geteuid().as_raw()) {
        stream.take(MAX_ANSWER).read_to_end(&mut document).await?;
    }
    Ok((user, document))
}

fn is_trusted(user: u32, own: u32) -> bool {
    user == own || !PEOPLE.contains(&user)
}

/// Names of the running daemons in this network namespace.
pub fn running(daemon: Daemon) -> io::Result<Vec<String>> {
    names(daemon)
}

fn names(daemon: impl fmt::Display) -> io::Result<Vec<String>> {
    // Other programs' names may be no UTF-8.
    Ok(parse_sockets(&String::from_utf8_lossy(&fs::read("/proc/thread-self/net/unix")?), daemon))
}

/// Parses /proc/net/unix: address, references, protocol, flags, type, state, inode, name. An abstract name begins with @.
fn parse_sockets(sockets: &str, daemon: impl fmt::Display) -> Vec<String> {
    let prefix = format!("@dmux/{daemon}/");
    let names = sockets.lines().filter_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [_, _, _, LISTENING, _, _, _, name] = columns[..] else { return None };
        name.strip_prefix(&prefix).map(str::to_owned)
    });
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Answers {
        number: u32,
        #[serde(skip)]
        is_measuring: bool,
    }

    impl Status for Answers {
        fn is_measuring(&self) -> bool {
            self.is_measuring
        }
    }

    /// A name that no other test process has.
    fn own_name(test: &str) -> String {
        format!("{test}-{}", std::process::id())
    }

    #[tokio::test]
    async fn a_running_daemon_answers_after_its_measurement() {
        let name = own_name("answers");
        let mut requests = listen::<Answers>(Daemon::Client, &name);
        let daemon = tokio::spawn(async move {
            for number in 1..u32::MAX {
                let reply = requests.next().await;
                // The receiver is dropped only if the test has failed.
                let _ = reply.send(Answers { number, is_measuring: number < 3 });
            }
        });
        assert!(running(Daemon::Client).unwrap().contains(&name));
        assert!(!running(Daemon::Router).unwrap().contains(&name));
        for number in [3, 4] {
            let expected = Answers { number, is_measuring: false };
            assert_eq!(query::<Answers>(Daemon::Client, &name).await.unwrap(), expected);
        }
        // A second daemon of this name runs without a socket, and the first one keeps its own.
        assert!(listen::<Answers>(Daemon::Client, &name).0.is_none());
        assert_eq!(query::<Answers>(Daemon::Client, &name).await.unwrap().number, 5);

        daemon.abort();
        assert!(daemon.await.unwrap_err().is_cancelled());
        // The socket task ends with the run loop.
        while running(Daemon::Client).unwrap().contains(&name) {
            tokio::task::yield_now().await;
        }
        let error = query::<Answers>(Daemon::Client, &name).await.unwrap_err();
        assert!(matches!(error, StatusError::NotRunning { .. }), "{error}");
    }

    #[tokio::test]
    async fn an_answer_of_another_format_is_an_error() {
        #[derive(Debug, Serialize)]
        struct Other {}
        impl Status for Other {}
        let name = own_name("format");
        let mut requests = listen::<Other>(Daemon::Router, &name);
        let (answer, ()) = tokio::join!(query::<Answers>(Daemon::Router, &name), async {
            let reply = requests.next().await;
            let _ = reply.send(Other {});
        });
        assert!(matches!(answer, Err(StatusError::Format { .. })), "{answer:?}");
    }

    #[test]
    fn listening_sockets_are_found_by_their_names() {
        let sockets = "Num       RefCount Protocol Flags    Type St Inode Path\n\
                       0000000000000000: 00000002 00000000 00010000 0001 01 20417 @dmux/client/dmux1\n\
                       0000000000000000: 00000003 00000000 00000000 0001 03 20418 @dmux/client/dmux2\n\
                       0000000000000000: 00000002 00000000 00010000 0001 01 20419 @dmux/client/dmux0\n\
                       0000000000000000: 00000002 00000000 00010000 0001 01 20420 @dmux/router/203.0.113.7:51700\n\
                       0000000000000000: 00000002 00000000 00010000 0001 01 20421 /run/dmux/client/dmux3\n\
                       0000000000000000: 00000003 00000000 00000000 0001 03 20422\n";
        assert_eq!(parse_sockets(sockets, Daemon::Client), ["dmux0", "dmux1"]);
        assert_eq!(parse_sockets(sockets, Daemon::Router), ["203.0.113.7:51700"]);
    }

    #[test]
    fn other_people_cannot_answer_for_a_daemon() {
        assert!([0, 999, 61_184, 65_534, 1001].into_iter().all(|user| is_trusted(user, 1001)));
        assert!(!is_trusted(1002, 1001) && !is_trusted(1002, 0));
    }
}
