//! Several workers: frames of a flow stay in order on every kind of port.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::p4runtime_support::*;
use dmux_softswitch::pipeline::queue::{QueueConfig, QueueStatistics};
use dmux_softswitch::ports::LinkConfig;
use dmux_softswitch::{MemoryPort, Switch};

const WORKERS: usize = 4;
/// Number of ingress ports. Each has one flow.
const SOURCES: u16 = 6;
const FRAMES: u32 = 20_000;
/// Maximum frames of one flow in flight, so that no queue overflows.
const WINDOW: u32 = 400;

fn numbered(flow: u16, number: u32) -> Vec<u8> {
    let mut payload = flow.to_be_bytes().to_vec();
    payload.extend_from_slice(&number.to_be_bytes());
    frame(1, 0x88b5, &payload)
}

/// Sends flows from all sources concurrently to one port, and checks that each arrives complete and in order.
fn check_order(switch: &Switch, sources: &[MemoryPort], to: &MemoryPort) {
    let seen: Vec<AtomicU32> = sources.iter().map(|_| AtomicU32::new(0)).collect();
    for source in sources {
        wire_anew(switch, source.number(), to.number());
    }
    std::thread::scope(|scope| {
        for (source, seen) in sources.iter().zip(&seen) {
            scope.spawn(move || {
                let deadline = Instant::now() + 3 * PATIENCE;
                for number in 0..FRAMES {
                    while number - seen.load(Ordering::Acquire) >= WINDOW {
                        assert!(Instant::now() < deadline, "flow {} is stuck", source.number());
                        std::thread::yield_now();
                    }
                    assert!(source.send(&numbered(source.number(), number)));
                }
            });
        }
        for _ in 0..FRAMES * sources.len() as u32 {
            let frame = to.receive(PATIENCE).expect("no frame is lost");
            let flow = usize::from(u16::from_be_bytes([frame[14], frame[15]])) - 1;
            let number = u32::from_be_bytes(frame[16..20].try_into().unwrap());
            let before = seen[flow].fetch_add(1, Ordering::AcqRel);
            assert_eq!(number, before, "flow {}", flow + 1);
        }
    });
}

/// Forwards frames from one port to another, replacing an existing entry.
fn wire_anew(switch: &Switch, from: u16, to: u16) {
    let pipeline = switch.pipeline().unwrap();
    let table = pipeline.dataplane.program().table_by_name("PortalIngress.wire").unwrap();
    let key = vec![dmux_softswitch::pipeline::MatchValue::Exact(from.into())];
    // The entry may not exist.
    let _ = pipeline.dataplane.delete(table, &key, 0);
    wire(switch, from, to);
}

/// A worker counts a batch after it has sent it, so its receiver may be first.
fn until_counted(switch: &Switch, port: u16, frames: u64) {
    dmux_lab::testing::wait("the frames are counted", || {
        (switch.port_statistics()[&port].sent_frames == frames).then_some(())
    });
}

#[test]
fn a_flow_stays_in_order_through_every_kind_of_port() {
    let switch = portal_switch_of(WORKERS);
    let plain = LinkConfig::default();
    let sources: Vec<_> = (1..=SOURCES).map(|n| switch.add_memory_port(n, &plain).unwrap()).collect();
    let direct = switch.add_memory_port(100, &plain).unwrap();
    // Its frames pass through the emulated link of one worker.
    let link = LinkConfig { delay: Duration::from_micros(200), ..LinkConfig::default() };
    let delayed = switch.add_memory_port(101, &link).unwrap();
    check_order(&switch, &sources, &direct);
    check_order(&switch, &sources, &delayed);

    let all = u64::from(FRAMES) * u64::from(SOURCES);
    for port in [100, 101] {
        until_counted(&switch, port, all);
        let port = switch.port_statistics()[&port];
        assert_eq!((port.sent_frames, port.send_failures, port.queue_drops), (all, 0, 0));
    }
    assert_eq!(switch.worker_received().len(), WORKERS);
    assert!(switch.worker_received().iter().all(|n| *n > 0), "{:?}", switch.worker_received());
    assert_eq!(switch.worker_received().iter().sum::<u64>(), 2 * all);
}

#[test]
fn a_flow_stays_in_order_through_egress_queues() {
    let switch = portal_switch_of(WORKERS);
    let plain = LinkConfig::default();
    let sources: Vec<_> = (1..=SOURCES).map(|n| switch.add_memory_port(n, &plain).unwrap()).collect();
    let queued = switch.add_memory_port(100, &plain).unwrap();
    // Deep enough that no packet is dropped, at a rate at which packets are queued.
    let depth = 2 * WINDOW as usize * usize::from(SOURCES);
    switch.set_egress_queues(100, QueueConfig { packets_per_second: Some(200_000), depth, ..QueueConfig::default() });
    check_order(&switch, &sources, &queued);

    let all = u64::from(FRAMES) * u64::from(SOURCES);
    until_counted(&switch, 100, all);
    assert_eq!(switch.egress_queues()[&100], [QueueStatistics { depth: 0, queued: all, dropped: 0 }]);
}

#[test]
fn a_program_is_changed_under_all_workers() {
    let switch = portal_switch_of(WORKERS);
    let sources: Vec<_> = (1..=SOURCES).map(|n| switch.add_memory_port(n, &LinkConfig::default()).unwrap()).collect();
    let to = switch.add_memory_port(100, &LinkConfig::default()).unwrap();
    for round in 0..5u32 {
        switch.load_pipeline(p4info(), portal(0).p4_device_config).unwrap();
        sources.iter().for_each(|source| wire(&switch, source.number(), 100));
        for source in &sources {
            assert!(source.send(&numbered(source.number(), round)));
        }
        for _ in &sources {
            assert!(to.receive(PATIENCE).is_some());
        }
    }
}
