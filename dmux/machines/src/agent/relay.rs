//! Runs the relay of `dmux_host::agent` in a thread that no file and no request delays, and makes its maps.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use dmux_cli::machine_folder::KEY;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{AGENT_HOP, Grant, Machine, Network};
use dmux_controller::model::GroupAddress;
use dmux_host::agent::{Map, Peer, Ports, Site};
use dmux_host::internal::agent::{RelayStatus, run_relay};
use dmux_host::kernel;
use dmux_wire::MacAddr;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::core::View;
use crate::files::Files;
use crate::site;

const RESOLVE_WITHIN: Duration = Duration::from_secs(2);
/// Intervals at which a site's name is looked up: once it has an address, and before that.
const RESOLVE_EVERY: Duration = Duration::from_mins(1);
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// Passes packets from the first view on. When the sender of the views is dropped, it removes its devices and returns.
pub(super) async fn relay(
    files: &Files,
    mut views: watch::Receiver<Option<View>>,
    status: watch::Sender<RelayStatus>,
) -> anyhow::Result<()> {
    let mut mapper = Mapper { files, names: BTreeMap::new(), configuration: None };
    let Some(first) = mapper.next_map(&mut views).await else { return Ok(()) };
    let (maps, map) = watch::channel(first);

    let key = dmux_cli::key_file::load_or_create(&files.machine().0.join(KEY))?;
    let flow_addresses = mapper.configuration.as_ref().and_then(|file| file.gateway.flow_addresses);
    let mut thread = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(run_relay(&key, flow_addresses, map, |new| drop(status.send_replace(new))))
    });

    let result = tokio::select! {
        failed = &mut thread => failed?,
        () = mapper.follow(views, maps) => thread.await?,
    };
    result.context("the agent's device or ports cannot be used")
}

struct Resolved {
    /// The last address that the name has had.
    address: Option<Ipv4Addr>,
    next_lookup: Instant,
}

/// Adds this machine's own facts to a view of the network.
struct Mapper<'a> {
    files: &'a Files,
    names: BTreeMap<String, Resolved>,
    /// At a site: the last valid controller.toml.
    configuration: Option<ConfigFile>,
}

impl Mapper<'_> {
    async fn follow(mut self, mut views: watch::Receiver<Option<View>>, maps: watch::Sender<Map>) {
        while let Some(map) = self.next_map(&mut views).await {
            if map != *maps.borrow() {
                maps.send_replace(map);
            }
        }
    }

    /// `None` when no more views come.
    async fn next_map(&mut self, views: &mut watch::Receiver<Option<View>>) -> Option<Map> {
        views.changed().await.ok()?;
        let view = views.borrow_and_update().clone()?;

        let mut map = map_of(&view);
        for (site, known) in map.sites.iter_mut().zip(&view.network.sites) {
            site.outer = self.resolve(&known.host).await;
        }
        self.add_own_site(&mut map, &view.network);
        Some(map)
    }

    async fn resolve(&mut self, host: &str) -> Option<Ipv4Addr> {
        let name = self.names.entry(host.to_owned()).or_insert(Resolved { address: None, next_lookup: Instant::now() });
        if Instant::now() >= name.next_lookup {
            name.address = look_up(host).await.or(name.address);
            let interval = if name.address.is_some() { RESOLVE_EVERY } else { RETRY_EVERY };
            name.next_lookup = Instant::now() + interval;
        }
        name.address
    }

    fn add_own_site(&mut self, map: &mut Map, network: &Network) {
        let Some(own) = map.sites.iter().find(|site| site.machine == map.own) else { return };
        // Behind a 1:1 NAT, the kernel does not have the public address.
        map.local = own.outer.filter(|outer| kernel::has(*outer)).or_else(site::own_address);

        if let Ok(file) = ConfigFile::read(&self.files.configuration()) {
            self.configuration = Some(file);
        }
        let Some(file) = &self.configuration else { return };

        if file.routing.ipv6.is_some() {
            let local = kernel::Ipv6Uplink::find().and_then(|uplink| uplink.source);
            map.ipv6 = local.zip(network.ipv6_prefix);
        }
        let site = &file.controller.site;
        if let Some(hop) = site.next_hops.get(AGENT_HOP)
            && let Some(port) = site.ports.iter().find(|port| port.number == hop.port)
        {
            map.switch_mac = port.mac;
        }
    }
}

async fn look_up(host: &str) -> Option<Ipv4Addr> {
    let Ok(Ok(addresses)) = timeout(RESOLVE_WITHIN, tokio::net::lookup_host((host, 0))).await else { return None };
    for address in addresses {
        if let SocketAddr::V4(address) = address {
            return Some(*address.ip());
        }
    }
    None
}

/// The part of a map that the cluster knows.
fn map_of(View { network, has_controller }: &View) -> Map {
    let sites = network.sites.iter().map(|site| Site {
        machine: site.machine.address(),
        outer: None,
        gateway: site.gateway,
        has_one_address: site.has_one_address,
        is_drained: site.is_drained,
    });
    let machines = network.machines.iter().chain(network.sites.iter().map(|site| &site.machine)).chain([&network.own]);
    Map {
        own: network.own.address(),
        prefix: network.prefix,
        service: network.service,
        registration: network.registration,
        sites: sites.collect(),
        peers: machines.map(|machine| (machine.address(), peer_of(machine, network))).collect(),
        public_groups: network.public_groups.iter().map(|group| ports_of(*group, network)).collect(),
        has_controller: *has_controller,
        local: None,
        switch_mac: MacAddr::ZERO,
        ipv6: None,
    }
}

fn peer_of(machine: &Machine, network: &Network) -> Peer {
    Peer {
        public_key: machine.public_key,
        is_router: machine.grants.iter().any(|grant| matches!(grant, Grant::Router { .. })),
        is_client: machine.grants.contains(&Grant::Client),
        groups: machine.grants.iter().filter_map(Grant::group).map(|group| ports_of(group, network)).collect(),
    }
}

fn ports_of(group: GroupAddress, network: &Network) -> Ports {
    Ports { first: group.address, last: network.last_port(group), protocol: group.transport.number() }
}
