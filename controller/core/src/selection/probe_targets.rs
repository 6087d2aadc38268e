//! The gateways that [`probing`](crate::probing) probes often, because a destination depends on them.
//!
//! Such a gateway is *watched*: its failure has to be noticed quickly, since clients are sent to it or would fail over
//! to it.

use std::cmp::Reverse;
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
    let choices = selection.iter().flat_map(|(_, state)| [Some(&state.choice), state.backup.as_ref()]).flatten();
    let in_selection = choices.flat_map(|choice| &choice.pool).copied();

    let mut uses: BTreeMap<GatewayId, usize> = BTreeMap::new();
    for gateway in in_selection.chain(others) {
        *uses.entry(gateway).or_default() += 1;
    }
    uses.remove(&own);

    let mut most_used_first: Vec<_> = uses.into_iter().collect();
    most_used_first.sort_unstable_by_key(|&(gateway, uses)| (Reverse(uses), gateway));
    most_used_first.into_iter().take(MAX_WATCHED).map(|(gateway, _)| gateway).collect()
}
