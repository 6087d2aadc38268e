//! Packets to a member of an anycast group over veth: the embedded switch compared with the kernel's NAT (nftables,
//! conntrack).
//!
//! ```text
//!   generator ─▶ gen ═ in ─▶ switch, or kernel ─▶ out ═ sink   counted by the kernel
//! ```

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use dmux_lab::namespace::{self, Privileges, ip};
use dmux_lab::network::silent_cable;
use dmux_lab::on_path;
use serde::{Deserialize, Serialize};

use crate::Options;
use crate::gateway::{
    ForwardingPath, GATEWAY_MAC, GROUP, NEIGHBOUR_MAC, PORTS, Pipeline, entries, exchange, router_address,
};
use crate::generator::{Generator, Rate, Sink};
use crate::netns;
use crate::process::machine_cpu_time;
use crate::search::{TOLERATED_LOSS, Trial, search};
use crate::switches::{Kind, Switch};
use crate::table::{Better, Cell, Row, Section, number};
use crate::veth::{drain, long, trial_of};

const FLOWS: u32 = 1024;
const FRAME_BYTES: usize = 128;
/// Next hops towards the clients and towards the members.
const HOPS: [&str; 2] = ["10.254.0.2", "10.254.1.2"];

/// Output of the measuring child process: packets per second without loss and under a flood, and
/// nanoseconds of the machine for each packet of the flood; or the error.
#[derive(Debug, Serialize, Deserialize)]
struct Measured([Result<[Vec<f64>; 3], String>; 2]);

/// Measures the section in a child process, because entering a namespace affects the whole process.
pub fn measure(options: &Options) -> Result<Section> {
    let own = std::env::current_exe().context("cannot find the path of this program")?;
    let mut command = Command::new(own);
    command.args(["internal", "nat", "--pipeline"]).arg(&options.pipeline);
    if options.quick {
        command.arg("--quick");
    }
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stdout).trim());
    }
    let Measured(sides) = serde_json::from_slice(&output.stdout).context("the child's answer")?;
    let mut section = Section::new("packets over veth, anycast group", "nftables DNAT and SNAT");
    let lossless = format!("loss < {} %", TOLERATED_LOSS * 100.0);
    let figures = [
        (&lossless[..], "packets/s", Better::Higher),
        ("under a flood", "packets/s", Better::Higher),
        ("CPU of the machine", "ns/packet", Better::Lower),
    ];
    for (n, (what, unit, better)) in figures.into_iter().enumerate() {
        let [ours, peer] = sides.each_ref().map(|side| match side {
            Ok(found) if found[n].is_empty() => Cell::Absent("none: every rate loses more".to_owned()),
            Ok(found) => Cell::samples(found[n].clone()),
            Err(why) => Cell::Absent(why.clone()),
        });
        let what = format!("{FRAME_BYTES} bytes, {what}");
        let unit = unit.to_owned();
        section.rows.push(Row { what, unit, better, ours, peer });
    }
    section.notes.push(format!(
        "{FLOWS} established flows, to 64 members in the switch and to one in the kernel, which translates both \
         addresses of each packet, too. The CPU time includes that of the \
         generator. A rate counts when a trial of {} s loses less.",
        number(long(options.quick).as_secs_f64())
    ));
    Ok(section)
}

/// Entry point of the child process: prints [`Measured`], or fails with the reason.
pub fn run(pipeline: &Path, quick: bool) -> Result<()> {
    match namespace::enter(Privileges::highest())
        .map_err(Into::into)
        .and_then(|()| measure_here(&Pipeline::load(pipeline)?, quick))
    {
        Ok(measured) => println!("{}", serde_json::to_string(&measured)?),
        Err(error) => {
            println!("{error:#}");
            std::process::exit(1);
        }
    }
    Ok(())
}

fn measure_here(pipeline: &Pipeline, quick: bool) -> Result<Measured> {
    let dir = tempfile::tempdir()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let ports = [(PORTS[0], "in0".to_owned()), (PORTS[1], "out0".to_owned())];
    let ours = Line::lay(0)?;
    let mut switch = runtime.block_on(Switch::start(Kind::Dmux, &ports, pipeline, dir.path()))?;
    runtime.block_on(switch.install(&entries()?))?;
    let kernel = Line::lay(1).and_then(|way| translate_in_kernel().map(|()| way));
    let sides = [Ok(ours), kernel.map_err(|why| format!("{why:#}"))];
    let mut found = sides.each_ref().map(|side| side.as_ref().map(|_| [const { Vec::new() }; 3]).map_err(Clone::clone));
    for _ in 0..if quick { 1 } else { 3 } {
        for (side, found) in sides.iter().zip(&mut found) {
            if let (Ok(way), Ok(found)) = (side, found) {
                found.iter_mut().zip(way.rate(quick)?).for_each(|(samples, figure)| samples.extend(figure));
            }
        }
        switch.process.check()?;
    }
    Ok(Measured(found))
}

/// A generator and a sink.
struct Line {
    generator: Generator,
    sink: String,
}

impl Line {
    fn lay(n: usize) -> Result<Self> {
        let name = |role: &str| format!("{role}{n}");
        silent_cable(&name("gen"), &name("in"), 1)?;
        silent_cable(&name("out"), &name("sink"), 1)?;
        Ok(Self { generator: Generator::open(&name("gen"))?, sink: name("sink") })
    }

    fn rate(&self, quick: bool) -> Result<[Option<f64>; 3]> {
        let frames = (0..FLOWS)
            .map(|flow| Ok(exchange(ForwardingPath::Group, flow, FRAME_BYTES)?.sent))
            .collect::<Result<Vec<_>>>()?;
        let sink = Sink::open(&self.sink)?;
        // The first packet of a flow creates its state; only the following ones are measured.
        for frame in &frames {
            self.generator.send_one(frame)?;
        }
        let got = sink.receive()?.context("no packet reached a member")?;
        ensure!(
            got.len() == FRAME_BYTES && got.get(30..33) == Some(&[203, 0, 113]),
            "no packet to a member: {got:02x?}"
        );
        drop(sink);
        let found = search(|ask| {
            let (rate, length) = trial_of(ask, quick);
            self.trial(&frames, rate, length)
        })?;
        Ok([found.at.map(|at| at.delivered), Some(found.flood.delivered), Some(found.flood.cpu_ns)])
    }

    fn trial(&self, frames: &[Vec<u8>], rate: Rate, length: Duration) -> Result<Trial> {
        let before = netns::received(&self.sink)?;
        let cpu_before = machine_cpu_time()?;
        let sent = self.generator.send(frames, rate, length)?;
        let delivered = (drain(&self.sink)? - before) as f64;
        let seconds = sent.took.as_secs_f64();
        Ok(Trial {
            offered: sent.frames as f64 / seconds,
            delivered: delivered / seconds,
            loss: 1.0 - delivered / sent.frames as f64,
            cpu_ns: machine_cpu_time()?.saturating_sub(cpu_before).as_nanos() as f64 / delivered,
        })
    }
}

/// Configures the kernel to route from `in1` to `out1` with NAT.
fn translate_in_kernel() -> Result<()> {
    ensure!(on_path("nft").is_some(), "`nft` (nftables) is not on PATH");
    fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("net.ipv4.ip_forward")?;
    let nft = |command: &str| dmux_lab::run(Command::new("nft").arg(command));
    ip(&format!("link set in1 address {GATEWAY_MAC}"))?;
    for (interface, hop, to) in [("in1", HOPS[0], "198.18.0.0/15"), ("out1", HOPS[1], "203.0.113.0/24")] {
        fs::write(format!("/proc/sys/net/ipv4/conf/{interface}/rp_filter"), "0").context("rp_filter")?;
        ip(&format!("address add {}1/24 dev {interface}", hop.trim_end_matches('2')))?;
        ip(&format!("neighbour replace {hop} lladdr {NEIGHBOUR_MAC} dev {interface}"))?;
        ip(&format!("route add {to} via {hop}"))?;
    }
    let (group, member) = (format!("ip daddr {} udp dport {}", GROUP.ip(), GROUP.port()), router_address(0));
    nft("add table ip bench")?;
    nft("add chain ip bench to { type nat hook prerouting priority -100; }")?;
    nft("add chain ip bench from { type nat hook postrouting priority 100; }")?;
    nft(&format!("add rule ip bench to {group} dnat to {member}"))?;
    nft("add rule ip bench from oifname out1 masquerade")?;
    Ok(())
}
