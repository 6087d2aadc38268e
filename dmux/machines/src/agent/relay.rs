//! Runs the relay of `dmux_host_agent` in a thread that no file and no request delays, and makes its maps.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Context;
use dmux_cli::machine_folder::KEY;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{AGENT_HOP, Grant, Machine, Network};
use dmux_controller::model::GroupAddress;
use dmux_host_agent::{Directions, KeptListeners, Map, Peer, Ports, RelayStatus, Site, run_relay};
use dmux_netdev::kernel;
use dmux_wire::MacAddr;
use tokio::sync::watch;

use super::core::View;
use super::locator::Locator;
use super::writer::Writer;
use crate::files::Files;
use crate::local_address;

/// Passes packets from the first view on. When the sender of the views is dropped, it removes its devices and returns.
pub(super) async fn relay(
    files: &Files,
    kept: KeptListeners,
    mut views: watch::Receiver<Option<View>>,
    status: watch::Sender<RelayStatus>,
) -> anyhow::Result<()> {
    let mut mapper = Mapper { files, locator: Locator::new(files), configuration: None, writer: Writer::default() };
    let Some(first) = mapper.next_map(&mut views).await else { return Ok(()) };
    let (maps, map) = watch::channel(first);

    let key = dmux_cli::key_file::load_or_create(&files.machine().0.join(KEY))?;
    let flow_addresses = mapper.configuration.as_ref().and_then(|file| file.gateway.flow_addresses);
    let mut thread = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(run_relay(&key, flow_addresses, kept, map, |new| drop(status.send_replace(new))))
    });

    let result = tokio::select! {
        failed = &mut thread => failed?,
        () = mapper.follow(views, maps) => thread.await?,
    };
    result.context("the agent's device or ports cannot be used")
}

/// Adds this machine's own facts to a view of the network.
struct Mapper<'a> {
    files: &'a Files,
    locator: Locator<'a>,
    /// At a site: the last valid controller.toml.
    configuration: Option<ConfigFile>,
    writer: Writer,
}

impl Mapper<'_> {
    async fn follow(mut self, mut views: watch::Receiver<Option<View>>, maps: watch::Sender<Directions>) {
        while let Some(map) = self.next_map(&mut views).await {
            if map != *maps.borrow() {
                maps.send_replace(map);
            }
        }
    }

    /// `None` when no more views come.
    async fn next_map(&mut self, views: &mut watch::Receiver<Option<View>>) -> Option<Directions> {
        views.changed().await.ok()?;
        let view = views.borrow_and_update().clone()?;

        let mut directions = Directions::from(map_of(&view));
        directions.own_ports = Some(view.own_ports.clone());
        directions.tests = view.tests.clone();
        let addresses = self.locator.locate(&view.network, view.has_tunnel).await;
        for (site, address) in directions.map.sites.iter_mut().zip(addresses) {
            match address {
                Some(IpAddr::V4(address)) => site.outer = Some(address),
                Some(IpAddr::V6(address)) => _ = directions.over_ipv6.insert(site.machine, address),
                None => {}
            }
        }
        self.add_own_site(&mut directions.map, &view);
        directions.is_only_port = self.configuration.as_ref().is_some_and(|file| file.controller.site.ports.len() == 1);
        Some(directions)
    }

    fn learn_local_address(&self, host: String, arrivals: Vec<Ipv4Addr>) {
        if !arrivals.is_empty() {
            let files = self.files.clone();
            self.writer.write(move || local_address::learn(&files, &host, &arrivals));
        }
    }

    fn add_own_site(&mut self, map: &mut Map, View { network, arrivals, .. }: &View) {
        let Some(own) = network.sites.iter().find(|site| site.machine.address() == map.own) else { return };
        let public = map.sites.iter().find(|site| site.machine == map.own).and_then(|site| site.outer);
        self.learn_local_address(own.host.clone(), arrivals.clone());
        map.local = local_address::of_gateway(self.files, &own.host, public);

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

/// The part of a map that the cluster knows.
fn map_of(View { network, has_controller, .. }: &View) -> Map {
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
