//! Routers for machines without a routing daemon. The sites' controllers announce the anycast prefix to them by BGP;
//! between the systems they exchange paths as BGP does, but within this process.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, TcpListener};

use anyhow::Context;
use dmux_controller::speaker::{CollectedRoutes, CollectorConfig, collect};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::network::Network;
use super::topology::{PREFIX, SYSTEMS, as_number, controller, neighbours, router, site_as};
use crate::topology::SERVICE;

const BGP_PORT: u16 = 179;
/// Maximum routes of a site. The lab's controllers announce one.
const MAX_ROUTES: usize = 16;

/// The best path of a system: the next hop, and the AS numbers from the nearest on.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Path {
    next_hop: Ipv4Addr,
    as_path: Vec<u32>,
}

/// By system.
type Paths = BTreeMap<u8, Path>;

/// Sockets for the BGP sessions with the sites.
pub fn listen(network: &Network, sites: &[u8]) -> anyhow::Result<Vec<(u8, TcpListener)>> {
    let listen = |&system: &u8| {
        let listener = network.router(system)?.run(move || TcpListener::bind((router(system), BGP_PORT)))??;
        listener.set_nonblocking(true)?;
        Ok((system, listener))
    };
    sites.iter().map(listen).collect()
}

/// Keeps the route to the anycast prefix in the kernel of each system's router.
pub(crate) async fn run(network: &Network, sites: Vec<(u8, TcpListener)>) -> anyhow::Result<Infallible> {
    let (sender, mut routes) = watch::channel(CollectedRoutes::new());
    let mut collectors = JoinSet::new();
    for (system, listener) in sites {
        let config = CollectorConfig {
            local_as: as_number(system),
            router_id: router(system),
            neighbours: [(controller(system), site_as(system))].into(),
            max_routes: MAX_ROUTES,
        };
        collectors.spawn(collect(tokio::net::TcpListener::from_std(listener)?, config, sender.clone()));
    }
    let mut paths = Paths::new();
    loop {
        let announced = announced(&routes.borrow_and_update());
        loop {
            let next = exchange(&paths, &announced);
            if next == paths {
                break;
            }
            install(network, &paths, &next)?;
            paths = next;
        }
        routes.changed().await.context("no site can announce the prefix any more")?;
    }
}

/// The paths that the sites announce.
fn announced(routes: &CollectedRoutes) -> Paths {
    let path = |system: u8| {
        let (_, route) = routes.get(&controller(system))?.iter().find(|(prefix, _)| prefix.contains(SERVICE))?;
        Some((system, Path { next_hop: route.next_hop, as_path: route.as_path.clone() }))
    };
    SYSTEMS.filter_map(path).collect()
}

/// One exchange between all neighbours: each prefers the shortest of the paths that its neighbours have, without loops.
fn exchange(paths: &Paths, announced: &Paths) -> Paths {
    let best = |system: u8| {
        let received = neighbours(system).filter_map(|link| {
            let as_path = &paths.get(&link.system)?.as_path;
            let as_path: Vec<u32> = std::iter::once(as_number(link.system)).chain(as_path.iter().copied()).collect();
            (!as_path.contains(&as_number(system))).then_some(Path { next_hop: link.address, as_path })
        });
        let best = announced.get(&system).cloned().into_iter().chain(received).min_by_key(|path| path.as_path.len())?;
        Some((system, best))
    };
    SYSTEMS.filter_map(best).collect()
}

/// Changes the kernels' routes from one state to the next.
fn install(network: &Network, paths: &Paths, next: &Paths) -> anyhow::Result<()> {
    let next_hop = |paths: &Paths, system| paths.get(&system).map(|path| path.next_hop);
    for system in SYSTEMS.filter(|&system| next_hop(paths, system) != next_hop(next, system)) {
        let router = network.router(system)?;
        match next_hop(next, system) {
            Some(address) => router.ip(&format!("route replace {PREFIX} via {address}"))?,
            None => router.ip(&format!("route del {PREFIX}"))?,
        };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internet::topology::nearest;

    fn settle(mut paths: Paths, announced: &Paths) -> Paths {
        loop {
            let next = exchange(&paths, announced);
            if next == paths {
                return paths;
            }
            paths = next;
        }
    }

    /// The paths of these sites, each with its AS number this often.
    fn sites<const N: usize>(announcing: [(u8, usize); N]) -> Paths {
        let site = |(system, count)| {
            (system, Path { next_hop: Ipv4Addr::new(10, system, 0, 1), as_path: vec![site_as(system); count] })
        };
        announcing.map(site).into()
    }

    fn origins(paths: &Paths) -> Vec<Option<u32>> {
        SYSTEMS.map(|system| paths.get(&system)?.as_path.last().copied()).collect()
    }

    #[test]
    fn each_system_has_the_shortest_path() {
        let all = settle(Paths::new(), &sites([(1, 1), (2, 1), (3, 1)]));
        assert_eq!(all[&6].as_path, [65_004, 65_001, 64_513]);
        let two = settle(all, &sites([(2, 1), (3, 1)]));
        assert_eq!(two[&6].as_path, [65_004, 65_001, 65_002, 64_514]);
        assert_eq!(origins(&two), SYSTEMS.map(|system| nearest(system, &[2, 3]).map(site_as)).collect::<Vec<_>>());
        assert_eq!(settle(two, &Paths::new()), Paths::new(), "no path stays when no system announces the prefix");
    }

    #[test]
    fn a_draining_gateway_has_a_longer_path() {
        let paths = settle(Paths::new(), &sites([(2, 4), (3, 1)]));
        assert_eq!(origins(&paths), [Some(64_515); 6]);
    }
}
