//! Detects a TCP server that has stopped accepting its clients. `monitor` passes it the server's accept queue after
//! each check. No IO, no clock.
//!
//! The default check only opens a connection, which the kernel does even for a server that hangs. The length of the
//! accept queue says nothing either, because it can stay the same at a busy server. But only a server that accepts
//! nothing leaves the very same connections in the queue.

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_kernel::sock_diag::SocketCookie;

/// Time for which the same connections have to wait.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(6);

/// The history of one server's accept queue. A connection is known by its cookie, the kernel's number for its socket.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The connections that waited at `since`, and have waited in each reading after it.
    waiting: BTreeSet<SocketCookie>,
    since: Duration,
}

impl Stall {
    /// Takes the connections that wait now. Returns whether the program is stalled.
    pub fn detect(&mut self, now: Duration, waiting: BTreeSet<SocketCookie>) -> bool {
        let has_made_progress = self.waiting.is_empty() || !self.waiting.is_subset(&waiting);
        if has_made_progress {
            self.waiting = waiting;
            self.since = now;
        }
        now >= self.since + STALLED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const SECONDS: u64 = 3 * STALLED_AFTER.as_secs();

    /// The verdicts of a reading in each second. `waiting` gives the numbers of the connections that wait in that second.
    fn verdicts(waiting: impl Fn(u64) -> Range<u64>) -> Vec<bool> {
        let mut stall = Stall::default();
        let mut verdicts = Vec::new();
        for second in 0..SECONDS {
            verdicts.push(stall.detect(Duration::from_secs(second), waiting(second).map(SocketCookie).collect()));
        }
        verdicts
    }

    #[test]
    fn a_program_is_stalled_until_it_accepts_a_connection() {
        let last = SECONDS - 1;
        let verdicts = verdicts(|second| u64::from(second == last)..second + 1);
        assert_eq!(verdicts.iter().position(|is_stalled| *is_stalled), Some(STALLED_AFTER.as_secs() as usize));
        assert!(verdicts.ends_with(&[true, false]));
    }

    #[test]
    fn idle_busy_and_overloaded_programs_are_not_stalled() {
        let idle = verdicts(|_| 0..0);
        let with_a_constant_queue = verdicts(|second| second..second + 3);
        let with_a_growing_queue = verdicts(|second| second / 4..10 * second + 100);
        assert!(!idle.contains(&true));
        assert!(!with_a_constant_queue.contains(&true));
        assert!(!with_a_growing_queue.contains(&true));
    }
}
