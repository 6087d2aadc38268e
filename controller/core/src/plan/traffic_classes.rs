//! The entries of `traffic_class`: queues and DSCP of the packets that do not leave by a metalink.
//!
//! | packets | queue | DSCP |
//! | --- | --- | --- |
//! | from a metalink, within its rate | that of the access links | the site's, on the way to a router |
//! | vital: the controller's, answers to probes and to ARP | the next lower one, because strangers can cause them; the port's shaper serves it first within its [reserve](crate::site::lines::Reserves) | |
//! | others with the site's DSCP | 0 | 0, except in transit from a WAN port, where the network's edge has checked it |

use dmux_tables::internal::{Dscp, PortRole, Priority, Priority8, Ternary, TrafficClassAction, TrafficClassKey};
use dmux_wire::GatewayId;

use super::{Entry, SiteConfig};
use crate::model::Model;
use crate::site::lines::vital_queue;

/// Values of `Path` in p4src/include/headers.p4.
const TRANSIT: u8 = 0;
const TUNNEL: u8 = 1;
const REFLECT: u8 = 3;
const ARP: u8 = 8;
const DSCP_MASK: u128 = 0xfc;

/// The keys of a site's file that decide its classes, besides the access links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrafficClasses {
    pub metalink_dscp: Option<Dscp>,
    pub has_port_rates: bool,
}

impl TrafficClasses {
    /// `None` for a site that needs no priorities. Its switch may have only queue 0.
    pub(super) fn entries(self, site: &SiteConfig, model: &Model, gateway: GatewayId) -> Option<Vec<Entry>> {
        use TrafficClassAction::{Mark, SetQueue};

        let has_links = !site.access_links.is_empty() && model.access_links_of(gateway).next().is_some();
        let highest = if has_links || self.has_port_rates {
            site.access_links.iter().map(|link| link.queue).max().unwrap_or(Priority8::MAX)
        } else {
            self.metalink_dscp.map(|_| 0)?
        };
        let queue = Priority8::new(highest)?;
        let vital = SetQueue { queue: Priority8::new(vital_queue(site).unwrap_or(highest).min(highest))? };

        let any = TrafficClassKey {
            priority: Priority::of::<10>(),
            path: Ternary::<u8>::ANY,
            port_role: Ternary::<u8>::ANY,
            conforming: Ternary::<bool>::ANY,
            dscp_ecn: Ternary::<u8>::ANY,
        };
        let own = TrafficClassKey { priority: Priority::of::<30>(), ..any };
        let conforming = TrafficClassKey { priority: Priority::of::<40>(), conforming: Ternary::exact(true), ..any };
        let mut entries = vec![
            (conforming, SetQueue { queue }),
            (TrafficClassKey { port_role: Ternary::exact(PortRole::Cpu as u8), ..own }, vital),
            (TrafficClassKey { path: Ternary::exact(REFLECT), ..own }, vital),
            (TrafficClassKey { path: Ternary::exact(ARP), ..own }, vital),
        ];

        if let Some(dscp) = self.metalink_dscp {
            let best_effort = Priority8::new(0)?;
            let claimed = TrafficClassKey { dscp_ecn: Ternary::new(dscp.get() << 2, DSCP_MASK)?, ..any };
            let to_router =
                TrafficClassKey { priority: Priority::of::<50>(), path: Ternary::exact(TUNNEL), ..conforming };
            let port_role = Ternary::exact(PortRole::Wan as u8);
            let transit =
                TrafficClassKey { priority: Priority::of::<20>(), path: Ternary::exact(TRANSIT), port_role, ..claimed };
            entries.push((to_router, Mark { queue, dscp }));
            entries.push((transit, SetQueue { queue: best_effort }));
            entries.push((claimed, Mark { queue: best_effort, dscp: Dscp::new(0)? }));
        }
        Some(entries.into_iter().map(Entry::from).collect())
    }
}
