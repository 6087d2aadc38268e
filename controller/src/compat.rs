//! Names of earlier releases, for programs that use this crate. Those of the core's modules are in its `compat.rs`.

use crate::runtime::{ActorView, SimulatedController};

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

impl SimulatedController {
    #[deprecated(note = "renamed to `inspect`")]
    pub async fn look<T: Send + 'static>(&self, f: impl FnOnce(ActorView<'_>) -> T + Send + 'static) -> Option<T> {
        self.inspect(f).await
    }
}
