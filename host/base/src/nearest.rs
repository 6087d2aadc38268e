//! The choice among several gateways, in place of anycast: the nearest that answers probes.

use std::fmt::Display;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::ops::Range;
use std::time::Duration;

use dmux_mechanisms::{Liveness, Patience, Verdict};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::ecn::Ecn;
use crate::transport::Transport;

/// Intervals of probes: under traffic or in doubt; to a gateway that has been silent for long; and otherwise, which keeps
/// NATs open.
const BUSY: Duration = Duration::from_millis(80);
const SILENT: Duration = Duration::from_secs(2);
const IDLE: Duration = Duration::from_secs(10);
/// Time without an answer after which another gateway is preferred. The last one stays in use however long it is silent.
const PATIENCE: Patience = Patience::dead_after(Duration::from_millis(250));
/// Another gateway takes over if it is nearer by a quarter and this much.
const MARGIN: Duration = Duration::from_millis(10);
/// The start of a probe to a site's port 51700, whose agent returns it. It has no version of the shim.
pub const PROBE: &[u8] = b"\0dmux nearest";

/// The probes to one gateway. Pure.
#[derive(Debug, Clone)]
pub struct Probes {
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
    pub fn due(&self) -> Duration {
        let Some(last) = self.last else { return Duration::ZERO };
        let interval = match self.gateway.silent_for(last) {
            Some(silence) => (silence.max(self.round_trip.unwrap_or_default()) / 8).clamp(BUSY, SILENT),
            None if self.is_used => BUSY,
            None => IDLE,
        };
        last + interval
    }

    /// Whether to send a probe now.
    pub fn sends(&mut self, now: Duration) -> bool {
        let is_due = now >= self.due();
        if is_due {
            self.last = Some(now);
            self.is_used = false;
            self.gateway.asked(now);
        }
        is_due
    }

    /// In the distance, a longer round trip counts slowly, because the own traffic fills queues.
    pub fn on_answer(&mut self, now: Duration, sample: Duration) {
        self.gateway.answered(now, sample);
        self.round_trip = Some(self.round_trip.map_or(sample, |known| sample.min(known + Duration::from_micros(100))));
    }

    /// Notes any other authentic packet from the gateway.
    pub fn on_packet(&mut self, now: Duration) {
        self.gateway.heard(now);
    }

    /// See [`Liveness::woke`].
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
        tokio::spawn(probe(UdpSocket::bind(dmux_netdev::kernel::any_for(all[0].into())).await?, all, nearest));
    }
    Ok(receiver)
}

async fn probe<A: Into<SocketAddr> + Copy + PartialEq + Display>(
    socket: UdpSocket,
    all: Vec<A>,
    nearest: watch::Sender<A>,
) {
    let mut all: Vec<_> = all.into_iter().map(|gateway| (gateway, Probes::default())).collect();
    let head = [PROBE, &rand::random::<[u8; 8]>()].concat();
    let started = Instant::now();
    let mut buffer = [0; 64];
    let mut due = Duration::ZERO;
    while !nearest.is_closed() {
        let now = started.elapsed();
        all.iter_mut().for_each(|(_, probes)| probes.woke(now, due));

        let present = *nearest.borrow();
        let answering = all.iter().filter_map(|(gateway, probes)| Some((*gateway, probes.distance(now)?)));
        if let Some(gateway) = choose(Some(present), answering).filter(|chosen| *chosen != present) {
            tracing::info!(%gateway, "another gateway is the nearest that answers");
            nearest.send_replace(gateway);
        }

        for (gateway, probes) in &mut all {
            probes.is_used = *gateway == *nearest.borrow();
            if probes.sends(now) {
                // A failure shows as silence.
                let _ = socket
                    .send_to(&[&head[..], &(now.as_micros() as u64).to_be_bytes()].concat(), (*gateway).into())
                    .await;
            }
        }

        due = all.iter().map(|(_, probes)| probes.due()).min().unwrap_or_default();
        if let Ok(Ok((length, from))) = timeout_at(started + due, socket.recv_from(&mut buffer)).await
            && let Some(sent) = buffer[..length].strip_prefix(&head[..]).and_then(<[u8]>::first_chunk)
            && let Some((_, probes)) = all.iter_mut().find(|(gateway, _)| from == (*gateway).into())
        {
            let now = started.elapsed();
            probes.on_answer(now, now.saturating_sub(Duration::from_micros(u64::from_be_bytes(*sent))));
        }
    }
}

/// A router's transport on which its requests go to the nearest gateway in place of its registration address.
#[derive(Debug)]
pub struct ToNearest<T> {
    pub transport: T,
    pub registration: SocketAddrV4,
    pub nearest: watch::Receiver<SocketAddrV4>,
}

/// Whether a datagram is about the registration. Checks and clients' packets concern the gateway that they come from.
fn is_of_registration(datagram: &[u8]) -> bool {
    use dmux_wire::control::{Kind, decode};
    let control = dmux_wire::Shim::parse(datagram).ok().filter(|(shim, _)| shim.kind == dmux_wire::ShimKind::Control);
    control.is_some_and(|(_, message)| !matches!(decode(message), Ok((_, Kind::Check(_) | Kind::CheckAck(_)))))
}

impl<T> ToNearest<T> {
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
