//! The subcommand `fuzz`: it runs one fuzzer of dmux's software switch for a given time. A fuzzer works in numbered
//! *rounds*, and stops at its first *finding*: a panic, a slow round, or results that contradict each other. The
//! command then saves that round's input, and prints the options that repeat the round.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dmux_conformance::fuzz::{Finding, Until, json, packets, rounds};
use dmux_conformance::program::Program;
use dmux_conformance::seeded_rng::SeededRng;

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Target {
    /// JSON loader: mutated programs.
    Json,
    /// Frames and entries: results with and without the optimizer.
    Packets,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Fuzz target.
    #[arg(value_enum)]
    what: Target,
    /// Directories of programs.
    #[arg(default_values_os_t = [PathBuf::from("bmv2-configs"), PathBuf::from("softswitch/tests/programs")])]
    programs: Vec<PathBuf>,
    /// Duration.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// The seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The first round; with --once, the number of the finding to reproduce.
    #[arg(long, default_value_t = 0)]
    round: u64,
    /// Run one round only.
    #[arg(long)]
    once: bool,
    /// File for the input of a finding.
    #[arg(long, value_name = "FILE", default_value = "fuzz-finding")]
    keep: PathBuf,
}

/// Runs a fuzzer; true if it found nothing. It is an error if there is no program to fuzz.
pub fn run(options: &Options) -> Result<bool> {
    let mut programs = Vec::new();
    for path in &options.programs {
        programs.extend(Program::load_all(path)?);
    }
    ensure!(!programs.is_empty(), "there is no program to fuzz: give a directory with `.json` files from p4c");

    let until = if options.once { Until::Rounds(1) } else { Until::Elapsed(Duration::from_secs(options.seconds)) };
    let rng = SeededRng::new(options.seed);
    // Panics are reported below. Their location is only printed when a finding is reproduced.
    if !options.once {
        std::panic::set_hook(Box::new(|_| {}));
    }

    let result = match options.what {
        Target::Json => {
            let trees = programs.iter().map(Program::tree).collect::<Result<Vec<_>>>()?;
            rounds(&rng, options.round, until, |rng| json::round(&trees, rng))
        }
        Target::Packets => {
            let subjects = subjects(&programs)?;
            rounds(&rng, options.round, until, |rng| packets::round(&subjects, rng))
        }
    };

    match result {
        Ok(rounds) => println!("{:?}: {rounds} rounds of seed {}: nothing found", options.what, options.seed),
        Err(Finding { round, what, input }) => {
            println!("{:?}: seed {}, round {round}: {what}", options.what, options.seed);
            std::fs::write(&options.keep, &input)
                .with_context(|| format!("{} cannot be written", options.keep.display()))?;
            println!(
                "its input is in {}; to reproduce it: --seed {} --round {round} --once",
                options.keep.display(),
                options.seed
            );
            return Ok(false);
        }
    }
    Ok(true)
}

/// The programs that the packet fuzzer can use. Those with unsupported features do not load, and are left out.
fn subjects(programs: &[Program]) -> Result<Vec<packets::Subject>> {
    let mut subjects = Vec::new();
    for program in programs {
        if dmux_softswitch::pipeline::Program::compile_plainly(&program.json).is_ok() {
            subjects.extend(packets::Subject::new(&program.name, &program.json, program.tree()?));
        }
    }

    ensure!(!subjects.is_empty(), "the packet fuzzer can use none of these programs: give one that the switch loads");
    Ok(subjects)
}
