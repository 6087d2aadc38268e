//! A router for labs and tests that have no routing daemon: accepts BGP sessions and keeps the routes of its neighbours
//! (a route collector). It forwards nothing and announces nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::bgp::{ConnectedSession, Connection};
use super::socket;
use crate::announce::bgp::{PathConfig, ReceivedRoute, SessionConfig, State};
use crate::internal::model::Ipv4Prefix;

/// Hold time that the collector proposes.
const HOLD_S: u16 = 9;

/// The routes of each neighbour.
pub type CollectedRoutes = BTreeMap<Ipv4Addr, BTreeMap<Ipv4Prefix, ReceivedRoute>>;

/// Parameters of a collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CollectorConfig {
    pub local_as: u32,
    pub router_id: Ipv4Addr,
    /// AS numbers of the accepted neighbours, by address.
    pub neighbours: BTreeMap<Ipv4Addr, u32>,
    /// Maximum routes of each neighbour. Further ones are ignored.
    pub max_routes: usize,
}

/// Accepts sessions for ever. The routes of a neighbour that disappears without a NOTIFICATION stay for the restart
/// time of its OPEN (RFC 4724).
pub async fn collect(listener: TcpListener, config: CollectorConfig, routes: watch::Sender<CollectedRoutes>) {
    let mut tasks = JoinSet::new();
    let mut sessions: BTreeMap<Ipv4Addr, AbortHandle> = BTreeMap::new();
    loop {
        let stream = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = tasks.join_next() => continue,
        };
        let (stream, address) = match stream {
            Ok((stream, address)) => (stream, address.ip()),
            Err(error) => {
                tracing::warn!("BGP collector: {error}");
                // Most likely there are too many open files.
                sleep(std::time::Duration::from_secs(1)).await;
                continue;
            }
        };

        let IpAddr::V4(address) = address else { continue };
        let Some(remote_as) = config.neighbours.get(&address) else { continue };
        let session = session(&config, *remote_as);
        // A new connection replaces the previous one, whose end may not have arrived (RFC 4724 §4.2).
        let task = tasks.spawn(serve(stream, address, session, routes.clone()));
        if let Some(previous) = sessions.insert(address, task) {
            previous.abort();
        }
    }
}

fn session(config: &CollectorConfig, remote_as: u32) -> SessionConfig {
    SessionConfig {
        local_as: config.local_as,
        remote_as,
        router_id: config.router_id,
        hold_s: HOLD_S,
        restart_s: 0,
        path: PathConfig { next_hop: config.router_id, prepend: 0, standby: false, med: None, communities: Vec::new() },
        is_passive: true,
        accepts: Some(config.max_routes),
    }
}

/// Runs one session to its end.
async fn serve(stream: TcpStream, address: Ipv4Addr, config: SessionConfig, routes: watch::Sender<CollectedRoutes>) {
    if let Err(error) = socket::set_options(&stream) {
        tracing::debug!("BGP collector: {address}: {error}");
    }
    let mut connected = ConnectedSession::new(config, Connection::Open(stream), None);
    loop {
        connected.run_due_steps();
        let session = &connected.session;
        if session.state() == State::Idle {
            break;
        }
        // Until the End-of-RIB marker, the routes of the previous session stay.
        if session.has_received_end_of_rib() {
            routes.send_if_modified(|all| {
                let before = all.insert(address, session.routes().clone());
                before.as_ref() != Some(session.routes())
            });
        }
        connected.wait().await;
    }

    // A neighbour that restarts keeps its routes for a while. Its next connection aborts this task.
    if let Some(time) = connected.session.kept_after_end() {
        sleep(time).await;
    }
    routes.send_if_modified(|all| all.remove(&address).is_some());
}
