//! Parts that two protocols share, on top of `dmux-kit`: FRM (multicast) and i3 (the Internet Indirection
//! Infrastructure). They may change with any release.
//!
//! In both protocols, *hosts* reach their nearest *router* through a tunnel of dmux, and the routers talk to each other
//! directly over UDP. So a router has two sides: its hosts, and the *mesh* of its sessions with other routers.
//!
//! | module | content |
//! | --- | --- |
//! | [`hosts`] | the hosts of a router, which have proved that they receive at their addresses |
//! | [`mesh`], `link`, `handshake`, `keyring` | encrypted sessions with the other routers |
//! | [`daemon`] | the interface by which a process drives a router |
//! | [`encoding`] | the form of all messages |
//! | [`pipe`], [`socket`] | the ways to `dmux router` and `dmux client`; all other modules are pure |

#![doc(hidden)]

pub mod daemon;
pub mod encoding;
mod handshake;
pub mod hosts;
mod keyring;
mod link;
pub mod mesh;
pub mod pipe;
pub mod socket;

use std::collections::BTreeMap;

/// Counts a dropped packet under its reason, if `result` is an error.
pub fn count<Reason: Ord>(drops: &mut BTreeMap<Reason, u64>, result: Result<(), Reason>) {
    if let Err(reason) = result {
        *drops.entry(reason).or_default() += 1;
    }
}
