//! Packets on which the switch clears expired flows, before its clock wraps around and they look alive again
//! (p4src/arch/v1model/flows.p4).

use dmux_controller_core::internal::path_checks::frames;
use dmux_tables::Table;
use dmux_tables::internal::SecondChanceTable;
use dmux_wire::Ipv4Prefix;

use crate::actor::context::Context;

/// Time for one set of cells. A round takes 18 hours for each flow address, so 12 days at most.
const STEP_MS: u64 = 4_000;

#[derive(Debug, Default)]
pub(super) struct FlowSweep {
    /// Counted by the wall clock, so that a round goes on after a restart.
    last_step: u64,
}

impl FlowSweep {
    pub fn tick(&mut self, cx: &mut Context) {
        let step = cx.clock.unix_ms() / STEP_MS;
        if std::mem::replace(&mut self.last_step, step) == step {
            return;
        }

        // Programs without that table would count the packet as a drop.
        let can_sweep = cx.sizes.contains_key(&SecondChanceTable::TABLE_ID) && cx.reconciler.is_fully_programmed();
        if can_sweep && cx.state.read(|model| model.has_groups()) {
            let addresses = cx.config.gateway.flow_addresses.unwrap_or(Ipv4Prefix::host(cx.config.gateway.address));
            frames::sweep(addresses, step).into_iter().for_each(|sweep| cx.send_as_received(sweep));
        }
    }
}
