//! The packets of a machine that has joined. It has an inner address, and a WireGuard tunnel to each site, which it opens
//! itself. So the other daemons see a network without NATs and filters, in which the dmux-prefix leads to the nearest site.
//!
//! ```text
//!   client, router, member ── device ── agent ══ tunnel ══ agent of a site ── switch
//!                                                               │
//!                           any host ──▶ the machine's address ─┘   (at a site with one address)
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | `map` | the machines and their rights |
//! | `routes` | where each packet goes (pure) |
//! | `sites` | the probes of the sites, and the nearest one (pure) |
//! | `packets` | changes of packets (pure) |
//! | `tunnels` | the sessions with other agents |
//! | `device`, `cable`, `public_ports` | this machine's kernel; its switch; the ports at its address |
//! | `relay` | the loop that connects these |

mod cable;
mod device;
mod map;
mod packets;
mod public_ports;
mod relay;
mod routes;
mod sites;
mod tunnels;

pub use cable::{AGENT_MAC, CABLE};
pub use map::{Map, Peer, Ports, Site};
pub use relay::{Relay, State};
