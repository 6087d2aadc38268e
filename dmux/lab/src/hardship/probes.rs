//! What a user of a service sees during a hardship, and what its daemons log.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dmux_wire::Udp;
use dmux_wire::ipv6::udp_packet;

use super::Service;
use crate::namespace::NetNamespace;
use crate::testing::PATIENCE;
use crate::wait::until;

/// Time for the answer to one try. Tries follow each other, so this is the resolution of a recovery.
const TRY_WITHIN: Duration = Duration::from_millis(200);
/// Interval of the requests that go on during the hardship.
const REQUEST_EVERY: Duration = Duration::from_millis(100);
const ECHO_CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
const ECHO_SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);
const MAX_DATAGRAM: usize = 1500;

/// A way to use a service once, as a new client.
pub(super) type Try = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// The texts by which a log shows that something was given up.
pub(super) struct Signs {
    pub log: PathBuf,
    pub texts: &'static [&'static str],
}

/// Follows a service from its first success on.
pub(super) struct Watch {
    pub service: Service,
    try_once: Try,
    /// Each with the length that its log had at the start.
    signs: Vec<(Signs, usize)>,
    is_over: Arc<AtomicBool>,
    user: JoinHandle<io::Result<()>>,
}

impl Watch {
    /// `connect` opens the connection that must survive, for a service with connections.
    pub fn start(service: Service, try_once: Try, connect: Option<Connect>, signs: Vec<Signs>) -> anyhow::Result<Self> {
        until(PATIENCE, &format!("{service:?} works"), || try_once().ok())?;

        let is_over = Arc::new(AtomicBool::new(false));
        let goes_on = {
            let is_over = is_over.clone();
            move || {
                std::thread::sleep(REQUEST_EVERY);
                !is_over.load(Ordering::Relaxed)
            }
        };
        let user = match connect {
            Some(connect) => {
                let stream = until(PATIENCE, &format!("{service:?} connects"), || connect.greeted().ok())?;
                std::thread::spawn(move || converse(stream, goes_on))
            }
            None => {
                let try_once = try_once.clone();
                std::thread::spawn(move || {
                    while goes_on() {
                        // Datagrams may be lost.
                        let _ = try_once();
                    }
                    Ok(())
                })
            }
        };

        let with_length = |signs: Signs| {
            let length = fs::read(&signs.log).map_or(0, |log| log.len());
            (signs, length)
        };
        Ok(Self { service, try_once, signs: signs.into_iter().map(with_length).collect(), is_over, user })
    }

    pub fn recovery(&self, since: Instant) -> anyhow::Result<Duration> {
        until(PATIENCE, &format!("{:?} works again", self.service), || (self.try_once)().ok())?;
        Ok(since.elapsed())
    }

    pub fn false_failovers(self) -> Vec<String> {
        self.is_over.store(true, Ordering::Relaxed);
        let mut found = Vec::new();
        if let Err(error) = self.user.join().expect("a user returns its errors") {
            found.push(format!("an open connection has failed: {error}"));
        }

        for (Signs { log, texts }, start) in self.signs {
            let log = fs::read(log).unwrap_or_default();
            let since_start = String::from_utf8_lossy(log.get(start..).unwrap_or_default());
            found.extend(
                since_start.lines().filter(|line| texts.iter().any(|text| line.contains(text))).map(str::to_owned),
            );
        }
        found
    }
}

/// Exchanges bytes with an echo server until the end, and once after it.
fn converse(mut stream: TcpStream, goes_on: impl Fn() -> bool) -> io::Result<()> {
    stream.set_read_timeout(Some(PATIENCE))?;
    while goes_on() {
        exchange(&mut stream)?;
    }
    exchange(&mut stream)
}

fn exchange(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"?")?;
    stream.read_exact(&mut [0])
}

/// Opens TCP connections from a machine. It is a thread in that machine's namespace.
#[derive(Clone)]
pub(super) struct Connect(mpsc::Sender<mpsc::Sender<io::Result<TcpStream>>>);

impl Connect {
    pub fn new(machine: &NetNamespace, to: SocketAddr) -> io::Result<Self> {
        let (requests, inbox) = mpsc::channel::<mpsc::Sender<_>>();
        let serve =
            move || inbox.iter().for_each(|reply| drop(reply.send(TcpStream::connect_timeout(&to, TRY_WITHIN))));
        // A new thread has the namespace of its parent.
        machine.run(|| drop(std::thread::spawn(serve)))?;
        Ok(Self(requests))
    }

    /// A connection that has had an echo.
    pub fn greeted(&self) -> io::Result<TcpStream> {
        let (reply, opened) = mpsc::channel();
        self.0.send(reply).map_err(|_| io::ErrorKind::BrokenPipe)?;
        let mut stream = opened.recv().map_err(|_| io::ErrorKind::BrokenPipe)??;

        stream.set_read_timeout(Some(TRY_WITHIN))?;
        exchange(&mut stream)?;
        Ok(stream)
    }
}

/// Starts a server that echoes each connection.
pub(super) fn serve_echo(machine: &NetNamespace, address: &'static str) -> io::Result<()> {
    let listener = machine.run(move || TcpListener::bind(address))??;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
    Ok(())
}

/// Tries whether a datagram from one socket arrives at another, or comes back to the same one. Its content is an IPv6
/// packet, because `dmux router --echo` answers nothing else.
pub(super) fn datagrams(sender: UdpSocket, to: SocketAddr, receiver: UdpSocket) -> io::Result<Try> {
    receiver.set_read_timeout(Some(TRY_WITHIN))?;
    let started = Instant::now();
    let in_use = std::sync::Mutex::new(());

    Ok(Arc::new(move || {
        let _alone = in_use.lock();
        // Earlier datagrams may still be on their way, and show nothing about the present.
        let stamp = started.elapsed().as_nanos().to_be_bytes();
        let udp = Udp { src_port: 5000, dst_port: 7 };
        sender.send_to(&udp_packet(ECHO_CLIENT, ECHO_SERVER, udp, &stamp).map_err(io::Error::other)?, to)?;

        let mut received = [0; MAX_DATAGRAM];
        loop {
            let length = receiver.recv(&mut received)?;
            if received[..length].ends_with(&stamp) {
                return Ok(());
            }
        }
    }))
}
