//! The costs of peering for one cluster, by the number of clusters (IPdmux §III-D), in simulated time.

pub mod cluster;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Result, ensure};
use dmux_controller::model::DEFAULT_MARGIN_MS;
use dmux_controller::plan::Planner;
use dmux_controller::selection::{LocalState, Selection};
use dmux_wire::{GatewayId, ProviderId};

use self::cluster::{Cluster, Connection, Received, peered};
use crate::registrations::site;
use crate::rocketfuel::Random;

/// The sizes that are compared. Those with fewer routers show what does not depend on them.
const SIZES: [Size; 4] = [
    Size { clusters: 2, gateways: 1_000, routers: 10_000 },
    Size { clusters: 2, gateways: 1_000, routers: 50_000 },
    Size { clusters: 20, gateways: 1_000, routers: 10_000 },
    Size { clusters: 20, gateways: 1_000, routers: 50_000 },
];

/// Providers of each cluster.
const PROVIDERS: usize = 2;

/// Interval at which a router of each cluster leaves and a new one registers.
const CHANGE_EVERY: Duration = Duration::from_millis(200);
const CHANGES: u32 = 100;

/// The number of clusters, and what each has.
#[derive(Debug, Clone, Copy)]
struct Size {
    clusters: usize,
    gateways: usize,
    routers: usize,
}

/// The costs for one cluster.
#[derive(Debug)]
struct Costs {
    imported: usize,
    /// Bytes of its snapshot, before and after the imports.
    state: [usize; 2],
    entries: usize,
    /// Until the slowest first import is complete.
    first_import: Duration,
    /// Of all clusters together, for the first imports and for the changes.
    received: [Received; 2],
}

/// The `n`th router of a cluster, with its provider and gateway. Each site has a host for each provider.
fn router(size: Size, cluster: usize, n: usize) -> (SocketAddrV4, ProviderId, GatewayId) {
    let hosts = size.gateways * PROVIDERS;
    let host = n % hosts;
    let address = Ipv4Addr::from(0x0b00_0001 + (cluster << 16 | host) as u32);
    let provider = ProviderId((10 + cluster * PROVIDERS + host % PROVIDERS) as u32);
    (SocketAddrV4::new(address, (4_000 + n / hosts) as u16), provider, GatewayId((1 + host / PROVIDERS) as u16))
}

fn register(size: Size, clusters: &mut [Cluster], cluster: usize, n: usize) -> Result<()> {
    let (address, provider, gateway) = router(size, cluster, n);
    clusters[cluster].register(address, provider, gateway)
}

fn simulate(size: Size) -> Result<Costs> {
    let mut clusters = peered(&vec![size.gateways; size.clusters], DEFAULT_MARGIN_MS)?;
    for cluster in 0..size.clusters {
        (0..size.routers).try_for_each(|n| register(size, &mut clusters, cluster, n))?;
    }
    let alone = clusters[0].model.snapshot()?.len();
    let mut connections = Connection::open_all(&clusters)?;
    let mut received = [Received::default(); 2];
    connections
        .iter_mut()
        .try_for_each(|connection| connection.carry(Duration::ZERO, &mut clusters, &mut received[0]))?;
    let first_import = connections.iter().map(|connection| connection.clock).max().unwrap_or_default();

    let mut random = Random(1);
    let mut present: Vec<_> = (0..size.routers).collect();
    for change in 1..=CHANGES {
        let new = size.routers + change as usize;
        let old = std::mem::replace(&mut present[random.below(size.routers)], new);
        for cluster in 0..size.clusters {
            clusters[cluster].deregister(router(size, cluster, old).0)?;
            register(size, &mut clusters, cluster, new)?;
        }
        let now = first_import + CHANGE_EVERY * change;
        connections.iter_mut().try_for_each(|connection| connection.carry(now, &mut clusters, &mut received[1]))?;
    }

    let model = &clusters[0].model;
    let is_complete = |peer: &_| model.imported_count(peer) > 0;
    ensure!(model.peers().all(is_complete), "a peer's routers are refused");
    let planner = Planner::new(site()?, model, LocalState::new(GatewayId(1)), &Selection::default());
    Ok(Costs {
        imported: model.peers().map(|peer| model.imported_count(peer)).sum(),
        state: [alone, model.snapshot()?.len()],
        entries: planner.plan().table_entries().len(),
        first_import,
        received,
    })
}

/// Prints the table.
pub fn run() -> Result<()> {
    println!(
        "| clusters | all gateways | all routers | own routers | imported routers | own state, MB | imported state, MB \
         | switch entries | first import: s | MB | writes | then, a second: messages | kB | writes |"
    );
    println!("|{}", " ---: |".repeat(14));
    for size @ Size { clusters, gateways, routers } in SIZES {
        let Costs { imported, state: [alone, all], entries, first_import, received: [first, then] } = simulate(size)?;
        let each = |count: usize| count as f64 / clusters as f64;
        let rate = |count: usize| each(count) / (CHANGE_EVERY * CHANGES).as_secs_f64();
        println!(
            "| {clusters} | {} | {} | {routers} | {imported} | {:.1} | {:.2} | {entries} | {:.1} | {:.1} | {:.0} | {:.1} | {:.2} | {:.2} |",
            clusters * gateways,
            clusters * routers,
            alone as f64 / 1e6,
            all.saturating_sub(alone) as f64 / 1e6,
            first_import.as_secs_f64(),
            each(first.bytes) / 1e6,
            each(first.writes),
            rate(then.messages),
            rate(then.bytes) / 1e3,
            rate(then.writes),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dmux_controller::peering::{MAX_ROUTERS_PER_SITE, MAX_SITES};

    use super::*;

    #[test]
    fn imports_grow_with_the_peers_and_not_with_their_routers() {
        let imported = |clusters, routers| simulate(Size { clusters, gateways: 40, routers }).unwrap().imported;
        let of_one_peer = PROVIDERS * MAX_SITES * MAX_ROUTERS_PER_SITE;
        assert_eq!(imported(2, 1_200), of_one_peer);
        assert_eq!(imported(3, 2_400), 2 * of_one_peer);
    }
}
