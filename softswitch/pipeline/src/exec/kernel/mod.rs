//! The kernel path: eBPF that forwards the packets of busy flows, so that they need not be copied to a *worker*, a
//! thread of the switch. The switch attaches the programs to its ports, and its workers [offer](KernelFlows::offer)
//! packets of busy flows.
//!
//! ```text
//!   packet ─▶ socket filter ─ the flow's record ─▶ its shape ─ all guards hold ─▶ classifier ─▶ egress interface
//!                  │ none, or earlier packets wait       │ one fails
//!                  └──────────────▶ worker ◀─────────────┘
//!                                     └─ a busy flow's packet ─▶ recording ─▶ shape + record
//! ```
//!
//! | term | meaning |
//! | --- | --- |
//! | path | the instructions of the P4 program that a packet runs |
//! | recording | what the P4 program has done with one packet, as expressions over the bytes that vary in a flow |
//! | guard | a condition under which another packet takes the same path |
//! | shape | the eBPF program for one path, which many flows share |
//! | record | one flow's values for its shape, such as addresses and the egress port, and its counts |
//!
//! The workers receive from packet sockets, which see a packet before tc does. So the socket's filter decides, and the
//! tc classifier, which alone may change a packet, follows on the same processor.
//!
//! The kernel has no P4 tables. Their results are part of a record, so a write of a table *revokes* all records, and
//! their flows return to the workers. The kernel reads P4 registers in place and never writes them. It counts for each
//! record, and [`KernelFlows::collect`] passes that on to the counters of its path.

mod code;
mod emitter;
pub(super) mod forced;
mod frame;
mod graph;
mod maps;
mod offloads;
mod recording;
mod shape;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use dmux_kernel::bpf::program::{Program, ProgramType};

use self::frame::Headers;
use self::graph::Node;
use self::maps::{MAX_SHAPES, record, switch};
use self::recording::{Count, Recording};
use self::shape::{FlowShape, Shape};
use super::deparse::deparse;
use super::{Batch, MAX_FRAME, Packet};
use crate::LOG_TARGET;
use crate::tables::{Counter, Dataplane, WorkerTallies};

pub use self::code::MAX_PENDING;
pub use self::forced::forced_packets;
pub use self::frame::Flow;
pub use self::maps::{Maps, PORTS, RECORDS, port};

/// Time without a packet after which a record is removed.
const IDLE_US: u64 = 5_000_000;
/// Number of times that the kernel's clock is compared with the switch's.
const CLOCK_READINGS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The programs are attached to ports.
    Live,
    /// For tests: a worker has the kernel run each frame by a system call; see [`forced`].
    Forced,
}

/// The fate of a record whose counts are collected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Afterwards {
    Keep,
    Revoke,
}

/// What the kernel has forwarded from and to a port: frames, and then their bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct PortTotals {
    pub received: [u64; 2],
    pub sent: [u64; 2],
}

/// What this process keeps of a flow that has a valid record, to pass its counts on.
struct InstalledFlow {
    ingress: u16,
    egress: u16,
    priority: u8,
    /// Bytes by which the path lengthens each frame.
    growth: i64,
    /// The counters on the path.
    counts: Vec<Count>,
    /// The time of the last collection that has found packets.
    used_at_us: u64,
}

/// The records and shapes of a switch. All calls between two of [`revoke_all`](Self::revoke_all) are for one data plane
/// with unchanged tables.
pub struct KernelFlows {
    /// The maps, which the workers use, too.
    pub maps: Arc<Maps>,
    /// The totals of each port, as of the last collection.
    pub totals: BTreeMap<u16, PortTotals>,
    mode: Mode,
    /// The number of each shape; `None` if the kernel has refused it.
    shapes: HashMap<Shape, Option<u32>, foldhash::fast::RandomState>,
    /// The valid records by number.
    installed: BTreeMap<usize, InstalledFlow>,
    /// For each record, whether it has forwarded a packet since the last offer.
    was_used: Vec<bool>,
    /// The kernel's share of the counts of tables' hits and misses. It also tells which data plane the shapes are for.
    tallies: Option<WorkerTallies>,
}

impl KernelFlows {
    /// Creates the maps, without records. `now_ns` is the switch's clock.
    ///
    /// # Errors
    /// The process may not use eBPF.
    pub fn new(now_ns: impl Fn() -> u64) -> io::Result<Self> {
        let flows = Self::with_mode(Mode::Live)?;

        // The kernel's clock is not this process's in a time namespace. The quickest reading is the most exact.
        let clock = Program::load(&code::clock(&flows.maps), ProgramType::Classifier)?;
        let offset = &flows.maps.switch[switch::CLOCK_OFFSET];
        let mut smallest = i64::MAX;
        for _ in 0..CLOCK_READINGS {
            // The program leaves the kernel's time in the offset's word.
            clock.run(&[0; 64], &mut [0; 64])?;
            smallest = smallest.min(now_ns().wrapping_sub(offset.load(Relaxed)).cast_signed());
        }
        offset.store(smallest.cast_unsigned(), Relaxed);
        Ok(flows)
    }

    fn with_mode(mode: Mode) -> io::Result<Self> {
        Ok(Self {
            maps: Arc::new(Maps::new()?),
            totals: BTreeMap::new(),
            mode,
            shapes: HashMap::default(),
            installed: BTreeMap::new(),
            was_used: vec![false; RECORDS],
            tallies: None,
        })
    }

    fn program_type(&self) -> ProgramType {
        if self.mode == Mode::Live { ProgramType::SocketFilter } else { ProgramType::Classifier }
    }

    /// The filter for a port's sockets, which leaves packets for the `local` addresses to this machine.
    ///
    /// # Errors
    /// The kernel refuses it.
    pub fn filter(&self, port: u16, local: &[Ipv4Addr]) -> io::Result<Program> {
        Program::load(&code::filter(&self.maps, port, local), self.program_type())
    }

    /// The program for the ingress of each interface with such a filter.
    ///
    /// # Errors
    /// The kernel refuses it.
    pub fn classifier(&self) -> io::Result<Program> {
        Program::load(&code::classifier(&self.maps), ProgramType::Classifier)
    }

    /// Gives a frame's flow a record, if its path allows that and `reaches` accepts its egress port. Has no effect on
    /// the data plane. Returns whether the previous record has forwarded a packet since the last offer.
    pub fn offer(
        &mut self,
        batch: &mut Batch<'_, '_>,
        ingress: u16,
        frame: &[u8],
        now_us: u64,
        reaches: impl Fn(u16) -> bool,
    ) -> bool {
        let Some(number) = Flow::of(ingress, frame).map(Flow::record) else { return false };
        let dataplane = batch.dataplane;
        if !self.has_shapes_of(dataplane) {
            self.forget_shapes();
            self.tallies = Some(dataplane.tallies.for_worker());
        }

        self.collect_record(dataplane, number, Afterwards::Keep);
        if let Some((FlowShape { shape, values }, installed)) = batch.record_path(Packet::new(frame, ingress, now_us))
            && reaches(installed.egress)
            && let Some(shape) = self.shape_number(shape, dataplane)
        {
            self.revoke(dataplane, number);
            self.write_record(number, shape, &values);
            self.installed.insert(number, installed);
        }
        std::mem::take(&mut self.was_used[number])
    }

    /// Whether the shapes are those of this data plane.
    fn has_shapes_of(&self, dataplane: &Dataplane) -> bool {
        self.tallies.as_ref().is_some_and(|tallies| tallies.belongs_to(&dataplane.tallies))
    }

    /// Fills a record that is not valid, and then makes it valid.
    fn write_record(&self, number: usize, shape: u32, values: &[u64]) {
        let words = self.maps.record(number);
        words[record::SHAPE].store(shape.into(), Relaxed);
        for (word, value) in words[record::VALUES..].iter().zip(values) {
            word.store(*value, Relaxed);
        }
        words[record::STATE].fetch_add(record::VERSION, SeqCst);
    }

    /// The number of a shape, which is loaded unless it is known. `None` if the kernel refuses it, or there are too
    /// many.
    fn shape_number(&mut self, shape: Shape, dataplane: &Dataplane) -> Option<u32> {
        if let Some(known) = self.shapes.get(&shape) {
            return *known;
        }
        if self.shapes.len() == MAX_SHAPES {
            return None;
        }

        let number = self.shapes.len() as u32;
        let loaded = self.load(&shape, number, dataplane);
        tracing::trace!(target: LOG_TARGET, number, ?shape, "a path for the kernel");
        if let Err(error) = &loaded {
            tracing::warn!(target: LOG_TARGET, %error, "the kernel refuses a path: its packets stay with the workers");
        }

        let accepted = if loaded.is_ok() { Some(number) } else { None };
        self.shapes.insert(shape, accepted);
        accepted
    }

    /// Loads the program of a shape, and makes it the target of tail calls with this number.
    fn load(&self, shape: &Shape, number: u32, dataplane: &Dataplane) -> io::Result<()> {
        let mut registers = BTreeMap::new();
        for node in &shape.graph.nodes {
            if let Node::Cell(register, _) = node {
                let _between_packets = dataplane.lock_registers();
                registers.insert(*register, dataplane.registers[usize::from(*register)].share()?);
            }
        }

        let program = Program::load(&code::shape(&self.maps, shape, registers, self.mode), self.program_type())?;
        self.maps.shapes.insert(&number.to_ne_bytes(), &program.descriptor().to_ne_bytes())
    }

    /// Frees the programs, and with them their registers. No record is valid.
    fn forget_shapes(&mut self) {
        for (_, number) in self.shapes.drain() {
            if let Some(number) = number {
                self.maps.shapes.remove(&number.to_ne_bytes());
            }
        }
    }

    /// Brings all counters up to date, and removes idle records.
    pub fn collect(&mut self, dataplane: &Dataplane) {
        let idle_since = dataplane.clock().now_us().saturating_sub(IDLE_US);
        for number in self.installed.keys().copied().collect::<Vec<_>>() {
            self.collect_record(dataplane, number, Afterwards::Keep);
            if self.installed[&number].used_at_us < idle_since {
                self.revoke(dataplane, number);
            }
        }
    }

    /// Returns all flows to the workers, with their counters up to date.
    pub fn revoke_all(&mut self, dataplane: &Dataplane) {
        while let Some((&number, _)) = self.installed.first_key_value() {
            self.revoke(dataplane, number);
        }
    }

    fn revoke(&mut self, dataplane: &Dataplane, number: usize) {
        self.collect_record(dataplane, number, Afterwards::Revoke);
        self.installed.remove(&number);
    }

    /// Moves the counts of a valid record to the ports' totals and to the counters of its path.
    fn collect_record(&mut self, dataplane: &Dataplane, number: usize, afterwards: Afterwards) {
        let Some(installed) = self.installed.get_mut(&number) else { return };

        // One exchange takes the counts and, by the next version, revokes the record. So no packet goes uncounted.
        let state = &self.maps.record(number)[record::STATE];
        let version = state.load(Relaxed) & !(record::VERSION - 1);
        let next_version =
            if afterwards == Afterwards::Revoke { version.wrapping_add(record::VERSION) } else { version };
        let counted = state.swap(next_version, SeqCst) - version;
        let frames = counted / record::FRAME;
        let bytes = counted % record::FRAME;
        if frames == 0 {
            return;
        }

        self.was_used[number] = true;
        installed.used_at_us = dataplane.clock().now_us();

        let sent_bytes = bytes.wrapping_add_signed(installed.growth * frames.cast_signed());
        add_to_total(&mut self.totals.entry(installed.ingress).or_default().received, frames, bytes);
        add_to_total(&mut self.totals.entry(installed.egress).or_default().sent, frames, sent_bytes);

        for count in &installed.counts {
            match *count {
                Count::Entry { table, cell } => add_to_counter(dataplane.entry_counter(table, cell), frames, bytes),
                Count::Counter { counter, index } => {
                    add_to_counter(dataplane.counters[counter].get(index), frames, bytes)
                }
                Count::Tally { table, hit } => {
                    if let Some(tally) = self.tallies.as_ref().and_then(|tallies| tallies.counts().get(table)) {
                        tally[usize::from(hit)].fetch_add(frames, Relaxed);
                    }
                }
            }
        }
    }
}

fn add_to_total([total_frames, total_bytes]: &mut [u64; 2], frames: u64, bytes: u64) {
    *total_frames += frames;
    *total_bytes += bytes;
}

fn add_to_counter(counter: Option<&Counter>, frames: u64, bytes: u64) {
    if let Some(counter) = counter {
        counter.packets.fetch_add(frames, Relaxed);
        counter.bytes.fetch_add(bytes, Relaxed);
    }
}

impl Batch<'_, '_> {
    /// Interprets a packet without any effect, and records its path. `None` if the kernel cannot take that path.
    fn record_path(&mut self, packet: Packet<'_>) -> Option<(FlowShape, InstalledFlow)> {
        let Packet { frame, ingress_port: ingress, now_us, .. } = packet;
        // The kernel has neither traces nor egress queues.
        if self.flags != 0 || frame.len() > MAX_FRAME {
            return None;
        }

        // The lock keeps the registers unchanged during the recording.
        let (mut machine, parts) = self.machine(packet);
        machine.register_lock = Some(machine.dataplane.lock_registers());
        let mut recording = Recording::of(&mut machine)?;
        machine.register_lock = None;

        // SAFETY: the packet has just run in these slots.
        let length = unsafe { deparse(machine.program, None, machine.slots, &machine.packet, parts.out) };
        let (received, payload) = frame.split_at(recording.received_len);
        let sent = &parts.out[..length - payload.len()];

        let egress = machine.packet.port;
        let flow_shape = recording.split_off_flow_values(ingress, egress, Headers { received, sent })?;
        let installed = InstalledFlow {
            ingress,
            egress,
            priority: machine.packet.priority,
            growth: sent.len() as i64 - received.len() as i64,
            counts: recording.counts,
            used_at_us: now_us,
        };
        Some((flow_shape, installed))
    }
}
