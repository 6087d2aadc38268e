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
/// The bits of the DSCP in the IP header's byte, above the two of ECN.
const DSCP_MASK: u128 = 0xfc;

/// The keys of a site's file that decide its classes, besides the access links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrafficClasses {
    /// The DSCP that marks conforming packets from metalinks on their way to a router.
    pub metalink_dscp: Option<Dscp>,
    /// Some port has a configured rate, and so a shaper.
    pub has_port_rates: bool,
}

impl TrafficClasses {
    /// The entries. `None` for a site that needs no priorities, whose switch may have only queue 0.
    pub(super) fn entries(self, site: &SiteConfig, model: &Model, gateway: GatewayId) -> Option<Vec<Entry>> {
        use TrafficClassAction::{Mark, SetQueue};

        let highest = self.highest_queue(site, model, gateway)?;
        let queue = Priority8::new(highest)?;
        let to_vital_queue = SetQueue { queue: Priority8::new(vital_queue(site).unwrap_or(highest).min(highest))? };

        let any = TrafficClassKey {
            priority: Priority::of::<10>(),
            path: Ternary::<u8>::ANY,
            port_role: Ternary::<u8>::ANY,
            conforming: Ternary::<bool>::ANY,
            dscp_ecn: Ternary::<u8>::ANY,
        };
        let vital = TrafficClassKey { priority: Priority::of::<30>(), ..any };
        let conforming = TrafficClassKey { priority: Priority::of::<40>(), conforming: Ternary::exact(true), ..any };
        let mut entries = vec![
            (conforming, SetQueue { queue }),
            (TrafficClassKey { port_role: Ternary::exact(PortRole::Cpu as u8), ..vital }, to_vital_queue),
            (TrafficClassKey { path: Ternary::exact(REFLECT), ..vital }, to_vital_queue),
            (TrafficClassKey { path: Ternary::exact(ARP), ..vital }, to_vital_queue),
        ];

        if let Some(dscp) = self.metalink_dscp {
            let to_router =
                TrafficClassKey { priority: Priority::of::<50>(), path: Ternary::exact(TUNNEL), ..conforming };
            entries.push((to_router, Mark { queue, dscp }));

            // All other packets with this DSCP lose it, except those in transit.
            let best_effort = Priority8::new(0)?;
            let with_dscp = TrafficClassKey { dscp_ecn: Ternary::new(dscp.get() << 2, DSCP_MASK)?, ..any };
            let in_transit = TrafficClassKey {
                priority: Priority::of::<20>(),
                path: Ternary::exact(TRANSIT),
                port_role: Ternary::exact(PortRole::Wan as u8),
                ..with_dscp
            };
            entries.push((in_transit, SetQueue { queue: best_effort }));
            entries.push((with_dscp, Mark { queue: best_effort, dscp: Dscp::new(0)? }));
        }
        Some(entries.into_iter().map(Entry::from).collect())
    }

    /// The queue of conforming packets from metalinks; `None` if the site needs neither queues nor marks.
    fn highest_queue(self, site: &SiteConfig, model: &Model, gateway: GatewayId) -> Option<u8> {
        let has_links = !site.access_links.is_empty() && model.access_links_of(gateway).next().is_some();
        if has_links || self.has_port_rates {
            Some(site.access_links.iter().map(|link| link.queue).max().unwrap_or(Priority8::MAX))
        } else if self.metalink_dscp.is_some() {
            Some(0)
        } else {
            None
        }
    }
}
