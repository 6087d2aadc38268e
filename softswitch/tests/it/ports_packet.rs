//! AF_PACKET ports on veth pairs, and TAP ports, tested frame by frame.

use std::process::Command;
use std::time::{Duration, Instant};

use dmux_lab::testing::{inside, ip};

use crate::p4runtime_support::*;
use crate::veth::{Wire, tagged, until};

#[test]
fn ports_over_interfaces_in_a_namespace_of_their_own() {
    inside(|| {
        frames_and_their_tags_cross_both_ways();
        long_frames_cross_whole();
        sums_left_to_the_hardware_are_completed();
        frames_that_the_interface_refuses_are_not_counted_as_sent();
        a_queueing_discipline_of_the_interface_is_passed();
        an_interface_that_goes_down_comes_back();
        a_port_is_up_while_its_link_is();
        packets_for_the_kernel_are_left_to_it();
        a_tap_port_is_made_and_carries_what_the_host_sends();
        several_workers_share_an_interface_and_keep_each_flow_in_order();
    });
}

fn frames_and_their_tags_cross_both_ways() {
    let switch = portal_switch();
    let (a, b) = (Wire::pair(&switch, 1, "v1"), Wire::pair(&switch, 2, "v2"));
    wire(&switch, 1, 2);
    wire(&switch, 2, 1);
    for (from, to) in [(&a, &b), (&b, &a)] {
        let plain = tagged(&[], b"no tag at all, and long enough for Ethernet");
        from.send(&plain);
        assert_eq!(to.receive(), Some((plain, None)));

        // VLAN 7 with priority 3. The received frame equals the sent one, apart from the tag that the kernel has
        // removed.
        let vlan = tagged(&[[0x81, 0x00, 0x60, 0x07]], b"one tag");
        from.send(&vlan);
        assert_eq!(to.receive(), Some((tagged(&[], b"one tag"), Some((0x8100, 0x6007)))));

        let double = tagged(&[[0x88, 0xa8, 0x00, 0x64], [0x81, 0x00, 0x00, 0x07]], b"two tags");
        from.send(&double);
        let inner = tagged(&[[0x81, 0x00, 0x00, 0x07]], b"two tags");
        assert_eq!(to.receive(), Some((inner, Some((0x88a8, 0x0064)))));
    }
    // The switch counts whole frames, including the tag.
    let length = |tags: usize, payload: &[u8]| (14 + 4 * tags + payload.len()) as u64;
    let expected =
        length(0, b"no tag at all, and long enough for Ethernet") + length(1, b"one tag") + length(2, b"two tags");
    assert_eq!(switch.port_statistics()[&1].received_bytes, expected);
}

fn long_frames_cross_whole() {
    let switch = portal_switch();
    let (a, b) = (Wire::pair(&switch, 1, "w1"), Wire::pair(&switch, 2, "w2"));
    wire(&switch, 1, 2);
    for interface in ["w1", "w1-far", "w2", "w2-far"] {
        ip(&format!("link set {interface} mtu 9000"));
    }
    for length in [1500, 1900, 1948, 1949, 1950, 1951, 1962, 1963, 2034, 2048, 4000, 8990] {
        let payload: Vec<u8> = (0..length).map(|i| i as u8).collect();
        a.send(&tagged(&[[0x81, 0x00, 0x00, 0x07]], &payload));
        let (received, tag) = b.receive().unwrap();
        assert_eq!((received == tagged(&[], &payload), tag), (true, Some((0x8100, 7))), "{length} bytes");
    }
}

fn sums_left_to_the_hardware_are_completed() {
    let switch = portal_switch();
    let _a = Wire::pair(&switch, 1, "x1");
    let b = Wire::pair(&switch, 2, "x2");
    wire(&switch, 1, 2);
    ip("addr add 192.0.2.1/24 dev x1-far");
    ip("neigh add 192.0.2.2 lladdr 02:00:00:00:00:02 dev x1-far");
    let socket = std::net::UdpSocket::bind("192.0.2.1:0").unwrap();
    for length in [0usize, 1, 2, 33, 1400] {
        socket.send_to(&vec![0x5a; length], "192.0.2.2:9").unwrap();
        let frame = loop {
            let (frame, _) = b.receive().expect("the datagram arrives");
            if frame[12..14] == [0x08, 0x00] {
                break frame;
            }
        };
        let (ip, udp) = frame[14..].split_at(20);
        assert_ne!(udp[6..8], [0, 0], "a sum was sent");
        let mut covered = ip[12..20].to_vec();
        covered.extend_from_slice(&[0, 17, udp[4], udp[5]]);
        covered.extend_from_slice(udp);
        if covered.len() % 2 == 1 {
            covered.push(0);
        }
        let mut sum: u32 = covered.chunks(2).map(|w| u32::from(u16::from_be_bytes([w[0], w[1]]))).sum();
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        assert_eq!(sum, 0xffff, "{length} bytes");
    }
}

fn frames_that_the_interface_refuses_are_not_counted_as_sent() {
    let switch = portal_switch();
    let (a, b) = (Wire::pair(&switch, 1, "s1"), Wire::pair(&switch, 2, "s2"));
    wire(&switch, 1, 2);
    for interface in ["s1", "s1-far"] {
        ip(&format!("link set {interface} mtu 9000"));
    }
    let sent = tagged(&[], b"short enough for the other port");
    a.send(&tagged(&[], &[7; 4000]));
    a.send(&sent);
    assert_eq!(b.receive(), Some((sent.clone(), None)));
    let statistics = || {
        let port = switch.port_statistics()[&2];
        (port.sent_frames, port.sent_bytes, port.send_failures)
    };
    assert_eq!(statistics(), (1, sent.len() as u64, 1));

    // Linux accepts frames for an interface without a carrier, and drops them.
    ip("link set s2-far down");
    until(&switch, 2, false);
    a.send(&sent);
    let deadline = Instant::now() + PATIENCE;
    while statistics().2 == 1 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(statistics(), (1, sent.len() as u64, 2));
}

fn a_queueing_discipline_of_the_interface_is_passed() {
    const FRAMES: usize = 10;
    let switch = portal_switch();
    let (a, b) = (Wire::pair(&switch, 1, "u1"), Wire::pair(&switch, 2, "u2"));
    wire(&switch, 1, 2);
    let tc = |arguments: &str| {
        let output = Command::new("tc").args(arguments.split(' ')).output().expect("`tc` (iproute2) is needed");
        assert!(output.status.success(), "tc {arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    // Adds a queueing discipline to a port in use.
    tc("qdisc add dev u2 root pfifo limit 100");
    for _ in 0..FRAMES {
        a.send(&tagged(&[], b"through the queue"));
        assert!(b.receive().is_some());
    }
    let told = tc("-s qdisc show dev u2");
    assert!(told.contains(&format!(" {FRAMES} pkt ")), "{told}");
}

fn an_interface_that_goes_down_comes_back() {
    let switch = portal_switch();
    let (a, b) = (Wire::pair(&switch, 1, "y1"), Wire::pair(&switch, 2, "y2"));
    wire(&switch, 1, 2);
    let sent = tagged(&[], b"after the interface was down and up again");
    ip("link set y1 down");
    ip("link set y1 up");
    let deadline = Instant::now() + PATIENCE;
    loop {
        // The carrier may take a moment to come up, and frames are lost until then.
        let _ = rustix::io::write(&a.socket, &sent);
        std::thread::sleep(Duration::from_millis(1));
        if switch.port_statistics()[&2].sent_frames > 0 {
            break;
        }
        assert!(Instant::now() < deadline, "{:?}", switch.port_statistics());
    }
    assert_eq!(b.receive(), Some((sent, None)));
}

fn a_port_is_up_while_its_link_is() {
    let switch = portal_switch();
    assert!(!switch.port_states().is_up(1), "a port that is not there is down");
    let _wire = Wire::pair(&switch, 1, "z1");
    let _memory = switch.add_memory_port(2, &Default::default()).unwrap();
    let changes = switch.port_states().changes();
    until(&switch, 1, true);
    ip("link set z1 down");
    until(&switch, 1, false);
    ip("link set z1 up");
    until(&switch, 1, true);
    // The far end is down: the interface itself is up, but has no carrier.
    ip("link set z1-far down");
    until(&switch, 1, false);
    assert!(changes.has_changed().unwrap());
    assert!(switch.port_states().is_up(2));
    ip("link del z1");
    until(&switch, 1, false);
}

fn packets_for_the_kernel_are_left_to_it() {
    for workers in [1, 4] {
        let switch = portal_switch_of(workers);
        let near = format!("k{workers}");
        let (a, b) = (Wire::pair(&switch, 1, &near), Wire::pair(&switch, 2, &format!("l{workers}")));
        wire(&switch, 1, 2);
        ip(&format!("link set {near} address 02:00:00:00:00:61"));
        let (own, other) = (0x0200_0000_0061, 0x0200_0000_0062);
        let packet = |mac, host| {
            frame(mac, 0x0800, &[0x45, 0, 0, 20, 0, 0, 0, 0, 64, 59, 0, 0, 203, 0, 113, 1, 192, 0, 2, host])
        };
        // The port polls the interface's addresses at intervals. Both frames are of one flow, so they arrive in order.
        let passes = |expected: bool| {
            let deadline = Instant::now() + PATIENCE;
            loop {
                a.send(&packet(own, 1));
                a.send(&packet(other, 1));
                let first = b.receive().expect("a frame").0;
                let passes = first == packet(own, 1);
                let last = if passes { b.receive().expect("another frame").0 } else { first };
                assert_eq!(last, packet(other, 1));
                if passes == expected {
                    break;
                }
                assert!(Instant::now() < deadline, "{workers} workers, expected {expected}");
            }
        };
        passes(true);
        ip(&format!("addr add 192.0.2.1/24 dev {near}"));
        passes(false);
        a.send(&packet(own, 2));
        assert_eq!(b.receive(), Some((packet(own, 2), None)));
        ip(&format!("addr del 192.0.2.1/24 dev {near}"));
        passes(true);
    }
}

fn a_tap_port_is_made_and_carries_what_the_host_sends() {
    let switch = portal_switch();
    switch.add_port(&"1@tap:tap1".parse().unwrap()).unwrap();
    let b = Wire::pair(&switch, 2, "t2");
    wire(&switch, 1, 2);
    wire(&switch, 2, 1);
    until(&switch, 1, true);
    // The host resolves an address behind the port. Its ARP request is sent on port 2.
    ip("addr add 198.51.100.1/24 dev tap1");
    let host = std::net::UdpSocket::bind("198.51.100.1:0").unwrap();
    host.set_read_timeout(Some(PATIENCE)).unwrap();
    host.send_to(b"question", "198.51.100.2:7").unwrap();
    let arp = loop {
        let (frame, _) = b.receive().expect("an ARP request");
        if frame[12..14] == [0x08, 0x06] {
            break frame;
        }
    };
    let mut reply = arp.clone();
    reply[..6].copy_from_slice(&arp[6..12]);
    reply[6..12].copy_from_slice(&[2, 0, 0, 0, 0, 0x42]);
    reply[21] = 2;
    reply[22..28].copy_from_slice(&[2, 0, 0, 0, 0, 0x42]);
    reply[28..32].copy_from_slice(&arp[38..42]);
    reply[32..42].copy_from_slice(&arp[22..32]);
    b.send(&reply);
    // The datagram itself has a complete checksum, although no hardware has computed it.
    let datagram = loop {
        let (frame, _) = b.receive().expect("the datagram");
        if frame[12..14] == [0x08, 0x00] {
            break frame;
        }
    };
    assert_eq!((&datagram[..6], &datagram[42..]), (&[2, 0, 0, 0, 0, 0x42][..], &b"question"[..]));
    // Returns the datagram with addresses and ports swapped, which does not change the checksum.
    let mut answer = datagram.clone();
    answer[..6].copy_from_slice(&datagram[6..12]);
    answer[6..12].copy_from_slice(&datagram[..6]);
    for (at, length) in [(26, 4), (34, 2)] {
        answer[at..at + length].copy_from_slice(&datagram[at + length..at + 2 * length]);
        answer[at + length..at + 2 * length].copy_from_slice(&datagram[at..at + length]);
    }
    b.send(&answer);
    let mut buffer = [0; 64];
    let (length, from) = host.recv_from(&mut buffer).unwrap();
    assert_eq!((&buffer[..length], from.to_string()), (&b"question"[..], "198.51.100.2:7".to_owned()));
    // The interface is deleted with the switch.
    drop(switch);
    assert_eq!(dmux_kernel::link::index_of("tap1"), None);
}

/// The numbers of the flow and of the frame in it, from the end of the frame.
fn numbers(frame: &[u8]) -> (u32, u32) {
    let word = |at: usize| u32::from_be_bytes(frame[at..at + 4].try_into().unwrap());
    (word(frame.len() - 8), word(frame.len() - 4))
}

fn several_workers_share_an_interface_and_keep_each_flow_in_order() {
    const FLOWS: u32 = 40;
    const FRAMES: u32 = 200;
    let switch = portal_switch_of(4);
    let (a, b) = (Wire::pair(&switch, 1, "q1"), Wire::pair(&switch, 2, "q2"));
    wire(&switch, 1, 2);
    // Flows of every kind: IPv4 with and without fragments, IPv6, and non-IP frames, each also with a VLAN tag.
    let of = |flow: u32, number: u32| {
        let numbers = [flow.to_be_bytes(), number.to_be_bytes()].concat();
        let (ether_type, mut payload) = match flow % 4 {
            kind @ (0 | 1) => {
                let mut ip = vec![0x45, 0, 0, 36, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, flow as u8, 10, 1, 1, 1];
                if kind == 1 {
                    // Alternates between a first fragment, a later one, and an unfragmented packet.
                    ip[6..8].copy_from_slice(&[[0x20, 0], [0x00, 1], [0, 0]][number as usize % 3]);
                }
                // In later fragments, these bytes are payload instead of ports.
                ip.extend_from_slice(&[0, 1, number as u8, 2, 0, 16, 0, 0]);
                (0x0800, ip)
            }
            2 => {
                let mut ip = vec![0x60, 0, 0, 0, 0, 8, 59, 64];
                ip.extend_from_slice(&[flow as u8; 16]);
                ip.extend_from_slice(&[0xfd; 16]);
                (0x86dd, ip)
            }
            _ => (0x88b5, vec![0; 20]),
        };
        payload.extend_from_slice(&numbers);
        let mut all = frame(0x0200_0000_0000 | u64::from(flow), ether_type, &payload);
        if flow % 8 >= 4 {
            all.splice(12..12, [0x81, 0x00, 0x00, 0x07]);
        }
        all
    };
    let mut next = vec![0; FLOWS as usize];
    for number in 0..FRAMES {
        for flow in 0..FLOWS {
            a.send(&of(flow, number));
        }
        // Limits the frames in flight to the capacity of the far socket.
        if number >= 2 {
            for _ in 0..FLOWS {
                let (flow, number) = numbers(&b.receive().expect("no frame is lost").0);
                assert_eq!(number, next[flow as usize], "flow {flow}");
                next[flow as usize] += 1;
            }
        }
    }
    for _ in 0..2 * FLOWS {
        let (flow, number) = numbers(&b.receive().expect("no frame is lost").0);
        assert_eq!(number, next[flow as usize], "flow {flow}");
        next[flow as usize] += 1;
    }
    assert_eq!(next, vec![FRAMES; FLOWS as usize]);
    let statistics = switch.port_statistics();
    let all = u64::from(FLOWS * FRAMES);
    assert_eq!((statistics[&1].received_frames, statistics[&2].sent_frames), (all, all));
    // The kernel has distributed the frames over several workers.
    let busy = switch.worker_received().iter().filter(|n| **n > 0).count();
    assert!(busy > 1, "{:?}", switch.worker_received());
}
