//! The start and the end of a machine's daemons: as units, or in this process.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{check_machine_name, replace_file};
use dmux_host::internal::forwarding;
use dmux_kernel::process::run;
use rustix::process::{Signal, kill_process};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::agent::control::{Request, RunningAgent};
use crate::files::Files;
use crate::settings::Subject;
use crate::{agent, site};
use dmux_cli::output::print_line;
use dmux_cli::set_up::site_cmd::package;

/// Time in which the daemons start or stop, also on a small and busy machine.
const PATIENCE: Duration = Duration::from_mins(1);
const NOT_CONNECTED: &str = "this machine is set up, but not connected yet; `dmux up` looks again";
const SYSTEMD: &str = "/run/systemd/system";
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/dmux-agent.service";

macro_rules! deployed {
    ($from:literal, $to:literal, $name:literal) => {
        (concat!($to, $name), include_str!(concat!("../../../deploy/", $from, $name)))
    };
}

/// The package's files, for a machine without it.
const UNPACKAGED: [(&str, &str); 6] = [
    deployed!("systemd/", "/etc/systemd/system/", "dmux-agent.service"),
    deployed!("systemd/", "/etc/systemd/system/", "dmux-controller.service"),
    deployed!("systemd/", "/etc/systemd/system/", "dmux-shutdown.service"),
    deployed!("systemd/", "/etc/systemd/system/", "dmux-switch.service"),
    deployed!("packaging/", "/etc/default/", "dmux-controller"),
    deployed!("packaging/", "/etc/default/", "dmux-switch"),
];

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// Name of this machine [default: its host name].
    #[arg(long)]
    name: Option<String>,
    /// Run the daemons in this process until Ctrl-C, in place of systemd units.
    #[arg(long)]
    pub foreground: bool,
    /// Let this machine's routers also serve clients that have not joined.
    #[arg(long)]
    pub serve_anybody: bool,
    #[command(flatten)]
    pub files: Files,
}

/// Repeats an attempt while the daemons start. The error is the last one.
pub(crate) async fn patiently<T>(mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let end = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < end => sleep(Duration::from_millis(100)).await,
            outcome => return outcome,
        }
    }
}

fn units(files: &Files) -> anyhow::Result<Vec<String>> {
    let settings = files.settings()?;
    let mut units = Vec::new();
    for daemon in [Subject::Controller, Subject::Switch] {
        if settings.arguments.contains_key(&daemon) {
            units.push(format!("dmux-{daemon}"));
        }
    }
    units.push("dmux-agent".to_owned());
    Ok(units)
}

impl StartArgs {
    pub fn name(&self) -> anyhow::Result<String> {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let name = self.name.as_deref().or(host.trim().split('.').next()).unwrap_or_default();
        check_machine_name(name)?;
        Ok(name.to_owned())
    }

    /// Checks that the daemons can start, before anything is changed.
    pub fn check(&self) -> anyhow::Result<()> {
        let needed = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
        ensure!(capabilities(None)?.effective.contains(needed), "this needs root; put sudo before the command");
        File::open("/dev/net/tun")
            .context("/dev/net/tun cannot be opened; run `modprobe tun`, or pass the device into the container")?;
        if self.foreground || RunningAgent::find(&self.files).is_some() {
            return Ok(());
        }

        ensure!(Path::new(SYSTEMD).exists(), "this machine has no systemd; add --foreground");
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

    /// Gives the keys to the user of the package's units.
    pub fn share_keys(&self) -> anyhow::Result<()> {
        if self.files.is_default() && package::is_installed() {
            let folders = ["machine", "issuer", "authority"].map(|folder| self.files.dir.join(folder));
            run(Command::new("chown")
                .args(["-hR", "dmux:"])
                .args(folders[..2].iter().filter(|folder| folder.exists())))?;
            // A strict umask has closed new folders.
            run(Command::new("chmod")
                .arg("a+x")
                .arg(&self.files.dir)
                .args(folders.iter().filter(|folder| folder.exists())))?;
        }
        Ok(())
    }

    fn start_units(&self) -> anyhow::Result<()> {
        if !Path::new(PACKAGED_UNIT).exists() {
            for (file, text) in UNPACKAGED.iter().filter(|(file, _)| !Path::new(file).exists()) {
                replace_file(Path::new(file), text, 0o644)?;
            }
            run(Command::new("sh").args([
                "-c",
                include_str!("../../../deploy/packaging/deb/postinst"),
                "sh",
                "configure",
                "again",
            ]))?;
        }
        if let Some(start) = self.files.settings()?.arguments.get(&Subject::Controller) {
            package::replace_defaults(&format!("--port {}", site::switch_port()), &start.words().join(" "))?;
        }
        self.share_keys()?;
        run(Command::new("systemctl").args(["enable", "--now"]).args(units(&self.files)?))?;
        Ok(())
    }

    /// Starts the daemons that do not run, and meanwhile does the `rest`. `lock` is that of [`Files::begin`].
    pub(crate) async fn start(&self, lock: File, rest: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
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
        if !is_running || self.is_agent_a_unit() {
            self.start_units()?;
        }
        rest.await
    }

    fn is_agent_a_unit(&self) -> bool {
        self.files.is_default() && run(Command::new("systemctl").args(["is-active", "dmux-agent"])).is_ok()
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

    /// Waits until the machine has a tunnel, and a site is one of its cluster. Returns the name of the site in use.
    pub(crate) async fn until_connected(&self) -> anyhow::Result<String> {
        patiently(async || self.site_in_use().await).await.context(NOT_CONNECTED)
    }

    async fn site_in_use(&self) -> anyhow::Result<String> {
        let network = self.files.machine().answer()?.context("it has not joined")?.network;
        let in_use = self.agent()?.call(Request::Status).await?.site;
        let remedy = format!("let firewalls pass {} to all sites", site::open_ports());

        if network.own.gateway().is_some() {
            // The stored answer and the tunnels outlast a controller.
            let api = ConfigFile::read(&self.files.configuration())?.api.listen;
            TcpStream::connect(api).await.context("its controller does not run; see its log")?;

            // A site uses itself once its switch forwards, unless it is drained.
            let own = network.sites.iter().find(|site| site.machine == network.own);
            let is_ready = own.is_some_and(|own| own.is_drained || in_use.as_ref() == Some(&own.machine.name));
            ensure!(is_ready, "its controller is not in the cluster; {remedy}");
        }
        in_use.with_context(|| format!("no site answers in its tunnel; {remedy}"))
    }
}

/// Runs `dmux down`.
pub(crate) async fn down(files: &Files) -> anyhow::Result<()> {
    ensure!(
        files.machine().0.exists(),
        "{} has no machine: neither `dmux up` nor `dmux join` has run here",
        files.dir.display()
    );
    if files.is_default() && Path::new(SYSTEMD).exists() && package::is_installed() {
        run(Command::new("systemctl").args(["disable", "--now"]).args(units(files)?))?;
    }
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
    print_line("dmux is stopped on this machine. Its keys and data stay, and `dmux up` starts it again")
}
