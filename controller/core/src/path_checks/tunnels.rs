//! Checks the tunnels in which a gateway sends the clients of anycast groups to other gateways. The probes between
//! gateways cannot show that a tunnel works, because they are UDP, and a firewall decides about each IP protocol by
//! itself.
//!
//! ```text
//!   IPv4 in IPv4:  query ─────────────────────▶ switch ──▶ returns it in a tunnel
//!   IPv6 in IPv4:  SYN with a hop limit of 1 ─▶ switch ──▶ controller ──▶ acknowledges it by UDP
//! ```
//!
//! The verdicts are only for `dmux status`, and move no client.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use dmux_mechanisms::{Liveness, Patience, Verdict};
use dmux_wire::GatewayId;
use dmux_wire::splitmix::mix;

use crate::model::GroupAddress;

/// Time from an answer to the next check. An unanswered check is repeated with each call.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time from a due check to its answer: the wait for the next round, and the round trip of a slow line.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The silence after which a tunnel is failing. It is longer than it takes to notice that the other controller is
/// frozen, because that is no fault of the tunnel.
const PATIENCE: Patience = Patience::dead_after(Duration::from_secs(14));

/// What a tunnel carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Encapsulation {
    Ipv4,
    Ipv6,
}

impl Encapsulation {
    /// The IP protocol of the outer header.
    pub fn protocol(self) -> u8 {
        match self {
            Self::Ipv4 => 4,
            Self::Ipv6 => 41,
        }
    }
}

impl fmt::Display for Encapsulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ipv4 => "IPv4",
            Self::Ipv6 => "IPv6",
        })
    }
}

/// A tunnel from this gateway to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tunnel {
    pub to: GatewayId,
    pub carries: Encapsulation,
}

/// What the checks of a tunnel have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The time of the last answer.
    AnsweredAt(Duration),
    /// No check has been answered yet, and it is too early for a verdict.
    Awaited,
    Failing,
}

/// A check to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelCheck {
    pub tunnel: Tunnel,
    /// A group with members at the other gateway. Its switch drops the packets for others.
    pub group: GroupAddress,
    pub nonce: u32,
}

/// The checks of one tunnel.
#[derive(Debug)]
struct Checked {
    nonce: u32,
    answered_at: Option<Duration>,
    liveness: Liveness,
}

impl Checked {
    fn delivery(&self, now: Duration) -> Delivery {
        if self.liveness.verdict(now) == Verdict::Dead {
            return Delivery::Failing;
        }
        self.answered_at.map_or(Delivery::Awaited, Delivery::AnsweredAt)
    }
}

/// The checks of all tunnels that are in use.
#[derive(Debug)]
pub struct TunnelChecks {
    tunnels: BTreeMap<Tunnel, Checked>,
    /// The state from which nonces are drawn.
    seed: u64,
}

impl TunnelChecks {
    /// No tunnels yet. `seed` must be unpredictable.
    pub fn new(seed: u64) -> Self {
        Self { tunnels: BTreeMap::new(), seed }
    }

    /// Returns the checks that are due for the tunnels that are in use. Call it once a second.
    ///
    /// `has_other_cause`: whether a missing answer has a known cause at present, such as an overloaded switch or an
    /// unreachable gateway. The tunnel's silence so far is then forgotten.
    pub fn round(
        &mut self,
        now: Duration,
        in_use: &BTreeMap<Tunnel, GroupAddress>,
        has_other_cause: impl Fn(Tunnel) -> bool,
    ) -> Vec<TunnelCheck> {
        self.tunnels.retain(|tunnel, _| in_use.contains_key(tunnel));

        let mut checks = Vec::new();
        for (&tunnel, &group) in in_use {
            let checked = self.tunnels.entry(tunnel).or_insert_with(|| {
                self.seed = mix(self.seed);
                // The lower half of a mixed number.
                Checked { nonce: self.seed as u32, answered_at: None, liveness: Liveness::new(PATIENCE) }
            });
            if has_other_cause(tunnel) {
                // This forgets the silence so far.
                checked.liveness.suspend();
            }
            if checked.answered_at.is_none_or(|at| now >= at + CHECK_INTERVAL) {
                checked.liveness.asked(now);
                checks.push(TunnelCheck { tunnel, group, nonce: checked.nonce });
            }
        }
        checks
    }

    /// Handles the answer to any check. Returns whether the nonce is that of a tunnel.
    pub fn on_answer(&mut self, now: Duration, nonce: u32) -> bool {
        let Some((&tunnel, _)) = self.tunnels.iter().find(|(_, checked)| checked.nonce == nonce) else { return false };
        self.on_delivered(now, tunnel);
        true
    }

    /// Notes that some packet has passed a tunnel.
    pub fn on_delivered(&mut self, now: Duration, tunnel: Tunnel) {
        if let Some(checked) = self.tunnels.get_mut(&tunnel) {
            checked.answered_at = Some(now);
            checked.liveness.heard(now);
        }
    }

    /// Whether a tunnel to the gateway has answered its latest check, or may be about to.
    pub fn delivers_to(&self, now: Duration, to: GatewayId) -> bool {
        let tunnels = [Encapsulation::Ipv4, Encapsulation::Ipv6].map(|carries| Tunnel { to, carries });
        let mut answers = tunnels.iter().filter_map(|tunnel| self.tunnels.get(tunnel)?.answered_at);
        answers.any(|at| now <= at + CHECK_INTERVAL + ANSWER_WITHIN)
    }

    /// What the checks have shown of each tunnel.
    pub fn deliveries(&self, now: Duration) -> impl Iterator<Item = (Tunnel, Delivery)> {
        self.tunnels.iter().map(move |(tunnel, checked)| (*tunnel, checked.delivery(now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TUNNEL: Tunnel = Tunnel { to: GatewayId(2), carries: Encapsulation::Ipv6 };
    const SECOND: Duration = Duration::from_secs(1);

    struct Rig {
        checks: TunnelChecks,
        now: Duration,
        has_other_cause: bool,
    }

    impl Rig {
        fn new() -> Self {
            Self { checks: TunnelChecks::new(1), now: Duration::ZERO, has_other_cause: false }
        }

        /// Runs rounds without answers, and returns their checks.
        fn run(&mut self, time: Duration) -> Vec<TunnelCheck> {
            let in_use = [(TUNNEL, "198.51.100.20:80/tcp".parse().unwrap())].into();
            let mut sent = Vec::new();
            for _ in 0..time.as_secs() {
                sent.extend(self.checks.round(self.now, &in_use, |_| self.has_other_cause));
                self.now += SECOND;
            }
            sent
        }

        fn delivery(&self) -> Delivery {
            self.checks.deliveries(self.now).next().unwrap().1
        }
    }

    #[test]
    fn a_tunnel_that_has_never_delivered_fails_and_returns_with_one_answer() {
        let mut rig = Rig::new();
        let nonce = rig.run(PATIENCE.dead_after - SECOND)[0].nonce;
        assert_eq!(rig.delivery(), Delivery::Awaited);

        rig.run(2 * SECOND);
        assert!(!rig.checks.on_answer(rig.now, !nonce));
        assert_eq!(rig.delivery(), Delivery::Failing);

        assert!(rig.checks.on_answer(rig.now, nonce));
        assert_eq!(rig.delivery(), Delivery::AnsweredAt(rig.now));
    }

    #[test]
    fn a_tunnel_that_delivers_is_checked_rarely() {
        let mut rig = Rig::new();
        rig.run(SECOND);
        rig.checks.on_delivered(rig.now, TUNNEL);

        assert_eq!(rig.run(CHECK_INTERVAL), []);
        assert_eq!(rig.run(SECOND).len(), 1);
        assert!(rig.checks.delivers_to(rig.now, TUNNEL.to));

        rig.run(ANSWER_WITHIN);
        assert!(!rig.checks.delivers_to(rig.now, TUNNEL.to));
    }

    #[test]
    fn an_excused_silence_is_no_failure() {
        let mut rig = Rig { has_other_cause: true, ..Rig::new() };
        rig.run(3 * PATIENCE.dead_after);
        assert_eq!(rig.delivery(), Delivery::Awaited);
    }
}
