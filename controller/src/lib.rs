//! The dmux controller: registration of routers and endpoints, selection of routers, and programming of the switch.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`model`] | the replicated state: a deterministic state machine |
//! | [`registration`] | registration, keepalives and failure detection of routers |
//! | [`attachment`] | endpoints of access LANs: discovery, attachment, requests for metalinks |
//! | [`groups`] | members of anycast groups at this gateway, and the gateways with further members |
//! | [`probing`] | round-trip times between gateways, and their reachability |
//! | [`coordinates`] | distances between gateways that do not probe each other |
//! | [`arp_icmp`] | ARP replies and ICMP errors |
//! | [`mac_table`] | MAC learning on access LANs |
//! | [`selection`] | selection of the routers for each destination |
//! | [`plan`] | the switch's entries as a function of state and observations, and their reconciliation |
//! | [`provisioning`] | provisioning of claimed metalinks in the switch, with rollback of claims that it refuses |
//! | [`lending`] | loans of unused metalink bandwidth |
//! | [`explain`] | explanations of a packet's path, with the entries that it hits |
//! | [`events`] | events for `Watch` subscribers |
//! | [`next_hops`] | resolution of next hops by ARP |
//! | [`announce`] | announcement of the anycast prefixes: BGP and BFD sessions, and when they are withdrawn |
//! | [`config`] | the configuration file |
//! | [`site`] | the ports, links and routes of a site, and the rates of its meters |
//! | [`certificates`] | checks of certificates and keys when they are loaded |
//! | `replicated` | the adapter between the model and the replicated log |
//! | `known_state` | the replica with this gateway's provisional registrations |
//! | `local_drain` | a drain of this gateway that waits for a quorum |
//! | `disk` | free space and failures of the data directory |
//! | `messages` | conversions that several gRPC calls share |
//! | `random` | random numbers of the operating system |
//! | `switch` | the P4Runtime client |
//! | `speaker` | sockets of the BGP and BFD sessions, and routes in the kernel |
//! | `calls` | gRPC calls between controllers |
//! | `peering` | connections to other clusters |
//! | `machines` | joins by a token, and the certificates of the machines that have joined |
//! | `actor` | the task that owns all state machines |
//! | [`api`] | the operator API's services |
//! | [`runtime`] | starts and connects all tasks |
//!
//! The modules up to [`site`] are pure: they take `now` and do no IO, except that [`config`] reads its file. They are
//! compiled in an inner crate, `dmux-controller-core`.

mod actor;
mod agent_hop;
pub mod api;
mod calls;
pub mod certificates;
mod compat;
mod disk;
mod entrance;
mod kernel_rules;
mod known_state;
mod local_drain;
#[doc(hidden)]
pub mod machines;
mod messages;
#[doc(hidden)]
pub mod peering;
mod problem;
mod random;
mod replicated;
pub mod runtime;
pub mod speaker;
mod switch;

#[doc(inline)]
pub use dmux_controller_core::compat::{explain, model, plan};
#[doc(no_inline)]
pub use dmux_controller_core::internal;
#[doc(inline)]
pub use dmux_controller_core::{
    announce, arp_icmp, attachment, config, coordinates, events, groups, lending, mac_table, next_hops, probing,
    provisioning, registration, selection, site,
};

#[doc(hidden)]
pub use compat::{endpoints, programming, punted, routers, stations, watching};
