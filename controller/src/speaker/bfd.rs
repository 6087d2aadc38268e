//! Sockets and clock of the BFD sessions (RFC 5880), which detect within a fraction of a second that a BGP neighbour is
//! unreachable. The pure [`Sessions`] speak the protocol.
//!
//! They have a thread of their own: packets that wait behind other tasks of the runtime would end sessions.
//!
//! ```text
//!   speaker::run ──neighbours──▶ BfdThread ──▶ Speaker, on the thread ──states──▶ the tasks of the BGP sessions
//! ```

mod socket;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::announce::bfd::{PORT, Packet, Rejected, Sessions, State};
use crate::random::random_u64;

/// Maximum time until the thread follows a change of its [`BfdThread`].
const MAX_WAIT: Duration = Duration::from_millis(100);
/// Maximum packets between two looks at the clock. A flood may not prevent transmission.
const MAX_BATCH: usize = 256;
/// Time between attempts to open the socket.
const OPEN_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Maximum of a packet's length field. Packets with authentication are rejected with advice only if they arrive whole.
const MAX_PACKET: usize = u8::MAX as usize;

/// A neighbour with BFD.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BfdNeighbour {
    pub address: Ipv4Addr,
    /// Local address; `None` lets the kernel select one.
    pub source: Option<Ipv4Addr>,
    pub interval: Duration,
}

/// The handle of the thread, which runs a session to each neighbour. The thread starts with the first neighbour, and
/// ends when this is dropped.
///
/// Sessions end without a message, so a neighbour notices that only after its detection time. `AdminDown` is not sent,
/// because most neighbours would treat it as a failure and drop the routes at once.
#[derive(Default)]
pub(super) struct BfdThread {
    neighbours: watch::Sender<Vec<BfdNeighbour>>,
    states: watch::Sender<BTreeMap<Ipv4Addr, State>>,
}

impl BfdThread {
    /// Replaces the neighbours. The sessions of unchanged ones continue.
    pub(super) fn set_neighbours(&mut self, neighbours: Vec<BfdNeighbour>) {
        if !neighbours.is_empty() && self.neighbours.receiver_count() == 0 {
            let speaker = Speaker::new(self.neighbours.subscribe(), self.states.clone());
            if let Err(error) = std::thread::Builder::new().name("dmux-bfd".to_owned()).spawn(|| speaker.run()) {
                tracing::error!(%error, "no BFD, because its thread cannot start");
            }
        }
        self.neighbours.send_replace(neighbours);
    }

    /// The states of the sessions, by address.
    pub(super) fn states(&self) -> watch::Receiver<BTreeMap<Ipv4Addr, State>> {
        self.states.subscribe()
    }
}

/// The state of the thread.
struct Speaker {
    start: Instant,
    sessions: Sessions,
    transmitters: BTreeMap<Ipv4Addr, Transmitter>,
    /// Closed when the thread has to end.
    neighbours: watch::Receiver<Vec<BfdNeighbour>>,
    states: watch::Sender<BTreeMap<Ipv4Addr, State>>,
}

impl Speaker {
    fn new(neighbours: watch::Receiver<Vec<BfdNeighbour>>, states: watch::Sender<BTreeMap<Ipv4Addr, State>>) -> Self {
        Self { start: Instant::now(), sessions: Sessions::default(), transmitters: BTreeMap::new(), neighbours, states }
    }

    fn run(mut self) {
        if let Err(error) = socket::raise_priority() {
            tracing::debug!(%error, "BFD has the priority of an ordinary thread");
        }
        while self.neighbours.has_changed().is_ok() {
            // Without neighbours the port is free for other programs.
            match self.open() {
                Some(receiver) => self.serve(&receiver),
                None => std::thread::sleep(MAX_WAIT),
            }
        }
    }

    /// Receives and sends packets until there are no neighbours left.
    fn serve(&mut self, receiver: &UdpSocket) {
        while self.follow_neighbours() {
            let until = self.sessions.deadline().unwrap_or(Duration::MAX);
            let wait = until.saturating_sub(self.start.elapsed()).min(MAX_WAIT);
            if let Err(error) = socket::wait(receiver, wait) {
                tracing::warn!(%error, "BFD cannot wait for packets");
                std::thread::sleep(wait);
            }

            // The time is taken before the packets are read. If this thread was suspended, they may be all that keeps
            // a session up.
            let now = self.start.elapsed();
            self.receive(receiver, now);
            let jitter = random_u64() as u8;
            for (neighbour, packet) in self.sessions.poll(now, jitter) {
                if let Some(transmitter) = self.transmitters.get_mut(&neighbour) {
                    transmitter.send(&packet);
                }
            }
            self.publish();
        }
    }

    /// Adds and removes sessions. Returns whether there are any to serve.
    fn follow_neighbours(&mut self) -> bool {
        let Ok(has_changed) = self.neighbours.has_changed() else { return false };
        if has_changed {
            let neighbours = self.neighbours.borrow_and_update().clone();
            self.transmitters.retain(|&address, transmitter| {
                let stays = neighbours.contains(&transmitter.neighbour);
                if !stays {
                    self.sessions.remove(address);
                }
                stays
            });
            for neighbour in neighbours {
                if let Entry::Vacant(vacant) = self.transmitters.entry(neighbour.address) {
                    let discriminator = NonZeroU32::new(random_u64() as u32).unwrap_or(NonZeroU32::MIN);
                    self.sessions.add(neighbour.address, neighbour.interval, discriminator);
                    vacant.insert(Transmitter::new(neighbour));
                }
            }
            self.publish();
        }
        !self.transmitters.is_empty()
    }

    /// Opens the socket at the port of control packets. `None` if there are no sessions to serve.
    fn open(&mut self) -> Option<UdpSocket> {
        let mut last_error = None;
        while self.follow_neighbours() {
            match socket::receiver() {
                Ok(receiver) => return Some(receiver),
                Err(error) => {
                    if last_error != Some(error.kind()) {
                        last_error = Some(error.kind());
                        tracing::error!(
                            %error,
                            "no BFD, because UDP port {PORT} is not available; if a routing daemon of this machine \
                             uses it, disable BFD there or delete bfd_ms"
                        );
                    }
                }
            }
            // The pause is taken in short steps, because the thread may have to end.
            let attempt = Instant::now();
            while attempt.elapsed() < OPEN_RETRY_PAUSE && self.follow_neighbours() {
                std::thread::sleep(MAX_WAIT);
            }
        }
        None
    }

    /// Passes the packets that have arrived to their sessions.
    fn receive(&mut self, receiver: &UdpSocket, now: Duration) {
        for _ in 0..MAX_BATCH {
            let mut payload = [0; MAX_PACKET];
            match socket::receive(receiver, &mut payload) {
                Ok((length, from, ttl)) => {
                    if let Err(reason) = self.sessions.receive(now, from, ttl, &payload[..length]) {
                        log_rejected(from, &reason, self.sessions.rejected(&reason));
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => return tracing::debug!(%error, "BFD cannot receive"),
            }
        }
    }

    /// Publishes the states if they have changed, and logs sessions that come up or go down.
    fn publish(&self) {
        let new: BTreeMap<_, _> = self.sessions.iter().map(|(address, session)| (address, session.state())).collect();
        if *self.states.borrow() == new {
            return;
        }
        let old = self.states.send_replace(new);
        for (neighbour, session) in self.sessions.iter() {
            let was_up = old.get(&neighbour) == Some(&State::Up);
            match session.state() {
                State::Up if !was_up => tracing::info!(%neighbour, "BFD session up"),
                State::Up => {}
                state if was_up => {
                    tracing::warn!(%neighbour, %state, reason = %session.diagnostic(), "BFD session down");
                }
                _ => {}
            }
        }
    }
}

/// Logs the 1st, 2nd, 4th, 8th … packet that was ignored for a reason.
fn log_rejected(from: Ipv4Addr, reason: &Rejected, count: u64) {
    match reason {
        Rejected::UnknownSession(_) => tracing::debug!(%from, %reason, "BFD packet ignored"),
        _ if count.is_power_of_two() => tracing::warn!(%from, %reason, count, "BFD packet ignored"),
        _ => {}
    }
}

/// Sends the packets of a session, all from one port (RFC 5881 §4).
struct Transmitter {
    neighbour: BfdNeighbour,
    /// Opened for the first packet, and again after an error, because the local address may appear later.
    socket: Option<UdpSocket>,
    last_error: Option<io::ErrorKind>,
}

impl Transmitter {
    fn new(neighbour: BfdNeighbour) -> Self {
        Self { neighbour, socket: None, last_error: None }
    }

    /// Sends a packet. An error is logged only if it differs from the last one.
    fn send(&mut self, packet: &Packet) {
        let error = self.try_send(packet).err();
        let kind = error.as_ref().map(io::Error::kind);
        if kind != self.last_error
            && let Some(error) = error
        {
            let BfdNeighbour { address, source, .. } = &self.neighbour;
            tracing::warn!(neighbour = %address, ?source, %error, "BFD packets cannot be sent");
        }
        self.last_error = kind;
    }

    fn try_send(&mut self, packet: &Packet) -> io::Result<()> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            none => none.insert(socket::transmitter(self.neighbour.source.unwrap_or(Ipv4Addr::UNSPECIFIED))?),
        };
        socket.send_to(&packet.encode(), (self.neighbour.address, PORT)).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announce::bfd::{LENGTH, Session};

    const INTERVAL: Duration = Duration::from_millis(100);

    fn speaker() -> (BfdThread, Speaker) {
        let handle = BfdThread::default();
        let speaker = Speaker::new(handle.neighbours.subscribe(), handle.states.clone());
        (handle, speaker)
    }

    #[test]
    fn an_authenticated_packet_is_rejected_for_its_authentication() {
        /// RFC 5880 §4.4: the section of keyed SHA1, which is the longest.
        const WITH_SHA1: usize = LENGTH + 28;
        const AUTHENTICATION_PRESENT: u8 = 0x04;
        let mut packet = Session::new(INTERVAL, NonZeroU32::MIN).poll(Duration::ZERO, 0).unwrap().encode().to_vec();
        packet.resize(WITH_SHA1, 0);
        packet[1] |= AUTHENTICATION_PRESENT;
        packet[3] = WITH_SHA1 as u8;
        let receiver = socket::receiver_at(0).unwrap();
        let to = (Ipv4Addr::LOCALHOST, receiver.local_addr().unwrap().port());
        socket::transmitter(Ipv4Addr::LOCALHOST).unwrap().send_to(&packet, to).unwrap();
        socket::wait(&receiver, Duration::from_secs(60)).unwrap();

        let (_, mut speaker) = speaker();
        speaker.receive(&receiver, Duration::ZERO);
        assert_eq!(speaker.sessions.rejected(&Rejected::Authenticated), 1);
    }

    #[test]
    fn the_session_of_an_unchanged_peer_outlasts_changes_of_others() {
        let neighbour =
            |host| BfdNeighbour { address: Ipv4Addr::new(127, 0, 0, host), source: None, interval: INTERVAL };
        let (mut handle, mut speaker) = speaker();
        let mut follow = |neighbours| {
            handle.set_neighbours(neighbours);
            speaker.follow_neighbours();
            speaker.sessions.iter().map(|(address, session)| (address, session.discriminator())).collect::<Vec<_>>()
        };
        let before = follow(vec![neighbour(1), neighbour(2)]);
        let after = follow(vec![neighbour(1), neighbour(3)]);
        assert_eq!(after[0], before[0]);
        assert_eq!((after.len(), after[1].0), (2, neighbour(3).address));
    }
}
