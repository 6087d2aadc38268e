//! UDP relays between the switch's ports and the connected processes. They send the experiment's frames to the
//! switch, and count those that it forwards.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use socket2::SockRef;

use super::flows::{BIN, Flow, FlowKey};

/// Time until a dropped relay's threads end.
const LOOK: Duration = Duration::from_millis(100);
pub const LONGEST_FRAME: usize = 2048;
/// The receive buffer that a socket asks for, bytes, so that a stall of its thread loses nothing. The kernel may give less.
const RECEIVE_BUFFER: usize = 4 << 20;

/// Socket addresses of a relay's ends, each with that of its peer.
#[derive(Debug, Clone, Copy)]
pub struct Ends {
    /// The switch's port, and the relay's socket for it.
    pub switch: (SocketAddr, SocketAddr),
    /// The process, and the relay's socket for it.
    pub device: (SocketAddr, SocketAddr),
}

/// A relay between a port and a process. Dropping it stops the relay.
pub struct Relay {
    /// Socket towards the switch. Datagrams sent here enter the switch's port.
    pub port: Arc<UdpSocket>,
    counting: Arc<Mutex<Option<Counting>>>,
    gone: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

struct Counting {
    flows: Vec<Flow>,
    begin: Instant,
    /// Bits by flow and [`BIN`].
    counts: Vec<Vec<u64>>,
    /// Frames of all flows.
    frames: u64,
}

impl Counting {
    /// Returns whether the frame belongs to one of the flows.
    fn count(&mut self, frame: &[u8]) -> bool {
        let mark = FlowKey::of(frame);
        let Some(flow) = self.flows.iter().position(|flow| Some(flow.mark) == mark) else { return false };

        self.frames += 1;
        let bin = (self.begin.elapsed().as_nanos() / BIN.as_nanos()) as usize;
        if let Some(cell) = self.counts[flow].get_mut(bin) {
            *cell += self.flows[flow].bits();
        }
        true
    }
}

impl Relay {
    /// Connects a port with a process. Frames of the experiment are counted and dropped; all others are forwarded.
    pub fn start(ends: Ends) -> anyhow::Result<Self> {
        let open = |(far, own): (SocketAddr, SocketAddr)| -> anyhow::Result<Arc<UdpSocket>> {
            let socket = bind(own)?;
            socket.connect(far)?;
            socket.set_read_timeout(Some(LOOK))?;
            Ok(Arc::new(socket))
        };
        let (port, device) = (open(ends.switch)?, open(ends.device)?);
        let (counting, gone) = (Arc::<Mutex<Option<Counting>>>::default(), Arc::<AtomicBool>::default());
        let up = std::thread::spawn({
            let (port, device, gone) = (port.clone(), device.clone(), gone.clone());
            move || carry(&device, &gone, |frame| drop(port.send(frame)))
        });
        let down = std::thread::spawn({
            let (port, counting, gone) = (port.clone(), counting.clone(), gone.clone());
            move || {
                carry(&port, &gone, |frame| {
                    let is_counted = counting.lock().as_mut().is_some_and(|counting| counting.count(frame));
                    if !is_counted {
                        // Lost if the process is not running.
                        let _ = device.send(frame);
                    }
                });
            }
        });
        Ok(Self { port, counting, gone, threads: vec![up, down] })
    }

    /// Starts counting the frames that leave the switch's port.
    pub fn count(&self, flows: &[Flow], begin: Instant, length: Duration) {
        let bins = (length.as_nanos() / BIN.as_nanos()) as usize;
        let counting = Counting { flows: flows.to_vec(), begin, counts: vec![vec![0; bins]; flows.len()], frames: 0 };
        *self.counting.lock() = Some(counting);
    }

    /// The frames that have been counted so far.
    pub fn frames(&self) -> u64 {
        self.counting.lock().as_ref().map_or(0, |counting| counting.frames)
    }

    /// Stops counting. Returns bits by flow and [`BIN`].
    pub fn counted(&self) -> Vec<Vec<u64>> {
        let counting = self.counting.lock().take();
        counting.map_or_else(Vec::new, |counting| counting.counts)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.gone.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // A panic was printed by the thread itself.
            let _ = thread.join();
        }
    }
}

/// A socket with a large receive buffer.
pub fn bind(address: SocketAddr) -> anyhow::Result<UdpSocket> {
    let socket = UdpSocket::bind(address).with_context(|| format!("binding {address}"))?;
    SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER)?;
    Ok(socket)
}

fn carry(from: &UdpSocket, gone: &AtomicBool, mut to: impl FnMut(&[u8])) {
    let mut buffer = [0; LONGEST_FRAME];
    while !gone.load(Ordering::Relaxed) {
        match from.recv(&mut buffer) {
            Ok(length) => to(&buffer[..length]),
            // A read timeout, or a process that is not running yet.
            Err(e)
                if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::ConnectionRefused) => {}
            Err(error) => {
                tracing::warn!(%error, "a relay of the lab is broken");
                return;
            }
        }
    }
}
