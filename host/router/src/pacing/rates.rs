//! The rates of the metalinks that a router sends to, as their gateways report them. Pure.
//!
//! The first packet to a metalink causes a request at once. From then on, each gateway is asked once a second about the
//! metalinks that have had packets since, so idle metalinks cost nothing. A rate stays valid while its gateway does not
//! answer, because the switch keeps it, too.
//!
//! `Pacing` reports its packets here, and the daemon sends the requests. A *metalink* is a virtual link with a
//! reserved rate between a gateway and a client, and its *MLI* is its number at that gateway. A *round* is the periodic
//! request to one gateway.

use std::collections::HashMap;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_wire::control::{self, GetRates, Kind, Rates};
use dmux_wire::internal::{MAX_RATES, RATE_PADDING};
use dmux_wire::{Shim, ShimKind};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{Metalink, MetalinkGateway};
use crate::core::control_datagram;

/// Intervals between two rounds of requests. They grow without answers, because gateways of earlier releases never answer.
const ROUNDS: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(8) };
/// Time after which a metalink without packets in either direction is forgotten. Clients send a keepalive every 20 s.
const LIFETIME: Duration = Duration::from_secs(120);
/// Known metalinks: as many as a cluster can have. Packets to further ones are not queued.
const MAX_METALINKS: usize = 1 << 17;
/// Gateways, counted once for each protocol.
const MAX_GATEWAYS: usize = 4096;
/// The most that a meter is believed to add to a frame, bytes.
const MAX_OVERHEAD: usize = 256;

/// The rate of a metalink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rate {
    /// In bit/s; never 0.
    pub bits: u64,
    /// Bytes that the gateway's meter counts for each packet in addition to its frame on the LAN.
    pub overhead: usize,
}

/// A request for the controller of a gateway.
#[derive(Debug)]
pub(crate) struct RateRequest {
    pub gateway: MetalinkGateway,
    /// Shim and control message.
    pub payload: Vec<u8>,
}

/// The rates at all gateways.
#[derive(Debug)]
pub(super) struct RateTable {
    gateways: HashMap<MetalinkGateway, GatewayRates>,
    /// Metalinks of all gateways.
    count: usize,
    /// The earliest time at which a gateway has a request.
    due: Option<Duration>,
    random: StdRng,
}

/// The metalinks of one gateway, and the state of its requests.
#[derive(Debug, Default)]
struct GatewayRates {
    /// All requests have the same nonce, so that an answer counts however late it is.
    nonce: u64,
    metalinks: HashMap<u32, UsedMetalink>,
    /// MLIs that have had their first packet, and have not been asked about yet.
    new: Vec<u32>,
    /// MLIs that have had packets since the last round.
    busy: Vec<u32>,
    last_round: Duration,
    unanswered_rounds: u32,
}

/// A metalink that has had packets.
#[derive(Debug)]
struct UsedMetalink {
    /// `None` until the gateway has reported a rate.
    rate: Option<Rate>,
    used_at: Duration,
    /// Whether the MLI is in [`GatewayRates::busy`].
    is_busy: bool,
}

impl RateTable {
    /// `seed` must be random, because the nonces of requests are derived from it.
    pub(super) fn new(seed: [u8; 32]) -> Self {
        Self { gateways: HashMap::new(), count: 0, due: None, random: StdRng::from_seed(seed) }
    }

    /// Notes a packet to a metalink, and returns the rate if it is known.
    pub(super) fn note_packet_to(&mut self, now: Duration, metalink: Metalink) -> Option<Rate> {
        if let Some(gateway) = self.gateways.get_mut(&metalink.gateway)
            && let Some(known) = gateway.metalinks.get_mut(&metalink.mli)
        {
            known.used_at = now;
            let rate = known.rate;
            if !known.is_busy {
                known.is_busy = true;
                gateway.busy.push(metalink.mli);
                self.due = earliest(self.due, gateway.next_round());
            }
            return rate;
        }

        self.add(now, metalink);
        None
    }

    /// Adds a metalink if there is room, and makes its first request due.
    fn add(&mut self, now: Duration, metalink: Metalink) {
        let has_room_for_gateway = self.gateways.len() < MAX_GATEWAYS || self.gateways.contains_key(&metalink.gateway);
        if !has_room_for_gateway || self.count >= MAX_METALINKS {
            return;
        }

        let gateway = self.gateways.entry(metalink.gateway).or_insert_with(|| GatewayRates {
            nonce: self.random.next_u64(),
            last_round: now,
            ..GatewayRates::default()
        });
        gateway.metalinks.insert(metalink.mli, UsedMetalink { rate: None, used_at: now, is_busy: false });
        gateway.new.push(metalink.mli);
        self.count += 1;
        self.due = Some(now);
    }

    /// Keeps a known metalink from being forgotten.
    pub(super) fn keep(&mut self, now: Duration, metalink: Metalink) {
        if let Some(gateway) = self.gateways.get_mut(&metalink.gateway)
            && let Some(known) = gateway.metalinks.get_mut(&metalink.mli)
        {
            known.used_at = now;
        }
    }

    /// Time of the next request.
    pub(super) fn due(&self) -> Option<Duration> {
        self.due
    }

    /// The requests that are due.
    pub(super) fn take_requests(&mut self, now: Duration) -> Vec<RateRequest> {
        if self.due.is_none_or(|due| now < due) {
            return Vec::new();
        }

        self.due = None;
        let mut requests = Vec::new();
        for (gateway, rates) in &mut self.gateways {
            let mlis = rates.take_wanted(now);
            requests.extend(mlis.chunks(MAX_RATES).filter_map(|mlis| request(*gateway, rates.nonce, mlis)));
            if !rates.busy.is_empty() {
                self.due = earliest(self.due, rates.next_round());
            }
        }
        requests
    }

    /// Handles the payload of a datagram. Returns whether it was the answer to a request.
    pub(super) fn handle_answer(&mut self, payload: &[u8]) -> bool {
        if self.gateways.is_empty() {
            return false;
        }
        let Ok((Shim { kind: ShimKind::Control, .. }, message)) = Shim::parse(payload) else { return false };
        let Ok((nonce, Kind::Rates(answer))) = control::decode(message) else { return false };
        // The nonce proves that the answer's sender has seen a request.
        let Some(gateway) = self.gateways.values_mut().find(|gateway| gateway.nonce == nonce) else { return false };

        gateway.learn(&answer);
        if !gateway.busy.is_empty() {
            self.due = earliest(self.due, gateway.next_round());
        }
        true
    }

    /// Removes the metalinks that have had no packets for [`LIFETIME`].
    pub(super) fn forget_unused(&mut self, now: Duration) {
        for gateway in self.gateways.values_mut() {
            gateway.metalinks.retain(|_, known| now < known.used_at + LIFETIME);
        }
        self.gateways.retain(|_, gateway| !gateway.metalinks.is_empty());
        self.count = self.gateways.values().map(|gateway| gateway.metalinks.len()).sum();
    }
}

impl GatewayRates {
    fn next_round(&self) -> Duration {
        // The last round does not count as unanswered, because its answer may still be on its way.
        self.last_round + ROUNDS.nth(self.unanswered_rounds.saturating_sub(1))
    }

    /// The MLIs to ask about now.
    fn take_wanted(&mut self, now: Duration) -> Vec<u32> {
        let mut wanted = std::mem::take(&mut self.new);
        if self.busy.is_empty() || now < self.next_round() {
            return wanted;
        }

        for mli in self.busy.drain(..) {
            if let Some(known) = self.metalinks.get_mut(&mli) {
                known.is_busy = false;
                wanted.push(mli);
            }
        }
        self.last_round = now;
        self.unanswered_rounds = self.unanswered_rounds.saturating_add(1);
        wanted
    }

    fn learn(&mut self, answer: &Rates) {
        self.unanswered_rounds = 0;
        let overhead = (answer.overhead as usize).min(MAX_OVERHEAD);
        for reported in &answer.rates {
            let Some(known) = self.metalinks.get_mut(&reported.mli) else { continue };
            known.rate = if reported.rate == 0 { None } else { Some(Rate { bits: reported.rate, overhead }) };
        }
    }
}

/// The request for the rates of some metalinks. Its padding keeps the answer from being longer than the request.
fn request(gateway: MetalinkGateway, nonce: u64, mlis: &[u32]) -> Option<RateRequest> {
    let request = GetRates {
        protocol: gateway.protocol.0.into(),
        gateway: gateway.id.0.into(),
        mlis: mlis.to_vec(),
        padding: vec![0; mlis.len() * RATE_PADDING],
    };
    let payload = control_datagram(nonce, Kind::GetRates(request))?;
    Some(RateRequest { gateway, payload })
}

fn earliest(due: Option<Duration>, other: Duration) -> Option<Duration> {
    Some(due.map_or(other, |due| due.min(other)))
}
