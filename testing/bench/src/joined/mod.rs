//! A server at home behind a gateway of `dmux up`, and a joined client's IPv6, beside the same paths built from
//! wireguard-go and nftables. The server is nginx, and its visitors are `ab` (ApacheBench).

mod world;

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dmux_lab::namespace::{self, Privileges};

use self::world::{Via, World};
use crate::Options;
use crate::process::version_on_path;
use crate::services::web::{DOWNLOAD, STREAM_PORT, failures, figure, receive_stream};
use crate::table::{Better, Cell, Row, Section};

pub const TITLE: &str = "joined machines";
const TURNS: usize = 7;
/// Time after the start in which the gateway's daemons free what they needed for it.
const SETTLE: Duration = Duration::from_secs(5);
const IDLE_MEMORY_LIMIT_MB: f64 = 150.0;

/// Measures the section in a child process, inside a network namespace.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let mut command = namespace::reexecute(Privileges::highest())?;
    command.args(["internal", "joined", "--dir"]).arg(dir.join("joined"));
    if options.quick {
        command.arg("--quick");
    }
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout).trim());
    serde_json::from_slice(&output.stdout).context("the child's answer")
}

pub fn run(dir: &Path, quick: bool) -> Result<()> {
    let mut world = World::start(dir)?;
    let mut section = Section::new(TITLE, version_on_path("wireguard-go"));
    std::thread::sleep(SETTLE);
    let idle = Cell::samples(vec![world.memory_of_gateway("VmRSS")?]);

    let turns = if quick { 1 } else { TURNS };
    section.rows = vec![
        compare("one TCP stream from the server", "Mbit/s", turns, |via| {
            receive_stream(TcpStream::connect((via.gateway(), STREAM_PORT))?)
        })?,
        compare("one TCP stream to the server", "Mbit/s", turns, |via| world.upload(via))?,
        compare("downloads of 1 MB", "1/s", turns, |via| requests(via, &["-n", "100", "-c", "10"], DOWNLOAD))?,
        compare("short connections", "1/s", turns, |via| requests(via, &["-n", "1500", "-c", "20"], "/"))?,
        compare("requests in turn", "1/s", turns, |via| requests(via, &["-k", "-n", "1500", "-c", "1"], "/"))?,
    ];
    let busy = Cell::samples(vec![world.memory_of_gateway("VmHWM")?]);

    world.add_client()?;
    section.rows.push(compare("one TCP stream to a client, IPv6", "Mbit/s", turns, |via| {
        receive_stream(world.laptop().run(move || TcpStream::connect((via.ipv6_server(), STREAM_PORT)))??)
    })?);

    section.rows.push(Row::limited("resident memory of the idle gateway", "MB", idle, IDLE_MEMORY_LIMIT_MB));
    section.rows.push(Row::alone("highest resident memory of the gateway", "MB", Better::Lower, busy));
    section.notes.push(
        "The server and the laptop are behind NATs. The peer's gateway translates addresses with nftables. The memory is the \
         sum over switch, controller and agent, so it counts their shared program three times."
            .to_owned(),
    );
    println!("{}", serde_json::to_string(&section)?);
    Ok(())
}

/// Measures both paths in turns. Higher is better.
fn compare(what: &str, unit: &str, turns: usize, turn: impl Fn(Via) -> Result<f64>) -> Result<Row> {
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..turns {
        ours.push(turn(Via::Dmux)?);
        theirs.push(turn(Via::Wireguard)?);
    }
    Ok(Row { peer: Cell::samples(theirs), ..Row::alone(what, unit, Better::Higher, Cell::samples(ours)) })
}

/// Requests in a second. All must succeed.
fn requests(via: Via, options: &[&str], path: &str) -> Result<f64> {
    let report =
        dmux_lab::run(Command::new("ab").arg("-q").args(options).arg(format!("http://{}{path}", via.gateway())))?;
    ensure!(failures(&report)? == 0.0, "requests have failed:\n{report}");
    figure(&report, "Requests per second:")
}
