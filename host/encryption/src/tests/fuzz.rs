//! Fuzzer of the messages: the parser, a client and a router get mutants of the messages of a real conversation, so
//! that mutants reach every state and the TLS library.
//!
//! `DMUX_FUZZ_SECONDS` sets the duration, with a new seed for each conversation. A failure prints the seed and the
//! mutant, and `DMUX_FUZZ_SEED` repeats its mutations alone. The keys differ in each run.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Instant, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::message::{DATA, HELLO_LEN, Message};

/// Number of conversations without `DMUX_FUZZ_SECONDS`.
const CONVERSATIONS: u64 = 40;
/// Seconds of each conversation in which there are mutants.
const MUTATED_SECONDS: u32 = 12;
/// Maximum number of mutants of a message.
const MAX_MUTANTS: usize = 24;
/// The first bytes of a message, which contain its own fields and the lengths of the first TLS message.
const HEADERS_LEN: usize = 28;

struct Conversation {
    seed: u64,
    random: StdRng,
    now: Duration,
    client: SecureClient,
    router: SecureRouter,
    /// The unchanged messages so far.
    genuine: Vec<Vec<u8>>,
}

impl Conversation {
    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let random = &mut self.random;
        let end = if random.random() { bytes.len().min(HEADERS_LEN) } else { bytes.len() };
        if end == 0 {
            return bytes.push(DATA);
        }
        let at = random.random_range(0..end);
        match random.random_range(0..8) {
            0 => bytes[at] ^= 1 << random.random_range(0..8),
            1 => bytes[at] = [0, 1, 2, 0x7f, 0x80, 0xff][random.random_range(0..6)],
            2 => bytes[0] = DATA + random.random_range(0..16),
            3 => bytes.truncate(at),
            4 => bytes.resize(random.random_range(0..2 * HELLO_LEN), random.random()),
            5 => bytes.insert(at, random.random()),
            6 => drop(bytes.remove(at)),
            _ => {
                let other = &self.genuine[random.random_range(0..self.genuine.len())];
                bytes.truncate(at);
                bytes.extend(other.get(at..).unwrap_or_default());
            }
        }
    }

    /// Passes a mutant to the parser and to both sides.
    fn check(&mut self, mutant: &[u8]) {
        if let Some(message) = Message::parse(mutant) {
            assert_eq!(Message::parse(&message.to_vec()), Some(message));
        }
        let is_genuine = self.genuine.iter().any(|genuine| genuine == mutant);
        match self.router.received(self.now, at(1000), mutant) {
            Received::Packet { .. } => assert!(is_genuine, "the router accepts it"),
            Received::Answer(answer) => assert!(answer.len() <= mutant.len(), "the answer is longer"),
            Received::Dropped => {}
        }
        assert!(self.client.received(self.now, mutant).is_none() || is_genuine, "the client accepts it");
    }

    /// Records a message. Mutants precede some, so that other handshakes get to their later steps.
    fn precede(&mut self, message: &[u8]) {
        self.genuine.push(message.to_vec());
        if self.random.random_ratio(2, 3) {
            return;
        }
        for _ in 0..self.random.random_range(1..=MAX_MUTANTS) {
            let mut mutant = message.to_vec();
            for _ in 0..self.random.random_range(1..=3) {
                self.mutate(&mut mutant);
            }
            let result = catch_unwind(AssertUnwindSafe(|| self.check(&mutant)));
            assert!(result.is_ok(), "DMUX_FUZZ_SEED={}, mutant {mutant:02x?}", self.seed);
        }
    }

    /// Exchanges a packet and the messages of a new handshake.
    fn exchange(&mut self) {
        let mut messages = VecDeque::new();
        if let Protected::Encrypted { payloads, .. } = self.client.protect(self.now, &PACKET, PACKET.len(), 0) {
            messages.push_back(payloads);
        }
        self.client.path_changed(self.now);
        messages.extend(self.client.messages(self.now));
        while let Some(message) = messages.pop_front() {
            self.precede(&message);
            for answer in exchange(&mut Peer::New(&mut self.router), self.now, at(1000), &message).0 {
                self.precede(&answer);
                self.client.received(self.now, &answer);
            }
            messages.extend(self.client.messages(self.now));
        }
    }
}

fn converse(seed: u64) {
    let mut conversation = Conversation {
        seed,
        random: StdRng::seed_from_u64(seed),
        now: Duration::ZERO,
        client: client(true),
        router: router(1, true),
        genuine: vec![Message::Query.to_vec(), Message::Retry { handshake: 7, cookie: 1 }.to_vec()],
    };
    for _ in 0..MUTATED_SECONDS {
        conversation.now += SECOND;
        conversation.exchange();
    }
    let Conversation { mut client, mut router, mut now, .. } = conversation;
    let end = now + 40 * SECOND;
    run(&mut client, Peer::New(&mut router), &mut now, end, || false);
    let echoed = echo(&mut client, Peer::New(&mut router), now, at(1000));
    assert_eq!(echoed, (true, true), "DMUX_FUZZ_SEED={seed}: the mutants have a lasting effect");
}

#[test]
fn no_mutant_panics_is_accepted_or_has_a_lasting_effect() {
    let number = |name: &str| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    if let Some(seed) = number("DMUX_FUZZ_SEED") {
        return converse(seed);
    }
    let Some(seconds) = number("DMUX_FUZZ_SECONDS") else { return (0..CONVERSATIONS).for_each(converse) };
    let end = Instant::now() + Duration::from_secs(seconds);
    let first = UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
    let count = (first..).take_while(|_| Instant::now() < end).map(converse).count();
    eprintln!("{count} conversations from seed {first}");
}
