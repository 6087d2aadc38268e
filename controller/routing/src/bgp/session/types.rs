//! States, parameters and actions of a session.

use std::fmt::{self, Display, Formatter};
use std::net::Ipv4Addr;

use crate::bgp::PathConfig;

/// States of RFC 4271 §8.2.2, without Active: this speaker either connects or is connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum State {
    /// Waits before the next attempt; a passive session for a connection.
    #[default]
    Idle,
    Connect,
    OpenSent,
    OpenConfirm,
    Established,
}

impl Display for State {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Idle => "idle",
            Self::Connect => "connect",
            Self::OpenSent => "open_sent",
            Self::OpenConfirm => "open_confirm",
            Self::Established => "established",
        })
    }
}

/// Parameters of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionConfig {
    pub local_as: u32,
    pub remote_as: u32,
    pub router_id: Ipv4Addr,
    /// The neighbour may request less.
    pub hold_s: u16,
    /// Time for which the neighbour keeps the routes of a process that ended (RFC 4724). 0: none.
    pub restart_s: u16,
    pub path: PathConfig,
    /// The neighbour connects.
    pub is_passive: bool,
    /// Maximum routes of the neighbour that are kept. `None`: all are discarded.
    pub accepts: Option<usize>,
}

/// A change of the TCP connection, which the caller makes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Open a connection, then call [`connected`](super::Session::connected) or [`failed`](super::Session::failed).
    Connect,
    /// Send these last bytes if that is possible without delay, then close the connection or end the attempt.
    Close(Vec<u8>),
}
