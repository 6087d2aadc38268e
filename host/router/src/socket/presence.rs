//! Whether the router's *program*, the process that implements its protocol, listens at the UDP address to which a
//! [`SocketSink`](super::SocketSink) sends.
//!
//! Only a refused datagram (ICMP "port unreachable") shows that the program is missing. The kernel's table of sockets
//! shows when to send a probe for that, and when the program is back. So a program in the table gets no probes.
//! `program.rs` reads the table and sends the probes.

use std::time::Duration;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Consecutive probes without a refusal that show a program outside the table. They span two seconds, because other
/// hosts send one ICMP error per second.
const MIN_ACCEPTED_PROBES: u8 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The program's socket was in the table at the last check.
    Listed,
    /// The program is not in the table, and no datagram was refused: it is in a container, or on another host.
    Unlisted,
    /// A datagram was refused. With the number of probes since.
    Missing { probes: u8 },
}

/// The presence of the program. Pure.
#[derive(Debug)]
pub(super) struct Presence {
    state: State,
    due: Duration,
}

impl Presence {
    /// `is_local`: whether the program has an address of this host.
    pub(super) fn new(is_local: bool) -> Self {
        Self { state: if is_local { State::Listed } else { State::Unlisted }, due: Duration::ZERO }
    }

    /// Whether a datagram was refused, and the program has not returned since.
    pub(super) fn is_missing(&self) -> bool {
        matches!(self.state, State::Missing { .. })
    }

    /// Time of the next [`check`](Self::check).
    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// Handles a refused packet or probe.
    pub(super) fn refused(&mut self) {
        self.state = State::Missing { probes: 0 };
    }

    /// Handles a datagram of the program, which saves a check. It does not end an absence, because it may be older than
    /// the refusal.
    pub(super) fn received(&mut self, now: Duration) {
        if self.state == State::Listed {
            self.due = now + CHECK_INTERVAL;
        }
    }

    /// Handles a look at the table of sockets. Returns whether to send a probe.
    pub(super) fn check(&mut self, now: Duration, is_listed: bool) -> bool {
        self.due = now + CHECK_INTERVAL;
        if is_listed {
            self.state = State::Listed;
            return false;
        }

        match self.state {
            // The program has left the table. The probe shows whether it has exited.
            State::Listed => {
                self.state = State::Unlisted;
                true
            }
            State::Missing { probes } if probes < MIN_ACCEPTED_PROBES => {
                self.state = State::Missing { probes: probes + 1 };
                true
            }
            State::Missing { .. } | State::Unlisted => {
                self.state = State::Unlisted;
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn a_listed_program_gets_no_probes() {
        let mut presence = Presence::new(true);
        assert!(!presence.check(NOW, true));
        assert!(presence.check(NOW, false) && !presence.is_missing(), "only a refusal counts");
        presence.refused();
        assert!(presence.check(NOW, false) && presence.is_missing());
        assert!(!presence.check(NOW, true) && !presence.is_missing());
    }

    #[test]
    fn a_program_on_another_host_is_back_when_no_probes_are_refused() {
        let mut presence = Presence::new(false);
        assert!(!presence.check(NOW, false));
        // That host refuses one probe per second.
        for _ in 0..5 {
            presence.refused();
            assert!((0..4).all(|_| presence.check(NOW, false) && presence.is_missing()));
        }
        let probes = (0..100).filter(|_| presence.check(NOW, false)).count();
        assert_eq!((probes, presence.is_missing()), (4, false));
    }
}
