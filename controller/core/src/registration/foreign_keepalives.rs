//! Detects that the keepalives of another gateway's router now arrive here steadily.
//!
//! Routers send their keepalives to an anycast address. The gateway that receives them *adopts* the router from its
//! previous *owner*, which costs a write to the cluster's replicated state. When anycast routing flaps, the keepalives
//! alternate between gateways. So after each move a router stays with its owner for a *hold time*.
//!
//! `Registrar::may_adopt` ends the hold time early if two successive keepalives arrive here. A keepalive counts as
//! successive if it comes so soon after the previous one that the router cannot have sent another in between.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::RegistrationKey;

/// Maximum number of stored routers. Above that, a router stays with its owner until its hold time ends.
pub(super) const MAX_ROUTERS: usize = 4096;

/// The keepalives of one router that have arrived here without a gap.
#[derive(Debug, Clone, Copy)]
struct KeepaliveRun {
    first_at: Duration,
    last_at: Duration,
    last_sequence: u64,
}

impl KeepaliveRun {
    /// Whether a keepalive that arrives now is the next one that the router has sent.
    fn continues_at(&self, now: Duration, interval: Duration) -> bool {
        // Routers send a keepalive every 3/4 to 4/4 of the interval; the rest allows for network delay.
        now.saturating_sub(self.last_at) <= interval * 5 / 4
    }
}

/// The current run of each router that is in its hold time at another gateway.
#[derive(Debug, Default)]
pub(super) struct ForeignKeepalives {
    by_key: BTreeMap<RegistrationKey, KeepaliveRun>,
}

impl ForeignKeepalives {
    /// Records a signed keepalive of a router that another gateway owns. Returns whether it directly follows an earlier
    /// one: no keepalive went to another gateway in between, provided that the router keeps to `interval`.
    pub(super) fn record_keepalive(
        &mut self,
        now: Duration,
        key: RegistrationKey,
        sequence: u64,
        interval: Duration,
    ) -> bool {
        if let Some(run) = self.by_key.get_mut(&key)
            && run.continues_at(now, interval)
        {
            // A duplicate or a replay does not prolong the run.
            if sequence > run.last_sequence {
                run.last_at = now;
                run.last_sequence = sequence;
            }
            let is_latest = run.last_sequence == sequence && run.last_at == now;
            // Keepalives in quick succession show nothing about the route.
            let is_long_enough = now.saturating_sub(run.first_at) >= interval / 2;
            return is_latest && is_long_enough;
        }

        if self.by_key.len() >= MAX_ROUTERS && !self.by_key.contains_key(&key) {
            self.by_key.retain(|_, run| run.continues_at(now, interval));
            if self.by_key.len() >= MAX_ROUTERS {
                return false;
            }
        }
        self.by_key.insert(key, KeepaliveRun { first_at: now, last_at: now, last_sequence: sequence });
        false
    }

    /// Removes a router that this gateway has adopted.
    pub(super) fn forget(&mut self, key: &RegistrationKey) {
        self.by_key.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use dmux_wire::ProtocolId;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn key(n: u32) -> RegistrationKey {
        RegistrationKey { protocol: ProtocolId(41), router: SocketAddrV4::new(Ipv4Addr::from(0x0a00_0000 + n), 1) }
    }

    #[test]
    fn only_successive_keepalives_count() {
        let mut strangers = ForeignKeepalives::default();
        assert!(!strangers.record_keepalive(ms(5_000), key(1), 1, INTERVAL));
        assert!(!strangers.record_keepalive(ms(5_900), key(1), 1, INTERVAL), "the same again");
        assert!(!strangers.record_keepalive(ms(7_000), key(1), 2, INTERVAL), "one went elsewhere");
        assert!(!strangers.record_keepalive(ms(7_100), key(1), 3, INTERVAL), "too soon to tell");
        assert!(strangers.record_keepalive(ms(7_900), key(1), 4, INTERVAL));
        assert!(!strangers.record_keepalive(ms(7_900), key(2), 4, INTERVAL));
        strangers.forget(&key(1));
        assert!(!strangers.record_keepalive(ms(8_800), key(1), 5, INTERVAL));
    }

    #[test]
    fn the_number_of_routers_is_bounded_and_old_ones_are_dropped() {
        let mut strangers = ForeignKeepalives::default();
        for n in 0..=MAX_ROUTERS as u32 {
            strangers.record_keepalive(ms(1_000), key(n), 1, INTERVAL);
        }
        assert_eq!(strangers.by_key.len(), MAX_ROUTERS);
        assert!(!strangers.record_keepalive(ms(1_900), key(MAX_ROUTERS as u32), 2, INTERVAL), "it found no room");
        assert!(strangers.record_keepalive(ms(1_900), key(0), 2, INTERVAL));
        assert!(!strangers.record_keepalive(ms(3_000), key(MAX_ROUTERS as u32), 3, INTERVAL));
        assert_eq!(strangers.by_key.len(), 2);
    }
}
