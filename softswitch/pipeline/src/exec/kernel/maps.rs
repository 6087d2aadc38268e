//! The eBPF maps of the [kernel path](super), which forwards the packets of busy flows so that they need not be copied
//! to the switch's threads, the *workers*. Each value of a map is an array of 64-bit words, and the modules below name
//! their indices.
//!
//! | map | a value for each | content |
//! | --- | --- | --- |
//! | records | busy flow | the number of its shape, the values that the shape needs, and its counts |
//! | ports | egress port | its interface, and the state of its link |
//! | switch | (one) | the clock |
//! | scratch | processor | the current packet |
//! | shapes | path through the P4 program | the eBPF program that all flows on that path share |
//!
//! The first three are mapped into this process, which reads and writes their words without system calls.
//!
//! Three programs handle a packet in turn, and pass their results on in the scratch map: the socket *filter* finds the
//! record, the *shape* computes the new headers, and the tc *classifier* writes them and sends the packet.

use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, Release};

use dmux_kernel::bpf::shared::Words;
use dmux_kernel::bpf::{Map, per_processor};

use super::frame::{Flow, MAX_HEADERS};

/// Bits of a record's number.
pub(super) const RECORD_BITS: u32 = 13;
/// Maximum flows in the kernel.
pub const RECORDS: usize = 1 << RECORD_BITS;
/// Ports with higher numbers stay with the workers. `egress_spec` has nine bits.
pub const PORTS: usize = 512;
/// Maximum shapes of one P4 program.
pub(super) const MAX_SHAPES: usize = 256;
/// Maximum nodes of a shape's expressions.
pub(super) const MAX_NODES: usize = 768;

/// A flow's record.
pub(super) mod record {
    /// A version, which is odd while the record is valid, and the counts of what the record has forwarded:
    ///
    /// ```text
    ///   │ version: 9 bits │ frames: 22 bits │ bytes: 33 bits │
    /// ```
    /// A packet is forwarded only if it can add itself by a compare-and-swap with the word that it began with. So none
    /// uses a record that has been revoked meanwhile.
    pub const STATE: usize = 0;
    /// One frame in the state.
    pub const FRAME: u64 = 1 << 33;
    /// One version in the state. It is also the bit that is set while the record is valid.
    pub const VERSION: u64 = 1 << 55;
    /// The highest bits of both counts. With one of them set, packets go to the workers until the counts are collected.
    pub const FULL: u64 = (VERSION | FRAME) >> 1;
    /// Packets of the flow that the workers have yet to send. The kernel does not overtake them.
    pub const PENDING: usize = 1;
    /// The number of the flow's shape.
    pub const SHAPE: usize = 2;
    /// The first of the flow's values.
    pub const VALUES: usize = 3;
    /// Length of a record.
    pub const WORDS: usize = 128;
}

/// An egress port. The workers limit the port's rate by the same words, so that they and the kernel together keep to
/// it.
pub mod port {
    /// The rate of the link, bit/s. 0: none.
    pub const RATE: usize = 0;
    /// The time at which the link is free, in nanoseconds since the switch started.
    pub const FREE_AT: usize = 1;
    /// The number of workers with frames that wait for the link.
    pub const WAITING: usize = 2;
    /// The longest frame; 0 while the kernel may send none.
    pub const LONGEST: usize = 3;
    /// The interface's index; 0 for a port without the kernel path.
    pub const INTERFACE: usize = 4;
    /// Length of a port's value.
    pub const WORDS: usize = 8;

    /// Bytes that a frame takes on the link for preamble, check sequence and gap.
    pub const FRAME_OVERHEAD: usize = 24;
    /// The length to which Ethernet pads a frame.
    pub const MIN_FRAME: usize = 60;
    /// Nanoseconds by which the lowest priority may run ahead of the link, which bridges a worker's wake-up.
    pub const LEAD: u64 = 2_000_000;
}

/// The whole switch.
pub(super) mod switch {
    /// The switch's time minus the kernel's, in nanoseconds.
    pub const CLOCK_OFFSET: usize = 0;
    /// Not 0 after a packet has been lost between the socket filter and the classifier.
    pub const IS_BYPASSED: usize = 1;
    /// Always 0, the key of the scratch map.
    pub const ZERO: usize = 2;
    pub const WORDS: usize = 3;
}

/// A processor's current packet.
pub(super) mod scratch {
    use super::{MAX_HEADERS, MAX_NODES};

    /// The key of a lookup in another map, which eBPF passes by address.
    pub const KEY: usize = 0;
    /// The ingress port.
    pub const INGRESS: usize = 1;
    /// The number of the flow's record.
    pub const RECORD: usize = 2;
    /// The record's state when the packet began.
    pub const STATE: usize = 3;
    /// The length of the frame or segment that is examined.
    pub const LENGTH: usize = 4;
    /// The length of the packet's longest segment.
    pub const LONGEST: usize = 5;
    /// The time on the switch's clock.
    pub const NOW_NS: usize = 6;
    /// The frames that the packet stands for: more than one if the kernel is still to segment it.
    pub const FRAMES: usize = 7;
    /// The bytes of these frames.
    pub const BYTES: usize = 8;
    /// The egress interface. If it is not 0, it and the following words tell the classifier how to send the packet.
    pub const INTERFACE: usize = 9;
    /// The length of the sent headers minus that of the received ones.
    pub const GROWTH: usize = 10;
    /// The length of the sent headers.
    pub const SENT_LENGTH: usize = 11;
    /// The position of an offloaded TCP or UDP checksum, or 0.
    pub const CHECKSUM_AT: usize = 12;
    /// The changes of that checksum's sum: by the addresses, and by the ports.
    pub const CHANGES: [usize; 2] = [13, 14];
    /// The bytes of the sent headers.
    pub const SENT: usize = 15;
    /// The bytes of the received headers.
    pub const RECEIVED: usize = SENT + MAX_HEADERS / 8;
    /// The results of nodes: those of a shape, and those of the code around it.
    pub const RESULTS: usize = RECEIVED + MAX_HEADERS / 8;
    pub const WORDS: usize = RESULTS + 2 * MAX_NODES;
}

/// The maps of one switch.
pub struct Maps {
    records: Words,
    /// The words of all ports.
    pub ports: Arc<Words>,
    pub(super) switch: Words,
    /// This and the next two are the descriptors of the words above, which own them.
    pub(super) records_map: RawFd,
    pub(super) ports_map: RawFd,
    pub(super) switch_map: RawFd,
    pub(super) scratch: OwnedFd,
    /// The descriptor of each shape's program by its number, for tail calls.
    pub(super) shapes: Map<4, 4>,
}

impl Maps {
    /// Creates the maps, all zero.
    pub(super) fn new() -> io::Result<Self> {
        let records = Words::new(RECORDS * record::WORDS);
        let ports = Words::new(PORTS * port::WORDS);
        let switch = Words::new(switch::WORDS);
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

    /// The words of a record.
    pub(super) fn record(&self, number: usize) -> &[AtomicU64] {
        &self.records[number * record::WORDS..][..record::WORDS]
    }

    /// The words of a port; `None` if its number is too high.
    #[inline]
    pub fn port(&self, number: u16) -> Option<&[AtomicU64]> {
        Some(self.ports.as_chunks::<{ port::WORDS }>().0.get(usize::from(number))?)
    }

    /// Notes that a worker has sent or dropped some packets of a flow. The kernel forwards the flow again once none is
    /// pending.
    pub fn release(&self, flow: Flow, packets: u64) {
        let pending = &self.record(flow.record())[record::PENDING];
        let _ = pending.try_update(Release, Relaxed, |pending| Some(pending.saturating_sub(packets)));
    }

    /// Stops waiting for packets, because some were lost on their way to the workers.
    pub fn release_all(&self) {
        for number in 0..RECORDS {
            self.record(number)[record::PENDING].store(0, Release);
        }
    }

    /// Whether the kernel path has ended, because packets no longer reach its classifier.
    pub fn is_bypassed(&self) -> bool {
        self.switch[switch::IS_BYPASSED].load(Relaxed) != 0
    }
}
