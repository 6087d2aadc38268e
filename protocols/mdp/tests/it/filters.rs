//! The kernel's filters: what a program cannot send or receive.

use std::io::{ErrorKind, Read};
use std::os::fd::AsRawFd;

use dmux_mdp::daemon::{Ports, registration};
use dmux_mdp::{Address, NAME, header};
use dmux_metanet::{Instruction, Registration};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use socket2::{Domain, SockFilter, SockRef, Socket, Type};

use crate::support::{FAST, Lab, receive};

fn set_option(socket: &impl AsRawFd, level: i32, name: i32, value: &[u8]) {
    // SAFETY: the value is live, and its size is given.
    assert_eq!(
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value.as_ptr().cast(), value.len() as u32) },
        0
    );
}

#[test]
#[ignore = "needs root"]
fn only_valid_headers_with_the_own_source_leave_as_root() {
    let mut lab = Lab::with_mdp(FAST, |_| {});
    let (victim, server) = (lab.bind(1, 0), lab.bind(2, 7));
    let packet = |from: Address, data: &[u8]| [&header(from, server.local, data)[..], data].concat();
    let mut rejected = 0;
    let mut assert_rejected = |socket: &dmux_metanet::Socket, packet: &[u8]| {
        let error = socket.send(packet).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
        assert!(error.to_string().contains("the socket's own address as the source"), "{error}");
        rejected += 1;
    };
    assert_rejected(&lab.open(1, NAME).unwrap(), &packet(Address { host: 0, port: 0 }, b"unbound"));
    let own = lab.bind(1, 0);
    let valid = packet(own.local, b"valid");
    for invalid in [
        packet(victim.local, b"another socket's port"),
        packet(Address { host: 9, ..own.local }, b"another host"),
        [&[0x60], &valid[1..]].concat(),
        [&valid[..], b"beyond its length"].concat(),
        valid[..17].to_vec(),
        Vec::new(),
    ] {
        assert_rejected(&own.packets, &invalid);
    }
    // Options of the descriptor that would change the frame after its check, or move the packet within it.
    const UDP_SEGMENT: i32 = 103;
    let no_checksum = (libc::SOL_SOCKET, libc::SO_NO_CHECK, 0_i32.to_ne_bytes());
    for options in [
        &[no_checksum][..],
        &[no_checksum, (libc::SOL_UDP, UDP_SEGMENT, 20_i32.to_ne_bytes())],
        &[(libc::IPPROTO_IP, libc::IP_OPTIONS, [1; 4])],
    ] {
        let socket = lab.bind(1, 0);
        options.iter().for_each(|(level, name, value)| set_option(&socket, *level, *name, value));
        assert_rejected(&socket.packets, &packet(socket.local, b"valid"));
    }
    assert_eq!(SockRef::from(&own.packets).detach_filter().unwrap_err().kind(), ErrorKind::PermissionDenied);

    // The address of another socket's descriptor does not lead to it.
    let beside = SockRef::from(&victim.packets).local_addr().unwrap();
    let _ = SockRef::from(&own.packets).send_to(&header(own.local, victim.local, b""), &beside);
    own.packets.send(&valid).unwrap();
    assert_eq!(receive(&server), ("valid".into(), own.local));
    server.send_to(b"first", victim.local).unwrap();
    assert_eq!(receive(&victim).0, "first");
    lab.hosts[0].stop();
    let (_, counters) = lab.unregistered(1);
    assert_eq!((counters.sent, counters.received, counters.rejected), (1, 1, rejected));
}

#[test]
#[ignore = "needs root"]
fn protocols_with_equal_addresses_stay_apart_as_root() {
    let lab = Lab::with_mdp(FAST, |_| {});
    let bind = |host: u32| {
        lab.serve(host, registration("other", 254), Ports::new(host));
        dmux_mdp::Socket::bind(&lab.host(host).endpoint, "other", 7).unwrap()
    };
    let ([client, server], [other_client, other_server]) = ([1, 2].map(|host| lab.bind(host, 7)), [1, 2].map(bind));
    other_client.send_to(b"other", server.local).unwrap();
    client.send_to(b"mdp", server.local).unwrap();
    assert_eq!((&receive(&server).0[..], &receive(&other_server).0[..]), ("mdp", "other"));
}

/// A filter that computes with bytes of the packet, and whose result depends on that.
fn random_filter(random: &mut StdRng) -> Vec<Instruction> {
    // The kernel refuses reads of memory that may be unwritten.
    let mut filter = vec![Instruction(0x20, 0, 0, 20), Instruction(0x02, 0, 0, 0), Instruction(0x03, 0, 0, 15)];
    const STEPS: u32 = 14;
    for step in 0..STEPS {
        let (any, small, skip) =
            (random.random(), random.random_range(1..32), random.random_range(0..3.min(STEPS - step)));
        let mut one_of = |codes: &[u16], k| Instruction(*codes.choose(random).unwrap(), 0, 0, k);
        let choices = [
            one_of(&[0x20, 0x28, 0x30, 0x40, 0x48, 0x50], 18 + small),
            one_of(&[0xb1, 0x01, 0x81], small),
            one_of(&[0x00, 0x04, 0x14, 0x24, 0x44, 0x54, 0xa4], any),
            one_of(&[0x34, 0x94, 0x64, 0x74], small),
            one_of(&[0x0c, 0x1c, 0x2c, 0x3c, 0x4c, 0x5c, 0x6c, 0x7c, 0x9c, 0xac, 0x84, 0x07, 0x87, 0x80], 0),
            one_of(&[0x60, 0x61, 0x02, 0x03], 15 * (small % 2)),
            one_of(&[0x05], skip),
            Instruction(one_of(&[0x15, 0x1d, 0x25, 0x2d, 0x35, 0x3d, 0x45, 0x4d], 0).0, skip as u8, 0, any),
        ];
        filter.push(*choices.choose(random).unwrap());
    }
    let mix = [(0x0c, 0), (0x07, 0), (0x60, 0), (0xac, 0), (0x94, 3), (0x16, 0)];
    filter.extend(mix.map(|(code, k)| Instruction(code, 0, 0, k)));
    filter
}

#[test]
#[ignore = "needs root"]
fn filters_decide_as_the_kernels_own_classic_bpf_as_root() {
    let lab = Lab::new(FAST, |config| config.tunnel = Some("10.0.0.2:51700".parse().unwrap()));
    let (mut random, mut verdicts) = (StdRng::seed_from_u64(1), [0, 0]);
    for protocol in 1..=60 {
        let (filter, name) = (random_filter(&mut random), format!("p{protocol}"));
        let (sender, mut judge) = Socket::pair(Domain::UNIX, Type::DGRAM.nonblocking(), None).unwrap();
        let classic: Vec<_> =
            filter.iter().map(|&Instruction(code, yes, no, k)| SockFilter::new(code, yes, no, k)).collect();
        judge.attach_filter(&classic).unwrap();
        lab.serve(1, Registration { filter: filter.clone(), ..registration(&name, protocol) }, Ports::new(1));
        let socket = dmux_mdp::Socket::bind(&lab.host(1).endpoint, &name, 7).unwrap();
        for _ in 0..50 {
            let data: Vec<u8> = (0..random.random_range(0..200)).map(|_| random.random()).collect();
            let packet = [&header(socket.local, socket.local, &data)[..], &data].concat();
            sender.send(&packet).unwrap();
            let is_valid = judge.read(&mut [0; 1]).is_ok();
            assert_eq!(socket.packets.send(&packet).is_ok(), is_valid, "{filter:x?}\n{packet:x?}");
            verdicts[usize::from(is_valid)] += 1;
        }
    }
    assert!(verdicts.iter().all(|&count| count > 500), "{verdicts:?}");
}
