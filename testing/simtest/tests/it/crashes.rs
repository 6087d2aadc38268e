//! A controller crashes at each step of a request by an endpoint or an operator, for all steps and controllers.
//! The everyday tier has one step and one controller for each request.

use crate::common;
use dmux_simtest::{Crash, CrashPoint, Request, an_endpoint_dies, nothing_leaks};

/// The leader, and the disk's content after the crash, depend on the seed.
const SEEDS: u64 = 3;

fn at_every_point(request: Request) {
    let points = CrashPoint::ALL.into_iter().filter(|&point| request.passes(point));
    for point in points.take(dmux_tiers::size(1, usize::MAX)) {
        for victim in 0..common::first(3).count() {
            let crash = Crash { request, point, victim };
            for seed in common::first(SEEDS) {
                let told = common::simulated(seed, move || nothing_leaks(seed, crash));
                if let Some(Err(failure)) = told.as_ref().filter(|told| told.is_err()) {
                    panic!("{failure}");
                }
                assert!(told.is_some(), "seed {seed}, {crash} panicked");
            }
        }
    }
}

#[test]
#[ignore = "long"]
fn capacity_of_a_crashed_endpoint_is_released_with_its_lease() {
    for seed in common::first(10) {
        let told = common::simulated(seed, move || an_endpoint_dies(seed));
        if let Some(Err(failure)) = told.as_ref().filter(|told| told.is_err()) {
            panic!("{failure}");
        }
        assert!(told.is_some(), "seed {seed} panicked");
    }
}

#[test]
fn a_claim_that_a_crash_interrupts_is_granted_once() {
    at_every_point(Request::Connect);
}

#[test]
fn a_claim_decided_by_the_metanet_owner_is_granted_once() {
    at_every_point(Request::ConnectByOperator);
}

#[test]
fn a_rate_change_survives_any_crash() {
    at_every_point(Request::Adjust);
}

#[test]
fn a_revocation_survives_any_crash() {
    at_every_point(Request::Revoke);
}

#[test]
#[ignore = "long"]
fn a_renewal_that_a_crash_interrupts_is_made_in_time() {
    at_every_point(Request::Renew);
}

#[test]
fn a_release_that_a_crash_interrupts_leaves_nothing() {
    at_every_point(Request::Release);
}
