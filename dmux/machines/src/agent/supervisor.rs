//! The daemons of an agent, as its child processes.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use dmux_host_agent::forwarding::ClientForwarding;
use dmux_mechanisms::Backoff;
use dmux_netdev::kernel;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::daemons::Daemon;
use crate::files::Files;

/// The time between two starts of a daemon that keeps exiting.
const PAUSE: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(15) };
/// Time after SIGTERM at which a daemon is killed.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// Time after which the filter of an IPv6 router knows a new bridge.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the wanted daemons, and stops them when the sender is dropped.
///
/// The kernel kills a daemon when the thread that started it exits, so this must run in the main thread.
pub(super) async fn supervise(
    program: &Path,
    files: &Files,
    mut wanted: watch::Receiver<Vec<Daemon>>,
) -> io::Result<()> {
    let mut exits = signal(SignalKind::child())?;
    let mut processes = Vec::new();
    loop {
        let daemons = wanted.borrow_and_update().clone();
        reconcile(&mut processes, daemons).await;
        for process in &mut processes {
            process.start_if_due(program, files);
            process.refresh_forwarding();
        }

        let waiting = processes.iter().filter(|process| process.child.is_none());
        let next_start = waiting.map(|process| process.next_start).min();
        let forwards = processes.iter().any(|process| process.forwarding.is_some());
        tokio::select! {
            () = sleep(REFRESH_INTERVAL), if forwards => {}
            _ = exits.recv() => {}
            () = sleep_until(next_start.unwrap_or_else(Instant::now)), if next_start.is_some() => {}
            changed = wanted.changed() => {
                if changed.is_err() {
                    reconcile(&mut processes, Vec::new()).await;
                    return Ok(());
                }
            }
        }
    }
}

/// Stops the unwanted daemons first, because their successors need their ports and devices.
async fn reconcile(processes: &mut Vec<Process>, wanted: Vec<Daemon>) {
    let unwanted = processes.extract_if(.., |process| !wanted.contains(&process.daemon));
    futures_util::future::join_all(unwanted.map(Process::stop)).await;

    for daemon in wanted {
        if processes.iter().all(|process| process.daemon != daemon) {
            let next_start = Instant::now();
            processes.push(Process { daemon, child: None, forwarding: None, pause: PAUSE.min, next_start });
        }
    }
}

struct Process {
    daemon: Daemon,
    child: Option<Child>,
    /// The kernel's settings for an IPv6 router. They outlast its restarts.
    forwarding: Option<ClientForwarding>,
    pause: Duration,
    next_start: Instant,
}

impl Process {
    fn start_if_due(&mut self, program: &Path, files: &Files) {
        let now = Instant::now();
        let name = self.daemon.subject();
        if let Some(Ok(Some(status))) = self.child.as_mut().map(Child::try_wait) {
            tracing::warn!("the {name} has exited ({status}), and is started again");
            self.child = None;
            let has_run_for_long = now > self.next_start + PAUSE.max;
            if has_run_for_long {
                self.pause = PAUSE.min;
            }
        }
        if self.child.is_some() || now < self.next_start {
            return;
        }

        self.next_start = now + self.pause;
        self.pause = PAUSE.after(self.pause);
        self.enable_forwarding(files);
        match self.spawn(program, files) {
            Ok(child) => self.child = Some(child),
            Err(error) => tracing::warn!("the {name} cannot be started: {error:#}"),
        }
    }

    /// The router starts also after a failure, because it reports a kernel that does not forward to `dmux status`.
    fn enable_forwarding(&mut self, files: &Files) {
        let Some(device) = self.daemon.forwarded_device() else { return };
        if self.forwarding.is_some() {
            return;
        }
        match ClientForwarding::enable(device, &files.forwarding_record()) {
            Ok(forwarding) => self.forwarding = Some(forwarding),
            Err(error) => tracing::warn!("the kernel cannot be set to forward the clients' packets: {error}"),
        }
    }

    fn refresh_forwarding(&mut self) {
        if let Some(Err(error)) = self.forwarding.as_mut().map(ClientForwarding::refresh) {
            tracing::debug!(%error, "the filter of forwarded packets is not up to date; that is tried again");
        }
    }

    fn spawn(&self, program: &Path, files: &Files) -> anyhow::Result<Child> {
        let interfaces = kernel::ethernet_interfaces().unwrap_or_default();
        let arguments = self.daemon.command_line(files, &interfaces)?;
        tracing::info!("starting dmux {}", arguments.join(" "));

        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).env_remove("NOTIFY_SOCKET").kill_on_drop(true);
        // In a group of its own, so that Ctrl-C stops the daemons in the agent's order.
        command.process_group(0);
        dmux_kernel::process::ending_with_parent(command.as_std_mut());
        Ok(command.spawn()?)
    }

    async fn stop(mut self) {
        let Some(child) = &mut self.child else { return };
        let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) else { return };
        if kill_process(pid, Signal::TERM).is_ok() && timeout(STOP_WITHIN, child.wait()).await.is_err() {
            tracing::warn!("the {} has not stopped within {STOP_WITHIN:?}, and is killed", self.daemon.subject());
        }
    }
}
