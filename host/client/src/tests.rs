use std::time::Duration;

use dmux_lab_hosts::loopback::free_address;
use dmux_wire::{ProviderId, Shim, ShimKind};
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::*;

const PATIENCE: Duration = Duration::from_secs(20);

#[tokio::test]
async fn a_program_receives_only_packets_from_the_service_address() {
    let service = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let stranger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (application, local) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), free_address().unwrap());
    let std::net::SocketAddr::V4(address) = service.local_addr().unwrap() else { unreachable!("bound to IPv4") };
    let (protocol, provider) = (ProtocolId(253), ProviderId::ANY);
    let config = TunnelConfig { programs: Programs::Socket(local), service: address, protocol, provider };
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async { _ = stopped.await };
    let running = tokio::spawn(Tunnel::open(&config).await.unwrap().run(stopped, |_, _| {}));

    let mut buffer = [0; 100];
    application.send_to(b"question", local).await.unwrap();
    let client = loop {
        let (length, client) = timeout(PATIENCE, service.recv_from(&mut buffer)).await.unwrap().unwrap();
        // Skip the client's keepalives.
        if buffer[..length].ends_with(b"question") {
            break client;
        }
    };
    let datagram = |kind, protocol, packet: &[u8]| {
        let mut datagram = Vec::new();
        Shim::new(kind, protocol, provider).emit(&mut datagram);
        [&datagram, packet].concat()
    };
    let answer = datagram(ShimKind::Deliver, protocol, b"answer");
    stranger.send_to(&answer, client).await.unwrap();
    for wrong in [datagram(ShimKind::Deliver, IPV6, b"x"), datagram(ShimKind::Data, protocol, b"x"), vec![0x13]] {
        service.send_to(&wrong, client).await.unwrap();
    }
    service.send_to(&answer, client).await.unwrap();
    let length = timeout(PATIENCE, application.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(&buffer[..length], b"answer");
    stop.send(()).unwrap();
    let carried = timeout(PATIENCE, running).await.unwrap().unwrap().unwrap();
    assert_eq!((carried.sent, carried.delivered, carried.strange), (1, 1, 4));
}
