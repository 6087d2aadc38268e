//! Callers that wait for a metalink learn when the switch has it, or why it never will. Metalinks that cannot be
//! programmed are rolled back.

use std::sync::Arc;
use std::time::Duration;

use super::super::Planner;
use super::metalinks::{METANET, access_log, claim, endpoint, planner, ready};
use super::rig::Rig;
use super::{Log, OWN};
use crate::attachment::NotProgrammed;
use crate::lending::Loans;
use crate::model::{Command, LinkKey, MetalinkId, Refusal};
use crate::provisioning::{
    MAX_CONCURRENT_ROLLBACKS, MAX_WAITERS, Programming, ROLLBACK_RETRY_INTERVAL, Waiter, refused_loans,
};
use crate::registration::Now;

/// Well before any caller's timeout.
const SOON: Duration = Duration::from_secs(5);

struct Bench {
    log: Log,
    planner: Planner,
    rig: Rig,
    programming: Programming<&'static str>,
}

type Answers = Vec<(&'static str, Result<(), NotProgrammed>)>;

impl Bench {
    fn new() -> Self {
        let (log, planner, rig) = ready();
        Self { log, planner, rig, programming: Programming::default() }
    }

    fn wait(&mut self, metalink: MetalinkId, who: &'static str) {
        let (applied, until) = (self.log.model.applied(), self.rig.now + SOON);
        self.programming.wait(Waiter { metalink, applied, until, who }).unwrap();
    }

    fn plan(&mut self) {
        self.rig.reconciler.on_plan_change(&self.planner.update(&self.log.model));
    }

    fn run(&mut self) {
        self.plan();
        self.rig.run(self.planner.plan());
    }

    fn answers(&mut self) -> Answers {
        self.programming.answers(self.rig.now, &self.log.model, &self.planner, &self.rig.reconciler)
    }

    /// The proposals to roll back metalinks; they are not applied.
    fn given_back(&mut self) -> Vec<Command> {
        let now = Now { mono: self.rig.now, unix: self.rig.now };
        let given_back = self.programming.rollbacks(now, &self.log.model, &self.planner, &self.rig.reconciler);
        given_back.into_iter().map(|given_back| given_back.command).collect()
    }
}

#[test]
fn callers_are_answered_once_the_switch_has_the_metalink() {
    let mut bench = Bench::new();
    let new = bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1));
    bench.wait(new, "claimed");
    assert_eq!(bench.answers(), [], "the plan does not have it");
    bench.plan();
    assert_eq!(bench.answers(), [], "the switch does not");
    bench.run();
    assert_eq!(bench.answers(), [("claimed", Ok(()))]);
    assert_eq!(bench.answers(), [], "answered once");
    bench.log.must(Command::AdjustMetalink { at: 1, metalink: new, rate: 2_000_000 });
    bench.wait(new, "adjusted");
    bench.plan();
    assert_eq!(bench.answers(), [], "its meters are the old ones");
    bench.run();
    assert_eq!(bench.answers(), [("adjusted", Ok(()))]);
    bench.log.release(new);
    bench.wait(new, "late");
    bench.run();
    let why = "it was revoked, or its lease has ended".to_owned();
    assert_eq!(bench.answers(), [("late", Err(NotProgrammed(why)))]);
}

#[test]
fn a_controller_that_has_not_applied_the_claim_waits_for_it() {
    let mut bench = Bench::new();
    let metalink = MetalinkId { gateway: OWN, mli: crate::model::Mli(2) };
    let applied = bench.log.model.applied() + 1;
    let until = bench.rig.now + SOON;
    bench.programming.wait(Waiter { metalink, applied, until, who: "claimed elsewhere" }).unwrap();
    assert_eq!(bench.answers(), []);
    assert_eq!(bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1)), metalink);
    bench.run();
    assert_eq!(bench.answers(), [("claimed elsewhere", Ok(()))]);
}

#[test]
fn waiting_callers_time_out_and_are_limited() {
    let mut bench = Bench::new();
    let new = bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1));
    for _ in 0..MAX_WAITERS {
        bench.wait(new, "one of many");
    }
    let one_more = Waiter { metalink: new, applied: 0, until: SOON, who: "one more" };
    assert_eq!(bench.programming.wait(one_more), Err("one more"));
    assert_eq!(bench.programming.next_deadline(), Some(bench.rig.now + SOON));
    bench.rig.now += SOON;
    assert_eq!(bench.answers(), []);
    assert_eq!(bench.programming.next_deadline(), None);
}

#[test]
fn claims_outside_the_site_configuration_are_rolled_back() {
    let mut bench = Bench::new();
    let wanted = claim(endpoint(2, 3), "attic", METANET, 1_000_000, 7);
    let nowhere = bench.log.claimed(wanted.clone());
    bench.wait(nowhere, "claimed");
    bench.run();
    let why = "the gateway's configuration has no access link \"attic\"";
    let command = |at| Command::GiveMetalinkBack {
        at,
        metalink: nowhere,
        request: 7,
        rate: 1_000_000,
        held: None,
        why: why.into(),
    };
    let now = |bench: &Bench| bench.rig.now.as_millis() as u64;
    assert_eq!(bench.given_back(), [command(now(&bench))]);
    assert_eq!(bench.given_back(), [], "it is under way");
    assert_eq!(bench.answers(), [], "it is there still");
    // The proposal was lost.
    bench.rig.now += ROLLBACK_RETRY_INTERVAL;
    let again = bench.given_back();
    assert_eq!(again, [command(now(&bench))]);
    bench.log.must(again[0].clone());
    bench.run();
    assert_eq!(bench.answers(), [("claimed", Err(NotProgrammed(why.into())))]);
    assert_eq!(bench.given_back(), []);
    let key = LinkKey { gateway: OWN, name: "attic".into() };
    assert_eq!(bench.log.model.link_use(&key).long, 0, "nothing is promised any more");
    assert_eq!(bench.log.apply(wanted).refusal(), Some(&Refusal::NotProgrammed(why.into())));
    // The next claim moves it to a different endpoint.
    let elsewhere = bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 8));
    bench.wait(elsewhere, "next");
    bench.run();
    assert_eq!((bench.answers(), bench.given_back()), (vec![("next", Ok(()))], vec![]));
}

#[test]
fn only_claims_that_do_not_fit_the_switch_are_rolled_back() {
    let mut bench = Bench::new();
    let full = bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1));
    let fits = bench.log.claimed(claim(endpoint(3, 3), "floor-1", METANET, 1_000_000, 1));
    bench.plan();
    bench.rig.switch.refuses.extend(bench.planner.keys_of_metalink(full.mli).last().copied());
    bench.wait(full, "full");
    bench.wait(fits, "fits");
    bench.run();
    assert_eq!(bench.answers(), [("fits", Ok(()))]);
    let given_back = bench.given_back();
    let why = "the switch refuses an entry of metalink_tx: table is full (code 8)";
    let [Command::GiveMetalinkBack { metalink, why: told, .. }] = &given_back[..] else { panic!("{given_back:?}") };
    assert_eq!((*metalink, told.as_str()), (full, why));
    bench.log.must(given_back[0].clone());
    bench.run();
    assert_eq!(bench.answers(), [("full", Err(NotProgrammed(why.into())))]);
    assert!(bench.rig.switch.holds(bench.planner.plan()), "what was written of it is gone");
    assert_eq!(bench.given_back(), []);
}

#[test]
fn a_refused_rate_change_keeps_the_previous_rate() {
    let mut bench = Bench::new();
    let metalink = bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1));
    bench.run();
    bench.log.must(Command::AdjustMetalink { at: 1, metalink, rate: 900_000_000 });
    bench.wait(metalink, "adjusted");
    bench.plan();
    // Only one direction accepts the new rate.
    bench.rig.switch.refuses.extend(bench.planner.keys_of_metalink(metalink.mli).last().copied());
    bench.run();
    assert_eq!(bench.answers(), []);
    let given_back = bench.given_back();
    let why = "the switch refuses an entry of metalink_tx: table is full (code 8); the metalink keeps its rate of \
               1000000 bit/s";
    bench.log.must(given_back[0].clone());
    assert_eq!(bench.log.model.metalink(metalink).map(|m| m.rate), Some(1_000_000));
    bench.run();
    assert_eq!(bench.answers(), [("adjusted", Err(NotProgrammed(why.into())))]);
    assert_eq!(bench.given_back(), []);
    assert!(bench.rig.switch.holds(bench.planner.plan()), "both directions have the old rate");
    // The result of that adjustment does not affect the next one.
    bench.rig.switch.refuses.clear();
    bench.log.must(Command::AdjustMetalink { at: 2, metalink, rate: 2_000_000 });
    bench.wait(metalink, "adjusted again");
    bench.run();
    assert_eq!(bench.answers(), [("adjusted again", Ok(()))]);
}

#[test]
fn a_refused_loan_does_not_roll_back_the_metalink() {
    let mut bench = Bench::new();
    let metalink = bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1));
    bench.run();
    let lend = |bench: &mut Bench, loans: Loans| {
        let delta = bench.planner.update_loans(Arc::new(loans));
        bench.rig.reconciler.on_plan_change(&delta);
    };
    bench.rig.switch.refuses.extend(bench.planner.keys_of_metalink(metalink.mli).last().copied());
    lend(&mut bench, [(metalink.mli, 5_000_000)].into());
    bench.run();
    assert_eq!(bench.given_back(), []);
    assert_eq!(refused_loans(&bench.planner, &bench.rig.reconciler), [metalink.mli].into());
    lend(&mut bench, Loans::new());
    assert_eq!(bench.given_back(), [], "what was refused is not wished for any more");
    bench.run();
    assert_eq!(bench.given_back(), []);
    assert!(bench.rig.switch.holds(bench.planner.plan()));
}

#[test]
fn released_capacity_may_be_claimed_before_a_rollback() {
    let mut bench = Bench::new();
    let metalink = bench.log.claimed(claim(endpoint(2, 3), "floor-1", METANET, 1_000_000, 1));
    let key = LinkKey { gateway: OWN, name: "floor-1".into() };
    let back = |held| Command::GiveMetalinkBack { at: 3, metalink, request: 1, rate: 1_000, held, why: "no".into() };
    bench.log.must(Command::AdjustMetalink { at: 1, metalink, rate: 1_000 });
    let capacity = bench.log.model.access_link(&key).unwrap().capacity;
    let free = capacity - bench.log.model.link_use(&key).long;
    bench.log.claimed(claim(endpoint(3, 3), "floor-1", METANET, free - 5, 1));
    bench.log.must(back(Some(1_000_000)));
    assert_eq!(bench.log.model.metalink(metalink).map(|m| m.rate), Some(1_005), "to the last bit");
    bench.log.must(back(Some(1_000_000)));
    assert_eq!(bench.log.model.link_use(&key).long, capacity, "of an earlier rate: changes nothing");
}

#[test]
fn a_rollback_does_not_affect_a_later_claim() {
    let mut bench = Bench::new();
    let metalink = bench.log.claimed(claim(endpoint(2, 5), "floor-1", METANET, 1_000, 1));
    bench.run();
    let given_back = bench.given_back();
    assert_eq!(bench.log.claimed(claim(endpoint(2, 5), "floor-2", METANET, 1_000, 2)), metalink);
    bench.log.must(given_back[0].clone());
    assert!(bench.log.model.metalink(metalink).is_some());
    bench.run();
    assert_eq!(bench.given_back(), []);
}

#[test]
fn rollbacks_are_limited_at_a_time() {
    let mut log = access_log();
    for n in 0..200 {
        log.claimed(claim(endpoint(n, 3), "attic", METANET, 1_000, 1));
    }
    let planner = planner(&log);
    let rig = Rig::connected(planner.plan());
    let mut bench = Bench { log, planner, rig, programming: Programming::default() };
    let mut rounds = 0;
    while bench.log.model.metalinks_from(std::ops::Bound::Unbounded).next().is_some() {
        let given_back = bench.given_back();
        assert!((1..=MAX_CONCURRENT_ROLLBACKS).contains(&given_back.len()));
        given_back.into_iter().for_each(|command| bench.log.must(command));
        bench.plan();
        rounds += 1;
    }
    assert_eq!((rounds, bench.programming.rollback_count()), (4, 200));
}
