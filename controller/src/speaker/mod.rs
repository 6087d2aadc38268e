//! Sockets of the announcement: BGP and BFD sessions with the routers of the site, or routes in the kernel. `runtime`
//! spawns `run`, and the actor decides what is announced. The protocols' state machines are in [`crate::announce`].
//!
//! ```text
//!   Announcement ─┬─▶ bgp: a task for each neighbour ─▶ Sessions
//!                 │     ▲
//!                 │   states
//!                 │     │
//!                 │    bfd: packets of all neighbours
//!                 │
//!                 └─▶ kernel_routes, in place of both with via = "kernel"
//! ```
//!
//! The tasks follow the configuration, so a reload leaves the sessions of unchanged neighbours alone.

mod bfd;
mod bgp;
mod collector;
mod kernel_routes;
mod off_link;
mod socket;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::collector::{CollectedRoutes, CollectorConfig, collect};
use crate::announce::bgp::{PathConfig, SessionConfig, State};
use crate::announce::{Announcement, bfd as bfd_session};
use crate::config::{AnnounceVia, ConfigFile, NeighbourConfig};
use crate::internal::Ipv6Announcement;

/// The sessions of the site, by the neighbour's address.
pub(crate) type Sessions = BTreeMap<Ipv4Addr, SessionStatus>;

/// The BGP session with a neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionStatus {
    pub(crate) remote_as: u32,
    pub(crate) state: State,
    /// Start of the state.
    pub(crate) since: Instant,
    /// Reason of the last end of the session or attempt. Empty: none ended.
    pub(crate) last_error: String,
    /// `None`: not configured, or not started yet.
    pub(crate) bfd: Option<bfd_session::State>,
    /// Times that the session was established.
    pub(crate) established: u64,
    /// Messages that were refused or ignored.
    pub(crate) rejected: u64,
    /// A warning if the routes' next hop is not on the neighbour's link.
    pub(crate) off_link: Option<String>,
    /// The session has the address family IPv6 unicast.
    pub(crate) carries_ipv6: bool,
}

/// Runs the BGP and BFD sessions, or keeps the kernel's routes, until the sender of `announcement` is dropped. The
/// sessions then end without a NOTIFICATION, so that neighbours keep the routes for the restart time (RFC 4724). To
/// withdraw them, announce no prefixes first.
pub(crate) async fn run(
    mut config: watch::Receiver<Arc<ConfigFile>>,
    mut announcement: watch::Receiver<Announcement>,
    ipv6: watch::Receiver<Ipv6Announcement>,
    sessions: watch::Sender<Sessions>,
) {
    let first = config.borrow().clone();
    if first.routing.announce.as_ref().is_some_and(|announce| announce.via == AnnounceVia::Kernel) {
        return kernel_routes::run(first.gateway.address, announcement).await;
    }

    let mut bfd = bfd::BfdThread::default();
    // The task of a session ends by itself when its neighbour leaves the configuration, and returns that address.
    let mut tasks = JoinSet::new();
    let mut running = BTreeSet::new();
    loop {
        let file = config.borrow_and_update().clone();
        bfd.set_neighbours(neighbours(&file).filter_map(bfd_neighbour).collect());
        for address in neighbours(&file).map(|neighbour| neighbour.address) {
            let is_new = running.insert(address);
            if !is_new {
                continue;
            }
            let session =
                bgp::run(address, config.clone(), announcement.clone(), ipv6.clone(), bfd.states(), sessions.clone());
            tasks.spawn(async move {
                session.await;
                address
            });
        }

        tokio::select! {
            biased;
            changed = announcement.changed() => if changed.is_err() { return },
            changed = config.changed() => if changed.is_err() { return },
            Some(ended) = tasks.join_next() => match ended {
                Ok(address) => _ = running.remove(&address),
                Err(error) => tracing::error!("the task of a BGP session failed, restart the controller: {error}"),
            },
        }
    }
}

/// Warnings about neighbours that would get a next hop which is not on their link.
#[doc(hidden)]
pub fn off_link_warnings(file: &ConfigFile) -> Vec<String> {
    let addresses = neighbours(file).map(|neighbour| neighbour.address);
    addresses.filter_map(|address| off_link::warning(address, file.next_hop_for(address))).collect()
}

/// Reads the passwords of all neighbours.
///
/// # Errors
/// The first file that is unusable, with the reason.
#[doc(hidden)]
pub async fn check_passwords(file: &ConfigFile) -> Result<(), String> {
    for path in neighbours(file).filter_map(|neighbour| neighbour.password_file.as_ref()) {
        socket::read_password(path).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

fn neighbours(file: &ConfigFile) -> impl Iterator<Item = &NeighbourConfig> {
    file.routing.announce.iter().flat_map(|announce| &announce.neighbours)
}

/// `None` if the neighbour has no BFD.
fn bfd_neighbour(neighbour: &NeighbourConfig) -> Option<bfd::BfdNeighbour> {
    let interval = Duration::from_millis(neighbour.bfd_ms?.into());
    Some(bfd::BfdNeighbour { address: neighbour.address, source: neighbour.source, interval })
}

/// The configuration of the session with one neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NeighbourSettings {
    neighbour: NeighbourConfig,
    session: SessionConfig,
    ipv6_next_hop: Option<std::net::Ipv6Addr>,
}

impl NeighbourSettings {
    /// `None` if the file has no such neighbour.
    fn of(file: &ConfigFile, address: Ipv4Addr) -> Option<Self> {
        let announce = file.routing.announce.as_ref()?;
        let neighbour = neighbours(file).find(|neighbour| neighbour.address == address)?.clone();
        let session = SessionConfig {
            local_as: announce.local_as,
            remote_as: neighbour.remote_as,
            router_id: announce.router_id.unwrap_or(file.gateway.address),
            hold_s: announce.hold_s,
            restart_s: announce.restart_s,
            path: PathConfig {
                next_hop: file.next_hop_for(address),
                prepend: neighbour.prepend,
                standby: announce.standby,
                med: neighbour.med,
                communities: neighbour.communities.iter().map(|community| community.0).collect(),
            },
            is_passive: false,
            accepts: None,
        };
        let ipv6_next_hop = neighbour.ipv6_next_hop.or_else(|| file.routing.ipv6.as_ref()?.addresses.first().copied());
        Some(Self { neighbour, session, ipv6_next_hop })
    }

    /// Whether a connection that was opened for `earlier` serves this configuration: sockets and OPEN are the same.
    fn can_continue(&self, earlier: &Self) -> bool {
        // The attributes of the path are not in the OPEN message, so an UPDATE can change them.
        let with_earlier_path = SessionConfig { path: earlier.session.path.clone(), ..self.session.clone() };
        have_same_socket(&self.neighbour, &earlier.neighbour)
            && with_earlier_path == earlier.session
            && self.ipv6_next_hop == earlier.ipv6_next_hop
    }
}

fn have_same_socket(one: &NeighbourConfig, other: &NeighbourConfig) -> bool {
    one.port == other.port
        && one.source == other.source
        && one.password_file == other.password_file
        && one.ttl_security == other.ttl_security
}
