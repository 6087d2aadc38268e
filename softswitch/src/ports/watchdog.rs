//! Detection of stalled ports, which receive nothing although frames arrive for them.
//!
//! An idle or overloaded port must not be reopened, because that loses frames. So both detectors need a proof that a
//! frame has arrived, and that the workers have polled the port since. [`DropWatch`] takes it from the drops of a
//! receiving half, or of one of its rings ([`WatchedPart`]), and [`SilenceWatch`] from the interface's count of frames.

use std::mem::{self, MaybeUninit};
use std::os::fd::RawFd;

use socket2::Socket;

use super::carrier::Carrier;
use super::{Deliver, Receive, RxErrors};

/// A worker's detector for one receiving half: the kernel drops frames for lack of room, yet the half is empty.
#[derive(Debug, Default)]
pub(crate) struct DropWatch {
    /// Whether the half has had a frame since the last reading of its losses.
    has_received: bool,
    is_suspected: bool,
}

impl DropWatch {
    pub(crate) fn on_losses(&mut self, losses: &RxErrors) {
        let was_silent = !mem::take(&mut self.has_received) && losses.unusable == 0;
        self.is_suspected = was_silent && losses.overruns > 0;
    }

    /// Handles a poll that has found this many frames. Returns whether the half has stalled.
    #[inline]
    pub(crate) fn on_poll(&mut self, frames: usize) -> bool {
        self.has_received |= frames > 0;
        mem::take(&mut self.is_suspected) && frames == 0
    }
}

/// A part of a receiving half, such as its ring for control frames, with a detector of its own.
///
/// Each ring can stall alone. A detector for the whole half would take the keepalives in one ring as a sign that the
/// ring with the clients' packets works, too.
pub(super) struct WatchedPart {
    part: Box<dyn Receive>,
    watch: DropWatch,
    has_stalled: bool,
}

impl WatchedPart {
    pub(super) fn new(part: Box<dyn Receive>) -> Self {
        Self { part, watch: DropWatch::default(), has_stalled: false }
    }
}

impl Receive for WatchedPart {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        let frames = self.part.receive(budget, deliver);
        self.has_stalled |= self.watch.on_poll(frames);
        frames
    }

    fn readiness(&self) -> Option<RawFd> {
        self.part.readiness()
    }

    fn descriptors(&self) -> Vec<RawFd> {
        self.part.descriptors()
    }

    fn clear_error(&mut self) {
        self.part.clear_error();
    }

    fn take_losses(&mut self) -> RxErrors {
        let losses = self.part.take_losses();
        self.watch.on_losses(&losses);
        losses
    }

    fn has_stalled_part(&self) -> bool {
        // The part may have parts of its own.
        self.has_stalled || self.part.has_stalled_part()
    }
}

/// The progress of a port's workers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    /// Received frames, usable or not.
    pub(crate) frames: u64,
    /// For each receiving worker, the number of its readings of losses. There is a poll between any two.
    pub(crate) readings: Vec<u64>,
}

/// The detector for a whole port: its interface counts frames, and it receives none.
#[derive(Default)]
pub(crate) struct SilenceWatch {
    frames: u64,
    state: Silence,
}

#[derive(Default)]
enum Silence {
    #[default]
    Receiving,
    /// With the interface's count of frames.
    Silent(u64),
    /// The count has risen, but the frames may be the kernel's. A second socket with the port's filter decides that.
    Comparing(Socket),
    /// That socket has got a frame, before these [`Progress::readings`].
    Missing(Vec<u64>),
}

impl SilenceWatch {
    /// Takes the next step of the detection. Returns whether the port has stalled.
    pub(crate) fn poll(&mut self, carrier: &Carrier, progress: impl Fn() -> Progress) -> bool {
        let Progress { frames, readings } = progress();
        if frames != self.frames {
            *self = Self { frames, state: Silence::Receiving };
            return false;
        }

        match &self.state {
            Silence::Receiving => self.state = carrier.received_frames().map_or(Silence::Receiving, Silence::Silent),
            Silence::Silent(before) => {
                if carrier.received_frames().is_some_and(|now| now != *before)
                    && let Some(socket) = carrier.second_socket()
                {
                    self.state = Silence::Comparing(socket.into());
                }
            }
            Silence::Comparing(socket) => {
                if socket.recv(&mut [MaybeUninit::uninit()]).is_ok() {
                    self.state = Silence::Missing(progress().readings);
                }
            }
            Silence::Missing(before) => return readings.iter().zip(before).all(|(now, before)| *now >= before + 2),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_drops_beside_an_empty_half_are_a_stall() {
        for (what, frames_before, overruns, frames_after, is_stalled) in [
            ("idle", 0, 0, 0, false),
            ("a burst that has ended", 64, 9, 0, false),
            ("a worker that was not scheduled", 0, 9, 64, false),
            ("stalled", 0, 1, 0, true),
        ] {
            let mut watch = DropWatch::default();
            assert!(!watch.on_poll(frames_before));
            watch.on_losses(&RxErrors { overruns, ..RxErrors::default() });
            assert_eq!(watch.on_poll(frames_after), is_stalled, "{what}");
            assert!(!watch.on_poll(0), "{what}");
        }
    }
}
