//! Chooses the gateways that [`probing`](crate::probing) probes often, which are called *watched*.
//!
//! This gateway sends the clients of each *destination*, a pair of protocol and provider, to the routers at some chosen
//! gateways, and keeps a backup ready. It has to notice quickly if one of those gateways fails. The controller's event
//! loop passes the result to the prober.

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

/// As [`watched`], with the gateways that anycast groups depend on. `others` names a gateway once for each such group.
pub fn watched_with(
    own: GatewayId,
    selection: &Selection,
    others: impl Iterator<Item = GatewayId>,
) -> BTreeSet<GatewayId> {
    let choices = selection.iter().flat_map(|(_, state)| [Some(&state.choice), state.backup.as_ref()]).flatten();
    // The pool of a choice has all gateways that share the clients.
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
