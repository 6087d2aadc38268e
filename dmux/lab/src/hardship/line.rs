//! A line between two bridges that can be made slow, lossy or narrow, or be stopped. It runs in this process, because not
//! every kernel has netem.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dmux_wire::splitmix::mix;
use dmux_wire::{Ethernet, Ipv4, ethernet};
use tun_rs::{DeviceBuilder, Layer, SyncDevice};

use crate::Result;
use crate::namespace::ip;

/// Frames that a direction holds, in flight or while it is stopped.
const MAX_FRAMES: usize = 20_000;
/// The time that the buffer of a narrow line holds.
const BUFFER: Duration = Duration::from_secs(1);
/// Interval at which a waiting frame looks at the quality, which may have changed.
const LOOK: Duration = Duration::from_millis(2);
const MAX_FRAME: usize = 2048;

/// Of each direction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Quality {
    pub delay: Duration,
    pub loss_percent: u64,
    pub bits_per_second: Option<u32>,
    pub is_stopped: bool,
}

#[derive(Debug, Default)]
struct Shared {
    quality: Quality,
    /// The longest time that a frame has spent in the line, and the frames that it has dropped.
    longest_wait: Duration,
    dropped: u64,
}

#[derive(Clone, Default)]
pub(super) struct Line(Arc<Mutex<Shared>>);

struct Frame {
    bytes: Vec<u8>,
    arrived: Instant,
    /// Its wait in the buffer.
    queued_for: Duration,
}

impl Line {
    /// Connects two bridges. Packets between two `nearby` addresses are not affected: the router that
    /// passes them stands for one on their own side.
    pub fn new(bridge: &str, far_bridge: &str, nearby: &BTreeSet<Ipv4Addr>) -> Result<Self> {
        let line = Self::default();
        let inner = tap(&format!("{bridge}-in"), bridge)?;
        let outer = tap(&format!("{bridge}-out"), far_bridge)?;

        for (from, to) in [(inner.clone(), outer.clone()), (outer, inner)] {
            let (enter, leave) = sync_channel(MAX_FRAMES);
            let direction = Direction { line: line.clone(), from, to: to.clone(), nearby: nearby.clone() };
            std::thread::spawn(move || direction.take_frames(&enter));

            let line = line.clone();
            std::thread::spawn(move || line.deliver(&leave, &to));
        }
        Ok(line)
    }

    pub fn set(&self, quality: Quality) {
        self.with(|shared| shared.quality = quality);
    }

    /// Whether a frame was held for this long, or any was dropped.
    pub fn has_hindered(&self, for_at_least: Duration) -> bool {
        self.with(|shared| shared.longest_wait >= for_at_least || shared.dropped > 0)
    }

    fn with<T>(&self, access: impl FnOnce(&mut Shared) -> T) -> T {
        access(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn deliver(&self, frames: &Receiver<Frame>, to: &SyncDevice) {
        for frame in frames {
            while self.holds(&frame) {
                std::thread::sleep(LOOK);
            }
            self.with(|shared| shared.longest_wait = shared.longest_wait.max(frame.arrived.elapsed()));
            // A bridge that is gone ends the lab.
            let _ = to.send(&frame.bytes);
        }
    }

    fn holds(&self, frame: &Frame) -> bool {
        let quality = self.with(|shared| shared.quality);
        let queued_for = if quality.bits_per_second.is_some() { frame.queued_for } else { Duration::ZERO };
        quality.is_stopped || frame.arrived.elapsed() < quality.delay + queued_for
    }
}

fn tap(name: &str, bridge: &str) -> Result<Arc<SyncDevice>> {
    let device = DeviceBuilder::new().name(name).layer(Layer::L2).build_sync()?;
    ip(&format!("link set {name} master {bridge} up"))?;
    Ok(Arc::new(device))
}

struct Direction {
    line: Line,
    from: Arc<SyncDevice>,
    to: Arc<SyncDevice>,
    nearby: BTreeSet<Ipv4Addr>,
}

impl Direction {
    fn take_frames(&self, waiting: &SyncSender<Frame>) {
        let mut buffer = [0; MAX_FRAME];
        let mut busy_until = Instant::now();
        for number in 0.. {
            let Ok(length) = self.from.recv(&mut buffer) else { return };
            let bytes = &buffer[..length];
            if self.is_nearby(bytes) {
                let _ = self.to.send(bytes);
                continue;
            }

            let quality = self.line.with(|shared| shared.quality);
            let arrived = Instant::now();
            let queued_for = busy_until.saturating_duration_since(arrived);
            let is_overflow = quality.bits_per_second.is_some() && queued_for > BUFFER;
            let is_lost = mix(number) % 100 < quality.loss_percent;
            if is_overflow || is_lost || waiting.try_send(Frame { bytes: bytes.to_vec(), arrived, queued_for }).is_err()
            {
                self.line.with(|shared| shared.dropped += 1);
            } else if let Some(rate) = quality.bits_per_second {
                busy_until = arrived + queued_for + Duration::from_secs(8 * length as u64) / rate;
            }
        }
    }

    fn is_nearby(&self, frame: &[u8]) -> bool {
        let Ok((Ethernet { ether_type: ethernet::IPV4, .. }, packet)) = Ethernet::parse(frame) else { return false };
        let Ok(packet) = Ipv4::parse(packet) else { return false };
        self.nearby.contains(&packet.header.src) && self.nearby.contains(&packet.header.dst)
    }
}
