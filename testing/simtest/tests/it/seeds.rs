//! Hundreds of simulated clusters.
//!
//! `DMUX_SIM_SEEDS=FROM..TO` selects other seeds, `DMUX_SIM_SEED=N` a single one with its log: `DMUX_SIM_SEED=17 cargo
//! test -p dmux-simtest --test it seeds -- --nocapture`

use crate::common;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use dmux_simtest::{Failure, Report, run, run_federation};
use parking_lot::Mutex;

const SEEDS: u64 = 300;
/// Fewer, because each has six or nine controllers.
const FEDERATION_SEEDS: u64 = 40;
/// Number of runs that are repeated and compared. A third of them has endpoints.
const REPEATED: u64 = 15;
/// Maximum number of failures with a log.
const MAX_REPORTED: usize = 3;

fn one(seed: u64, aloud: bool) -> Result<Report, Failure> {
    common::simulated(seed, move || run(seed, aloud)).unwrap_or_else(|| panicked(seed))
}

fn one_federation(seed: u64, aloud: bool) -> Result<Report, Failure> {
    common::simulated(seed, move || run_federation(seed, aloud)).unwrap_or_else(|| panicked(seed))
}

fn panicked(seed: u64) -> Result<Report, Failure> {
    Err(Failure { seed, what: "it panicked".into(), story: Vec::new() })
}

/// Rare orders of faults: a dead router in its grace period, two moves without a quorum, a replaced controller that
/// accepts a router, and long runs of refused and of lost updates.
#[test]
#[ignore = "long"]
fn rare_seeds_pass() {
    for seed in [4612, 8360, 8744, 8889, 9123] {
        if let Err(failure) = one(seed, false) {
            panic!("{failure}");
        }
    }
}

#[test]
fn clusters_recover_from_all_faults() {
    all_pass(common::seeds(common::first(SEEDS)), one);
}

#[test]
fn peers_recover_from_all_faults() {
    all_pass(common::seeds(common::first(FEDERATION_SEEDS)), one_federation);
}

fn all_pass(seeds: Range<u64>, one: fn(u64, bool) -> Result<Report, Failure>) {
    let aloud = std::env::var("DMUX_SIM_SEED").is_ok();
    let began = Instant::now();
    let next = AtomicU64::new(seeds.start);
    let failures: Mutex<Vec<Failure>> = Mutex::default();
    let reports: Mutex<Vec<Report>> = Mutex::default();
    let workers = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    match one(seed, aloud) {
                        Ok(report) => reports.lock().push(report),
                        Err(failure) => failures.lock().push(failure),
                    }
                }
            });
        }
    });
    let (mut failures, reports) = (failures.into_inner(), reports.into_inner());
    let simulated: f64 = reports.iter().map(|r| r.simulated.as_secs_f64()).sum();
    let slowest = reports.iter().map(|r| r.settled_after).max().unwrap_or_default();
    println!(
        "{} seeds, {simulated:.0} s simulated in {:.1} s; the slowest to settle took {slowest:?}",
        seeds.end - seeds.start,
        began.elapsed().as_secs_f64()
    );
    failures.sort_by_key(|f| f.seed);
    for failure in failures.iter().take(MAX_REPORTED) {
        println!("{failure}\n");
    }
    let lines: Vec<_> = failures.iter().map(|f| format!("seed {}: {}", f.seed, f.what)).collect();
    assert!(
        failures.is_empty(),
        "{} of {} seeds failed; DMUX_SIM_SEED=N replays one:\n{}",
        failures.len(),
        seeds.end - seeds.start,
        lines.join("\n")
    );
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in common::first(REPEATED) {
        let first = one(seed, false).map_err(|f| f.what);
        assert_eq!(first, one(seed, false).map_err(|f| f.what), "seed {seed}");
    }
}

#[test]
#[ignore = "long"]
fn the_same_seed_is_the_same_run_of_peers() {
    assert_eq!(one_federation(0, false).map_err(|f| f.what), one_federation(0, false).map_err(|f| f.what));
}
