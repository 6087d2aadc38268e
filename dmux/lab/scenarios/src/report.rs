//! The lab's report, as text and as JSON.

use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::Value;

use dmux_cli::output;

/// Mark of a skipped step.
const SKIPPED: &str = "–";

/// Result of a step.
#[derive(Debug, Serialize)]
pub struct Step {
    /// Short name; stable, because programs read it.
    pub name: &'static str,
    /// Whether all checks passed, or the step was skipped.
    pub ok: bool,
    /// False if the step was skipped because a program is not installed.
    pub tried: bool,
    /// Measurements with stable keys.
    pub measured: Value,
    /// The report's text.
    pub lines: Vec<String>,
    /// Time since the start of the lab, ms.
    pub at_ms: u64,
}

/// Results of all steps so far. Each is printed at once, unless the report is JSON.
#[derive(Debug)]
pub struct Report {
    began: Instant,
    quiet: bool,
    steps: Vec<Step>,
}

#[derive(Serialize)]
struct Document<'a> {
    ok: bool,
    seconds: f64,
    steps: &'a [Step],
}

impl Report {
    /// `quiet`: print nothing, because the report is read by [`Report::json`].
    pub fn new(quiet: bool) -> Self {
        Self { began: Instant::now(), quiet, steps: Vec::new() }
    }

    /// Prints a line in text mode. A closed pipe does not stop the lab.
    pub fn say(&self, line: &str) {
        if !self.quiet {
            let _ = output::print_line(line);
        }
    }

    /// Adds the result of a step.
    pub fn step(&mut self, name: &'static str, ok: bool, lines: Vec<String>, measured: Value) {
        self.add(name, if ok { "✓" } else { "✗" }, lines, measured);
    }

    /// Adds a skipped step.
    pub fn skip(&mut self, name: &'static str, lines: Vec<String>, measured: Value) {
        self.add(name, SKIPPED, lines, measured);
    }

    fn add(&mut self, name: &'static str, mark: &str, lines: Vec<String>, measured: Value) {
        let at = self.began.elapsed();
        for (n, line) in lines.iter().enumerate() {
            if n == 0 {
                self.say(&format!("{:>6.2}s  {mark}  {line}", at.as_secs_f64()));
            } else {
                self.say(&format!("            {line}"));
            }
        }
        let (ok, tried) = (mark != "✗", mark != SKIPPED);
        self.steps.push(Step { name, ok, tried, measured, lines, at_ms: at.as_millis() as u64 });
    }

    /// Whether all steps passed, and there was at least one.
    pub fn ok(&self) -> bool {
        !self.steps.is_empty() && self.steps.iter().all(|s| s.ok)
    }

    /// Number of passed steps, and of all that were not skipped.
    pub fn tally(&self) -> (usize, usize) {
        let tried = self.steps.iter().filter(|s| s.tried);
        (tried.clone().filter(|s| s.ok).count(), tried.count())
    }

    /// Number of skipped steps.
    pub fn skipped(&self) -> usize {
        self.steps.iter().filter(|s| !s.tried).count()
    }

    /// Time since the start of the lab.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The report as a JSON document.
    pub fn json(&self) -> serde_json::Result<String> {
        let document = Document { ok: self.ok(), seconds: self.began.elapsed().as_secs_f64(), steps: &self.steps };
        serde_json::to_string_pretty(&document)
    }
}

/// A duration as text: `3.2 ms`, `1.4 s`.
pub fn human(d: Duration) -> String {
    let ms = d.as_secs_f64() * 1000.0;
    if ms < 10.0 {
        format!("{ms:.1} ms")
    } else if ms < 1000.0 {
        format!("{ms:.0} ms")
    } else {
        format!("{:.1} s", ms / 1000.0)
    }
}

/// A duration as a JSON number of milliseconds.
pub fn ms(d: Duration) -> f64 {
    (d.as_secs_f64() * 1e6).round() / 1000.0
}
