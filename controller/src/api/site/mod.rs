//! Calls about a site's switch, ports and neighbours. A site is a gateway's location, as its configuration file
//! describes it.
//!
//! These are calls of the `Dmux` service in `operator.rs`, except `table_sizes`, which is a background task.

pub(crate) mod announcements;
pub(crate) mod differences;
pub(crate) mod next_hops;
pub(crate) mod own_announcement;
pub(crate) mod ports;
pub(crate) mod switches;
pub(crate) mod table_sizes;
