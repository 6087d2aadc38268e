//! A background task that keeps a record of this gateway's machine in the replicated state: its IPv6 subnets, and the
//! address and ports at which its agent serves groups.
//!
//! The agent is the daemon on that machine which opens the public ports of anycast groups, and reports them to the
//! controller. The protocol routers for IPv6 forward clients' packets to the internet. They use the record to keep
//! their clients away from the gateways' machines, except from those ports.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use dmux_kernel::address::InterfaceAddress;
use dmux_wire::internal::{GatewayHost, Ipv6Prefix};
use tokio::time::{Instant, sleep};

use crate::api::proposal::propose;
use crate::api::services::DmuxService;
use crate::internal::Ipv6View;
use crate::internal::machines::{MAX_SUBNETS, MachinesView};
use crate::internal::model::{Command, Level};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Time for which an agent's report of open ports holds. Another application may take the ports of an agent that is
/// gone.
const REPORT_HOLDS_FOR: Duration = Duration::from_secs(10);
/// 2000::/3. Only subnets in it are published, because the routers block all other addresses anyway.
const GLOBAL_UNICAST: Ipv6Prefix = Ipv6Prefix::containing(Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0), 3);

/// The age of the agent's last report, which decides what the record says about open ports.
enum AgentReport {
    /// The controller has just started. The published ports stay until the agent has had the time to report.
    Awaited,
    /// The reported ports are published.
    Fresh,
    /// The agent has not reported for [`REPORT_HOLDS_FOR`], so no ports are published.
    Outdated,
}

impl AgentReport {
    /// `started` is the start of this task.
    fn of(controller: &DmuxService, started: Instant) -> Self {
        let reported_at = controller.status_memory.agent_report.lock().as_ref().map(|(at, _)| *at);
        if reported_at.unwrap_or(started).elapsed() > REPORT_HOLDS_FOR {
            Self::Outdated
        } else if reported_at.is_some() {
            Self::Fresh
        } else {
            Self::Awaited
        }
    }
}

/// Runs until it is dropped.
pub(super) async fn keep_published(controller: &DmuxService) {
    let started = Instant::now();
    loop {
        if let Some(command) = correction(controller, started)
            && let Err(status) = propose(&controller.store, command, controller.proposal_deadline()).await
        {
            tracing::debug!(why = status.message(), "the addresses of this machine are not published yet");
        }
        sleep(CHECK_EVERY).await;
    }
}

/// The command that brings the record up to date, if one is due.
fn correction(controller: &DmuxService, started: Instant) -> Option<Command> {
    let DmuxService { store, config, status_memory, wall, .. } = controller;
    let gateway = config.gateway_id();
    // The cluster's format version must have the command, and this node must own the gateway.
    let may_publish = store.read(|r| r.level() >= Level::V28 && r.is_held_by(gateway, config.node));
    if !may_publish {
        return None;
    }
    let published = store.read(|r| MachinesView(r).host(gateway).cloned()).unwrap_or_default();

    let anycast = store.read(|r| Ipv6View(r).prefix());
    let mut host = GatewayHost { subnets: subnets(&dmux_kernel::address::all().ok()?, anycast), ..published.clone() };
    match AgentReport::of(controller, started) {
        AgentReport::Awaited => {}
        AgentReport::Fresh => {
            let (address, ports) = status_memory.agent_additions.lock().ipv6_ports.clone().unzip();
            host.public_address = address;
            host.open_ports = ports.unwrap_or_default();
        }
        AgentReport::Outdated => {
            host.public_address = None;
            host.open_ports = Default::default();
        }
    }

    if host == published {
        return None;
    }
    Some(Command::PutGatewayHost { at: wall.unix_ms(), gateway, host })
}

/// The global subnets among a machine's addresses. Addresses in the `anycast` prefix are left out: the machine has
/// those only as a server with direct server return.
fn subnets(addresses: &[InterfaceAddress], anycast: Option<Ipv6Prefix>) -> Vec<Ipv6Prefix> {
    let mut subnets = std::collections::BTreeSet::new();
    for own in addresses {
        if let IpAddr::V6(address) = own.address
            && GLOBAL_UNICAST.contains(address)
            && anycast.is_none_or(|prefix| !prefix.contains(address))
        {
            subnets.insert(GatewayHost::subnet(address, own.prefix_length));
        }
    }
    subnets.into_iter().take(MAX_SUBNETS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_global_subnet_is_published_once_and_the_anycast_prefix_is_not() {
        let addresses = ["2001:db8:1::2", "2001:db8:1::3", "2001:db8:a::3", "fe80::1", "fd00::1", "203.0.113.1"];
        let addresses =
            addresses.map(|text| InterfaceAddress { address: text.parse().unwrap(), prefix_length: 128, interface: 1 });
        assert_eq!(subnets(&addresses, "2001:db8:a::/48".parse().ok()), ["2001:db8:1::/64".parse().unwrap()]);
    }
}
