//! The subcommand `stf`: it runs packet tests in p4c's language (STF, the Simple Test Framework), and prints a table of
//! the results. Each test runs on dmux's own software switch, which is *ours* or the *embedded switch* here, and on the
//! reference switch BMv2 if that is asked for.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use comfy_table::{Table, presets};
use dmux_conformance::program::{Compiler, Program, on_path};
use dmux_conformance::stf::expect::hex;
use dmux_conformance::stf::{self, Outcome, parse};
use dmux_conformance::target::{Frame, Kind};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Directories and `.stf` files.
    #[arg(required = true)]
    tests: Vec<PathBuf>,
    /// p4c-bm2-ss [default: on PATH].
    #[arg(long, value_name = "PATH")]
    p4c: Option<PathBuf>,
    /// Folder for compiled programs.
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir().join("dmux-conformance"))]
    cache: PathBuf,
    /// Only tests whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Print every received frame in the syntax of `expect`.
    #[arg(long)]
    frames: bool,
    /// List only tests that fail on the embedded switch.
    #[arg(long)]
    failed: bool,
    #[command(flatten)]
    bmv2: crate::Bmv2,
}

/// Result of a test on one switch.
struct Verdict {
    /// The reason for its failure; `None` if it has passed.
    failure: Option<String>,
    /// The frames that the switch has sent.
    frames: Vec<Frame>,
}

impl Verdict {
    fn of(result: Result<Outcome>) -> Self {
        match result {
            Ok(outcome) if outcome.passed() => Self { failure: None, frames: outcome.frames },
            Ok(outcome) => {
                let refused = outcome.refused.first().map(|why| format!("; refused: {why}")).unwrap_or_default();
                Self { failure: Some(format!("{}{refused}", outcome.wrong.join("; "))), frames: outcome.frames }
            }
            Err(error) => Self { failure: Some(format!("{error:#}")), frames: Vec::new() },
        }
    }

    fn passed(&self) -> bool {
        self.failure.is_none()
    }

    fn table_text(&self) -> &str {
        if self.passed() { "pass" } else { "FAIL" }
    }

    fn why(&self) -> &str {
        self.failure.as_deref().unwrap_or_default()
    }

    fn print_frames(&self, test: &str, switch: &str) {
        for (port, frame) in &self.frames {
            println!("{test}: {switch}: expect {port} {}$", hex(frame));
        }
    }
}

/// The numbers of tests that were run, and that have passed on each switch and on both.
#[derive(Default)]
struct Totals {
    run: usize,
    ours: usize,
    bmv2: usize,
    both: usize,
}

impl Totals {
    fn add(&mut self, ours: &Verdict, bmv2: Option<&Verdict>) {
        let has_bmv2_passed = bmv2.is_some_and(Verdict::passed);
        self.run += 1;
        self.ours += usize::from(ours.passed());
        self.bmv2 += usize::from(has_bmv2_passed);
        self.both += usize::from(ours.passed() && has_bmv2_passed);
    }
}

/// Runs the tests and prints the table; true if the embedded switch passes all tests that BMv2 passes (or all, without
/// BMv2). It is an error if no test runs.
pub async fn run(options: &Options) -> Result<bool> {
    let bmv2 = options.bmv2.path()?.map(Kind::Bmv2);
    let tests = find(&options.tests, options.only.as_deref())?;
    std::fs::create_dir_all(&options.cache).with_context(|| format!("{} cannot be made", options.cache.display()))?;

    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["test", "BMv2", "dmux", "why not"]);
    let mut totals = Totals::default();
    for test in &tests {
        let name = test.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let program = match program(options, test) {
            Ok(Some(program)) => program,
            // A test without a usable program is not counted, so it does not make the command fail.
            Ok(None) => continue,
            Err(error) => {
                table.add_row([name, "–".to_owned(), "–".to_owned(), format!("{error:#}")]);
                continue;
            }
        };

        let theirs = match &bmv2 {
            Some(kind) => Some(Verdict::of(run_test(kind, &program, test).await)),
            None => None,
        };
        let ours = Verdict::of(run_test(&Kind::Ours, &program, test).await);
        totals.add(&ours, theirs.as_ref());

        if options.frames {
            if let Some(theirs) = &theirs {
                theirs.print_frames(&name, "BMv2");
            }
            ours.print_frames(&name, "dmux");
        }
        if !options.failed || !ours.passed() {
            table.add_row(row(name, &ours, theirs.as_ref()));
        }
    }

    println!("{table}\n");
    let Totals { run, ours, bmv2: theirs, both } = totals;
    ensure!(run > 0, "no test has run: check the paths and --only, and that each test has a program for v1model");
    if bmv2.is_some() {
        println!("{run} tests: BMv2 passes {theirs}, dmux passes {ours}, {both} of those that BMv2 passes");
        Ok(both == theirs)
    } else {
        println!("{run} tests: dmux passes {ours}");
        Ok(ours == run)
    }
}

fn row(name: String, ours: &Verdict, bmv2: Option<&Verdict>) -> [String; 4] {
    let why = match bmv2.map_or("", Verdict::why) {
        "" => ours.why().to_owned(),
        theirs => format!("{} (BMv2: {theirs})", ours.why()),
    };
    [name, bmv2.map_or("", Verdict::table_text).to_owned(), ours.table_text().to_owned(), why]
}

async fn run_test(kind: &Kind, program: &Program, test: &Path) -> Result<Outcome> {
    let text = std::fs::read_to_string(test).with_context(|| format!("{} cannot be read", test.display()))?;
    stf::run(kind, program, &parse::parse(&text)?).await
}

/// The test files, in order.
fn find(given: &[PathBuf], only: Option<&str>) -> Result<Vec<PathBuf>> {
    let mut tests = Vec::new();
    for path in given {
        if path.is_dir() {
            let entries = std::fs::read_dir(path).with_context(|| format!("{} cannot be read", path.display()))?;
            let files = entries.flatten().map(|entry| entry.path());
            tests.extend(files.filter(|file| file.extension() == Some("stf".as_ref())));
        } else {
            tests.push(path.clone());
        }
    }
    tests.sort();
    if let Some(only) = only {
        tests.retain(|test| test.file_stem().is_some_and(|name| name.to_string_lossy().contains(only)));
    }
    Ok(tests)
}

/// The program of a test: an already compiled one beside it, or the result of the compiler. `None` if it is not for
/// v1model.
fn program(options: &Options, test: &Path) -> Result<Option<Program>> {
    let prefix = test.with_extension("");
    if prefix.with_extension("json").is_file() {
        return Program::load(&prefix).map(Some);
    }

    let source = test.with_extension("p4");
    let Ok(text) = std::fs::read_to_string(&source) else { bail!("there is no program {}", source.display()) };
    if !text.contains("v1model.p4") {
        return Ok(None);
    }

    let p4c = options.p4c.clone().or_else(|| on_path("p4c-bm2-ss"));
    let program = p4c.context("p4c-bm2-ss is not on PATH: give its path with --p4c")?;
    Compiler { program, cache: options.cache.clone() }.compile(&source).map(Some)
}
