//! Membership of a server in an anycast group: a load-balanced address and port at the gateways. The server joins,
//! renews its lease, and leaves. Its health decides whether it gets new flows.
//!
//! | module | content |
//! | --- | --- |
//! | `core` | [`MemberCore`]: the requests to a gateway, and its answers (pure) |
//! | [`daemon`] | the daemon of `dmux member`: sockets, renewals and the lines that it prints |
//! | [`check`] | the checks of an operator's choice, and their syntax (pure) |
//! | [`probe`] | runs one check; `dns` has the messages of one kind |
//! | [`health`] | the server's condition, from the results of its checks (pure) |
//! | `stall` | whether a TCP server has stopped accepting its clients (pure) |
//! | [`monitor`] | runs checks periodically, and reports changes |
//! | [`dsr`] | direct server return: a server with the group's own address |
//! | `direct_return` | finds out whether the network passes answers with direct server return (pure) |
//! | [`mss_clamp`] | limits clients' TCP segments with direct server return |
//!
//! This crate is not for direct use: depend on `dmux-host`.

pub mod check;
mod core;
pub mod daemon;
#[doc(hidden)]
pub mod direct_return;
mod dns;
pub mod dsr;
pub mod health;
pub mod monitor;
pub mod mss_clamp;
pub mod probe;
mod stall;

pub use self::core::{Answer, MemberConfig, MemberCore};
