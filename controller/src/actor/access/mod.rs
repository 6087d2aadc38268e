//! Access LANs: endpoints and their metalinks.
//!
//! An *endpoint* is a host on a LAN at one of the switch's ports. A *metalink* is its link with a guaranteed rate to a
//! *metanet*: the network of one protocol and provider. The metalink has a number on the LAN (the *MLI*), and lasts as
//! long as its lease.
//!
//! | module | content | runs in |
//! | --- | --- | --- |
//! | `attachment` | frames of endpoints: discovery, attachment, and requests for metalinks | the actor |
//! | `metanet_owners` | the API clients that decide on those requests | the actor |
//! | `provisioning` | answers that wait until the switch has the entries | the actor |
//! | `endpoint_watch` | finds endpoints whose frames get lost | the actor |
//! | `lending` | lends unused bandwidth to other metalinks | the actor |
//! | `mac_learning` | the MAC table of the LANs | the actor |
//! | `renewals`, `leases` | renew leases in batches; end the expired ones | a task each |
//! | `uplink` | records the capacity that metalinks may claim | a task |

pub(crate) mod attachment;
pub(crate) mod endpoint_watch;
pub(crate) mod leases;
pub(crate) mod lending;
pub(crate) mod mac_learning;
pub(crate) mod metanet_owners;
pub(crate) mod provisioning;
pub(crate) mod renewals;
pub(crate) mod uplink;
