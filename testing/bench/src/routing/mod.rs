//! The announcement of the anycast prefix beside FRR and BIRD: how soon a router's kernel loses the route to a gateway
//! that fails, and that it keeps the route of a gateway that works.
//!
//! Each [`Part`] has a site of its own in network namespaces, and runs in a child process.

mod network;
mod parts;
mod pings;
mod routers;
mod routes;
mod site;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use dmux_lab::namespace::{self, Privileges};
use serde::{Deserialize, Serialize};

use self::routers::Software;
use crate::Options;
use crate::process::version;
use crate::table::{Better, Cell, Row, Section};

pub const TITLE: &str = "routes of the site's routers";
const PATIENCE: Duration = Duration::from_secs(60);

/// A group of measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// A switch is killed or stopped, or its machine falls silent
    Failures,
    /// The switch of one of two gateways is stopped
    Hang,
    /// A controller is killed and restarted
    Restarts,
    /// Gateways are drained while a router sends pings
    Draining,
    /// The machine is busy
    Busy,
}

/// Results of a part.
#[derive(Debug, Default, Serialize, Deserialize)]
struct PartResults {
    rows: Vec<Row>,
    notes: Vec<String>,
}

/// Measures the section, each part in a child process inside a network namespace.
pub fn measure(options: &Options) -> Result<Section> {
    let installed = Software::ALL.map(|software| software.program().map(|program| (software, version(&program))));
    if installed.iter().all(Option::is_none) {
        bail!("neither FRR nor BIRD nor GoBGP is installed");
    }
    let mut section = Section::new(TITLE, "limit");
    for part in Part::value_variants().iter().filter(|part| **part != Part::Busy || options.busy_minutes > 0.0) {
        match in_child(options, *part) {
            Ok(results) => {
                section.rows.extend(results.rows);
                section.notes.extend(results.notes);
            }
            Err(error) => {
                let what = part.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
                section.rows.push(Row::alone(what, "", Better::Lower, Cell::Absent(format!("{error:#}"))));
            }
        }
    }
    for (software, found) in Software::ALL.into_iter().zip(installed) {
        section.notes.push(match found {
            Some((_, version)) => format!("{}: {version}.", software.name()),
            None => format!("{} is not installed.", software.name()),
        });
    }
    Ok(section)
}

fn in_child(options: &Options, part: Part) -> Result<PartResults> {
    let name = part.to_possible_value().context("a part without a name")?;
    let mut command = namespace::reexecute(Privileges::UserNamespace)?;
    command.args(["internal", "routing", name.get_name(), "--pipeline"]).arg(&options.pipeline);
    command.args(["--busy-minutes", &options.busy_minutes.to_string()]);
    if options.quick {
        command.arg("--quick");
    }
    let output = command.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    serde_json::from_slice(&output.stdout).context("the child's answer")
}

/// Entry point of the child process: prints [`PartResults`].
pub fn run(part: Part, pipeline: &Path, quick: bool, busy_minutes: f64) -> Result<()> {
    let results = match part {
        Part::Failures => parts::failures(pipeline, quick),
        Part::Hang => parts::hang(pipeline, quick),
        Part::Restarts => parts::restarts(pipeline, quick),
        Part::Draining => parts::draining(pipeline, quick),
        Part::Busy => parts::busy(pipeline, busy_minutes),
    };
    println!("{}", serde_json::to_string(&results?)?);
    Ok(())
}
