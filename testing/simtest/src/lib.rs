//! Deterministic simulation of whole clusters on one thread, from one seed.
//!
//! In dmux, a *gateway* is a P4 switch with its controller. The controllers of a *cluster* replicate their state by
//! Raft. Gateways offer three services, which appear throughout this crate:
//!
//! - *Routers* of a new protocol register at a gateway, and each switch tunnels that protocol's *clients* to a near
//!   one.
//! - *Servers* join an anycast *group* as its *members*, and each switch spreads the group's flows over them.
//! - *Endpoints* on a gateway's LAN lease a *metalink*, which is a reserved share of that LAN.
//!
//! Real components: Raft and its log (`Store`), the replicated state (the *model*), the controllers' actors with all
//! their state, the routers' state machines, certificates. Simulated: the network between them, disks that lose
//! unsynced data (`CrashEngine`), clocks, and the switch, which is a table of entries. Time is tokio's paused clock,
//! and randomness is the thread's seed ([`entropy`]), so a seed always gives the same run, to the last message.
//!
//! ```text
//!   router ── datagrams ──▶ model switch ──▶ SimulatedController ── proposals ──▶ Store ── calls ──▶ other stores
//!      ▲                        ▲   └ packet-ins   │ actions                        └ CrashEngine
//!      └──────── Net ───────────┴──────────────────┘
//!   faults ──▶ Net, disks, clocks, switches, nodes, routers        checks ──▶ during, settled
//! ```
//!
//! A *site* has one switch and one controller, whose machine is a `Node`. The `World` holds what all machines share. A
//! `Run` owns the machines, applies faults at their times, and checks the invariants. A cluster is *settled* when its
//! controllers agree and all its switches are in sync. [`run()`] and `run_federation` draw their faults from the seed;
//! the other exported functions are *scenarios*, each with a fixed sequence of events. The tests in `tests/it` call
//! both kinds with many seeds.
//!
//! An `Err(String)` in this crate is the text of a condition that did not hold. It ends the run as a [`Failure`].

mod access;
mod certs;
mod check;
mod claims;
mod cluster;
mod crash_points;
mod crashes;
mod duplicate_gateway_id;
mod endpoint;
pub mod entropy;
mod faults;
mod federation;
mod group_connections;
mod group_paths;
mod group_restarts;
mod groups;
mod hardships;
mod histories;
mod machine_removals;
mod machines;
mod net;
mod node;
mod outages;
mod peer_network;
mod quorum_loss;
mod router;
mod run;
mod scenarios;
mod server;
mod setup;
mod switch;
mod switch_session;
mod topology;
mod upgrade;
mod world;

pub use claims::claims_are_exact;
pub use cluster::{
    a_cut_off_controller_returns, a_leader_cannot_be_called, a_leader_hangs, a_leader_loses_its_majority,
    a_replaced_controller_returns, a_snapshot_is_interrupted, continents_agree, leadership_is_handed_over,
    the_quorum_is_lost,
};
pub use crash_points::CrashPoint;
pub use crashes::{Crash, Request, a_metalink_outlasts_the_quorum, an_endpoint_dies, nothing_leaks};
pub use duplicate_gateway_id::{a_gateway_id_is_copied, a_gateway_is_taken_back};
pub use federation::{
    a_guest_is_revoked_by_its_operator, a_peering_breaks, a_site_of_a_peer_dies, imports_outlast_the_quorum,
    run_federation,
};
pub use group_connections::connections_survive_disturbances;
pub use group_restarts::restarts_change_no_decision;
pub use groups::{FailoverTimes, a_group_outlives_its_parts};
pub use hardships::the_slow_are_not_given_up;
pub use machine_removals::removed_machines_stay_out;
pub use outages::outages_are_not_counted_as_flaps;
pub use run::{Failure, Report, run};
pub use scenarios::{a_clock_is_set, a_controller_is_wiped, keys_are_revoked};
pub use upgrade::a_cluster_is_upgraded;
