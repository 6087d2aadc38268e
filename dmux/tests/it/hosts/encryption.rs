//! Encryption behind a NAT that changes ports, and with only one side that requires it.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::network::Network;
use super::{SERVER, client, connect, router_with, talk, two_hosts};
use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, wait};

/// Shorter than the interval of the client's keepalives, 20 s, which would also cause a handshake.
const SOON: Duration = Duration::from_secs(8);
const SERVICE: &str = "198.51.100.1:51700";

/// A NAT for one client, on the loopback interface of its host.
struct Nat {
    /// The service address for the client.
    inner: SocketAddr,
    /// Set to lose the client's next datagram, and its port with it.
    forgets: Arc<AtomicBool>,
}

impl Nat {
    fn start(host: &Host) -> Self {
        host.run(|| {
            let inner = UdpSocket::bind("127.0.0.1:0").expect("bound");
            let nat = Self { inner: inner.local_addr().expect("an address"), forgets: Arc::default() };
            let forgets = nat.forgets.clone();
            thread::spawn(move || Self::forward(&inner, &forgets));
            nat
        })
    }

    fn forward(inner: &UdpSocket, forgets: &AtomicBool) {
        let mut buffer = [0; 2000];
        let mut mapping: Option<(SocketAddr, Arc<UdpSocket>)> = None;
        while let Ok((length, client)) = inner.recv_from(&mut buffer) {
            if forgets.swap(false, Ordering::Relaxed) {
                mapping = None;
                continue;
            }
            mapping.take_if(|(mapped, _)| *mapped != client);
            let (_, outer) = mapping.get_or_insert_with(|| (client, Self::map(inner, client)));
            // A datagram may be lost.
            let _ = outer.send_to(&buffer[..length], SERVICE);
        }
    }

    /// A new outer port. It returns datagrams to the client until the result is dropped.
    fn map(inner: &UdpSocket, client: SocketAddr) -> Arc<UdpSocket> {
        let outer = Arc::new(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bound"));
        let mapping = Arc::downgrade(&outer);
        let receiver = outer.try_clone().expect("a second handle");
        let inner = inner.try_clone().expect("a second handle");
        thread::spawn(move || {
            let mut buffer = [0; 2000];
            while let Ok(length) = receiver.recv(&mut buffer)
                && mapping.strong_count() > 0
            {
                let _ = inner.send_to(&buffer[..length], client);
            }
        });
        outer
    }
}

/// The output of `dmux client status` or `dmux router status`.
fn status(host: &Host, daemon: &str) -> String {
    let output = host.command(DMUX).args([daemon, "status"]).output().expect("dmux runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "check"]
fn an_encrypted_client_is_reachable_soon_after_its_nat_changes_the_port() {
    inside(|| {
        let network = Network::start();
        let nat = Nat::start(&network.here);
        let client = network.client(&["--encrypt", "require", "--service", &nat.inner.to_string()]);
        let mut stream = connect(&network.here, network.server);
        talk(&mut stream);
        let port = network.listen();

        // As in a download: the client's last packet gets no answer, and only its solicitation shows the new port.
        nat.forgets.store(true, Ordering::Relaxed);
        network.here.run(|| {
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("bound");
            socket.send_to(b"lost", (SERVER, 9)).expect("sent");
        });
        wait("the NAT has forgotten the port", || (!nat.forgets.load(Ordering::Relaxed)).then_some(()));
        network.connect_from_outside(port, SOON).expect("the router has the new port");
        talk(&mut stream);
        drop(client);
    });
}

#[test]
#[ignore = "check"]
fn a_client_names_the_side_that_lacks_the_required_encryption() {
    inside(|| {
        let (here, there, gateway, credentials) = two_hosts();
        for (of_router, of_client, cause) in
            [("require", "no", "the router requires encryption"), ("no", "require", "it answers in the clear only")]
        {
            let mut router = router_with(&gateway, &there, 2, &credentials, &["--encrypt", of_router]);
            let mut client = client(&gateway, &here, of_client, &["--encrypt", of_client]);
            wait("the client's status names the cause", || {
                let shown = status(&here, "client");
                shown.lines().any(|line| line.starts_with("problem") && line.contains(cause)).then_some(())
            });
            assert!(client.log().contains(cause), "{}", client.log());
            let shown = status(&there, "router");
            assert_eq!(shown.contains("packets in the clear refused"), of_router == "require", "{shown}");
            client.kill();
            router.kill();
        }
    });
}
