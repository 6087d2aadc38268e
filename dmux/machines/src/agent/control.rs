//! How commands reach the agent: machine/agent.sock takes one request in JSON for each connection, and returns the
//! agent's status. machine/agent.lock keeps a second agent out, and has the process id.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use dmux_cli::machine_status::Check;
use rustix::process::Pid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::files::Files;

pub(super) const LOCK: &str = "agent.lock";
const SOCKET: &str = "agent.sock";
/// The mode of both.
const PRIVATE: u32 = 0o600;
/// An agent of 0.1.1 has no socket. It writes its site after the process id, and pads the lock file to this length.
const EARLIER_LOCK_LEN: usize = 96;
/// Room for the drops of all machines.
const MAX_MESSAGE: u64 = 4 << 20;
const EXCHANGE_WITHIN: Duration = Duration::from_secs(10);
/// Pause after a failed `accept`, such as for a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    Status,
    /// Read the key, the network and the settings again.
    Reload,
}

/// The response to each request. Command and agent may be of different releases, so all fields have defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AgentStatus {
    /// The name of the site in use, while it answers.
    pub site: Option<String>,
    pub problems: Vec<String>,
    /// A sentence for each cause of dropped packets.
    pub drops: Vec<String>,
    /// False for an agent of an earlier release.
    pub runs_checks: bool,
    /// False up to 0.1.2.
    pub translates_ports: bool,
    /// `None` while the checks after a reload are under way.
    pub checks: Option<Vec<Check>>,
}

/// A request that waits for its response.
pub(super) struct Call {
    pub request: Request,
    pub respond: oneshot::Sender<AgentStatus>,
}

/// The agent's end.
pub(super) struct Control {
    pub calls: mpsc::Receiver<Call>,
    socket: PathBuf,
    lock: File,
    _server: JoinSet<()>,
}

impl Control {
    /// Makes this process the machine's agent.
    pub fn open(files: &Files) -> anyhow::Result<Self> {
        ensure!(RunningAgent::find(files).is_none(), "an agent runs already; `dmux down` stops it");
        let directory = files.machine().0;
        let path = directory.join(LOCK);
        let writer = File::options().write(true).create(true).truncate(false).mode(PRIVATE).open(&path);
        let writer = writer
            .with_context(|| format!("{}: cannot be written; begin with `dmux up` or `dmux join`", path.display()))?;
        // Any user who can open the file can lock it. An earlier release may have left it open to all.
        if let Err(error) = writer.set_permissions(Permissions::from_mode(PRIVATE)) {
            tracing::debug!(%error, "the lock file keeps its permissions");
        }
        // A file that stays open for writing would keep /etc from becoming read-only.
        let lock = File::open(&path)?;
        lock.lock()?;

        // A full disk must not stop the packets, so these failures only hinder commands.
        let (sender, calls) = mpsc::channel(1);
        let mut server = JoinSet::new();
        match write_pid(&writer).and_then(|()| listen(files)) {
            Ok(listener) => drop(server.spawn(serve(listener, sender))),
            Err(error) => tracing::warn!("commands cannot reach this agent: {}: {error}", directory.display()),
        }
        Ok(Self { calls, socket: directory.join(SOCKET), lock, _server: server })
    }

    /// Whether the lock file has been deleted, so that no command can find this agent.
    pub fn is_orphaned(&self) -> bool {
        self.lock.metadata().is_ok_and(|file| file.nlink() == 0)
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        // The path of an orphan may have its successor's socket. The next agent replaces a socket that stays.
        if !self.is_orphaned() {
            let _ = fs::remove_file(&self.socket);
        }
    }
}

fn write_pid(lock: &File) -> io::Result<()> {
    // `dmux down` of 0.1.1 needs the space.
    let text = format!("{} \n", std::process::id());
    lock.write_all_at(text.as_bytes(), 0)?;
    lock.set_len(text.len() as u64)
}

/// The socket's path by way of its open directory, because a socket's address has only 107 bytes.
fn short_path(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())
}

fn listen(files: &Files) -> io::Result<UnixListener> {
    let directory = File::open(files.machine().0)?;
    let path = short_path(&directory);
    // If a former socket cannot be removed, `bind` reports that.
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(PRIVATE))?;
    Ok(listener)
}

async fn serve(listener: UnixListener, calls: mpsc::Sender<Call>) {
    loop {
        match listener.accept().await {
            // The command reports a failed exchange.
            Ok((stream, _)) => drop(tokio::spawn(timeout(EXCHANGE_WITHIN, respond(stream, calls.clone())))),
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn respond(mut stream: UnixStream, calls: mpsc::Sender<Call>) -> io::Result<()> {
    let request = receive(&mut stream).await?;
    let (respond, response) = oneshot::channel();
    calls.send(Call { request, respond }).await.map_err(io::Error::other)?;
    send(&mut stream, &response.await.map_err(io::Error::other)?).await
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MAX_MESSAGE).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// A command's end.
pub(crate) struct RunningAgent {
    directory: PathBuf,
    lock_text: String,
}

impl RunningAgent {
    /// `None` if no process holds the lock.
    pub fn find(files: &Files) -> Option<Self> {
        // An agent keeps its lock and its socket where they were when /etc became read-only.
        Self::find_in(files.stored_machine()).or_else(|| Self::find_in(files.machine_copy()))
    }

    fn find_in(directory: PathBuf) -> Option<Self> {
        let mut lock = File::open(directory.join(LOCK)).ok()?;
        if lock.try_lock_shared().is_ok() {
            return None;
        }

        let mut lock_text = String::new();
        lock.read_to_string(&mut lock_text).ok()?;
        Some(Self { directory, lock_text })
    }

    pub fn pid(&self) -> Option<Pid> {
        let number: i32 = self.lock_text.split_whitespace().next()?.parse().ok()?;
        Pid::from_raw(number.max(0))
    }

    /// Whether it is an agent of 0.1.1, which runs on after an upgrade until it is restarted.
    pub fn is_of_earlier_release(&self) -> bool {
        self.lock_text.len() == EARLIER_LOCK_LEN
    }

    pub async fn call(&self, request: Request) -> anyhow::Result<AgentStatus> {
        if self.is_of_earlier_release() {
            return Ok(AgentStatus {
                site: self.lock_text.split_whitespace().nth(1).map(str::to_owned),
                problems: vec!["the agent still runs 0.1.1; restart it".to_owned()],
                ..AgentStatus::default()
            });
        }

        let response = timeout(EXCHANGE_WITHIN, self.exchange(request)).await.unwrap_or_else(|late| Err(late.into()));
        response.with_context(|| format!("the agent does not answer at {}", self.directory.join(SOCKET).display()))
    }

    async fn exchange(&self, request: Request) -> io::Result<AgentStatus> {
        let directory = File::open(&self.directory)?;
        let mut stream = UnixStream::connect(short_path(&directory)).await?;
        send(&mut stream, &request).await?;
        receive(&mut stream).await
    }
}
