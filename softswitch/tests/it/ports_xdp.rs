//! AF_XDP ports on veth pairs, in copy mode.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use dmux_lab::testing::{inside, inside_as_root, ip};
use dmux_softswitch::Switch;
use dmux_wire::frame::udp_frame;
use dmux_wire::{DMUX_PORT, MacAddr, Shim, ShimKind, ethernet};

use crate::p4runtime_support::*;
use crate::veth::{Wire, tagged, until};

#[test]
#[ignore = "needs root"]
fn af_xdp_ports_as_root() {
    inside_as_root(|| {
        frames_bypass_the_kernel_and_keep_their_tags();
        the_kernel_gets_broadcasts_and_frames_for_its_address();
        control_frames_pass_to_their_own_ring();
        frames_that_cannot_be_sent_are_counted();
        frames_longer_than_a_buffer_pass_after_the_mtu_is_raised();
        for (workers, queues) in [(1, 4), (2, 4), (4, 2)] {
            flows_stay_in_order(workers, queues);
        }
        an_interface_has_one_port_at_a_time();
    });
}

#[test]
fn af_xdp_without_privileges_names_them() {
    inside(|| {
        let _wire = Wire::create("p1", 1);
        let switch = portal_switch();
        let error = switch.add_port(&"1@xdp:p1".parse().unwrap()).unwrap_err().to_string();
        let remedies = ["CAP_BPF", "CAP_IPC_LOCK", "CONFIG_XDP_SOCKETS"];
        assert!(error.contains("p1") && remedies.iter().any(|remedy| error.contains(remedy)), "{error}");
        switch.add_port(&"1@p1".parse().unwrap()).unwrap();
    });
}

/// A switch that forwards between two AF_XDP ports, and the far ends of their interfaces `name`1 and `name`2.
fn cable(name: &str, workers: usize, queues: u32) -> (Switch, [Wire; 2]) {
    let switch = portal_switch_of(workers);
    let wires = [1, 2].map(|port| {
        let name = format!("{name}{port}");
        Wire::create(&name, queues).attach(&switch, port, &format!("xdp:{name}"))
    });
    wire(&switch, 1, 2);
    wire(&switch, 2, 1);
    (switch, wires)
}

fn frames_bypass_the_kernel_and_keep_their_tags() {
    let (switch, [a, b]) = cable("a", 1, 1);
    let kernel = Wire::on("a1");
    for length in [0, 46, 1500] {
        let payload = vec![7; length];
        a.send(&tagged(&[], &payload));
        assert_eq!(b.receive(), Some((tagged(&[], &payload), None)));
        // The kernel needs two bytes after a tag.
        let payload = vec![7; length.max(2)];
        b.send(&tagged(&[[0x81, 0x00, 0x60, 0x07]], &payload));
        assert_eq!(a.receive(), Some((tagged(&[], &payload), Some((0x8100, 0x6007)))));
    }
    let broadcast = frame(0xffff_ffff_ffff, 0x88b5, b"the first frame that the kernel gets");
    a.send(&broadcast);
    assert_eq!(kernel.receive(), Some((broadcast.clone(), None)));
    assert_eq!(b.receive(), Some((broadcast.clone(), None)));
    let port = switch.port_statistics()[&2];
    assert_eq!((port.sent_frames, port.sent_bytes), (4, 3 * 14 + 46 + 1500 + broadcast.len() as u64));
}

fn the_kernel_gets_broadcasts_and_frames_for_its_address() {
    let (_switch, [a, b]) = cable("b", 1, 1);
    let kernel = Wire::on("b1");
    ip("link set b1 address 02:00:00:00:00:61");
    let (own, broadcast) = (frame(0x0200_0000_0061, 0x88b5, b"own"), frame(0xffff_ffff_ffff, 0x88b5, b"all"));
    // The port polls the interface's address at intervals.
    let deadline = Instant::now() + PATIENCE;
    loop {
        for sent in [&own, &broadcast] {
            a.send(sent);
            assert_eq!(b.receive(), Some((sent.clone(), None)), "the program gets it once");
        }
        if kernel.receive() == Some((own.clone(), None)) {
            break;
        }
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn control_frames_pass_to_their_own_ring() {
    let (_switch, [a, b]) = cable("k", 1, 1);
    let kernel = Wire::on("k1");
    let datagram = |kind| {
        let mut shim = Vec::new();
        Shim::of_no_protocol(kind).emit(&mut shim);
        let gateway = SocketAddrV4::new([192, 0, 2, 1].into(), DMUX_PORT);
        udp_frame(MacAddr([2; 6]), MacAddr([2; 6]), gateway, gateway, &shim).unwrap()
    };

    let arp_reply = frame(0x0202_0202_0202, ethernet::ARP, &[0; 28]);
    for sent in [datagram(ShimKind::Data), datagram(ShimKind::Control), arp_reply.clone()] {
        a.send(&sent);
        assert_eq!(b.receive(), Some((sent, None)), "the program gets each frame once");
    }
    assert_eq!(kernel.receive(), Some((datagram(ShimKind::Control), None)));
    assert_eq!(kernel.receive(), Some((arp_reply, None)));
}

fn frames_that_cannot_be_sent_are_counted() {
    let (switch, [a, b]) = cable("c", 1, 1);
    let short = tagged(&[], b"short enough for the other port");
    let counts = || (switch.port_statistics()[&2].sent_frames, switch.port_statistics()[&2].send_failures);
    // The driver drops frames that are too long for the far end.
    ip("link set c2-far mtu 1000");
    a.send(&tagged(&[], &[7; 1400]));
    a.send(&short);
    assert_eq!((b.receive(), counts()), (Some((short.clone(), None)), (1, 1)));

    ip("link set c2 down");
    until(&switch, 2, false);
    a.send(&tagged(&[], b"dropped, and not sent later"));
    let deadline = Instant::now() + PATIENCE;
    while counts() != (1, 2) {
        assert!(Instant::now() < deadline, "{:?}", counts());
        std::thread::sleep(Duration::from_millis(1));
    }
    ip("link set c2 up");
    until(&switch, 2, true);
    a.send(&short);
    assert_eq!(b.receive(), Some((short, None)));
}

fn frames_longer_than_a_buffer_pass_after_the_mtu_is_raised() {
    let switch = portal_switch();
    let (a, b) = (Wire::create("d1", 1).attach(&switch, 1, "xdp:d1"), Wire::create("d2", 1));
    for interface in ["d1", "d1-far", "d2", "d2-far"] {
        ip(&format!("link set {interface} mtu 3000"));
    }
    let b = b.attach(&switch, 2, "xdp:d2");
    wire(&switch, 1, 2);
    for length in [1777, 1778, 1779, 3000] {
        a.send(&tagged(&[], &vec![7; length]));
        assert_eq!(b.receive(), Some((tagged(&[], &vec![7; length]), None)), "{length} bytes");
    }
    let _jumbo = Wire::create("d3", 1);
    ip("link set d3 mtu 9000");
    let error = switch.add_port(&"3@xdp:d3".parse().unwrap()).unwrap_err().to_string();
    assert!(error.contains("lower its MTU"), "{error}");
}

/// More frames than the sockets have buffers, so that all are used again.
fn flows_stay_in_order(workers: usize, queues: u32) {
    const FLOWS: u8 = 40;
    const FRAMES: u32 = 400;
    let (switch, [a, b]) = cable(&format!("e{workers}"), workers, queues);
    let of = |flow: u8, number: u32| {
        let ip = [0x45, 0, 0, 24, 0, 0, 0, 0, 64, 253, 0, 0, 10, 0, 0, flow, 10, 1, 1, 1];
        frame(0x0200_0000_0001, 0x0800, &[&ip[..], &number.to_be_bytes()].concat())
    };
    let mut next = [0; FLOWS as usize];
    for number in 0..FRAMES + 2 {
        (0..FLOWS).filter(|_| number < FRAMES).for_each(|flow| a.send(&of(flow, number)));
        // Limits the frames in flight to the capacity of the far socket.
        for _ in (0..FLOWS).filter(|_| number >= 2) {
            let (received, _) = b.receive().expect("no frame is lost");
            let flow = received[29];
            assert_eq!(received, of(flow, next[usize::from(flow)]));
            next[usize::from(flow)] += 1;
        }
    }
    let busy = switch.worker_received().iter().filter(|frames| **frames > 0).count();
    assert_eq!(busy, workers.min(queues as usize), "{:?}", switch.worker_received());
}

fn an_interface_has_one_port_at_a_time() {
    let (first, [a, b]) = cable("f", 1, 1);
    let second = portal_switch();
    let error = second.add_port(&"1@xdp:f1".parse().unwrap()).unwrap_err().to_string();
    assert!(error.contains("remove the other XDP program"), "{error}");
    drop(first);
    let (a, b) = (a.attach(&second, 1, "xdp:f1"), b.attach(&second, 2, "xdp:f2"));
    wire(&second, 1, 2);
    a.send(&tagged(&[], b"after a restart"));
    assert_eq!(b.receive(), Some((tagged(&[], b"after a restart"), None)));
}
