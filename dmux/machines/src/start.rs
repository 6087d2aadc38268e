//! The start and the end of a machine's daemons: as units, or in this process.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use dmux_cli::machine_status::{Check, State};
use dmux_cli::output::{print_line, print_warning};
use dmux_controller::machines::check_machine_name;
use dmux_host_agent::{firewall, forwarding};
use rustix::process::{Signal, kill_process};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::time::{Instant, sleep};

use crate::agent::connection::PATIENCE;
use crate::agent::control::{AgentStatus, Request, RunningAgent};
use crate::files::{Files, delete};
use crate::settings::Settings;
use crate::waiting::{Step, Waiting};
use crate::{agent, site, units};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const NOT_CONNECTED: &str = "this machine is set up, but not connected yet; `dmux up` looks again";

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// Name of this machine [default: its host name].
    #[arg(long)]
    pub name: Option<String>,
    /// Run the daemons in this process until Ctrl-C, in place of systemd units.
    #[arg(long)]
    pub foreground: bool,
    /// Let this machine's routers also serve clients that have not joined.
    #[arg(long)]
    serve_anybody: bool,
    /// Undo --serve-anybody.
    #[arg(long, conflicts_with = "serve_anybody")]
    only_joined: bool,
    /// Succeed once this machine is connected, although its services may not work yet, as before a server is installed.
    #[arg(long)]
    no_check: bool,
    #[command(flatten)]
    pub files: Files,
}

/// Repeats an attempt while the daemons start. The error is the last one.
pub(crate) async fn patiently<T>(mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let end = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < end => sleep(POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

/// Fails unless this process may change the machine's network.
pub(crate) fn require_root() -> anyhow::Result<()> {
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    ensure!(capabilities(None)?.effective.contains(needed), "this needs root; put sudo before the command");
    Ok(())
}

/// What a command has seen of this machine's services.
pub(crate) struct Outcome {
    /// The name of the site in use.
    pub site: Option<String>,
    checks: Vec<Check>,
}

impl Outcome {
    pub fn works(&self) -> bool {
        self.checks.iter().all(|check| check.state != State::Failing)
    }

    /// Prints what works, and the warnings.
    pub fn print(&self) -> anyhow::Result<()> {
        for check in &self.checks {
            match check.state {
                State::Works => print_line(&check.text)?,
                State::Note => print_warning(format_args!("note: {}", check.sentence())),
                State::Warning => print_warning(format_args!("warning: {}", check.sentence())),
                State::Failing => {}
            }
        }
        Ok(())
    }

    /// The causes and remedies of all that fails, a line for each.
    fn failures(&self) -> String {
        let failing = self.checks.iter().filter(|check| check.state == State::Failing);
        failing.map(|check| format!("\n  {}", check.sentence())).collect()
    }
}

impl StartArgs {
    pub fn name(&self) -> anyhow::Result<String> {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let name = self.name.as_deref().or(host.trim().split('.').next()).unwrap_or_default();
        check_machine_name(name)?;
        Ok(name.to_owned())
    }

    /// Refuses another name for a machine that has one. The network adds a number to a name that was taken.
    pub fn check_name_is(&self, present: &str) -> anyhow::Result<()> {
        let Some(given) = &self.name else { return Ok(()) };
        let number = present.strip_prefix(given).and_then(|rest| rest.strip_prefix('+'));
        ensure!(
            present == given || number.is_some_and(|number| number.parse::<u32>().is_ok()),
            "--name: this machine is {present}, and keeps its name until `dmux leave`; omit the option"
        );
        Ok(())
    }

    /// Stores the options that `dmux up` and `dmux join` have in common.
    pub fn apply_to(&self, settings: &mut Settings) {
        if self.serve_anybody {
            settings.serves_anybody = true;
        }
        if self.only_joined {
            settings.serves_anybody = false;
        }
    }

    /// Checks that the daemons can start, before anything is changed.
    pub fn check(&self) -> anyhow::Result<()> {
        require_root()?;
        File::open("/dev/net/tun")
            .context("/dev/net/tun cannot be opened; run `modprobe tun`, or pass the device into the container")?;
        if self.foreground || RunningAgent::find(&self.files).is_some() {
            return Ok(());
        }

        ensure!(Path::new(units::SYSTEMD).exists(), "this machine has no systemd; add --foreground");
        ensure!(self.files.is_default(), "--dir: the units use /etc/dmux; omit it, or add --foreground");
        let is_installed = ["/usr/bin/dmux", "/usr/local/bin/dmux"].iter().any(|file| Path::new(file).exists());
        ensure!(
            is_installed,
            "the units need the program: run `install {} /usr/local/bin/`",
            std::env::current_exe()?.display()
        );
        Ok(())
    }

    /// Fails if the running agent would not understand new options for its daemons.
    pub fn check_agent_is_current(&self) -> anyhow::Result<()> {
        ensure!(
            RunningAgent::find(&self.files).is_none_or(|agent| !agent.is_of_earlier_release()),
            "the agent still runs 0.1.1; restart it (`systemctl restart dmux-agent`), and repeat the command"
        );
        Ok(())
    }

    /// Whether the agent of 0.1.2 or earlier still runs, as between the installation of a release and the restart.
    pub async fn is_amid_upgrade(&self) -> bool {
        let Some(agent) = RunningAgent::find(&self.files) else { return false };
        agent.call(Request::Status).await.is_ok_and(|status| !status.translates_ports)
    }

    /// Starts the daemons that do not run, and meanwhile does the `rest`. `lock` is that of [`Files::begin`].
    pub(crate) async fn start(
        &self,
        lock: Option<File>,
        rest: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let rest = async move {
            // A running agent has to start the controller of a new site, which the rest may wait for.
            self.reload_agent().await?;
            rest.await?;
            drop(lock);
            Ok(())
        };

        let is_running = RunningAgent::find(&self.files).is_some();
        if !is_running && self.foreground {
            return self.run_in_foreground(rest).await;
        }
        // An agent in another process's foreground runs the daemons itself.
        if !is_running || units::is_active(&self.files, "dmux-agent") {
            units::start(&self.files)?;
        }
        rest.await
    }

    /// Runs the agent until a signal comes or the `rest` fails.
    async fn run_in_foreground(&self, rest: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let mut outcome = Ok(());
        let terminated = dmux_cli::signals::terminated()?;
        let stop = async {
            tokio::select! {
                () = terminated => {}
                Err(error) = rest => outcome = Err(error),
            }
        };
        agent::run(&self.files, true, stop).await?;
        outcome
    }

    fn agent(&self) -> anyhow::Result<RunningAgent> {
        RunningAgent::find(&self.files).context("its agent does not run; see `journalctl -u dmux-agent`")
    }

    /// Has the agent read the files that this command has changed.
    pub(crate) async fn reload_agent(&self) -> anyhow::Result<()> {
        patiently(async || self.agent()?.call(Request::Reload).await).await.context(NOT_CONNECTED)?;
        Ok(())
    }

    /// Waits for the agent's checks. If `grants` are given, the failure of another grant is only a warning.
    ///
    /// `done` says what has been done in any case, such as "laptop has joined". The result is an error if a service fails,
    /// except in a process that runs the daemons itself and has reached a gateway: that one must go on, so that they work
    /// once the cause is mended.
    pub(crate) async fn verify(&self, done: &str, grants: Option<&[String]>) -> anyhow::Result<Outcome> {
        let began = Instant::now();
        let mut waiting = Waiting::default();
        let outcome = loop {
            let status = patiently(async || self.agent()?.call(Request::Status).await).await.context(NOT_CONNECTED)?;
            let outcome = Outcome { site: status.site.clone(), checks: self.relevant_checks(status, grants) };
            match waiting.step(began.elapsed(), &outcome.checks) {
                Step::Wait(news) => news.into_iter().for_each(print_warning),
                Step::Succeed | Step::Fail => break outcome,
            }
            sleep(POLL_INTERVAL).await;
        };

        legacy_firewall_warning().into_iter().for_each(print_warning);
        if outcome.works() {
            return Ok(outcome);
        }

        let text = format!("{done}, but it does not work yet:{}", outcome.failures());
        let is_own_process = self.agent()?.pid() == Some(rustix::process::getpid());
        if !is_own_process || outcome.site.is_none() {
            outcome.print()?;
            bail!("{text}\n`dmux status` shows when this is mended");
        }
        print_warning(text);
        outcome.print()?;
        Ok(outcome)
    }

    fn relevant_checks(&self, status: AgentStatus, grants: Option<&[String]>) -> Vec<Check> {
        if !status.runs_checks {
            return vec![check_of_earlier_agent(&status)];
        }
        let Some(mut checks) = status.checks else {
            let check = Check::failing("the agent's checks do not end", "see `journalctl -u dmux-agent`");
            return vec![check.waiting_for("the agent's checks", PATIENCE)];
        };

        if self.no_check && status.site.is_some() {
            checks.retain(|check| check.grant.is_none());
            // A gateway's own start is still waited for.
            for check in checks.iter_mut().filter(|check| check.wait.is_none()) {
                check.state = check.state.min(State::Warning);
            }
        }
        let Some(grants) = grants else { return checks };

        // Of the grants that earlier commands have added, only the problems are shown, and none of them fails this command.
        let is_of_other_grant = |check: &Check| check.grant.as_ref().is_some_and(|own| !grants.contains(own));
        checks.retain(|check| !is_of_other_grant(check) || check.state >= State::Warning);
        for check in checks.iter_mut().filter(|check| is_of_other_grant(check)) {
            check.state = State::Warning;
            check.wait = None;
        }
        checks
    }
}

/// An agent goes on running after an upgrade, and one of an earlier release knows only its tunnel.
fn check_of_earlier_agent(status: &AgentStatus) -> Check {
    if status.site.is_some() {
        let cause = "the agent still runs an earlier release, which does not test the services";
        return Check::new(State::Warning, cause, "run `dmux down` and `dmux up`");
    }
    let remedy = format!("let firewalls pass {} to all gateways", site::open_ports());
    Check::failing("no gateway answers in its tunnel", remedy).waiting_for("a tunnel to a gateway", PATIENCE)
}

/// The agent can neither read nor change the tables of the legacy iptables.
fn legacy_firewall_warning() -> Option<&'static str> {
    let has_filter = |file| fs::read_to_string(file).is_ok_and(|tables| tables.lines().any(|table| table == "filter"));
    if !has_filter("/proc/net/ip_tables_names") && !has_filter("/proc/net/ip6_tables_names") {
        return None;
    }
    Some(
        "warning: this machine uses iptables-legacy, to which dmux adds no rules. If its policy is to drop, run these \
         commands with iptables and with ip6tables:
  iptables -I INPUT -i dmux-agent -j ACCEPT; iptables -I INPUT -i dmux-g+ -j ACCEPT
  iptables -I FORWARD -i dmux-agent -j ACCEPT; iptables -I FORWARD -i dmux-g+ -j ACCEPT
and for an IPv6 client or router:
  ip6tables -I INPUT -i dmux0 -p ipv6-icmp -j ACCEPT
  ip6tables -I FORWARD -i dmux-ipv6 -j ACCEPT; ip6tables -I FORWARD -o dmux-ipv6 -j ACCEPT",
    )
}

/// Runs `dmux down`.
pub(crate) async fn down(files: &Files) -> anyhow::Result<()> {
    require_machine(files)?;
    require_root()?;
    stop(files).await?;
    print_line("dmux is stopped on this machine. Its keys and data stay, and `dmux up` starts it again")
}

pub(crate) fn require_machine(files: &Files) -> anyhow::Result<()> {
    ensure!(
        files.machine().0.exists(),
        "{} has no machine: neither `dmux up` nor `dmux join` has run here",
        files.dir.display()
    );
    Ok(())
}

/// Stops the daemons, and undoes their changes of the kernel.
pub(crate) async fn stop(files: &Files) -> anyhow::Result<()> {
    units::stop(files)?;
    if let Some(pid) = RunningAgent::find(files).and_then(|agent| agent.pid()) {
        kill_process(pid, Signal::TERM).context("the agent cannot be stopped; put sudo before the command")?;
    }
    patiently(async || {
        ensure!(RunningAgent::find(files).is_none(), "the agent does not stop");
        Ok(())
    })
    .await?;

    // An agent that has crashed has left them.
    forwarding::restore(&files.forwarding_record()).context("the kernel's IPv6 settings cannot be restored")?;
    firewall::remove_rules().context("dmux's rules cannot be removed from the firewall")?;
    delete(&files.machine_copy())
}
