//! Calls about metanets, access links and metalinks.
//!
//! An access link is a LAN at a gateway, with a capacity. An endpoint is a host on such a LAN. A metanet is a network
//! that endpoints attach to, named by a protocol and a provider. A metalink joins one endpoint to one metanet, with a
//! promised rate for the time of a lease.
//!
//! | module | content |
//! | --- | --- |
//! | `service` | the `Access` service, for operators |
//! | `usage` | its calls that report counters and capacities |
//! | `messages` | its conversions |
//! | `metanets` | the service for applications that admit endpoints to a metanet |

pub(crate) mod messages;
pub(crate) mod metanets;
pub(crate) mod service;
pub(crate) mod usage;
