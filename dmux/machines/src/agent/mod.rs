//! `dmux agent`: keeps a machine's tunnels, certificates and daemons.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{AGENT_HOP, Answer, Grant, Machine, Network, Report, Request, TunnelReport};
use dmux_controller::model::GroupAddress;
use dmux_host::agent::{Map, Peer, Ports, Relay, Site, State};
use dmux_host::kernel;
use dmux_host::masquerade::Forwarding;
use dmux_wire::MacAddr;
use dmux_wire::internal::AGENT_PORT;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::daemons::{self, Daemons};
use crate::files::Files;
use crate::supervisor::Supervisor;
use dmux_cli::machine_folder::{KEY, authorities, best_answer};

/// The interval of all checks, and of a site's requests, by which revocations take effect.
const STEP: Duration = Duration::from_millis(200);
const SITE_INTERVAL: Duration = Duration::from_secs(1);
/// Other machines ask at least this often, and twenty times in a certificate's life.
const MAX_INTERVAL: Duration = Duration::from_mins(1);
const RESOLVE_WITHIN: Duration = Duration::from_secs(2);
/// Time for the preferred site, after which all are asked.
const PREFERRED_WITHIN: Duration = Duration::from_secs(2);
/// Silence of all sites that is logged.
const REPORT_SILENCE_AFTER: Duration = Duration::from_secs(5);

/// Runs until `stop`. `runs_site`: no units run the site's switch and controller.
pub(crate) async fn run(files: &Files, runs_site: bool, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    ensure!(files.running_agent().is_none(), "an agent runs already; `dmux down` stops it");
    let lock = File::options().write(true).create(true).truncate(false).open(files.agent_lock());
    let lock = lock.with_context(|| {
        format!("{}: cannot be written; begin with `dmux up` or `dmux join`", files.agent_lock().display())
    })?;
    lock.lock()?;
    // The file still has the process id and the site of the last agent.
    write_lock(&lock, "");
    dmux_cli::systemd::notify_ready();

    let network = watch::Sender::new(None);
    let (states, state) = watch::channel(State::default());
    let mut site = Supervisor::new()?;
    let mut hosts = Supervisor::new()?;
    let mut relayed = Box::pin(relay(files, &network, states));
    let outcome = tokio::select! {
        () = stop => Ok(()),
        failed = &mut relayed => failed,
        failed = supervise(files, runs_site.then_some(&mut site), &mut hosts, &network, &state) => failed,
        () = show_site(&lock, &network, &state) => Ok(()),
    };

    // Routers and members need the tunnels, and the site, to leave.
    hosts.keep(Daemons::new()).await;
    drop(relayed);
    site.keep(Daemons::new()).await;
    outcome
}

type Known = watch::Sender<Option<Network>>;

async fn supervise(
    files: &Files,
    mut site: Option<&mut Supervisor>,
    hosts: &mut Supervisor,
    network: &Known,
    state: &watch::Receiver<State>,
) -> anyhow::Result<()> {
    let mut options = files.options()?;
    let mut has_tunnel = false;
    let mut forwarding = None;
    loop {
        // An editor may be in the middle of the file.
        options = files.options().unwrap_or(options);
        if let Some(site) = site.as_mut().filter(|_| files.configuration().exists()) {
            site.keep(super::site::daemons(files, &options)).await;
        }

        has_tunnel |= state.borrow().nearest.is_some();
        let interfaces = kernel::ethernet_interfaces().unwrap_or_default();
        let of_grants = |network| daemons::of_grants(network, &options, &files.machine().0, &interfaces);
        let wanted = network.borrow().as_ref().filter(|_| has_tunnel).map(of_grants).unwrap_or_default();
        if wanted.contains_key("router-41") {
            // The router reports a kernel that does not forward.
            forwarding.get_or_insert_with(Forwarding::enable);
        }
        hosts.keep(wanted).await;
        sleep(STEP).await;
    }
}

/// Writes what [`Files::running_agent`] reads. A failure does not stop the agent, because only commands need it.
fn write_lock(lock: &File, site: &str) {
    let _ = lock.write_all_at(format!("{:96}", format!("{} {site}", std::process::id())).as_bytes(), 0);
}

/// Logs the site that this machine uses, and writes it into the lock file.
async fn show_site(lock: &File, network: &Known, state: &watch::Receiver<State>) {
    let mut shown = None;
    let mut silent_since = None;
    loop {
        let nearest = state.borrow().nearest;
        let name = network
            .borrow()
            .iter()
            .flat_map(|known| &known.sites)
            .find(|site| Some(site.machine.address()) == nearest)
            .map(|site| site.machine.name.clone());
        if shown.as_ref() != Some(&name) {
            name.iter().for_each(|name| tracing::info!("this machine uses the site {name}"));
            silent_since = name.is_none().then(Instant::now);
            write_lock(lock, name.as_deref().unwrap_or_default());
            shown = Some(name);
        }
        if network.borrow().is_some() && silent_since.take_if(|since| since.elapsed() > REPORT_SILENCE_AFTER).is_some()
        {
            tracing::warn!(
                "no site answers in its tunnel; check that one runs, and that firewalls pass UDP to its port {AGENT_PORT}"
            );
        }
        sleep(STEP).await;
    }
}

/// Passes packets from the machine's join on, in a thread that no file and no request delays.
async fn relay(files: &Files, network: &Known, states: watch::Sender<State>) -> anyhow::Result<()> {
    let known = loop {
        match files.machine().answer()? {
            Some(known) => break known,
            None => sleep(STEP).await,
        }
    };
    let key = dmux_cli::key_file::load_or_create(&files.machine().0.join(KEY))?;
    let mut mapper = Mapper { files, resolved: BTreeMap::new(), switch_mac: MacAddr::ZERO };
    let (maps, map) = watch::channel(mapper.map(&known.network, false).await);
    network.send_replace(Some(known.network.clone()));

    let state = states.subscribe();
    let thread = tokio::task::spawn_blocking(move || {
        let first = map.borrow().clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { Relay::open(&key, first)?.run(map, states).await })
    });
    tokio::select! {
        ended = thread => ended?.map_err(|error| anyhow!("the agent's device or ports cannot be used: {error}")),
        failed = follow(mapper, known, network, &maps, &state) => failed,
    }
}

fn report(state: &State) -> Report {
    let tunnels = state.tunnels.iter().map(|&(machine, source, [sent, received])| TunnelReport {
        machine,
        source,
        sent,
        received,
    });
    Report { problems: state.problems.clone(), tunnels: tunnels.collect() }
}

/// Asks the sites for changes and for certificates.
async fn follow(
    mut mapper: Mapper<'_>,
    mut known: Answer,
    network: &Known,
    maps: &watch::Sender<Map>,
    state: &watch::Receiver<State>,
) -> anyhow::Result<()> {
    let folder = mapper.files.machine();
    let caller = folder.caller()?;
    let mut logged = None;
    loop {
        let is_site = known.network.own.gateway().is_some();
        let nearest = known.network.sites.iter().find(|site| Some(site.machine.address()) == state.borrow().nearest);
        let preferred = if is_site { Some("127.0.0.1") } else { nearest.map(|site| site.host.as_str()) };
        let changed_at = folder.changed_at();
        let request = Request { report: is_site.then(|| report(&state.borrow())), ..folder.request() };
        let first =
            async { timeout(PREFERRED_WITHIN, caller.ask(preferred?, &authorities(&known), &request)).await.ok() }
                .await;
        let has_controller = is_site && matches!(first, Some(Ok(_)));

        let answer = best_answer(&caller, &known, &Request { report: None, ..request }, first).await;
        // An answer holds even if the disk is full.
        let stored = answer.map_err(anyhow::Error::new).and_then(|answer| {
            known = answer;
            folder.store(&known)
        });
        let failure = stored.err().map(|error| format!("{error:#}"));
        if let Some(why) = failure.as_ref().filter(|_| failure != logged) {
            tracing::warn!("this machine's certificates cannot be renewed: {why}");
        }
        logged = failure;

        let map = mapper.map(&known.network, has_controller).await;
        if map != *maps.borrow() {
            maps.send_replace(map);
        }
        network.send_replace(Some(known.network.clone()));

        let asked = Instant::now();
        let usual = MAX_INTERVAL.min(Duration::from_secs(known.network.certificate_lifetime_s.into()) / 20);
        // An answer may explain silent tunnels.
        let interval = || state.borrow().nearest.map_or(usual.min(REPORT_SILENCE_AFTER), |_| usual);
        sleep(SITE_INTERVAL).await;
        while !is_site
            && asked.elapsed() < interval()
            && !state.borrow().is_outdated
            && folder.changed_at() == changed_at
        {
            sleep(STEP).await;
        }
    }
}

/// Adds this machine's own facts to a network.
struct Mapper<'a> {
    files: &'a Files,
    /// The last address of each site's name, and when to ask again.
    resolved: BTreeMap<String, (Option<Ipv4Addr>, Instant)>,
    switch_mac: MacAddr,
}

impl Mapper<'_> {
    async fn resolve(&mut self, host: &str) -> Option<Ipv4Addr> {
        let (address, due) = self.resolved.entry(host.to_owned()).or_insert((None, Instant::now()));
        if Instant::now() >= *due {
            let found = timeout(RESOLVE_WITHIN, tokio::net::lookup_host((host, 0))).await;
            let mut found = found.into_iter().flatten().flatten();
            *address = found
                .find_map(|found| if let SocketAddr::V4(found) = found { Some(*found.ip()) } else { None })
                .or(*address);
            *due = Instant::now() + if address.is_some() { MAX_INTERVAL } else { REPORT_SILENCE_AFTER };
        }
        *address
    }

    async fn map(&mut self, network: &Network, has_controller: bool) -> Map {
        let mut sites = Vec::new();
        for site in &network.sites {
            let outer = self.resolve(&site.host).await;
            sites.push(Site {
                machine: site.machine.address(),
                outer,
                gateway: site.gateway,
                has_one_address: site.has_one_address,
                is_drained: site.is_drained,
            });
        }
        let own = network.own.address();
        let own_site = sites.iter().find(|site| site.machine == own);
        let file = own_site.and_then(|_| ConfigFile::read(&self.files.configuration()).ok());
        let ipv6 =
            file.as_ref().and_then(|file| file.routing.ipv6.as_ref()).and_then(|_| kernel::Ipv6Uplink::find()?.source);
        let site = file.map(|file| file.controller.site);
        let port = site.as_ref().and_then(|site| {
            site.ports.iter().find(|port| site.next_hops.get(AGENT_HOP).is_some_and(|hop| hop.port == port.number))
        });
        self.switch_mac = port.map_or(self.switch_mac, |port| port.mac);

        let ports = |group: GroupAddress| Ports {
            first: group.address,
            last: network.last_port(group),
            protocol: group.transport.number(),
        };
        let peer = |machine: &Machine| Peer {
            public_key: machine.public_key,
            is_router: machine.grants.iter().any(|grant| matches!(grant, Grant::Router { .. })),
            is_client: machine.grants.contains(&Grant::Client),
            groups: machine.grants.iter().filter_map(Grant::group).map(ports).collect(),
        };
        let machines =
            network.machines.iter().chain(network.sites.iter().map(|site| &site.machine)).chain([&network.own]);
        Map {
            own,
            prefix: network.prefix,
            ipv6: ipv6.zip(network.ipv6_prefix),
            service: network.service,
            registration: network.registration,
            peers: machines.map(|machine| (machine.address(), peer(machine))).collect(),
            public_groups: network.public_groups.iter().copied().map(ports).collect(),
            local: own_site
                .and_then(|site| site.outer.filter(|outer| kernel::has(*outer)).or_else(super::site::own_address)),
            sites,
            switch_mac: self.switch_mac,
            has_controller,
        }
    }
}
