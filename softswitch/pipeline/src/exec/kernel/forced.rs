//! A test mode, [`FlowCaching::Kernel`](crate::FlowCaching::Kernel). The [kernel path](super) forwards the packets of
//! busy flows in eBPF, so that they need not be copied to the switch's threads, the *workers*. In this mode a worker
//! instead has the kernel run each of its frames by a system call (`BPF_PROG_TEST_RUN`), so tests need no interfaces
//! and no busy flows.
//!
//! The kernel forwards a flow by its *record*, which is made from one packet and has *guards*: the conditions under
//! which later packets take the same way. A frame first tries the record that an earlier frame has left, which tests
//! the guards. If the kernel refuses it, the frame gets a record of its own and tries again. If that fails, too, the
//! worker runs it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dmux_kernel::bpf::program::Program;
use dmux_kernel::bpf::uapi::TCX_REDIRECT;

use super::maps::{MAX_SHAPES, Maps, port, switch};
use super::{Afterwards, Flow, KernelFlows, Mode};
use crate::LOG_TARGET;
use crate::exec::{Batch, Packet, RunResult, Verdict};

static PACKETS: AtomicU64 = AtomicU64::new(0);

/// The number of packets that the kernel has run in this way for this process.
pub fn forced_packets() -> u64 {
    PACKETS.load(Relaxed)
}

/// The kernel path of one worker.
pub(in crate::exec) struct ForcedKernelPath {
    flows: KernelFlows,
    /// The filter of each ingress port; `None` if the kernel has refused it.
    filters: BTreeMap<u16, Option<Program>>,
    /// The stamps of the tables that the records are from. Each write changes a table's stamp.
    stamps: Vec<u64>,
}

impl ForcedKernelPath {
    /// `None`, after a warning, if the process may not use eBPF.
    pub(in crate::exec) fn new() -> Option<Box<Self>> {
        let flows = match KernelFlows::with_mode(Mode::Forced) {
            Ok(flows) => flows,
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "the kernel path cannot be forced");
                return None;
            }
        };

        // Every port takes frames of any length.
        for words in flows.maps.ports.chunks(port::WORDS) {
            words[port::LONGEST].store(u64::MAX, Relaxed);
        }
        Some(Box::new(Self { flows, filters: BTreeMap::new(), stamps: Vec::new() }))
    }

    fn run(&mut self, batch: &mut Batch<'_, '_>, frame: &[u8], port: u16, now_us: u64) -> Option<RunResult> {
        // The kernel has neither traces nor egress queues.
        if batch.flags != 0 {
            return None;
        }
        let flow = Flow::of(port, frame)?;
        self.forget_stale_records(batch);

        let flows = &mut self.flows;
        flows.maps.switch[switch::CLOCK_OFFSET].store(now_us.checked_mul(1000)?, Relaxed);
        let filter = self.filters.entry(port).or_insert_with(|| flows.filter(port, &[]).ok()).as_ref()?;

        let length = match forward(filter, &flows.maps, flow, frame, &mut batch.worker.out) {
            Some(length) => length,
            None => {
                flows.offer(batch, port, frame, now_us, |_| true);
                forward(filter, &flows.maps, flow, frame, &mut batch.worker.out)?
            }
        };

        PACKETS.fetch_add(1, Relaxed);
        flows.collect_record(batch.dataplane, flow.record(), Afterwards::Keep);
        let installed = &flows.installed[&flow.record()];
        let packet = Packet {
            verdict: Verdict::Sent,
            port: installed.egress,
            priority: installed.priority,
            ..Packet::new(frame, port, now_us)
        };
        Some(RunResult { sent: 0..length, ..RunResult::without_frame(&packet) })
    }

    /// Starts afresh after a write of the tables, for another data plane, and when there is no room for more shapes,
    /// the eBPF programs that the records refer to.
    fn forget_stale_records(&mut self, batch: &Batch<'_, '_>) {
        let has_changed = self.stamps != batch.side.stamps() || !self.flows.has_shapes_of(batch.dataplane);
        if has_changed || self.flows.shapes.len() == MAX_SHAPES {
            self.flows.revoke_all(batch.dataplane);
            self.flows.forget_shapes();
            self.stamps = batch.side.stamps().to_vec();
        }
    }
}

/// Runs a frame through a filter. Returns the length of the frame in `out`, if the kernel would have sent it.
fn forward(filter: &Program, maps: &Maps, flow: Flow, frame: &[u8], out: &mut [u8]) -> Option<usize> {
    let (result, sent) = filter.run(frame, out).ok()?;
    // The filter has counted a refused frame as on its way to a worker. The kernel would not let the flow's next frame
    // overtake it.
    maps.release(flow, 1);
    (result == TCX_REDIRECT).then_some(sent.len())
}

impl Batch<'_, '_> {
    /// The result of a frame that the kernel has forwarded; `None` if it leaves the frame to the worker.
    #[cold]
    pub(in crate::exec) fn run_in_kernel(&mut self, frame: &[u8], port: u16, now_us: u64) -> Option<RunResult> {
        let mut forced = self.worker.forced_kernel_path.take()?;
        let result = forced.run(self, frame, port, now_us);
        self.worker.forced_kernel_path = Some(forced);
        result
    }
}
