//! The section pipeline of an earlier commit, as a peer: runs that commit's `dmux-bench`, and reads its table.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::table::Cell;

pub struct Baseline {
    checkout: PathBuf,
    program: PathBuf,
    name: String,
    /// The median of each run, by the name of the row.
    rows: HashMap<String, Vec<f64>>,
}

impl Baseline {
    pub fn new(checkout: &Path) -> Result<Self> {
        let missing = || {
            format!(
                "--baseline {0}: run `cargo build --release --workspace --bin dmux-bench` in {0} first",
                checkout.display()
            )
        };
        let program = checkout.join("target/release/dmux-bench").canonicalize().with_context(missing)?;
        let commit = Command::new("git").args(["rev-parse", "--short=7", "HEAD"]).current_dir(checkout).output()?;
        ensure!(commit.status.success(), "--baseline {}: not a checkout of this repository", checkout.display());
        let name = format!("commit {}", String::from_utf8_lossy(&commit.stdout).trim());
        Ok(Self { checkout: checkout.to_owned(), program, name, rows: HashMap::new() })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Measures once more.
    pub fn run(&mut self, quick: bool) -> Result<()> {
        let table = tempfile::NamedTempFile::new()?;
        let mut command = Command::new(&self.program);
        command.args(["--only", "pipeline", "--out"]).arg(table.path()).args(quick.then_some("--quick"));
        // With this variable, it would load the programs of this checkout.
        command.current_dir(&self.checkout).env_remove("CARGO_MANIFEST_DIR").stdout(Stdio::null());
        ensure!(command.status()?.success(), "{} has failed", self.program.display());
        for (what, median) in std::fs::read_to_string(table.path())?.lines().filter_map(time_of_row) {
            self.rows.entry(what.to_owned()).or_default().push(median);
        }
        Ok(())
    }

    /// The figures of the row with this name.
    pub fn row(&self, what: &str) -> Option<Cell> {
        self.rows.get(what).cloned().map(Cell::samples)
    }
}

/// The name and the median of a line of the table, if that is a time per packet.
fn time_of_row(line: &str) -> Option<(&str, f64)> {
    let ["", what, "ns/packet", figures, ..] = line.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
        return None;
    };
    Some((what, figures.split('(').next()?.replace(' ', "").parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Better, Row, Section, markdown};

    #[test]
    fn medians_are_read_from_the_table() {
        let mut section = Section::new("pipeline in memory", "");
        for (what, unit, samples) in [
            ("a, 1 flow", "ns/packet", vec![90.5]),
            ("b", "ns/packet", vec![900.0, 1080.0, 1400.0]),
            ("c", "ms", vec![1.0]),
        ] {
            section.rows.push(Row::alone(what, unit, Better::Lower, Cell::samples(samples)));
        }
        let table = markdown(&[section]);
        assert_eq!(table.lines().filter_map(time_of_row).collect::<Vec<_>>(), [("a, 1 flow", 90.5), ("b", 1080.0)]);
    }
}
