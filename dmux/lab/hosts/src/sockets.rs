//! Two hosts with sockets on one cable, for tests and benchmarks. Each takes the other for its gateway, so their packets
//! pass the kernel's programs and queues and nothing else. Requires root.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use dmux_host_endpoint::sockets::{AccessLan, Metalink, SocketService, SocketsConfig, SocketsEvent};
use dmux_metanet::{Endpoint, MAX_PACKET};
use dmux_wire::metalink::MetanetId;
use dmux_wire::{MacAddr, ProtocolId, ProviderId, Vlan};

use crate::namespace::NetNamespace;

/// The name of each host's interface.
pub const INTERFACE: &str = "eth0";

/// A host with a running [`SocketService`].
#[derive(Debug)]
pub struct LabHost {
    pub endpoint: Endpoint,
    /// Its address for legacy traffic.
    pub address: Ipv4Addr,
    pub events: mpsc::Receiver<SocketsEvent>,
    pub namespace: NetNamespace,
    peer_mac: MacAddr,
    running: Option<(SocketService, JoinHandle<()>)>,
}

impl LabHost {
    /// Starts hosts 1 and 2, with their Unix sockets in `dir`. `metalinks` are protocol numbers with rates in bit/s.
    pub fn pair(dir: &Path, metalinks: &[(u16, u64)], configure: impl Fn(&mut SocketsConfig)) -> io::Result<[Self; 2]> {
        let (first, second) = (NetNamespace::new()?, NetNamespace::new()?);
        first.cable_to(INTERFACE, &second, INTERFACE)?;
        let start = |namespace, own: u8, peer: u8| {
            let mut config = SocketsConfig::new(dir.join(format!("host{own}")));
            let metanets = metalinks.iter().map(|&(protocol, _)| metanet(protocol)).collect();
            config.access_lan =
                Some(AccessLan { interface: INTERFACE.into(), mac: mac(own), metanets, link_rate: None });
            configure(&mut config);
            Self::start(namespace, config, own, peer).inspect(|host| host.set_metalinks(metalinks))
        };
        Ok([start(first, 1, 2)?, start(second, 2, 1)?])
    }

    /// Replaces the metalinks. The MLI of each is its protocol's number.
    pub fn set_metalinks(&self, metalinks: &[(u16, u64)]) {
        let (gateway_mac, vlan, mtu) = (self.peer_mac, Vlan { pcp: 5, dei: false, vid: 100 }, MAX_PACKET as u16);
        let metalink = |&(protocol, rate): &(u16, u64)| {
            (metanet(protocol), Metalink { gateway_mac, vlan, mtu, mli: protocol.into(), rate })
        };
        if let Some((service, _)) = &self.running {
            service.set_metalinks(metalinks.iter().map(metalink).collect::<BTreeMap<_, _>>());
        }
    }

    /// Stops the service, and waits until it has removed its devices and queues.
    pub fn stop(&mut self) {
        if let Some((service, thread)) = self.running.take() {
            drop(service);
            let _ = thread.join();
        }
    }

    fn start(namespace: NetNamespace, config: SocketsConfig, own: u8, peer: u8) -> io::Result<Self> {
        namespace.ip(&format!("link set {INTERFACE} address {}", mac(own)))?;
        namespace.ip(&format!("address add {}/24 dev {INTERFACE}", address(own)))?;
        namespace.ip(&format!("neighbour replace {} lladdr {} dev {INTERFACE}", address(peer), mac(peer)))?;
        let (endpoint, (forward, events)) = (Endpoint::at(&config.path), mpsc::channel());
        let running = namespace.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let (service, mut events) =
                runtime.block_on(async { SocketService::start(config) }).map_err(io::Error::other)?;
            let serve = async move {
                while let Some(event) = events.recv().await {
                    let _ = forward.send(event);
                }
            };
            Ok::<_, io::Error>((service, thread::spawn(move || runtime.block_on(serve))))
        })??;
        Ok(Self { endpoint, address: address(own), events, namespace, peer_mac: mac(peer), running: Some(running) })
    }
}

impl Drop for LabHost {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The legacy address of host 1 or 2.
pub fn address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, host)
}

fn mac(host: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, host])
}

fn metanet(protocol: u16) -> MetanetId {
    MetanetId { protocol: ProtocolId(protocol), provider: ProviderId::ANY }
}
