//! The IPv6 subnets of the machines on which gateways run, and the notice that tells IPv6 routers about them.
//!
//! An IPv6 router of the network forwards its clients' packets to the Internet. It must not let them reach a gateway's
//! own machine, except at the ports that are open to all. So each gateway publishes its machine's subnets and open
//! ports here, and each router gets them in a [`RouterNotice`].
//!
//! The notice also lists the *inner addresses* of removed machines: those that they had inside the network's tunnels.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;
use dmux_wire::internal::{GatewayHost, MAX_PUBLIC_PORTS, RouterNotice};

use super::view::MachinesView;
use crate::model::{Model, Refusal, Reply};

/// Maximum IPv6 subnets of one gateway's machine.
pub const MAX_SUBNETS: usize = 64;

impl Model {
    /// Records the IPv6 subnets and the open ports of a gateway's machine.
    pub(in crate::model) fn put_gateway_host(
        &mut self,
        gateway: GatewayId,
        host: &GatewayHost,
    ) -> Result<Reply, Refusal> {
        self.known_gateway(gateway)?;
        if host.subnets.len() > MAX_SUBNETS || host.open_ports.len() > MAX_PUBLIC_PORTS {
            let why = format!("its machine has more than {MAX_SUBNETS} IPv6 subnets, or {MAX_PUBLIC_PORTS} open ports");
            return Err(Refusal::BadGateway { gateway, why });
        }
        self.state.machines.hosts.insert(gateway, host.clone());
        Ok(Reply::Done)
    }
}

impl<'a> MachinesView<'a> {
    /// What a gateway has published about its machine.
    pub fn host(self, gateway: GatewayId) -> Option<&'a GatewayHost> {
        self.0.state.machines.hosts.get(&gateway)
    }

    /// What the IPv6 router of a joined machine has to know.
    pub fn router_notice(self) -> RouterNotice {
        let mut removed: BTreeSet<_> = self.removed().values().map(|gone| gone.address()).collect();
        // A later machine may have got the inner address of a removed one.
        for machine in self.0.machines().values() {
            removed.remove(&machine.address());
        }
        let gateways = self.0.state.machines.hosts.values().cloned().collect();
        RouterNotice { gateways, removed: removed.into_iter().collect() }
    }
}
