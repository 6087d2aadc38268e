//! The site: gateways with their switches and controllers, and the routers.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{Announcement, DrainGatewayRequest, GetRequest};
use dmux_controller::config::ConfigBuilder;
use dmux_host::loopback::free_address;
use dmux_wire::MacAddr;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::network::{Lan, controller_address, gateway_address, router_address, wan};
use super::routers::{Bfd, ROUTER_AS, Router, RouterKind, SITE_AS};
use super::until;
use crate::process::{Daemon, dmux_binary, run};

/// Time in which BFD changes from its start interval of one second to the configured one.
const SETTLE: Duration = Duration::from_secs(1);
/// Pings each millisecond are more than the switch answers by default.
const ECHO_RATE: i64 = 5_000;

/// A gateway: the only one of its cluster.
pub struct Gateway {
    id: u16,
    dmux: PathBuf,
    dir: PathBuf,
    p4runtime: SocketAddr,
    api: SocketAddr,
    switch: Daemon,
    controller: Daemon,
}

/// The running site.
pub struct Site {
    pub gateways: Vec<Gateway>,
    pub routers: Vec<Router>,
    pub lan: Lan,
    runtime: Runtime,
    _dir: TempDir,
}

impl Site {
    /// Starts everything. This process must be in a separate network namespace.
    pub fn start(pipeline: &Path, gateways: &[u16], routers: &[RouterKind]) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let dmux = dmux_binary()?;
        let lan = Lan::new(gateways)?;
        let start_router = |(index, &kind)| Router::start(kind, router_address(index), gateways, &lan, dir.path());
        let routers = routers.iter().enumerate().map(start_router).collect::<Result<Vec<_>>>()?;
        let authority = dir.path().join("authority").display().to_string();
        run(dmux.to_str().context("the path of dmux is not UTF-8")?, &["ca", "init", "--out", &authority])?;
        let start_gateway = |&id| Gateway::start(id, &dmux, pipeline, &routers, dir.path());
        let gateways = gateways.iter().map(start_gateway).collect::<Result<_>>()?;
        // The processes end with this thread, so the runtime must not move them to another one.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { gateways, routers, lan, runtime, _dir: dir })
    }

    /// Waits until all routers have a route, and sessions with all gateways.
    pub fn until_announced(&self) -> Result<()> {
        until("the routers have a route and all sessions", || {
            self.routers.iter().all(|router| router.routes.exists())
                && self.gateways.iter().all(|gateway| self.announcement(gateway).is_ok_and(|one| is_complete(&one)))
        })?;
        std::thread::sleep(SETTLE);
        Ok(())
    }

    /// The state of a gateway's announcement.
    pub fn announcement(&self, gateway: &Gateway) -> Result<Announcement> {
        self.runtime.block_on(async {
            let mut client = DmuxClient::connect(format!("http://{}", gateway.api)).await?;
            let all = client.get_announcements(GetRequest::default()).await?.into_inner();
            all.announcements.into_iter().next().context("the gateway has no announcement")
        })
    }

    /// How often the sessions with each router were established, by its address.
    pub fn established(&self) -> Result<BTreeMap<String, u64>> {
        let mut counts = BTreeMap::new();
        for gateway in &self.gateways {
            for session in self.announcement(gateway)?.sessions {
                *counts.entry(session.address).or_default() += session.established;
            }
        }
        Ok(counts)
    }

    /// Starts or ends the draining of a gateway.
    pub fn drain(&self, gateway: &Gateway, draining: bool) -> Result<()> {
        self.runtime.block_on(async {
            let mut client = DmuxClient::connect(format!("http://{}", gateway.api)).await?;
            client.drain_gateway(DrainGatewayRequest { gateway: gateway.id.into(), draining }).await?;
            Ok(())
        })
    }
}

fn is_complete(announcement: &Announcement) -> bool {
    let mut sessions = announcement.sessions.iter();
    announcement.state == "announced"
        && sessions.all(|session| session.state == "established" && ["", "up"].contains(&session.bfd.as_str()))
}

impl Gateway {
    fn start(id: u16, dmux: &Path, pipeline: &Path, routers: &[Router], dir: &Path) -> Result<Self> {
        let (p4runtime, api) = (free_address()?, free_address()?);
        let config = configuration(id, [free_address()?, api, p4runtime], pipeline, routers)?;
        fs::write(dir.join(format!("controller{id}.toml")), config)?;
        let switch = start_switch(id, dmux, p4runtime, dir)?;
        let controller = start_controller(id, dmux, dir)?;
        Ok(Self { id, dmux: dmux.to_owned(), dir: dir.to_owned(), p4runtime, api, switch, controller })
    }

    /// Kills the switch. Returns the time before.
    pub fn kill_switch(&mut self) -> Result<Instant> {
        let now = Instant::now();
        self.switch.send_kill()?;
        Ok(now)
    }

    /// Stops the switch, so that its connections stay open. Returns the time before.
    pub fn stop_switch(&self) -> Result<Instant> {
        let now = Instant::now();
        self.switch.signal(libc::SIGSTOP)?;
        Ok(now)
    }

    /// Kills the controller. Returns the time before.
    pub fn kill_controller(&mut self) -> Result<Instant> {
        let now = Instant::now();
        self.controller.send_kill()?;
        Ok(now)
    }

    /// Starts the controller again, after it was killed.
    pub fn restart_controller(&mut self) -> Result<()> {
        self.controller.kill()?;
        self.controller = start_controller(self.id, &self.dmux, &self.dir)?;
        Ok(())
    }

    /// Kills and starts both processes. A new controller has no record of faults, after which others wait.
    pub fn restart(&mut self) -> Result<()> {
        self.controller.kill()?;
        self.switch.kill()?;
        self.switch = start_switch(self.id, &self.dmux, self.p4runtime, &self.dir)?;
        self.restart_controller()
    }
}

fn start_switch(id: u16, dmux: &Path, p4runtime: SocketAddr, dir: &Path) -> Result<Daemon> {
    let mut command = Command::new(dmux);
    command.args(["switch", "--device-id", "1", "--cpu-port", "510", "--p4runtime", &p4runtime.to_string()]);
    Daemon::spawn(&format!("switch{id}"), command.args(["--port", &format!("1@{}", wan(id))]), dir)
}

fn start_controller(id: u16, dmux: &Path, dir: &Path) -> Result<Daemon> {
    let mut command = Command::new(dmux);
    command.args(["controller", "--bootstrap", "--config"]).arg(dir.join(format!("controller{id}.toml")));
    Daemon::spawn(&format!("controller{id}"), &mut command, dir)
}

fn configuration(id: u16, listen: [SocketAddr; 3], pipeline: &Path, routers: &[Router]) -> Result<String> {
    let [raft, api, p4runtime] = listen;
    let upstream = routers.first().map(|router| router.address).context("a site needs a router")?;
    let mac = MacAddr([2, 0, 0, 0, 0, u8::try_from(id)?]);
    let draft = ConfigBuilder::new(id, &format!("gateway{id}"), gateway_address(id))
        .listen(raft, api, p4runtime)
        .members([(id, raft)])
        .set("switch.pipeline", std::path::absolute(pipeline)?.display().to_string())
        .set("site.punt_rates.echo.per_second", ECHO_RATE)
        .set("site.punt_rates.echo.burst", ECHO_RATE)
        .port(1, "wan", mac)
        .resolved_next_hop(1, "upstream", upstream, &["0.0.0.0/0"])
        .set("announce.as", i64::from(SITE_AS));
    let (mut text, source) = (draft.to_string(), controller_address(id));
    for Router { kind, address, .. } in routers {
        write!(text, "\n[[announce.neighbours]]\naddress = \"{address}\"\nas = {ROUTER_AS}\nsource = \"{source}\"\n")?;
        if kind.bfd != Bfd::Off {
            text += "bfd_ms = 100\n";
        }
    }
    Ok(text)
}
