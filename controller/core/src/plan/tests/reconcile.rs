//! The reconciler against a switch that misbehaves.

use std::time::Duration;

use dmux_tables::PortId;
use proptest::prelude::*;

use super::super::{Action, Event, Planner, ReadBack, State, UnknownEntry, Update, diff, entries};
use super::access::station;
use super::rig::{Rig, Switch, assert_ordered, log, ms, options, whole};
use super::{Log, OWN, access_site, demux_key, key, registration, site};
use crate::model::{Command, Destination, RouterIndex};
use crate::selection::{LocalState, Selection};

#[test]
fn a_refused_load_stays_in_the_status_during_the_next_attempt() {
    let plan = whole(&log());
    let mut reconciler = Rig::new().reconciler;
    reconciler.handle(Duration::ZERO, &plan, Event::Connected);
    assert_eq!(reconciler.next_action(Duration::ZERO, &plan), Action::CheckPipeline);
    reconciler.handle(Duration::ZERO, &plan, Event::Pipeline(Ok(false)));
    assert_eq!(reconciler.next_action(Duration::ZERO, &plan), Action::SetPipeline);
    reconciler.handle(Duration::ZERO, &plan, Event::PipelineSet(Err("no such device".into())));

    let later = options().retry_max;
    assert_eq!(reconciler.next_action(later, &plan), Action::CheckPipeline);
    reconciler.handle(later, &plan, Event::Pipeline(Ok(false)));
    assert_eq!(reconciler.next_action(later, &plan), Action::SetPipeline);
    assert!(reconciler.status().detail.contains("no such device"));
}

#[test]
fn an_empty_switch_is_programmed_and_verified() {
    let plan = whole(&log());
    let mut rig = Rig::new();
    assert_eq!(rig.run(&plan), None, "nothing is asked of a switch that is not there");
    rig.reconciler.handle(rig.now, &plan, Event::Connected);
    rig.run(&plan);
    assert!(rig.switch.holds(&plan));
    let status = rig.reconciler.status();
    assert_eq!((status.state, status.detail.as_str()), (State::Synced, ""));
    assert_eq!((status.entries, status.pending, status.refused, status.resyncs), (plan.table_entries().len(), 0, 0, 1));
    assert!(status.last_resync.is_some_and(|took| took == rig.now));
    assert_eq!(rig.switch.actions[..3], [Action::CheckPipeline, Action::SetPipeline, Action::ReadBack]);
    assert_eq!(rig.switch.actions.last(), Some(&Action::ReadBack), "synced only after a look");
}

#[test]
fn a_switch_in_sync_is_not_written_to() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    rig.reconciler.handle(rig.now, &plan, Event::Disconnected { why: "reset by peer".into() });
    assert_eq!(rig.reconciler.status().detail, "reset by peer");
    rig.switch.actions.clear();
    rig.reconciler.handle(rig.now, &plan, Event::Connected);
    rig.run(&plan);
    assert_eq!(rig.switch.actions, [Action::CheckPipeline, Action::ReadBack, Action::ReadBack]);
    assert_eq!(rig.reconciler.status().resyncs, 2);
}

#[test]
fn referenced_entries_are_inserted_first_and_deleted_last() {
    let log = log();
    let plan = whole(&log);
    let demux = demux_key(Destination::any(super::P41));
    assert!(demux.stage() > entries::router_key(RouterIndex(1)).stage());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    assert_ordered(&plan, rig.switch.writes(), options().batch);

    let other = whole(&Log::new([1]));
    let read = ReadBack { entries: plan.table_entries().clone(), ..ReadBack::default() };
    let batches = diff(read, &other, 10);
    assert_ordered(&other, batches.iter(), 10);
    let mut switch = Switch { entries: plan.table_entries().clone(), ..Switch::default() };
    for update in batches.iter().flatten() {
        assert_eq!(switch.write(update), Ok(()));
    }
    assert!(switch.holds(&other));
    assert_eq!(diff(switch.read(), &other, 10), Vec::<Vec<Update>>::new());
}

#[test]
fn foreign_entries_are_deleted() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    let entry = dmux_p4rt::p4::v1::TableEntry { table_id: 77, ..Default::default() };
    rig.switch.foreign.push(UnknownEntry { entry, why: "no table has id 77".into() });
    rig.run_for(&plan, options().audit_every * 3);
    assert!(rig.switch.holds(&plan));
    assert_eq!(rig.state(), State::Synced);
}

#[test]
fn only_the_changed_entry_is_written() {
    let mut log = log();
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    let mut rig = Rig::connected(planner.plan());
    rig.run(planner.plan());
    rig.switch.actions.clear();
    log.must(Command::Deregister { at: 0, key: key(2), sequence: 2 });
    let delta = planner.update(&log.model);
    rig.reconciler.on_plan_change(&delta);
    rig.run(planner.plan());
    assert!(rig.switch.holds(planner.plan()));
    assert_eq!(rig.state(), State::Synced);
    assert_eq!(rig.switch.writes().map(Vec::len).sum::<usize>(), delta.changed_keys().len());
    assert_eq!(rig.switch.reads(), 0);
}

#[test]
fn a_refused_update_is_reported_and_retried_with_back_off() {
    let plan = whole(&log());
    let refused = entries::router_key(RouterIndex(2));
    let mut rig = Rig::connected(&plan);
    rig.switch.pipeline = true;
    rig.switch.refuses.insert(refused);
    rig.run(&plan);
    let status = rig.reconciler.status();
    assert_eq!((status.state, status.refused, status.resyncs), (State::Refused, 1, 0));
    assert!(status.detail.contains("table is full") && status.detail.contains("attempt 1"), "{}", status.detail);

    let attempts = |rig: &Rig| {
        rig.switch.writes().flatten().filter(|u| matches!(u, Update::Insert(e, _) if e.key() == refused)).count()
    };
    rig.run_for(&plan, Duration::from_secs(30));
    // Six pauses of 0.1 to 3.2 s, then four of 5 s.
    assert_eq!(attempts(&rig), 11);

    rig.switch.refuses.clear();
    rig.run_for(&plan, Duration::from_secs(30));
    assert!(rig.switch.holds(&plan));
    assert_eq!((rig.state(), rig.reconciler.status().resyncs), (State::Synced, 1));
}

#[test]
fn a_changed_plan_for_a_refused_key_is_tried_at_once() {
    let mut log = log();
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    let mut rig = Rig::connected(planner.plan());
    rig.switch.pipeline = true;
    rig.switch.refuses.insert(entries::return_source_key(&key(2)));
    rig.run(planner.plan());
    assert_eq!(rig.state(), State::Refused);
    log.must(Command::Deregister { at: 0, key: key(2), sequence: 2 });
    let delta = planner.update(&log.model);
    rig.reconciler.on_plan_change(&delta);
    rig.run(planner.plan());
    assert!(rig.switch.holds(planner.plan()), "nothing is wished for any more");
    assert_eq!(rig.reconciler.status().refused, 0);
}

#[test]
fn lost_entries_are_detected_and_retried_with_back_off() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.switch.pipeline = true;
    rig.switch.forgets.insert(entries::router_key(RouterIndex(1)));
    rig.run(&plan);
    let status = rig.reconciler.status();
    assert_eq!((status.state, status.refused, status.resyncs), (State::Refused, 1, 0));
    assert!(status.detail.contains("lost it"), "{}", status.detail);
    rig.run_for(&plan, Duration::from_secs(30));
    assert!(rig.switch.reads() < 15, "{} reads in half a minute", rig.switch.reads());
    rig.switch.forgets.clear();
    rig.run_for(&plan, Duration::from_secs(60));
    assert!(rig.switch.holds(&plan));
    assert_eq!(rig.state(), State::Synced);
}

#[test]
fn an_audit_corrects_changes_by_other_clients() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    let gone = entries::router_key(RouterIndex(1));
    rig.switch.entries.remove(&gone);
    rig.switch.rates.clear();
    rig.run_for(&plan, options().audit_every * 2);
    assert!(rig.switch.holds(&plan));
    assert_eq!((rig.state(), rig.reconciler.status().resyncs), (State::Synced, 1));
}

#[test]
fn a_requested_audit_is_pending_until_it_has_written_what_differs() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    rig.switch.entries.remove(&entries::router_key(RouterIndex(1)));
    assert!(!rig.reconciler.has_corrections_pending());

    rig.reconciler.audit_now();
    assert!(rig.reconciler.has_corrections_pending());
    while rig.reconciler.has_corrections_pending() {
        let action = rig.reconciler.next_action(rig.now, &plan);
        assert!(rig.reconciler.has_corrections_pending(), "during {action:?}");
        let event = rig.switch.perform(&action);
        rig.reconciler.handle(rig.now, &plan, event);
    }
    assert!(rig.switch.holds(&plan));

    rig.run(&plan);
    assert_eq!(rig.state(), State::Synced);
}

#[test]
fn a_request_during_an_audit_gets_an_audit_of_its_own() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    rig.slow_reads = true;
    rig.reconciler.audit_now();
    rig.run(&plan);

    // The answer that is on its way still has this entry.
    rig.switch.entries.remove(&entries::router_key(RouterIndex(1)));
    rig.reconciler.audit_now();
    rig.slow_reads = false;
    rig.run(&plan);
    assert!(rig.switch.holds(&plan));
}

#[test]
fn a_requested_audit_writes_what_a_periodic_one_has_just_put_off() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    rig.switch.entries.remove(&entries::router_key(RouterIndex(1)));
    rig.slow_reads = true;
    rig.now += options().audit_every;
    rig.run(&plan);
    assert!(rig.reconciler.is_reading());

    rig.reconciler.audit_now();
    rig.slow_reads = false;
    rig.run(&plan);
    assert!(rig.switch.holds(&plan));
}

#[test]
fn a_requested_audit_is_not_pending_after_a_failed_step() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.switch.loses = u32::MAX;
    rig.run(&plan);
    let attempts = rig.switch.actions.len();

    rig.reconciler.audit_now();
    rig.run(&plan);
    assert_eq!(rig.switch.actions.len(), attempts + 1, "the step is tried again at once");
    assert!(!rig.reconciler.has_corrections_pending());
}

#[test]
fn a_requested_audit_does_not_loop_on_a_switch_that_keeps_losing_an_entry() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    let lost = entries::router_key(RouterIndex(1));
    rig.switch.entries.remove(&lost);
    rig.switch.forgets.insert(lost);

    rig.reconciler.audit_now();
    rig.run(&plan);
    assert_eq!(rig.state(), State::Refused);
    assert!(!rig.reconciler.has_corrections_pending());
}

#[test]
fn an_unexpected_error_causes_a_read_back() {
    let mut log = log();
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    let mut rig = Rig::connected(planner.plan());
    rig.run(planner.plan());
    // The switch lost the entry that is about to be deleted, and a second one.
    rig.switch.entries.remove(&entries::return_source_key(&key(2)));
    rig.switch.entries.remove(&entries::return_source_key(&key(0)));
    log.must(Command::Deregister { at: 0, key: key(2), sequence: 2 });
    let delta = planner.update(&log.model);
    rig.reconciler.on_plan_change(&delta);
    rig.run_for(planner.plan(), Duration::from_secs(1));
    assert!(rig.switch.holds(planner.plan()));
    assert_eq!(rig.state(), State::Synced);
}

#[test]
fn the_switch_is_read_after_a_lost_answer() {
    let plan = whole(&log());
    // Lose the answer of each action in turn: check, set, read, each write, verify.
    for lost in 0..12 {
        let mut rig = Rig::connected(&plan);
        for _ in 0..lost {
            let action = rig.reconciler.next_action(rig.now, &plan);
            if matches!(action, Action::Wait { .. }) {
                break;
            }
            let event = rig.switch.perform(&action);
            rig.reconciler.handle(rig.now, &plan, event);
        }
        rig.switch.loses = 2;
        rig.run_for(&plan, Duration::from_secs(130));
        assert!(rig.switch.holds(&plan), "action {lost}");
        assert_eq!(rig.state(), State::Synced, "action {lost}");
    }
}

#[test]
fn answers_from_before_a_reconnect_are_ignored() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    let check = rig.reconciler.next_action(rig.now, &plan);
    assert_eq!(check, Action::CheckPipeline);
    rig.reconciler.handle(rig.now, &plan, Event::Disconnected { why: "gone".into() });
    rig.reconciler.handle(rig.now, &plan, Event::Connected);
    assert_eq!(rig.reconciler.next_action(rig.now, &plan), Action::CheckPipeline);
    rig.reconciler.handle(rig.now, &plan, Event::Written(Ok(vec![])));
    assert_eq!(
        rig.reconciler.next_action(rig.now, &plan),
        Action::Wait { until: None },
        "the check is still under way"
    );
    rig.reconciler.handle(rig.now, &plan, Event::Pipeline(Ok(true)));
    assert_eq!(rig.reconciler.next_action(rig.now, &plan), Action::ReadBack);
}

#[derive(Debug, Clone)]
enum Fault {
    Register(u16, u32),
    Deregister(u16),
    Refuse(usize),
    Forget(usize),
    Lose(u32),
    Remove(usize),
    RemoveFixture(usize),
    Station(u8, Option<u16>),
    Restart,
    Pass(u64),
    /// Whether read-backs are answered only after the plan has changed.
    SlowReads(bool),
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        3 => (0..6_u16, 7..10_u32).prop_map(|(n, provider)| Fault::Register(n, provider)),
        2 => (0..6_u16).prop_map(Fault::Deregister),
        1 => (0..400_usize).prop_map(Fault::Refuse),
        1 => (0..400_usize).prop_map(Fault::Forget),
        1 => (1..4_u32).prop_map(Fault::Lose),
        1 => (0..400_usize).prop_map(Fault::Remove),
        1 => (0..3_usize).prop_map(Fault::RemoveFixture),
        2 => (0..4_u8, prop::option::of(3..5_u16)).prop_map(|(n, port)| Fault::Station(n, port)),
        1 => Just(Fault::Restart),
        3 => (1..100_000_u64).prop_map(Fault::Pass),
        2 => any::<bool>().prop_map(Fault::SlowReads),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: dmux_tiers::size(16, 64), ..ProptestConfig::default() })]

    #[test]
    fn the_switch_converges_to_the_plan_after_any_history(faults in prop::collection::vec(fault(), 1..30)) {
        let mut log = log();
        let mut planner = Planner::new(access_site(), &log.model, LocalState::new(OWN), &Selection::default());
        let mut rig = Rig::connected(planner.plan());
        for (fault, sequence) in faults.iter().zip(10..) {
            let nth = |at: &usize| planner.plan().table_entries().keys().nth(*at).copied();
            match fault {
                Fault::Register(n, provider) => {
                    log.apply(Command::Register { at: 0, registration: registration(*n, *provider, 1, sequence) });
                }
                Fault::Deregister(n) => {
                    log.apply(Command::Deregister { at: 0, key: key(*n), sequence });
                }
                Fault::Refuse(at) => rig.switch.refuses.extend(nth(at)),
                Fault::Forget(at) => rig.switch.forgets.extend(nth(at)),
                Fault::Lose(count) => rig.switch.loses = *count,
                Fault::Remove(at) => {
                    if let Some(key) = nth(at) {
                        rig.switch.entries.remove(&key);
                    }
                }
                Fault::RemoveFixture(at) => {
                    if let Some(&key) = planner.plan().fixtures().keys().nth(*at) {
                        rig.switch.fixtures.remove(&key);
                    }
                }
                Fault::Station(n, at) => {
                    let delta = planner.update_learned_macs([(station(*n), at.and_then(PortId::new))]);
                    rig.reconciler.on_plan_change(&delta);
                }
                Fault::Restart => {
                    rig.switch = Switch::default();
                    rig.answer = None;
                    rig.reconciler.handle(rig.now, planner.plan(), Event::Disconnected { why: "restarted".into() });
                    rig.reconciler.handle(rig.now, planner.plan(), Event::Connected);
                }
                Fault::Pass(time) => rig.run_for(planner.plan(), ms(*time)),
                Fault::SlowReads(slow) => rig.slow_reads = *slow,
            }
            let delta = planner.update(&log.model);
            rig.reconciler.on_plan_change(&delta);
        }
        rig.switch.refuses.clear();
        rig.switch.forgets.clear();
        rig.switch.loses = 0;
        rig.slow_reads = false;
        rig.run_for(planner.plan(), Duration::from_secs(300));
        prop_assert!(rig.switch.holds(planner.plan()), "{:?}", rig.reconciler.status());
        let status = rig.reconciler.status();
        prop_assert_eq!((status.state, status.refused, status.pending), (State::Synced, 0, 0));
        prop_assert!(status.resyncs > 0);
    }
}
