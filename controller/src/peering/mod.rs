//! The connections between clusters that peer. A *peer* is another operator's cluster, with which this one shares
//! routers: each cluster *exports* some of its own, and *imports* those of the other.
//!
//! ```text
//!   this cluster's leader: import ──subscribes──▶ a listener of the peer: export
//!                                 ◀──updates─────
//! ```
//!
//! The peer does the same in the other direction. The decisions are those of the pure module of the same name, which
//! this one re-exports. `runtime` runs the tasks, and the operator API begins peerings.
//!
//! | module | content |
//! | --- | --- |
//! | `service` | the state that all parts share, and the greeting |
//! | `tasks` | starts the other parts, and publishes this controller's listener |
//! | `export` | the listener's side: tokens, and the exports of one peer |
//! | `import` | the leader's side: the imports from one peer |
//! | `invitation` | `dmux peer invite` and `accept` |
//! | `connection`, `tls` | messages on a stream; TCP with mutual TLS, which simulated clusters replace |

mod connection;
mod export;
mod import;
mod invitation;
mod service;
mod tasks;
pub(crate) mod tls;

pub use connection::{Connection, Dial, Dialled};
pub use dmux_controller_core::peering::*;
pub(crate) use service::PeerCertificates;
pub use service::Peering;
