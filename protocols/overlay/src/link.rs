//! The session with one neighbouring router: authenticated and encrypted datagrams, and updates that arrive in order.
//! The `Mesh` has one [`Link`] for each neighbour, passes it that neighbour's datagrams, and polls it. A link begins
//! with a handshake, and then has one session until the mesh drops the link. A session's datagrams have this form:
//!
//! ```text
//!  SEALED (1) │ counter (8) │ encrypted frame │ tag (16)
//! ```
//!
//! A frame carries a packet, updates or an acknowledgement. *Packets* are the hosts' data, and are sent once. *Updates*
//! are the protocol's own messages, such as routes, and are sent in *rounds* of numbered frames. The unacknowledged
//! frames of a round are repeated, and the next round begins when all are acknowledged (go-back-N).
//!
//! Acknowledgements are also the keepalives. A neighbour without them is first *suspect* and then *dead*. The link only
//! gives this verdict, and the mesh decides when it ends the session.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_mechanisms::{Liveness, Patience, ReplayWindow, Verdict};
use ed25519_dalek::SigningKey;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::encoding::{decode, encode};
use crate::handshake::{Handshake, Keys, Progress, SEALED};
use crate::keyring::{Keyring, Opened};

/// Missing keepalives after which a neighbour is suspect.
const SUSPECT_AFTER_INTERVALS: u32 = 5;
/// Silence after which it is dead.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// Minimum interval between rounds of updates, which bounds the exploration of paths after a failure (BGP's MRAI).
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
const FRAMES_PER_ROUND: usize = 32;
/// A protocol must keep its updates to 380 bytes, so that a frame fits into a datagram of 1,200 bytes.
const UPDATES_PER_FRAME: usize = 3;

/// The settings that all sessions of one protocol share.
#[derive(Debug, Clone, Copy)]
pub struct Protocol {
    /// Part of all keys, because a certificate may be for several protocols.
    pub name: &'static str,
    /// Interval of a handshake's attempts, of keepalives, and of retransmissions.
    pub interval: Duration,
}

/// Reason why a datagram is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// It is forged or replayed, or its sender has no session.
    NotANeighbour,
    Malformed,
}

/// The header of a datagram's encrypted content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Frame<Update> {
    /// A packet follows.
    Packet,
    Updates {
        sequence: u64,
        updates: Vec<Update>,
    },
    /// The sequence number of the next updates that the sender expects. It is also the keepalive. A message of the
    /// [`Keyring`] may follow.
    Ack(u64),
}

/// The result of a datagram.
#[derive(Debug)]
pub enum Received<'a, Update> {
    Nothing,
    /// A message of the handshake, to be sent back.
    Answer(Vec<u8>),
    /// The session has begun. The datagram is to be sent back.
    Established(Vec<u8>),
    Updates(Vec<Update>),
    Packet(&'a [u8]),
}

/// The handshake and the session with one neighbour.
#[derive(Debug)]
pub struct Link<Update> {
    interval: Duration,
    handshake: Handshake,
    session: Option<Session<Update>>,
    /// Time of the next attempt at a handshake, or of the next acknowledgement.
    send_at: Duration,
    /// Judges the neighbour by its silence.
    liveness: Liveness,
    /// The neighbour has begun a handshake while it was suspect, so it has probably restarted. This is final: the
    /// mesh drops the link, and only a new link can have the next session.
    has_restarted: bool,
}

#[derive(Debug)]
struct Session<Update> {
    /// The session's keys, which are replaced regularly (*rekeying*).
    keys: Keyring,
    /// The counter of the last sent datagram. It runs on when the keys change.
    sent: u64,
    /// The counters of the received datagrams.
    received: ReplayWindow,
    /// Sequence number of the next frame of updates from the neighbour.
    expected: u64,
    /// Number of this router's frames of updates that are acknowledged. It is the sequence number of the first frame in
    /// `unacknowledged`.
    acknowledged: u64,
    unacknowledged: VecDeque<Frame<Update>>,
    /// Time of the last round or its retransmission.
    round_at: Option<Duration>,
}

impl<Update: Clone + Serialize + DeserializeOwned> Link<Update> {
    /// `nonce` is for the handshake, and must be random. A link has at most one session. `None` if the public key is
    /// invalid.
    pub fn new(
        now: Duration,
        protocol: Protocol,
        own: (Ipv4Addr, &SigningKey),
        neighbour: (Ipv4Addr, &[u8; 32]),
        nonce: u64,
    ) -> Option<Self> {
        let suspect_after = SUSPECT_AFTER_INTERVALS * protocol.interval;
        Some(Self {
            interval: protocol.interval,
            handshake: Handshake::new(protocol.name, own, neighbour, nonce)?,
            session: None,
            send_at: now,
            liveness: Liveness::new(Patience { suspect_after, dead_after: DEAD_AFTER.max(suspect_after) }),
            has_restarted: false,
        })
    }

    /// Whether the handshake has led to a session.
    pub fn is_established(&self) -> bool {
        self.session.is_some()
    }

    /// What the silence of the session's neighbour means.
    pub fn verdict(&self, now: Duration) -> Verdict {
        if self.has_restarted { Verdict::Dead } else { self.liveness.verdict(now) }
    }

    /// The next change of the verdict, unless the neighbour sends something.
    pub fn verdict_due(&self, now: Duration) -> Option<Duration> {
        self.liveness.deadline(now)
    }

    /// Takes the time at which the caller was `due` to run. If this process was stalled since then, that time does not
    /// count as the neighbour's silence.
    pub fn discount_own_stall(&mut self, now: Duration, due: Duration) {
        self.liveness.woke(now, due);
    }

    /// Handles a datagram of the neighbour, which is decrypted in place.
    pub fn receive<'a>(&mut self, now: Duration, datagram: &'a mut [u8]) -> Result<Received<'a, Update>, Rejection> {
        let Some(session) = &mut self.session else {
            return self.shake_hands(now, datagram).ok_or(Rejection::NotANeighbour);
        };
        if datagram.first() != Some(&SEALED) {
            if !Handshake::is_message(datagram) {
                return Err(Rejection::NotANeighbour);
            }
            // A handshake during a session suggests that the neighbour has restarted. But even an authentic message may
            // be a replay, so it only ends a session that is silent anyway.
            let is_silent = self.liveness.verdict(now) != Verdict::Alive;
            if is_silent && self.handshake.receive(now, datagram).is_some() {
                self.has_restarted = true;
            }
            return Ok(Received::Nothing);
        }

        let content = session.open(now, datagram).ok_or(Rejection::NotANeighbour)?;
        let (frame, rest) = decode(content).map_err(|_| Rejection::Malformed)?;
        // The silence ends, and the next one counts from the time at which the neighbour's next keepalive is due.
        self.liveness.heard(now);
        self.liveness.asked(now + self.interval);

        Ok(match frame {
            Frame::Packet => Received::Packet(rest),
            Frame::Updates { sequence, updates } => {
                // An acknowledgement is due at once, also for updates that are repeated or out of order.
                self.send_at = now;
                if sequence != session.expected {
                    return Ok(Received::Nothing);
                }
                session.expected += 1;
                Received::Updates(updates)
            }
            Frame::Ack(expected) => {
                let rekeying_message = rest;
                session.keys.receive(now, &mut self.handshake, rekeying_message);
                while session.acknowledged < expected && session.unacknowledged.pop_front().is_some() {
                    session.acknowledged += 1;
                }
                Received::Nothing
            }
        })
    }

    /// Handles a datagram while there is no session. `None` if it is refused.
    fn shake_hands(&mut self, now: Duration, datagram: &[u8]) -> Option<Received<'static, Update>> {
        let Progress { answer, keys } = self.handshake.receive(now, datagram)?;
        let Some(keys) = keys else { return Some(answer.map_or(Received::Nothing, Received::Answer)) };
        self.handshake.forget_initiation();

        // Silence counts from the time at which the neighbour's first keepalive is due.
        self.liveness.asked(now + self.interval);
        let session = self.session.insert(Session {
            keys: Keyring::new(now, keys),
            sent: 0,
            received: ReplayWindow::default(),
            expected: 0,
            acknowledged: 0,
            unacknowledged: VecDeque::new(),
            round_at: None,
        });

        // Only the handshake of the release before 0.1.1 ends with an answer. After a response of Noise, the
        // neighbour's session begins with the first sealed datagram, so an acknowledgement is sent.
        answer.or_else(|| session.seal(&Frame::<Update>::Ack(0), &[])).map(Received::Established)
    }

    /// Whether the session has the handshake of the release before 0.1.1.
    pub fn lacks_forward_secrecy(&self) -> bool {
        self.session.as_ref().is_some_and(|session| matches!(session.keys.current(), Keys::Earlier { .. }))
    }

    /// The datagram with a packet. `None` without a session.
    pub fn seal_packet(&mut self, header: &impl Serialize, packet: &[u8]) -> Option<Vec<u8>> {
        self.session.as_mut()?.seal(&(Frame::<Update>::Packet, header), packet)
    }

    /// Time of the next [`poll`](Self::poll). `has_updates` says whether the protocol has updates for this neighbour.
    pub fn due(&self, has_updates: bool) -> Duration {
        let round_due = self.session.as_ref().and_then(|session| session.round_due(self.interval, has_updates));
        round_due.map_or(self.send_at, |due| due.min(self.send_at))
    }

    /// Returns the datagrams that are due. This router begins a handshake only if it `wants_session`; otherwise it only
    /// answers that of the neighbour. `updates` is read when a new round begins.
    pub fn poll(&mut self, now: Duration, wants_session: bool, updates: impl Iterator<Item = Update>) -> Vec<Vec<u8>> {
        let mut datagrams = Vec::new();
        if now >= self.send_at {
            self.send_at = now + self.interval;
            match &mut self.session {
                Some(session) => datagrams.extend(session.keepalive(now, &self.handshake)),
                None if wants_session => datagrams.extend(self.handshake.first_datagrams().into_iter().flatten()),
                None => {}
            }
        }

        // Only reading `updates` shows whether there are any. Without any, the round is empty and sends nothing.
        let may_have_updates = true;
        if let Some(session) = &mut self.session
            && session.round_due(self.interval, may_have_updates).is_some_and(|due| now >= due)
        {
            if session.unacknowledged.is_empty() {
                session.begin_round(updates);
            }
            for frame in session.unacknowledged.clone() {
                session.round_at = Some(now);
                datagrams.extend(session.seal(&frame, &[]));
            }
        }
        datagrams
    }
}

impl<Update: Clone + Serialize> Session<Update> {
    /// An acknowledgement, with the keyring's message if the keys are being replaced.
    fn keepalive(&mut self, now: Duration, handshake: &Handshake) -> Option<Vec<u8>> {
        self.keys.run_timers(now, handshake);
        let rekeying_message = self.keys.rekeying_message().to_vec();
        self.seal(&Frame::<Update>::Ack(self.expected), &rekeying_message)
    }

    /// Puts as many updates into frames as one round takes.
    fn begin_round(&mut self, updates: impl Iterator<Item = Update>) {
        let updates: Vec<_> = updates.take(FRAMES_PER_ROUND * UPDATES_PER_FRAME).collect();
        for (chunk, sequence) in updates.chunks(UPDATES_PER_FRAME).zip(self.acknowledged..) {
            self.unacknowledged.push_back(Frame::Updates { sequence, updates: chunk.to_vec() });
        }
    }

    /// Time at which the current round is repeated, or the next one may begin. `None` if there is nothing to send.
    fn round_due(&self, interval: Duration, has_updates: bool) -> Option<Duration> {
        let wait = if !self.unacknowledged.is_empty() {
            interval
        } else if has_updates {
            ROUND_INTERVAL
        } else {
            return None;
        };
        Some(self.round_at.map_or(Duration::ZERO, |at| at + wait))
    }

    fn seal(&mut self, frame: &impl Serialize, packet: &[u8]) -> Option<Vec<u8>> {
        self.sent += 1;
        self.keys.current().seal(self.sent, &encode(frame, packet))
    }

    /// `None` if the datagram is forged or replayed.
    fn open<'a>(&mut self, now: Duration, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        let Opened { counter, content } = self.keys.open(now, datagram)?;
        if !self.received.is_new(counter) {
            return None;
        }

        self.received.receive(counter);
        Some(content)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::keyring::{KEEP_PREVIOUS, REKEY_AFTER};

    type Link = super::Link<u8>;

    const NOW: Duration = Duration::ZERO;

    /// The link of router `own` with the key `key` to a neighbour with its own key.
    fn link(own: u8, key: u8, neighbour: u8, nonce: u64) -> Link {
        let address = |n| Ipv4Addr::new(10, 0, 0, n);
        let [key, other] = [key, neighbour].map(|seed| SigningKey::from_bytes(&[seed; 32]));
        let protocol = Protocol { name: "test", interval: Duration::from_secs(1) };
        Link::new(NOW, protocol, (address(own), &key), (address(neighbour), other.verifying_key().as_bytes()), nonce)
            .unwrap()
    }

    /// Passes the datagrams of a handshake that `a` begins, if their first bytes are allowed. Returns those of `a`.
    fn exchange(a: &mut Link, b: &mut Link, allowed: &[u8]) -> Vec<Vec<u8>> {
        let answer = |link: &mut Link, mut datagram: Vec<u8>| match allowed
            .contains(&datagram[0])
            .then(|| link.receive(NOW, &mut datagram))
        {
            Some(Ok(Received::Answer(answer) | Received::Established(answer))) => Some(answer),
            _ => None,
        };
        let mut sent = a.poll(NOW, true, std::iter::empty());
        for n in 0.. {
            let Some(datagram) = sent.get(n).cloned() else { break };
            sent.extend(answer(b, datagram).and_then(|datagram| answer(a, datagram)));
        }
        sent
    }

    fn handshake(a: &mut Link, b: &mut Link) -> Vec<Vec<u8>> {
        exchange(a, b, &[0, 1, 2, 3])
    }

    #[test]
    fn the_earlier_handshake_cannot_be_forced_on_two_routers_with_noise() {
        for earlier in [None, Some(0), Some(1)] {
            let mut links = [link(1, 1, 2, 10), link(2, 2, 1, 20)];
            earlier.into_iter().for_each(|n| links[n].handshake.earlier.forget_noise());
            let [a, b] = &mut links;
            exchange(a, b, &[0, 1]);
            assert_eq!([a.is_established(), b.lacks_forward_secrecy()], [earlier.is_some(); 2]);
            assert!(a.seal_packet(&(), b"news").is_none_or(|mut sealed| b.receive(NOW, &mut sealed).is_ok()));
        }
    }

    #[test]
    fn the_keys_of_both_certificates_do_not_open_a_recorded_session() {
        let mut a = link(1, 1, 2, 10);
        let recorded = handshake(&mut a, &mut link(2, 2, 1, 20));
        let mut thief = link(2, 2, 1, 20);
        recorded.into_iter().for_each(|mut datagram| drop(thief.receive(NOW, &mut datagram)));
        assert!(thief.receive(NOW, &mut a.seal_packet(&(), b"news").unwrap()).is_err());
    }

    #[test]
    fn a_session_needs_the_certified_key_and_fresh_hellos() {
        let mut b = link(2, 2, 1, 20);
        handshake(&mut link(1, 9, 2, 10), &mut b);
        assert!(!b.is_established());
        let mut a = link(1, 1, 2, 10);
        let hellos = handshake(&mut a, &mut b);
        assert!(a.is_established() && b.is_established());

        let mut restarted = link(2, 2, 1, 21);
        let mut reflected = link(1, 1, 2, 20);
        for hello in hellos {
            drop(restarted.receive(NOW, &mut hello.clone()));
            assert!(!restarted.is_established());
            assert!(reflected.receive(NOW, &mut hello.clone()).is_err());
        }
    }

    #[test]
    fn a_stall_of_its_own_router_makes_no_neighbour_suspect() {
        let after = Duration::from_secs(100);
        for has_queued_datagram in [false, true] {
            let [mut a, mut b] = session();
            if has_queued_datagram {
                b.receive(after, &mut a.seal_packet(&(), b"old").unwrap()).unwrap();
            }
            b.discount_own_stall(after, NOW);
            assert_eq!(b.verdict(after), Verdict::Alive);
            assert_eq!(b.verdict(after + 2 * DEAD_AFTER), Verdict::Dead);
        }
    }

    #[test]
    fn only_an_authentic_hello_ends_a_session_and_only_while_it_is_silent() {
        let [_, mut b] = session();
        let hello = link(1, 1, 2, 11).poll(NOW, true, std::iter::empty()).remove(0);
        b.receive(NOW, &mut hello.clone()).unwrap();
        let suspect_from = b.verdict_due(NOW).unwrap();
        let mut forged = link(1, 3, 2, 11).poll(NOW, true, std::iter::empty()).remove(0);
        b.receive(suspect_from, &mut forged).unwrap();
        assert_eq!(b.verdict(suspect_from), Verdict::Suspect);

        b.receive(suspect_from, &mut hello.clone()).unwrap();
        assert_eq!(b.verdict(suspect_from), Verdict::Dead);
    }

    #[test]
    fn a_forged_initiation_does_not_end_a_session_whose_responder_had_also_initiated() {
        let mut a = link(1, 1, 2, 10);
        let mut b = link(2, 2, 1, 20);
        let initiation = |link: &mut Link| link.poll(NOW, true, std::iter::empty()).remove(0);
        let answer = |link: &mut Link, mut datagram: Vec<u8>| match link.receive(NOW, &mut datagram) {
            Ok(Received::Answer(answer) | Received::Established(answer)) => answer,
            other => panic!("{other:?}"),
        };
        let response = answer(&mut a, initiation(&mut b));
        let _lost = initiation(&mut a);
        answer(&mut a, answer(&mut b, response));
        assert!(a.is_established());

        let suspect_from = a.verdict_due(NOW).unwrap();
        a.receive(suspect_from, &mut initiation(&mut link(2, 9, 1, 21))).unwrap();
        assert_eq!(a.verdict(suspect_from), Verdict::Suspect);

        a.receive(suspect_from, &mut initiation(&mut link(2, 2, 1, 21))).unwrap();
        assert_eq!(a.verdict(suspect_from), Verdict::Dead);
    }

    #[test]
    fn packets_may_be_reordered_but_not_changed_or_replayed() {
        let mut a = link(1, 1, 2, 10);
        let mut b = link(2, 2, 1, 20);
        handshake(&mut a, &mut b);
        let sealed: Vec<_> = (0..2000).map(|_| a.seal_packet(&(), b"news").unwrap()).collect();
        let mut accepts =
            |datagram: &[u8]| matches!(b.receive(NOW, &mut datagram.to_vec()), Ok(Received::Packet(b"news")));
        for at in 0..sealed[0].len() {
            let mut changed = sealed[0].clone();
            changed[at] ^= 1;
            assert!(!accepts(&changed) && !accepts(&sealed[0][..at]));
        }
        let accepted = [5, 0, 5, 0, 1999, 100, 100, 6].map(|n| accepts(&sealed[n]));
        assert_eq!(accepted, [true, true, false, false, true, true, false, false]);
    }

    fn session() -> [Link; 2] {
        let mut a = link(1, 1, 2, 10);
        let mut b = link(2, 2, 1, 20);
        handshake(&mut a, &mut b);
        [a, b]
    }

    struct InFlight {
        arrival: Duration,
        to: usize,
        datagram: Vec<u8>,
    }

    /// Exchanges packets and keepalives on a path that loses and reorders them. All that arrive must be accepted.
    fn converse(links: &mut [Link; 2], seconds: std::ops::Range<u64>, random: &mut StdRng) {
        let mut path = Vec::new();
        for now in seconds.map(Duration::from_secs) {
            for (from, link) in links.iter_mut().enumerate() {
                let mut datagrams = link.poll(now, true, std::iter::empty());
                datagrams.push(link.seal_packet(&(), b"news").unwrap());
                datagrams.retain(|_| random.random_ratio(2, 3));
                for datagram in datagrams {
                    let delay = Duration::from_secs(random.random_range(0..KEEP_PREVIOUS.as_secs()));
                    path.push(InFlight { arrival: now + delay, to: 1 - from, datagram });
                }
            }
            for mut arrived in path.extract_if(.., |sent| sent.arrival <= now) {
                links[arrived.to].receive(now, &mut arrived.datagram).unwrap();
            }
        }
    }

    #[test]
    fn keys_change_again_and_again_without_the_loss_of_a_datagram() {
        let period = 2 * REKEY_AFTER.as_secs();
        for seed in 0..5 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut links = session();
            for start in (0..4).map(|round| round * period) {
                let held_back = links.each_mut().map(|link| link.seal_packet(&(), b"old").unwrap());
                converse(&mut links, start..start + period, &mut random);

                // Asks the keys themselves, because the replay window also rejects old datagrams.
                for (receiver, mut datagram) in links.iter_mut().rev().zip(held_back) {
                    let keys = &mut receiver.session.as_mut().unwrap().keys;
                    assert!(keys.open(Duration::from_secs(start + period), &mut datagram).is_none(), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn a_neighbour_that_cannot_change_keys_keeps_its_session() {
        let [mut a, b] = session();
        // Release 0.1.1 has one set of keys, and reads only the frame of a keepalive.
        let mut earlier = b.session.unwrap();
        for now in (1..3 * REKEY_AFTER.as_secs()).map(Duration::from_secs) {
            let mut keepalive = a.poll(now, true, std::iter::empty()).remove(0);
            let (_, content) = earlier.keys.current().open(&mut keepalive).unwrap();
            assert_eq!(decode::<Frame<u8>>(&keepalive[content]).unwrap().0, Frame::Ack(0));
            a.receive(now, &mut earlier.seal(&Frame::<u8>::Ack(0), &[]).unwrap()).unwrap();
        }
    }

    #[test]
    fn updates_arrive_once_and_in_order_although_a_third_of_all_datagrams_is_lost() {
        let mut a = link(1, 1, 2, 10);
        let mut b = link(2, 2, 1, 20);
        handshake(&mut a, &mut b);
        let mut updates = 0..=u8::MAX;
        let mut received = Vec::new();
        let mut random = StdRng::seed_from_u64(1);
        let mut passes = |_: &Vec<u8>| random.random_ratio(2, 3);
        for now in (0..200).map(Duration::from_secs) {
            for mut datagram in a.poll(now, true, &mut updates).into_iter().filter(&mut passes) {
                if let Ok(Received::Updates(some)) = b.receive(now, &mut datagram) {
                    received.extend(some);
                }
            }
            for mut datagram in b.poll(now, true, std::iter::empty()).into_iter().filter(&mut passes) {
                a.receive(now, &mut datagram).unwrap();
            }
        }
        assert!(received.into_iter().eq(0..=u8::MAX));
    }
}
