//! A link with a delay. Not every kernel has netem, so two ports of the embedded switch with the option `delay=` pass
//! their frames to each other.

use std::time::Duration;

use anyhow::Result;
use dmux_softswitch::ports::cable::Cable;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// Frames that may wait for a port: more than a TCP window, so that the link loses nothing.
const WAITING_FRAMES: usize = 16_384;

/// The link forwards frames until it is dropped.
pub struct DelayedLink {
    _runtime: Runtime,
}

impl DelayedLink {
    /// Connects two interfaces of this namespace. Each direction takes half of the round trip.
    pub fn between(one: &str, other: &str, round_trip: Duration) -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let _context = runtime.enter();
        let one = open(one, round_trip / 2)?;
        let other = open(other, round_trip / 2)?;

        let (to_one, for_one) = mpsc::channel(WAITING_FRAMES);
        let (to_other, for_other) = mpsc::channel(WAITING_FRAMES);
        // A full channel loses the frame, as an overloaded link would.
        runtime.spawn(one.run(for_one, move |frame| drop(to_other.try_send(frame.to_vec()))));
        runtime.spawn(other.run(for_other, move |frame| drop(to_one.try_send(frame.to_vec()))));
        Ok(Self { _runtime: runtime })
    }
}

fn open(interface: &str, delay: Duration) -> Result<Cable> {
    let port = format!("1@{interface},delay={}us", delay.as_micros());
    Ok(Cable::open(&port.parse()?)?)
}
