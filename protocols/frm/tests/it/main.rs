//! Routers and hosts in simulated time. `dmux/tests/it/multicast.rs` has the tests with kernels and programs.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

mod bad_input;
mod domains;
mod hosts;

use std::net::Ipv4Addr;
use std::sync::LazyLock;
use std::time::Duration;

use dmux_frm::identity::Identity;
use dmux_frm::igmp::Change;
use dmux_frm::scope::Scope;
use dmux_frm::simulation::{Simulation, key};
use dmux_frm::{DropReason, router};
use dmux_overlay::daemon::Router;

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);
const SECOND: Duration = Duration::from_secs(1);
/// Longer than any path takes.
const MOMENT: Duration = Duration::from_millis(200);
static IDENTITIES: LazyLock<[Identity; 4]> = LazyLock::new(|| std::array::from_fn(|n| Identity::new(key(n))));

/// A converged network with hosts in these domains. All are members of [`GROUP`].
fn network(domains: usize, links: &[(usize, usize)], hosts: &[usize]) -> Simulation {
    let mut network = Simulation::new(domains, links, 1);
    for (n, domain) in hosts.iter().enumerate() {
        let host = network.add_host(*domain, &IDENTITIES[n % IDENTITIES.len()], Scope::default());
        network.listen(host, GROUP, Change::Exclude, &[]);
    }
    network.run(2 * SECOND);
    network
}

/// The number of packets that each host has received since the last call.
fn received(network: &mut Simulation) -> Vec<usize> {
    network.hosts.iter_mut().map(|host| host.received.drain(..).count()).collect()
}

/// The copies of one packet that each host receives.
fn copies(network: &mut Simulation, sender: usize, group: Ipv4Addr) -> Vec<usize> {
    network.send(sender, group, 32, b"news");
    network.run(MOMENT);
    received(network)
}

fn status(network: &Simulation, domain: usize) -> router::Status {
    network.routers[domain].as_ref().expect("the router runs").status()
}

fn dropped(network: &Simulation, domain: usize, reason: DropReason) -> u64 {
    status(network, domain).dropped.get(&reason).copied().unwrap_or(0)
}
