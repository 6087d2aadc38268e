//! Messages that no honest host sends, and the fuzzer.

use dmux_i3::client::Client;
use dmux_i3::message::{Proof, REFRESH_LEN, Request, ToHost, ToServer};
use dmux_i3::{MAX_PAYLOAD, MAX_TRIGGERS};
use dmux_overlay::encoding::{decode, encode, padded};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::*;

const ATTACKER: usize = 50;

impl Network {
    /// The answers of server 0 to a message from this path.
    fn exchange(&self, from: usize, message: &[u8]) -> Vec<Vec<u8>> {
        let mut state = self.state.lock();
        let server = state.servers[0].as_mut().unwrap();
        server.receive_from_host(self.began.elapsed(), path(from), message);
        server.output().0.extract_if(.., |(paths, _)| *paths == [path(from)]).map(|(_, answer)| answer).collect()
    }

    fn request(&self, from: usize, cookie: u64, request: Request) -> Vec<Vec<u8>> {
        self.exchange(from, &encode(&ToServer { cookie, request }, &[]))
    }

    /// Attaches the attacker. Returns its cookie.
    fn attach(&self) -> u64 {
        let answers = self.exchange(ATTACKER, &padded(&ToServer { cookie: 0, request: Request::Refresh }, REFRESH_LEN));
        let (ToHost::Cookie { next, .. }, _) = decode(&answers[0]).unwrap() else { panic!("no cookie") };
        self.request(ATTACKER, next, Request::Attach(Proof::new(&key(ATTACKER), next)));
        next
    }
}

/// A network with a host that has a trigger for its name, and a sender.
async fn with_victim(servers: usize) -> (Network, Host, Host) {
    let network = Network::start(servers).await;
    let [victim, sender] = [1, 2].map(|n| network.host(n, 0));
    victim.insert(victim.name().id(), Target::Host).await.unwrap();
    (network, victim, sender)
}

async fn is_unharmed(victim: &Host, sender: &Host) -> bool {
    sender.send(&[victim.name().id()], b"news").unwrap();
    received(victim).await == [packet(victim.name().id(), &[], b"news")]
}

#[tokio::test(start_paused = true)]
async fn a_name_is_taken_or_removed_only_by_its_owner() {
    let (network, victim, sender) = with_victim(3).await;
    let id = victim.name().id();
    for id in [id, Id { suffix: 1, ..id }] {
        assert_eq!(sender.insert(id, Target::Host).await, Err(Error::NotTheOwner));
    }
    let cookie = network.attach();
    let mut forged = Proof::new(&key(ATTACKER), cookie);
    forged.public_key = key(1).verifying_key().to_bytes();
    for request in [
        Request::Attach(forged),
        Request::Attach(Proof::new(&key(1), 5)),
        Request::Insert(id, Target::Host),
        Request::Remove(id),
    ] {
        network.request(ATTACKER, cookie, request);
    }
    assert_eq!([Error::WrongSignature, Error::NotTheOwner].map(|reason| network.dropped(reason)), [2, 3]);
    sleep(MOMENT).await;
    assert!(is_unharmed(&victim, &sender).await);
}

#[tokio::test(start_paused = true)]
async fn a_forged_path_gets_no_trigger_and_no_more_bytes_than_were_sent() {
    let network = Network::start(1).await;
    let cookie = network.attach();
    let id = Id::of("stream");
    for request in [
        Request::Attach(Proof::new(&key(ATTACKER), cookie)),
        Request::Insert(id, Target::Host),
        Request::Refresh,
        Request::Send(vec![id]),
    ] {
        let message = encode(&ToServer { cookie, request }, &[]);
        assert!(network.exchange(7, &message).concat().len() <= message.len());
    }
    assert_eq!((network.statuses()[0].triggers, network.statuses()[0].hosts), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn circles_and_trees_of_stacks_end() {
    let (network, victim, sender) = with_victim(3).await;
    let [a, b, growing] = ["a", "b", "growing"].map(Id::of);
    for (id, stack) in [(a, vec![b]), (b, vec![a]), (growing, vec![growing, a])] {
        sender.insert(id, Target::Stack(stack)).await.unwrap();
    }
    for id in [a, growing] {
        sender.send(&[id], b"round").unwrap();
    }
    sleep(SECOND).await;
    assert_eq!([Error::ChainTooLong, Error::TooLong].map(|reason| network.dropped(reason)), [1, 1]);

    // Each of 30 hosts doubles the packets of two levels, and all lead to the victim.
    let hosts: Vec<_> = (10..40).map(|n| network.host(n, n % 3)).collect();
    for (n, host) in hosts.iter().enumerate() {
        let [first, second] = [1, 2].map(|level| Id::of(&format!("{level} {n}")));
        for (id, next) in [
            (Id::of("top"), first),
            (first, Id::of("middle")),
            (Id::of("middle"), second),
            (second, victim.name().id()),
        ] {
            host.insert(id, Target::Stack(vec![next])).await.unwrap();
        }
    }
    sender.send(&[Id::of("top")], b"many").unwrap();
    assert_eq!(received(&victim).await.len(), 16);
}

#[tokio::test(start_paused = true)]
async fn floods_of_insertions_and_of_packets_are_limited() {
    let (network, victim, sender) = with_victim(1).await;
    let cookie = network.attach();
    for n in 0..10_000 {
        network.request(ATTACKER, cookie, Request::Insert(Id::of(&n.to_string()), Target::Host));
    }
    assert_eq!(network.statuses()[0].triggers, 1 + MAX_TRIGGERS);
    assert_eq!(
        [Error::TooManyTriggers, Error::InsertionRate].map(|reason| network.dropped(reason)),
        [4000 - 1024, 6000]
    );
    let packet = encode(&ToServer { cookie, request: Request::Send(vec![Id::of("0")]) }, &[0; 1250]);
    let passed: usize = (0..5000).map(|_| network.exchange(ATTACKER, &packet).len()).sum();
    assert_eq!(passed as u64, HOST_RATE / 5 / (8 * 1250));
    assert_eq!(sender.send(&[Id::of("0")], &[0; MAX_PAYLOAD + 1]), Err(Error::TooLong));
    assert_eq!(sender.send(&[], b""), Err(Error::TooLong));
    assert!(is_unharmed(&victim, &sender).await);
}

/// Truncated and changed messages, for a server and for a host. `DMUX_FUZZ_SECONDS` prolongs it.
#[tokio::test(start_paused = true)]
async fn fuzz_the_messages_of_hosts_and_servers() {
    let time = std::env::var("DMUX_FUZZ_SECONDS").map_or(Duration::ZERO, |text| SECOND * text.parse().unwrap());
    let began = std::time::Instant::now();
    let (network, victim, sender) = with_victim(2).await;
    for seed in (0..).take_while(|seed| *seed < 4 || began.elapsed() < time) {
        let mut random = StdRng::seed_from_u64(seed);
        let cookie = network.attach();
        let [a, b] = ["a", "b"].map(Id::of);
        let requests = [
            Request::Send(vec![a, b]),
            Request::Insert(a, Target::Stack(vec![b, a])),
            Request::Insert(b, Target::Host),
            Request::Remove(a),
            Request::Refresh,
        ];
        let answers = [
            ToHost::Packet(vec![a, b]),
            ToHost::Inserted { cookie: 1, id: a, result: Ok(()) },
            ToHost::Cookie { cookie: 1, next: 1, is_attached: true, locator: 1, epoch: 1 },
        ];
        let requests = requests.map(|request| encode(&ToServer { cookie, request }, b"payload"));
        let samples: Vec<_> = requests.into_iter().chain(answers.map(|answer| encode(&answer, b"payload"))).collect();
        let mut client = Client::new(key(3), 1);
        client.insert(Duration::ZERO, a, Target::Host).unwrap();
        let mut events = 0;
        for sample in samples.iter().cycle().take(5000) {
            let mut mutant = sample.clone();
            let at = random.random_range(0..mutant.len());
            mutant[at] = if random.random() { random.random() } else { random.random_range(0..6) };
            mutant.truncate(random.random_range(at..2 * mutant.len()));
            network.exchange(ATTACKER, &mutant);
            assert!(network.exchange(7, &mutant).concat().len() <= mutant.len(), "seed {seed}");
            events += client.receive(Duration::ZERO, &mutant).into_iter().count();
        }
        sleep(SECOND).await;
        assert!(
            events > 0 && network.dropped(Error::Malformed) > 0 && is_unharmed(&victim, &sender).await,
            "seed {seed}"
        );
    }
}
