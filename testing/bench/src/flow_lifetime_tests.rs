//! Tests of the lifetime of flows to anycast groups in the switch. They are here because only this crate has both the
//! gateway's entries and a switch with a simulated clock.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use dmux_softswitch::pipeline::{Dataplane, Program, Worker};

use crate::gateway::{PORTS, Pipeline, entries, flow_packet};
use crate::pipeline::{FrozenClock, install};

const SECOND: u64 = 1_000_000;
const DAY: u64 = 86_400 * SECOND;
/// Enough clients that several pairs hash to the same first port.
const CLIENTS: u32 = 1_000;

const ACK: u8 = 0x10;
const SYN: u8 = 0x02;
const FIN: u8 = 0x11;

struct Switch {
    dataplane: Dataplane,
    worker: Worker,
    /// Start of the current test; all earlier flows have expired by then.
    epoch: u64,
}

impl Switch {
    fn new() -> Self {
        let pipeline =
            Pipeline::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../bmv2-configs/gateway")).unwrap();
        let dataplane = Dataplane::new(Program::compile(&pipeline.json).unwrap(), Arc::new(FrozenClock));
        install(&dataplane, &pipeline.info, &entries().unwrap()).unwrap();
        Self { worker: Worker::new(&dataplane), dataplane, epoch: DAY }
    }

    /// The translated source port of a client's frame, `after` seconds after the epoch.
    fn port(&mut self, frame: &[u8], after: u64) -> u16 {
        let mut port = None;
        let now_us = self.epoch + after * SECOND;
        self.worker.process(&self.dataplane, PORTS[0], frame, now_us, &mut |_, out| {
            port = Some(u16::from_be_bytes([out[34], out[35]]));
        });
        port.unwrap_or_else(|| panic!("{frame:02x?} does not reach a member"))
    }
}

/// A client's packet to the group; a TCP packet if `flags` are given. The source port varies with the client, because
/// the CRCs of addresses that differ in few bits never collide.
fn packet(client: u32, flags: Option<u8>) -> Vec<u8> {
    flow_packet(client, (client.wrapping_mul(0x9e37_79b1) >> 16) as u16, flags).unwrap()
}

/// Pairs of clients whose flows hash to the same first port; each pair is returned once.
fn pairs(switch: &mut Switch) -> impl Iterator<Item = (u32, u32)> + use<> {
    let mut by_port = HashMap::new();
    let mut pairs = Vec::new();
    for client in 0..CLIENTS {
        switch.epoch += DAY;
        let port = switch.port(&packet(client, None), 0);
        if let Some(other) = by_port.remove(&port) {
            pairs.push((client, other));
        } else {
            by_port.insert(port, client);
        }
    }
    pairs.into_iter()
}

#[test]
fn flows_last_as_long_as_what_was_sent_allows() {
    let mut switch = Switch::new();
    let mut pairs = pairs(&mut switch);
    let tcp = |flags: &[(u64, u8)]| flags.iter().map(|&(at, flags)| (at, Some(flags))).collect::<Vec<_>>();
    let hour = 3600;
    let cases = [
        ("one datagram", vec![(0, None)], 25, 40),
        ("two datagrams", vec![(0, None), (1, None)], 110, 130),
        ("a stream without answers", (0..5).map(|at| (at, None)).collect(), 290, 330),
        ("a SYN", tcp(&[(0, SYN)]), 25, 40),
        ("repeated SYNs", tcp(&[(0, SYN), (10, SYN), (20, SYN)]), 25, 40),
        ("a connection", tcp(&[(0, SYN), (1, ACK)]), 2 * hour, 3 * hour),
        ("a connection, and a forged SYN", tcp(&[(0, SYN), (1, ACK), (5, SYN)]), 2 * hour, 3 * hour),
        ("a connection that ends", tcp(&[(0, SYN), (1, ACK), (5, FIN), (6, ACK)]), 230, 260),
        ("a connection that is opened again", tcp(&[(0, SYN), (1, FIN), (2, SYN), (3, ACK)]), 2 * hour, 3 * hour),
    ];
    for (what, sent, lasts, is_gone) in cases {
        for (after, held) in [(lasts, true), (is_gone, false)] {
            let (first, second) = pairs.next().expect("enough pairs");
            switch.epoch += DAY;
            let ports: Vec<_> = sent.iter().map(|&(at, flags)| switch.port(&packet(first, flags), at)).collect();
            assert!(ports.windows(2).all(|two| two[0] == two[1]), "{what}: {ports:?}");
            let other = switch.port(&packet(second, sent[0].1), after);
            assert_eq!(other != ports[0], held, "{what}, after {after} s");
        }
    }
}
