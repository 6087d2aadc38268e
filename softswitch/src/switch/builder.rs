//! Configuration and start of a switch.

use std::path::PathBuf;
use std::sync::Arc;

use super::links::LinkPollers;
use super::{Switch, SwitchError};
use crate::entities::config::Compile;
use crate::pipeline::{FlowCaching, MAX_PRIORITIES, Marking, Program, Target};
use crate::ports::files::Replay;
use crate::ports::{Observe, PortId, PortSpec};
use crate::saved_registers::{Saver, StateDirectory};
use crate::server::control::Control;
use crate::shared::Shared;
use crate::trace::TraceConfig;
use crate::workers::{MAX_WORKERS, Workers};

/// The configuration of a switch.
#[derive(Debug)]
pub struct SwitchBuilder {
    device_id: u64,
    cpu_port: PortId,
    ports: Vec<PortSpec>,
    observe: Observe,
    workers: usize,
    target: Target,
    compile: Compile,
    count_tables: bool,
    kernel_path: bool,
    caching: FlowCaching,
    trace: Option<TraceConfig>,
    state_directory: Option<PathBuf>,
}

impl SwitchBuilder {
    pub(super) fn new(device_id: u64, cpu_port: PortId) -> Self {
        Self {
            device_id,
            cpu_port,
            ports: Vec::new(),
            observe: Observe::default(),
            workers: 1,
            target: Target::default(),
            compile: Program::compile_tiered,
            count_tables: false,
            kernel_path: false,
            caching: FlowCaching::On,
            trace: None,
            state_directory: None,
        }
    }

    /// Adds a port.
    #[must_use]
    pub fn port(mut self, port: PortSpec) -> Self {
        self.ports.push(port);
        self
    }

    /// Captures or logs the frames of all ports, except for ports in memory.
    #[must_use]
    pub fn observe(mut self, observe: Observe) -> Self {
        self.observe = observe;
        self
    }

    /// Number of worker threads: 1 by default, [`MAX_WORKERS`] at most. The packets of a flow stay in order. With several
    /// workers, packets of different flows run concurrently; one packet at a time accesses the registers that packets
    /// both read and write.
    #[must_use]
    pub fn workers(mut self, workers: usize) -> Self {
        self.workers = workers;
        self
    }

    /// The `egress_spec` of dropped packets: 511 by default, as in v1model. No port may have this number.
    #[must_use]
    pub fn drop_port(mut self, port: PortId) -> Self {
        self.target.drop_port = port;
        self
    }

    /// Number of priorities of each port's egress queues: 1 by default, [`MAX_PRIORITIES`] at most. A packet with a
    /// higher `priority` is dropped.
    #[must_use]
    pub fn priority_queues(mut self, priorities: u8) -> Self {
        self.target.priority_queues = priorities;
        self
    }

    /// The use of the workers' flow caches: on by default.
    #[must_use]
    pub fn flow_cache(mut self, caching: FlowCaching) -> Self {
        self.caching = caching;
        self
    }

    /// Compiles programs to machine code while they are loaded, so that their first packets have full speed. By default
    /// a program is interpreted at first: see [`Program::compile_tiered`].
    #[must_use]
    pub fn compile_at_load(mut self) -> Self {
        self.compile = Program::compile_for;
        self
    }

    /// Counts hits and misses of each table, at a cost of about a nanosecond per lookup.
    #[must_use]
    pub fn count_tables(mut self) -> Self {
        self.count_tables = true;
        self
    }

    /// Lets the kernel forward busy flows between interfaces, if the process may use eBPF. Tables and counters must then be
    /// accessed by P4Runtime, and not through [`Switch::pipeline`].
    #[must_use]
    pub fn kernel_path(mut self) -> Self {
        self.kernel_path = true;
        self
    }

    /// Traces packets. This slows down all packets, not only the traced ones.
    #[must_use]
    pub fn trace(mut self, trace: TraceConfig) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Keeps a copy of the registers in this directory, which should be in memory. The next switch with this directory and
    /// device id continues with them and with the clock, if its first program is loaded by [`Switch::load_pipeline`] or by
    /// RECONCILE_AND_COMMIT, or by dmux's controller.
    #[must_use]
    pub fn state_directory(mut self, directory: PathBuf) -> Self {
        self.state_directory = Some(directory);
        self
    }

    /// Opens the ports and starts the workers. Frames are dropped (and counted) until a pipeline is loaded.
    ///
    /// # Errors
    /// A port cannot be opened, a setting is invalid, or a thread cannot be started.
    pub fn start(self) -> Result<Switch, SwitchError> {
        let mut target = self.target;
        if self.cpu_port == target.drop_port {
            return Err(SwitchError::CpuPortIsDropPort(self.cpu_port));
        }
        if !(1..=MAX_PRIORITIES).contains(&target.priority_queues) {
            return Err(SwitchError::Priorities(target.priority_queues));
        }
        target.marking = match (&self.trace, self.count_tables) {
            (Some(_), _) => Marking::Steps,
            (None, true) => Marking::Tables,
            (None, false) => Marking::None,
        };
        self.observe.check()?;
        let workers = self.workers.clamp(1, MAX_WORKERS);
        let kernel_path = self.kernel_path && self.trace.is_none() && self.caching == FlowCaching::On;
        let directory = match &self.state_directory {
            Some(directory) => Some(Arc::new(StateDirectory::open(directory, self.device_id)?)),
            None => None,
        };
        let (shared, packet_outs) =
            Shared::new(self.cpu_port, target, self.compile, self.trace, workers, kernel_path, directory.clone())?;
        let of_saver = Arc::clone(&shared);
        let saver =
            directory.map(|directory| Saver::start(directory, move || of_saver.live.load_full())).transpose()?;
        let switch = Switch {
            control: Arc::new(Control::new(self.device_id, Arc::clone(&shared))),
            workers: Workers::start(&shared, packet_outs, self.caching)?,
            shared,
            links: LinkPollers::default(),
            observe: self.observe,
            replay: Replay::default(),
            saver,
        };
        for port in self.ports {
            switch.add_port(&port)?;
        }
        Ok(switch)
    }
}
