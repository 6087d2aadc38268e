//! The P4Runtime client: the session with the switch, and all reads and writes. The actor and the operator API call it,
//! and no other module speaks P4Runtime.
//!
//! | module | content |
//! | --- | --- |
//! | `session` | the task that connects, reconnects, and performs the reconciler's actions |
//! | `pipeline` | the compiled P4 program that is loaded into the switch |
//! | `io` | reads and writes, converted from and to the plan's types |
//! | `member_keys` | keys of members in programs of earlier releases |
//! | `static_entities` | multicast groups and digests, converted in the same way |
//! | `user_tables` | the task that keeps the entries of users' tables in the switch |
//! | `packets` | packet-ins and packet-outs, converted from and to the state machines' types |
//! | `links`, `counters`, `flow_cells` | link states of the ports; use of metalinks; flows of anycast groups |
//! | `router_counters`, `shaping` | packets to and from routers, and those of filters; the rates of the ports |
//! | `metering`, `clone_session` | for the Tofino program: meter arrays, and the clone session to the controller |

mod clone_session;
pub(crate) mod counters;
pub(crate) mod flow_cells;
pub(crate) mod io;
pub(crate) mod links;
mod member_keys;
mod metering;
pub(crate) mod packets;
pub(crate) mod pipeline;
pub(crate) mod router_counters;
pub(crate) mod session;
pub(crate) mod shaping;
mod static_entities;
#[cfg(test)]
mod tests;
pub(crate) mod user_tables;

pub use io::{read_back, write};
pub use pipeline::{Pipeline, PipelineError};
pub use session::{PacketOutSink, SwitchAction, SwitchEvent, SwitchInput};
