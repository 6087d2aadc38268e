//! Assignment and quarantine of MLIs.

use super::*;

#[test]
fn mlis_are_quarantined_before_reuse_and_cells_are_not() {
    let mut log = Log::with_access();
    let a = log.granted(1_000, claim(1, 10, 1));
    log.release(2_000, a);
    // The search wraps around and starts before the number, so only the quarantine prevents its reuse.
    log.model.state.access.numbers.get_mut(&G1).unwrap().last_mli = dmux_wire::PROVISIONED_MLI_MAX;
    let b = log.granted(2_000 + MLI_QUARANTINE_MS - 1, claim(2, 10, 1));
    assert_eq!((a.mli, b.mli), (Mli(1), Mli(2)));
    log.model.state.access.numbers.get_mut(&G1).unwrap().last_mli = dmux_wire::PROVISIONED_MLI_MAX;
    assert_eq!(log.granted(2_000 + MLI_QUARANTINE_MS, claim(3, 10, 1)).mli, Mli(1));
    let cells: BTreeSet<_> = log.model.metalinks_from(std::ops::Bound::Unbounded).map(|m| m.cell).collect();
    assert_eq!(cells, [Cell(1), Cell(2)].into(), "the first one's comes last");
    assert!(log.model.state.access.numbers[&G1].gone.is_empty(), "no MLI is quarantined, so none is stored");
}

#[test]
fn a_removed_metalink_is_known_until_its_mli_is_reused() {
    let mut log = Log::with_access();
    let a = log.granted(1_000, claim(1, 10, 1));
    assert_eq!(log.model.released_metalink(a), None, "the metalink exists");
    let why = "no such port".to_owned();
    log.done(Command::GiveMetalinkBack { at: 2_000, metalink: a, request: 1, rate: 10, held: None, why: why.clone() });
    let owner = claim(1, 10, 1).owner();
    assert_eq!(log.model.released_metalink(a), Some(ReleasedMetalink { owner, at: 2_000, given_back: Some(&why) }));
    // The owner's next metalink has a different MLI, and is removed for a different reason.
    let b = log.granted(3_000, claim(1, 10, 2));
    log.release(4_000, b);
    assert_eq!(log.model.released_metalink(b), Some(ReleasedMetalink { owner, at: 4_000, given_back: None }));
    assert_eq!(
        log.model.released_metalink(a),
        Some(ReleasedMetalink { owner, at: 2_000, given_back: None }),
        "the reason is the last one's"
    );
    log.model.state.access.numbers.get_mut(&G1).unwrap().last_mli = dmux_wire::PROVISIONED_MLI_MAX;
    assert_eq!(log.granted(2_000 + MLI_QUARANTINE_MS, claim(2, 10, 1)), a);
    assert_eq!(log.model.released_metalink(a), None);
}

#[test]
fn shared_mlis_are_unique_and_reused_late() {
    let mut log = Log::with_access();
    let put = |id, multipoint| {
        let metanet = Metanet { multipoint, ..metanet(id, Admission::ByOperator) };
        Command::PutMetanet { at: 1, metanet }
    };
    let first = *dmux_wire::SHARED_MLIS.start();
    for (id, multipoint, mli) in [
        (METANET, true, Some(first)),
        (OTHER, true, Some(first + 1)),
        (METANET, true, Some(first)),
        (METANET, false, None),
        (METANET, true, Some(first + 2)),
    ] {
        log.done(put(id, multipoint));
        assert_eq!(log.model.shared_mli(id), mli.map(Mli));
    }
    log.done(Command::RemoveMetanet { at: 2, metanet: OTHER });
    assert_eq!(log.model.shared_mli(OTHER), None);
    // Uses all numbers once.
    for _ in 0..dmux_wire::SHARED_MLIS.count() {
        log.done(put(OTHER, true));
        let mli = log.model.shared_mli(OTHER).unwrap().0;
        assert!(dmux_wire::SHARED_MLIS.contains(&mli) && mli != first + 2, "{mli:#x}");
        log.done(put(OTHER, false));
    }
    assert_eq!(Model::restore(&log.model.snapshot().unwrap()).unwrap(), log.model);
    let applied = log.model.applied();
    log.done(put(METANET, false));
    assert_eq!(log.model.changes_after(applied), Some(vec![Change::SharedMlis]));
    log.done(put(METANET, false));
    assert_eq!(log.model.changes_after(applied + 1), Some(vec![]), "nothing is news");
}
