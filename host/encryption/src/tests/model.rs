//! Model-based test: a client and two routers on a network that loses, reorders, replays and damages datagrams, while
//! the client moves and both sides restart. A model of the sessions predicts which packets a router accepts.

use std::collections::{HashMap, HashSet};

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;
use crate::message::{DATA, Message, is_message, session_and_counter};
use crate::router::PENDING_TIMEOUT;
use crate::session_table::SESSION_TIMEOUT;

/// Time within which a client that requires encryption has a session again: the longest pause, and a failed handshake.
const RECOVERY: Duration = Duration::from_secs(40);
/// The same with optional encryption, whose pauses are longer because packets pass in the clear.
const OPTIONAL_RECOVERY: Duration = Duration::from_secs(640);

#[derive(Debug, Clone)]
enum Step {
    /// The client sends a packet.
    Upload,
    /// The router sends a packet that answers none.
    Download,
    /// The network delivers all datagrams in order, and their answers, until there are none.
    Settle,
    Deliver(Index),
    Lose(Index),
    /// The network changes a bit of a data message.
    Damage(Index, Index),
    /// An attacker repeats an earlier datagram, from its origin or from another one.
    Replay(Index, bool),
    /// An attacker sends the client a packet in the clear.
    Inject,
    Wait(Duration),
    /// A NAT gives the client another port, which the client does not notice.
    Rebind,
    /// The client changes its address.
    Move,
    OtherRouter,
    RestartRouter,
    RestartClient,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => Just(Step::Upload),
        6 => Just(Step::Download),
        8 => Just(Step::Settle),
        16 => any::<Index>().prop_map(Step::Deliver),
        4 => any::<Index>().prop_map(Step::Lose),
        3 => any::<(Index, Index)>().prop_map(|(datagram, bit)| Step::Damage(datagram, bit)),
        6 => any::<(Index, bool)>().prop_map(|(datagram, is_elsewhere)| Step::Replay(datagram, is_elsewhere)),
        2 => Just(Step::Inject),
        6 => (0..2000_u32).prop_map(|ms| Step::Wait(ms * MS)),
        2 => (0..1300_u32).prop_map(|seconds| Step::Wait(seconds * SECOND)),
        2 => Just(Step::Rebind),
        1 => Just(Step::Move),
        1 => Just(Step::OtherRouter),
        1 => Just(Step::RestartRouter),
        1 => Just(Step::RestartClient),
    ]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToRouter,
    ToClient,
}

#[derive(Debug, Clone)]
struct Datagram {
    direction: Direction,
    /// The client's end.
    origin: Origin,
    bytes: Vec<u8>,
    /// The packet in an undamaged data message, and the time at which the handshake of its session ended.
    content: Option<(Vec<u8>, Duration)>,
}

/// The model of a session at a router.
struct ModelSession {
    origin: Origin,
    since: Duration,
    heard: Duration,
}

struct Router {
    real: SecureRouter,
    sessions: HashMap<u32, ModelSession>,
    /// The session of the last accepted packet, by which a sink would send.
    latest: Option<u32>,
}

impl Router {
    fn start(seed: u8, is_required: bool) -> Self {
        Self { real: router(seed, is_required), sessions: HashMap::new(), latest: None }
    }
}

struct World {
    now: Duration,
    client_requires: bool,
    routers_require: bool,
    client: SecureClient,
    port: u16,
    /// The first one receives the client's datagrams.
    routers: [Router; 2],
    in_flight: Vec<Datagram>,
    history: Vec<Datagram>,
    /// End of the handshake of each session, also of routers that have restarted since.
    established: HashMap<u32, Duration>,
    /// Number of packets so far, which makes each unique.
    packets: u64,
    /// The packets that either side has decrypted.
    accepted: HashSet<Vec<u8>>,
}

impl World {
    fn new(client_requires: bool, routers_require: bool) -> Self {
        Self {
            now: Duration::ZERO,
            client_requires,
            routers_require,
            client: client(client_requires),
            port: 1000,
            routers: [1, 2].map(|seed| Router::start(seed, routers_require)),
            in_flight: Vec::new(),
            history: Vec::new(),
            established: HashMap::new(),
            packets: 0,
            accepted: HashSet::new(),
        }
    }

    fn apply(&mut self, step: &Step) {
        match step {
            Step::Upload => self.upload(),
            Step::Download => drop(self.download()),
            Step::Settle => self.settle(),
            Step::Deliver(which) => self.take(which).into_iter().for_each(|datagram| self.deliver(&datagram)),
            Step::Lose(which) => drop(self.take(which)),
            Step::Damage(which, bit) => self.damage(which, bit),
            Step::Replay(which, is_elsewhere) => {
                let mut datagram = which.get(&self.history).clone();
                datagram.origin = if *is_elsewhere { at(self.port) } else { datagram.origin };
                self.deliver(&datagram);
            }
            Step::Inject => {
                let packet = self.next_packet();
                self.send(Direction::ToClient, at(self.port), packet, None);
            }
            Step::Wait(time) => self.now += *time,
            Step::Rebind => self.port += 1,
            Step::Move => {
                self.port += 1;
                self.client.path_changed(self.now);
            }
            Step::OtherRouter => self.routers.swap(0, 1),
            Step::RestartRouter => self.routers[0] = Router::start(1, self.routers_require),
            Step::RestartClient => {
                self.port += 1;
                self.client = SecureClient::new(self.client_requires, None, u64::from(self.port) << 32).unwrap();
            }
        }
        self.tick();
    }

    fn tick(&mut self) {
        for message in self.client.messages(self.now) {
            assert!(is_message(&message) || message.iter().all(|byte| *byte == 0), "only probes are in the clear");
            self.send(Direction::ToRouter, at(self.port), message, None);
        }
        assert!(self.client.due() > self.now, "the run loop would spin");
    }

    fn next_packet(&mut self) -> Vec<u8> {
        self.packets += 1;
        [&PACKET[..], &self.packets.to_be_bytes()].concat()
    }

    /// `packet`: the content, if the datagram is a data message.
    fn send(&mut self, direction: Direction, origin: Origin, bytes: Vec<u8>, packet: Option<Vec<u8>>) {
        let content = packet.map(|packet| (packet, self.established[&session_and_counter(&bytes).unwrap().0]));
        if let Some((_, since)) = &content {
            assert!(self.is_within_lifetime(*since), "an expired key has encrypted a packet");
        }
        let datagram = Datagram { direction, origin, bytes, content };
        self.history.push(datagram.clone());
        self.in_flight.push(datagram);
    }

    /// Both sides derive their keys before the handshake ends.
    fn is_within_lifetime(&self, established: Duration) -> bool {
        self.now < established + KEY_LIFETIME
    }

    fn upload(&mut self) {
        let packet = self.next_packet();
        match self.client.protect(self.now, &packet, packet.len(), 0) {
            Protected::Encrypted { payloads, .. } => {
                self.send(Direction::ToRouter, at(self.port), payloads, Some(packet));
            }
            Protected::Clear => {
                assert!(!self.client_requires && !self.client.status().active);
                self.send(Direction::ToRouter, at(self.port), packet, None);
            }
            Protected::Dropped => assert!(self.client_requires && !self.client.status().active),
        }
    }

    /// Returns the packet, if the router has a session for it.
    fn download(&mut self) -> Option<Vec<u8>> {
        let packet = self.next_packet();
        let router = &mut self.routers[0];
        let id = router.latest?;
        let payloads = match router.real.protect(self.now, &session_origin(id), &packet, packet.len(), 0) {
            Protected::Encrypted { payloads, .. } => payloads,
            Protected::Dropped => return None,
            Protected::Clear => panic!("a packet of a session is in the clear"),
        };
        let origin = router.real.address(&session_origin(id)).unwrap();
        assert_eq!(origin, router.sessions[&id].origin, "only a handshake proves an address");
        self.send(Direction::ToClient, origin, payloads, Some(packet.clone()));
        Some(packet)
    }

    fn take(&mut self, which: &Index) -> Option<Datagram> {
        (!self.in_flight.is_empty()).then(|| self.in_flight.remove(which.index(self.in_flight.len())))
    }

    fn damage(&mut self, which: &Index, bit: &Index) {
        let Some(mut datagram) = self.take(which).filter(|datagram| datagram.content.is_some()) else { return };
        // The first byte stays, because the message would become another kind.
        let bit = 8 + bit.index(8 * (datagram.bytes.len() - 1));
        datagram.bytes[bit / 8] ^= 1 << (bit % 8);
        datagram.content = None;
        self.deliver(&datagram);
    }

    fn settle(&mut self) {
        while !self.in_flight.is_empty() {
            let datagram = self.in_flight.remove(0);
            self.deliver(&datagram);
            self.tick();
        }
    }

    fn deliver(&mut self, datagram: &Datagram) {
        match datagram.direction {
            Direction::ToRouter => self.deliver_to_router(datagram),
            Direction::ToClient if datagram.origin == at(self.port) => self.deliver_to_client(datagram),
            Direction::ToClient => {}
        }
    }

    /// Checks a packet that one side has decrypted.
    fn accept(&mut self, datagram: &Datagram, packet: &[u8]) {
        let (sent, since) = datagram.content.as_ref().expect("only undamaged data messages are accepted");
        assert_eq!(packet, sent);
        assert!(self.is_within_lifetime(*since), "an expired key has decrypted a packet");
        assert!(self.accepted.insert(packet.to_vec()), "a packet was accepted twice");
    }

    fn deliver_to_client(&mut self, datagram: &Datagram) {
        let packet = self.client.received(self.now, &datagram.bytes).map(<[u8]>::to_vec);
        if !is_message(&datagram.bytes) {
            let is_clear_allowed = !self.client_requires && !self.client.status().active;
            assert_eq!(packet.is_some(), is_clear_allowed);
        } else if let Some(packet) = packet {
            self.accept(datagram, &packet);
        }
    }

    /// Whether the model says that the router has the key of a datagram, and has not seen it.
    fn must_accept(&self, datagram: &Datagram) -> bool {
        let Some((packet, _)) = &datagram.content else { return false };
        let (id, _) = session_and_counter(&datagram.bytes).unwrap();
        let Some(session) = self.routers[0].sessions.get(&id) else { return false };
        let is_young = self.now + PENDING_TIMEOUT < session.since + KEY_LIFETIME;
        is_young && self.now < session.heard + SESSION_TIMEOUT && !self.accepted.contains(packet)
    }

    fn deliver_to_router(&mut self, datagram: &Datagram) {
        let Datagram { origin, bytes, .. } = datagram;
        let must_accept = self.must_accept(datagram);
        match self.routers[0].real.received(self.now, *origin, bytes) {
            Received::Packet { packet, session: Some(session) } => {
                let packet = packet.to_vec();
                self.accept(datagram, &packet);
                return self.answer(*origin, session);
            }
            Received::Packet { session: None, .. } => {
                assert!(!self.routers_require && !is_message(bytes));
                self.send(Direction::ToClient, *origin, bytes.clone(), None);
            }
            Received::Answer(answer) => {
                assert!(answer.len() <= bytes.len(), "no amplification");
                if answer[0] == DATA {
                    assert!(matches!(Message::parse(bytes), Some(Message::Finish { .. })));
                    let (id, _) = session_and_counter(&answer).unwrap();
                    let session = ModelSession { origin: *origin, since: self.now, heard: self.now };
                    self.routers[0].sessions.entry(id).or_insert(session);
                    self.established.entry(id).or_insert(self.now);
                }
                self.send(Direction::ToClient, *origin, answer, None);
            }
            Received::Dropped => {}
        }
        assert!(!must_accept, "a new packet of a live session was refused");
    }

    /// Answers an accepted packet, as a sink answers a solicitation.
    fn answer(&mut self, origin: Origin, session: (u32, u32)) {
        let packet = self.next_packet();
        let router = &mut self.routers[0];
        router.sessions.get_mut(&session.0).expect("a session of this router").heard = self.now;
        router.latest = Some(session.0);
        for answer in router.real.answers(self.now, &origin, Some(session), Some(packet.clone())) {
            let content = (answer[0] == DATA).then(|| packet.clone());
            self.send(Direction::ToClient, origin, answer, content);
        }
    }

    /// On a perfect network, with a packet of the client each second: whether encrypted downloads arrive in time.
    fn recovers(&mut self) -> bool {
        let end = self.now + if self.client_requires { RECOVERY } else { OPTIONAL_RECOVERY };
        while self.now < end {
            for step in [Step::Settle, Step::Wait(SECOND), Step::Upload, Step::Settle] {
                self.apply(&step);
            }
            let packet = self.download();
            self.settle();
            if packet.is_some_and(|packet| self.accepted.contains(&packet)) {
                return true;
            }
        }
        false
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: dmux_tiers::size(40, 200), rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn packets_pass_at_most_once_and_the_session_recovers(
        client_requires in any::<bool>(),
        routers_require in any::<bool>(),
        steps in prop::collection::vec(step(), 1..150),
    ) {
        let mut world = World::new(client_requires, routers_require);
        world.tick();
        steps.iter().for_each(|step| world.apply(step));
        prop_assert!(world.recovers());
    }
}
