//! Fuzz test of P4Runtime writes against a reference model (oracle), with seeded random updates, valid and invalid. An
//! accepted update can be read back. A rejected one changes nothing, and has the code of one of its errors.
//!
//! The oracle (`model`) is based on the specification and the P4Info only, not on the switch. `DMUX_FUZZ_SECONDS` sets
//! the duration, with a new seed for each sequence. A failure prints the seed, and `DMUX_FUZZ_SEED` repeats it alone.

mod generate;
mod model;
mod random;

use std::sync::Arc;
use std::time::{Duration, Instant};

use dmux_p4rt::P4Info;
use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::write_request::Atomicity;
use dmux_softswitch::pipeline::{Clock, Marking, Target};
use dmux_softswitch::server::config::ForwardingPipeline;
use dmux_softswitch::server::role::Access;
use generate::Generator;
use model::Model;
use random::Random;
use tonic::Code;

/// Number of sequences for each program without `DMUX_FUZZ_SECONDS`.
const SEQUENCES: u64 = 8;

/// Number of batches in a sequence, which starts with an empty switch.
const BATCHES: usize = 80;

/// Number of batches between comparisons of counters, meters and registers: the gateway has some hundred thousand
/// cells, and reading them takes longer than all other work.
const BATCHES_BETWEEN_ARRAYS: usize = 20;

struct Stopped;

impl Clock for Stopped {
    fn now_us(&self) -> u64 {
        0
    }
}

fn config(json: &[u8], p4info: &str) -> v1::ForwardingPipelineConfig {
    v1::ForwardingPipelineConfig {
        p4info: Some(P4Info::from_text(p4info).unwrap().raw().clone()),
        p4_device_config: json.to_vec(),
        cookie: None,
    }
}

fn load(config: &v1::ForwardingPipelineConfig) -> ForwardingPipeline {
    // No packet runs, and a program for traces loads fastest: it is neither optimised nor compiled to machine code.
    let target = Target { marking: Marking::Steps, ..Target::default() };
    ForwardingPipeline::new(config.clone(), Arc::new(Stopped), target).unwrap()
}

/// Runs one sequence of batches. Panics at the first difference.
fn run(config: &v1::ForwardingPipelineConfig, seed: u64) {
    let p4info = config.p4info.clone().unwrap();
    let pipeline = load(config);
    let mut random = Random::new(seed);
    let mut model = Model::new(&p4info, &pipeline);
    for batch in 0..BATCHES {
        let count = 1 + random.below(8);
        let updates: Vec<_> = (0..count).map(|_| Generator::new(&p4info, &model, &mut random).update()).collect();
        let atomicity = *random.pick(&[
            Atomicity::ContinueOnError,
            Atomicity::ContinueOnError,
            Atomicity::RollbackOnError,
            Atomicity::DataplaneAtomic,
        ]);
        let place = format!("seed {seed}, batch {batch}, {atomicity:?}");
        match pipeline.write(&Access::default(), &updates, atomicity) {
            Ok(results) => judge(&mut model, &updates, &results, atomicity, &place),
            Err(refused) => {
                assert_eq!(atomicity, Atomicity::DataplaneAtomic, "{place}: {refused}");
                assert_eq!(refused.code, Code::Unimplemented, "{place}: {refused}");
            }
        }
        model.compare(&pipeline, &place);
        if (batch + 1) % BATCHES_BETWEEN_ARRAYS == 0 {
            model.compare_arrays(&pipeline, &place);
        }
    }
    // A pipeline that takes over the state has the same entries.
    let next = load(config);
    next.take_over(&pipeline).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    let place = format!("seed {seed}, taken over");
    model.compare(&next, &place);
    model.compare_arrays(&next, &place);
}

/// Compares the results with the model's, and applies the successful updates to the model.
fn judge(
    model: &mut Model,
    updates: &[v1::Update],
    results: &[Result<(), dmux_softswitch::server::error::Refused>],
    atomicity: Atomicity,
    place: &str,
) {
    assert_eq!(results.len(), updates.len(), "{place}: one result for each update");
    let mut after = model.clone();
    for (index, (update, result)) in updates.iter().zip(results).enumerate() {
        let all_or_nothing = atomicity != Atomicity::ContinueOnError;
        if all_or_nothing && matches!(result, Err(refused) if refused.code == Code::Aborted) {
            let failed = results.iter().filter(|r| matches!(r, Err(e) if e.code != Code::Aborted)).count();
            assert_eq!(failed, 1, "{place}: one failed update aborts the others");
            // Updates before the failed one were valid. Later ones were not checked.
            let blamed = results.iter().position(|r| matches!(r, Err(e) if e.code != Code::Aborted)).unwrap();
            if index < blamed && atomicity == Atomicity::RollbackOnError {
                let wrong = after.apply(update);
                assert!(wrong.is_empty(), "{place}: update {index} should be refused: {wrong:?} {update:#?}");
            } else if index < blamed {
                after.apply(update);
            }
            continue;
        }
        let wrong = after.apply(update);
        match result {
            Ok(()) => assert!(wrong.is_empty(), "{place}: update {index} was accepted: {wrong:?} {update:#?}"),
            Err(refused) => {
                // The switch validates an atomic batch before it applies any update, so its state may differ from the
                // model's.
                let code = refused.code;
                let known = wrong.contains(&code);
                assert!(
                    known,
                    "{place}: update {index} was refused with {code:?} ({refused}), not {wrong:?}: {update:#?}"
                );
            }
        }
    }
    if atomicity == Atomicity::ContinueOnError || results.iter().all(Result::is_ok) {
        *model = after;
    }
}

fn holdings() -> v1::ForwardingPipelineConfig {
    let json = include_bytes!("../../p4runtime_programs/holdings.json");
    config(json, include_str!("../../p4runtime_programs/holdings.p4info.txtpb"))
}

fn fuzz(config: &v1::ForwardingPipelineConfig) {
    let number = |name: &str| std::env::var(name).ok().map(|v| v.parse::<u64>().unwrap());
    if let Some(seed) = number("DMUX_FUZZ_SEED") {
        return run(config, seed);
    }
    match number("DMUX_FUZZ_SECONDS") {
        None => (0..dmux_tiers::size(SEQUENCES.div_ceil(10), SEQUENCES)).for_each(|seed| run(config, seed)),
        Some(seconds) => {
            let until = Instant::now() + Duration::from_secs(seconds);
            let first = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
            let mut seeds = 0;
            while Instant::now() < until {
                run(config, first.wrapping_add(seeds));
                seeds += 1;
            }
            eprintln!("{seeds} sequences from seed {first}");
        }
    }
}

#[test]
fn writes_of_the_portal_program() {
    let json = include_bytes!("../../p4runtime_programs/portal.json");
    fuzz(&config(json, include_str!("../../p4runtime_programs/portal.p4info.txtpb")));
}

#[test]
fn writes_of_the_fanout_program() {
    let json = include_bytes!("../../p4runtime_programs/fanout.json");
    fuzz(&config(json, include_str!("../../p4runtime_programs/fanout.p4info.txtpb")));
}

#[test]
fn writes_of_the_holdings_program() {
    fuzz(&holdings());
}

/// Regression test: an action set that takes more than half of its profile, and a failed batch that had changed its
/// entry's metadata. The rollback must not write the set again, because a second copy does not fit.
#[test]
fn metadata_is_rolled_back_when_the_action_set_fills_its_profile() {
    run(&holdings(), 1_795_579_366_780_879_074);
}

fn gateway() -> v1::ForwardingPipelineConfig {
    let json = include_bytes!("../../../../bmv2-configs/gateway.json");
    config(json, include_str!("../../../../bmv2-configs/gateway.p4info.txtpb"))
}

/// The registers are shortened, because each comparison would read 885,000 cells, of which a sequence addresses a few.
#[test]
fn writes_of_the_gateway_program() {
    const REGISTER_CELLS: i32 = 1024;

    let mut config = gateway();
    for register in &mut config.p4info.as_mut().unwrap().registers {
        register.size = REGISTER_CELLS;
    }
    let mut json: serde_json::Value = serde_json::from_slice(&config.p4_device_config).unwrap();
    for register in json["register_arrays"].as_array_mut().unwrap() {
        register["size"] = REGISTER_CELLS.into();
    }
    config.p4_device_config = json.to_string().into_bytes();
    fuzz(&config);
}

#[test]
#[ignore = "long"]
fn writes_of_the_gateway_program_with_registers_of_full_size() {
    run(&gateway(), 0);
}
