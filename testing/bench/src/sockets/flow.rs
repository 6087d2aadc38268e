//! A flow of full datagrams, as fast as its socket takes them: a sending and a receiving thread.

use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow};
use dmux_mdp::{Address, HEADER, MAX_DATA, Socket, header};
use dmux_wire::checksum::Sum;

use super::batches::Batch;

/// Silence after which a stopped flow's queue is empty.
const DRAINED: Duration = Duration::from_millis(100);
/// Enough for 20 ms at 1 Gbit/s, in which a receiver may have no processor.
const RECEIVE_BUFFER: libc::c_int = 4 << 20;
/// Bytes of a frame besides its data.
const MDP_HEADERS: usize = 14 + 4 + 4 + HEADER;
const UDP_HEADERS: usize = 14 + 20 + 8;

/// Whether a system call passes one datagram or several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Calls {
    Single,
    Batched,
}

pub enum Sender {
    Mdp(Socket, Address),
    /// A connected socket.
    Udp(UdpSocket),
}

pub enum Receiver {
    Mdp(Socket),
    Udp(UdpSocket),
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    bits: AtomicU64,
}

pub struct Flow {
    shared: Arc<Shared>,
    threads: [JoinHandle<io::Result<()>>; 2],
}

impl Flow {
    pub fn start((sender, receiver): (Sender, Receiver), calls: Calls) -> Result<Self> {
        match &receiver {
            Receiver::Mdp(socket) => socket.packets.set_read_timeout(Some(DRAINED)).and(enlarge(&socket.packets))?,
            Receiver::Udp(socket) => socket.set_read_timeout(Some(DRAINED)).and(enlarge(socket))?,
        }
        let shared = Arc::new(Shared::default());
        let (sending, receiving) = (shared.clone(), shared.clone());
        let threads = [
            thread::spawn(move || send(&sender, calls, &sending)),
            thread::spawn(move || receive(&receiver, calls, &receiving)),
        ];
        Ok(Self { shared, threads })
    }

    /// Bits of all received frames.
    pub fn received_bits(&self) -> u64 {
        self.shared.bits.load(Relaxed)
    }

    /// Stops sending, without waiting for the queued packets.
    pub fn stop_sending(&self) {
        self.shared.is_stopped.store(true, Relaxed);
    }

    pub fn stop(self) -> Result<()> {
        self.stop_sending();
        self.threads
            .into_iter()
            .try_for_each(|thread| Ok(thread.join().map_err(|_| anyhow!("a flow has panicked"))??))
    }
}

fn send(sender: &Sender, calls: Calls, shared: &Shared) -> io::Result<()> {
    let (data, mut batch) = ([7; MAX_DATA], Batch::new());
    while !shared.is_stopped.load(Relaxed) {
        match (sender, calls) {
            (Sender::Mdp(socket, to), Calls::Single) => socket.send_to(&data, *to)?,
            (Sender::Udp(socket), Calls::Single) => drop(socket.send(&data)?),
            (Sender::Mdp(socket, to), Calls::Batched) => {
                for (start, data) in batch.0.iter_mut().map(|packet| packet.split_at_mut(HEADER)) {
                    start.copy_from_slice(&header(socket.local, *to, data));
                }
                batch.send(socket.as_raw_fd(), HEADER + MAX_DATA)?;
            }
            (Sender::Udp(socket), Calls::Batched) => batch.send(socket.as_raw_fd(), MAX_DATA)?,
        }
    }
    Ok(())
}

fn receive(receiver: &Receiver, calls: Calls, shared: &Shared) -> io::Result<()> {
    let (mut data, mut batch) = ([0; MAX_DATA], Batch::new());
    let is_intact = |packet: &&[u8]| Sum::default().bytes(packet).finish() == 0;
    loop {
        let frames = match (receiver, calls) {
            (Receiver::Mdp(socket), Calls::Single) => {
                socket.recv_from(&mut data).map(|(length, _)| MDP_HEADERS + length)
            }
            (Receiver::Udp(socket), Calls::Single) => socket.recv(&mut data).map(|length| UDP_HEADERS + length),
            (Receiver::Mdp(socket), Calls::Batched) => batch
                .receive(socket.as_raw_fd())
                .map(|packets| packets.filter(is_intact).map(|packet| MDP_HEADERS - HEADER + packet.len()).sum()),
            (Receiver::Udp(socket), Calls::Batched) => {
                batch.receive(socket.as_raw_fd()).map(|datagrams| datagrams.map(|data| UDP_HEADERS + data.len()).sum())
            }
        };
        match frames {
            Ok(bytes) => drop(shared.bits.fetch_add(bytes as u64 * 8, Relaxed)),
            Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return Err(error),
            Err(_) if shared.is_stopped.load(Relaxed) => return Ok(()),
            Err(_) => {}
        }
    }
}

fn enlarge(socket: impl AsFd) -> io::Result<()> {
    dmux_kernel::socket::set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &RECEIVE_BUFFER)
}
