//! 10,000 metalinks on one gateway, end to end: three switches, three controllers, and endpoints that discover, attach,
//! connect and renew as `dmux endpoint` does.
//!
//! ```text
//!   endpoints (here), many per port ── Connect ─▶ switch ── punt ─▶ controller ─▶ Raft ─▶ switch ─▶ Connected
//! ```

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use dmux_api::v1::access_client::AccessClient;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{AccessLink, AccessLinkName, GetRequest, Metanet, MetanetName};
use dmux_host::endpoint::{Action, EndpointConfig, EndpointCore, Event, MetalinkRequest, Now, RetryPolicy};
use dmux_host::link::{FrameLink, MAX_FRAME};
use dmux_lab::wait::until_async;
use dmux_wire::metalink::{Lease, MetanetId};
use dmux_wire::{MacAddr, ProtocolId, ProviderId};
use tokio::task::JoinSet;

use crate::Options;
use crate::process::cpu_time;
use crate::table::{Better, Cell, Row, Section, percentile};
use crate::test_network::{LAN, LAN_GATEWAY, TestNetwork};

/// Ports of the access LAN.
const PORTS: u16 = 4;
/// Endpoints; each connects to all [`METANETS`].
const ENDPOINTS: u16 = 5_000;
const QUICK_ENDPOINTS: u16 = 100;
const METANETS: [ProtocolId; 2] = [ProtocolId(41), ProtocolId(43)];
/// Connect requests per second.
const CONNECTS_PER_SECOND: u32 = 500;
/// Rate of each metalink, bit/s.
const RATE: u64 = 1_000_000;
/// Duration of the renewal measurement: each short-term lease is renewed twice within it.
const WATCHED: Duration = Duration::from_secs(70);
const QUICK_WATCHED: Duration = Duration::from_secs(25);
/// Duration of the baseline measurement without metalinks.
const IDLE: Duration = Duration::from_secs(10);
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Timeout for all metalinks, after the last endpoint has started.
const CONNECTED_WITHIN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);
/// Queue length, in frames, of the task with the endpoints.
const QUEUE: usize = 4096;

/// Measures the section.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let site = TestNetwork::start(&options.pipeline, &dir.join("lan"), PORTS)?;
    // The site's processes end with this thread, so the runtime must not move them to another one.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (endpoints, watched) = if options.quick { (QUICK_ENDPOINTS, QUICK_WATCHED) } else { (ENDPOINTS, WATCHED) };
    runtime.block_on(run(site, endpoints, watched))
}

async fn run(mut site: TestNetwork, endpoints: u16, watched: Duration) -> Result<Section> {
    create_metanets(&mut site, endpoints).await?;
    let pid = site.processes.get(&format!("controller{LAN_GATEWAY}"))?.pid();
    let idle = {
        let before = cpu_time(pid)?;
        tokio::time::sleep(IDLE).await;
        share(cpu_time(pid)?.saturating_sub(before), IDLE)
    };

    let mut lan = Lan::open(&site, endpoints)?;
    let metalinks = usize::from(endpoints) * METANETS.len();
    lan.connect().await?;
    ensure!(lan.connected.len() == metalinks, "{} of {metalinks} are connected", lan.connected.len());
    let in_switch = entries(&site, "metalink_rx").await?;
    ensure!(in_switch >= metalinks as u64, "metalink_rx has {in_switch} entries for {metalinks} metalinks");

    let (before, began) = (cpu_time(pid)?, Instant::now());
    let renewed = lan.renewed;
    lan.until(began + watched).await?;
    let busy = share(cpu_time(pid)?.saturating_sub(before), began.elapsed());
    let renewals = f64::from(lan.renewed - renewed) / began.elapsed().as_secs_f64();
    site.processes.check()?;
    ensure!(lan.gone == 0, "{} metalinks ended, although they were renewed", lan.gone);
    ensure!(lan.renewed > renewed, "nothing was renewed");

    let mut section = Section::new("10 000 metalinks on one gateway", "");
    let mut row = |what: String, unit: &str, value| {
        section.rows.push(Row::alone(what, unit, Better::Lower, Cell::samples(vec![value])));
    };
    for p in [50.0, 99.0] {
        let value = percentile(&mut lan.connected, p).context("nothing was connected")?;
        row(format!("Connect → Connected, {CONNECTS_PER_SECOND}/s until {metalinks} are there, p{p}"), "ms", value);
    }
    row("the gateway's controller, idle".to_owned(), "% of a core", idle);
    row(
        format!("the gateway's controller, {metalinks} short-term leases of 60 s, {renewals:.0} renewals/s"),
        "% of a core",
        busy,
    );
    section.notes.push(format!(
        "{endpoints} endpoints on {PORTS} ports discover, attach and request {} metalinks each. Three `dmux switch` \
         and three `dmux controller` processes with default timers, sled on the same disk, share the processors with \
         the endpoints. The time of a Connect counts from when its endpoint is attached; {} requests were refused and \
         repeated. Connected is sent when the claim is replicated and the switch has its entries. No lease ended in {} \
         s.",
        METANETS.len(),
        lan.refused,
        watched.as_secs()
    ));
    Ok(section)
}

/// Waits for the cluster, and creates the metanets and the access link.
async fn create_metanets(site: &mut TestNetwork, endpoints: u16) -> Result<()> {
    let promised = async || {
        site.processes.check()?;
        try_promise(site, endpoints).await.map(Some)
    };
    until_async(READY_WITHIN, "the cluster is ready", promised).await?;
    let programmed = async || {
        site.processes.check()?;
        Ok((entries(site, "access_vlan").await? > 0).then_some(()))
    };
    until_async(READY_WITHIN, "the switch has the access link", programmed).await
}

async fn try_promise(site: &TestNetwork, endpoints: u16) -> Result<()> {
    let mut access = AccessClient::connect(api(site)).await?;
    for protocol in METANETS {
        let id = MetanetName { protocol: protocol.0.into(), provider: 0 };
        let metanet =
            Metanet { id: Some(id), name: format!("net {protocol}"), admit_up_to: Some(RATE), ..Metanet::default() };
        access.put_metanet(metanet).await?;
    }
    let capacity = RATE * u64::from(endpoints) * METANETS.len() as u64;
    let id = AccessLinkName { gateway: LAN_GATEWAY.into(), name: LAN.to_owned() };
    access.put_access_link(AccessLink { id: Some(id), capacity, ..AccessLink::default() }).await?;
    Ok(())
}

fn api(site: &TestNetwork) -> String {
    format!("http://{}", site.topology.cluster.gateway(LAN_GATEWAY).api)
}

/// Number of entries in a table of the LAN's switch.
async fn entries(site: &TestNetwork, table: &str) -> Result<u64> {
    let mut client = DmuxClient::connect(api(site)).await?;
    let switches =
        client.get_switches(GetRequest { local: true, ..GetRequest::default() }).await?.into_inner().switches;
    let tables = switches.iter().flat_map(|switch| &switch.tables);
    Ok(tables.filter(|t| t.table == table).map(|t| t.entries).sum())
}

fn share(cpu: Duration, of: Duration) -> f64 {
    100.0 * cpu.as_secs_f64() / of.as_secs_f64()
}

/// The endpoints, and their links.
struct Lan {
    began: Instant,
    unix: Duration,
    links: Vec<std::sync::Arc<FrameLink>>,
    frames: tokio::sync::mpsc::Receiver<Vec<u8>>,
    _receivers: JoinSet<()>,
    endpoints: Vec<Endpoint>,
    /// Deadlines and their endpoints. Outdated deadlines may remain.
    due: BinaryHeap<Reverse<(Duration, usize)>>,
    /// Time until each metalink was connected, ms.
    connected: Vec<f64>,
    renewed: u32,
    gone: u32,
    refused: u32,
}

struct Endpoint {
    core: EndpointCore,
    /// Time of the endpoint's first attachment.
    attached: Option<Duration>,
}

const fn mac(n: u16) -> MacAddr {
    let [high, low] = n.to_be_bytes();
    MacAddr([2, 1, 0, 0, high, low])
}

/// The endpoint that a frame is addressed to.
fn receiver(frame: &[u8]) -> Option<usize> {
    match frame.first_chunk()? {
        [2, 1, 0, 0, high, low] => Some(usize::from(u16::from_be_bytes([*high, *low]))),
        _ => None,
    }
}

impl Lan {
    fn open(site: &TestNetwork, endpoints: u16) -> Result<Self> {
        let (incoming, frames) = tokio::sync::mpsc::channel(QUEUE);
        let (mut links, mut receivers) = (Vec::new(), JoinSet::new());
        for &end in &site.topology.lan {
            let link = std::sync::Arc::new(FrameLink::open(end)?);
            let (from, to) = (link.clone(), incoming.clone());
            receivers.spawn(async move {
                let mut buffer = vec![0; MAX_FRAME];
                while let Ok(length) = from.receive(&mut buffer).await {
                    if to.send(buffer[..length].to_vec()).await.is_err() {
                        return;
                    }
                }
            });
            links.push(link);
        }
        let wanted = METANETS.map(|protocol| MetalinkRequest {
            metanet: MetanetId { protocol, provider: ProviderId::ANY },
            rate: RATE,
            lease: Lease::Short,
        });
        let endpoint = |n: u16| {
            let config = EndpointConfig { mac: mac(n), wanted: wanted.to_vec(), timers: RetryPolicy::default() };
            let mut seed = [3; 32];
            seed[..2].copy_from_slice(&n.to_be_bytes());
            Endpoint { core: EndpointCore::new(config, None, seed), attached: None }
        };
        Ok(Self {
            began: Instant::now(),
            unix: SystemTime::now().duration_since(UNIX_EPOCH)?,
            links,
            frames,
            _receivers: receivers,
            endpoints: (0..endpoints).map(endpoint).collect(),
            due: BinaryHeap::new(),
            connected: Vec::new(),
            renewed: 0,
            gone: 0,
            refused: 0,
        })
    }

    fn now(&self) -> Now {
        let mono = self.began.elapsed();
        Now { mono, unix: self.unix + mono }
    }

    /// Starts the endpoints at [`CONNECTS_PER_SECOND`], and waits for all metalinks.
    async fn connect(&mut self) -> Result<()> {
        let every = Duration::from_secs(METANETS.len() as u64) / CONNECTS_PER_SECOND;
        let began = Instant::now();
        for n in 0..self.endpoints.len() {
            self.until(began + every * u32::try_from(n)?).await?;
            let now = self.now();
            let actions = self.endpoints[n].core.start(now);
            self.perform(n, actions).await?;
        }
        let deadline = Instant::now() + CONNECTED_WITHIN;
        while self.connected.len() < self.endpoints.len() * METANETS.len() && Instant::now() < deadline {
            self.until(Instant::now() + POLL).await?;
        }
        Ok(())
    }

    /// Runs the endpoints until `end`.
    async fn until(&mut self, end: Instant) -> Result<()> {
        loop {
            let now = Instant::now();
            let due = self.due.peek().map(|Reverse((at, _))| self.began + *at);
            if let Some(due) = due.filter(|due| *due <= now)
                && due < end
            {
                let Some(Reverse((_, n))) = self.due.pop() else { bail!("the heap is empty") };
                let at = self.now();
                let actions = self.endpoints[n].core.tick(at);
                self.perform(n, actions).await?;
                continue;
            }
            let wake = due.map_or(end, |due| due.min(end));
            match tokio::time::timeout_at(wake.into(), self.frames.recv()).await {
                Ok(Some(frame)) => {
                    let Some(n) = receiver(&frame).filter(|n| *n < self.endpoints.len()) else { continue };
                    let at = self.now();
                    let actions = self.endpoints[n].core.frame(at, &frame);
                    self.perform(n, actions).await?;
                }
                Ok(None) => bail!("the links are gone"),
                Err(_) if Instant::now() >= end => return Ok(()),
                Err(_) => {}
            }
        }
    }

    async fn perform(&mut self, n: usize, actions: Vec<Action>) -> Result<()> {
        let now = self.began.elapsed();
        for action in actions {
            match action {
                Action::Send(frame) => self.links[n % self.links.len()].send(&frame).await?,
                Action::Tell(Event::Attached { .. }) => {
                    self.endpoints[n].attached.get_or_insert(now);
                }
                Action::Tell(Event::Connected(_)) => {
                    let since = self.endpoints[n].attached.context("connected before it was attached")?;
                    self.connected.push((now - since).as_secs_f64() * 1e3);
                }
                Action::Tell(Event::Renewed(_)) => self.renewed += 1,
                Action::Tell(Event::Gone { .. }) => self.gone += 1,
                Action::Tell(Event::Refused { code, text, .. }) => {
                    // A controller without a leader refuses requests; the endpoint retries by itself.
                    eprintln!("endpoint {n} is refused: {code:?}: {text}");
                    self.refused += 1;
                }
                Action::Tell(_) => {}
            }
        }
        if let Some(at) = self.endpoints[n].core.deadline() {
            self.due.push(Reverse((at, n)));
        }
        Ok(())
    }
}
