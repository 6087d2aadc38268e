//! The options of the switch that a program is compiled for, which P4 calls the *target*. BMv2, P4's reference switch,
//! takes the first two on its command line. Here they become constants of the compiled code, so a change needs a new
//! compilation.

use crate::marks::Marking;

/// v1model's default drop port.
pub const DEFAULT_DROP_PORT: u16 = 511;
/// Maximum priorities of a port's egress queues, because `standard_metadata.priority` has three bits.
pub const MAX_PRIORITIES: u8 = 8;

/// Target options that programs are compiled for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The `egress_spec` of dropped packets (BMv2's `--drop-port`). No port has that number.
    pub drop_port: u16,
    /// Number of priorities of each port's egress queues, from 0, the lowest (BMv2's `--priority-queues`). A packet
    /// with a higher priority is dropped before egress, even if its port has no queues.
    pub priority_queues: u8,
    /// The instrumentation of programs.
    pub marking: Marking,
}

impl Default for Target {
    fn default() -> Self {
        Self { drop_port: DEFAULT_DROP_PORT, priority_queues: 1, marking: Marking::None }
    }
}
