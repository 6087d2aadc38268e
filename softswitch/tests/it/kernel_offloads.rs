//! A TCP packet with offloads has the same frames and counts whether the kernel forwards it or a worker.

use std::io::Read;

use dmux_kernel::socket::{bind_to_interface, set_option};
use dmux_lab::network::silent_cable;
use dmux_lab::testing::inside_as_root;
use dmux_softswitch::Switch;
use dmux_wire::checksum::Sum;
use dmux_wire::offload::Offload;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use crate::p4runtime_support::{CPU_PORT, DEVICE, PATIENCE};
use crate::pipeline_support::v1model::{eq, h, meta, num, op, set, std};
use crate::pipeline_trains::{always, complement, count, expression, large_packet, register, translator, with_table};
use crate::ports_kernel::await_classifier;

const SEGMENT: u16 = 100;
const PACKETS: u16 = 60;

/// The nth packet of a flow, after its `virtio_net_hdr`, and its number of frames.
fn packet(n: u16) -> (Vec<u8>, usize) {
    let payload = [1050, 1000, 70, 101, 1][usize::from(n % 5)];
    let mut frame = large_packet(payload.into());
    frame[16..18].copy_from_slice(&(40u16 + payload).to_be_bytes());
    frame[19] ^= n as u8;
    frame[40] = n as u8;
    frame[47] = [0x10, 0x18, 0x10, 0x18, 0x10, 0x18, 0x19][usize::from(n % 7)];
    let header = Sum::default().bytes(&frame[14..34]).finish();
    let partial = !Sum::default().bytes(&frame[26..34]).word(6).word(20 + payload).finish();
    frame[24..26].copy_from_slice(&header.to_be_bytes());
    frame[50..52].copy_from_slice(&partial.to_be_bytes());

    let is_large = payload > SEGMENT;
    let fields = [54, if is_large { SEGMENT } else { 0 }, 34, 16].map(u16::to_ne_bytes).concat();
    ([&[1, is_large.into()], &fields[..], &frame].concat(), payload.div_ceil(SEGMENT).into())
}

fn host(interface: &str) -> Socket {
    let socket = Socket::new(Domain::PACKET, Type::RAW, None).unwrap();
    let index = rustix::net::netdevice::name_to_index(&socket, interface).unwrap();
    set_option(&socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1).unwrap();
    bind_to_interface(&socket, index.cast_signed(), 0x0800).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

/// The frames on the wire, the counts, and the number of frames that took the kernel path.
fn run(program: &Value, in_kernel: bool) -> (Vec<Vec<u8>>, String, u64) {
    let builder = Switch::builder(DEVICE, CPU_PORT)
        .count_tables()
        .port("1@near1".parse().unwrap())
        .port("2@near2".parse().unwrap());
    let switch = if in_kernel { builder.kernel_path() } else { builder }.start().unwrap();
    switch.load_pipeline(Default::default(), program.to_string().into_bytes()).unwrap();
    let [sender, mut receiver] = ["far1", "far2"].map(host);
    if in_kernel {
        ["near1", "near2"].into_iter().for_each(await_classifier);
    }

    let mut frames = Vec::new();
    let mut buffer = [0; 2000];
    for (packet, segments) in (0..PACKETS).map(packet) {
        sender.send(&packet).unwrap();
        let expected = frames.len() + segments;
        while frames.len() < expected {
            let length = receiver.read(&mut buffer).unwrap();
            let (offload, frame) = Offload::split(&mut buffer[..length]).unwrap();
            offload
                .wire_trains(frame, |frame, _| {
                    frames.push(frame.to_vec());
                    false
                })
                .unwrap();
        }
        // The worker publishes this after it has released the flow.
        while switch.pipeline_statistics().sent < expected as u64 {
            ::std::thread::yield_now();
        }
    }

    let dataplane = &switch.pipeline().unwrap().dataplane;
    let counters: Vec<_> = (0..4).map(|index| dataplane.counter(0, index)).collect();
    let lookups = dataplane.hits_and_misses(dmux_softswitch::pipeline::TableIx(0));
    (
        frames,
        format!("{:?}", (switch.port_statistics(), counters, lookups, dataplane.register(0, 0))),
        switch.kernel_packets(),
    )
}

#[test]
#[ignore = "needs root"]
fn the_kernel_takes_only_packets_whose_segments_fare_alike() {
    inside_as_root(|| {
        silent_cable("near1", "far1", 1).unwrap();
        silent_cable("near2", "far2", 1).unwrap();
        let read = op("register_read", &[meta("x"), register(), num(0)]);
        let write = |value| op("register_write", &[register(), num(0), value]);
        let meter = op("execute_meter", &[json!({"type": "meter_array", "value": "m"}), num(0), meta("y")]);
        let marked_if = |condition| translator(condition, &[set(h("ttl"), num(9))]);
        let cases = [
            ("a table", with_table("ttl"), true),
            ("one value in a register", always(&[read.clone(), write(h("ack"))]), true),
            ("the length of a last segment", marked_if(eq(std("packet_length"), num(104))), true),
            ("the flags of a last segment", marked_if(eq(h("flags"), num(0x5018_0100))), true),
            ("a register that counts", always(&[read, write(expression("+", meta("x"), num(1)))]), false),
            ("a meter", always(&[meter]), false),
            ("a varying index", always(&[count(expression("&", h("id"), num(3)))]), false),
            ("a varying key", with_table("id"), false),
            ("one identification", marked_if(eq(h("id"), num(0xffe3))), false),
            ("a constant identification", always(&[set(h("id"), num(0))]), false),
            ("a reversed identification", always(&[set(h("id"), complement(h("id"), 0xffff))]), false),
            ("a varying address", always(&[set(h("src_mac"), h("seq"))]), false),
            ("a stale checksum", always(&[set(h("ports"), num(7))]), false),
        ];
        for (what, program, passes) in cases {
            let [(expected, expected_counts, _), (frames, counts, in_kernel)] =
                [false, true].map(|in_kernel| run(&program, in_kernel));
            assert!(frames == expected, "{what}");
            assert_eq!(counts, expected_counts, "{what}");
            assert_eq!(in_kernel > 0, passes, "{what}");
        }
    });
}
