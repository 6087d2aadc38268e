//! A large TCP packet has the same frames, counters and registers whether its segments run at once or one by one.

use std::sync::Arc;

use dmux_softswitch::pipeline::{Dataplane, FlowCaching, Marking, MatchValue, Program, TableIx, Target, Worker};
use dmux_softswitch_pipeline::internal::process_train;
use dmux_wire::offload::{Coalescer, Gso, Layer, OFFLOAD_LEN, Offload, Segmented};
use dmux_wire::splitmix::{self, mix};
use serde_json::{Value, json};

use crate::pipeline_support::v1model::{INGRESS, V1Model, eq, f, h, meta, num, op, set, std};
use crate::pipeline_support::{Still, dataplane};

const ETHERNET: [(&str, u32); 3] = [("dst_mac", 48), ("src_mac", 48), ("type", 16)];
const IP: [(&str, u32); 8] = [
    ("start", 32),
    ("id", 16),
    ("fragment", 16),
    ("ttl", 8),
    ("protocol", 8),
    ("ip_sum", 16),
    ("src", 32),
    ("dst", 32),
];
const TCP: [(&str, u32); 6] = [("ports", 32), ("seq", 32), ("ack", 32), ("flags", 32), ("tcp_sum", 16), ("urgent", 16)];
const TCP_SUM_AT: usize = 50;

pub fn expression(name: &str, left: Value, right: Value) -> Value {
    json!({"type": "expression", "value": {"op": name, "left": left, "right": right}})
}

pub fn complement(value: Value, mask: u64) -> Value {
    expression("&", expression("~", Value::Null, value), num(mask))
}

pub fn register() -> Value {
    json!({"type": "register_array", "value": "r"})
}

pub fn count(index: Value) -> Value {
    op("count", &[json!({"type": "counter_array", "value": "c"}), index])
}

/// A program that translates the destination address as the gateway does, and then runs `extra` if `condition` holds.
pub fn translator(condition: Value, extra: &[Value]) -> Value {
    let translate = [
        set(meta("sum"), complement(h("tcp_sum"), 0xffff)),
        set(meta("old"), complement(h("dst"), 0xffff_ffff)),
        set(h("dst"), num(0x0a01_0203)),
        set(std("egress_spec"), num(2)),
        count(num(0)),
    ];
    let model = V1Model::new(&[&ETHERNET[..], &IP, &TCP].concat(), &[("sum", 16), ("old", 32), ("x", 16), ("y", 8)]);
    let model = model.when(INGRESS, eq(std("checksum_error"), num(0)), &translate).when(INGRESS, condition, extra);
    let mut program: Value = serde_json::from_slice(&model.json()).unwrap();
    let ip: Vec<_> = IP.iter().filter(|(name, _)| *name != "ip_sum").map(|(name, _)| h(name)).collect();
    program["calculations"] = json!([
        {"name": "ip", "id": 0, "algo": "csum16", "input": ip},
        {"name": "tcp", "id": 1, "algo": "csum16", "input": [meta("sum"), meta("old"), h("dst")]},
    ]);
    let checksum = |id, calculation, target, verify| {
        json!({"name": target, "id": id, "target": ["h", target], "type": "generic", "calculation": calculation,
            "verify": verify, "update": true, "if_cond": null})
    };
    program["checksums"] = json!([checksum(0, "ip", "ip_sum", true), checksum(1, "tcp", "tcp_sum", false)]);
    program["counter_arrays"] = json!([{"name": "c", "id": 0, "size": 4, "is_direct": false}]);
    program["register_arrays"] = json!([{"name": "r", "id": 0, "size": 1, "bitwidth": 32}]);
    program["meter_arrays"] =
        json!([{"name": "m", "id": 0, "size": 1, "is_direct": false, "rate_count": 2, "type": "bytes"}]);
    program
}

pub fn always(extra: &[Value]) -> Value {
    translator(eq(h("protocol"), num(6)), extra)
}

/// A packet with PSH and FIN, whose identification and sequence number wrap around after a few segments.
pub fn large_packet(payload: usize) -> Vec<u8> {
    let ip = [0x45, 0, 0, 0, 0xff, 0xf8, 0x40, 0, 64, 6, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
    let tcp = [0, 80, 9, 9, 0xff, 0xff, 0xfc, 0, 0, 0, 0, 1, 0x50, 0x19, 1, 0, 0, 0, 0, 0];
    let payload: Vec<_> = (0..payload).map(|n| mix(n as u64) as u8).collect();
    [&[2; 12][..], &[8, 0], &ip, &tcp, &payload].concat()
}

fn offload(size: u16) -> Offload {
    Offload { checksum: None, gso: Some(Gso { transport: Segmented::Tcp, size, cwr_once: false }) }
}

/// Runs a large packet. Returns the frames on the wire, the state, and whether a train has passed.
fn run(program: &Arc<Program>, size: u16, payload: usize, has_trains: bool) -> (Vec<Vec<u8>>, String, bool) {
    let dp = Dataplane::new(Arc::clone(program), Arc::new(Still(1)));
    let mut worker = Worker::new(&dp).with_flow_cache(if has_trains { FlowCaching::Forced } else { FlowCaching::Off });
    let mut batch = worker.batch(&dp);
    let mut sent = Coalescer::new(Layer::Ethernet);
    let mut ports = Vec::new();
    let mut has_passed = false;
    let count = offload(size).wire_trains(&mut large_packet(payload), |frame, train| {
        let is_taken = train.filter(|_| has_trains).is_some_and(|train| {
            process_train(&mut batch, 1, train, 1, &mut |port, train| {
                ports.extend(vec![port; train.frames()]);
                if !sent.push_train(train) {
                    train.for_each_frame(|frame| sent.push(frame));
                }
            })
        });
        if !is_taken {
            batch.process(1, frame, 1, &mut |port, frame| {
                ports.push(port);
                sent.push(frame);
            });
        }
        has_passed |= is_taken;
        is_taken
    });
    drop(batch);
    assert_eq!(count, Ok(payload.div_ceil(size.into())));
    let mut frames = Vec::new();
    for piece in sent.pieces() {
        let own: Vec<_> = piece.split().iter().map(|frame| frame[OFFLOAD_LEN..].to_vec()).collect();
        assert_eq!((own.len(), own.concat().len()), (piece.frames, piece.frame_bytes));
        frames.extend(own);
    }
    // The checksums 0 and 0xffff are the same number.
    frames.iter_mut().map(|f| &mut f[TCP_SUM_AT..][..2]).filter(|sum| **sum == [0, 0]).for_each(|sum| sum.fill(0xff));
    let counters: Vec<_> = (0..4).map(|index| dp.counter(0, index).unwrap()).collect();
    let table = (!program.tables().is_empty()).then(|| {
        let key = [MatchValue::Exact(64)];
        (dp.direct_counter(TableIx(0), &key, 0).unwrap(), dp.hits_and_misses(TableIx(0)))
    });
    (frames, format!("{:?}", (ports, counters, table, dp.register(0, 0).unwrap(), worker.stats())), has_passed)
}

/// Compares both ways. Returns whether a train has passed.
fn compare(json: &Value, size: u16, payload: usize) -> bool {
    let target = Target { marking: Marking::Tables, ..Target::default() };
    let program = Program::compile_for(json.to_string().as_bytes(), target).unwrap();
    let (expected_frames, expected_state, _) = run(&program, size, payload, false);
    let (frames, state, has_passed) = run(&program, size, payload, true);
    assert!(frames == expected_frames, "{payload} bytes in segments of {size}: {}", json["actions"]);
    assert_eq!(state, expected_state, "{}", json["actions"]);
    has_passed
}

/// The translator after a table with a counter, and with an entry for the value 64 of a field.
pub fn with_table(field: &str) -> Value {
    let mut program = always(&[]);
    let entry = json!({"match_key": [{"match_type": "exact", "key": "0x40"}], "priority": 1,
        "action_entry": {"action_id": 1, "action_data": []}});
    program["pipelines"][0]["tables"] = json!([{
        "name": "t", "id": 0, "key": [{"match_type": "exact", "name": field, "target": ["h", field], "mask": null}],
        "match_type": "exact", "type": "simple", "max_size": 4, "with_counters": true, "action_ids": [1],
        "actions": ["act_1"], "base_default_next": "c0_0", "next_tables": {"act_1": "c0_0"}, "entries": [entry],
    }]);
    program["pipelines"][0]["init_table"] = json!("t");
    program
}

#[test]
fn translated_packets_of_any_size_pass_as_trains() {
    for (size, payload) in
        [(1448, 65_160), (1448, 32_768), (537, 537 * 12 + 1), (1, 64), (100, 301), (100, 20_000), (1400, 200_000)]
    {
        assert!(compare(&with_table("ttl"), size, payload), "{payload} bytes in segments of {size}");
    }
    for payload in [1, 100, 101, 300] {
        assert!(!compare(&always(&[]), 100, payload), "{payload} bytes are too few");
    }
}

#[test]
fn only_programs_that_treat_all_segments_alike_pass_trains() {
    let write = |value| op("register_write", &[register(), num(0), value]);
    let plus_one = |value| expression("+", value, num(1));
    let meter = op("execute_meter", &[json!({"type": "meter_array", "value": "m"}), num(0), meta("y")]);
    let read = op("register_read", &[meta("x"), register(), num(0)]);
    let cases = [
        ("a new TTL", always(&[set(h("ttl"), num(9))]), true),
        ("one value in a register", always(&[write(h("ack"))]), true),
        ("a sequence number in a register", always(&[write(h("seq"))]), false),
        ("a register that counts", always(&[read, write(plus_one(meta("x")))]), false),
        ("a meter", always(&[meter]), false),
        ("a varying index", always(&[count(expression("&", h("id"), num(3)))]), false),
        ("a varying key", with_table("id"), false),
        ("one dropped segment", translator(eq(h("id"), num(3)), &[set(std("egress_spec"), num(511))]), false),
        ("a constant identification", always(&[set(h("id"), num(0))]), false),
        ("a reversed identification", always(&[set(h("id"), complement(h("id"), 0xffff))]), false),
        ("a varying address", always(&[set(h("src_mac"), h("seq"))]), false),
        ("a stale checksum", always(&[set(h("ports"), num(7))]), false),
    ];
    for (what, program, passes) in cases {
        assert_eq!(compare(&program, 100, 3050), passes, "{what}");
    }
}

#[test]
fn a_bridge_passes_trains_of_both_ip_versions_unchanged() {
    let bridge = V1Model::new(&ETHERNET, &[("y", 8)]);
    let bridge = bridge.when(INGRESS, eq(std("ingress_port"), num(1)), &[set(std("egress_spec"), num(2))]);
    let dp = dataplane(&bridge.json());
    let ipv4 = large_packet(3050);
    let ipv6 = [&[2; 12][..], &[0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, 6, 64], &[7; 32], &ipv4[34..]].concat();
    for mut packet in [ipv4, ipv6] {
        let offload = offload(100);
        let mut expected = Vec::new();
        offload.wire_frames(&mut packet.clone(), |frame| expected.push(frame.to_vec())).unwrap();
        let mut worker = Worker::new(&dp).with_flow_cache(FlowCaching::Forced);
        let mut batch = worker.batch(&dp);
        let mut frames = Vec::new();
        let mut send = |frame: &[u8]| frames.push(frame.to_vec());
        let mut runs = 0;
        let count = offload.wire_trains(&mut packet, |frame, train| {
            runs += 1;
            let Some(train) = train else {
                batch.process(1, frame, 1, &mut |_, frame| send(frame));
                return false;
            };
            process_train(&mut batch, 1, train, 1, &mut |_, train| train.for_each_frame(&mut send))
        });
        assert_eq!((count, runs), (Ok(31), 3));
        assert_eq!(frames, expected);
    }
}

#[test]
fn a_checksum_over_a_header_with_computed_validity_passes_no_train() {
    let valid = set(f("g", "$valid$"), expression("&", h("id"), num(1)));
    let mut program = always(&[set(f("g", "x"), num(1)), valid]);
    let mut add = |list: &str, item| program[list].as_array_mut().unwrap().push(item);
    add("headers", json!({"name": "g", "id": 3, "header_type": "meta_t", "metadata": false}));
    add("calculations", json!({"name": "g", "id": 2, "algo": "csum16", "input": [f("g", "x")]}));
    let checksum = json!({"name": "g", "id": 2, "target": ["h", "src_mac"], "type": "generic", "calculation": "g",
        "verify": false, "update": true, "if_cond": null});
    add("checksums", checksum);
    assert!(!compare(&program, 100, 3050));
}

#[test]
fn a_parser_that_reads_the_payload_passes_no_train() {
    let mut program = always(&[]);
    program["header_types"][1]["fields"].as_array_mut().unwrap().push(json!(["data", 8, false]));
    assert!(!compare(&program, 100, 3050));
}

#[test]
fn random_assignments_have_the_same_results() {
    const PROGRAMS: usize = 120;
    let fields = ["id", "ttl", "ip_sum", "dst", "seq", "tcp_sum", "src_mac"].map(h);
    let fields = [&fields[..], &["sum", "x", "y"].map(meta)].concat();
    let mut seed = 51;
    let mut below = |bound: usize| splitmix::next(&mut seed) as usize % bound;
    let mut assignment = || {
        let [to, from, other] = [(); 3].map(|()| fields[below(fields.len())].clone());
        let values = [from.clone(), complement(from.clone(), 0xffff), expression("^", from, other), num(5)];
        set(to, values[below(values.len())].clone())
    };
    let programs = (0..PROGRAMS).map(|_| always(&[assignment(), assignment(), assignment()]));
    let passed = programs.filter(|program| compare(program, 100, 3050)).count();
    assert!((10..PROGRAMS - 10).contains(&passed), "{passed} programs passed a train");
}
