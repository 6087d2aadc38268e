//! Hosts behind home routers, and routers of protocols, in the autonomous systems.

use std::net::Ipv4Addr;
use std::sync::Arc;

use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable, nat};
use dmux_lab::on_path;
use dmux_wire::{ProtocolId, ProviderId};

use super::network::Network;
use crate::setup::Lab;

/// The address of all hosts, and of their home routers.
const PRIVATE: &str = "192.168.1.2";
const HOME_ROUTER: &str = "192.168.1.1";

pub fn has_nat() -> bool {
    on_path("nft").is_some()
}

/// The hosts' addresses, for the report.
pub fn description() -> String {
    match has_nat() {
        true => format!("each has the address {PRIVATE}, behind a NAT"),
        false => "they have no NATs, because `nft` is not installed".into(),
    }
}

/// Connects a machine to the home with this name and number in a system, by its interface `lan`. An earlier home is left.
/// Returns the public address with its machine: the home router, or this one without `nft`.
pub fn connect(
    lab: &mut Lab,
    network: &Network,
    machine: &Arc<NetNamespace>,
    name: &str,
    system: u8,
    number: u8,
) -> anyhow::Result<(Arc<NetNamespace>, Ipv4Addr)> {
    let (edge, wan) =
        if has_nat() { (lab.add_machine(&format!("{name}-nat"))?, "wan") } else { (machine.clone(), "lan") };
    let leave = || machine.ip("link delete lan").ok();
    if !has_nat() {
        leave();
    }
    let [upstream, address] = [1, 2].map(|last| Ipv4Addr::new(10, system, 10 + number, last));
    let provider = End::of(network.router(system)?, name).address(upstream, 24);
    cable(provider, End::of(&edge, wan).address(address, 24).via(upstream))?;
    if has_nat() {
        nat(&edge, wan)?;
        leave();
        cable(
            End::of(&edge, "lan").address(HOME_ROUTER, 24),
            End::of(machine, "lan").address(PRIVATE, 24).via(HOME_ROUTER),
        )?;
    }
    Ok((edge, address))
}

/// The address of a protocol's router in a system. It is on the machine of the system's BGP router.
pub fn router_address(system: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, system, 3, 1)
}

/// Configures that address, and issues a certificate for it. Returns the address and the folder of the credentials.
pub fn certify(
    lab: &Lab,
    network: &Network,
    system: u8,
    name: &str,
    provider: ProviderId,
    protocol: ProtocolId,
) -> anyhow::Result<(Ipv4Addr, String)> {
    let address = router_address(system);
    network.router(system)?.ip(&format!("address add {address}/32 dev lo"))?;
    lab.testbed.issue_provider(provider, &[protocol])?;
    Ok((address, lab.testbed.issue_router(name, provider, address)?))
}
