//! Whether a server's program has stopped taking its clients. Pure.
//!
//! The kernel passes the default checks for a program that hangs. But the clients of such a program pile up in its sockets,
//! so `monitor` reads their backlog. A slow program makes the backlog shrink now and then, and one that hangs never does.

use std::time::Duration;

use dmux_kernel::sock_diag::Backlog;

/// Time for which a backlog has to last without shrinking.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(6);
/// Interval of the readings while clients wait. Chance would make a few readings of a busy server look like a stall.
pub(super) const READING_INTERVAL: Duration = Duration::from_millis(200);
/// The same time in readings. They are counted, so that a pause of the whole machine is no stall.
const STALLED_AFTER_READINGS: u128 = STALLED_AFTER.as_millis() / READING_INTERVAL.as_millis();

#[derive(Debug, Default)]
pub(super) struct Stall {
    last: Backlog,
    /// The readings in which the program has evidently taken nothing, since it last has.
    idle_readings: u128,
}

impl Stall {
    pub fn on_reading(&mut self, backlog: Backlog) {
        // A full socket stays full under a flood, however fast its program reads.
        let overflows = backlog.drops != self.last.drops;
        if backlog.waiting == 0 || backlog.waiting < self.last.waiting {
            self.idle_readings = 0;
        } else if !overflows {
            self.idle_readings += 1;
        }
        self.last = backlog;
    }

    pub fn has_waiting_clients(&self) -> bool {
        self.last.waiting > 0
    }

    pub fn is_stalled(&self) -> bool {
        self.idle_readings > STALLED_AFTER_READINGS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANY: u64 = 3 * STALLED_AFTER_READINGS as u64;

    fn after(readings: impl IntoIterator<Item = Backlog>) -> Stall {
        let mut stall = Stall::default();
        for backlog in readings {
            stall.on_reading(backlog);
        }
        stall
    }

    fn waiting(waiting: u64) -> Backlog {
        Backlog { waiting, drops: 0 }
    }

    #[test]
    fn a_backlog_that_never_shrinks_is_a_stall_until_it_does() {
        let mut stall = after((0..MANY).map(waiting));
        assert!(stall.is_stalled());

        stall.on_reading(Backlog { waiting: MANY, drops: 1 });
        assert!(stall.is_stalled(), "the socket has filled up");
        stall.on_reading(waiting(MANY - 1));
        assert!(!stall.is_stalled());
    }

    #[test]
    fn idle_slow_and_flooded_servers_are_not_stalled() {
        let idle = after((0..MANY).map(|_| waiting(0)));
        let slow = after((0..MANY).map(|reading| waiting(100 + reading % 20)));
        let flooded = after((0..MANY).map(|drops| Backlog { waiting: 100, drops }));
        assert!(!idle.is_stalled());
        assert!(!slow.is_stalled());
        assert!(!flooded.is_stalled());
    }
}
