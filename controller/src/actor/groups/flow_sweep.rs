//! Makes the switch clear the expired flows of anycast groups (p4src/arch/v1model/flows.p4). `members` calls it in each
//! run of the actor.
//!
//! The switch remembers the server of each connection in a register *cell*, with an expiry time. Its clock wraps
//! around, so a flow that expired long ago would look alive again. But a switch acts only on packets. So the controller
//! sends it a *sweep* packet every four seconds, each of which clears the expired flows in the next set of cells.

use dmux_tables::Table;
use dmux_tables::internal::SecondChanceTable;
use dmux_wire::Ipv4Prefix;

use crate::actor::context::Context;
use crate::internal::path_checks::frames;

/// Time between two sweep packets. A sweep of all cells takes 18 hours for each flow address (a source address of the
/// gateway towards servers), so 12 days at most.
const SWEEP_INTERVAL_MS: u64 = 4_000;

/// The progress of the sweep.
#[derive(Debug, Default)]
pub(super) struct FlowSweep {
    /// The number of the last sweep packet. It follows from the wall clock, so that the sweep continues after a
    /// restart.
    last_step: u64,
}

impl FlowSweep {
    /// Sends the next packet if it is due.
    pub fn tick(&mut self, cx: &mut Context) {
        let step = cx.clock.unix_ms() / SWEEP_INTERVAL_MS;
        if step == self.last_step {
            return;
        }
        self.last_step = step;

        // A program without the table `second_chance` has no sweep either, and would count the packet as a drop.
        let can_sweep =
            cx.table_sizes.contains_key(&SecondChanceTable::TABLE_ID) && cx.reconciler.is_fully_programmed();
        if !can_sweep || !cx.known_state.read(|model| model.has_groups()) {
            return;
        }
        let addresses = cx.config.gateway.flow_addresses.unwrap_or(Ipv4Prefix::host(cx.config.gateway.address));
        if let Ok(packet) = frames::sweep(addresses, step) {
            cx.send_as_received(packet);
        }
    }
}
