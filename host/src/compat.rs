//! Names of earlier releases, for programs that use this crate.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::router::{RouterDaemon, UdpTransport};

pub mod direct {
    pub use crate::dsr::*;
}

pub mod dsr {
    pub use crate::dsr::DsrInterface as Direct;
}

pub mod endpoint {
    pub use crate::endpoint::{
        ActiveMetalink as Held, EndReason as Gone, MetaframeCounters as Carried, MetalinkRequest as Wanted,
        RetryPolicy as Timers,
    };
}

pub mod namespace {
    pub use crate::namespace::NetNamespace as Machine;
}

pub mod router {
    pub use crate::router::{RetryPolicy as Timers, ReturnPath as Way};
}

pub mod router_ipv6 {
    pub use crate::router::ipv6::ClientLocation as Known;
}

pub mod tunnel {
    pub use crate::tunnel::PacketCounters as Carried;
}

// Earlier releases had these traits. The locks that were added since guard values that a panic leaves usable.
impl<T: UnwindSafe, S: UnwindSafe> UnwindSafe for RouterDaemon<T, S> {}
impl<T: RefUnwindSafe, S: RefUnwindSafe> RefUnwindSafe for RouterDaemon<T, S> {}
impl RefUnwindSafe for UdpTransport {}
