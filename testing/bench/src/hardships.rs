//! Each service under each hardship of [`dmux_lab::hardship`]: its false failovers, and the time until it serves again.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dmux_lab::SwitchKind;
use dmux_lab::hardship::{self, Hardship, Service};
use dmux_lab::namespace::{self, Privileges};

use crate::Options;
use crate::process::dmux_binary;
use crate::table::{Better, Cell, NOT_MEASURED, Row, Section, number};

pub const TITLE: &str = "services under hardships";
const DURATION: Duration = Duration::from_secs(20);
const QUICK_DURATION: Duration = Duration::from_secs(3);

const FALSE_FAILOVERS: &str = "false failovers";
const RECOVERY: &str = "back after";

/// A hardship on one kind of switch.
#[derive(Debug, Clone, Copy)]
struct Trial {
    hardship: Hardship,
    switch: SwitchKind,
}

impl Trial {
    fn all() -> Vec<Self> {
        let embedded = Hardship::ALL.map(|hardship| Self { hardship, switch: SwitchKind::Embedded });
        let on_bmv2 =
            [Hardship::Saturation, Hardship::Flood].map(|hardship| Self { hardship, switch: SwitchKind::Bmv2 });
        embedded.into_iter().chain(on_bmv2).collect()
    }

    fn name(self) -> String {
        if self.switch == SwitchKind::Bmv2 { format!("{}, on BMv2", self.hardship) } else { self.hardship.to_string() }
    }

    fn row_name(self, service: Service, figure: &str) -> String {
        format!("{}: {service}, {figure}", self.name())
    }
}

/// Measures the section, each trial in a child process inside a network namespace.
pub fn measure(options: &Options, dir: &Path) -> Section {
    let mut section = Section::new(TITLE, "");
    for (number, trial) in Trial::all().into_iter().enumerate() {
        match in_child(options, number, &dir.join(format!("hardship-{number}"))) {
            Ok(rows) => section.rows.extend(rows),
            Err(error) => {
                section.rows.push(Row::alone(trial.name(), "", Better::Lower, Cell::Absent(format!("{error:#}"))));
            }
        }
    }
    section
}

fn in_child(options: &Options, trial: usize, dir: &Path) -> Result<Vec<Row>> {
    let mut command = namespace::reexecute(Privileges::highest())?;
    command.args(["internal", "hardship", &trial.to_string(), "--dir"]).arg(dir);
    if options.quick {
        command.arg("--quick");
    }

    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "the trial has failed; its error is above");
    serde_json::from_slice(&output.stdout).context("the child's answer")
}

/// Entry point of the child process: prints the rows of the trial with this number.
pub fn run(number: usize, dir: &Path, quick: bool) -> Result<()> {
    let trial = *Trial::all().get(number).context("no trial has this number")?;
    let duration = if quick { QUICK_DURATION } else { DURATION };
    std::fs::create_dir_all(dir)?;

    let mut rows = Vec::new();
    for cell in hardship::run(&dmux_binary()?, dir, trial.switch, &Service::ALL, trial.hardship, duration)? {
        for sign in &cell.false_failovers {
            eprintln!("{}: {sign}", trial.row_name(cell.service, FALSE_FAILOVERS));
        }
        let count = Cell::samples(vec![cell.false_failovers.len() as f64]);
        rows.push(Row::limited(trial.row_name(cell.service, FALSE_FAILOVERS), "", count, 0.0));
        let recovery = Cell::samples(vec![cell.recovery.as_secs_f64() * 1e3]);
        rows.push(Row::alone(trial.row_name(cell.service, RECOVERY), "ms", Better::Lower, recovery));
    }
    println!("{}", serde_json::to_string(&rows)?);
    Ok(())
}

/// The table of docs/benchmarks.md, with one line for each trial.
pub fn table(rows: &[Row]) -> String {
    let mut text = "| hardship | false failovers | all services back after, ms | the last one |\n".to_owned();
    text += "| --- | ---: | ---: | --- |\n";
    for trial in Trial::all() {
        let figures = figures(trial, rows).unwrap_or_else(|| format!("{NOT_MEASURED} | |"));
        text += &format!("| {} | {figures} |\n", trial.name());
    }
    text
}

/// `None` if a service lacks a row.
fn figures(trial: Trial, rows: &[Row]) -> Option<String> {
    let figure = |service, name| rows.iter().find(|row| row.what == trial.row_name(service, name))?.ours.median();

    let mut false_failovers = 0.0;
    let mut recoveries = Vec::new();
    for service in Service::ALL {
        false_failovers += figure(service, FALSE_FAILOVERS)?;
        recoveries.push((figure(service, RECOVERY)?, service));
    }

    let (longest, slowest) = recoveries.into_iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
    Some(format!("{false_failovers} | {} | {slowest}", number(longest.round()).replace(' ', ",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_false_failovers_of_all_services_and_the_slowest_recovery() {
        let trial = Trial { hardship: Hardship::Flood, switch: SwitchKind::Embedded };
        let mut rows = Vec::new();
        for service in Service::ALL {
            let recovery = if service == Service::Peering { 1500.0 } else { 20.0 };
            for (figure, value) in [(FALSE_FAILOVERS, 1.0), (RECOVERY, recovery)] {
                rows.push(Row::alone(trial.row_name(service, figure), "", Better::Lower, Cell::samples(vec![value])));
            }
        }

        let table = table(&rows);
        assert!(table.contains("| flood | 10 | 1,500 | peering |"), "{table}");
        assert!(table.contains("| flood, on BMv2 | not measured |"), "{table}");
    }
}
