//! The prober: schedules probes to all other gateways, its *peers*, and evaluates the replies.
//!
//! ```text
//!  tick ──▶ ProbeRequest ──▶ this switch ──▶ the peer's switch ──▶ this switch ──▶ reply ─┬─▶ view: for the selection
//!                                                                                         └─▶ report: for the cluster
//! ```
//!
//! Peers that clients depend on are *watched*: they are probed more often than the rest. While a watched peer misses
//! probes, a few others are probed as often, as a *reference* that this gateway's own link works. `peer` has the rules
//! for one peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use dmux_wire::GatewayId;
use dmux_wire::splitmix;

use super::peer::{Peer, ProbeSchedule};
use super::{
    BURST, MIN_ALLOWANCE, PeerView, ProbeError, ProbeRequest, ProbeTimers, REFERENCE_PEERS, STALL_THRESHOLD, Stamps,
};
use crate::model::{Latency, LatencySample};

/// How often a peer is probed.
#[derive(Debug, Clone, Copy)]
enum Pace {
    Watched,
    Usual,
}

/// Sends probes to every peer in turn and evaluates the replies. See the [module](super).
#[derive(Debug)]
pub struct Prober {
    isolation_timeout: Duration,
    timers: ProbeTimers,
    peers: BTreeMap<GatewayId, Peer>,
    /// The state of the generator of sequence numbers.
    sequence: u64,
    next_report: Duration,
    /// Time of the next call of `tick`.
    next_tick: Option<Duration>,
    limiter: RateLimiter,
    /// Factor by which all intervals are stretched to respect the rate limit, in thousandths; at least 1000.
    stretch_permille: u32,
    /// Rises with each change of a distance or a reachability, after which the caller selects routers anew.
    version: u64,
}

impl Prober {
    /// `seed` has to be unpredictable outside of tests, because the sequence numbers prevent off-path attackers from
    /// forging replies.
    pub fn new(timers: ProbeTimers, seed: u64) -> Self {
        Self {
            isolation_timeout: super::ISOLATION_TIMEOUT,
            timers,
            peers: BTreeMap::new(),
            sequence: seed,
            next_report: Duration::ZERO,
            next_tick: None,
            limiter: RateLimiter::default(),
            stretch_permille: 1000,
            version: 0,
        }
    }

    /// Replaces [`ISOLATION_TIMEOUT`](super::ISOLATION_TIMEOUT).
    #[doc(hidden)]
    pub fn set_isolation_timeout(&mut self, timeout: Duration) {
        self.isolation_timeout = timeout;
    }

    /// Replaces the set of peers. Remaining peers keep their history unless their address changed.
    pub fn set_peers(&mut self, now: Duration, peers: impl IntoIterator<Item = (GatewayId, Ipv4Addr)>) {
        let mut old = std::mem::take(&mut self.peers);
        let mut changed = false;
        for (id, address) in peers {
            let kept = old.remove(&id).filter(|peer| peer.address == address);
            changed |= kept.is_none();
            self.peers.insert(id, kept.unwrap_or_else(|| Peer::new(address, now)));
        }
        if changed || !old.is_empty() {
            self.version += 1;
            self.next_tick = None;
            self.update_stretch();
        }
    }

    /// Lets a peer count as unreachable until it answers, because it was so before this controller's restart.
    #[doc(hidden)]
    pub fn assume_unreachable(&mut self, id: GatewayId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.assume_unreachable();
            self.version += 1;
        }
    }

    /// Replaces the set of watched peers.
    pub fn watch(&mut self, now: Duration, watched: &BTreeSet<GatewayId>) {
        let newly: Vec<_> =
            self.peers.iter().filter(|(id, peer)| watched.contains(id) && !peer.watched).map(|(&id, _)| id).collect();
        for (id, peer) in &mut self.peers {
            peer.watched = watched.contains(id);
        }
        self.update_stretch();

        // A peer that is newly watched does not wait for the rest of its long interval.
        let soon = now + self.schedule(Pace::Watched).interval;
        for id in newly {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.next_probe = peer.next_probe.min(soon);
            }
        }
        self.next_tick = self.next_tick.min(self.next_deadline());
    }

    /// The probes that are due, and the time of the next call; `None` without peers.
    pub fn tick(&mut self, now: Duration) -> (Vec<ProbeRequest>, Option<Duration>) {
        self.allow_for_stall(now);
        self.expire_probes(now);
        self.probe_reference_peers();

        // Watched peers come first, in case the rate limit does not allow all probes.
        let mut waiting: Vec<_> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.next_probe <= now)
            .map(|(&id, peer)| (!peer.watched, peer.next_probe, id))
            .collect();
        waiting.sort_unstable();

        let slow = self.schedule(Pace::Usual);
        let fast = self.schedule(Pace::Watched);
        let mut requests = Vec::new();
        for (.., to) in waiting {
            if now < self.limiter.available_at(BURST) {
                break;
            }
            let Some(peer) = self.peers.get_mut(&to) else { continue };
            self.limiter.spend(now, Duration::from_secs(1) / self.timers.per_second.max(1));
            // A secret seed makes the numbers unpredictable enough, because an attacker does not see the path.
            self.sequence = splitmix::mix(self.sequence);
            let sequence = (self.sequence >> 32) as u32;
            peer.record_probe(now, sequence);
            peer.next_probe = now + if peer.watched { fast.interval } else { slow.interval };
            requests.push(ProbeRequest { to, address: peer.address, sequence });
        }

        self.next_tick = self.next_deadline();
        (requests, self.next_tick)
    }

    /// Handles a reply that the switch punted. Returns the peer and the sample.
    pub fn reply(
        &mut self,
        now: Duration,
        from: Ipv4Addr,
        sequence: u32,
        stamps: &Stamps,
    ) -> Result<(GatewayId, Duration), ProbeError> {
        self.allow_for_stall(now);
        let unexpected = ProbeError::Unexpected { from, sequence };
        let sample = stamps.round_trip();
        let last_reply = self.peers.values().filter_map(|peer| peer.last_reply_at).max();
        let (&id, peer) = self.peers.iter_mut().find(|(_, peer)| peer.address == from).ok_or(unexpected.clone())?;

        // Check the stamps only if the reply is expected, and complete the probe only if they are valid.
        let smoothing_window = self.timers.interval;
        let sample = match sample {
            Ok(sample) => sample,
            Err(impossible) if peer.awaits(sequence) => return Err(impossible),
            Err(_) => return Err(unexpected),
        };
        let changed = peer.on_reply(now, sequence, sample, smoothing_window).ok_or(unexpected)?;
        if changed {
            self.version += 1;
        }

        // It takes several replies to become reachable again. An unreachable peer is not watched, so at its usual
        // interval they would take seconds.
        if !peer.is_reachable() {
            peer.next_probe = peer.next_probe.min(now + self.timers.watch_interval);
        }

        // This is the first reply after all peers were silent, so this gateway's own link has probably returned. The
        // other peers get time for their replies, which may follow at once.
        let silence = last_reply.map_or(Duration::ZERO, |at| now.saturating_sub(at));
        if silence > 3 * self.timers.watch_interval + MIN_ALLOWANCE {
            for peer in self.peers.values_mut() {
                // Each deadline becomes at least `MIN_ALLOWANCE` from now.
                peer.extend_deadlines(now, Duration::ZERO);
            }
        }
        Ok((id, sample))
    }

    /// The measured state of every peer.
    pub fn view(&self) -> BTreeMap<GatewayId, PeerView> {
        self.peers.iter().map(|(&id, peer)| (id, peer.view())).collect()
    }

    /// The probed gateways, each with the time of its last reply.
    #[doc(hidden)]
    pub fn last_replies(&self) -> impl Iterator<Item = (GatewayId, Option<Duration>)> {
        self.peers.iter().map(|(&id, peer)| (id, peer.last_reply_at))
    }

    /// Changes with every change of a distance or reachability in [`view`](Self::view).
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Maximum time from a watched peer's failure until it counts as unreachable, if the prober is not late and other
    /// peers answer: the misses, and the allowance of the last.
    pub fn detects_within(&self, peer: GatewayId) -> Option<Duration> {
        let ProbeSchedule { interval, misses, .. } = self.schedule(Pace::Watched);
        let peer = self.peers.get(&peer)?;
        Some(interval * peer.required_misses(misses) + peer.allowance(peer.last_sent().unwrap_or_default()))
    }

    /// The latencies to record in the replicated state now: those that differ significantly from the recorded ones
    /// (`Latency::is_news`). At most one report per `report_every`, except that the first measurement of a peer is
    /// reported at once.
    pub fn report(&mut self, now: Duration) -> Vec<LatencySample> {
        let has_first_measurement =
            self.peers.values().any(|peer| peer.reported.is_none() && peer.measured().is_some());
        if now < self.next_report && !has_first_measurement {
            return Vec::new();
        }

        let mut samples = Vec::new();
        for (&to, peer) in &mut self.peers {
            let Some((rtt_us, loss_permille)) = peer.measured() else { continue };
            let sample = LatencySample { to, rtt_us, loss_permille };
            let differs = |(rtt_us, loss_permille)| Latency { rtt_us, loss_permille, measured_at: 0 }.is_news(&sample);
            // An unreachable peer has no new measurements.
            if peer.is_reachable() && peer.reported.is_none_or(differs) {
                peer.reported = Some((rtt_us, loss_permille));
                samples.push(sample);
            }
        }
        if !samples.is_empty() {
            self.next_report = now + self.timers.report_every;
        }
        samples
    }

    /// Repeats the last report for these peers, because it was not committed.
    pub fn report_failed(&mut self, peers: impl IntoIterator<Item = GatewayId>) {
        for id in peers {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.reported = None;
            }
        }
    }

    /// The interval and the permitted misses of watched peers, or of the others.
    fn schedule(&self, pace: Pace) -> ProbeSchedule {
        let (interval, misses) = match pace {
            Pace::Watched => (self.timers.watch_interval, self.timers.watch_misses),
            Pace::Usual => (self.timers.interval, self.timers.misses),
        };
        ProbeSchedule {
            interval: interval.saturating_mul(self.stretch_permille) / 1000,
            misses,
            isolation_timeout: self.isolation_timeout,
        }
    }

    /// Stretches all intervals as far as the rate limit requires.
    fn update_stretch(&mut self) {
        let watched = self.peers.values().filter(|peer| peer.watched).count();
        let slow = self.peers.len() - watched;
        let references = if watched > 0 { slow.min(REFERENCE_PEERS) } else { 0 };
        let rate = |peers: usize, interval: Duration| peers as f64 / interval.as_secs_f64().max(1e-3);
        let wanted = rate(watched + references, self.timers.watch_interval) + rate(slow, self.timers.interval);
        let stretch = (wanted / f64::from(self.timers.per_second.max(1))).max(1.0);
        self.stretch_permille = (stretch * 1000.0).ceil() as u32;
    }

    /// Handles a late call: replies could not be read since the call was due.
    fn allow_for_stall(&mut self, now: Duration) {
        let late = self.next_tick.map_or(Duration::ZERO, |due| now.saturating_sub(due));
        if late > STALL_THRESHOLD {
            for peer in self.peers.values_mut() {
                peer.extend_deadlines(now, late);
            }
            self.next_tick = Some(now);
        }
    }

    /// Counts the probes that have timed out, at all peers.
    fn expire_probes(&mut self, now: Duration) {
        // The last two peers that replied: for each peer, one of them is a different peer.
        let mut latest_replies: [Option<(Duration, GatewayId)>; 2] = [None; 2];
        for (&id, peer) in &self.peers {
            let this = peer.last_reply_at.map(|at| (at, id));
            if this > latest_replies[0] {
                latest_replies = [this, latest_replies[0]];
            } else if this > latest_replies[1] {
                latest_replies[1] = this;
            }
        }

        let slow = self.schedule(Pace::Usual);
        let fast = self.schedule(Pace::Watched);
        for (&id, peer) in &mut self.peers {
            let other_heard_at = latest_replies.iter().flatten().find(|(_, other)| *other != id).map(|(at, _)| *at);
            let changed = peer.expire_probes(now, if peer.watched { fast } else { slow }, other_heard_at);
            if changed {
                self.version += 1;
            }
        }
    }

    /// While a watched peer is in doubt, probes the closest other peers as often, as a reference.
    fn probe_reference_peers(&mut self) {
        if !self.peers.values().any(|peer| peer.watched && peer.is_in_doubt()) {
            return;
        }
        let candidates =
            self.peers.iter().filter(|(_, peer)| !peer.watched && peer.is_reachable() && peer.measured().is_some());
        let mut candidates: Vec<_> = candidates.map(|(&id, peer)| (peer.measured(), id)).collect();
        candidates.sort_unstable();
        let interval = self.schedule(Pace::Watched).interval;
        for (_, id) in candidates.into_iter().take(REFERENCE_PEERS) {
            if let Some(peer) = self.peers.get_mut(&id)
                && let Some(last) = peer.last_sent()
            {
                peer.is_reference_peer = true;
                peer.next_probe = peer.next_probe.min(last + interval);
            }
        }
    }

    /// The time of the next probe or timeout.
    fn next_deadline(&self) -> Option<Duration> {
        let probe = self.peers.values().map(|peer| peer.next_probe).min();
        let probe = probe.map(|at| at.max(self.limiter.available_at(BURST)));
        self.peers.values().filter_map(Peer::next_deadline).chain(probe).min()
    }

    #[cfg(test)]
    pub(super) fn outstanding(&self, peer: GatewayId) -> usize {
        self.peers[&peer].outstanding()
    }
}
