//! Assigns the *shared MLIs* ("shared mode"; "Network Access in a Diversified Internet", §3.2).
//!
//! An *MLI* is a number in a frame's header. Normally it identifies one host's virtual link to a *metanet*, the network
//! of one protocol. But in a *multipoint* metanet the hosts of a LAN may also exchange frames directly, on a VLAN for
//! that purpose. All of them then need the same number for the metanet. So each multipoint metanet has one shared MLI,
//! which is the same at every gateway. `metanet.rs` calls [`Model::set_has_shared_mli`] whenever a metanet changes.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::SHARED_MLIS;
use serde::{Deserialize, Serialize};

use super::{Change, Destination, MAX_METANETS, Mli, Model};

// The range has an MLI for each possible metanet, so `assign` always finds one.
const _: () = assert!(MAX_METANETS <= (*SHARED_MLIS.end() - *SHARED_MLIS.start()) as usize);

/// The MLI of each multipoint metanet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct SharedMlis {
    of: BTreeMap<Destination, Mli>,
    /// The last assigned MLI: the search for a free one starts after it, so that numbers are reused as late as
    /// possible.
    last: u32,
}

impl SharedMlis {
    /// Assigns the next free MLI to a metanet.
    fn assign(&mut self, metanet: Destination) {
        let taken: BTreeSet<u32> = self.of.values().map(|mli| mli.0).collect();
        let after = self.last.saturating_add(1).max(*SHARED_MLIS.start());
        let mut candidates = (after..=*SHARED_MLIS.end()).chain(SHARED_MLIS);
        if let Some(free) = candidates.find(|mli| !taken.contains(mli)) {
            self.last = free;
            self.of.insert(metanet, Mli(free));
        }
    }

    /// Whether the numbers are in their range and unique.
    pub(super) fn is_consistent(&self) -> bool {
        let distinct: BTreeSet<u32> = self.of.values().map(|mli| mli.0).collect();
        distinct.len() == self.of.len() && distinct.iter().all(|mli| SHARED_MLIS.contains(mli))
    }

    /// The metanets with a shared MLI, by protocol and provider.
    pub(super) fn metanets(&self) -> impl Iterator<Item = Destination> {
        self.of.keys().copied()
    }
}

impl Model {
    /// The MLI of a metanet on multipoint VLANs, if it has one.
    pub fn shared_mli(&self, metanet: Destination) -> Option<Mli> {
        self.state.access.shared.of.get(&metanet).copied()
    }

    /// All shared MLIs, by metanet.
    pub fn shared_mlis(&self) -> impl Iterator<Item = (Destination, Mli)> {
        self.state.access.shared.of.iter().map(|(&metanet, &mli)| (metanet, mli))
    }

    /// Assigns a shared MLI to a metanet, or removes it.
    pub(super) fn set_has_shared_mli(&mut self, metanet: Destination, wanted: bool) {
        let shared = &mut self.state.access.shared;
        match (wanted, shared.of.contains_key(&metanet)) {
            (true, false) => shared.assign(metanet),
            (false, true) => {
                shared.of.remove(&metanet);
            }
            (true, true) | (false, false) => return,
        }
        self.record_change(Change::SharedMlis);
    }
}
