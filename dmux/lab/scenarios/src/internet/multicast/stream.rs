//! A sender and its receivers, on ordinary UDP sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use dmux_lab::namespace::NetNamespace;
use parking_lot::Mutex;

pub const PORT: u16 = 5004;
const TTL: u32 = 32;
/// Length of a packet, which begins with its number.
const LENGTH: usize = 200;
/// Interval at which the thread of a receiver checks whether it is still needed.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

pub struct Sender {
    socket: UdpSocket,
    pub interval: Duration,
    /// The time of each packet.
    pub sent: Vec<Instant>,
}

impl Sender {
    pub fn on(machine: &NetNamespace, interval: Duration) -> io::Result<Self> {
        let socket = machine.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        socket.set_multicast_ttl_v4(TTL)?;
        Ok(Self { socket, interval, sent: Vec::new() })
    }

    /// The number of packets in this time.
    pub fn packets_in(&self, time: Duration) -> usize {
        (time.as_micros() / self.interval.as_micros()) as usize
    }

    /// Sends the next packet, and waits for the time of the one after it.
    pub(crate) async fn send(&mut self, to: Ipv4Addr) -> io::Result<()> {
        let mut packet = [0; LENGTH];
        packet[..size_of::<usize>()].copy_from_slice(&self.sent.len().to_be_bytes());
        let now = Instant::now();
        self.sent.push(now);
        self.socket.send_to(&packet, SocketAddrV4::new(to, PORT))?;
        tokio::time::sleep_until((now + self.interval).into()).await;
        Ok(())
    }
}

#[derive(Default)]
struct Arrivals {
    /// By the number of the packet.
    times: BTreeMap<usize, Instant>,
    duplicates: usize,
}

pub struct Receiver {
    pub socket: UdpSocket,
    arrivals: Arc<Mutex<Arrivals>>,
}

impl Receiver {
    pub fn on(machine: &NetNamespace) -> io::Result<Self> {
        let socket = machine.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;
        let arrivals = Arc::new(Mutex::new(Arrivals::default()));
        let shared = Arc::downgrade(&arrivals);
        let reader = socket.try_clone()?;
        thread::spawn(move || {
            let mut number = [0; size_of::<usize>()];
            loop {
                let received = reader.recv(&mut number);
                let now = Instant::now();
                let Some(arrivals) = shared.upgrade() else { return };
                let mut arrivals = arrivals.lock();
                if received.is_ok() && arrivals.times.insert(usize::from_be_bytes(number), now).is_some() {
                    arrivals.duplicates += 1;
                }
            }
        });
        Ok(Self { socket, arrivals })
    }

    /// The arrival time of each received packet with one of these numbers.
    pub fn received(&self, numbers: Range<usize>) -> BTreeMap<usize, Instant> {
        self.arrivals.lock().times.range(numbers).map(|(number, time)| (*number, *time)).collect()
    }

    pub fn duplicates(&self) -> usize {
        self.arrivals.lock().duplicates
    }
}
