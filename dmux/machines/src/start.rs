//! The start and the end of a machine's daemons: as units, or in this process.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{check_machine_name, replace_file};
use dmux_kernel::process::run;
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::files::Files;
use crate::{agent_cmd, site};
use dmux_cli::output::print_line;
use dmux_cli::set_up::site_cmd::package;

/// Time in which the daemons start or stop, also on a small and busy machine.
const PATIENCE: Duration = Duration::from_mins(1);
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
    let of_site = site::daemons(files, &files.options()?).into_keys();
    Ok(of_site.chain(["agent".to_owned()]).map(|name| format!("dmux-{name}")).collect())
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
        if self.foreground || self.files.running_agent().is_some() {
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
        if let Some(start) = self.files.options()?.arguments.get("controller") {
            package::replace_defaults(&format!("--port {}", site::switch_port()), &start.join(" "))?;
        }
        self.share_keys()?;
        run(Command::new("systemctl").args(["enable", "--now"]).args(units(&self.files)?))?;
        Ok(())
    }

    /// Starts the daemons that do not run, and meanwhile does the `rest`. `lock` is that of [`Files::begin`].
    pub(crate) async fn start(&self, lock: File, rest: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let rest = async move { rest.await.map(|()| drop(lock)) };
        let is_unit =
            || self.files.is_default() && run(Command::new("systemctl").args(["is-active", "dmux-agent"])).is_ok();
        match self.files.running_agent() {
            Some(_) if !is_unit() => rest.await,
            None if self.foreground => {
                let mut outcome = Ok(());
                let terminated = dmux_cli::signals::terminated()?;
                let stop = async {
                    tokio::select! {
                        () = terminated => {}
                        Err(error) = rest => outcome = Err(error),
                    }
                };
                agent_cmd::run(&self.files, true, stop).await.and(outcome)
            }
            _ => {
                self.start_units()?;
                rest.await
            }
        }
    }

    /// Waits until the machine has a tunnel, and a site is one of its cluster. Returns the name of the site in use.
    pub(crate) async fn until_connected(&self) -> anyhow::Result<String> {
        let connected = patiently(async || {
            let network = self.files.machine().answer()?.context("it has not joined")?.network;
            let site = self.files.running_agent().context("its agent does not run")?.site;
            if network.own.gateway().is_some() {
                // The stored answer and the tunnels outlast a controller.
                let api = ConfigFile::read(&self.files.configuration())?.api.listen;
                TcpStream::connect(api).await.context("its controller does not run; see its log")?;
            }

            let is_ready = |own: &dmux_controller::machines::Site| {
                own.machine == network.own && (site == own.machine.name || own.is_drained)
            };
            ensure!(
                network.own.gateway().is_none() || network.sites.iter().any(is_ready),
                "its controller is not in the cluster; let firewalls pass {} to all sites",
                site::open_ports()
            );
            ensure!(
                !site.is_empty(),
                "no site answers in its tunnel; let firewalls pass {} to all sites",
                site::open_ports()
            );
            Ok(site)
        });
        connected.await.context("this machine is set up, but not connected yet; `dmux up` looks again")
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
    if let Some(pid) = files.running_agent().and_then(|agent| Pid::from_raw(agent.pid.max(0))) {
        kill_process(pid, Signal::TERM).context("the agent cannot be stopped; put sudo before the command")?;
    }
    patiently(async || files.running_agent().is_none().then_some(()).context("the agent does not stop")).await?;
    print_line("dmux is stopped on this machine. Its keys and data stay, and `dmux up` starts it again")
}
