//! Throughput, round-trip time and CPU time between programs of two hosts: over `dmux client`, a gateway and `dmux
//! router --tun`, also encrypted; over a direct cable; over a device that only captures packets; and over wireguard-go (IPdmux, table
//! II).

mod tun_baseline;
mod world;

use std::io::{Read, Write};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use dmux_lab::namespace::{self, Privileges};
use serde::{Deserialize, Serialize};

use crate::Options;
use crate::process::{machine_cpu_time, version_on_path};
use crate::table::{Better, Cell, Row, Section};
use tun_baseline::CAPTURED;
use world::{DIRECT, ENCRYPTED, TUNNELLED, WIREGUARD, World};

/// Link rates, Mbit/s; `None` is unlimited.
const LINKS: [Option<u32>; 3] = [Some(100), Some(1000), None];
const REPETITIONS: usize = 3;
const ROUND_TRIPS: usize = 2000;
/// Time from the start of a connection to the start of its measurement.
const SETTLE: Duration = Duration::from_millis(500);

/// Results of one path at one rate.
#[derive(Debug, Default, Serialize, Deserialize)]
struct PathResults {
    /// TCP payload, Mbit/s.
    throughput: Vec<f64>,
    /// Median round-trip time of one byte, µs.
    round_trip: Vec<f64>,
    /// CPU time of the whole machine, ms per 100 MB.
    processor: Vec<f64>,
}

/// Output of the measuring child process.
#[derive(Debug, Serialize, Deserialize)]
struct Measured {
    /// For each of [`LINKS`]: direct cable, cable behind a TUN device, dmux, dmux with encryption, wireguard-go.
    links: Vec<[PathResults; 5]>,
    no_wireguard: Option<String>,
}

/// Measures the section in a child process, inside a network namespace.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let mut command = namespace::reexecute(Privileges::UserNamespace)?;
    command.args(["internal", "hosts", "--pipeline"]).arg(&options.pipeline).arg("--dir").arg(dir.join("hosts"));
    if options.quick {
        command.arg("--quick");
    }
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stdout).trim());
    }
    Ok(section(serde_json::from_slice(&output.stdout).context("the child's answer")?))
}

pub fn run(pipeline: &Path, dir: &Path, quick: bool) -> Result<()> {
    let world = World::start(pipeline, dir)?;
    let mut links = Vec::new();
    for mbit in LINKS {
        world.shape(mbit)?;
        let mut ways: [PathResults; 5] = Default::default();
        for _ in 0..if quick { 1 } else { REPETITIONS } {
            for (way, server) in ways.iter_mut().zip([DIRECT, CAPTURED, TUNNELLED, ENCRYPTED, WIREGUARD]) {
                if server != WIREGUARD || world.no_wireguard.is_none() {
                    way.measure(&world, server, 1)?;
                }
            }
        }
        links.push(ways);
    }
    println!("{}", serde_json::to_string(&Measured { links, no_wireguard: world.no_wireguard.clone() })?);
    Ok(())
}

impl PathResults {
    fn measure(&mut self, world: &World, server: Ipv6Addr, seconds: u64) -> Result<()> {
        let listener = world.server.run(move || TcpListener::bind((server, 0)))??;
        let address = listener.local_addr()?;
        let answering = std::thread::spawn(move || -> std::io::Result<f64> {
            let (mut echoed, _) = listener.accept()?;
            echoed.set_nodelay(true)?;
            std::io::copy(&mut echoed.try_clone()?, &mut echoed)?;
            let (mut stream, _) = listener.accept()?;
            let mut buffer = vec![0; 1 << 20];
            let (mut bytes, mut began) = (0, Instant::now());
            let opened = began;
            let mut last = began;
            while let length @ 1.. = stream.read(&mut buffer)? {
                last = Instant::now();
                if last - opened < SETTLE {
                    (bytes, began) = (0, last);
                } else {
                    bytes += length;
                }
            }
            Ok(bytes as f64 * 8.0 / (last - began).as_secs_f64() / 1e6)
        });
        let connect = move || TcpStream::connect_timeout(&address, Duration::from_secs(5));
        let round_trip = echo(world.client.run(connect)??)?;
        let mut stream = world.client.run(connect)??;
        let data = vec![0x5a; 1 << 18];
        let (began, busy, mut sent) = (Instant::now(), machine_cpu_time()?, 0);
        while began.elapsed() < SETTLE + Duration::from_secs(seconds) {
            stream.write_all(&data)?;
            sent += data.len();
        }
        let busy = self::machine_cpu_time()?.saturating_sub(busy);
        drop(stream);
        let throughput = answering.join().map_err(|_| anyhow::anyhow!("the server panicked"))??;
        self.throughput.push(throughput);
        self.round_trip.push(round_trip.as_secs_f64() * 1e6);
        self.processor.push(busy.as_secs_f64() * 1e3 / (sent as f64 / 1e8));
        Ok(())
    }
}

/// Median round-trip time of one byte.
fn echo(mut stream: TcpStream) -> Result<Duration> {
    stream.set_nodelay(true)?;
    let mut times = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let began = Instant::now();
        stream.write_all(&[1])?;
        stream.read_exact(&mut [0])?;
        times.push(began.elapsed());
    }
    times.sort();
    Ok(times[ROUND_TRIPS / 2])
}

fn section(measured: Measured) -> Section {
    let mut section = Section::new("two hosts over dmux", version_on_path("wireguard-go"));
    for (mbit, ways) in LINKS.into_iter().zip(measured.links) {
        let link = mbit.map_or_else(|| "unshaped".to_owned(), |mbit| format!("{mbit} Mbit/s"));
        let [cable, captured, dmux, encrypted, wireguard] = ways;
        let peer = |samples: Vec<f64>| match &measured.no_wireguard {
            Some(why) => Cell::Absent(why.clone()),
            None => Cell::samples(samples),
        };
        let share =
            |way: &PathResults| way.throughput.iter().zip(&cable.throughput).map(|(a, b)| a / b).collect::<Vec<_>>();
        let added =
            |way: &PathResults| way.round_trip.iter().zip(&cable.round_trip).map(|(a, b)| a - b).collect::<Vec<_>>();
        let only = (share(&captured), added(&captured));
        let (ours, theirs) = ((share(&dmux), added(&dmux)), (share(&wireguard), added(&wireguard)));
        let mut row = |what: &str, unit: &str, better, ours, theirs| {
            let (ours, peer) = (Cell::samples(ours), peer(theirs));
            section.rows.push(Row { what: format!("{link}: {what}"), unit: unit.to_owned(), better, ours, peer });
        };
        let added_by_encrypted = added(&encrypted);
        for (what, unit, better, ours, theirs) in [
            ("TCP", "Mbit/s", Better::Higher, encrypted.throughput, wireguard.throughput.clone()),
            ("added round trip, p50", "µs", Better::Lower, added_by_encrypted, theirs.1.clone()),
            (
                "processor time of the machine",
                "ms/100 MB",
                Better::Lower,
                encrypted.processor,
                wireguard.processor.clone(),
            ),
        ] {
            row(&format!("encrypted, {what}"), unit, better, ours, theirs);
        }
        row("TCP", "Mbit/s", Better::Higher, dmux.throughput, wireguard.throughput);
        row("TCP, share of the bare link's", "×", Better::Higher, ours.0, theirs.0);
        row("added round trip, p50", "µs", Better::Lower, ours.1, theirs.1);
        row("processor time of the machine", "ms/100 MB", Better::Lower, dmux.processor, wireguard.processor);
        for (what, unit, better, samples) in [
            ("TCP, share of the bare link's", "×", Better::Higher, only.0),
            ("added round trip, p50", "µs", Better::Lower, only.1),
            ("processor time of the machine", "ms/100 MB", Better::Lower, captured.processor),
        ] {
            let what = format!("{link}, capture only: {what}");
            section.rows.push(Row {
                what,
                unit: unit.to_owned(),
                better,
                ours: Cell::samples(samples),
                peer: Cell::None,
            });
        }
    }
    section.notes.push(
        "Programs in two network namespaces, over `dmux client`, a gateway with the embedded switch, and `dmux router \
         --tun`. The bare link is a veth pair between the namespaces. wireguard-go runs over it and encrypts; dmux \
         does so in the rows that say it. Capture only: the client's packets pass a TUN device and then the bare link."
            .to_owned(),
    );
    section.notes.push(
        "The added round trip is mostly wake-ups: a byte there and back wakes eight processes instead of two, about 20 \
         µs each."
            .to_owned(),
    );
    section.notes.push(
        "The paper (table II, 100 Mbit/s) has 0.98 of the throughput and 44 µs more per round trip with capture only, \
         0.50 and 349 µs with a router, 0.33 and 660 µs with a gateway and a router. A router without a gateway is not \
         measured here, because it accepts packets from gateways only."
            .to_owned(),
    );
    section
}
