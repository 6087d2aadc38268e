//! Packet loss while the control plane writes without pause.

use std::time::{Duration, Instant};

use anyhow::Result;
use dmux_p4rt::client::{Session, delete, insert};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use crate::gateway::{ROUTERS, router_entry};
use crate::switches::write_all;

/// Entries that are inserted and deleted again. The rows count both.
const ENTRIES: u32 = 50_000;
/// Updates per request.
const BATCH: usize = 100;
/// Offered rate, as a share of the rate without loss, because the P4Runtime client and server need CPU time, too.
pub const RATE_SHARE: f64 = 0.5;
/// Frames are sent in periods of this length until all entries are written.
const STRETCH: Duration = Duration::from_millis(100);

/// Result of a run.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct WriteLoad {
    /// Sent frames per second.
    pub rate: f64,
    /// Frames sent, and frames lost.
    pub sent: u64,
    pub lost: u64,
    /// Entries written per second.
    pub writes: f64,
}

impl WriteLoad {
    pub const WRITTEN: u32 = 2 * ENTRIES;

    /// Lost frames per million.
    pub fn lost_of_a_million(&self) -> f64 {
        self.lost as f64 / self.sent as f64 * 1e6
    }
}

/// Writes [`WriteLoad::WRITTEN`] entries while `send` sends frames for the given time and returns their number. The
/// caller adds the losses.
pub fn write_while(
    runtime: &Runtime,
    session: &Session,
    mut send: impl FnMut(Duration) -> Result<u64>,
) -> Result<WriteLoad> {
    let session = session.clone();
    let began = Instant::now();
    let writing = runtime.spawn(async move {
        let entries: Vec<_> = (ROUTERS..ROUTERS + ENTRIES).map(|n| router_entry(n).encode()).collect();
        for batch in entries.chunks(BATCH) {
            write_all(&session, batch.iter().cloned().map(insert).collect()).await?;
        }
        for batch in entries.chunks(BATCH) {
            write_all(&session, batch.iter().cloned().map(delete).collect()).await?;
        }
        Ok::<_, anyhow::Error>(began.elapsed())
    });
    let mut sent = 0;
    while !writing.is_finished() {
        sent += send(STRETCH)?;
    }
    let sending = began.elapsed();
    let took = runtime.block_on(writing)??;
    let rate = sent as f64 / sending.as_secs_f64();
    Ok(WriteLoad { rate, sent, lost: 0, writes: f64::from(WriteLoad::WRITTEN) / took.as_secs_f64() })
}
