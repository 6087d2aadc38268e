//! Parts that the routers of FRM and i3 share, on top of `dmux-kit`. They may change with any release.
//!
//! | module | content |
//! | --- | --- |
//! | [`hosts`] | the hosts that have returned a cookie |
//! | [`mesh`], `link`, `handshake`, `keyring` | sessions with the other certified routers |
//! | [`daemon`] | the interface of a router |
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

/// Counts a drop by its reason.
pub fn count<Reason: Ord>(drops: &mut BTreeMap<Reason, u64>, result: Result<(), Reason>) {
    if let Err(reason) = result {
        *drops.entry(reason).or_default() += 1;
    }
}
