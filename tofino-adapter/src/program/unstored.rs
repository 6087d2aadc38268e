//! Arguments of actions that the chip does not store, because the program does not use them. The gateway's program has
//! such parameters, so that its tables are the same on all switches.
//!
//! The driver reads them as 0. A controller would take such an entry for wrong, and write it again without end. So the
//! adapter remembers them. After a restart of the adapter, the controller writes each of these entries once more.

use std::collections::HashMap;

use dmux_p4rt::p4::v1;
use dmux_softswitch::pipeline::ActionCall;
use prost::Message;

/// The actions of the entries that have such arguments, by the entries' encoded keys.
#[derive(Debug, Default)]
pub(crate) struct UnstoredArguments(HashMap<Vec<u8>, ActionCall>);

impl UnstoredArguments {
    /// `key` is canonical. `call` is `None` if the entry is deleted, or if the chip stores all its arguments.
    pub(super) fn set(&mut self, key: &v1::TableEntry, call: Option<ActionCall>) {
        match call {
            Some(call) => self.0.insert(key.encode_to_vec(), call),
            None => self.0.remove(&key.encode_to_vec()),
        };
    }

    /// Adds the remembered bits to an action from the driver. `unstored` has a mask for each of its arguments.
    pub(super) fn complete(&self, key: &v1::TableEntry, call: &mut ActionCall, unstored: &[u128]) {
        let Some(written) = self.0.get(&key.encode_to_vec()).filter(|written| written.action == call.action) else {
            return;
        };
        for ((argument, written), mask) in call.args.iter_mut().zip(&written.args).zip(unstored) {
            *argument = *argument & !mask | written & mask;
        }
    }
}
