//! The way of a batch of frames from their port through the pipeline to their egress ports.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use dmux_wire::offload::Train;

use super::Ports;
use crate::entities::config::ForwardingPipeline;
use crate::pipeline;
use crate::ports::{Deliver, PortId};
use crate::shared::Shared;

/// The consumer of a port's received frames.
pub(super) struct FrameReceiver<'a> {
    pub forward: BatchContext<'a>,
    /// `None` for a port without the kernel path.
    pub busy_flows: Option<&'a mut super::BusyFlows>,
    pub port: PortId,
    /// The port's index in `Ports::tx`.
    pub index: usize,
    pub bytes: u64,
    /// Whether the device marks frames with a common timestamp.
    pub is_stamped: bool,
}

impl Deliver for FrameReceiver<'_> {
    #[inline]
    fn deliver(&mut self, frame: &[u8]) {
        if !self.is_stamped {
            self.forward.now = self.forward.shared.now();
        }
        self.bytes += frame.len() as u64;
        if let Some(observer) = self.forward.ports.tx.get_mut(self.index).and_then(|tx| tx.observer.as_mut()) {
            observer.received(frame);
        }
        if let Some(flows) = &mut self.busy_flows {
            flows.count(self.port, frame, 1);
        }
        self.forward.process(self.port, frame);
    }

    fn deliver_train(&mut self, train: &Train<'_>) -> bool {
        let BatchContext { shared, ports, pipeline: Some((pipeline, batch)), now } = &mut self.forward else {
            return false;
        };
        // Captures and traces show each frame.
        if shared.tracer.is_some() || ports.tx.get(self.index).is_some_and(|tx| tx.observer.is_some()) {
            return false;
        }
        let mut out = |egress, train: &Train<'_>| {
            let priority = ports.priority.load(Ordering::Relaxed);
            match ports.get(egress) {
                Some(port) => port.send_train(*now, priority, train),
                None => train.for_each_frame(|frame| send(shared, ports, pipeline, *now, egress, frame)),
            }
        };
        let has_passed = pipeline::internal::process_train(batch, self.port, train, *now / 1000, &mut out);
        if has_passed {
            if let Some(flows) = &mut self.busy_flows {
                flows.count(self.port, train.first(), train.frames());
            }
            self.bytes += (train.frames() * train.first().len()) as u64;
        }
        has_passed
    }

    fn begin_packet(&mut self) {
        if let Some(flows) = &mut self.busy_flows {
            flows.is_first = true;
        }
    }

    fn arrived(&mut self) {
        self.is_stamped = true;
        self.forward.now = self.forward.shared.now();
    }

    #[inline]
    fn prefetch(&mut self, frame: &[u8]) {
        if let Some((_, batch)) = &mut self.forward.pipeline {
            batch.prefetch(frame);
        }
    }
}

/// The context for processing a batch of frames.
pub(super) struct BatchContext<'a> {
    shared: &'a Shared,
    ports: &'a mut Ports,
    /// The pipeline, with its tables locked for the batch.
    pipeline: Option<(&'a ForwardingPipeline, pipeline::Batch<'a, 'a>)>,
    /// Timestamp of the frames. It is read after they have arrived: a worker may be preempted for milliseconds at any
    /// point, and an earlier timestamp would make round trips and emulated delays too short.
    pub now: u64,
}

impl<'a> BatchContext<'a> {
    pub fn new(
        shared: &'a Shared,
        ports: &'a mut Ports,
        current: &'a mut Option<(Arc<ForwardingPipeline>, pipeline::Worker)>,
    ) -> Self {
        let pipeline = current.as_mut().map(|(pipeline, machine)| (&**pipeline, machine.batch(&pipeline.dataplane)));
        Self { shared, ports, pipeline, now: 0 }
    }

    /// Runs a frame through the pipeline, and sends the results.
    #[inline]
    pub fn process(&mut self, ingress: PortId, frame: &[u8]) {
        let Some((pipeline, batch)) = &mut self.pipeline else {
            self.shared.counters.no_pipeline.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let microseconds = self.now / 1000;
        let mut out = |egress: u16, frame: &[u8]| send(self.shared, self.ports, pipeline, self.now, egress, frame);
        if let Some(tracer) = &self.shared.tracer {
            let mut tracer = tracer.lock();
            if tracer.should_trace(ingress, self.now) {
                tracer.write(&batch.process_traced(ingress, frame, microseconds, &mut out));
                return;
            }
        }
        batch.process(ingress, frame, microseconds, &mut out);
    }

    /// Runs packets that are due in egress queues.
    pub fn serve_queues(&mut self) {
        // Without a pipeline, no queued packet can run.
        let Some((pipeline, batch)) = &mut self.pipeline else { return };
        let mut out = |egress: u16, frame: &[u8]| send(self.shared, self.ports, pipeline, self.now, egress, frame);
        let mut told = |text: String| {
            if let Some(tracer) = &self.shared.tracer {
                tracer.lock().write(&text);
            }
        };
        batch.serve_queues(self.now, &mut out, &mut told);
    }
}

/// Sends a frame of the pipeline to its egress port or to the controller.
#[inline]
fn send(shared: &Shared, ports: &mut Ports, pipeline: &ForwardingPipeline, now: u64, egress: PortId, frame: &[u8]) {
    let priority = ports.priority.load(Ordering::Relaxed);
    if let Some(port) = ports.get(egress) {
        port.send_shaped(now, priority, frame);
    } else if egress == shared.cpu_port {
        shared.packet_in(pipeline, frame);
    } else {
        shared.counters.no_such_port.fetch_add(1, Ordering::Relaxed);
    }
}
