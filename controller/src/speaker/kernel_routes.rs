//! Announces the gateway's anycast prefixes without BGP, for the setting `via = "kernel"`. The task keeps a route to
//! each prefix in this machine's kernel, with the gateway's switch as its next hop. A routing daemon redistributes them
//! (FRR: `redistribute kernel`, BIRD: `learn`). A kernel route has no preference to lower, so a drain removes the
//! routes.
//!
//! They stay when this process ends, as BGP neighbours keep routes during a graceful restart. The next process takes
//! them over.

mod netlink;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use self::netlink::{MainTable, Route};
use crate::announce::Announcement;
use crate::internal::model::Ipv4Prefix;

/// Interval for putting back routes that the kernel lost, which happens when an interface goes down.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the routes until the announcement's sender is dropped.
pub(super) async fn run(gateway: Ipv4Addr, mut announcement: watch::Receiver<Announcement>) {
    let mut routes = Routes::new(gateway);
    let mut check = tokio::time::interval(CHECK_INTERVAL);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            changed = announcement.changed() => if changed.is_err() { return },
            _ = check.tick() => {}
        }
        routes.announce(&announcement.borrow_and_update());
        // The kernel may let requests wait while a daemon changes many routes.
        let update = tokio::task::spawn_blocking(move || {
            let result = match MainTable::open() {
                Ok(mut kernel) => routes.update(&mut kernel),
                Err(error) => Err(RouteError::Other(error)),
            };
            routes.log(result);
            routes
        });
        routes = match update.await {
            Ok(routes) => routes,
            Err(error) => return tracing::error!(%error, "the kernel's routes are not updated any more"),
        };
    }
}

/// The kernel's routing table.
trait RouteTable {
    /// The routes that this process or an earlier one added.
    fn routes(&mut self) -> io::Result<BTreeSet<Route>>;
    /// Adds a route. False if it exists.
    fn add(&mut self, route: &Route) -> io::Result<bool>;
    /// Removes a route. False if there is none.
    fn remove(&mut self, route: &Route) -> io::Result<bool>;
}

#[derive(Debug, Error)]
enum RouteError {
    #[error(
        "this process may not change routes: set AmbientCapabilities=CAP_NET_ADMIN and \
         CapabilityBoundingSet=CAP_NET_ADMIN in its systemd unit (systemctl edit dmux-controller)"
    )]
    NotPermitted,
    #[error("the gateway {0} is in no network of this machine: an interface is down or lacks an address ({1})")]
    Unreachable(Ipv4Addr, io::Error),
    #[error(transparent)]
    Other(io::Error),
}

impl RouteError {
    fn new(gateway: Ipv4Addr, error: io::Error) -> Self {
        use io::ErrorKind::{HostUnreachable, NetworkDown, NetworkUnreachable, PermissionDenied};
        match error.kind() {
            PermissionDenied => Self::NotPermitted,
            HostUnreachable | NetworkDown | NetworkUnreachable => Self::Unreachable(gateway, error),
            _ => Self::Other(error),
        }
    }
}

#[derive(Debug)]
struct Routes {
    gateway: Ipv4Addr,
    /// `None` until the first decision.
    wanted: Option<BTreeSet<Route>>,
    /// The routes in the kernel; `None` until those of an earlier process have been read.
    existing: Option<BTreeSet<Route>>,
    last_error: Option<String>,
}

impl Routes {
    fn new(gateway: Ipv4Addr) -> Self {
        Self { gateway, wanted: None, existing: None, last_error: None }
    }

    fn announce(&mut self, announcement: &Announcement) {
        let route = |prefix: &Ipv4Prefix| Route { prefix: *prefix, gateway: Some(self.gateway) };
        match announcement {
            Announcement::Undecided => {}
            Announcement::Prefixes { draining: true, .. } => self.wanted = Some(BTreeSet::new()),
            Announcement::Prefixes { prefixes, draining: false } => {
                self.wanted = Some(prefixes.iter().map(route).collect());
            }
        }
    }

    /// Makes the kernel's routes equal to the announced ones. Returns the first error after trying all.
    fn update(&mut self, kernel: &mut impl RouteTable) -> Result<(), RouteError> {
        let Some(wanted) = &self.wanted else { return Ok(()) };
        let explain = |error| RouteError::new(self.gateway, error);
        let existing = match &mut self.existing {
            Some(existing) => existing,
            none => none.insert(kernel.routes().map_err(explain)?),
        };
        let mut result = Ok(());
        // Adding an existing route changes nothing, and is cheaper than reading a table of perhaps a million routes.
        for route in wanted {
            match kernel.add(route) {
                Ok(is_new) => {
                    if is_new {
                        tracing::info!(%route, "route added");
                    }
                    existing.insert(*route);
                }
                Err(error) => result = result.and(Err(explain(error))),
            }
        }
        let unwanted: Vec<_> = existing.difference(wanted).copied().collect();
        for route in unwanted {
            match kernel.remove(&route) {
                Ok(existed) => {
                    if existed {
                        tracing::info!(%route, "route removed");
                    }
                    existing.remove(&route);
                }
                Err(error) => result = result.and(Err(explain(error))),
            }
        }
        result
    }

    /// Logs an error once, and its end.
    fn log(&mut self, result: Result<(), RouteError>) {
        let error = result.err().map(|error| error.to_string());
        if error == self.last_error {
            return;
        }
        match &error {
            Some(error) => tracing::error!(error, "the kernel's routes differ from the announced ones"),
            None => tracing::info!("the kernel's routes are the announced ones again"),
        }
        self.last_error = error;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);

    #[derive(Default)]
    struct Kernel {
        routes: BTreeSet<Route>,
        error: Option<i32>,
    }

    impl Kernel {
        fn check(&self) -> io::Result<()> {
            self.error.map_or(Ok(()), |code| Err(io::Error::from_raw_os_error(code)))
        }
    }

    impl RouteTable for Kernel {
        fn routes(&mut self) -> io::Result<BTreeSet<Route>> {
            Ok(self.routes.clone())
        }
        fn add(&mut self, route: &Route) -> io::Result<bool> {
            self.check().map(|()| self.routes.insert(*route))
        }
        fn remove(&mut self, route: &Route) -> io::Result<bool> {
            self.check().map(|()| self.routes.remove(route))
        }
    }

    fn prefix(third: u8) -> Ipv4Prefix {
        Ipv4Prefix::new(Ipv4Addr::new(198, 51, third, 0), 24).unwrap()
    }

    fn route(third: u8) -> Route {
        Route { prefix: prefix(third), gateway: Some(GATEWAY) }
    }

    fn announced(thirds: &[u8], draining: bool) -> Announcement {
        Announcement::Prefixes { prefixes: thirds.iter().map(|third| prefix(*third)).collect(), draining }
    }

    #[test]
    fn the_routes_of_an_earlier_process_stay_until_the_first_decision() {
        let former_gateway = Route { gateway: Some(Ipv4Addr::new(10, 0, 1, 9)), ..route(1) };
        let mut kernel = Kernel { routes: [route(1), route(2), former_gateway].into(), ..Kernel::default() };
        let mut routes = Routes::new(GATEWAY);
        routes.announce(&Announcement::Undecided);
        routes.update(&mut kernel).unwrap();
        assert_eq!(kernel.routes.len(), 3);

        routes.announce(&announced(&[1, 3], false));
        routes.update(&mut kernel).unwrap();
        assert_eq!(kernel.routes, [route(1), route(3)].into());

        routes.announce(&Announcement::Undecided);
        routes.update(&mut kernel).unwrap();
        assert_eq!(kernel.routes, [route(1), route(3)].into());
    }

    #[test]
    fn a_draining_gateway_has_no_routes() {
        let mut kernel = Kernel::default();
        let mut routes = Routes::new(GATEWAY);
        routes.announce(&announced(&[1], false));
        routes.update(&mut kernel).unwrap();
        assert_eq!(kernel.routes, [route(1)].into());
        routes.announce(&announced(&[1], true));
        routes.update(&mut kernel).unwrap();
        assert_eq!(kernel.routes, [].into());
    }

    #[test]
    fn lost_routes_are_put_back() {
        let mut kernel = Kernel::default();
        let mut routes = Routes::new(GATEWAY);
        routes.announce(&announced(&[1], false));
        routes.update(&mut kernel).unwrap();
        kernel = Kernel { error: Some(libc::ENETUNREACH), ..Kernel::default() };
        assert!(matches!(routes.update(&mut kernel), Err(RouteError::Unreachable(GATEWAY, _))));
        kernel.error = None;
        routes.update(&mut kernel).unwrap();
        assert_eq!(kernel.routes, [route(1)].into());
    }

    #[test]
    fn a_missing_capability_is_explained_and_a_removal_is_repeated() {
        let mut kernel = Kernel { routes: [route(1)].into(), error: Some(libc::EPERM) };
        let mut routes = Routes::new(GATEWAY);
        routes.announce(&announced(&[], false));
        let error = routes.update(&mut kernel).unwrap_err().to_string();
        assert!(error.contains("CAP_NET_ADMIN"), "{error}");
        kernel.error = None;
        routes.update(&mut kernel).unwrap();
        assert_eq!(kernel.routes, [].into());
    }
}
