//! Why the agent drops packets, and how often. Pure.
//!
//! The *relay*, the agent's packet loop, counts each drop in a [`DropLog`]. The log also remembers in which recent
//! seconds there were drops, so that the status can tell a burst from a lasting fault.
//!
//! A *joined* machine is one of the network, and was *invited* with certain roles. A *stranger* is any other host, and
//! a *visitor* a host that has sent to one of the network's servers.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::WireError;
use thiserror::Error;

/// Drops are persistent if they have happened in this many of the last 64 seconds. A restart causes fewer.
const PERSISTENT_SECONDS: u32 = 10;

/// Why a packet is dropped. Each text completes "packets were dropped because …".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Error)]
pub enum DropReason {
    #[error("their source does not belong to the sender")]
    ForgedSource,
    #[error("the sender was not invited to reach their destination")]
    NotGranted,
    #[error("they answer no visitor")]
    NoAnswer,
    #[error("a stranger sent them from or to an address inside the network")]
    Stranger,
    #[error("too many belong to TCP connections that the agent has not seen")]
    TooManyUnknownConnections,
    #[error("they are malformed")]
    Malformed,
    #[error("they belong to no tunnel of a joined machine")]
    Unauthenticated,
    #[error("there is no route to their destination")]
    NoRoute,
    #[error("the tunnel to their destination is not open")]
    NoSession,
    #[error("no public port can send them")]
    NoPublicPort,
    #[error("they were too long for their tunnel, and a part of them was lost")]
    MissingPart,
    #[error("another machine with the sender's key has the tunnel")]
    SecondMachine,
}

impl DropReason {
    /// Whether a joined machine has tried what it must not. The other reasons also occur in a healthy network.
    pub fn is_violation(self) -> bool {
        matches!(self, Self::ForgedSource | Self::NotGranted | Self::NoAnswer | Self::TooManyUnknownConnections)
    }
}

impl From<WireError> for DropReason {
    fn from(_: WireError) -> Self {
        Self::Malformed
    }
}

/// What the relay counts its drops by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DropCause {
    pub reason: DropReason,
    /// For a violation: the inner address of the machine from whose tunnel the packets came.
    pub machine: Option<Ipv4Addr>,
}

/// The drops of one cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropCount<Cause> {
    pub cause: Cause,
    pub packets: u64,
    /// They keep happening.
    pub is_persistent: bool,
}

#[derive(Debug, Default)]
struct History {
    packets: u64,
    last_second: u64,
    /// Bit N is set if there was a drop N seconds before `last_second`.
    seconds: u64,
}

impl History {
    /// As `seconds`, but bit N stands for N seconds before `now`.
    fn seconds_before(&self, now: Duration) -> u64 {
        let age = now.as_secs().saturating_sub(self.last_second);
        self.seconds.unbounded_shl(u32::try_from(age).unwrap_or(u32::MAX))
    }

    fn set_total(&mut self, now: Duration, packets: u64) {
        if packets > self.packets {
            self.seconds = self.seconds_before(now) | 1;
            self.last_second = now.as_secs();
        }
        self.packets = packets;
    }
}

/// Counts of dropped packets, which tell a burst from drops that keep happening.
#[derive(Debug)]
pub struct DropLog<Cause>(BTreeMap<Cause, History>);

impl<Cause> Default for DropLog<Cause> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Cause: Ord + Clone> DropLog<Cause> {
    /// Counts one packet.
    pub(super) fn add(&mut self, now: Duration, cause: Cause) {
        let history = self.0.entry(cause).or_default();
        history.set_total(now, history.packets + 1);
    }

    /// Takes the present value of a counter that another process keeps. An increase counts as a drop in this second.
    pub fn set_total(&mut self, now: Duration, cause: Cause, packets: u64) {
        self.0.entry(cause).or_default().set_total(now, packets);
    }

    /// Forgets the other causes.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&Cause) -> bool) {
        self.0.retain(|cause, _| is_kept(cause));
    }

    /// The causes that have occurred.
    pub fn counts(&self, now: Duration) -> Vec<DropCount<Cause>> {
        let mut counts = Vec::new();
        for (cause, history) in self.0.iter().filter(|(_, history)| history.packets > 0) {
            let is_persistent = history.seconds_before(now).count_ones() >= PERSISTENT_SECONDS;
            counts.push(DropCount { cause: cause.clone(), packets: history.packets, is_persistent });
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_counted_but_not_persistent() {
        let mut log = DropLog::default();
        for ms in 0..3000 {
            log.add(Duration::from_millis(ms), ());
        }
        assert_eq!(log.counts(Duration::from_secs(3)), [DropCount { cause: (), packets: 3000, is_persistent: false }]);
    }

    #[test]
    fn repeated_drops_are_persistent_until_the_count_stands_still() {
        let mut log = DropLog::default();
        for second in 0..50 {
            log.set_total(Duration::from_secs(second), (), 1 + second / 5);
        }
        assert!(log.counts(Duration::from_secs(50))[0].is_persistent);

        for second in 50..120 {
            log.set_total(Duration::from_secs(second), (), 10);
        }
        assert!(!log.counts(Duration::from_secs(120))[0].is_persistent);
    }
}
