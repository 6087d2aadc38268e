//! The gateways that [`probing`](crate::probing) probes often, because a destination depends on them.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::GatewayId;

use super::Selection;

/// Maximum watched gateways: those that the most destinations depend on.
pub const MAX_WATCHED: usize = 64;

/// The gateways to watch: for each destination the chosen ones and the backups, without `own`.
pub fn watched(own: GatewayId, selection: &Selection) -> BTreeSet<GatewayId> {
    watched_with(own, selection, std::iter::empty())
}

/// As [`watched`], with further gateways in `others`, each repeated for every dependent.
pub fn watched_with(
    own: GatewayId,
    selection: &Selection,
    others: impl Iterator<Item = GatewayId>,
) -> BTreeSet<GatewayId> {
    let mut uses: BTreeMap<GatewayId, usize> = BTreeMap::new();
    for (_, chosen) in selection.iter() {
        let choices = [Some(&chosen.choice), chosen.backup.as_ref()];
        let gateways = choices.into_iter().flatten().flat_map(|choice| &choice.pool).copied();
        for gateway in gateways {
            *uses.entry(gateway).or_default() += 1;
        }
    }
    others.for_each(|gateway| *uses.entry(gateway).or_default() += 1);
    uses.remove(&own);
    let mut by_use: Vec<_> = uses.into_iter().map(|(gateway, uses)| (usize::MAX - uses, gateway)).collect();
    by_use.sort_unstable();
    by_use.into_iter().take(MAX_WATCHED).map(|(_, gateway)| gateway).collect()
}
