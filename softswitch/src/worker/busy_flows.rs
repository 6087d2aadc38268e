//! A worker's part of the kernel path: it offers busy flows, and reports when their earlier packets have left.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::long_connections::{Connection, LongConnections, Offer};
use crate::kernel_path::KernelPath;
use crate::pipeline::internal::kernel::{Flow, RECORDS, port};
use crate::pipeline::{Dataplane, Worker};
use crate::ports::PortId;

/// Frames of a flow for each offer, which takes as long as some tens of them.
const MIN_FRAMES: u32 = 32;
/// The number grows by this factor with each offer that was of no use.
const BACK_OFF: u32 = 4;
const MAX_FRAMES: u32 = 1 << 13;
/// Long frames count several times, so that a download without a forecast is offered within TCP's first window of ten
/// segments. Its sender then waits for an answer, so that none of its packets is pending.
const LONG_FRAME: usize = 1000;
const LONG_FRAME_WEIGHT: u32 = 4;

#[derive(Clone, Copy, Default)]
struct Candidate {
    flow: Flow,
    frames: u32,
    needed: u32,
    connection: Connection,
}

pub(super) struct BusyFlows {
    pub path: Arc<KernelPath>,
    /// The last flow of each record.
    candidates: Vec<Candidate>,
    forecast: LongConnections,
    /// The flows of this round, with their numbers of packets.
    received: Vec<(Flow, u64)>,
    offers: Vec<Offer>,
    /// Whether the next frame is the first of its packet.
    pub is_first: bool,
    /// Whether the kernel may be waiting for packets that no worker will get.
    pub has_losses: bool,
}

impl BusyFlows {
    pub fn new(path: Arc<KernelPath>) -> Self {
        Self {
            path,
            candidates: vec![Candidate::default(); RECORDS],
            forecast: LongConnections::new(),
            received: Vec::new(),
            offers: Vec::new(),
            is_first: false,
            has_losses: false,
        }
    }

    pub fn has_port(&self, number: PortId) -> bool {
        self.path.maps.port(number).is_some_and(|words| words[port::INTERFACE].load(Relaxed) != 0)
    }

    /// Counts a number of frames like this one.
    #[inline]
    pub fn count(&mut self, port: PortId, frame: &[u8], frames: usize) {
        let Some(flow) = Flow::of(port, frame) else { return };
        if std::mem::take(&mut self.is_first) {
            match self.received.last_mut() {
                Some((last, packets)) if *last == flow => *packets += 1,
                _ => self.received.push((flow, 1)),
            }
        }

        let candidate = &mut self.candidates[flow.record()];
        if candidate.flow != flow {
            *candidate = Candidate { flow, frames: 0, needed: MIN_FRAMES, connection: Connection::Unknown };
        }
        if let Some(both) = self.forecast.follow(&mut candidate.connection, port, frame) {
            self.offers.extend(both);
        }

        let weight = if frame.len() >= LONG_FRAME { LONG_FRAME_WEIGHT } else { 1 };
        let was_due = candidate.frames >= candidate.needed;
        candidate.frames = candidate.frames.saturating_add(frames as u32 * weight);
        if candidate.frames >= candidate.needed && !was_due {
            self.offers.push((port, frame.to_vec()));
        }
    }

    /// Makes a round's offers. Its frames have not been sent yet, so the answers to them find the records.
    pub fn offer(&mut self, mut pipeline: Option<(&Dataplane, &mut Worker)>) {
        for (port, frame) in self.offers.drain(..) {
            let Some(flow) = Flow::of(port, &frame) else { continue };
            let candidate = &mut self.candidates[flow.record()];
            candidate.frames = 0;
            match pipeline.as_mut().and_then(|(dataplane, worker)| self.path.offer(worker, dataplane, port, &frame)) {
                Some(true) => candidate.needed = MIN_FRAMES,
                Some(false) => candidate.needed = (candidate.needed * BACK_OFF).min(MAX_FRAMES),
                None => {}
            }
        }
    }

    /// Ends a round, after its frames have been sent.
    pub fn end_round(&mut self, is_idle: bool) {
        self.received.drain(..).for_each(|(flow, packets)| self.path.maps.release(flow, packets));
        if is_idle && std::mem::take(&mut self.has_losses) {
            self.path.maps.release_all();
        }
    }
}
