//! `explain` reports whether a metalink is in the switch.

use super::metalinks::{METANET, claim, endpoint, ready};
use crate::explain::not_programmed;

#[test]
fn explain_gives_the_reason_why_a_metalink_is_not_programmed() {
    let (mut log, mut planner, mut rig) = ready();
    let new = log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1));
    let full = log.claimed(claim(endpoint(3, 3), "floor-1", METANET, 1_000_000, 1));
    let nowhere = log.claimed(claim(endpoint(4, 3), "attic", METANET, 1_000_000, 1));
    rig.reconciler.on_plan_change(&planner.update(&log.model));
    let why = not_programmed(&planner, &rig.reconciler, new.mli).unwrap();
    assert!(why.contains("does not have it") && why.contains("synced"), "{why}");
    rig.switch.refuses.extend(planner.keys_of_metalink(full.mli).last().copied());
    rig.run(planner.plan());
    assert_eq!(not_programmed(&planner, &rig.reconciler, new.mli), None);
    for (metalink, words) in [(full, "refuses an entry of metalink_tx"), (nowhere, "no access link \"attic\"")] {
        let why = not_programmed(&planner, &rig.reconciler, metalink.mli).unwrap();
        assert!(why.contains(words) && why.contains("rolled back"), "{why}");
    }
}
