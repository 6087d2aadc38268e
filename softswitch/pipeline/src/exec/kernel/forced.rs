//! [`FlowCaching::Kernel`](crate::FlowCaching::Kernel): a worker has the kernel run each frame by a system call, so tests
//! need no interfaces and no busy flows. A frame tries the record of an earlier one before it gets its own.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dmux_kernel::bpf::program::Program;
use dmux_kernel::bpf::uapi::TCX_REDIRECT;

use super::maps::{MAX_SHAPES, port, switch};
use super::{Flow, KernelFlows, Mode};
use crate::LOG_TARGET;
use crate::exec::{Batch, Packet, RunResult, Verdict};

static PACKETS: AtomicU64 = AtomicU64::new(0);

/// The number of packets that the kernel has run in this way for this process.
pub fn forced_packets() -> u64 {
    PACKETS.load(Relaxed)
}

pub(in crate::exec) struct Forced {
    flows: KernelFlows,
    filters: BTreeMap<u16, Option<Program>>,
    /// Those of the tables that the records are from.
    stamps: Vec<u64>,
}

impl Forced {
    pub(in crate::exec) fn new() -> Option<Box<Self>> {
        let flows = KernelFlows::with(Mode::Forced)
            .inspect_err(|error| tracing::warn!(target: LOG_TARGET, %error, "the kernel path cannot be forced"))
            .ok()?;
        flows.maps.ports.chunks(port::WORDS).for_each(|words| words[port::LONGEST].store(u64::MAX, Relaxed));
        Some(Box::new(Self { flows, filters: BTreeMap::new(), stamps: Vec::new() }))
    }

    fn run(&mut self, batch: &mut Batch<'_, '_>, frame: &[u8], port: u16, now_us: u64) -> Option<RunResult> {
        let flow = Flow::of(port, frame).filter(|_| batch.flags == 0)?;
        let Self { flows, filters, stamps } = self;
        let is_own = flows.tallies.as_ref().is_some_and(|tallies| tallies.belongs_to(&batch.dp.tallies));
        if stamps != batch.side.stamps() || !is_own || flows.shapes.len() == MAX_SHAPES {
            flows.revoke_all(batch.dp);
            flows.forget_shapes();
            *stamps = batch.side.stamps().to_vec();
        }

        let maps = flows.maps.clone();
        maps.switch[switch::CLOCK_OFFSET].store(now_us.checked_mul(1000)?, Relaxed);
        let filter = filters.entry(port).or_insert_with(|| flows.filter(port, &[]).ok()).as_ref()?;
        let attempt = |out: &mut [u8]| {
            let (result, sent) = filter.run(frame, out).ok()?;
            maps.release(flow, 1);
            (result == TCX_REDIRECT).then_some(sent.len())
        };
        let length = attempt(&mut batch.worker.out).or_else(|| {
            flows.offer(batch, port, frame, now_us, |_| true);
            attempt(&mut batch.worker.out)
        })?;

        PACKETS.fetch_add(1, Relaxed);
        flows.collect_record(batch.dp, flow.record(), 0);
        let installed = &flows.installed[&flow.record()];
        let packet = Packet {
            verdict: Verdict::Sent,
            port: installed.egress,
            priority: installed.priority,
            ..Packet::new(frame, port, now_us)
        };
        Some(RunResult { sent: 0..length, ..RunResult::without_frame(&packet) })
    }
}

impl Batch<'_, '_> {
    /// `None` if the kernel leaves the frame to the worker.
    #[cold]
    pub(in crate::exec) fn run_in_kernel(&mut self, frame: &[u8], port: u16, now_us: u64) -> Option<RunResult> {
        let mut forced = self.worker.forced.take()?;
        let result = forced.run(self, frame, port, now_us);
        self.worker.forced = Some(forced);
        result
    }
}
