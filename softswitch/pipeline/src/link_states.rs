//! The link state of the switch's ports, as the data plane sees it.

use std::collections::BTreeMap;

use crate::entry::Watch;

/// Whether each port is up. `None` until ports are reported: then every port exists and is up.
#[derive(Debug, Clone, Default)]
pub(crate) struct LinkStates(Option<BTreeMap<u16, bool>>);

impl From<BTreeMap<u16, bool>> for LinkStates {
    /// Ports that are not listed do not exist.
    fn from(ports: BTreeMap<u16, bool>) -> Self {
        Self(Some(ports))
    }
}

impl LinkStates {
    pub(crate) fn all(&self) -> BTreeMap<u16, bool> {
        self.0.clone().unwrap_or_default()
    }

    pub(crate) fn is_up(&self, port: u16) -> bool {
        self.0.as_ref().is_none_or(|ports| ports.get(&port).is_some_and(|up| *up))
    }

    fn exists(&self, port: u16) -> bool {
        self.0.as_ref().is_none_or(|ports| ports.contains_key(&port))
    }

    /// Whether a port can be watched. 0 always can, because controllers set it for "no port" (P4Runtime §18.1) even
    /// where no port has that number.
    pub(super) fn can_watch(&self, port: u16) -> bool {
        port == 0 || self.exists(port)
    }

    /// Whether a member with this watched port, if any, can be selected.
    pub(super) fn is_selectable(&self, watch: Option<Watch>) -> bool {
        watch.is_none_or(|w| self.is_up(w.port) || (w.port == 0 && !self.exists(0)))
    }
}
