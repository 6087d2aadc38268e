//! Carries the packets of a machine that has joined a network. `dmux agent` runs this in a thread of its own.
//!
//! The machine has an inner address, and a WireGuard tunnel to each site (a gateway's machine), which it opens itself.
//! So the other daemons see a network without NATs, in which the dmux-prefix leads to the nearest site.
//!
//! ```text
//!   client, router, member ── device ── agent ══ tunnel ══ agent of a site ── cable ── switch
//!                                                               │
//!                                 any host ──▶ public ports ────┘   (at a site with one address)
//! ```
//!
//! The *relay* is the agent's packet loop. *Visitors* are the hosts outside the network. A *pure* module does no IO and
//! reads no clock.
//!
//! | module | content |
//! | --- | --- |
//! | `core` | all decisions: where a packet goes, whether it may, and which site is the nearest (pure) |
//! | `map` | the machines and their grants |
//! | `packet`, `batch` | changes of TCP segments; building of packets (pure) |
//! | `large_segments` | visitors' streams pass the switch in few frames (pure) |
//! | `drops` | the reasons for which packets are dropped, and their counts (pure) |
//! | `tunnels`, `outbox` | the WireGuard sessions with other agents; their datagrams, which leave in batches |
//! | `parts`, `holder` | packets that exceed a tunnel's MTU; two machines with one key (pure) |
//! | `kernel_forwarding` | whether the kernel forwards a site's segments to visitors (pure) |
//! | `device`, `cable`, `public_ports` | this machine's kernel; its switch; the ports at its address |
//! | `guard` | keeps the machine's other interfaces and users from speaking as the network |
//! | `port_translation` | servers at another port than their group's (pure) |
//! | `kept_listeners` | lets the listeners of those ports outlast the agent |
//! | `port_question` | the question by which a member tests those ports (pure) |
//! | `port_test_results` | the orders for these tests, and their results |
//! | `sockets` | what the sockets of tunnels and public ports share |
//! | `relay` | the loop that connects these |
//! | `status` | what the loop reports |
//! | [`firewall`] | the rules that let these packets pass the machine's firewall |
//! | [`forwarding`] | IPv6 forwarding for a router's clients alone |
//! | `compat` | the relay's interface of 0.1.1 |
//!
//! This crate is not for direct use: depend on `dmux-host`.

mod batch;
mod cable;
mod compat;
mod core;
mod device;
mod drops;
pub mod firewall;
pub mod forwarding;
mod guard;
mod holder;
mod kept_listeners;
mod kernel_forwarding;
mod large_segments;
mod map;
mod outbox;
mod packet;
mod parts;
mod port_question;
mod port_test_results;
mod port_translation;
mod public_ports;
mod relay;
mod sockets;
mod status;
mod tunnels;

pub use self::cable::{AGENT_MAC, CABLE};
pub use self::compat::State;
pub use self::drops::{DropCause, DropCount, DropLog, DropReason};
pub use self::kept_listeners::KeptListeners;
pub use self::map::{Directions, Map, OwnPorts, OwnServer, Peer, Ports, Site};
pub use self::port_question::PortState;
pub use self::port_test_results::{PortTest, TestNews, TestOrders, TestedPort};
pub use self::relay::{Relay, run_relay};
pub use self::status::{RelayStatus, TunnelStatus};
