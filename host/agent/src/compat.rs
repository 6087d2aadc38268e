//! The interface that [`Relay`], the agent's packet loop, had in release 0.1.1. Programs that were written for it keep
//! working; `dmux agent` itself calls `run_relay`.
//!
//! A [`Map`] lists the network's machines, and a *site* is a gateway's machine. A machine has an *inner* address inside
//! the tunnels, and an *outer* one from which its encrypted datagrams come.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::sync::watch;

use super::map::Map;
use super::relay::Relay;
use super::status::RelayStatus;

/// The status that [`Relay::run`] reports: a part of [`RelayStatus`].
#[derive(Debug, Clone, Default)]
pub struct State {
    /// The inner address of the site that this one uses, while it answers.
    pub nearest: Option<Ipv4Addr>,
    /// A site has another list of sites, so this machine's map may be outdated.
    pub is_outdated: bool,
    pub problems: Vec<String>,
    /// Other machines: the inner and the outer address of each, and the bytes from it and to it.
    pub tunnels: Vec<(Ipv4Addr, Option<SocketAddr>, [u64; 2])>,
}

impl Relay {
    /// Runs until the sender of the maps is dropped.
    pub async fn run(self, maps: watch::Receiver<Map>, state: watch::Sender<State>) -> io::Result<()> {
        self.serve(maps, |status| drop(state.send_replace(state_of(status)))).await
    }
}

fn state_of(status: RelayStatus) -> State {
    let tunnels =
        status.tunnels.iter().map(|tunnel| (tunnel.machine, tunnel.outer, [tunnel.bytes_from, tunnel.bytes_to]));
    State {
        nearest: status.nearest,
        is_outdated: status.is_map_disputed,
        problems: status.problems,
        tunnels: tunnels.collect(),
    }
}
