//! Names and types of earlier releases, so that programs which use this crate still compile. `dmux-controller-core` has
//! its own `compat.rs`.
//!
//! The modules only give old names to present items. `twin!` defines the released form of a type whose internal form
//! (in `inner`) has grown since. `inner()` converts to the internal form, and `released()` converts back, which yields
//! `None` for a value that the released form cannot express.

use dmux_controller_core::compat::Twin;
use dmux_controller_core::twin;
use dmux_p4rt::client::{Session, SessionError};
use dmux_p4rt::p4::v1::{DigestList, IdleTimeoutNotification, PacketIn};
use tokio::sync::mpsc;

use crate::plan::{self, Action, ReadBack, Update, UpdateError};
use crate::runtime::{ActorView, Parts, SimulatedController, SwitchInputs};
use crate::switch as inner;

pub mod endpoints {
    pub use crate::attachment::*;
}

pub mod programming {
    pub use crate::provisioning::*;
}

pub mod punted {
    pub use crate::arp_icmp::*;
}

pub mod routers {
    pub use crate::registration::*;
}

pub mod stations {
    pub use crate::mac_table::*;
}

pub mod watching {
    pub use crate::events::*;
}

pub mod api {
    pub use crate::api::collect_stream as whole;
}

pub mod certificates {
    pub use crate::certificates::Expiry as Ending;
}

pub mod runtime {
    pub use crate::runtime::{
        ActorView as Inside, PacketOutSink as Frames, SimulatedController as Bare, WallClock as Wall,
        preflight_check as look_around,
    };
}

twin! {
    /// An event from the switch.
    #[derive(Debug)]
    enum SwitchEvent of inner {
        Reconcile(a: plan::Event), PacketIn(a: PacketIn), Digest(a: DigestList), Idle(a: IdleTimeoutNotification),
    }
}

twin! {
    /// An event from the switch with its session's generation.
    #[derive(Debug)]
    struct SwitchInput of inner {
        generation: u64, event: SwitchEvent,
    }
}

twin! {
    /// An action for one session.
    #[derive(Debug)]
    struct SwitchAction of inner {
        generation: u64, action: Action,
    }
}

/// Reads everything that a plan contains.
pub async fn read_back(session: &Session) -> Result<ReadBack, SessionError> {
    // The switch may run a program of the caller's release, which lacks the later tables.
    let is_in = |tables: &[dmux_tables::TableInfo], id| tables.iter().any(|table| table.id == id);
    let is_released = |id| is_in(dmux_tables::TABLES, id) || !is_in(dmux_tables::internal::TABLES, id);
    Ok(Twin::released(crate::switch::io::read_back_where(session, is_released).await?).unwrap_or_default())
}

/// Writes updates of one phase; returns the outcome of each.
pub async fn write(session: &Session, updates: Vec<Update>) -> Result<Vec<Result<(), UpdateError>>, String> {
    inner::write(session, updates.inner()).await
}

impl SwitchInputs {
    /// Returns whether the controller is still running.
    pub async fn send(&self, input: SwitchInput) -> bool {
        self.deliver(input.inner()).await
    }
}

impl SimulatedController {
    /// Starts the tasks. The receiver yields the actions for the switch.
    pub fn start(parts: Parts) -> (Self, mpsc::Receiver<SwitchAction>) {
        let (controller, mut actions) = Self::spawn(parts, plan::Reconciler::limit_to_released_entries);
        let (sender, released) = mpsc::channel(actions.max_capacity());
        tokio::spawn(async move {
            while let Some(action) = actions.recv().await.and_then(SwitchAction::released)
                && sender.send(action).await.is_ok()
            {}
        });
        (controller, released)
    }

    #[deprecated(note = "renamed to `inspect`")]
    pub async fn look<T: Send + 'static>(&self, f: impl FnOnce(ActorView<'_>) -> T + Send + 'static) -> Option<T> {
        self.inspect(f).await
    }
}
