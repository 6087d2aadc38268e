//! Open vSwitch with its user-space datapath, as the router of [`router`](crate::router).

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dmux_lab::{Process, on_path};

use super::bench::{Cables, Forwarder};
use crate::process::version;
use crate::router;

pub(super) struct Ovs {
    switch: Process,
    _database: Process,
}

/// Name and version for the table.
pub(super) fn title() -> String {
    let version = on_path("ovs-vswitchd").map(|program| version(&program)).unwrap_or_default();
    format!("Open vSwitch {}", version.rsplit(' ').next().unwrap_or_default())
}

impl Ovs {
    /// Starts it with ports of this type: `system` (AF_PACKET) or `afxdp`. All its files are in `dir`.
    pub(super) fn start(port_type: &str, cables: &Cables, dir: &Path) -> Result<Self> {
        on_path("ovs-vswitchd").context("not on PATH")?;
        let dir = dir.join(format!("ovs-{port_type}"));
        std::fs::create_dir(&dir)?;
        let command = |line: &str| {
            let mut words = line.split(' ');
            let mut command = Command::new(words.next().unwrap_or_default());
            command.args(words).current_dir(&dir);
            command.envs(["OVS_RUNDIR", "OVS_DBDIR", "OVS_LOGDIR", "OVS_SYSCONFDIR"].map(|name| (name, &dir)));
            command
        };
        let run = |line: &str| -> Result<()> {
            let output = command(line).output().with_context(|| format!("`{line}` cannot be run"))?;
            let errors = String::from_utf8_lossy(&output.stderr);
            // `ovs-vsctl` succeeds even if it reports that a port cannot be opened.
            ensure!(output.status.success() && !errors.contains("Error"), "`{line}`: {}", errors.trim());
            Ok(())
        };
        run("ovsdb-tool create")?;
        let _database =
            Process::spawn(&dir, "ovsdb-server", &command("ovsdb-server --remote=punix:db.sock"))?.graceful();
        run("ovs-vsctl --retry --timeout=20 --no-wait init")?;
        let switch = Process::spawn(&dir, "ovs-vswitchd", &command("ovs-vswitchd --disable-system"))?.graceful();
        let bridge = format!("br-{port_type}");
        run(&format!(
            "ovs-vsctl --timeout=20 add-br {bridge} -- set bridge {bridge} datapath_type=netdev fail_mode=secure"
        ))?;
        for (number, name) in cables.ports("") {
            let settings = format!("set interface {name} type={port_type} ofport_request={number}");
            run(&format!("ovs-vsctl --timeout=20 add-port {bridge} {name} -- {settings}"))?;
        }
        std::fs::write(dir.join("flows"), router::flows(router::ROUTES))?;
        run(&format!("ovs-ofctl add-flows {bridge} flows"))?;
        Ok(Self { switch, _database })
    }
}

impl Forwarder for Ovs {
    fn title(&self) -> String {
        title()
    }

    fn process(&mut self) -> &mut Process {
        &mut self.switch
    }
}
