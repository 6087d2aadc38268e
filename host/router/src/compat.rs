//! Traits that types of earlier releases had. The locks that were added since guard values that a panic leaves usable.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::{RouterDaemon, UdpTransport};

impl<T: UnwindSafe, S: UnwindSafe> UnwindSafe for RouterDaemon<T, S> {}
impl<T: RefUnwindSafe, S: RefUnwindSafe> RefUnwindSafe for RouterDaemon<T, S> {}
impl RefUnwindSafe for UdpTransport {}
