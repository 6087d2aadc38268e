//! The link state of the switch's ports, as the switch has last reported it to the data plane. It serves P4Runtime's
//! two kinds of failover:
//! - A member of an action selector's group may *watch* a port. Packets do not select it while that port is down.
//! - A replica of a multicast group or clone session may have backups, which replace it while its port is down.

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
    /// The existing ports, and whether each is up; empty until ports are reported.
    pub(crate) fn all(&self) -> BTreeMap<u16, bool> {
        self.0.clone().unwrap_or_default()
    }

    /// Whether a port exists and is up.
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
        let Some(Watch { port, .. }) = watch else { return true };
        let means_no_port = port == 0 && !self.exists(0);
        means_no_port || self.is_up(port)
    }
}
