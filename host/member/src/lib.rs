//! Membership of a server in an anycast group: joins, renews its lease, leaves. Its health decides whether it gets new
//! flows.
//!
//! | module | content |
//! | --- | --- |
//! | [`check`] | the checks of an operator's choice, and their syntax (pure) |
//! | [`health`] | the server's condition, from the results of its checks (pure) |
//! | [`probe`] | runs one check |
//! | `stall` | whether a TCP server has stopped accepting its clients (pure) |
//! | [`monitor`] | runs checks periodically, and reports changes |
//! | [`dsr`] | direct server return: a server with the group's own address |
//! | [`daemon`] | the daemon of `dmux member`: sockets, renewals and the lines that it prints |
//! | `direct_return` | finds out whether the network passes answers with direct server return (pure) |
//! | [`mss_clamp`] | limits clients' TCP segments with direct server return |

pub mod check;
mod core;
pub mod daemon;
#[doc(hidden)]
pub mod direct_return;
mod dns;
pub mod dsr;
pub mod health;
mod http;
pub mod monitor;
pub mod mss_clamp;
pub mod probe;
mod script;
mod stall;
mod udp_listeners;

pub use self::core::{Answer, MemberConfig, MemberCore};
