//! The site: gateways with their switches and controllers, and the routers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dmux_api::states::{AnnouncementState, BfdState, BgpState};
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{Announcement, DrainGatewayRequest, GetRequest};
use dmux_lab::wait::until;
use dmux_lab::{Process, Testbed};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use toml::Table;

use super::PATIENCE;
use super::network::{Lan, controller_address, gateway_address, router_address, wan};
use super::routers::{Bfd, ROUTER_AS, Router, RouterKind, SITE_AS};
use crate::process::testbed;

/// Time in which BFD changes from its start interval of one second to the configured one.
const SETTLE: Duration = Duration::from_secs(1);
/// Pings each millisecond are more than the switch answers by default.
const ECHO_RATE: i64 = 5_000;

/// A gateway: the only one of its cluster.
pub struct Gateway {
    id: u16,
    api: SocketAddr,
    switch: Process,
    controller: Process,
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
        let testbed = testbed(dir.path())?;
        let lan = Lan::new(gateways)?;
        let start_router = |(index, &kind)| Router::start(kind, router_address(index), gateways, &lan, dir.path());
        let routers = routers.iter().enumerate().map(start_router).collect::<Result<Vec<_>>>()?;
        testbed.create_authority()?;
        let start_gateway = |&id| Gateway::start(id, &testbed, pipeline, &routers);
        let gateways = gateways.iter().map(start_gateway).collect::<Result<_>>()?;
        // The processes end with this thread, so the runtime must not move them to another one.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { gateways, routers, lan, runtime, _dir: dir })
    }

    /// Waits until all routers have a route, and sessions with all gateways.
    pub fn until_announced(&self) -> Result<()> {
        until(PATIENCE, "the routers have a route and all sessions", || {
            let is_announced = |gateway| self.announcement(gateway).is_ok_and(|one| is_complete(&one));
            let has_routes = self.routers.iter().all(|router| router.routes.exists());
            (has_routes && self.gateways.iter().all(is_announced)).then_some(())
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
    announcement.state() == AnnouncementState::Announced
        && sessions.all(|session| {
            session.state() == BgpState::Established && matches!(session.bfd(), BfdState::Other | BfdState::Up)
        })
}

impl Gateway {
    fn start(id: u16, testbed: &Testbed, pipeline: &Path, routers: &[Router]) -> Result<Self> {
        let upstream = routers.first().map(|router| router.address).context("a site needs a router")?;
        let mut gateway = dmux_lab::Gateway::new(id, &format!("gateway{id}"))?;
        let mac = gateway.mac;
        gateway.set_only_member();
        gateway.set_pipeline(&std::path::absolute(pipeline)?);
        gateway.switch.add_port(1, &wan(id));
        gateway
            .configure(|config| config.port(1, "wan", mac).resolved_next_hop(1, "upstream", upstream, &["0.0.0.0/0"]));
        gateway.set("gateway.address", gateway_address(id).to_string());
        gateway.set("site.punt_rates.echo.per_second", ECHO_RATE);
        gateway.set("site.punt_rates.echo.burst", ECHO_RATE);
        gateway.set("announce.as", SITE_AS);
        gateway.set("announce.neighbours", routers.iter().map(|router| neighbour(id, router)).collect::<Vec<_>>());
        let [switch, controller] = testbed.start_gateway(&gateway)?;
        Ok(Self { id, api: gateway.api, switch, controller })
    }

    /// Kills the switch. Returns the time before.
    pub fn kill_switch(&mut self) -> Result<Instant> {
        let now = Instant::now();
        self.switch.signal(Signal::KILL)?;
        Ok(now)
    }

    /// Stops the switch, so that its connections stay open. Returns the time before.
    pub fn stop_switch(&self) -> Result<Instant> {
        let now = Instant::now();
        self.switch.signal(Signal::STOP)?;
        Ok(now)
    }

    /// Kills the controller. Returns the time before.
    pub fn kill_controller(&mut self) -> Result<Instant> {
        let now = Instant::now();
        self.controller.signal(Signal::KILL)?;
        Ok(now)
    }

    /// Starts the controller again, after it was killed.
    pub fn restart_controller(&mut self) -> Result<()> {
        Ok(self.controller.restart()?)
    }

    /// Kills and starts both processes. A new controller has no record of faults, after which others wait.
    pub fn restart(&mut self) -> Result<()> {
        self.controller.kill();
        self.switch.restart()?;
        self.restart_controller()
    }
}

/// A router as a BGP neighbour in a gateway's configuration.
fn neighbour(gateway: u16, router: &Router) -> Table {
    let mut neighbour = Table::new();
    neighbour.insert("address".into(), router.address.to_string().into());
    neighbour.insert("as".into(), ROUTER_AS.into());
    neighbour.insert("source".into(), controller_address(gateway).to_string().into());
    if router.kind.bfd != Bfd::Off {
        neighbour.insert("bfd_ms".into(), 100.into());
    }
    neighbour
}
