//! Time from a router's registration to the entries in all switches, end to end: three switches, three controllers.
//!
//! ```text
//!   router (here) ── register ─▶ switch ── punt ─▶ controller ─▶ Raft ─▶ accepted ─▶ router      t = 0
//!                                                                  └▶ each controller ─▶ its switch
//!   watchers (here), one per switch ── repeated P4Runtime Read of the two entries ─▶ t of the last switch
//! ```
//!
//! A router's entry in `demux` is written after the entry in `router` that it refers to. So a switch with the entries
//! in `demux` and `return_source` forwards packets to the router and accepts its answers.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use dmux_api::v1::registry_client::RegistryClient;
use dmux_api::v1::revoke_request::Key;
use dmux_api::v1::{RevokeRequest, UnrevokeRequest};
use dmux_host::credentials::Credentials;
use dmux_host::link::{FrameLink, MAX_FRAME};
use dmux_host::router::{Action, Event, Now, RetryPolicy, RouterConfig, RouterCore};
use dmux_host::station::{Incoming, Station};
use dmux_lab::wait::until_async;
use dmux_lab::{DEVICE_ID, Gateway, Processes};
use dmux_p4rt::client::{Events, Session, Target};
use dmux_p4rt::p4::v1::Entity;
use dmux_tables::internal::{AnyKey, DemuxKey, ReturnSourceKey};
use dmux_wire::DMUX_PORT;
use tokio::task::JoinSet;

use crate::Options;
use crate::table::{Better, Cell, Row, Section, number, percentile};
use crate::test_network::{GATEWAYS, PROTOCOL, PROVIDER, REGISTRATION, TestNetwork, host_address, host_mac};

const REGISTRATIONS: u16 = 240;
const QUICK_REGISTRATIONS: u16 = 12;
/// Number of key revocations.
const REVOCATIONS: u16 = 120;
const QUICK_REVOCATIONS: u16 = 6;
/// Registrations before the first measured one.
const WARM_UP: u16 = 6;
const FIRST_PORT: u16 = 4000;
/// Timeout for certificates, elections and the first reconciliation on a busy machine.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Timeout for a registration to reach all switches.
const ARRIVES_WITHIN: Duration = Duration::from_secs(15);
/// Interval between two reads of a watcher: the resolution of the figures. Shorter ones would take CPU time from the
/// measured processes.
const WATCH_POLL: Duration = Duration::from_micros(500);

/// Measures the section.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let site = TestNetwork::start(&options.pipeline, &dir.join("site"), 0)?;
    // The site's processes end with this thread, so the runtime must not move them to another one.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(options, site))
}

/// The durations of all measured registrations and revocations, in ms.
#[derive(Default)]
pub struct Samples {
    pub answered: Vec<f64>,
    pub everywhere: Vec<f64>,
    pub gone: Vec<f64>,
    pub revoked: Vec<f64>,
}

/// Registers and revokes routers at the site's gateways in turn, with a pause before each, and watches these switches.
pub(crate) async fn sample(
    options: &Options,
    site: &mut TestNetwork,
    watchers: &[(Session, Events)],
    pause: Duration,
) -> Result<Samples> {
    let (count, revocations) =
        if options.quick { (QUICK_REGISTRATIONS, QUICK_REVOCATIONS) } else { (REGISTRATIONS, REVOCATIONS) };
    let mut hosts = BTreeMap::new();
    for gateway in 1..=GATEWAYS {
        hosts.insert(gateway, Host::open(site, gateway)?);
    }
    let mut samples = Samples::default();
    for n in 0..WARM_UP + count {
        tokio::time::sleep(pause).await;
        let gateway = 1 + n % GATEWAYS;
        let host = hosts.get_mut(&gateway).context("no host at the gateway")?;
        let times = once(host, watchers, FIRST_PORT + n).await;
        site.processes.check()?;
        let times = times.with_context(|| format!("registration {n}, at gateway {gateway}"))?;
        if n >= WARM_UP {
            samples.answered.push(milliseconds(times.answered));
            samples.everywhere.push(milliseconds(times.everywhere));
            samples.gone.push(milliseconds(times.gone));
        }
    }
    for n in 0..revocations {
        tokio::time::sleep(pause).await;
        let gateway = 1 + n % GATEWAYS;
        let host = hosts.get_mut(&gateway).context("no host at the gateway")?;
        // The call goes to another gateway than the router's.
        let asked = site.topology.cluster.gateway(1 + gateway % GATEWAYS).api;
        let took = revoke(host, watchers, FIRST_PORT + WARM_UP + count + n, asked).await;
        site.processes.check()?;
        let took = took.with_context(|| format!("revocation {n}, of a router at gateway {gateway}"))?;
        samples.revoked.push(milliseconds(took));
    }
    Ok(samples)
}

/// The rows with the median and the 99th percentile of some durations.
pub fn rows(what: &str, samples: &mut [f64]) -> Result<Vec<Row>> {
    let row = |p: f64| {
        let value = percentile(samples, p).context("no registrations")?;
        Ok(Row::alone(format!("{what}, p{p}"), "ms", Better::Lower, Cell::samples(vec![value])))
    };
    [50.0, 99.0].into_iter().map(row).collect()
}

async fn run(options: &Options, mut site: TestNetwork) -> Result<Section> {
    let watchers = watchers(&site.topology.cluster.gateways, &mut site.processes).await?;
    let Samples { mut answered, mut everywhere, mut gone, mut revoked } =
        sample(options, &mut site, &watchers, Duration::ZERO).await?;
    let (count, revocations) = (answered.len(), revoked.len());
    let mut section = Section::new("registration, three gateways", "");
    let figures = [
        ("accepted → entries in all three switches", &mut everywhere),
        ("first datagram → accepted (cookie, signature, Raft)", &mut answered),
        ("deregistration sent → entries gone from all three switches", &mut gone),
        ("key revoked by an operator → entries gone from all three switches", &mut revoked),
    ];
    for (what, samples) in figures {
        section.rows.extend(rows(what, samples)?);
    }
    section.notes.push(format!(
        "{count} registrations, one after the other, at the three gateways in turn; each router deregisters before the \
         next one registers. Three `dmux switch` and three `dmux controller` processes with default timers, links \
         without delay, sled on the same disk."
    ));
    section.notes.push(format!(
        "{revocations} revocations by gRPC, each sent to a controller other than the router's own. Times count from \
         the call. Each revocation is undone before the next."
    ));
    section.notes.push(format!(
        "A P4Runtime client per switch reads the router's entries of `demux` and `return_source` with {} ms between \
         two reads, which is the resolution. These clients, the router and the six processes share the processors.",
        number(milliseconds(WATCH_POLL))
    ));
    Ok(section)
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Opens read-only sessions with all switches, once every controller has programmed its switch.
pub(crate) async fn watchers(gateways: &[Gateway], processes: &mut Processes) -> Result<Vec<(Session, Events)>> {
    let mut sessions = Vec::new();
    for gateway in gateways {
        let target = Target::new(format!("http://{}", gateway.switch.p4runtime), DEVICE_ID);
        let programmed = async || {
            processes.check()?;
            let (session, events) = Session::connect(target.clone(), None).await?;
            Ok((!session.read_table(0).await?.is_empty()).then_some((session, events)))
        };
        sessions.push(until_async(READY_WITHIN, &format!("switch {} has entries", gateway.id), programmed).await?);
    }
    Ok(sessions)
}

/// Durations of one registration.
struct Times {
    answered: Duration,
    everywhere: Duration,
    gone: Duration,
}

async fn once(host: &mut Host, watchers: &[(Session, Events)], port: u16) -> Result<Times> {
    let router = SocketAddrV4::new(host.address, port);
    let mut core = host.router(router);
    let appear = Watch::start(watchers, router, true);
    let began = Instant::now();
    host.perform(core.start(host.now()), router).await?;
    host.until(&mut core, router, |event| matches!(event, Event::Registered { .. }))
        .await
        .context("it was not accepted")?;
    let accepted = Instant::now();
    let arrived = appear.last().await.context("its entries did not reach all switches")?;

    let vanish = Watch::start(watchers, router, false);
    let left = Instant::now();
    host.perform(core.stop(host.now()), router).await?;
    host.until(&mut core, router, |event| matches!(event, Event::Left { .. }))
        .await
        .context("its deregistration was not answered")?;
    let vanished = vanish.last().await.context("its entries were not deleted in all switches")?;
    Ok(Times {
        answered: accepted - began,
        // Some switches have the entries before the router gets its answer.
        everywhere: arrived.saturating_duration_since(accepted),
        gone: vanished - left,
    })
}

/// Registers a router, and revokes its certificate's key. Returns the time from the call to the deletion of its
/// entries.
async fn revoke(host: &mut Host, watchers: &[(Session, Events)], port: u16, asked: SocketAddr) -> Result<Duration> {
    let router = SocketAddrV4::new(host.address, port);
    let mut core = host.router(router);
    let appear = Watch::start(watchers, router, true);
    host.perform(core.start(host.now()), router).await?;
    host.until(&mut core, router, |event| matches!(event, Event::Registered { .. }))
        .await
        .context("it was not accepted")?;
    appear.last().await.context("its entries did not reach all switches")?;

    let mut registry = RegistryClient::connect(format!("http://{asked}")).await?;
    let certificate = host.credentials.chain.first().context("a router without certificates")?.clone();
    let vanish = Watch::start(watchers, router, false);
    let began = Instant::now();
    let request = RevokeRequest { note: String::new(), key: Some(Key::Certificate(certificate)) };
    let reply = registry.revoke(request).await?.into_inner();
    ensure!(reply.registrations == 1, "{} registrations were deleted with the key", reply.registrations);
    let vanished = vanish.last().await.context("its entries were not deleted in all switches")?;
    registry.unrevoke(UnrevokeRequest { fingerprint: reply.fingerprint }).await?;
    Ok(vanished - began)
}

/// One reader per switch, which ends when the router's entries are present (or deleted).
struct Watch(JoinSet<Result<Instant>>);

impl Watch {
    fn start(watchers: &[(Session, Events)], router: SocketAddrV4, wanted: bool) -> Self {
        let mut tasks = JoinSet::new();
        for (session, _) in watchers {
            tasks.spawn(until_seen(session.clone(), router, wanted));
        }
        Self(tasks)
    }

    /// Time at which the last reader finished.
    async fn last(mut self) -> Result<Instant> {
        let mut last = None;
        while let Some(seen) = self.0.join_next().await {
            last = last.max(Some(seen??));
        }
        last.context("nobody watches")
    }
}

async fn until_seen(session: Session, router: SocketAddrV4, wanted: bool) -> Result<Instant> {
    let demux = AnyKey::from(DemuxKey { protocol: PROTOCOL, provider: PROVIDER });
    let source = AnyKey::from(ReturnSourceKey { src: *router.ip(), src_port: router.port(), protocol: PROTOCOL });
    let request: Vec<Entity> = [demux, source].iter().map(|key| key.encode().into()).collect();
    let deadline = Instant::now() + ARRIVES_WITHIN;
    loop {
        let found = session.read(request.clone()).await?.len();
        let now = Instant::now();
        if found == if wanted { request.len() } else { 0 } {
            return Ok(now);
        }
        ensure!(
            now < deadline,
            "a switch has {found} of {} entries after {} s",
            request.len(),
            ARRIVES_WITHIN.as_secs()
        );
        tokio::time::sleep(WATCH_POLL).await;
    }
}

/// A host at a gateway without a kernel interface: its link carries frames in UDP datagrams.
struct Host {
    link: FrameLink,
    station: Station,
    credentials: Credentials,
    address: Ipv4Addr,
    began: Instant,
    buffer: Vec<u8>,
    registered: u32,
}

impl Host {
    fn open(site: &TestNetwork, gateway: u16) -> Result<Self> {
        let address = host_address(gateway);
        Ok(Self {
            link: FrameLink::open(site.topology.hosts[usize::from(gateway) - 1])?,
            station: Station::new(host_mac(gateway), site.topology.cluster.gateway(gateway).mac, address, 1),
            credentials: Credentials::load(&site.testbed.dir.join(format!("router{gateway}")))?,
            address,
            began: Instant::now(),
            buffer: vec![0; MAX_FRAME],
            registered: 0,
        })
    }

    /// A router at this host. Its nonces only need to be distinct, because a benchmark has no attackers.
    fn router(&mut self, router: SocketAddrV4) -> RouterCore {
        let config = RouterConfig {
            registration: SocketAddrV4::new(REGISTRATION, DMUX_PORT),
            router,
            protocol: PROTOCOL,
            provider: PROVIDER,
            weight: 1,
            keepalive: None,
            timers: RetryPolicy { refused_retry: Duration::from_millis(500), ..RetryPolicy::default() },
        };
        self.registered += 1;
        let mut seed = [0; 32];
        seed[..4].copy_from_slice(&self.registered.to_be_bytes());
        seed[4..8].copy_from_slice(&self.address.octets());
        RouterCore::new(config, self.credentials.clone(), seed)
    }

    fn now(&self) -> Now {
        Now { mono: self.began.elapsed(), unix: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() }
    }

    /// Sends the core's messages and returns its events.
    async fn perform(&self, actions: Vec<Action>, router: SocketAddrV4) -> Result<Vec<Event>> {
        let mut events = Vec::new();
        for action in actions {
            match action {
                Action::Send { to, bytes } => self.link.send(&self.station.datagram(router, to, &bytes)?).await?,
                Action::Tell(event) => events.push(event),
            }
        }
        Ok(events)
    }

    /// Runs the router until it reports the event.
    async fn until(
        &mut self,
        core: &mut RouterCore,
        router: SocketAddrV4,
        wanted: impl Fn(&Event) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + ARRIVES_WITHIN;
        loop {
            let due = core.deadline().map_or(ARRIVES_WITHIN, |at| at.saturating_sub(self.began.elapsed()));
            let mut buffer = std::mem::take(&mut self.buffer);
            let received = tokio::time::timeout(due, self.link.receive(&mut buffer)).await;
            let mut actions = match received {
                Ok(length) => match self.station.incoming(&buffer[..length?]) {
                    Incoming::Datagram { from, to, payload } if to == router => {
                        core.datagram(self.now(), from, payload)
                    }
                    Incoming::Answer(frame) => {
                        self.link.send(&frame).await?;
                        Vec::new()
                    }
                    _ => Vec::new(),
                },
                Err(_) => Vec::new(),
            };
            self.buffer = buffer;
            actions.extend(core.tick(self.now()));
            for event in self.perform(actions, router).await? {
                if wanted(&event) {
                    return Ok(());
                }
                if let Event::Refused { code, text, .. } = event {
                    // A controller without a leader refuses requests; the core retries by itself.
                    eprintln!("registration refused, trying again: {code:?}: {text}");
                }
            }
            ensure!(Instant::now() < deadline, "nothing for {} s", ARRIVES_WITHIN.as_secs());
        }
    }
}
