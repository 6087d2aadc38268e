//! The relay's interface of 0.1.1, for programs that use this crate.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::sync::watch;

use super::map::Map;
use super::relay::Relay;
use super::status::RelayStatus;

/// The status that [`Relay::run`] reports: a part of [`RelayStatus`].
#[derive(Debug, Clone, Default)]
pub struct State {
    /// The machine of the site that this one uses, while it answers.
    pub nearest: Option<Ipv4Addr>,
    /// A site has a newer map.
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
    let tunnels = status.tunnels.iter().map(|one| (one.machine, one.outer, [one.bytes_from, one.bytes_to]));
    State {
        nearest: status.nearest,
        is_outdated: status.is_map_disputed,
        problems: status.problems,
        tunnels: tunnels.collect(),
    }
}
