//! The gateway's own paths on the model of Tofino. It must send the same bytes as the program for v1model, and drop for
//! the same reasons.

use std::collections::BTreeMap;
use std::ops::Range;

use dmux_conformance::stf::expect::hex;
use dmux_conformance::stf::names;
use dmux_conformance::target::{CPU_PORT, Frame, Kind, Target};
use dmux_p4rt::client::insert;
use dmux_p4rt::p4::v1::TableEntry;
use dmux_wire::PuntReason;
use dmux_wire::internal::DropReason;

use super::model::Model;
use crate::planned::{CLIENTS, Case, Fate, LAN, OTHER_LAN, ROUTERS, UDP_CHECKSUM, cases, entries, v1model_program};

/// The queue of metaframes on Tofino. The embedded switch of these tests has only queue 0.
const QUEUE: u8 = 7;
/// The time in the header of a packet-in.
const ARRIVAL_TIME: Range<usize> = 6..12;

/// The frames without times and checksums of probes (p4src/README.md, *Differences*), and the packets dropped so far by reason.
#[derive(Debug, PartialEq)]
struct Seen {
    frames: Vec<(u16, String)>,
    drops: BTreeMap<usize, u64>,
}

impl Seen {
    fn new(case: &Case, frames: Vec<Frame>, drops: impl IntoIterator<Item = u64>) -> Self {
        let without_times = |(port, mut frame): Frame| {
            let of_probe = case.stamps.iter().flat_map(|stamps| [stamps.clone(), UDP_CHECKSUM]);
            for range in of_probe.chain((port == CPU_PORT).then_some(ARRIVAL_TIME)) {
                frame.get_mut(range).unwrap_or_default().fill(0);
            }
            (port, hex(&frame))
        };
        let drops = drops.into_iter().enumerate().filter(|(_, packets)| *packets > 0).collect();
        Self { frames: frames.into_iter().map(without_times).collect(), drops }
    }
}

/// Runs the cases on the embedded switch, and checks that each has its fate.
async fn on_v1model(entries: &[TableEntry], cases: &[Case]) -> Vec<Seen> {
    let program = v1model_program();
    let counter = names::find("counter", "drops", &program.info.counters, |counter| counter.preamble.as_ref()).unwrap();
    let mut switch = Target::start(&Kind::Ours, &program, &[CLIENTS, ROUTERS, LAN, OTHER_LAN]).await.unwrap();
    let written = switch.write(entries.iter().cloned().map(insert).collect()).await.unwrap();
    assert_eq!(written.into_iter().find_map(Result::err), None);
    let mut all: Vec<Seen> = Vec::new();
    for case in cases {
        let sent = usize::from(!matches!(case.fate, Fate::Dropped(_)));
        let frames = switch.exchange(std::slice::from_ref(&case.frame), sent).await.unwrap();
        let cells = switch.session.read_counter(names::id(counter.preamble.as_ref()), None).await.unwrap();
        let drops: Vec<_> =
            cells.iter().map(|cell| cell.data.unwrap_or_default().packet_count.cast_unsigned()).collect();
        let has_fate = match (&case.fate, &frames[..]) {
            (Fate::Sent(expected), [(port, _)]) => port == expected,
            (Fate::Punted(reason), [(CPU_PORT, frame)]) => frame[2] == reason.code(),
            (Fate::Dropped(reason), []) => {
                let cell = usize::from(reason.code());
                drops[cell] == 1 + all.last().and_then(|before| before.drops.get(&cell)).unwrap_or(&0)
            }
            _ => false,
        };
        let seen = Seen::new(case, frames, drops);
        assert!(has_fate, "{}: expected {:?}, but {seen:?}", case.name, case.fate);
        all.push(seen);
    }
    all
}

#[tokio::test]
#[ignore = "long"]
async fn each_case_takes_its_path_in_the_program_for_v1model() {
    let cases = cases();
    assert_eq!(on_v1model(&entries(false, 0), &cases).await.len(), cases.len());
}

#[tokio::test]
#[ignore = "needs tofino_test_harness"]
async fn the_model_of_the_chip_sends_the_same_bytes() {
    let cases = cases();
    let expected = on_v1model(&entries(false, 0), &cases).await;
    let mut model = Model::start().unwrap();
    model.add(&entries(false, QUEUE)).unwrap();
    let mut wrong = Vec::new();
    for (case, expected) in cases.iter().zip(expected) {
        let outcome = model.send(&case.frame).unwrap();
        let reasons = 0..=DropReason::ALL.len() as u64;
        let seen = Seen::new(case, outcome.frames, reasons.map(|reason| model.count("drops", reason).unwrap()));
        if seen != expected {
            wrong.push(format!("{}:\n  v1model {expected:?}\n  Tofino  {seen:?}", case.name));
        }
        if outcome.queues != queues_of(case) {
            wrong.push(format!("{}: queues {:?}", case.name, outcome.queues));
        }
    }
    println!("{} cases", cases.len());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The queues that a case's frame enters.
fn queues_of(case: &Case) -> Vec<u8> {
    let is_control = case.frame.0 == CPU_PORT || case.name.starts_with("ARP request") || case.name == "reflected probe";
    match case.fate {
        Fate::Dropped(_) => vec![],
        _ if case.name == "metaframe in" => vec![QUEUE, QUEUE],
        _ if case.name.starts_with("metaframe out") => vec![QUEUE],
        _ if is_control => vec![QUEUE - 1],
        _ => vec![0],
    }
}

#[test]
#[ignore = "needs tofino_test_harness"]
fn red_frames_enter_no_queue_of_the_chip() {
    let mut model = Model::start().unwrap();
    model.add(&entries(false, QUEUE)).unwrap();
    let cases = cases();
    for (name, meter, cell, reason) in [
        ("metaframe in", "metalink_rx_meter", 0, DropReason::MetalinkRate),
        ("metaframe out", "metalink_tx_meter", 0, DropReason::MetalinkRate),
        ("discovery", "discovery_meter", LAN.into(), DropReason::PuntRate),
        ("router's control message", "punt_meter", PuntReason::Control.code().into(), DropReason::PuntRate),
        ("ping", "punt_meter", PuntReason::Echo.code().into(), DropReason::PuntRate),
        ("no router", "punt_meter", PuntReason::NoRoute.code().into(), DropReason::NoRoute),
        ("too big", "hop_punt_meter", PuntReason::TooBig.code().into(), DropReason::TooBig),
        ("TTL expired", "hop_punt_meter", PuntReason::TtlExpired.code().into(), DropReason::TtlExpired),
    ] {
        let frame = &cases.iter().find(|case| case.name == name).unwrap().frame;
        assert!(!model.send(frame).unwrap().queues.is_empty(), "{name}, green");

        model.set_meter(meter, cell, true, frame).unwrap();
        let before = model.count("drops", reason.code().into()).unwrap();
        let outcome = model.send(frame).unwrap();
        assert!(outcome.queues.is_empty() && outcome.frames.is_empty(), "{name}: {outcome:?}");
        assert_eq!(model.count("drops", reason.code().into()).unwrap(), before + 1, "{name}");
    }
}
