//! The maps of the eBPF programs, and the numbers of the words in their values.

use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, Release};

use dmux_kernel::bpf::shared::Words;
use dmux_kernel::bpf::{Map, per_processor};

use super::frame::{Flow, MAX_HEADERS};

pub(super) const RECORD_BITS: u32 = 13;
/// Maximum flows in the kernel.
pub const RECORDS: usize = 1 << RECORD_BITS;
/// Ports with higher numbers stay with the workers. `egress_spec` has nine bits.
pub const PORTS: usize = 512;
/// Maximum shapes of one P4 program, and nodes of each.
pub(super) const MAX_SHAPES: usize = 256;
pub(super) const MAX_NODES: usize = 768;

/// A flow's record.
pub(super) mod record {
    /// From the highest bits: a version, which is odd while the record is valid; forwarded frames; their bytes. A packet
    /// is forwarded only if it can exchange the word that it began with, so none uses a record that has been revoked.
    pub const STATE: usize = 0;
    pub const FRAME: u64 = 1 << 33;
    pub const VERSION: u64 = 1 << 55;
    /// The highest bits of both counts.
    pub const FULL: u64 = (VERSION | FRAME) >> 1;
    /// Packets that the workers have yet to send.
    pub const PENDING: usize = 1;
    pub const SHAPE: usize = 2;
    pub const VALUES: usize = 3;
    pub const WORDS: usize = 128;
}

/// An egress port. Its line is that of the workers' shaper.
pub mod port {
    /// The rate of the line, bit/s. 0: none.
    pub const RATE: usize = 0;
    /// The time at which the line is free, in nanoseconds since the switch started.
    pub const FREE_AT: usize = 1;
    /// The number of workers with frames that wait for the line.
    pub const WAITING: usize = 2;
    /// The longest frame; 0 while the kernel may send none.
    pub const LONGEST: usize = 3;
    /// The interface's index; 0 for a port without the kernel path.
    pub const INTERFACE: usize = 4;
    pub const WORDS: usize = 8;

    /// Bytes of preamble, check sequence and gap, and the length to which Ethernet pads a frame.
    pub const FRAME_OVERHEAD: usize = 24;
    pub const MIN_FRAME: usize = 60;
    /// Lead of the lowest priority over the line, which bridges a worker's wake-up.
    pub const LEAD: u64 = 2_000_000;
}

/// The whole switch.
pub(super) mod switch {
    /// The switch's time minus the kernel's, in nanoseconds.
    pub const CLOCK_OFFSET: usize = 0;
    /// Not 0 after a packet has been lost between the socket filter and the classifier.
    pub const IS_BYPASSED: usize = 1;
    /// The key of the scratch map.
    pub const ZERO: usize = 2;
    pub const WORDS: usize = 3;
}

/// A processor's current packet.
pub(super) mod scratch {
    use super::{MAX_HEADERS, MAX_NODES};

    pub const KEY: usize = 0;
    pub const INGRESS: usize = 1;
    pub const RECORD: usize = 2;
    pub const STATE: usize = 3;
    /// The length of the frame or segment that is examined, and of the packet's longest one.
    pub const LENGTH: usize = 4;
    pub const LONGEST: usize = 5;
    pub const NOW_NS: usize = 6;
    pub const FRAMES: usize = 7;
    pub const BYTES: usize = 8;
    /// The egress interface. If it is not 0, the following words are an order for the classifier.
    pub const INTERFACE: usize = 9;
    pub const GROWTH: usize = 10;
    pub const SENT_LENGTH: usize = 11;
    /// The position of an offloaded checksum, or 0; and the changes of its sum by addresses and by ports.
    pub const CHECKSUM_AT: usize = 12;
    pub const CHANGES: [usize; 2] = [13, 14];
    /// The headers.
    pub const SENT: usize = 15;
    pub const RECEIVED: usize = SENT + MAX_HEADERS / 8;
    /// The results of nodes: those of a shape, and those of the code around it.
    pub const RESULTS: usize = RECEIVED + MAX_HEADERS / 8;
    pub const WORDS: usize = RESULTS + 2 * MAX_NODES;
}

pub struct Maps {
    records: Words,
    pub ports: Arc<Words>,
    pub(super) switch: Words,
    pub(super) records_map: RawFd,
    pub(super) ports_map: RawFd,
    pub(super) switch_map: RawFd,
    pub(super) scratch: OwnedFd,
    pub(super) shapes: Map<4, 4>,
}

impl Maps {
    pub(super) fn new() -> io::Result<Self> {
        let [records, ports, switch] = [RECORDS * record::WORDS, PORTS * port::WORDS, switch::WORDS].map(Words::new);
        Ok(Self {
            records_map: records.share(record::WORDS)?,
            ports_map: ports.share(port::WORDS)?,
            switch_map: switch.share(switch::WORDS)?,
            scratch: per_processor(8 * scratch::WORDS as u32)?,
            shapes: Map::programs(MAX_SHAPES as u32)?,
            records,
            ports: Arc::new(ports),
            switch,
        })
    }

    pub(super) fn record(&self, number: usize) -> &[AtomicU64] {
        &self.records[number * record::WORDS..][..record::WORDS]
    }

    #[inline]
    pub fn port(&self, number: u16) -> Option<&[AtomicU64]> {
        self.ports.chunks_exact(port::WORDS).nth(number.into())
    }

    /// Notes that a worker is done with some packets.
    pub fn release(&self, flow: Flow, packets: u64) {
        let pending = &self.record(flow.record())[record::PENDING];
        let _ = pending.fetch_update(Release, Relaxed, |pending| Some(pending.saturating_sub(packets)));
    }

    /// Stops waiting for packets, because some were lost on their way to the workers.
    pub fn release_all(&self) {
        (0..RECORDS).for_each(|number| self.record(number)[record::PENDING].store(0, Release));
    }

    /// Whether the kernel path has ended, because packets no longer reach its classifier.
    pub fn is_bypassed(&self) -> bool {
        self.switch[switch::IS_BYPASSED].load(Relaxed) != 0
    }
}
