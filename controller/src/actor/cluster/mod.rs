//! This gateway's place among the others.
//!
//! | module | content |
//! | --- | --- |
//! | `gateway_claim` | the task that registers the gateway in the cluster, and gets the right to control its switch |
//! | `gateway_ownership` | the rules for which node owns a gateway id |
//! | `probing` | the actor's measurements of the round-trip times to other gateways |
//! | `clock_offsets` | the task that keeps this controller's wall clock at the cluster's time |
//! | `events` | events for `dmux watch` about nodes, drained gateways and other operators' clusters |

pub(crate) mod clock_offsets;
pub(crate) mod events;
pub(crate) mod gateway_claim;
pub(crate) mod gateway_ownership;
pub(crate) mod probing;
