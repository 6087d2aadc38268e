//! The flow cache: later packets of a flow need no search, and results are the same as without it.

use crate::pipeline_support::gateway::{self, DMUX_PORT, GATEWAY_MAC, ROUTER, SERVICE, gateway, provider, udp_frame};
use crate::pipeline_support::{Still, call, insert, table};
use dmux_softswitch::pipeline::{
    CounterValue, Dataplane, FlowCaching, MAX_CACHED_FLOWS, Marking, MatchValue, Program, Target, Worker,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Table lookups of a client's packet that is tunnelled to a router.
const LOOKUPS: u64 = 9;

/// A packet of a client to a router.
fn packet(client: u32, router: u32, len: usize) -> Vec<u8> {
    let data = gateway::shim(0, 41, provider(router), len);
    udp_frame((GATEWAY_MAC, 0x0a), (gateway::CLIENT + client, SERVICE), (5555, DMUX_PORT), 64, &data)
}

/// The IPv4 destination with which a frame leaves port 2; `None` if it does not.
fn destination(worker: &mut Worker, dp: &Dataplane, frame: &[u8]) -> Option<u32> {
    let mut sent = None;
    worker.process(dp, 1, frame, 1_000_000, &mut |port, frame| {
        sent = (port == 2).then(|| u32::from_be_bytes(frame[30..34].try_into().unwrap()));
    });
    sent
}

#[test]
fn only_the_first_packet_of_a_flow_searches_tables_and_all_are_counted() {
    let dp = gateway(20);
    for (caching, flows, searching) in [(FlowCaching::On, 20, 20), (FlowCaching::Off, 0, 20 * 50)] {
        let mut worker = Worker::new(&dp).with_flow_cache(caching);
        for len in 0..50 {
            for flow in 0..20 {
                assert_eq!(destination(&mut worker, &dp, &packet(flow, flow, len)), Some(ROUTER + flow));
            }
        }
        let stats = worker.flow_cache_stats();
        assert_eq!((stats.flows, stats.misses), (flows, searching * LOOKUPS));
    }
    let bytes = 2 * (0..50).map(|len| packet(0, 0, len).len() as u64).sum::<u64>();
    let counted = dp.direct_counter(table(&dp, "router"), &[MatchValue::Exact(7)], 0);
    assert_eq!(counted, Ok(CounterValue { packets: 100, bytes }));
}

#[test]
fn packets_of_one_flow_with_different_keys_get_their_own_entries() {
    let dp = gateway(3);
    let mut worker = Worker::new(&dp);
    // No router 9 exists, so its packets take other steps in the same record.
    for router in [0, 1, 1, 9, 2, 9, 9, 0] {
        assert_eq!(destination(&mut worker, &dp, &packet(0, router, 8)), (router < 3).then_some(ROUTER + router));
    }
    assert_eq!(worker.flow_cache_stats().flows, 1);
}

#[test]
#[ignore = "long"]
fn frequent_packets_get_a_hot_path_and_those_that_leave_it_are_counted_once() {
    // The shared program may have hot paths already.
    let dp = Dataplane::new(Program::compile(&gateway::json()).unwrap(), Arc::new(Still(0)));
    gateway::fill(&dp, 1);
    let mut worker = Worker::new(&dp);
    let frame = packet(0, 0, 8);
    let (deadline, mut sent) = (Instant::now() + Duration::from_secs(120), 0);
    while worker.flow_cache_stats().hot_packets == 0 {
        assert!(Instant::now() < deadline, "no hot path after {sent} packets");
        assert_eq!(destination(&mut worker, &dp, &frame), Some(ROUTER));
        sent += 1;
    }
    // The path ends at the route, after the router's entry was hit.
    let host = [MatchValue::Lpm { value: ROUTER.into(), prefix_len: 32 }];
    insert(&dp, "ipv4_route", &host, 0, "via", &[9]);
    assert_eq!(destination(&mut worker, &dp, &frame), None);
    assert_eq!(worker.flow_cache_stats().hot_packets, 1);
    assert_eq!(dp.direct_counter(table(&dp, "router"), &[MatchValue::Exact(0)], 0).unwrap().packets, sent + 1);
}

#[test]
fn every_kind_of_write_applies_to_the_next_packet() {
    [FlowCaching::On, FlowCaching::Forced].into_iter().for_each(write_between_packets);
}

fn write_between_packets(caching: FlowCaching) {
    let dp = gateway(2);
    let mut worker = Worker::new(&dp).with_flow_cache(caching);
    let mut next = || [(); 2].map(|()| destination(&mut worker, &dp, &packet(0, 0, 8)));
    let (router, key) = (table(&dp, "router"), [MatchValue::Exact(0)]);
    assert_eq!(next(), [Some(ROUTER); 2]);
    dp.modify(router, &key, 0, &call(&dp, router, "tunnel", &[(ROUTER + 5).into(), 4000])).unwrap();
    assert_eq!(next(), [Some(ROUTER + 5); 2]);
    dp.delete(router, &key, 0).unwrap();
    assert_eq!(next(), [None; 2]);
    // The new entry has the counter that the deleted one had.
    insert(&dp, "router", &key, 0, "tunnel", &[(ROUTER + 6).into(), 4000]);
    assert_eq!(next(), [Some(ROUTER + 6); 2]);
    assert_eq!(dp.direct_counter(router, &key, 0).unwrap().packets, 2);
    // A longer prefix, while the entry that the flow has hit stays.
    let host = [MatchValue::Lpm { value: (ROUTER + 6).into(), prefix_len: 32 }];
    insert(&dp, "ipv4_route", &host, 0, "via", &[9]);
    assert_eq!(next(), [None; 2]);
    dp.delete(table(&dp, "ipv4_route"), &host, 0).unwrap();
    assert_eq!(next(), [Some(ROUTER + 6); 2]);
    dp.clear();
    assert_eq!(next(), [None; 2]);
}

#[test]
fn a_write_to_another_table_keeps_the_records() {
    let dp = gateway(1);
    let mut worker = Worker::new(&dp);
    destination(&mut worker, &dp, &packet(0, 0, 8));
    insert(&dp, "probe_peer", &[MatchValue::Exact(1)], 0, "known_peer", &[]);
    destination(&mut worker, &dp, &packet(0, 0, 8));
    assert_eq!(worker.flow_cache_stats().misses, LOOKUPS);
}

#[test]
fn no_packet_gets_an_entry_that_was_replaced_before_it_began() {
    const WRITES: u32 = 2000;
    let dp = gateway(1);
    let (router, frame) = (table(&dp, "router"), packet(0, 0, 8));
    let (written, is_done) = (AtomicU32::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 1..=WRITES {
                let action = call(&dp, router, "tunnel", &[(ROUTER + n).into(), 4000]);
                dp.modify(router, &[MatchValue::Exact(0)], 0, &action).unwrap();
                written.store(n, Ordering::SeqCst);
            }
            is_done.store(true, Ordering::SeqCst);
        });
        let mut worker = Worker::new(&dp);
        let mut is_last = false;
        while !is_last {
            is_last = is_done.load(Ordering::SeqCst);
            let before = written.load(Ordering::SeqCst);
            assert!(destination(&mut worker, &dp, &frame) >= Some(ROUTER + before), "after write {before}");
        }
    });
}

#[test]
#[ignore = "long"]
fn data_planes_of_one_program_share_neither_records_nor_counts() {
    let program =
        Program::compile_for(&gateway::json(), Target { marking: Marking::Tables, ..Target::default() }).unwrap();
    let planes = [5, 6].map(|n| {
        let dp = Dataplane::new(Arc::clone(&program), Arc::new(Still(0)));
        gateway::fill(&dp, 1);
        let router = table(&dp, "router");
        dp.modify(router, &[MatchValue::Exact(0)], 0, &call(&dp, router, "tunnel", &[(ROUTER + n).into(), 4000]))
            .unwrap();
        dp
    });
    let mut worker = Worker::new(&planes[0]).with_flow_cache(FlowCaching::Forced);
    for n in [0, 1, 0, 0, 1] {
        assert_eq!(destination(&mut worker, &planes[n], &packet(0, 0, 8)), Some(ROUTER + 5 + n as u32));
    }
    destination(&mut Worker::new(&planes[0]), &planes[0], &packet(0, 9, 8));
    assert_eq!(planes.each_ref().map(|dp| dp.hits_and_misses(table(dp, "demux"))), [Some((3, 1)), Some((2, 0))]);
}

#[test]
fn more_flows_than_records_are_all_forwarded() {
    let dp = gateway(7);
    let mut worker = Worker::new(&dp);
    for flow in (0..3 * MAX_CACHED_FLOWS as u32).chain(0..1000) {
        assert_eq!(destination(&mut worker, &dp, &packet(flow, flow % 7, 0)), Some(ROUTER + flow % 7));
    }
    assert!((MAX_CACHED_FLOWS as u64 * 99 / 100..=MAX_CACHED_FLOWS as u64).contains(&worker.flow_cache_stats().flows));
}
