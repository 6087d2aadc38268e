//! `dmux apply` and `dmux export` with many groups, and `dmux status` with many gateways: from the start of the command
//! to its end.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use dmux_lab::wait::until;
use dmux_lab::{Cluster, Testbed};
use dmux_wire::MacAddr;

use crate::process::testbed;
use crate::table::{Better, Cell, Row, Section};
use crate::{Options, dashboard};

pub const TITLE: &str = "commands at a large cluster";
const PATIENCE: Duration = Duration::from_secs(120);
/// Groups at each address, one a port.
const PORTS: u32 = 50_000;

/// Measures the section.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let repetitions = if options.quick { 1 } else { 3 };
    let mut section = Section::new(TITLE, "");
    let testbed = testbed(&dir.join("apply"))?;
    testbed.create_authority()?;
    let mut cluster = Cluster::new(&["a", "b", "c"], &options.pipeline)?;
    let mut controllers = Vec::new();
    for gateway in &mut cluster.gateways {
        gateway.configure(|config| config.port(1, "wan", MacAddr([2, 0, 0, 0, 0, 1])));
        controllers.push(testbed.start_controller(gateway, &["--bootstrap"])?);
    }
    let api = cluster.gateway(1).api.to_string();
    let nothing = testbed.path("nothing.toml");
    fs::write(&nothing, "# No settings.")?;
    let prune = ["apply", "-f", &nothing, "--prune", "--api", &api];
    until(PATIENCE, "the cluster has formed", || testbed.run(&prune).ok())?;
    for (count, name, limit) in [(10_000, "10 000", 10_000.0), (100_000, "100 000", 100_000.0)] {
        let count = if options.quick { count / 100 } else { count };
        let group =
            |n| format!("[[groups]]\naddress = '198.51.100.{}:{}/tcp'\nname = 'g{n}'\n", 20 + n / PORTS, 1 + n % PORTS);
        let file = testbed.path("groups.toml");
        fs::write(&file, (0..count).map(group).collect::<String>())?;
        let apply = ["apply", "-f", &file, "--api", &api];
        let mut times = [const { Vec::new() }; 3];
        for _ in 0..repetitions {
            times[0].push(time(&testbed, &apply, &format!("{count} changes are made"))?);
            times[1].push(time(&testbed, &apply, "nothing to change")?);
            times[2].push(time(&testbed, &["export", "--api", &api], "[[groups]]")?);
            testbed.run(&prune)?;
        }
        let [new, unchanged, export] = times.map(Cell::samples);
        section.rows.push(Row::limited(format!("apply, {name} new groups"), "ms", new, limit));
        section.rows.push(Row::alone(format!("apply, {name} unchanged groups"), "ms", Better::Lower, unchanged));
        section.rows.push(Row::alone(format!("export, {name} groups"), "ms", Better::Lower, export));
    }
    drop(controllers);

    let (testbed, api, _controller) = dashboard::start_large_cluster(&dir.join("status"))?;
    let status = ["status", "--api", &api];
    until(PATIENCE, "the controller answers", || time(&testbed, &status, "of 1000").ok())?;
    let times = (0..repetitions).map(|_| time(&testbed, &status, "of 1000")).collect::<Result<_>>()?;
    section.rows.push(Row::limited("status, 1 000 gateways and 100 000 routers", "ms", Cell::samples(times), 2000.0));
    section.notes.push(format!(
        "{repetitions} repetitions. For `apply` and `export`, three controllers without switches share the machine. For \
         `status`, one controller has the state of all gateways, and the others do not exist. It would call them at once, \
         and wait 1.1 s at most."
    ));
    Ok(section)
}

/// The duration of a command, ms. Fails unless its output contains `expected`.
fn time(testbed: &Testbed, arguments: &[&str], expected: &str) -> Result<f64> {
    let began = Instant::now();
    let output = testbed.command(arguments).output()?;
    let took = began.elapsed();
    ensure!(String::from_utf8_lossy(&output.stdout).contains(expected), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(took.as_secs_f64() * 1e3)
}
