//! Frames that the controller sends into the switch's pipeline, which returns them. A switch that hangs keeps its
//! connection, so this is the only quick sign of it.

use std::time::Duration;

/// Interval of test frames, and the time for which one is awaited.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// Lost frames in a row after which the switch counts as hung.
pub const MAX_LOST: u32 = 3;
/// A call that is later than this shows that the controller itself was stalled. Then its answers are late, too, so the
/// last frame does not count as lost.
const MAX_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct TestFrames {
    /// Sequence number of the first frame of this session with the switch.
    first: u32,
    /// Sequence number of the next frame.
    next: u32,
    /// Time of the next frame; `None` while the switch is not programmed.
    due: Option<Duration>,
    /// The last frame has not come back.
    is_awaited: bool,
    /// The switch has punted a frame since the last test frame was sent.
    has_punted: bool,
    /// A frame has come back in this session. Programs of earlier releases may return none.
    is_supported: bool,
    /// Frames that were lost in a row, while nothing else was punted.
    lost_in_row: u32,
    /// Frames that were lost since the start.
    lost: u64,
}

impl TestFrames {
    pub fn new(first: u32) -> Self {
        Self {
            first,
            next: first,
            due: None,
            is_awaited: false,
            has_punted: false,
            is_supported: false,
            lost_in_row: 0,
            lost: 0,
        }
    }

    /// Returns the sequence number of a frame that is due. `can_test`: the switch is connected and programmed.
    pub fn tick(&mut self, now: Duration, can_test: bool) -> Option<u32> {
        if !can_test {
            // The next session may be with another switch.
            *self = Self { lost: self.lost, ..Self::new(self.next) };
            return None;
        }
        let due = self.due.unwrap_or(now);
        if now < due {
            return None;
        }
        if self.is_awaited && self.is_supported && now - due <= MAX_DELAY {
            self.lost += 1;
            self.lost_in_row = self.lost_in_row.saturating_add(u32::from(!self.has_punted));
        }
        let sequence = self.next;
        (self.next, self.due) = (sequence.wrapping_add(1), Some(now + INTERVAL));
        (self.is_awaited, self.has_punted) = (true, false);
        Some(sequence)
    }

    pub fn on_packet_in(&mut self) {
        (self.has_punted, self.lost_in_row) = (true, 0);
    }

    pub fn on_test_frame(&mut self, sequence: u32) {
        // Others are from an earlier session.
        let is_own = sequence.wrapping_sub(self.first) < self.next.wrapping_sub(self.first);
        if is_own {
            self.is_supported = true;
            self.is_awaited &= sequence != self.next.wrapping_sub(1);
            self.on_packet_in();
        }
    }

    /// Whether the switch hangs.
    pub fn are_lost(&self) -> bool {
        self.lost_in_row >= MAX_LOST
    }

    pub fn lost(&self) -> u64 {
        self.lost
    }

    pub fn due(&self) -> Option<Duration> {
        self.due
    }
}
