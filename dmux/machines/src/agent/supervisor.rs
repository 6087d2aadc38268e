//! The daemons of an agent, as its child processes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use crate::daemons::Daemons;

/// The time between two starts of a daemon that keeps ending.
const PAUSE: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(15) };
const STOP_WITHIN: Duration = Duration::from_secs(5);

struct Daemon {
    arguments: Vec<String>,
    child: Option<Child>,
    pause: Duration,
    next_start: Instant,
}

pub(crate) struct Supervisor {
    /// Read at the start, because an upgrade replaces the file.
    program: PathBuf,
    running: BTreeMap<String, Daemon>,
}

impl Supervisor {
    pub fn new() -> io::Result<Self> {
        Ok(Self { program: std::env::current_exe()?, running: BTreeMap::new() })
    }

    /// Starts, restarts and stops daemons. They end with the calling thread.
    pub(crate) async fn keep(&mut self, wanted: Daemons) {
        let unwanted = self.running.extract_if(.., |name, daemon| wanted.get(name) != Some(&daemon.arguments));
        futures_util::future::join_all(unwanted.filter_map(|(_, daemon)| daemon.child).map(stop)).await;

        let now = Instant::now();
        for (name, arguments) in wanted {
            let daemon = self.running.entry(name.clone()).or_insert(Daemon {
                arguments,
                child: None,
                pause: PAUSE.min,
                next_start: now,
            });
            if let Some(Ok(Some(status))) = daemon.child.as_mut().map(Child::try_wait) {
                tracing::warn!("the {name} has ended ({status}), and is started again");
                daemon.child = None;
                daemon.pause = if now > daemon.next_start + PAUSE.max { PAUSE.min } else { PAUSE.after(daemon.pause) };
            }
            if daemon.child.is_none() && now >= daemon.next_start {
                tracing::info!("starting dmux {}", daemon.arguments.join(" "));
                daemon.next_start = now + daemon.pause;
                let mut command = Command::new(&self.program);
                // In a group of its own, so that Ctrl-C stops the daemons in the agent's order.
                command
                    .args(&daemon.arguments)
                    .stdin(Stdio::null())
                    .env_remove("NOTIFY_SOCKET")
                    .process_group(0)
                    .kill_on_drop(true);
                dmux_kernel::process::ending_with_parent(command.as_std_mut());
                daemon.child =
                    command.spawn().inspect_err(|error| tracing::warn!(%error, "the {name} cannot be started")).ok();
            }
        }
    }
}

async fn stop(mut child: Child) -> Option<()> {
    kill_process(Pid::from_raw(child.id()?.cast_signed())?, Signal::TERM).ok()?;
    timeout(STOP_WITHIN, child.wait()).await.ok().map(drop)
}
