//! State shared by the packet threads, the P4Runtime server and the [`Switch`](crate::Switch).

pub mod stream;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::stream_message_response::Update;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::Code;

use crate::entities::config::{Compile, ForwardingPipeline};
use crate::entities::digest;
use crate::entities::error::Refused;
use crate::kernel_path::{KernelPath, Pause};
use crate::pipeline::{EgressQueues, Target, WorkerStats};
use crate::ports::tx::AllPortCounters;
use crate::ports::wake::Waker;
use crate::ports::{MAX_FRAME, PortId, PortStates};
use crate::saved_registers::StateDirectory;
use crate::trace::{TraceConfig, Tracer};
use stream::Primaries;

/// Maximum packet-outs queued for the worker. Further ones are rejected.
pub const INJECT_QUEUE: usize = 1024;

/// Frames, packet-ins and digest lists of the whole switch, sent to the controller or dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SwitchStatistics {
    /// Frames dropped because no pipeline was loaded.
    pub no_pipeline: u64,
    /// Frames dropped because the program sent them to a port that does not exist.
    pub no_such_port: u64,
    /// Packet-ins sent to a primary. One that the primaries of two roles receive counts twice.
    pub packet_ins: u64,
    /// Packet-ins dropped because no connected primary's role receives them.
    pub packet_ins_without_primary: u64,
    /// Packet-ins dropped because a primary's queue was full.
    pub packet_ins_overflowed: u64,
    /// Packet-ins dropped because they were shorter than the program's packet-in header.
    pub packet_ins_too_short: u64,
    /// Digest lists sent to a primary.
    pub digest_lists: u64,
    /// Digest lists dropped because there was no primary, or its queue was full. Their samples may be sent again.
    pub digest_lists_dropped: u64,
}

#[derive(Debug, Default)]
pub(crate) struct SwitchCounters {
    pub(crate) no_pipeline: AtomicU64,
    pub(crate) no_such_port: AtomicU64,
    packet_ins: AtomicU64,
    packet_ins_without_primary: AtomicU64,
    packet_ins_overflowed: AtomicU64,
    packet_ins_too_short: AtomicU64,
    digest_lists: AtomicU64,
    digest_lists_dropped: AtomicU64,
}

impl SwitchCounters {
    pub(crate) fn read(&self) -> SwitchStatistics {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SwitchStatistics {
            no_pipeline: get(&self.no_pipeline),
            no_such_port: get(&self.no_such_port),
            packet_ins: get(&self.packet_ins),
            packet_ins_without_primary: get(&self.packet_ins_without_primary),
            packet_ins_overflowed: get(&self.packet_ins_overflowed),
            packet_ins_too_short: get(&self.packet_ins_too_short),
            digest_lists: get(&self.digest_lists),
            digest_lists_dropped: get(&self.digest_lists_dropped),
        }
    }
}

/// State with the lifetime of the switch that several threads use.
pub(crate) struct Shared {
    started: Instant,
    state_directory: Option<Arc<StateDirectory>>,
    pub(crate) cpu_port: PortId,
    /// The live pipeline.
    pub(crate) live: ArcSwapOption<ForwardingPipeline>,
    /// Notified after a write or a commit, which may have brought an earlier idle timeout.
    pub(crate) entries_changed: Notify,
    /// The primaries' streams, which receive packet-ins and notifications.
    pub(crate) primaries: Arc<Primaries>,
    /// The target options for programs.
    pub(crate) target: Target,
    compile: Compile,
    pub(crate) kernel: Option<Arc<KernelPath>>,
    /// The packet tracer, if tracing is enabled.
    pub(crate) tracer: Option<Mutex<Tracer>>,
    /// One for each worker, by its index.
    pub(crate) worker_stats: Vec<Mutex<WorkerStats>>,
    /// One for each worker, by its index.
    pub(crate) wakers: Vec<Arc<Waker>>,
    pub(crate) port_states: Arc<PortStates>,
    pub(crate) carried: Arc<AllPortCounters>,
    /// Held while a pipeline gets the port states, so that it gets them in order.
    port_update_lock: Mutex<()>,
    pub(crate) counters: SwitchCounters,
    /// The egress queues, for ports that have any.
    pub(crate) queues: Arc<EgressQueues>,
    pub(crate) stopping: AtomicBool,
    injected: SyncSender<Vec<u8>>,
    /// Set to true when a worker has ended, regularly or by a panic.
    pub(crate) worker_ended: watch::Sender<bool>,
}

impl Shared {
    /// The state for a switch with `workers` workers, and the packet-outs for the first of them.
    pub(crate) fn new(
        cpu_port: PortId,
        target: Target,
        compile: Compile,
        trace: Option<TraceConfig>,
        workers: usize,
        kernel_path: bool,
        state_directory: Option<Arc<StateDirectory>>,
    ) -> io::Result<(Arc<Self>, Receiver<Vec<u8>>)> {
        let (injected, injected_out) = mpsc::sync_channel(INJECT_QUEUE);
        let wakers = (0..workers).map(|_| Waker::new().map(Arc::new)).collect::<Result<Vec<_>, _>>()?;
        let started = state_directory.as_ref().map_or_else(Instant::now, |directory| directory.clock_start());
        let why = "it needs CAP_BPF and CAP_NET_ADMIN outside of a user namespace";
        let kernel = kernel_path.then(|| KernelPath::new(|| started.elapsed().as_nanos() as u64));
        let kernel = kernel
            .and_then(|path| path.inspect_err(|error| tracing::info!(%error, "no kernel path: {why}")).ok())
            .map(Arc::new);

        let shared = Arc::new(Self {
            started,
            state_directory,
            cpu_port,
            live: ArcSwapOption::empty(),
            entries_changed: Notify::new(),
            primaries: Arc::default(),
            target,
            compile,
            tracer: trace.map(Tracer::new).transpose()?.map(Mutex::new),
            worker_stats: (0..workers).map(|_| Mutex::default()).collect(),
            wakers,
            port_states: Arc::default(),
            carried: Arc::new(AllPortCounters::with(kernel.as_ref())),
            kernel,
            port_update_lock: Mutex::default(),
            counters: SwitchCounters::default(),
            queues: Arc::new(EgressQueues::new(target.priority_queues)),
            stopping: AtomicBool::new(false),
            injected,
            worker_ended: watch::channel(false).0,
        });
        // Weak, because `shared` owns the port states, which own this callback.
        let listener = Arc::downgrade(&shared);
        shared.port_states.on_change(move || {
            if let Some(shared) = listener.upgrade() {
                shared.update_pipeline_ports();
            }
        });
        Ok((shared, injected_out))
    }

    pub(crate) async fn packet_thread_ended(&self) {
        // `self` has the sender, so the channel cannot be closed.
        let _ = self.worker_ended.subscribe().wait_for(|ended| *ended).await;
    }

    /// Nanoseconds since the switch started: the clock of all its parts.
    pub(crate) fn now(&self) -> u64 {
        // Wraps after 584 years.
        self.started.elapsed().as_nanos() as u64
    }

    /// Makes a pipeline for this switch. It is not yet live.
    pub(crate) fn load(&self, config: v1::ForwardingPipelineConfig) -> Result<ForwardingPipeline, Refused> {
        // The clock is not `self`, because the pipeline would keep it alive.
        ForwardingPipeline::compiled_by(self.compile, config, Arc::new(self.started), self.target)
    }

    /// Gives a pipeline the registers that the switch's last process has saved, if it is to become the first live one.
    pub(crate) fn restore_registers(&self, pipeline: &ForwardingPipeline) {
        if let Some(directory) = &self.state_directory
            && self.live.load().is_none()
        {
            directory.restore(pipeline);
        }
    }

    /// Makes a pipeline the live one.
    pub(crate) fn commit(&self, pipeline: Arc<ForwardingPipeline>) {
        let telling = self.port_update_lock.lock();
        pipeline.dataplane.set_ports(self.ports());
        // Already set if the pipeline was live before. There is one value per switch.
        let _ = pipeline.carried.set(self.carried.clone());
        if let Some(kernel) = &self.kernel {
            kernel.set_pipeline(pipeline.clone());
        }
        self.live.store(Some(pipeline));
        drop(telling);
        self.entries_changed.notify_one();
        self.wake_all();
    }

    /// Keeps all packets with the workers while something changes that the kernel's records rest on.
    pub(crate) fn pause_kernel(&self) -> Option<Pause<'_>> {
        self.kernel.as_deref().map(KernelPath::pause)
    }

    /// Brings counters up to date. Returns the number of packets that the kernel has forwarded.
    pub(crate) fn collect_from_kernel(&self) -> u64 {
        self.kernel.iter().flat_map(|path| path.collect().into_values()).map(|totals| totals.received[0]).sum()
    }

    /// All ports, and whether each is up. The CPU port always is.
    pub(crate) fn ports(&self) -> BTreeMap<PortId, bool> {
        let mut all = self.port_states.all();
        all.insert(self.cpu_port, true);
        all
    }

    /// Sends the port states to the pipeline, for watched ports of group members and for backup replicas.
    fn update_pipeline_ports(&self) {
        let _telling = self.port_update_lock.lock();
        if let Some(pipeline) = self.live.load_full() {
            pipeline.dataplane.set_ports(self.ports());
        }
    }

    /// Wakes the worker that processes packet-outs and egress queues.
    pub(crate) fn wake_first(&self) {
        self.wakers[0].wake();
    }

    pub(crate) fn wake_all(&self) {
        self.wakers.iter().for_each(|waker| waker.wake());
    }

    /// Queues a frame received on the CPU port.
    pub(crate) fn inject(&self, frame: Vec<u8>) -> Result<(), Refused> {
        if frame.len() > MAX_FRAME {
            return Err(Refused::invalid(format!(
                "the packet with its header has {} bytes; the maximum is {MAX_FRAME}",
                frame.len()
            )));
        }
        self.injected.try_send(frame).map_err(|e| match e {
            TrySendError::Full(_) => Refused::new(
                Code::ResourceExhausted,
                format!("{INJECT_QUEUE} packet-outs are queued: send more slowly"),
            ),
            TrySendError::Disconnected(_) => Refused::new(Code::Unavailable, "the switch is shutting down"),
        })?;
        self.wake_first();
        Ok(())
    }

    /// Sends a frame from the CPU port to the primary of each role that receives it.
    pub(crate) fn packet_in(&self, pipeline: &ForwardingPipeline, frame: &[u8]) {
        let count = |counter: &AtomicU64| counter.fetch_add(1, Ordering::Relaxed);
        let listeners = self.primaries.load();
        if listeners.is_empty() {
            count(&self.counters.packet_ins_without_primary);
            return;
        }
        let Some((metadata, payload)) = pipeline.binding.packet_in.split(Bytes::copy_from_slice(frame)) else {
            count(&self.counters.packet_ins_too_short);
            return;
        };
        let mut wanted = false;
        for listener in listeners.iter().filter(|l| l.access.receives(&metadata)) {
            wanted = true;
            let packet = v1::PacketIn { payload: payload.clone(), metadata: metadata.clone() };
            let sent = listener.sender.try_send(Update::Packet(packet));
            count(if sent { &self.counters.packet_ins } else { &self.counters.packet_ins_overflowed });
        }
        if !wanted {
            count(&self.counters.packet_ins_without_primary);
        }
    }

    /// Sends digest lists that are due to the primary of each role that receives them.
    #[cold]
    pub(crate) fn send_digests(&self, pipeline: &ForwardingPipeline, now: u64) {
        let count = |counter: &AtomicU64| counter.fetch_add(1, Ordering::Relaxed);
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // The timestamp is 0 after the year 2262.
        let timestamp = i64::try_from(since_epoch.as_nanos()).unwrap_or(0);
        let listeners = self.primaries.load();
        for list in pipeline.dataplane.digests().take(now) {
            let mut sent = false;
            if let Some(message) = digest::encode(pipeline, &list, timestamp) {
                for listener in listeners.iter().filter(|l| l.access.covers(message.digest_id)) {
                    sent |= listener.sender.try_send(Update::Digest(message.clone()));
                }
            }
            if sent {
                count(&self.counters.digest_lists);
            } else {
                count(&self.counters.digest_lists_dropped);
                pipeline.dataplane.digests().forget(list.digest, list.id);
            }
        }
    }
}
