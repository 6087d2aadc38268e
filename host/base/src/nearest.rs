//! The choice among several gateways, in place of anycast: the nearest that answers probes.
//!
//! [`Probes`] measures one gateway, and [`choose`] compares them; both are pure, and the agent uses them for its tunnels.
//! [`follow`] runs them on a UDP socket, for clients and routers. [`ToNearest`] sends a router's requests to the result.
//!
//! A *site* is a gateway's location. *Pure* code does no I/O and reads no clock: the caller passes the time.

use std::fmt::Display;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::ops::Range;
use std::time::Duration;

use dmux_mechanisms::{Liveness, Patience, Verdict};
use dmux_wire::control::{self, Kind};
use dmux_wire::{Shim, ShimKind};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::ecn::Ecn;
use crate::transport::Transport;

/// Interval of probes while packets pass, and at the start of a silence.
const BUSY: Duration = Duration::from_millis(80);
/// During a silence the interval is the silence's length divided by this, between [`BUSY`] and [`SILENT`].
const SILENCE_PER_INTERVAL: u32 = 8;
/// Longest interval of probes during a silence.
const SILENT: Duration = Duration::from_secs(2);
/// Interval of probes without traffic, which keeps NATs open.
const IDLE: Duration = Duration::from_secs(10);
/// The most by which one answer lengthens the known round trip; a shorter one counts at once. The host's own traffic
/// fills queues, which must not make the gateway in use seem farther.
const MAX_INCREASE: Duration = Duration::from_micros(100);
/// Time without an answer after which another gateway is preferred. If none answers, the present one stays in use.
const PATIENCE: Patience = Patience::dead_after(Duration::from_millis(250));
/// Another gateway takes over if it is nearer by a quarter and this much.
const MARGIN: Duration = Duration::from_millis(10);
/// The start of a probe to a site's port 51700, whose agent returns it. The first byte is no valid version of the
/// shim, dmux's header on that port, so a probe is never taken for a tunnelled packet.
pub const PROBE: &[u8] = b"\0dmux nearest";

/// The probes to one gateway. Pure.
#[derive(Debug, Clone)]
pub struct Probes {
    /// Time of the last probe.
    last: Option<Duration>,
    gateway: Liveness,
    round_trip: Option<Duration>,
    /// Packets have passed since the last probe.
    pub is_used: bool,
}

impl Default for Probes {
    fn default() -> Self {
        Self { last: None, gateway: Liveness::new(PATIENCE), round_trip: None, is_used: false }
    }
}

impl Probes {
    /// Time of the next probe.
    pub fn due(&self) -> Duration {
        let Some(last) = self.last else { return Duration::ZERO };
        let interval = match self.gateway.silent_for(last) {
            Some(silence) => {
                let waited = silence.max(self.round_trip.unwrap_or_default());
                (waited / SILENCE_PER_INTERVAL).clamp(BUSY, SILENT)
            }
            None if self.is_used => BUSY,
            None => IDLE,
        };
        last + interval
    }

    /// Whether a probe is due. It then counts as sent.
    pub fn sends(&mut self, now: Duration) -> bool {
        if now < self.due() {
            return false;
        }
        self.last = Some(now);
        self.is_used = false;
        self.gateway.asked(now);
        true
    }

    /// Notes the answer to a probe, with its round trip.
    pub fn on_answer(&mut self, now: Duration, sample: Duration) {
        self.gateway.answered(now, sample);
        self.round_trip = Some(self.round_trip.map_or(sample, |known| sample.min(known + MAX_INCREASE)));
    }

    /// Notes any other authentic packet from the gateway.
    pub fn on_packet(&mut self, now: Duration) {
        self.gateway.heard(now);
    }

    /// Notes that the caller, who wanted to run at `due`, runs now. Its own delay does not count as silence.
    pub fn woke(&mut self, now: Duration, due: Duration) {
        self.gateway.woke(now, due);
    }

    /// The round trip; `None` while the gateway is silent.
    pub fn distance(&self, now: Duration) -> Option<Duration> {
        if self.gateway.verdict(now) == Verdict::Alive { self.round_trip } else { None }
    }
}

/// The nearest candidate, or the present one unless that is clearly farther.
pub fn choose<K: Copy + PartialEq>(present: Option<K>, candidates: impl Iterator<Item = (K, Duration)>) -> Option<K> {
    let cost =
        |&(key, distance): &(K, Duration)| if Some(key) == present { distance } else { distance * 5 / 4 + MARGIN };
    candidates.min_by_key(cost).map(|(key, _)| key)
}

/// The nearest of several sites with one address, as long as the receiver exists. The first one until any answers.
pub async fn follow<A: Into<SocketAddr> + Copy + PartialEq + Display + Send + Sync + 'static>(
    all: Vec<A>,
) -> io::Result<watch::Receiver<A>> {
    let (nearest, receiver) = watch::channel(*all.first().ok_or(io::ErrorKind::InvalidInput)?);
    if all.len() > 1 {
        let socket = UdpSocket::bind(dmux_netdev::kernel::any_for(all[0].into())).await?;
        tokio::spawn(Prober::new(socket, all).run(nearest));
    }
    Ok(receiver)
}

/// The task of [`follow`]. A probe is its `head`, and then the time of sending in microseconds.
struct Prober<A> {
    socket: UdpSocket,
    gateways: Vec<(A, Probes)>,
    /// [`PROBE`] and a random number, so that only a receiver of the probes can answer them.
    head: Vec<u8>,
    started: Instant,
}

impl<A: Into<SocketAddr> + Copy + PartialEq + Display> Prober<A> {
    fn new(socket: UdpSocket, all: Vec<A>) -> Self {
        Self {
            socket,
            gateways: all.into_iter().map(|gateway| (gateway, Probes::default())).collect(),
            head: [PROBE, &rand::random::<[u8; 8]>()].concat(),
            started: Instant::now(),
        }
    }

    async fn run(mut self, nearest: watch::Sender<A>) {
        let mut due = Duration::ZERO;
        while !nearest.is_closed() {
            let now = self.started.elapsed();
            for (_, probes) in &mut self.gateways {
                probes.woke(now, due);
            }

            let present = *nearest.borrow();
            let chosen = self.choose(now, present);
            if chosen != present {
                tracing::info!(gateway = %chosen, "another gateway is the nearest that answers");
                nearest.send_replace(chosen);
            }

            self.send_probes(now, chosen).await;
            due = self.gateways.iter().map(|(_, probes)| probes.due()).min().unwrap_or_default();
            self.receive_answer(due).await;
        }
    }

    /// The present gateway stays if none answers.
    fn choose(&self, now: Duration, present: A) -> A {
        let answering = self.gateways.iter().filter_map(|(gateway, probes)| Some((*gateway, probes.distance(now)?)));
        choose(Some(present), answering).unwrap_or(present)
    }

    async fn send_probes(&mut self, now: Duration, in_use: A) {
        for (gateway, probes) in &mut self.gateways {
            // This task sees no traffic, so the chosen gateway always counts as busy, and the others as idle.
            probes.is_used = *gateway == in_use;
            if probes.sends(now) {
                let probe = [&self.head[..], &(now.as_micros() as u64).to_be_bytes()].concat();
                // A failure shows as silence.
                let _ = self.socket.send_to(&probe, (*gateway).into()).await;
            }
        }
    }

    /// Waits for one datagram, at most until `due`, and notes it if it is a gateway's answer.
    async fn receive_answer(&mut self, due: Duration) {
        let mut buffer = [0; 64];
        let Ok(Ok((length, from))) = timeout_at(self.started + due, self.socket.recv_from(&mut buffer)).await else {
            return;
        };
        let Some(sent) = buffer[..length].strip_prefix(&self.head[..]).and_then(<[u8]>::first_chunk) else { return };
        let Some((_, probes)) = self.gateways.iter_mut().find(|(gateway, _)| from == (*gateway).into()) else { return };

        let now = self.started.elapsed();
        let sent = Duration::from_micros(u64::from_be_bytes(*sent));
        probes.on_answer(now, now.saturating_sub(sent));
    }
}

/// A router's transport on which its requests go to the nearest gateway in place of its registration address.
/// That is the one address, normally anycast, at which the router expects to reach a gateway.
#[derive(Debug)]
pub struct ToNearest<T> {
    pub transport: T,
    pub registration: SocketAddrV4,
    pub nearest: watch::Receiver<SocketAddrV4>,
}

/// Whether a datagram is about the registration. Clients' packets and checks, by which any gateway tests the router,
/// concern the gateway that they come from.
fn is_of_registration(datagram: &[u8]) -> bool {
    let Ok((shim, message)) = Shim::parse(datagram) else { return false };
    if shim.kind != ShimKind::Control {
        return false;
    }
    !matches!(control::decode(message), Ok((_, Kind::Check(_) | Kind::CheckAck(_))))
}

impl<T> ToNearest<T> {
    /// Gives the nearest gateway's answers the registration address as their source, because the router expects that.
    fn renamed(&self, (from, at): (SocketAddrV4, Range<usize>), buffer: &[u8]) -> (SocketAddrV4, Range<usize>) {
        let is_answer = is_of_registration(&buffer[at.clone()]) && from == *self.nearest.borrow();
        (if is_answer { self.registration } else { from }, at)
    }
}

impl<T: Transport> Transport for ToNearest<T> {
    async fn send(&self, to: SocketAddrV4, payload: &[u8]) -> io::Result<()> {
        let to = if to == self.registration && is_of_registration(payload) { *self.nearest.borrow() } else { to };
        self.transport.send(to, payload).await
    }

    // Batches carry clients' packets, so their destination stays.
    async fn send_many(&self, to: SocketAddrV4, payloads: &[u8], length: usize) -> io::Result<Option<usize>> {
        self.transport.send_many(to, payloads, length).await
    }

    async fn send_with_ecn(
        &self,
        to: SocketAddrV4,
        payloads: &[u8],
        length: usize,
        ecn: Ecn,
    ) -> io::Result<Option<usize>> {
        self.transport.send_with_ecn(to, payloads, length, ecn).await
    }

    fn received_ecn(&self) -> Option<Ecn> {
        self.transport.received_ecn()
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(SocketAddrV4, Range<usize>)> {
        Ok(self.renamed(self.transport.receive(buffer).await?, buffer))
    }

    fn next(&self, buffer: &mut [u8]) -> Option<(SocketAddrV4, Range<usize>)> {
        Some(self.renamed(self.transport.next(buffer)?, buffer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_gateway_in_use_is_silent_within_half_a_second_but_not_after_two_lost_probes() {
        let mut probes = Probes::default();
        assert!(probes.sends(Duration::ZERO));
        probes.on_answer(30 * MS, 30 * MS);
        assert_eq!(probes.due(), IDLE);

        probes.is_used = true;
        let while_answering =
            (0..500).map(|ms| ms * MS).filter(|now| probes.sends(*now) && probes.distance(*now + 30 * MS).is_some());
        assert!(while_answering.count() > 2);
        assert_eq!(probes.distance(500 * MS), None);
    }

    #[test]
    fn only_a_clearly_nearer_gateway_takes_over() {
        assert_eq!(choose(Some(1), [(1, 30 * MS), (2, 25 * MS)].into_iter()), Some(1));
        assert_eq!(choose(Some(1), [(1, 30 * MS), (2, 10 * MS)].into_iter()), Some(2));
        assert_eq!(choose(Some(1), [(2, 90 * MS), (3, 80 * MS)].into_iter()), Some(3));
    }
}
