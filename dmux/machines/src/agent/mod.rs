//! The agent keeps a machine's tunnels, certificates and daemons. Its unit runs it, or `up` and `join` with `--foreground`.
//!
//! ```text
//!   `control`: commands ───────┐             ┌─▶ `supervisor`: the processes of `daemons`
//!   `edits`: options.toml ─────┤             ├─▶ `relay`: the map for the packets
//!   `relay`: its status ───────┼─▶ `core` ───┼─▶ `questions`: to the sites
//!   `questions`: the answers ──┤             ├─▶ `checks`: what to try, and the firewall's rules
//!   `checks`: their results ───┘             └─▶ `writer`: certificates and the last answer, to the machine's directory
//! ```

mod checks;
pub(crate) mod connection;
pub(crate) mod control;
mod core;
mod daemons;
mod edits;
mod locator;
mod questions;
mod relay;
mod silent_sites;
mod supervisor;
#[cfg(test)]
mod tests;
mod writer;

use std::path::Path;
use std::pin::{Pin, pin};
use std::time::Duration;

use anyhow::{anyhow, bail};
use dmux_cli::machine_folder::Renewal;
use dmux_cli::machine_status::MachineStatus;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{Answer, Caller, Machine};
use dmux_host_agent::{KeptListeners, RelayStatus};
use dmux_host_base::status::StatusRequests;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::checks::{Plan, Round};
use self::control::{AgentStatus, Call, Control, Request};
use self::core::{Action, Core, Event, Outcome, Question, Stored, View};
use self::daemons::{ControllerSettings, Daemon};
use self::edits::Edits;
use self::supervisor::supervise;
use self::writer::Writer;
use crate::files::Files;

/// Age up to which `dmux status` gets the last results of the checks, and not new ones.
const FRESH_FOR: Duration = Duration::from_secs(2);

/// Why the agent has stopped its daemons and its relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Stopped,
    StartOver,
}

/// Runs until `stop`. `runs_site`: no units run the site's switch and controller.
pub(crate) async fn run(files: &Files, runs_site: bool, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    // Read at the start, because an upgrade replaces the file.
    let program = std::env::current_exe()?;
    files.copy_if_needed()?;
    let mut inputs = Inputs {
        control: Control::open(files)?,
        edits: Edits::watch(&files.stored_machine()),
        status: MachineStatus::listen(),
        stop: pin!(stop),
    };
    dmux_cli::systemd::notify_ready();

    while run_with_one_key(&program, files, runs_site, &mut inputs).await? == End::StartOver {
        tracing::info!("this machine has another key or network, or a read-only /etc, so the agent starts over");
        files.copy_if_needed()?;
    }
    Ok(())
}

/// The inputs that outlast a change of the key.
struct Inputs<'a> {
    control: Control,
    edits: Edits,
    status: StatusRequests<MachineStatus>,
    stop: Pin<&'a mut dyn Future<Output = ()>>,
}

async fn run_with_one_key(
    program: &Path,
    files: &Files,
    runs_site: bool,
    inputs: &mut Inputs<'_>,
) -> anyhow::Result<End> {
    let (site, wanted_site) = watch::channel(Vec::new());
    let (hosts, wanted_hosts) = watch::channel(Vec::new());
    let (view, views) = watch::channel(None);
    let (report, relay_status) = watch::channel(RelayStatus::default());
    let (plan, plans) = watch::channel(None);
    let (round, rounds) = watch::channel(None);
    let hurry = Notify::new();
    let agent = Agent {
        files,
        core: Core::new(runs_site),
        started: Instant::now(),
        site: site.clone(),
        hosts,
        view: view.clone(),
        relay_status,
        plan: plan.clone(),
        rounds,
        hurry: &hurry,
        checked_at: Instant::now(),
        is_hurried: false,
        test_requests: 0,
        caller: None,
        question: JoinSet::new(),
        writer: Writer::default(),
        cannot_store: false,
    };

    // Each part runs while a sender of its channel exists. So the hosts' daemons stop first, when the agent returns.
    // They need the tunnels, the firewall's rules and the site to take their leave.
    let run_hosts = async move {
        let result = supervise(program, files, wanted_hosts).await;
        drop(view);
        drop(plan);
        drop(site);
        result
    };
    let (end, hosts, relayed, site, ()) = tokio::join!(
        agent.run(inputs),
        run_hosts,
        relay::relay(files, KeptListeners::inherit(), views, report),
        supervise(program, files, wanted_site),
        checks::run(files, plans, &hurry, round),
    );
    relayed?;
    hosts?;
    site?;
    end
}

fn load(files: &Files) -> anyhow::Result<Stored> {
    let mut stored = Stored { settings: files.settings()?, answer: files.machine().answer()?, ..Stored::default() };
    if files.configuration().exists() {
        // A controller reports an invalid file itself, when it starts.
        let site = ConfigFile::read(&files.configuration()).ok();
        stored.controller = site.as_ref().map(ControllerSettings::of).unwrap_or_default();
        stored.configured_host = Some(site.and_then(|site| site.issuer).map(|issuer| issuer.host).unwrap_or_default());
    }
    Ok(stored)
}

/// The core with its outputs.
struct Agent<'a> {
    files: &'a Files,
    core: Core,
    started: Instant,
    site: watch::Sender<Vec<Daemon>>,
    hosts: watch::Sender<Vec<Daemon>>,
    view: watch::Sender<Option<View>>,
    relay_status: watch::Receiver<RelayStatus>,
    plan: watch::Sender<Option<Plan>>,
    rounds: watch::Receiver<Option<Round>>,
    hurry: &'a Notify,
    checked_at: Instant,
    /// `dmux status` has asked for a round since then.
    is_hurried: bool,
    /// How often sites have asked this machine to test their ports.
    test_requests: u64,
    /// Has the machine's key, from the first question on.
    caller: Option<Caller>,
    /// At most one.
    question: JoinSet<Outcome>,
    writer: Writer,
    cannot_store: bool,
}

impl Agent<'_> {
    async fn run(mut self, inputs: &mut Inputs<'_>) -> anyhow::Result<End> {
        let mut end = self.handle(Event::Loaded(load(self.files)?))?;
        loop {
            if let Some(end) = end {
                return Ok(end);
            }

            let deadline = self.core.deadline();
            end = tokio::select! {
                () = &mut inputs.stop => Some(End::Stopped),
                Some(call) = inputs.control.calls.recv() => self.on_call(call)?,
                () = inputs.edits.next() => {
                    // Only a new process sees a new directory, because the unit's sandbox has mounted the old one.
                    if inputs.control.is_orphaned() {
                        bail!("{} was deleted; join with a new token", self.files.machine().0.display());
                    }
                    self.reload()?
                }
                changed = self.relay_status.changed() => match changed {
                    Ok(()) => {
                        let status = self.relay_status.borrow_and_update().clone();
                        self.on_relay(status)?
                    }
                    // The relay has failed, and returns the cause.
                    Err(_) => Some(End::Stopped),
                },
                Ok(()) = self.rounds.changed() => self.on_round()?,
                reply = inputs.status.next() => self.on_status_request(reply)?,
                Some(outcome) = self.question.join_next() => self.handle(Event::Answered(outcome?))?,
                () = sleep_until(self.started + deadline.unwrap_or_default()), if deadline.is_some() => {
                    self.handle(Event::Deadline)?
                }
            };
        }
    }

    fn on_relay(&mut self, status: RelayStatus) -> anyhow::Result<Option<End>> {
        if status.tests.requests != self.test_requests && self.checked_at.elapsed() > FRESH_FOR {
            self.hurry.notify_waiters();
        }
        self.test_requests = status.tests.requests;
        self.handle(Event::Relay(status))
    }

    fn on_round(&mut self) -> anyhow::Result<Option<End>> {
        self.checked_at = Instant::now();
        self.is_hurried = false;
        let Some(round) = self.rounds.borrow_and_update().clone() else { return Ok(None) };
        self.handle(Event::Checked(round))
    }

    /// With old results it also starts the checks, and the socket's task asks again until they are done.
    fn on_status_request(&mut self, reply: oneshot::Sender<MachineStatus>) -> anyhow::Result<Option<End>> {
        let is_old = self.checked_at.elapsed() > FRESH_FOR;
        let status = self.core.machine_status();
        // A gateway shows its controller's status instead.
        let is_checking = !status.is_gateway && (is_old || !self.question.is_empty());
        let is_gateway = status.is_gateway;
        // The command may have been interrupted.
        let _ = reply.send(MachineStatus { is_checking, ..status });

        if is_gateway && let Some(end) = self.handle(Event::TestsWanted)? {
            return Ok(Some(end));
        }
        if !is_old || self.is_hurried {
            return Ok(None);
        }
        self.is_hurried = true;
        self.hurry.notify_waiters();
        self.handle(Event::StatusWanted)
    }

    fn on_call(&mut self, call: Call) -> anyhow::Result<Option<End>> {
        let end = match call.request {
            Request::Status => None,
            Request::Reload => self.reload()?,
        };
        // The tunnels of a former key are no success for the command.
        let status = if end.is_some() { AgentStatus::default() } else { self.core.status(self.started.elapsed()) };
        // The command may have been interrupted.
        let _ = call.respond.send(status);
        Ok(end)
    }

    fn reload(&mut self) -> anyhow::Result<Option<End>> {
        match load(self.files) {
            Ok(stored) => self.handle(Event::Loaded(stored)),
            Err(error) => {
                tracing::warn!("the agent keeps its settings: {error:#}");
                Ok(None)
            }
        }
    }

    /// Passes an event to the core, and performs its actions. `None` while the agent goes on.
    fn handle(&mut self, event: Event) -> anyhow::Result<Option<End>> {
        let mut is_overtaken = false;
        for action in self.core.on_event(self.started.elapsed(), event) {
            match action {
                Action::Ask(question) => self.ask(question)?,
                Action::Store { asked_as, answer } => {
                    let renewal = self.store(asked_as, answer);
                    if renewal.is_none() && self.files.needs_copy() {
                        return Ok(Some(End::StartOver));
                    }
                    is_overtaken = renewal == Some(Renewal::Overtaken);
                }
                Action::SetView(view) => drop(self.view.send_replace(Some(view))),
                Action::RunSite(daemons) => drop(self.site.send_replace(daemons)),
                Action::RunHosts(daemons) => drop(self.hosts.send_replace(daemons)),
                Action::StartOver => return Ok(Some(End::StartOver)),
                Action::Inform(text) => tracing::info!("{text}"),
                Action::Warn(text) => tracing::warn!("{text}"),
            }
        }

        let plan = self.core.plan();
        if plan != *self.plan.borrow() {
            self.plan.send_replace(plan);
        }

        // A join may be interrupted before it has told the agent.
        if is_overtaken { self.reload() } else { Ok(None) }
    }

    fn ask(&mut self, question: Question) -> anyhow::Result<()> {
        let caller = match &self.caller {
            Some(caller) => caller,
            None => self.caller.insert(self.files.machine().caller()?),
        };
        // Dropping the former set aborts its question.
        self.question = JoinSet::new();
        self.question.spawn(questions::ask(caller.clone(), self.files.clone(), question));
        Ok(())
    }

    /// An answer holds even if the disk is full or hangs, so a failure is only logged, and once.
    fn store(&mut self, asked_as: Machine, answer: Answer) -> Option<Renewal> {
        let folder = self.files.machine();
        let result = self.writer.write(move || folder.store_renewal(&asked_as, &answer));
        let result = result.unwrap_or_else(|| Err(anyhow!("the write waits for the disk")));
        if let Err(error) = &result
            && !self.cannot_store
        {
            tracing::warn!("this machine's certificates cannot be renewed: {error:#}");
        }
        self.cannot_store = result.is_err();
        result.ok()
    }
}
