//! A BGP router that the test plays.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use dmux_controller::speaker::{CollectedRoutes, CollectorConfig, collect};
use tokio::sync::watch;

/// AS numbers of the manual.
pub const SITE_AS: u32 = 64512;
pub const ROUTER_AS: u32 = 65001;

/// Accepts the BGP sessions of controllers at these addresses. Calls `on_change` at the start and after each change of
/// the routes, which it also returns.
pub fn start_router(
    listen: SocketAddr,
    controllers: &[Ipv4Addr],
    on_change: fn(&CollectedRoutes),
) -> watch::Receiver<CollectedRoutes> {
    let neighbours = controllers.iter().map(|&address| (address, SITE_AS)).collect();
    let config = CollectorConfig { local_as: ROUTER_AS, router_id: [10, 0, 1, 254].into(), neighbours, max_routes: 10 };
    let (sender, routes) = watch::channel(CollectedRoutes::new());
    let mut changes = routes.clone();
    let listener = TcpListener::bind(listen).expect("a free address");
    listener.set_nonblocking(true).expect("non-blocking");
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            tokio::spawn(collect(listener.try_into().expect("a listener"), config, sender));
            loop {
                let routes = changes.borrow_and_update().clone();
                on_change(&routes);
                changes.changed().await.expect("the collector runs");
            }
        });
    });
    routes
}
