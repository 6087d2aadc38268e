//! The switch: ports, one pipeline, and the P4Runtime server.

mod builder;
mod links;

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1;
use dmux_p4rt::port_faults::PortFaults;
use dmux_tls::{Acceptor, Refusals};
use parking_lot::MutexGuard;
use tokio::net::TcpListener;

use crate::entities::config::ForwardingPipeline;
use crate::entities::error::Refused;
use crate::pipeline::queue::{QueueConfig, QueueStatistics};
use crate::pipeline::{MAX_PRIORITIES, WorkerStats};
use crate::ports::files::Replay;
use crate::ports::observer::Observer;
use crate::ports::shaper::Line;
use crate::ports::tx::PortCounters;
use crate::ports::{
    self, LinkConfig, MemoryPort, Observe, PortError, PortId, PortSpec, PortStates, PortStatistics, Receive, Transmit,
};
use crate::saved_registers::Saver;
use crate::server::control::Control;
use crate::server::listener::Tls;
use crate::server::{self, ServeError};
use crate::shared::Shared;
use crate::workers::{AttachedPort, Workers};
use links::LinkPollers;

pub use crate::shared::{INJECT_QUEUE, SwitchStatistics};
pub use builder::SwitchBuilder;

/// Statistics of the P4Runtime server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerStatistics {
    pub open_streams: usize,
    /// Streams opened since the start.
    pub streams: u64,
    /// Write requests by the code of their answer. A request with any failed update is UNKNOWN (§12.3).
    pub writes: Vec<(&'static str, u64)>,
    /// Updates by code, in requests that were not rejected as a whole.
    pub updates: Vec<(&'static str, u64)>,
}

/// Reason why a switch cannot be started or a pipeline cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    /// The CPU port's number is the drop port.
    #[error(
        "the CPU port cannot be {0}, which is the drop port (v1model's is 511): choose another number, such as 510"
    )]
    CpuPortIsDropPort(PortId),
    /// The number of priorities is not supported.
    #[error("a port cannot have {0} priorities: give it 1 to {MAX_PRIORITIES}")]
    Priorities(u8),
    /// A system call has failed.
    #[error("the switch cannot start: {0}")]
    System(#[from] std::io::Error),
    #[error(transparent)]
    Port(#[from] PortError),
    #[error("the pipeline cannot be loaded: {0}")]
    Pipeline(#[from] Refused),
}

/// A running switch. Dropping it stops the workers and closes the ports.
pub struct Switch {
    shared: Arc<Shared>,
    control: Arc<Control>,
    workers: Workers,
    links: LinkPollers,
    observe: Observe,
    replay: Replay,
    saver: Option<Saver>,
}

impl Switch {
    /// Configures a switch with this P4Runtime device id. The program reaches the controller through `cpu_port`.
    #[must_use]
    pub fn builder(device_id: u64, cpu_port: PortId) -> SwitchBuilder {
        SwitchBuilder::new(device_id, cpu_port)
    }

    /// The P4Runtime device id.
    #[must_use]
    pub fn device_id(&self) -> u64 {
        self.control.controllers.device_id
    }

    /// Opens a port while the switch runs. Returns the local address of a UDP port, with the port number that the
    /// system has chosen for port 0.
    ///
    /// # Errors
    /// The number is in use, or the device cannot be opened.
    pub fn add_port(&self, spec: &PortSpec) -> Result<Option<SocketAddr>, PortError> {
        // Opened on this thread, because interfaces are looked up in the network namespace of the calling thread.
        let observer = Observer::new(spec, &self.observe)?;
        // A capture needs all frames in one worker.
        let receive = if observer.is_none() { self.workers.count() } else { 1 };
        let opened = match spec.device.is_awaited() {
            true => ports::Opened::awaited(receive, self.workers.count()),
            false => ports::open(&spec.device, &self.replay, receive, self.workers.count())?,
        };
        let (address, carrier) = (opened.address, opened.carrier);
        if let Some(egress) = spec.egress {
            self.set_egress_queues(spec.number, egress);
        }
        let port = self.attach(spec.number, opened.receive, opened.transmit, &spec.link, observer)?;
        if let Some(counters) = port.counters.first() {
            counters.line.set_egress_link(spec.egress.and_then(|egress| egress.link_bits_per_second));
        }
        match spec.device.interface() {
            Some(_) => {
                self.links.add(&self.shared, port, &spec.device, carrier).map_err(PortError::no_thread)?;
            }
            None => drop(self.shared.port_states.set(spec.number, true)),
        }
        Ok(address)
    }

    /// Creates a port's egress queues, one for each priority, or changes their depth and rate. Packets for a port
    /// without this call are never queued. Queues cannot be removed, but without a rate, packets pass at once.
    pub fn set_egress_queues(&self, port: PortId, config: QueueConfig) {
        let _pause = self.shared.pause_kernel();
        self.shared.queues.configure(port, config);
    }

    /// Egress queue statistics of each port that has queues, lowest priority first.
    #[must_use]
    pub fn egress_queues(&self) -> BTreeMap<PortId, Vec<QueueStatistics>> {
        self.shared.queues.statistics()
    }

    /// Adds a port in memory, and returns its external end.
    ///
    /// # Errors
    /// The number is in use.
    pub fn add_memory_port(&self, number: PortId, link: &LinkConfig) -> Result<MemoryPort, PortError> {
        let (outside, receive, half) = MemoryPort::pair(number, self.workers.home_waker(number));
        let transmit = ports::transmitting(vec![half; self.workers.count()]);
        self.attach(number, vec![Box::new(receive)], transmit, link, None)?;
        self.shared.port_states.set(number, true);
        Ok(outside)
    }

    fn attach(
        &self,
        number: PortId,
        receive: Vec<Box<dyn Receive>>,
        transmit: Vec<Box<dyn Transmit>>,
        link: &LinkConfig,
        observer: Option<Box<Observer>>,
    ) -> Result<AttachedPort, PortError> {
        if number == self.shared.target.drop_port {
            return Err(PortError::DropPort(number));
        }
        if number == self.shared.cpu_port {
            return Err(PortError::CpuPort(number));
        }
        let mut ports = self.ports();
        if ports.contains_key(&number) {
            return Err(PortError::Duplicate(number));
        }
        let maps = self.shared.kernel.as_ref().map(|path| &path.maps).filter(|maps| maps.port(number).is_some());
        let line = maps.map_or_else(Line::default, |maps| Line::among(Arc::clone(&maps.ports), number));
        let port = self.workers.attach(number, receive, transmit, line, link, observer)?;
        ports.insert(number, port.counters.clone());
        Ok(port)
    }

    fn ports(&self) -> MutexGuard<'_, BTreeMap<PortId, Vec<Arc<PortCounters>>>> {
        self.shared.carried.ports()
    }

    /// Statistics of each port.
    #[must_use]
    pub fn port_statistics(&self) -> BTreeMap<PortId, PortStatistics> {
        self.shared.carried.statistics()
    }

    /// Received frames of each port that were unusable. The log has the reasons.
    #[must_use]
    pub fn port_receive_errors(&self) -> BTreeMap<PortId, u64> {
        self.shared.carried.receive_errors()
    }

    /// Stalls and unusable frames of each port.
    #[must_use]
    pub fn port_faults(&self) -> BTreeMap<PortId, PortFaults> {
        self.shared.carried.faults()
    }

    /// The pipeline's packet counters, over all workers and all programs since the start.
    #[must_use]
    pub fn pipeline_statistics(&self) -> WorkerStats {
        let in_kernel = self.shared.collect_from_kernel();
        let mut sum = WorkerStats { received: in_kernel, sent: in_kernel, ..WorkerStats::default() };
        for worker in &self.shared.worker_stats {
            sum += *worker.lock();
        }
        sum
    }

    /// The packets among them that took the [kernel path](SwitchBuilder::kernel_path).
    #[must_use]
    pub fn kernel_packets(&self) -> u64 {
        self.shared.collect_from_kernel() + crate::pipeline::internal::kernel::forced_packets()
    }

    /// Statistics of the P4Runtime server.
    #[must_use]
    pub fn server_statistics(&self) -> ServerStatistics {
        let (open_streams, streams) = self.control.controllers.stream_counts();
        let (writes, updates) = (self.control.writes.read(), self.control.updates.read());
        ServerStatistics { open_streams, streams, writes, updates }
    }

    /// Number of frames received by each worker.
    #[must_use]
    pub fn worker_received(&self) -> Vec<u64> {
        let mut received = vec![0; self.workers.count()];
        for counters in self.ports().values() {
            received.iter_mut().zip(counters).for_each(|(n, worker)| *n += worker.read().received_frames);
        }
        received
    }

    /// Starts the replay of capture file ports after `wait`. Without this call, they receive no frames.
    pub fn replay_after(&self, wait: Duration) {
        self.replay.begin_after(wait);
        self.shared.wake_all();
    }

    /// Sets the link state of a port, as seen by group members that watch it and by replicas with backups. No effect if
    /// the port does not exist. The state of an interface is overwritten by the next poll.
    pub fn set_port_up(&self, number: PortId, up: bool) {
        if self.ports().contains_key(&number) {
            self.shared.port_states.set(number, up);
        }
    }

    /// The link states of all ports, which are updated as they change.
    #[must_use]
    pub fn port_states(&self) -> &Arc<PortStates> {
        &self.shared.port_states
    }

    /// Frames, packet-ins and digest lists of the whole switch, sent to the controller or dropped.
    #[must_use]
    pub fn statistics(&self) -> SwitchStatistics {
        self.shared.counters.read()
    }

    /// Loads a program (BMv2 JSON) with its P4Info, like a controller's VERIFY_AND_COMMIT without a cookie.
    ///
    /// # Errors
    /// The program has an unsupported feature, or the P4Info does not match it.
    pub fn load_pipeline(&self, p4info: P4Info, json: Vec<u8>) -> Result<(), SwitchError> {
        let config = v1::ForwardingPipelineConfig { p4info: Some(p4info), p4_device_config: json, cookie: None };
        let pipeline = self.shared.load(config)?;
        self.shared.restore_registers(&pipeline);
        self.shared.commit(Arc::new(pipeline));
        Ok(())
    }

    /// The live pipeline.
    #[must_use]
    pub fn pipeline(&self) -> Option<Arc<ForwardingPipeline>> {
        self.shared.live.load_full()
    }

    /// Serves P4Runtime on a listener until `shutdown` completes. The packet threads run until the switch is dropped.
    ///
    /// # Errors
    /// The server has failed.
    pub async fn serve(&self, listener: TcpListener, shutdown: impl Future<Output = ()>) -> Result<(), ServeError> {
        self.serve_at(listener.into(), None, shutdown).await
    }

    /// As [`Switch::serve`], with TLS.
    ///
    /// # Errors
    /// The certificate or key is invalid, or the server has failed.
    pub async fn serve_tls(
        &self,
        listener: TcpListener,
        tls: &Tls,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), ServeError> {
        let acceptor = Acceptor::new("the P4Runtime server", tls, Refusals::default());
        self.serve_by(acceptor.map_err(|e| ServeError::Tls(e.to_string()))?, listener, shutdown).await
    }

    /// As [`Switch::serve_tls`]. A clone of the acceptor can replace the certificate while the server runs.
    ///
    /// # Errors
    /// The server has failed.
    pub async fn serve_by(
        &self,
        acceptor: Acceptor,
        listener: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), ServeError> {
        self.serve_at(listener.into(), Some(acceptor), shutdown).await
    }

    /// As [`Switch::serve`] and [`Switch::serve_by`], at a listener that may admit only some users.
    #[doc(hidden)]
    pub async fn serve_at(
        &self,
        listener: crate::internal::Listener,
        acceptor: Option<Acceptor>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), ServeError> {
        server::serve(Arc::clone(&self.control), listener, acceptor, shutdown).await
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Release);
        self.shared.wake_all();
        self.workers.join();
        // After the workers, so that the last pass has all their writes.
        drop(self.saver.take());
    }
}

#[cfg(test)]
mod tests;
