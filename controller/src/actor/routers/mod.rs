//! The actor's dealings with protocol routers: the daemons to which the switch tunnels the packets of clients.
//!
//! | module | content |
//! | --- | --- |
//! | `registration` | their registrations and keepalives |
//! | `provisional` | registrations that this gateway serves while the cluster has no quorum |
//! | `checks` | checks of whether they still answer |
//! | `explain` | the path that the plan gives a packet, for the operator API |
//! | `probe_calls` | test packets of the operator API that wait for a router's answer |

pub(crate) mod checks;
pub(crate) mod explain;
pub(crate) mod probe_calls;
pub(crate) mod provisional;
pub(crate) mod registration;
