//! Idle timeouts in simulated time. The clock is at one second when entries are written.

use crate::pipeline_support::build::{action, assign, lookup, program};
use crate::pipeline_support::dataplane;
use dmux_softswitch::pipeline::{ActionCall, ActionIx, Dataplane, EntrySpec, MatchValue, TableError, TableIx, Worker};
use serde_json::json;

const T: TableIx = TableIx(0);
/// Time at which entries are written, in microseconds.
const START: u64 = 1_000_000;
const MS: u64 = 1000;

/// A table over `k`, with or without support for idle timeouts, and entries for these keys.
fn with_entries(support_timeout: bool, keys: &[u128]) -> Dataplane {
    let fields = [("k", 8), ("out", 8)].map(|(n, w)| (n.to_owned(), w, false));
    let param = json!({"type": "runtime_data", "value": 0});
    let actions = vec![action("set", 0, &[("v", 8)], vec![assign("out", &param)]), action("miss", 1, &[], vec![])];
    let mut table = lookup("t", &[("k".to_owned(), "exact")], 1024);
    table["support_timeout"] = json!(support_timeout);
    let dp = dataplane(&program(&fields, actions, vec![table], "t"));
    for k in keys {
        let action = ActionCall { action: ActionIx(0), args: vec![1] };
        dp.insert(T, &EntrySpec { key: vec![MatchValue::Exact(*k)], priority: 0, action }).unwrap();
    }
    dp
}

fn set_timeout(dp: &Dataplane, k: u128, ms: u64) -> Result<(), TableError> {
    dp.write(|txn| txn.set_idle_timeout(T, &[MatchValue::Exact(k)], 0, ms * 1_000_000))
}

/// Keys of the entries reported at `now`.
fn idled(dp: &Dataplane, now: u64) -> Vec<u128> {
    let key = |k: &MatchValue| match k {
        MatchValue::Exact(k) => *k,
        other => panic!("{other:?}"),
    };
    let mut keys: Vec<u128> = dp.idled(now, 1000).iter().map(|i| key(&i.key[0])).collect();
    keys.sort_unstable();
    keys
}

fn hit(dp: &Dataplane, k: u8, now: u64) {
    Worker::new(dp).process(dp, 0, &[k, 0], now, &mut |_, _| ());
}

#[test]
fn an_entry_is_reported_after_each_timeout_and_not_before() {
    let dp = with_entries(true, &[1, 2, 3]);
    set_timeout(&dp, 1, 10).unwrap();
    set_timeout(&dp, 2, 25).unwrap();
    assert_eq!(dp.next_idle_us(), Some(START + 10 * MS));
    assert_eq!(idled(&dp, START + 10 * MS - 1), [0_u128; 0]);
    assert_eq!(idled(&dp, START + 10 * MS), [1]);
    assert_eq!(idled(&dp, START + 19 * MS), [0_u128; 0]);
    assert_eq!(idled(&dp, START + 25 * MS), [1, 2], "the third has no timeout");
    // The next timeout starts at the report, even if that was late.
    assert_eq!(idled(&dp, START + 34 * MS), [0_u128; 0]);
    assert_eq!(idled(&dp, START + 35 * MS), [1]);
}

#[test]
fn a_hit_restarts_the_idle_timeout_and_is_reported() {
    let dp = with_entries(true, &[1]);
    set_timeout(&dp, 1, 10).unwrap();
    hit(&dp, 1, START + 9 * MS);
    assert_eq!(idled(&dp, START + 18 * MS), [0_u128; 0]);
    assert_eq!(dp.next_idle_us(), Some(START + 19 * MS));
    assert_eq!(idled(&dp, START + 19 * MS), [1]);
    // A report does not count as a hit, and neither does a miss.
    hit(&dp, 2, START + 20 * MS);
    let idle = dp.get(T, &[MatchValue::Exact(1)], 0).unwrap().idle.unwrap();
    assert_eq!((idle.timeout_ns, idle.last_hit_us), (10_000_000, START + 9 * MS));
    // A hit with an earlier time, from a worker with an older clock reading, has no effect.
    hit(&dp, 1, START + 21 * MS);
    hit(&dp, 1, START + 20 * MS);
    assert_eq!(dp.get(T, &[MatchValue::Exact(1)], 0).unwrap().idle.unwrap().last_hit_us, START + 21 * MS);
}

#[test]
fn deleted_entries_and_removed_timeouts_are_not_reported() {
    let dp = with_entries(true, &[1, 2, 3]);
    (1..=3).for_each(|k| set_timeout(&dp, k, 10).unwrap());
    dp.delete(T, &[MatchValue::Exact(1)], 0).unwrap();
    set_timeout(&dp, 2, 0).unwrap();
    assert_eq!(idled(&dp, START + 50 * MS), [3]);
    dp.clear();
    assert_eq!(dp.next_idle_us(), None);
    // An entry that reuses the record of a deleted one does not inherit its timeout.
    let dp = with_entries(true, &[4]);
    set_timeout(&dp, 4, 10).unwrap();
    dp.delete(T, &[MatchValue::Exact(4)], 0).unwrap();
    let action = ActionCall { action: ActionIx(0), args: vec![1] };
    dp.insert(T, &EntrySpec { key: vec![MatchValue::Exact(5)], priority: 0, action }).unwrap();
    assert_eq!(dp.get(T, &[MatchValue::Exact(5)], 0).unwrap().idle.unwrap().timeout_ns, 0);
    assert_eq!(idled(&dp, START + 50 * MS), [0_u128; 0]);
}

#[test]
fn idle_entries_are_reported_in_limited_batches() {
    let keys: Vec<u128> = (0..100).collect();
    let dp = with_entries(true, &keys);
    keys.iter().for_each(|k| set_timeout(&dp, *k, 10).unwrap());
    let now = START + 10 * MS;
    let mut found = Vec::new();
    for n in [40, 40, 20, 0] {
        let some = dp.idled(now, 40);
        assert_eq!(some.len(), n);
        found.extend(some.into_iter().map(|i| i.key));
    }
    found.sort_by_key(|k| format!("{k:?}"));
    found.dedup();
    assert_eq!(found.len(), 100);
}

#[test]
fn a_timeout_below_a_microsecond_is_rounded_up() {
    let dp = with_entries(true, &[1]);
    dp.write(|txn| txn.set_idle_timeout(T, &[MatchValue::Exact(1)], 0, 1)).unwrap();
    assert_eq!(idled(&dp, START), [0_u128; 0]);
    assert_eq!(idled(&dp, START + 1), [1]);
}

#[test]
fn a_table_without_support_rejects_idle_timeouts() {
    let dp = with_entries(false, &[1]);
    let refused = set_timeout(&dp, 1, 10);
    assert!(matches!(refused, Err(TableError::NoIdleTimeout { .. })), "{refused:?}");
    assert_eq!(dp.get(T, &[MatchValue::Exact(1)], 0).unwrap().idle, None);
    let missing = with_entries(true, &[]);
    assert!(matches!(set_timeout(&missing, 1, 10), Err(TableError::NotFound { .. })));
}
