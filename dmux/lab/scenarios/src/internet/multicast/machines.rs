//! The multicast routers and their hosts, in the autonomous systems of the lab `routing`.

use std::net::Ipv4Addr;
use std::sync::Arc;

use dmux_frm::router::Status;
use dmux_lab::namespace::NetNamespace;
use dmux_wire::ProviderId;

use super::super::homes;
use super::super::network::Network;
use super::super::topology::SYSTEMS;
use crate::setup::Lab;

/// Neighbours among the domains. Domain `n` is in system `n`.
pub const LINKS: [(u8, u8); 7] = [(1, 2), (2, 3), (1, 4), (4, 5), (4, 6), (3, 6), (5, 6)];
/// The hosts with their systems. The first one is the sender.
pub const HOSTS: [(&str, u8); 6] = [("alice", 1), ("bob", 1), ("carol", 3), ("dave", 5), ("erin", 6), ("frank", 6)];

pub fn router_name(domain: u8) -> String {
    format!("d{domain}")
}

/// Domains 1 and 2 have one provider, so that their hosts may use either. The other hosts have one router.
fn provider(domain: u8) -> ProviderId {
    ProviderId(10 + u32::from(domain.max(2)))
}

pub fn start_routers(lab: &mut Lab, network: &Network) -> anyhow::Result<()> {
    for domain in SYSTEMS {
        let name = router_name(domain);
        let machine = network.router(domain)?;
        let (address, credentials) =
            homes::certify(lab, network, domain, &name, provider(domain), lab.topology.protocol)?;
        let mut options = format!("--address {address} --provider {}", provider(domain));
        for (_, neighbour) in LINKS.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]).filter(|(own, _)| *own == domain) {
            options += &format!(" --neighbour {}", homes::router_address(neighbour));
        }
        let arguments: Vec<_> = ["frm", "--credentials", &credentials].into_iter().chain(options.split(' ')).collect();
        lab.start(&name, machine, &arguments)?;
    }
    Ok(())
}

/// `None` while the router does not run.
pub fn status(lab: &Lab, network: &Network, domain: u8) -> Option<Status> {
    let output = lab.testbed.on(network.router(domain).ok()?).run(&["frm", "status", "-o", "json"]).ok()?;
    serde_json::from_str::<Vec<Status>>(&output).ok()?.pop()
}

/// A host with `dmux client --multicast`.
pub struct Host {
    pub machine: Arc<NetNamespace>,
    /// The machine with its public address: its home router, or itself without `nft`.
    pub public: (Arc<NetNamespace>, Ipv4Addr),
}

/// Connects the host with this index in [`HOSTS`], and starts its client.
pub fn start_host(lab: &mut Lab, network: &Network, index: usize) -> anyhow::Result<Host> {
    let (name, system) = HOSTS[index];
    let machine = lab.add_machine(name)?;
    let public = homes::connect(lab, network, &machine, name, system, index as u8)?;
    machine.run(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1"))??;
    let key = lab.testbed.path(&format!("{name}.key"));
    lab.start(name, &machine, &["client", "--multicast", "--provider", &provider(system).to_string(), "--key", &key])?;
    Ok(Host { machine, public })
}
