//! The clients and servers of a soak. Each request has a new socket, so that flows come and go.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::Result;
use dmux_lab::cloud::Cloud;
use dmux_lab::wait::until;
use dmux_wire::Udp;
use dmux_wire::ipv6::udp_packet;
use parking_lot::Mutex;

use super::RECOVERY;

const PAUSE: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for the kernel path.
static PAGE: [u8; 140_000] = [b'p'; 140_000];
const PAYLOAD: [u8; 1000] = [b'd'; 1000];
const QUESTIONS: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const ANSWERS: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 4);
const MULTICAST_PORT: u16 = 5000;

/// A request, which returns its delay.
type Request = fn() -> io::Result<Duration>;

/// Each service with its client's machine.
const CLIENTS: [(&str, &str, Request); 8] = [
    ("IPv6", "laptop", || download("[2001:db8:7::1]:8000")),
    ("a peer's router", "visitor", || download("[2001:db8:8::1]:8000")),
    ("group at a prefix", "visitor", || download("198.51.100.20:80")),
    ("group at home, TCP", "visitor", || download("203.0.113.2:80")),
    ("group at home, UDP", "visitor", || ask(&UdpSocket::bind("0.0.0.0:0")?, ([203, 0, 113, 3], 7))),
    ("metalink", "desk", || ask(&UdpSocket::bind("127.0.0.1:6002")?, (Ipv4Addr::LOCALHOST, 6001))),
    ("multicast", "laptop", || {
        let socket = receiver(ANSWERS)?;
        // Time for the join to reach the router.
        sleep(PAUSE);
        ask(&socket, (QUESTIONS, MULTICAST_PORT))
    }),
    ("i3", "laptop", || download("127.0.0.1:8080")),
];

#[derive(Default)]
struct Results {
    requests: u64,
    failures: u64,
    /// The start of the last request that succeeded.
    answered: Option<Instant>,
    delays: Vec<Duration>,
}

#[derive(Clone)]
pub struct Service {
    pub name: &'static str,
    results: Arc<Mutex<Results>>,
}

impl Service {
    pub fn has_answered_since(&self, time: Instant) -> bool {
        self.results.lock().answered >= Some(time)
    }

    /// The delays since the last call.
    pub fn take_delays(&self) -> Vec<Duration> {
        std::mem::take(&mut self.results.lock().delays)
    }

    fn repeat(&self, request: Request) {
        loop {
            sleep(PAUSE);
            let began = Instant::now();
            let outcome = request();

            let mut results = self.results.lock();
            results.requests += 1;
            if let Ok(delay) = outcome {
                results.answered = Some(began);
                results.delays.push(delay);
            } else {
                results.failures += 1;
            }
        }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Results { requests, failures, .. } = *self.results.lock();
        write!(f, "{}: {failures} of {requests} requests failed", self.name)
    }
}

/// Starts the servers that need no daemon.
pub fn serve(cloud: &Cloud) -> Result<()> {
    serve_pages(TcpListener::bind("0.0.0.0:80")?);
    for name in ["berlin", "provider"] {
        serve_pages(cloud.on(name).run(|| TcpListener::bind("[::]:8000"))??);
    }
    for name in ["server", "spare", "desk"] {
        serve_pages(cloud.on(name).run(|| TcpListener::bind("0.0.0.0:80"))??);
        echo(cloud.on(name).run(|| UdpSocket::bind("0.0.0.0:7"))??, None);
    }
    Ok(())
}

pub fn start(cloud: &Cloud) -> Result<Vec<Service>> {
    let desk = cloud.on("desk");
    until(RECOVERY, "the desk has multicast", || desk.ip("route").ok()?.contains("dmux-multicast").then_some(()))?;
    echo(desk.run(|| receiver(QUESTIONS))??, Some((ANSWERS, MULTICAST_PORT).into()));

    let mut services = Vec::new();
    for (name, machine, request) in CLIENTS {
        let service = Service { name, results: Arc::default() };
        services.push(service.clone());
        cloud.on(machine).run(move || spawn(move || service.repeat(request)))?;
    }
    Ok(services)
}

fn serve_pages(listener: TcpListener) {
    spawn(move || {
        for mut stream in listener.incoming().flatten() {
            spawn(move || stream.write_all(&PAGE));
        }
    });
}

fn echo(socket: UdpSocket, to: Option<SocketAddr>) {
    spawn(move || {
        let mut buffer = [0; 2 * PAYLOAD.len()];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            // The client counts a lost answer.
            let _ = socket.send_to(&buffer[..length], to.unwrap_or(from));
        }
    });
}

fn receiver(group: Ipv4Addr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((group, MULTICAST_PORT))?;
    socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?;
    socket.set_multicast_ttl_v4(32)?;
    Ok(socket)
}

fn download(server: &str) -> io::Result<Duration> {
    let began = Instant::now();
    let mut stream = TcpStream::connect_timeout(&server.parse().map_err(io::Error::other)?, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut page = Vec::new();
    stream.read_to_end(&mut page)?;
    compare(&page, &PAGE).map(|()| began.elapsed())
}

fn ask(socket: &UdpSocket, server: impl Into<SocketAddr>) -> io::Result<Duration> {
    let began = Instant::now();
    socket.set_read_timeout(Some(TIMEOUT))?;
    // An IPv6 packet, because the metalink's router echoes no others.
    let [from, to] = [1, 2].map(|n| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, n));
    let packet = udp_packet(from, to, Udp { src_port: 1, dst_port: 7 }, &PAYLOAD).map_err(io::Error::other)?;
    socket.send_to(&packet, server.into())?;

    let mut answer = vec![0; packet.len()];
    socket.recv(&mut answer)?;
    compare(&answer[packet.len() - PAYLOAD.len()..], &PAYLOAD).map(|()| began.elapsed())
}

fn compare(received: &[u8], sent: &[u8]) -> io::Result<()> {
    if received == sent { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}
