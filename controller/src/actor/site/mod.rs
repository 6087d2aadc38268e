//! This site's switch and neighbours.

pub(crate) mod announcement;
pub(crate) mod arp_takeover;
mod ipv6;
pub(crate) mod next_hops;
pub(crate) mod punts;
pub(crate) mod reconciliation;
pub(crate) mod reload;
