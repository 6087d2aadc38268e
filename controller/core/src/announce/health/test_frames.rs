//! Frames that the controller sends into the switch's pipeline, which returns them. A switch can fail and still keep
//! its P4Runtime connection. The frames, and a P4Runtime call when one is overdue, tell three such cases apart:
//!
//! | switch | test frames | P4Runtime |
//! | --- | --- | --- |
//! | overloaded | late, or missing for a while | answers |
//! | frozen | missing | silent |
//! | with a stuck pipeline | missing for good | answers |
//!
//! Two timers judge the switch, each as alive, suspect or dead, and the worse verdict counts. `Health` lowers the
//! preference of the gateway's routes for a suspect switch, and withdraws them for a dead one. Any frame that the
//! switch *punts* (passes to the controller) counts as a sign of life.

use std::time::Duration;

use dmux_mechanisms::{Attempts, Liveness, Patience, Verdict};

/// Interval of test frames at a gateway that announces prefixes, and the time for which one is awaited.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// Silence of the whole switch.
const FROZEN_AFTER: Patience =
    Patience { suspect_after: Duration::from_millis(300), dead_after: Duration::from_secs(3) };
/// Silence of its pipeline. The input queue of a flooded BMv2 holds seconds of packets.
const STUCK_AFTER: Patience = Patience { suspect_after: Duration::from_secs(3), dead_after: Duration::from_secs(10) };
/// A frame that takes this much longer than the quickest one has waited in a queue.
const LATE_MARGIN: Duration = Duration::from_millis(100);
/// Late frames in a row that show an overload. One may have waited for this process instead.
const LATE_FRAMES_FOR_OVERLOAD: u32 = 2;

/// What has arrived since the last call of [`TestFrames::tick`].
#[derive(Debug, Default)]
struct Arrivals {
    punt: bool,
    api_answer: bool,
    /// The sequence number of the last test frame.
    test_frame: Option<u32>,
}

/// Sends the test frames, and judges the switch by what comes back. `Health` calls it.
#[derive(Debug)]
pub(super) struct TestFrames {
    pub interval: Duration,
    /// Sequence number of the first frame of this session with the switch.
    first: u32,
    /// Sequence number of the next frame.
    next: u32,
    /// Time of the next frame; `None` while the switch is not programmed.
    next_frame: Option<Duration>,
    next_call: Option<Duration>,
    in_flight: Attempts,
    arrivals: Arrivals,
    /// The last frame has not come back.
    is_awaited: bool,
    /// The quickest round trip of this session. `None` until a frame has come back: programs of earlier releases may
    /// return none.
    quickest: Option<Duration>,
    late_in_row: u32,
    /// The silence of the whole switch, which any frame or any answer by P4Runtime ends.
    switch: Liveness,
    /// The silence of its pipeline, which only a frame ends.
    pipeline: Liveness,
    /// The worse one of their verdicts.
    verdict: Verdict,
    /// The time for which the pipeline has owed an answer.
    silent_for: Duration,
    /// Frames that were lost since the start.
    lost: u64,
}

impl TestFrames {
    /// Nothing is sent yet. `first` is the sequence number of the first frame.
    pub fn new(first: u32) -> Self {
        Self {
            interval: INTERVAL,
            first,
            next: first,
            next_frame: None,
            next_call: None,
            in_flight: Attempts::default(),
            arrivals: Arrivals::default(),
            is_awaited: false,
            quickest: None,
            late_in_row: 0,
            switch: Liveness::new(FROZEN_AFTER),
            pipeline: Liveness::new(STUCK_AFTER),
            verdict: Verdict::Alive,
            silent_for: Duration::ZERO,
            lost: 0,
        }
    }

    /// Returns the sequence number of a frame that is due. `can_test`: the switch is connected and programmed.
    pub fn tick(&mut self, now: Duration, can_test: bool) -> Option<u32> {
        if !can_test {
            // The next session may be with another switch.
            *self = Self { lost: self.lost, interval: self.interval, ..Self::new(self.next) };
            return None;
        }

        let due = self.next_call.unwrap_or(now);
        self.switch.woke(now, due);
        self.pipeline.woke(now, due);
        self.note_arrivals(now);
        self.verdict = self.switch.verdict(now).max(self.pipeline.verdict(now));
        self.silent_for = self.pipeline.silent_for(now).unwrap_or_default();

        let sequence = self.frame_if_due(now);
        let deadlines = [self.next_frame, self.switch.deadline(now), self.pipeline.deadline(now)];
        self.next_call = deadlines.into_iter().flatten().min();
        sequence
    }

    fn note_arrivals(&mut self, now: Duration) {
        let Arrivals { punt, api_answer, test_frame } = std::mem::take(&mut self.arrivals);
        if punt {
            self.pipeline.heard(now);
        }
        if punt || api_answer {
            self.switch.heard(now);
        }

        let Some(sequence) = test_frame else { return };
        let round_trip = self.in_flight.take(sequence.into()).map_or(Duration::MAX, |frame| now - frame.sent_at);
        let quickest = self.quickest.map_or(round_trip, |before| before.min(round_trip));
        self.quickest = Some(quickest);
        self.late_in_row = if round_trip - quickest > LATE_MARGIN { self.late_in_row.saturating_add(1) } else { 0 };
    }

    fn frame_if_due(&mut self, now: Duration) -> Option<u32> {
        let due = *self.next_frame.get_or_insert(now);
        if now < due {
            return None;
        }

        if self.quickest.is_some() {
            // After a stall of this process the last frame may only wait to be read.
            if self.is_awaited && now - due <= INTERVAL / 2 {
                self.lost += 1;
            }
            self.switch.asked(now);
            self.pipeline.asked(now);
        }

        let sequence = self.next;
        self.next = sequence.wrapping_add(1);
        self.next_frame = Some(now + self.interval);
        self.is_awaited = true;
        self.in_flight.add(now, sequence.into(), ());
        Some(sequence)
    }

    /// Notes that the switch has punted any frame.
    pub fn on_packet_in(&mut self) {
        self.arrivals.punt = true;
    }

    /// Notes that the switch has answered a call by P4Runtime.
    pub fn on_api_answer(&mut self) {
        self.arrivals.api_answer = true;
    }

    /// Notes that a test frame has come back.
    pub fn on_test_frame(&mut self, sequence: u32) {
        // Others are from an earlier session.
        let is_own = sequence.wrapping_sub(self.first) < self.next.wrapping_sub(self.first);
        if is_own {
            self.is_awaited &= sequence != self.next.wrapping_sub(1);
            self.arrivals.test_frame = Some(sequence);
            self.on_packet_in();
        }
    }

    /// The verdict at the last tick.
    pub fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// Whether a frame is overdue, and nothing else has come from the pipeline either.
    pub fn is_in_doubt(&self) -> bool {
        self.silent_for >= INTERVAL
    }

    /// Whether the last frames were late, or the pipeline has sent nothing at all for as long as makes a frozen switch
    /// suspect.
    pub fn is_overloaded(&self) -> bool {
        self.late_in_row >= LATE_FRAMES_FOR_OVERLOAD || self.silent_for >= FROZEN_AFTER.suspect_after
    }

    /// The frames that were lost since the start.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// The time of the next tick.
    pub fn due(&self) -> Option<Duration> {
        self.next_call
    }
}
