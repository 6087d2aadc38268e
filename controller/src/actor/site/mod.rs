//! This gateway's switch, and its neighbours on the site's links.
//!
//! | module | content |
//! | --- | --- |
//! | `reconciliation` | passes the reconciler's reads and writes to the switch's session |
//! | `next_hops`, `ipv6` | resolve the MAC addresses of the next hops |
//! | `announcement` | decides whether the anycast prefixes are announced |
//! | `arp_takeover` | decides which of several gateways on a LAN answers ARP for them |
//! | `punts` | answers ARP requests, and sends ICMP errors |
//! | `reload` | adopts a changed configuration without losing packets |

pub(crate) mod announcement;
pub(crate) mod arp_takeover;
mod ipv6;
pub(crate) mod next_hops;
pub(crate) mod punts;
pub(crate) mod reconciliation;
pub(crate) mod reload;
