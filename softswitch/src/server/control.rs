//! The state of the embedded switch's P4Runtime server: its controllers, and the loaded configuration.
//!
//! ```text
//!  StreamChannel ──▶ Control ── Controllers (streams, arbitration)
//!  Write, Read ──────▶ ├─▶ ForwardingPipeline (saved, or live)
//!  PacketOut ────────▶ └─▶ Shared ─▶ worker thread ─▶ PacketIn to the primary's stream
//! ```

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use dmux_p4rt::p4::v1;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::answer::MAX_READS;
use super::controllers::{Controllers, StreamHandler};
use super::status_counters::CodeCounters;
use crate::entities::config::ForwardingPipeline;
use crate::entities::digest;
use crate::entities::error::Refused;
use crate::shared::Shared;

pub use super::controllers::MAX_STREAMS;

/// The state behind the P4Runtime service.
pub(crate) struct Control {
    pub(crate) controllers: Arc<Controllers>,
    pub(crate) shared: Arc<Shared>,
    /// Permits for concurrent Reads.
    pub(crate) reads: Arc<Semaphore>,
    /// Bytes of answers queued for slow clients.
    pub(crate) waiting_bytes: Arc<AtomicUsize>,
    /// The configuration saved by VERIFY_AND_SAVE. Reads and writes use it until COMMIT makes it live.
    pub(crate) saved: Mutex<Option<Arc<ForwardingPipeline>>>,
    /// Results of single updates by code, in requests that were not rejected as a whole.
    pub(crate) updates: CodeCounters,
    /// Write requests by the code of their answer.
    pub(crate) writes: CodeCounters,
}

impl Control {
    pub(crate) fn new(device_id: u64, shared: Arc<Shared>) -> Self {
        Self {
            controllers: Arc::new(Controllers::new(device_id, Arc::clone(&shared.primaries))),
            shared,
            reads: Arc::new(Semaphore::new(MAX_READS)),
            waiting_bytes: Arc::new(AtomicUsize::new(0)),
            saved: Mutex::default(),
            updates: CodeCounters::default(),
            writes: CodeCounters::default(),
        }
    }

    /// The configuration for reads and writes: the saved one if there is one, else the live one.
    pub(crate) fn pipeline(&self) -> Result<Arc<ForwardingPipeline>, Status> {
        let saved = self.saved.lock().clone();
        saved
            .or_else(|| self.shared.live.load_full())
            .ok_or_else(|| Status::failed_precondition("no pipeline is loaded: call SetForwardingPipelineConfig first"))
    }

    fn live(&self) -> Result<Arc<ForwardingPipeline>, Refused> {
        self.shared.live.load_full().ok_or_else(|| Refused::new(Code::FailedPrecondition, "no pipeline is loaded"))
    }
}

impl StreamHandler for Control {
    fn packet_out(&self, packet: &v1::PacketOut) -> Result<(), Refused> {
        let frame = self.live()?.binding.packet_out.frame(&packet.metadata, &packet.payload)?;
        self.shared.inject(frame)
    }

    fn acknowledge(&self, ack: &v1::DigestListAck) -> Result<(), Refused> {
        digest::acknowledge(&*self.live()?, ack)
    }
}
