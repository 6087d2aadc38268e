//! Makes the switch clear expired flows, before its clock wraps around and they look alive again
//! (p4src/arch/v1model/flows.p4).
//!
//! A switch acts only on packets. So the controller sends it a *sweep* packet every four seconds, each for the next set
//! of flow cells. `members` calls it.

use dmux_tables::Table;
use dmux_tables::internal::SecondChanceTable;
use dmux_wire::Ipv4Prefix;

use crate::actor::context::Context;
use crate::internal::path_checks::frames;

/// Time for one set of cells. A round takes 18 hours for each flow address, so 12 days at most.
const STEP_MS: u64 = 4_000;

/// The progress of the sweep.
#[derive(Debug, Default)]
pub(super) struct FlowSweep {
    /// Counted by the wall clock, so that a round goes on after a restart.
    last_step: u64,
}

impl FlowSweep {
    /// Sends the next packet if it is due.
    pub fn tick(&mut self, cx: &mut Context) {
        let step = cx.clock.unix_ms() / STEP_MS;
        if step == self.last_step {
            return;
        }
        self.last_step = step;

        // Programs without that table would count the packet as a drop.
        let can_sweep = cx.sizes.contains_key(&SecondChanceTable::TABLE_ID) && cx.reconciler.is_fully_programmed();
        if !can_sweep || !cx.state.read(|model| model.has_groups()) {
            return;
        }
        let addresses = cx.config.gateway.flow_addresses.unwrap_or(Ipv4Prefix::host(cx.config.gateway.address));
        if let Ok(packet) = frames::sweep(addresses, step) {
            cx.send_as_received(packet);
        }
    }
}
