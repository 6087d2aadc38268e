//! Queues. The tests fill them faster than they drain, and look at the order of the frames, which does not depend on the
//! speed of the machine.

use std::io::{self, ErrorKind};
use std::net::{SocketAddrV4, UdpSocket};
use std::time::Instant;

use dmux_host::sockets::lab;
use dmux_mdp::daemon::{Ports, registration};
use dmux_mdp::{Address, HEADER, MAX_DATA, NAME, Socket};
use dmux_metanet::MAX_PACKET;
use dmux_wire::SHIM_LEN;
use socket2::SockRef;

use crate::support::{FAST, Lab, PATIENCE, PROTOCOL, receive, succeed, wait};

/// Bits of a full frame, as the gateway's meter counts them.
const FRAME_BITS: u64 = (MAX_PACKET as u64 + 22) * 8;
/// A rate at which a socket's buffer takes longer than [`PATIENCE`] to drain, bit/s.
const STALLED: u64 = 10_000;

/// Sends until the kernel pushes back. Returns the number of packets.
fn fill(mut send: impl FnMut() -> io::Result<()>) -> usize {
    let (sent, error) = (0..10_000).find_map(|sent| Some((sent, send().err()?))).expect("back-pressure");
    assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
    sent
}

fn fill_with_datagrams(socket: &Socket, to: Address) -> usize {
    socket.packets.set_nonblocking(true).unwrap();
    fill(|| socket.send_to(&[0; MAX_DATA], to))
}

#[test]
#[ignore = "needs root"]
fn a_metalink_keeps_its_rate_and_its_queues_their_shares_as_root() {
    const RATE: u64 = 300_000;
    let lab = Lab::with_mdp(RATE, |_| {});
    let (bulk, service, server) = (lab.bind(1, 0), lab.bind(1, 80), lab.bind(2, 5000));
    let began = Instant::now();
    // The service's first, so that all counted frames leave while both queues are full.
    for socket in [&service, &bulk] {
        assert!(fill_with_datagrams(socket, server.local) > 60);
    }
    let senders = std::iter::repeat_with(|| receive(&server).1).skip_while(|from| *from == service.local);
    let of_service = senders.take(40).filter(|from| *from == service.local).count();
    assert!((25..=33).contains(&of_service), "{of_service} of 40");
    // Each class may be one frame ahead.
    assert!(began.elapsed().as_secs_f64() * RATE as f64 > (34 * FRAME_BITS) as f64, "{:?}", began.elapsed());
}

#[test]
#[ignore = "needs root"]
fn a_new_rate_applies_to_queued_packets_even_of_a_closed_socket_as_root() {
    let lab = Lab::with_mdp(STALLED, |_| {});
    let (client, server) = (lab.bind(1, 0), lab.bind(2, 5000));
    SockRef::from(&server.packets).set_recv_buffer_size(1 << 20).unwrap();
    let sent = fill_with_datagrams(&client, server.local);
    drop(client);
    lab.host(1).set_metalinks(&[(PROTOCOL, FAST)]);
    server.packets.set_nonblocking(true).unwrap();
    let mut received = 0;
    wait("all datagrams arrive", || {
        received += std::iter::from_fn(|| server.recv_from(&mut [0; MAX_DATA]).ok()).count();
        (received == sent).then_some(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_program_that_floods_delays_no_other_as_root() {
    // The flood takes a minute, and `mdp send` gives up after 10.
    let lab = Lab::with_mdp(50_000, |_| {});
    let _echo = lab.start(&lab.mdp(2, "60001", "echo 5000"));
    let (flood, sink) = ([(); 3].map(|()| lab.bind(1, 0)), lab.bind(2, 5001));
    assert!(flood.iter().map(|socket| fill_with_datagrams(socket, sink.local)).sum::<usize>() > 200);
    assert_eq!(succeed(&mut lab.mdp(1, "60001", "send 2:5000 hello")), "2:5000: hello\n");
}

#[test]
#[ignore = "needs root"]
fn legacy_traffic_gets_what_the_metalink_leaves_as_root() {
    let lab = Lab::with_mdp(450_000, |config| config.access_lan.as_mut().unwrap().link_rate = Some(600_000));
    let bind = |host: u32| lab.host(host).namespace.run(|| UdpSocket::bind("0.0.0.0:5000").unwrap()).unwrap();
    let (client, server, legacy_client, legacy_server) = (lab.bind(1, 0), lab.bind(2, 5000), bind(1), bind(2));
    legacy_client.set_nonblocking(true).unwrap();
    legacy_server.set_read_timeout(Some(PATIENCE)).unwrap();
    let arrival = |socket: SockRef<'_>| {
        const SIOCGSTAMPNS: libc::Ioctl = 0x8907;
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the time is live. The first call enables timestamps, and fails.
        unsafe { libc::ioctl(std::os::fd::AsRawFd::as_raw_fd(&*socket), SIOCGSTAMPNS, &raw mut time) };
        (time.tv_sec, time.tv_nsec)
    };
    arrival(SockRef::from(&server.packets));
    arrival(SockRef::from(&legacy_server));

    fill(|| legacy_client.send_to(&[0; MAX_DATA], (lab.host(2).address, 5000)).map(drop));
    fill_with_datagrams(&client, server.local);
    let times: Vec<_> = (0..60).map(|_| (receive(&server), arrival(SockRef::from(&server.packets))).1).collect();
    let legacy =
        std::iter::repeat_with(|| (legacy_server.recv(&mut [0]).unwrap(), arrival(SockRef::from(&legacy_server))).1);
    // The first frames may have left before timestamps were enabled.
    let between = legacy.take(60).filter(|time| (times[9]..times[59]).contains(time)).count();
    assert!((12..=25).contains(&between), "{between} legacy frames beside 50 of the metalink");
}

#[test]
#[ignore = "needs root"]
fn sockets_move_between_the_metalink_and_the_tunnel_as_root() {
    let service = SocketAddrV4::new(lab::address(2), 51700);
    let lab = Lab::with_mdp(FAST, |config| config.tunnel = Some(service));
    let (client, server) = (lab.bind(1, 0), lab.bind(2, 7));
    let gateway = lab.host(2).namespace.run(move || UdpSocket::bind(service).unwrap()).unwrap();
    gateway.set_nonblocking(true).unwrap();
    lab.host(1).set_metalinks(&[]);
    let mut datagram = [0; 2000];
    let (length, relay) = wait("the gateway receives a datagram", || {
        client.send_to(b"tunnelled", server.local).unwrap();
        gateway.recv_from(&mut datagram).ok().filter(|(length, _)| *length > SHIM_LEN)
    });
    assert_eq!(
        (&datagram[..SHIM_LEN], &datagram[SHIM_LEN + HEADER..length]),
        (&[0x10, 0, 0, 253, 0, 0, 0, 1][..], &b"tunnelled"[..])
    );

    let answer = |text: &[u8]| {
        [&[0x13, 0, 0, 253, 0, 0, 0, 1], &dmux_mdp::header(server.local, client.local, text)[..], text].concat()
    };
    let stranger = lab.host(2).namespace.run(|| UdpSocket::bind("0.0.0.0:0").unwrap()).unwrap();
    stranger.send_to(&answer(b"forged"), relay).unwrap();
    gateway.send_to(&answer(b"answer"), relay).unwrap();
    assert_eq!(receive(&client).0, "answer");

    lab.host(1).set_metalinks(&[(PROTOCOL, FAST)]);
    server.packets.set_nonblocking(true).unwrap();
    wait("the metalink carries a datagram", || {
        client.send_to(b"on the metalink", server.local).unwrap();
        server.recv_from(&mut [0; MAX_DATA]).ok().filter(|(length, _)| *length == 15)
    });
}

#[test]
#[ignore = "needs root"]
fn each_packet_of_a_flood_into_the_tunnel_is_counted_as_root() {
    const FLOOD: u64 = 20_000;
    let service = SocketAddrV4::new(lab::address(2), 51700);
    let mut lab = Lab::new(FAST, |config| (config.access_lan, config.tunnel) = (None, Some(service)));
    lab.serve(1, registration(NAME, PROTOCOL), Ports::new(1));
    let (client, to) = (lab.bind(1, 0), Address { host: 2, port: 7 });
    (0..FLOOD).for_each(|_| client.send_to(&[0; MAX_DATA], to).unwrap());
    // A later packet shows that the relay is through with the flood.
    let gateway = lab.host(2).namespace.run(move || UdpSocket::bind(service).unwrap()).unwrap();
    gateway.set_nonblocking(true).unwrap();
    let mut later = 0;
    wait("the gateway receives a datagram", || {
        client.send_to(b"", to).unwrap();
        later += 1;
        std::iter::from_fn(|| gateway.recv(&mut [0; 100]).ok()).find(|length| *length == SHIM_LEN + HEADER)
    });
    lab.hosts[0].stop();
    let (_, counters) = lab.unregistered(1);
    assert!((FLOOD + 1..=FLOOD + later).contains(&(counters.tunnelled + counters.dropped)), "{counters:?}");
}
