//! The queue on a simulated clock.

use std::net::Ipv6Addr;

use dmux_wire::ipv6::{IPV6_LEN, UDP};
use dmux_wire::{Ipv6, ProtocolId};
use proptest::prelude::*;

use super::*;

const MBIT: u64 = 1_000_000;
const FULL: usize = 1456;
const SMALL: usize = 100;
const NOT_ECT: u8 = 0b00;
const ECT_0: u8 = 0b10;
const CE: u8 = 0b11;
const BULK_PORT: u16 = 1;
const OTHER_PORT: u16 = 2;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn queue(rate: u64) -> FairQueue {
    let mut queue = FairQueue::default();
    queue.set_rate(rate);
    queue
}

/// A UDP packet from this port.
fn packet(port: u16, length: usize, ecn: u8) -> Packet {
    let header = Ipv6 { traffic_class: ecn, ..Ipv6::new(Ipv6Addr::LOCALHOST, Ipv6Addr::LOCALHOST, UDP) };
    let mut bytes = Vec::new();
    header.emit(length - IPV6_LEN, &mut bytes).unwrap();
    bytes.extend(port.to_be_bytes());
    bytes.resize(length, 0);
    Packet { frame_len: frame_len(length), lane: Lane::of_data(ProtocolId(41), &bytes, 0), bytes }
}

fn own_message() -> Packet {
    Packet { bytes: vec![0; SMALL], frame_len: frame_len(SMALL), lane: Lane::Own }
}

fn port_of(packet: &Packet) -> u16 {
    let (_, payload) = Ipv6::parse(&packet.bytes).unwrap();
    u16::from_be_bytes(*payload.first_chunk().unwrap())
}

fn ecn_of(packet: &Packet) -> u8 {
    Ipv6::parse(&packet.bytes).unwrap().0.traffic_class
}

/// Calls `send` and empties the queue as far as allowed, once in each millisecond. Returns what has left, and when.
fn run(queue: &mut FairQueue, millis: u64, mut send: impl FnMut(&mut FairQueue, u64)) -> Vec<(Duration, Packet)> {
    let mut left = Vec::new();
    for now in 0..millis {
        send(queue, now);
        while let Some(packet) = queue.pop(ms(now)) {
            left.push((ms(now), packet));
        }
    }
    left
}

fn bytes_from(port: u16, left: &[(Duration, Packet)]) -> usize {
    left.iter().filter(|(_, packet)| port_of(packet) == port).map(|(_, packet)| packet.frame_len).sum()
}

#[test]
fn a_flood_gets_the_rate_in_bytes_of_the_lan_whatever_its_packets_length() {
    for length in [48, 200, FULL] {
        let mut queue = queue(2 * MBIT);
        let left = run(&mut queue, 2000, |queue, now| {
            for _ in 0..5 {
                queue.push(ms(now), packet(BULK_PORT, length, NOT_ECT));
            }
        });

        let bits = bytes_from(BULK_PORT, &left) * 8;
        assert!((4_000_000..4_030_000).contains(&bits), "{bits} bits in packets of {length} bytes");
    }
}

#[test]
fn the_backlog_of_a_flood_is_limited_by_time() {
    for rate in [MBIT, 8 * MBIT] {
        let mut queue = queue(rate);
        for _ in 0..1000 {
            queue.push(Duration::ZERO, packet(BULK_PORT, FULL, NOT_ECT));
        }

        let drains_in = queue.pacer.time_of(queue.backlog());
        assert!((ms(380)..=MAX_DELAY).contains(&drains_in), "{drains_in:?} at {rate} bit/s");
    }
}

#[test]
fn a_small_flow_beside_a_flood_loses_nothing_and_waits_for_one_frame() {
    const PING_INTERVAL: u64 = 100;
    let mut queue = queue(2 * MBIT);
    let left = run(&mut queue, 3000, |queue, now| {
        queue.push(ms(now), packet(BULK_PORT, FULL, NOT_ECT));
        if now % PING_INTERVAL == 0 {
            queue.push(ms(now), packet(OTHER_PORT, SMALL, NOT_ECT));
        }
    });

    let pings: Vec<_> = left.iter().filter(|(_, packet)| port_of(packet) == OTHER_PORT).collect();
    assert_eq!(pings.len(), 30);
    for (n, (at, _)) in (0..).zip(pings) {
        assert!(*at <= ms(n * PING_INTERVAL + 7), "ping {n} left at {at:?}");
    }
}

#[test]
fn two_floods_share_the_rate_equally_although_one_sends_more() {
    let mut queue = queue(4 * MBIT);
    let left = run(&mut queue, 2000, |queue, now| {
        for _ in 0..4 {
            queue.push(ms(now), packet(BULK_PORT, FULL, NOT_ECT));
        }
        queue.push(ms(now), packet(OTHER_PORT, 500, NOT_ECT));
    });

    let difference = bytes_from(BULK_PORT, &left).abs_diff(bytes_from(OTHER_PORT, &left));
    assert!(difference <= 2 * FULL_FRAME, "{difference} bytes");
}

#[test]
fn an_own_message_is_next_however_many_flows_flood_a_tiny_lease() {
    let mut queue = queue(64_000);
    for port in 0..2000 {
        queue.push(Duration::ZERO, packet(port, SMALL, NOT_ECT));
    }
    queue.push(Duration::ZERO, own_message());
    queue.push(Duration::ZERO, packet(BULK_PORT, FULL, NOT_ECT));

    assert_eq!(queue.pop(Duration::ZERO), Some(own_message()));
}

#[test]
fn own_messages_and_flows_take_bounded_memory() {
    let mut queue = queue(10 * MBIT);
    for port in 0..20_000 {
        queue.push(Duration::ZERO, own_message());
        queue.push(Duration::ZERO, packet(port, SMALL, NOT_ECT));
    }

    assert!(queue.backlog() <= queue.pacer.bytes_in(MAX_DELAY) + MAX_OWN_BACKLOG + FULL_FRAME);
    assert_eq!(queue.flows.len(), MAX_FLOWS + 1, "the others share one");
}

#[test]
fn a_flood_of_own_messages_leaves_the_data_its_share() {
    let mut queue = queue(4 * MBIT);
    let left = run(&mut queue, 2000, |queue, now| {
        queue.push(ms(now), packet(BULK_PORT, FULL, NOT_ECT));
        for _ in 0..20 {
            queue.push(ms(now), own_message());
        }
    });

    let data: usize =
        left.iter().filter(|(_, packet)| packet.lane != Lane::Own).map(|(_, packet)| packet.frame_len).sum();
    assert!((480_000..510_000).contains(&data), "{data} of a million bytes");
}

#[test]
fn the_key_frames_of_a_video_pass_without_loss() {
    let mut queue = queue(5 * MBIT);
    let left = run(&mut queue, 5000, |queue, now| {
        let packets = match now % 1000 {
            0 => 50,
            within_second if within_second % 33 == 0 => 5,
            _ => 0,
        };
        for _ in 0..packets {
            queue.push(ms(now), packet(BULK_PORT, 1248, NOT_ECT));
        }
    });

    assert_eq!((left.len(), queue.dropped()), (5 * (50 + 30 * 5), 0));
}

/// Runs a sender that keeps 20 packets in the queue, which take 120 ms.
fn standing_queue(ecn: u8) -> (FairQueue, Vec<(Duration, Packet)>) {
    let mut queue = queue(2 * MBIT);
    let left = run(&mut queue, 2000, |queue, now| {
        while queue.backlog() < 20 * FULL {
            queue.push(ms(now), packet(BULK_PORT, FULL, ecn));
        }
    });
    (queue, left)
}

#[test]
fn a_standing_queue_gets_marks_ever_more_often_if_its_sender_has_ecn() {
    let (queue, left) = standing_queue(ECT_0);
    let marks: Vec<_> = left.iter().filter(|(_, packet)| ecn_of(packet) == CE).map(|(at, _)| *at).collect();

    assert_eq!(queue.dropped(), 0);
    let [first, second, .., last_but_one, last] = marks[..] else { panic!("only {marks:?}") };
    assert!((ms(300)..ms(350)).contains(&first), "{first:?}");
    assert!(last - last_but_one < (second - first) / 2, "{marks:?}");
}

#[test]
fn a_standing_queue_gets_drops_and_no_marks_without_ecn() {
    let (queue, left) = standing_queue(NOT_ECT);

    assert!((5..20).contains(&queue.dropped()), "{} drops", queue.dropped());
    assert!(left.iter().all(|(_, packet)| ecn_of(packet) == NOT_ECT));
}

#[test]
fn packets_of_an_unknown_protocol_keep_their_order_and_their_bytes() {
    let mut queue = queue(2 * MBIT);
    let sent: Vec<_> = (0..40).map(|port| packet(port, FULL, ECT_0).bytes).collect();
    for bytes in &sent {
        let lane = Lane::of_data(ProtocolId(253), bytes, 0);
        queue.push(Duration::ZERO, Packet { bytes: bytes.clone(), frame_len: frame_len(FULL), lane });
    }

    let left: Vec<_> = run(&mut queue, 300, |_, _| {}).into_iter().map(|(_, packet)| packet.bytes).collect();
    assert_eq!(left, sent);
}

#[test]
fn a_frame_that_is_longer_than_the_limit_passes() {
    let mut queue = queue(64_000);
    queue.push(Duration::ZERO, packet(BULK_PORT, 2 * MIN_BACKLOG, NOT_ECT));

    assert!(queue.pop(Duration::ZERO).is_some());
}

#[test]
fn an_ended_metalink_returns_its_data_but_no_own_messages() {
    let mut queue = queue(0);
    queue.push(Duration::ZERO, own_message());
    queue.push(Duration::ZERO, packet(BULK_PORT, FULL, NOT_ECT));
    assert_eq!(queue.pop(ms(1000)), None, "nothing leaves without a rate");

    assert_eq!(queue.take_data(), [packet(BULK_PORT, FULL, NOT_ECT)]);
    assert_eq!(queue.backlog(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_packet_leaves_or_is_counted_and_no_period_exceeds_a_meter(
        rate in 50_000..100 * MBIT,
        arrivals in prop::collection::vec((0_u64..5_000, 0_u16..40, 48_usize..1497, 1_u64..20), 1..100),
    ) {
        let mut queue = queue(rate);
        // A meter of 20 ms and one frame, in bits.
        let burst = rate as f64 * 0.020 + 8.0 * FULL_FRAME as f64;
        let mut tokens = burst;
        let mut now = Duration::ZERO;
        let mut unaccounted = 0;
        for (pause, port, length, count) in arrivals {
            let pause = Duration::from_micros(pause);
            now += pause;
            tokens = burst.min(tokens + pause.as_secs_f64() * rate as f64);
            for _ in 0..count {
                queue.push(now, packet(port, length, NOT_ECT));
            }
            unaccounted += count;

            while let Some(packet) = queue.pop(now) {
                tokens -= 8.0 * packet.frame_len as f64;
                unaccounted -= 1;
                prop_assert!(tokens >= 0.0);
            }
        }
        prop_assert_eq!(unaccounted, queue.dropped() + queue.take_data().len() as u64);
    }
}
