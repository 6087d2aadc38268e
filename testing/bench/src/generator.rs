//! Sends frames to an interface at a given rate, and receives frames from one (AF_PACKET).

use std::io;
use std::mem;
use std::num::NonZero;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use dmux_kernel::link::index_of;
use dmux_kernel::socket::{bind_to_interface, set_option};
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use socket2::{Domain, SockRef, Socket, Type};

/// Maximum frames per `sendmmsg`.
const MAX_BURST: usize = 64;
/// Minimum interval of bursts. The sender sleeps between them instead of spinning, because it shares the CPUs with the
/// switch. At 100,000 frames/s a burst has 10 frames.
const BURST_INTERVAL: Duration = Duration::from_micros(100);
const SEND_BUFFER: libc::c_int = 8 << 20;
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_FRAME: usize = 2048;

/// Sending rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Rate {
    /// As fast as possible.
    Flood,
    /// Frames per second.
    Paced(f64),
}

/// Result of a run.
#[derive(Debug, Clone, Copy)]
pub struct SendReport {
    /// Frames that the kernel accepted.
    pub frames: u64,
    /// Time from the first frame to the last.
    pub took: Duration,
}

/// Sends frames to one interface.
pub struct Generator {
    socket: OwnedFd,
}

impl Generator {
    /// Opens the interface for sending only.
    pub fn open(interface: &str) -> Result<Self> {
        let socket = open_socket(interface, 0)?;
        set(&socket, libc::SOL_PACKET, libc::PACKET_QDISC_BYPASS, &1, "PACKET_QDISC_BYPASS")?;
        set(&socket, libc::SOL_SOCKET, libc::SO_SNDBUF, &SEND_BUFFER, "SO_SNDBUF")?;
        Ok(Self { socket })
    }

    /// Sends one frame.
    pub fn send_one(&self, frame: &[u8]) -> Result<()> {
        send(&self.socket, frame, SendFlags::empty()).map(drop).context("a frame cannot be sent")
    }

    /// Sends `frames` repeatedly for `length`.
    pub fn send(&self, frames: &[Vec<u8>], rate: Rate, length: Duration) -> Result<SendReport> {
        if frames.is_empty() {
            bail!("no frames to send");
        }
        set_timer_slack();
        let vectors: Vec<libc::iovec> =
            frames.iter().map(|f| libc::iovec { iov_base: f.as_ptr().cast_mut().cast(), iov_len: f.len() }).collect();
        // One message per frame, followed by the first MAX_BURST again, so that every burst is contiguous.
        let mut messages: Vec<libc::mmsghdr> =
            vectors.iter().cycle().take(vectors.len() + MAX_BURST).map(message).collect();
        let per_second = match rate {
            Rate::Flood => f64::INFINITY,
            Rate::Paced(per_second) => per_second,
        };
        let burst = (per_second * BURST_INTERVAL.as_secs_f64()).clamp(1.0, MAX_BURST as f64) as usize;

        let began = Instant::now();
        let (mut next, mut total) = (0, 0_u64);
        loop {
            let now = began.elapsed();
            if now >= length {
                break;
            }
            if let Rate::Paced(per_second) = rate {
                // No sleep while behind schedule, so that delayed bursts do not reduce the mean rate.
                let due = Duration::from_secs_f64(total as f64 / per_second);
                if due > now {
                    std::thread::sleep(due - now);
                }
            }
            let sent = self.send_burst(&mut messages[next..next + burst])?;
            total += sent as u64;
            next = (next + sent) % frames.len();
        }
        Ok(SendReport { frames: total, took: began.elapsed() })
    }

    fn send_burst(&self, messages: &mut [libc::mmsghdr]) -> Result<usize> {
        let count = libc::c_uint::try_from(messages.len())?;
        // SAFETY: the messages and what they point to are live; the kernel writes only their lengths.
        let sent = unsafe { libc::sendmmsg(self.socket.as_raw_fd(), messages.as_mut_ptr(), count, 0) };
        if sent >= 0 {
            return Ok(sent.unsigned_abs() as usize);
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            // The device's queue is full, and no frame was sent.
            Some(libc::ENOBUFS | libc::EAGAIN | libc::EINTR) => Ok(0),
            _ => Err(error).context("frames cannot be sent"),
        }
    }
}

fn message(vector: &libc::iovec) -> libc::mmsghdr {
    // SAFETY: a plain C structure for which all-zero bytes are valid.
    let mut message: libc::mmsghdr = unsafe { mem::zeroed() };
    message.msg_hdr.msg_iov = std::ptr::from_ref(vector).cast_mut();
    message.msg_hdr.msg_iovlen = 1;
    message
}

/// Sets the timer slack of this thread to 1 ns; by default, sleeps end up to 50 µs late.
fn set_timer_slack() {
    // A failure would only make bursts less even.
    let _ = rustix::thread::set_current_timer_slack(NonZero::new(1));
}

/// Receives frames from one interface, for checks of their content. Not fast enough for counting.
pub struct Sink {
    socket: OwnedFd,
}

impl Sink {
    /// Opens the interface.
    pub fn open(interface: &str) -> Result<Self> {
        let socket = open_socket(interface, libc::ETH_P_ALL as u16)?;
        SockRef::from(&socket).set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        Ok(Self { socket })
    }

    /// The next frame; `None` after a timeout.
    pub fn receive(&self) -> Result<Option<Vec<u8>>> {
        let mut frame = Vec::with_capacity(MAX_FRAME);
        // A socket with a timeout does not restart by itself, as after the SIGCHLD of a switch that continues.
        match retry_on_intr(|| recv(&self.socket, spare_capacity(&mut frame), RecvFlags::empty())) {
            Ok(_) => Ok(Some(frame)),
            Err(Errno::AGAIN) => Ok(None),
            Err(error) => Err(error).context("no frames can be received"),
        }
    }
}

/// A raw socket on an interface; `protocol` 0 receives nothing.
pub fn open_socket(interface: &str, protocol: u16) -> Result<OwnedFd> {
    let index = index_of(interface).with_context(|| format!("there is no interface {interface}"))?;
    let socket = Socket::new(Domain::PACKET, Type::RAW, None).context("a raw socket cannot be opened")?;
    bind_to_interface(&socket, index, protocol)
        .with_context(|| format!("the raw socket cannot be bound to {interface}"))?;
    Ok(socket.into())
}

pub fn set(socket: &OwnedFd, level: libc::c_int, option: libc::c_int, value: &libc::c_int, name: &str) -> Result<()> {
    set_option(socket, level, option, value).with_context(|| format!("the socket option {name} cannot be set"))
}
