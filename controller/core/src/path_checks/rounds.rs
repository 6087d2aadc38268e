//! Checks of the routers whose keepalives this gateway does not receive.
//!
//! A router's own gateway, the one that receives its keepalives, reports its failure through the cluster. The report
//! does not arrive if either gateway lacks a quorum, or while that gateway's controller is down. So each gateway also
//! sends a check to the routers that it uses, once per keepalive interval. The checks go in rounds, and verdicts change
//! only between rounds: routers behind one broken path fail and return together, and so keep their shares of the
//! clients.
//!
//! Routers of earlier releases do not support checks, so a router that has never answered may be healthy. It is *in
//! doubt*, and the caller asks the router's own gateway. That gateway *vouches* for it if it would have reported a
//! failure: there is a quorum, and since its last outage it has received a keepalive that declares no support for
//! checks. Vouching resets the router's misses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::RegistrationKey;

/// Consecutive unanswered checks after which a router has failed. With a quorum its registration expires before that.
const MAX_MISSES: u32 = 3;
/// Checks that are sent together, and the pause after them. Further ones make a round longer. The answers stay at a
/// tenth of the default rate of punted control messages.
const BURST: usize = 50;
const BURST_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Target {
    /// Random, so that only the router and the path to it can answer.
    nonce: u64,
    /// The check of this round has no answer yet.
    is_pending: bool,
    misses: u32,
    /// Time of its last answer.
    answered_at: Option<Duration>,
    /// It has never answered, and its gateway has [vouched](Rounds::vouch) for it.
    is_vouched: bool,
}

impl Target {
    fn has_ever_answered(&self) -> bool {
        self.answered_at.is_some()
    }
}

/// The checked routers.
#[derive(Debug, Default)]
pub struct Rounds {
    targets: BTreeMap<RegistrationKey, Target>,
    /// The checks of this round that are not sent yet.
    unsent: Vec<RegistrationKey>,
    next_burst: Duration,
    next_round: Duration,
    failed: BTreeSet<RegistrationKey>,
    answering: BTreeSet<RegistrationKey>,
}

impl Rounds {
    /// The routers that have not answered their last checks.
    pub fn failed(&self) -> &BTreeSet<RegistrationKey> {
        &self.failed
    }

    /// The routers that have answered one of their last checks.
    pub fn answering(&self) -> &BTreeSet<RegistrationKey> {
        &self.answering
    }

    /// The routers that have missed a check and have never answered one. Their gateways may [vouch](Self::vouch).
    pub fn in_doubt(&self) -> impl Iterator<Item = RegistrationKey> {
        self.targets.iter().filter(|(_, target)| target.misses > 0 && !target.has_ever_answered()).map(|(key, _)| *key)
    }

    /// Whether it is time for [`begin_round`](Self::begin_round).
    pub fn is_round_over(&self, now: Duration) -> bool {
        self.unsent.is_empty() && now >= self.next_round
    }

    /// Ends a round with its verdicts, and begins the next one for these routers.
    pub fn begin_round(&mut self, routers: &BTreeSet<RegistrationKey>, mut random: impl FnMut() -> u64) {
        self.targets.retain(|key, _| routers.contains(key));
        for target in self.targets.values_mut().filter(|target| target.is_pending) {
            target.is_pending = false;
            target.misses = target.misses.saturating_add(1);
        }

        self.failed.clear();
        self.answering.clear();
        for (&key, target) in &self.targets {
            if target.misses >= MAX_MISSES {
                self.failed.insert(key);
            } else if target.has_ever_answered() {
                self.answering.insert(key);
            }
        }

        for key in routers {
            let new = || Target { nonce: random(), is_pending: false, misses: 0, answered_at: None, is_vouched: false };
            self.targets.entry(*key).or_insert_with(new);
        }
        self.unsent = routers.iter().copied().collect();
    }

    /// The checks to send now, each with its nonce, and the time of the next call. `interval` is the time for answers.
    pub fn tick(&mut self, now: Duration, interval: Duration) -> (Vec<(RegistrationKey, u64)>, Duration) {
        let mut checks = Vec::new();
        let has_work = !self.unsent.is_empty() || now >= self.next_round;
        if has_work && now >= self.next_burst {
            for key in self.unsent.split_off(self.unsent.len().saturating_sub(BURST)) {
                if let Some(target) = self.targets.get_mut(&key) {
                    target.is_pending = true;
                    checks.push((key, target.nonce));
                }
            }
            self.next_burst = now + BURST_PAUSE.min(interval);
            // A round ends an interval after its last burst, so that every check has that time for its answer.
            self.next_round = now + interval;
        }
        let next_call = if self.unsent.is_empty() { self.next_round } else { self.next_burst };
        (checks, next_call)
    }

    /// Forgets the pending checks, because this gateway cannot receive their answers.
    pub fn pause(&mut self) {
        for target in self.targets.values_mut() {
            target.is_pending = false;
        }
    }

    /// Handles a router's answer.
    pub fn on_answer(&mut self, now: Duration, key: &RegistrationKey, nonce: u64) {
        if let Some(target) = self.targets.get_mut(key).filter(|target| target.nonce == nonce) {
            *target = Target { nonce, is_pending: false, misses: 0, answered_at: Some(now), is_vouched: false };
        }
    }

    /// The router's gateway would have reported its failure. This counts for routers that have never answered.
    pub fn vouch(&mut self, key: &RegistrationKey) {
        if let Some(target) = self.targets.get_mut(key).filter(|target| !target.has_ever_answered()) {
            target.misses = 0;
            target.is_vouched = true;
        }
    }

    /// The time of a router's last answer.
    pub fn answered_at(&self, key: &RegistrationKey) -> Option<Duration> {
        self.targets.get(key)?.answered_at
    }

    /// Whether only its gateway speaks for a router.
    pub fn is_vouched(&self, key: &RegistrationKey) -> bool {
        self.targets.get(key).is_some_and(|target| target.is_vouched)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use dmux_wire::ProtocolId;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    fn key(port: u16) -> RegistrationKey {
        RegistrationKey { protocol: ProtocolId(41), router: SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 1), port) }
    }

    #[derive(Default)]
    struct Rig {
        checks: Rounds,
        now: Duration,
        nonces: u64,
    }

    impl Rig {
        /// Runs a round for the routers below `count`, and returns its duration.
        fn round(&mut self, count: u16, answers: impl Fn(u16) -> bool) -> Duration {
            let began = self.now;
            self.checks.begin_round(&(0..count).map(key).collect(), || {
                self.nonces += 1;
                self.nonces
            });
            loop {
                let (sent, due) = self.checks.tick(self.now, INTERVAL);
                assert!(sent.len() <= BURST);
                for (key, nonce) in sent {
                    // The others get an answer with a wrong nonce.
                    self.checks.on_answer(self.now, &key, if answers(key.router.port()) { nonce } else { !nonce });
                }
                self.now = due;
                if self.checks.is_round_over(self.now) {
                    return self.now - began;
                }
            }
        }
    }

    #[test]
    fn a_router_fails_after_three_misses_and_returns_with_one_answer() {
        let mut rig = Rig::default();
        rig.round(2, |_| true);
        for _ in 0..MAX_MISSES {
            rig.round(2, |port| port == 0);
            assert!(rig.checks.failed().is_empty());
        }
        rig.round(2, |_| true);
        assert_eq!(*rig.checks.failed(), [key(1)].into());
        assert_eq!(*rig.checks.answering(), [key(0)].into());
        rig.round(2, |_| true);
        assert!(rig.checks.failed().is_empty());
    }

    #[test]
    fn a_gateway_vouches_only_for_routers_that_have_never_answered() {
        let mut rig = Rig::default();
        rig.round(2, |port| port == 0);
        for _ in 0..=MAX_MISSES {
            rig.round(2, |_| false);
            assert_eq!(rig.checks.in_doubt().collect::<Vec<_>>(), [key(1)]);
            rig.checks.vouch(&key(0));
            rig.checks.vouch(&key(1));
        }
        assert_eq!(*rig.checks.failed(), [key(0)].into());
        assert!(rig.checks.answering().is_empty());
    }

    #[test]
    fn checks_of_a_gateway_that_cannot_receive_do_not_count() {
        let mut rig = Rig::default();
        for _ in 0..2 * MAX_MISSES {
            rig.round(1, |_| false);
            rig.checks.pause();
        }
        assert!(rig.checks.failed().is_empty());
    }

    #[test]
    fn many_routers_make_a_round_longer() {
        let mut rig = Rig::default();
        assert_eq!(rig.round(0, |_| true), INTERVAL);
        assert_eq!(rig.round(50, |_| true), INTERVAL);
        assert_eq!(rig.round(5_050, |_| true), INTERVAL + Duration::from_secs(10));
    }
}
