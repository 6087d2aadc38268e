//! The subcommand `diff`. For each P4 program and seed it generates a *case*, which is table entries and frames. It
//! runs the case on dmux's own software switch (the *embedded switch*) and on a *peer*: the reference switch BMv2, or
//! another version of the program. It prints whether the results are the same, and how much of each program the cases
//! have reached.
//!
//! A case in which BMv2 *stops*, by a crash or a hang, is counted apart and is no failure.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use dmux_conformance::diff::{Case, Peer, Report, compare_with};
use dmux_conformance::generate::Coverage;
use dmux_conformance::program::{Program, on_path};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Programs: file names without `.json`, or directories with programs.
    #[arg(default_values_os_t = [PathBuf::from("bmv2-configs"), PathBuf::from("softswitch/tests/programs")])]
    programs: Vec<PathBuf>,
    /// simple_switch_grpc [default: on PATH].
    #[arg(long, value_name = "PATH")]
    bmv2: Option<PathBuf>,
    /// Compare with this version of the program, a file name without `.json`, instead of BMv2: both run on the embedded
    /// switch.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "bmv2", requires = "programs")]
    against: Option<PathBuf>,
    /// The first seed. A seed determines the entries and frames.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds for each program.
    #[arg(long, default_value_t = 3)]
    rounds: u64,
    /// Frames per seed.
    #[arg(long, default_value_t = 200)]
    frames: usize,
    /// Only programs whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// List the tables that were never hit and the actions that never ran.
    #[arg(long)]
    missing: bool,
}

/// Runs the harness; true if nothing differs. It is an error if there is no case to run.
pub async fn run(options: &Options) -> Result<bool> {
    let other = options.against.as_deref().map(Program::load).transpose()?;
    let bmv2 = options.bmv2.clone().or_else(|| on_path("simple_switch_grpc"));
    let peer = match &other {
        Some(other) => Peer::Version(other),
        None => Peer::Bmv2(bmv2.as_deref().context("simple_switch_grpc is not on PATH: give its path with --bmv2")?),
    };
    let programs = load_programs(options)?;
    let cases = programs.len() as u64 * options.rounds;
    ensure!(cases > 0, "there is no case to run: check the paths, --only and --rounds");

    let mut totals = Totals::default();
    for program in &programs {
        let mut coverage = Coverage::default();
        for seed in options.seed..options.seed + options.rounds {
            let name = format!("{:20} seed {seed}", program.name);
            match run_case(peer, program, seed, options.frames, &mut coverage).await {
                Ok((case, report)) => {
                    print_report(&name, &case, &report);
                    totals.add(&report);
                }
                Err(error) => {
                    println!("{name}: FAILED: {error:#}");
                    totals.failed += 1;
                }
            }
        }

        println!("{:20} {coverage}", program.name);
        if options.missing {
            coverage.missing().iter().for_each(|what| println!("    {what}"));
        }
    }

    let Totals { failed, stopped, entries, frames_in, frames_out } = totals;
    println!(
        "\n{} programs, {entries} entries, {frames_in} frames in, {frames_out} out: {failed} cases of {cases} differ; BMv2 stopped in {stopped}",
        programs.len()
    );
    Ok(failed == 0)
}

/// The sums over all cases.
#[derive(Default)]
struct Totals {
    /// Cases that differ or could not be run, and cases in which BMv2 stopped.
    failed: usize,
    stopped: usize,
    entries: usize,
    frames_in: usize,
    frames_out: usize,
}

impl Totals {
    fn add(&mut self, report: &Report) {
        if !report.differences.is_empty() {
            self.failed += 1;
        }
        if !report.stopped.is_empty() {
            self.stopped += 1;
        }
        self.entries += report.written;
        self.frames_in += report.sent;
        self.frames_out += report.equal_frames;
    }
}

fn load_programs(options: &Options) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    for path in &options.programs {
        if path.is_dir() {
            programs.extend(Program::load_all(path)?);
        } else {
            programs.push(Program::load(path)?);
        }
    }
    if let Some(only) = &options.only {
        programs.retain(|program| program.name.contains(only.as_str()));
    }
    Ok(programs)
}

/// Generates the case of a seed, adds it to the program's coverage, and runs it.
async fn run_case(
    peer: Peer<'_>,
    program: &Program,
    seed: u64,
    frames: usize,
    coverage: &mut Coverage,
) -> Result<(Case, Report)> {
    let case = Case::new(program, seed, frames)?;
    coverage.join(&case.coverage);
    let report = compare_with(peer, program, &case).await?;
    Ok((case, report))
}

fn print_report(name: &str, case: &Case, report: &Report) {
    let verdict = if !report.differences.is_empty() {
        "DIFFERENT"
    } else if !report.stopped.is_empty() {
        "BMv2 stopped"
    } else {
        "same"
    };
    println!(
        "{name}: {verdict}: {} entries, {} frames in, {} out, {} excluded as unspecified by P4",
        report.written, report.sent, report.equal_frames, case.open
    );
    report.differences.iter().for_each(|difference| println!("    {difference}"));
    report.stopped.iter().for_each(|why| println!("    BMv2 stopped: {why}"));
}
