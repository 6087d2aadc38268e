//! A video stream over a metalink. Its mean rate is well below the lease, but each key frame is a burst far above it.

use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use dmux_kit::router::ReturnPath;

use super::channel::Channel;
use super::relay::LONGEST_FRAME;

/// The video's mean rate, in percent of the lease.
const PERCENT_OF_LEASE: u64 = 40;
/// The first frame of each second is a key frame, which is as large as several others.
const FRAMES_PER_SECOND: u32 = 30;
const KEY_FRAME_WEIGHT: usize = 10;
const MAX_PACKET: usize = 1200;
/// The value of each byte of the video.
const FILLER: u8 = b'v';
/// The server sends a frame in bursts of this many packets, with pauses that leave it several times the highest lease.
const BURST_PACKETS: usize = 8;
const BURST_PAUSE: Duration = Duration::from_millis(1);
/// Time after the last frame in which packets still count.
const GRACE: Duration = Duration::from_secs(1);

/// The packets of a stream.
#[derive(Debug, Clone, Copy)]
pub struct Delivery {
    pub sent: usize,
    pub received: usize,
}

pub struct Video {
    /// Mean rate, bit/s.
    pub rate: u64,
    frames: u32,
}

impl Video {
    /// A video for a metalink of `lease` bit/s.
    pub fn new(lease: u64, length: Duration) -> Self {
        Self { rate: lease / 100 * PERCENT_OF_LEASE, frames: length.as_secs() as u32 * FRAMES_PER_SECOND }
    }

    /// Sends the video from the server, and counts its packets at the host.
    pub fn play(&self, channel: &Channel, path: ReturnPath) -> io::Result<Delivery> {
        let sent = (0..self.frames).map(|frame| self.frame_len(frame).div_ceil(MAX_PACKET)).sum();
        let deadline = Instant::now() + time_of(self.frames) + GRACE;

        std::thread::scope(|scope| {
            let viewer = scope.spawn(|| count(&channel.host, sent, deadline));
            self.send(&channel.server, path)?;
            let received = viewer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok(Delivery { sent, received })
        })
    }

    fn frame_len(&self, frame: u32) -> usize {
        let weight_of_second = KEY_FRAME_WEIGHT + FRAMES_PER_SECOND as usize - 1;
        let usual = (self.rate / 8) as usize / weight_of_second;
        if frame.is_multiple_of(FRAMES_PER_SECOND) { KEY_FRAME_WEIGHT * usual } else { usual }
    }

    fn send(&self, server: &UdpSocket, path: ReturnPath) -> io::Result<()> {
        let begin = Instant::now();
        for frame in 0..self.frames {
            std::thread::sleep(time_of(frame).saturating_sub(begin.elapsed()));
            for burst in vec![FILLER; self.frame_len(frame)].chunks(BURST_PACKETS * MAX_PACKET) {
                for packet in burst.chunks(MAX_PACKET) {
                    server.send(&path.datagram(packet))?;
                }
                std::thread::sleep(BURST_PAUSE);
            }
        }
        Ok(())
    }
}

fn time_of(frames: u32) -> Duration {
    Duration::from_secs(1) * frames / FRAMES_PER_SECOND
}

/// Counts the video's packets until all have arrived, or until the deadline.
fn count(host: &UdpSocket, expected: usize, deadline: Instant) -> io::Result<usize> {
    let mut received = 0;
    let mut buffer = [0; LONGEST_FRAME];
    while received < expected && Instant::now() < deadline {
        match host.recv(&mut buffer) {
            Ok(length) if buffer[..length].starts_with(&[FILLER]) => received += 1,
            // A late packet of the first experiment, or a repeated greeting.
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(received)
}
