//! The back door for `dmux-softswitch`, the crate that builds a whole switch around this pipeline. It re-exports the
//! rest of this crate to applications, but not these items, so they may change in any release.
//!
//! They are free functions, and not methods of a released type such as [`Dataplane`], because applications could call a
//! method, too. A *cell* is one element of a P4 register array.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64};

use crate::{ActionCall, Dataplane, Program, TableIx, Worker};

pub use crate::exec::kernel;
pub use crate::exec::train::process_train;
pub use crate::numbers::cut_number;
pub use crate::prefetch::{CACHE_LINE, prefetch, prefetch_address};
pub use crate::tables::saved_page::SavedPage;

/// Widths in bits of the standard metadata that replication writes; 0 for a field that the program does not have.
#[derive(Debug, Clone, Copy)]
pub struct ReplicationWidths {
    pub egress_port: u32,
    pub multicast_group: u32,
    pub priority: u32,
}

impl ReplicationWidths {
    /// The widths in this program.
    pub fn of(program: &Program) -> Self {
        let std_meta = &program.std_meta;
        Self {
            egress_port: std_meta.egress_port.map_or(0, |field| field.width),
            multicast_group: std_meta.mcast_grp.map_or(0, |field| field.width),
            priority: std_meta.priority.map_or(0, |field| field.width),
        }
    }
}

/// The ports that the data plane knows, and whether each is up.
pub fn port_states(dataplane: &Dataplane) -> BTreeMap<u16, bool> {
    dataplane.replication().ports()
}

/// A register's cells. `None` if it does not exist, or is wider than 64 bits.
pub fn narrow_cells(dataplane: &Dataplane, register: usize) -> Option<&[AtomicU64]> {
    dataplane.registers.get(register)?.narrow_cells()
}

/// The words of a register of any width. Empty if it does not exist.
pub fn register_words(dataplane: &Dataplane, register: usize) -> &[AtomicU64] {
    dataplane.registers.get(register).map_or(&[], |register| register.all_words())
}

/// The default action that the program gives a table.
pub fn initial_default_action(program: &Program, table: TableIx) -> Option<&ActionCall> {
    program.defaults.get(table.0)?.call.as_ref()
}

/// A variable in which a worker stores the queue priority of each frame just before it passes the frame to the `out`
/// callback of [`Worker::process`]. The released signature of that callback has no parameter for it.
pub fn sent_priority(worker: &Worker) -> Arc<AtomicU8> {
    Arc::clone(&worker.sent_priority)
}

/// Lets the data plane of a new program use the same cells as the old one, for each register with the same name, size
/// and width. So these keep their contents when the program is replaced.
pub fn share_registers(new: &mut Dataplane, old: &Dataplane) {
    new.share_registers(old);
}

/// Whether `new` has the cells of this register of `old`.
pub fn shares_register(new: &Dataplane, old: &Dataplane, register: usize) -> bool {
    let Some(cells) = old.registers.get(register) else { return false };
    new.registers.iter().any(|other| Arc::ptr_eq(cells, other))
}
