//! One interface, [`Target`], for both switches under test: dmux's own (*ours*, or the *embedded switch*), which runs
//! in this process, and the reference switch BMv2, which is a child process. Its main call is an *exchange*: it sends
//! frames, and collects all that leave the switch.
//!
//! ```text
//!   Target ── Session (P4Runtime) ──▶ entries, packet-outs;  ◀── packet-ins, digests
//!      └───── Wire: memory ports (ours), the data plane's gRPC stream (BMv2) ──▶ frames of any length, ◀── frames
//! ```
//! Both are controlled through the same P4Runtime client, so entries, counters and digests are the same messages.
//! BMv2's frames use `--dp-grpc-server-addr` instead of veth pairs, because an interface refuses frames shorter than an
//! Ethernet header, which most packet tests send. The stream also reports when BMv2 has processed all frames.

mod bmv2;
mod bmv2_dataplane;
mod embedded_switch;
mod packet_io;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use dmux_p4rt::ElectionId;
use dmux_p4rt::client::{Arbitration, Commit, Event, Events, Session, Target as Endpoint};
use dmux_p4rt::p4::v1::forwarding_pipeline_config::Cookie;
use dmux_p4rt::p4::v1::{DigestList, ForwardingPipelineConfig, Update};
use dmux_p4rt::status::UpdateResult;

use crate::program::Program;
pub use embedded_switch::set_flow_cache;
use packet_io::PacketIo;

/// The port of packet-in and packet-out.
pub const CPU_PORT: u16 = 510;

const DEVICE_ID: u64 = 1;
const ELECTION: ElectionId = ElectionId(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a load, which includes the compilation: slow in a build without optimisation, on a busy machine.
const LOAD_TIMEOUT: Duration = Duration::from_mins(3);
/// The embedded switch does not report when it has processed all frames, and BMv2 does not for packet-outs. A switch
/// then counts as finished when nothing has come from it for this long.
const QUIET: Duration = Duration::from_millis(40);
/// Timeout for expected frames.
const FRAME_TIMEOUT: Duration = Duration::from_secs(3);

/// The kind of switch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// The embedded switch, in this process.
    Ours,
    /// `simple_switch_grpc`, at this path.
    Bmv2(PathBuf),
}

/// A frame with its ingress or egress port.
pub type Frame = (u16, Vec<u8>);

/// The way of frames to and from a switch's ports.
enum Wire {
    Ours(embedded_switch::EmbeddedSwitch),
    Bmv2(bmv2::Bmv2),
}

/// A running switch with a program.
pub struct Target {
    /// Primary session for reads and writes.
    pub session: Session,
    /// Received digests.
    pub digests: Vec<DigestList>,
    events: Events,
    wire: Wire,
    io: PacketIo,
    ports: Vec<u16>,
}

impl Target {
    /// Starts a switch with these ports and loads `program`.
    ///
    /// # Errors
    /// The switch does not start or refuses the program.
    pub async fn start(kind: &Kind, program: &Program, ports: &[u16]) -> Result<Self> {
        let io = PacketIo::new(&program.info);
        let (mut wire, address) = match kind {
            Kind::Ours => {
                let (ours, address) = embedded_switch::EmbeddedSwitch::start(ports).await?;
                (Wire::Ours(ours), address)
            }
            Kind::Bmv2(path) => {
                let (bmv2, address) = bmv2::Bmv2::start(path).await?;
                (Wire::Bmv2(bmv2), address)
            }
        };
        let (session, events) = match &mut wire {
            Wire::Ours(_) => connect(&address).await?,
            Wire::Bmv2(bmv2) => bmv2.connect(&address).await?,
        };
        ensure!(session.arbitration() == Arbitration::Primary, "another client is the primary");

        let config = ForwardingPipelineConfig {
            p4info: Some(program.info.clone()),
            p4_device_config: program.json.clone(),
            cookie: Some(Cookie { cookie: 1 }),
        };
        session.set_pipeline(config, Commit::Replace).await.context("the switch refuses the program")?;
        Ok(Self { session, digests: Vec::new(), events, wire, io, ports: ports.to_vec() })
    }

    /// Writes updates one by one. Returns the result of each.
    ///
    /// # Errors
    /// The session has ended.
    pub async fn write(&self, updates: Vec<Update>) -> Result<Vec<UpdateResult>> {
        self.session.write(updates).await.context("the switch does not answer a write")
    }

    /// Sends frames in order and collects the results. Waits for at least `at_least` frames; there may be more.
    ///
    /// # Errors
    /// The switch has ended.
    pub async fn exchange(&mut self, frames: &[Frame], at_least: usize) -> Result<Vec<Frame>> {
        let mut out = Vec::new();
        // Packet-outs use another channel than frames, so consecutive frames of one kind are sent together.
        let batches = frames.chunk_by(|(a, _), (b, _)| (*a == CPU_PORT) == (*b == CPU_PORT));
        for (number, batch) in batches.enumerate() {
            // Frames of one channel must not overtake those of the other.
            if number > 0 {
                self.collect_until_finished(&mut out, 0).await?;
            }

            let is_packet_out = batch.first().is_some_and(|(port, _)| *port == CPU_PORT);
            match (&mut self.wire, is_packet_out) {
                (Wire::Ours(ours), false) => ours.send(batch).await?,
                (Wire::Bmv2(bmv2), false) => out.extend(bmv2.exchange(batch).await?),
                (Wire::Ours(_), true) => packet_outs(&self.session, &self.io, batch).await?,
                (Wire::Bmv2(bmv2), true) => {
                    let sending = packet_outs(&self.session, &self.io, batch);
                    out.extend(bmv2.listen(sending).await?);
                }
            }
        }

        self.collect_until_finished(&mut out, at_least).await?;
        // BMv2's stream also contains frames to ports that the switch does not have.
        out.retain(|(port, _)| *port == CPU_PORT || self.ports.contains(port));
        Ok(out)
    }

    /// Collects frames and digests until the switch has finished and `out` has `at_least` frames, or until the timeout.
    async fn collect_until_finished(&mut self, out: &mut Vec<Frame>, at_least: usize) -> Result<()> {
        // BMv2 has reported the end of its frames, so only packet-ins and digests may still be under way.
        let quiet = match &self.wire {
            Wire::Bmv2(_) if !self.io.uses_stream() => Duration::ZERO,
            _ => QUIET,
        };

        let began = tokio::time::Instant::now();
        let mut last_arrival = began;
        loop {
            let before = out.len() + self.digests.len();
            self.collect(out)?;
            let now = tokio::time::Instant::now();
            if out.len() + self.digests.len() > before {
                last_arrival = now;
            }

            let has_taken_all = match &self.wire {
                Wire::Ours(ours) => ours.has_taken_all(),
                Wire::Bmv2(_) => true,
            };
            let has_finished = has_taken_all && out.len() >= at_least && now - last_arrival >= quiet;
            if has_finished || now - began >= FRAME_TIMEOUT.max(quiet) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Takes the frames, packet-ins and digests that have arrived.
    fn collect(&mut self, out: &mut Vec<Frame>) -> Result<()> {
        match &mut self.wire {
            Wire::Ours(ours) => ours.collect(out),
            Wire::Bmv2(bmv2) => bmv2.ensure_running()?,
        }
        while let Some(event) = self.events.try_next() {
            match event {
                Event::PacketIn(packet) => out.push((CPU_PORT, self.io.frame(&packet))),
                Event::Digest(list) => self.digests.push(list),
                Event::StreamError(error) => bail!("the switch reports an error: {}", error.message),
                Event::IdleTimeout(_) => {}
            }
        }
        Ok(())
    }
}

async fn packet_outs(session: &Session, io: &PacketIo, frames: &[Frame]) -> Result<()> {
    for (_, frame) in frames {
        let packet = io.packet_out(frame).context("a frame at the CPU port")?;
        session.send_packet_out(packet).await.context("a packet-out")?;
    }
    Ok(())
}

async fn connect(address: &str) -> Result<(Session, Events)> {
    let mut endpoint = Endpoint::new(format!("http://{address}"), DEVICE_ID);
    endpoint.call_timeout = CALL_TIMEOUT;
    endpoint.pipeline_timeout = LOAD_TIMEOUT;
    Session::connect(endpoint, Some(ELECTION)).await.context("the switch does not answer")
}
