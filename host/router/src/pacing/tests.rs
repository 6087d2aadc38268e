//! A router's queues on a simulated clock, with a gateway that answers its requests.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dmux_wire::control::{self, GetRates, Kind, MetalinkRate, Rates};
use dmux_wire::{ProviderId, ServiceIndex, Shim, ShimKind};

use super::*;
use crate::ReturnPath;
use crate::core::control_datagram;

const GATEWAY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 51700);
const PROTOCOL: ProtocolId = ProtocolId(253);
const MBIT: u64 = 1_000_000;
const MLI: u32 = 5;
/// The length of a packet whose frame has 1,000 bytes.
const LENGTH: usize = 978;
const TUNNEL: Origin = Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port: 1000, service: ServiceIndex(1) };

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn on_metalink(mli: u32) -> Origin {
    Origin::Metalink { mli, gateway: GatewayId(1) }
}

fn datagram(origin: Origin) -> Vec<u8> {
    let shim = Shim::new(ShimKind::Forward, PROTOCOL, ProviderId(7));
    ReturnPath { gateway: GATEWAY, shim, origin }.answer(&[1; LENGTH])
}

/// One packet to each of these clients.
fn batch(content: Content, clients: &[Origin]) -> Unfinished {
    let payloads = clients.iter().flat_map(|client| datagram(*client)).collect();
    Unfinished { outgoing: Outgoing { gateway: GATEWAY, payloads, length: TUNNEL_HEADERS_LEN + LENGTH }, content }
}

fn decoded(request: &RateRequest) -> (u64, GetRates) {
    let (_, message) = Shim::parse(&request.payload).unwrap();
    let Ok((nonce, Kind::GetRates(request))) = control::decode(message) else { panic!("no request for rates") };
    (nonce, request)
}

fn answer(nonce: u64, mlis: &[u32], rate: u64, overhead: u32) -> Vec<u8> {
    let rates = mlis.iter().map(|&mli| MetalinkRate { mli, rate }).collect();
    control_datagram(nonce, Kind::Rates(Rates { rates, overhead })).unwrap()
}

/// A router, and a gateway at which all metalinks have one rate.
struct World {
    pacing: Pacing,
    now: Duration,
    /// `None`: the gateway does not answer.
    rate: Option<u64>,
    overhead: u32,
    requests: usize,
    /// Packets that have left the queues, by the origin header that they had.
    released: HashMap<Origin, usize>,
}

impl World {
    /// The router has sent one packet to each of these metalinks, and has asked for their rates.
    fn knowing(mlis: impl IntoIterator<Item = u32>, rate: Option<u64>, overhead: u32) -> Self {
        let pacing = Pacing::new([0; 32]);
        let mut world = Self { pacing, now: Duration::ZERO, rate, overhead, requests: 0, released: HashMap::new() };
        for mli in mlis {
            let first = world.pacing.admit(world.now, batch(Content::Data, &[on_metalink(mli)]));
            assert!(first.is_some(), "a packet does not wait for a rate");
        }
        world.pass(ms(1));
        world
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.pacing.sweep(self.now);
        for request in self.pacing.take_requests(self.now) {
            self.requests += 1;
            let (nonce, body) = decoded(&request);
            if let Some(rate) = self.rate {
                let answer = answer(nonce, &body.mlis, rate, self.overhead);
                assert!(answer.len() <= request.payload.len(), "a gateway sends no longer answer");
                assert!(self.pacing.handle_answer(&answer));
            }
        }

        for Released::Data(batch) | Released::Messages(batch) in self.pacing.take_due(self.now) {
            for datagram in batch.payloads.chunks(batch.length) {
                *self.released.entry(Datagram::parse(datagram).unwrap().origin.unwrap()).or_default() += 1;
            }
        }
    }

    /// Offers 16 Mbit/s to one client for a second. Returns the packets that have left its queue.
    fn flood(&mut self, content: Content, client: Origin) -> usize {
        self.released.clear();
        for _ in 0..1000 {
            self.pacing.admit(self.now, batch(content, &[client, client]));
            self.pass(ms(1));
        }
        self.released.get(&client).copied().unwrap_or(0)
    }
}

#[test]
fn packets_to_tunnels_are_not_queued_and_cause_no_requests() {
    let mut pacing = Pacing::new([0; 32]);
    let packets = batch(Content::Data, &[TUNNEL, TUNNEL]);

    assert_eq!(pacing.admit(Duration::ZERO, packets.clone()), Some(packets));
    assert_eq!(pacing.due(), None);
}

#[test]
fn a_metalink_gets_its_rate_and_a_changed_one_within_a_second() {
    let mut world = World::knowing([MLI], Some(2 * MBIT), 0);
    assert!((250..=252).contains(&world.flood(Content::Data, on_metalink(MLI))));

    world.rate = Some(4 * MBIT);
    world.flood(Content::Data, on_metalink(MLI));
    assert!((499..=501).contains(&world.flood(Content::Data, on_metalink(MLI))));
    assert!(world.pacing.dropped() > 0);
}

#[test]
fn the_bytes_that_a_meter_and_the_encryption_add_count_too() {
    let session = Origin::Metalink { mli: 77, gateway: GatewayId(0) };
    let mut world = World::knowing([MLI], Some(2 * MBIT), 100);

    let released = world.flood(Content::ToEncrypt { client: on_metalink(MLI), growth: 150 }, session);
    assert!((200..=202).contains(&released), "{released} frames of 1,250 bytes");
}

#[test]
fn a_batch_for_several_clients_is_split() {
    let mut world = World::knowing([MLI], Some(2 * MBIT), 0);

    let others = world.pacing.admit(world.now, batch(Content::Data, &[TUNNEL, on_metalink(MLI), TUNNEL]));
    assert_eq!(others, Some(batch(Content::Data, &[TUNNEL, TUNNEL])));
    assert_eq!(world.pacing.take_due(world.now), [Released::Data(batch(Content::Data, &[on_metalink(MLI)]).outgoing)]);
}

#[test]
fn an_answer_of_the_router_leaves_before_the_data_and_is_not_encrypted_again() {
    let mut world = World::knowing([MLI], Some(100_000), 0);
    let client = on_metalink(MLI);
    world.pacing.admit(world.now, batch(Content::Data, &[client; 10]));
    world.pacing.admit(world.now, batch(Content::Messages, &[client]));

    assert_eq!(world.pacing.take_due(world.now), [Released::Messages(batch(Content::Messages, &[client]).outgoing)]);
}

#[test]
fn a_rate_holds_while_the_controller_is_down() {
    let mut world = World::knowing([MLI], Some(2 * MBIT), 0);
    world.rate = None;
    for _ in 0..300 {
        world.pacing.received_from(world.now, Metalink::of(GATEWAY, PROTOCOL, on_metalink(MLI)).unwrap());
        world.pass(ms(1000));
    }

    assert!((250..=252).contains(&world.flood(Content::Data, on_metalink(MLI))));
}

#[test]
fn the_first_answer_after_an_outage_ends_the_back_off() {
    let mut world = World::knowing([MLI], Some(2 * MBIT), 0);
    let send_for_100_ms = |world: &mut World| {
        world.pacing.admit(world.now, batch(Content::Data, &[on_metalink(MLI)]));
        world.pass(ms(100));
    };
    world.rate = None;
    for _ in 0..600 {
        send_for_100_ms(&mut world);
    }

    world.rate = Some(2 * MBIT);
    let unanswered = world.requests;
    while world.requests == unanswered {
        send_for_100_ms(&mut world);
    }
    for _ in 0..30 {
        send_for_100_ms(&mut world);
    }
    assert_eq!(world.requests - unanswered, 4, "one in each second");
}

#[test]
fn a_gateway_that_never_answers_gets_all_packets_at_once_and_few_requests() {
    let mut world = World::knowing([MLI], None, 0);
    for _ in 0..600 {
        assert!(world.pacing.admit(world.now, batch(Content::Data, &[on_metalink(MLI)])).is_some());
        world.pass(ms(100));
    }

    assert!((8..=12).contains(&world.requests), "{} requests in a minute", world.requests);
}

#[test]
fn only_an_answer_with_the_nonce_counts_however_late_it_is() {
    let mut pacing = Pacing::new([0; 32]);
    let packets = batch(Content::Data, &[on_metalink(MLI)]);
    pacing.admit(Duration::ZERO, packets.clone());
    let (nonce, _) = decoded(&pacing.take_requests(Duration::ZERO)[0]);

    assert!(!pacing.handle_answer(&answer(nonce ^ 1, &[MLI], 1, 0)));
    assert!(pacing.admit(ms(2000), packets.clone()).is_some());
    assert_eq!(pacing.take_requests(ms(2000)).len(), 1);

    assert!(pacing.handle_answer(&answer(nonce, &[MLI], MBIT, 0)));
    assert_eq!(pacing.admit(ms(3000), packets), None);
}

#[test]
fn an_idle_metalink_causes_no_requests_and_is_forgotten() {
    let mut world = World::knowing([MLI], Some(2 * MBIT), 0);
    world.flood(Content::Data, on_metalink(MLI));
    world.pass(ms(1000));
    let requests = world.requests;
    for _ in 0..140 {
        world.pass(ms(1000));
    }

    assert_eq!((world.requests, world.pacing.due()), (requests, None));
    assert!(world.pacing.queues.is_empty() && world.pacing.backlog == 0);
    assert!(world.pacing.admit(world.now, batch(Content::Data, &[on_metalink(MLI)])).is_some());
}

#[test]
fn a_thousand_flooded_metalinks_take_bounded_memory_and_each_keeps_its_rate() {
    const METALINKS: u32 = 1000;
    // Each queue alone could take 100,000 bytes.
    let mut world = World::knowing(0..METALINKS, Some(2 * MBIT), 0);
    for mli in 0..METALINKS {
        world.pacing.admit(world.now, batch(Content::Data, &[on_metalink(mli); 100]));
    }
    assert!(world.pacing.backlog <= MAX_TOTAL_BACKLOG * 3 / 2);

    for _ in 0..20 {
        for mli in 0..METALINKS {
            world.pacing.admit(world.now, batch(Content::Data, &[on_metalink(mli); 4]));
        }
        world.pass(ms(10));
    }

    assert!(world.pacing.backlog <= MAX_TOTAL_BACKLOG + 4000 * METALINKS as usize, "{}", world.pacing.backlog);
    let mut metalinks_by_packets = BTreeMap::<usize, u32>::new();
    for packets in world.released.values() {
        *metalinks_by_packets.entry(*packets).or_default() += 1;
    }
    // 190 ms lie between the first packet and the last, and the pacer leads by 5 ms.
    assert_eq!(metalinks_by_packets, BTreeMap::from([(49, METALINKS)]));
}
