//! Choice of the neighbours that a gateway probes when it does not probe all gateways.
//!
//! In a large cluster, each gateway measures the round trips to only 32 others, and derives its network coordinate from
//! them. The `Mapper` calls [`choose`].

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_wire::GatewayId;
use dmux_wire::splitmix::mix;

/// Number of closest neighbours. They make short distances accurate, which decide the choice of the closest router.
pub const NEAR: usize = 16;
/// Number of random neighbours. Without them the whole map would be distorted (the Vivaldi paper, SIGCOMM 2004, §4.2:
/// half near, half far).
pub const RANDOM: usize = 16;
/// Interval between choices.
pub const RECHOOSE: Duration = Duration::from_secs(60);

/// Chooses among all other gateways, each with its distance in µs if that is known. Deterministic: the same input and
/// seed give the same choice, and the random half stays the same for one seed while the gateways stay.
pub(super) fn choose(seed: u64, others: &[(GatewayId, Option<u64>)]) -> BTreeSet<GatewayId> {
    let mut shuffled: Vec<_> = others.iter().map(|&(id, _)| (mix(seed ^ u64::from(id.0)), id)).collect();
    shuffled.sort_unstable();
    let mut chosen: BTreeSet<_> = shuffled.iter().take(RANDOM).map(|&(_, id)| id).collect();

    let mut near: Vec<_> = others.iter().filter_map(|&(id, us)| Some((us?, id))).collect();
    near.sort_unstable();
    let near = near.into_iter().map(|(_, id)| id);
    // More random neighbours replace near ones while distances are unknown.
    let rest = shuffled.iter().map(|&(_, id)| id);
    for id in near.chain(rest) {
        if chosen.len() >= NEAR + RANDOM {
            break;
        }
        chosen.insert(id);
    }
    chosen
}
