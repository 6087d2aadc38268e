//! Calls about a site's switch, ports and neighbours.

pub(crate) mod announcements;
pub(crate) mod differences;
pub(crate) mod next_hops;
pub(crate) mod own_announcement;
pub(crate) mod ports;
pub(crate) mod switches;
pub(crate) mod table_sizes;
