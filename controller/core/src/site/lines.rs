//! The lines behind a site's ports: the rates at which their queues have to form in the gateway, and the promises that
//! depend on it.

use std::collections::BTreeMap;

use dmux_wire::GatewayId;

use super::{PortRole, SiteConfig};
use crate::model::Model;

/// The lowest rate of a line in bit/s. Below it, a single frame would delay the answers to endpoints too long.
pub(crate) const MIN_LINE_RATE: u64 = 100_000;
/// The handle of the queueing discipline of `dmux site queues`, without the port's number.
const QDISC_HANDLES: u16 = 0xd000;

/// The handle by which a controller recognises the queueing discipline of a port.
pub fn qdisc_handle(port: u16) -> u16 {
    QDISC_HANDLES | port
}

/// A line that needs priorities.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Line {
    /// In bit/s. `None`: the speed of the port's interface.
    pub rate: Option<u64>,
    /// The sum of the rates of the metalinks that may use it, in bit/s.
    pub promised: u64,
}

/// The lines that metalinks use, and those with one of the configured `rates`, by port.
pub fn lines(site: &SiteConfig, rates: &BTreeMap<u16, u64>, model: &Model, gateway: GatewayId) -> BTreeMap<u16, Line> {
    let mut lines = BTreeMap::<u16, Line>::new();
    let mut all = 0_u64;
    for metalink in model.metalinks_of(gateway) {
        let port = metalink.endpoint.port;
        if !site.access_links.iter().any(|link| link.ports.contains(&port)) {
            continue;
        }
        // The capacity is all that the LAN is known to carry.
        let capacity = || model.access_link(&metalink.link).map(|link| link.capacity.max(MIN_LINE_RATE));
        let line = lines.entry(port).or_insert_with(|| Line { rate: capacity(), promised: 0 });
        line.promised = line.promised.saturating_add(metalink.rate);
        all = all.saturating_add(metalink.rate);
    }

    if all > 0 {
        let uplinks = site.ports.iter().filter(|port| port.role == PortRole::Wan);
        lines.extend(uplinks.map(|port| (port.number, Line { rate: None, promised: all })));
    }
    for (port, rate) in rates {
        lines.entry(*port).or_default().rate = Some(*rate);
    }
    lines
}
