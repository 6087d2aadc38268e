//! Announcement of the anycast prefixes that this gateway serves. Pure: the controller's `speaker` has the sockets.
//!
//! ```text
//!   switch, links, next hops, test frames, draining ─▶ health ─▶ Announcement ─▶ bgp (one session for each neighbour)
//!                                                                                  ▲
//!                                                                        bfd ──────┘ the neighbour is gone
//! ```
//!
//! `health` decides what to announce. The protocols, `bgp` and `bfd`, are re-exported from `dmux_controller_routing`.

pub mod health;

pub use dmux_controller_routing::{Announcement, bfd, bgp};
