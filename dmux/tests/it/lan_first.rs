//! A client on an access LAN uses a metalink while there is one, and the tunnel otherwise.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::endpoints::create_access_link;
use crate::hosts::{SERVER, connect, router, serve, talk};
use crate::support::namespace::{Host, inside, ip};
use crate::support::{DMUX, Gateway, PATIENCE, Process, host_address, wait};

/// Sends a datagram every millisecond, and counts the echoes.
struct Stream {
    /// Stops the sending. The value is the time in which echoes may still arrive.
    stop: mpsc::Sender<Duration>,
    /// Returns the numbers of sent and echoed datagrams.
    thread: JoinHandle<(usize, usize)>,
}

impl Stream {
    fn start(host: &Host, server: SocketAddr) -> Self {
        let (stop, stopped) = mpsc::channel();
        let socket = host.run(move || {
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("a socket");
            socket.connect(server).expect("a route");
            socket.set_nonblocking(true).expect("non-blocking");
            socket
        });
        let thread = thread::spawn(move || {
            let (mut sent, mut back, mut end) = (0_usize, 0, None::<Instant>);
            let mut buffer = [0; 8];
            while end.is_none_or(|end| back < sent && Instant::now() < end) {
                if end.is_none() && socket.send(&sent.to_be_bytes()).is_ok() {
                    sent += 1;
                }
                while socket.recv(&mut buffer).is_ok() {
                    back += 1;
                }
                if let Ok(patience) = stopped.try_recv() {
                    end = Some(Instant::now() + patience);
                }
                thread::sleep(Duration::from_millis(1));
            }
            (sent, back)
        });
        Self { stop, thread }
    }

    /// Stops the stream. Returns the number of datagrams without an echo within `patience`.
    fn lost(self, patience: Duration) -> usize {
        self.stop.send(patience).expect("it runs");
        let (sent, back) = self.thread.join().expect("it has run");
        assert!(sent > 0);
        sent - back
    }
}

/// Starts a UDP echo server behind the router.
fn echo(host: &Host) -> SocketAddr {
    host.run(|| {
        let socket = UdpSocket::bind((SERVER, 0)).expect("bound");
        let address = socket.local_addr().expect("an address");
        thread::spawn(move || {
            let mut buffer = [0; 8];
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], from);
            }
        });
        address
    })
}

/// Waits for the client's `n`th change of path, which must be to this one.
fn goes_by(client: &Process, n: usize, way: &str) {
    let changes = || client.log().lines().filter(|line| line.contains("another path")).map(str::to_owned).collect();
    let changes: Vec<String> = wait(way, || Some(changes()).filter(|changes: &Vec<_>| changes.len() >= n));
    assert!(changes[n - 1].contains(way), "{changes:?}");
}

#[test]
fn a_client_uses_a_metalink_while_its_lan_has_one() {
    inside(|| {
        let (here, there) = (Host::on(1, "port1"), Host::on(3, "port3"));
        here.plug(2, "port2");
        let gateway = Gateway::start_access_on(&["port1", "port2", "port3"]);
        let credentials = gateway.certify("r", 7, host_address(3));
        let router = router(&gateway, &there, 3, &credentials);
        let (server, echo) = (serve(&there), echo(&there));
        create_access_link(&gateway, "60");
        ip("link set port2 down");
        let mut command = here.command(DMUX);
        command.args(["client", "--interface", "cable2", "--rate", "20M"]);
        let client = Process::spawn(gateway.dir.path(), "client", &command).unwrap();
        let mut stream = connect(&here, server);
        talk(&mut stream);

        let datagrams = Stream::start(&here, echo);
        ip("link set port2 up");
        goes_by(&client, 1, "metalink");
        assert_eq!(datagrams.lost(PATIENCE), 0, "to the better way nothing is lost");
        talk(&mut stream);

        let datagrams = Stream::start(&here, echo);
        ip("link set port2 down");
        goes_by(&client, 2, "tunnel");
        talk(&mut stream);
        eprintln!("{} datagrams were lost, at a thousand a second", datagrams.lost(Duration::ZERO));

        ip("link set port2 up");
        goes_by(&client, 3, "metalink");
        client.terminate().unwrap();
        wait("the metalink is given back", || (gateway.run("get metalinks -o json").trim() == "[]").then_some(()));
        drop(router);
    });
}
