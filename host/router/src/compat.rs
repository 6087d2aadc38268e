//! Auto traits that released types must keep.
//!
//! These types contain locks, so the compiler does not derive unwind safety for them. They have it all the same,
//! because a panic leaves the values in those locks usable.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::{RouterDaemon, UdpTransport};

impl<T: UnwindSafe, S: UnwindSafe> UnwindSafe for RouterDaemon<T, S> {}
impl<T: RefUnwindSafe, S: RefUnwindSafe> RefUnwindSafe for RouterDaemon<T, S> {}
impl RefUnwindSafe for UdpTransport {}
