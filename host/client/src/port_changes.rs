//! When the client sends from another UDP port.
//!
//! A NAT or firewall decides about a flow at its first packet. If it decides wrongly, for example while its rules are
//! reloaded, the client's solicitations keep that entry alive for ever. Another port is another flow.
//!
//! `paths.rs` asks [`PortChanges`] while the router is unreachable. Each datagram from the service resets it.

use std::time::Duration;

use dmux_mechanisms::Backoff;

/// Time for which the router is unreachable before a change. Each port stays in the NAT for 30 s to some minutes.
const INTERVAL: Backoff = Backoff { min: Duration::from_secs(3), max: Duration::from_secs(15) };

/// The schedule of changes since the last datagram from the service address. Pure.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PortChanges {
    /// The wait for the next change; `None` before the first call of [`Self::take_due_change`].
    wait: Option<Wait>,
}

#[derive(Debug, Clone, Copy)]
struct Wait {
    since: Duration,
    length: Duration,
}

impl PortChanges {
    /// Whether to change the port now. If so, the next wait begins, which is longer. Called at each solicitation of an
    /// unreachable router.
    pub(super) fn take_due_change(&mut self, now: Duration) -> bool {
        let wait = self.wait.get_or_insert(Wait { since: now, length: INTERVAL.min });
        if now < wait.since + wait.length {
            return false;
        }

        *wait = Wait { since: now, length: INTERVAL.after(wait.length) };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_changes_soon_and_then_every_fifteen_seconds() {
        let mut changes = PortChanges::default();
        let times: Vec<_> = (100..160).filter(|second| changes.take_due_change(Duration::from_secs(*second))).collect();
        assert_eq!(times, [103, 109, 121, 136, 151]);
    }
}
