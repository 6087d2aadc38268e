//! The entries of the table `traffic_class`, which gives packets their egress queue and DSCP. `gateway.rs` adds them to
//! the plan.
//!
//! A *metalink* is a host's virtual link with a promised rate, and its packets within that rate are *conforming*. They
//! keep their promise only if they come first at each port. (Packets that leave by a metalink get their queue from its
//! own entry.) The first matching row applies:
//!
//! | priority | packets | queue | DSCP |
//! | --- | --- | --- | --- |
//! | 50 | conforming, on the way to a protocol router | the highest of the access links | set to `metalink_dscp` |
//! | 40 | other conforming ones | the same | unchanged |
//! | 30 | *vital*: the controller's, and answers to probes and to ARP | the next lower one | unchanged |
//! | 20 | with `metalink_dscp`, in transit from a WAN port | 0 | unchanged, because the network's edge has checked it |
//! | 10 | all others with `metalink_dscp` | 0 | cleared |
//!
//! Vital packets rank below conforming ones, because strangers can cause them. But the port's shaper serves them first
//! within a [reserve](crate::site::lines::Reserves).

use dmux_tables::internal::{Dscp, PortRole, Priority, Priority8, Ternary, TrafficClassAction, TrafficClassKey};
use dmux_wire::GatewayId;

use super::{Entry, SiteConfig};
use crate::model::Model;
use crate::site::lines::vital_queue;

/// A packet's way through the switch: `TRANSIT`, `TUNNEL`, `REFLECT` and `ARP` of `Path` in p4src/include/headers.p4.
const PATH_TRANSIT: u8 = 0;
const PATH_TO_ROUTER: u8 = 1;
const PATH_PROBE_ANSWER: u8 = 3;
const PATH_ARP: u8 = 8;
/// The bits of the DSCP in the IP header's byte, above the two of ECN.
const DSCP_MASK: u128 = 0xfc;

/// The settings of a gateway that decide about queues and DSCP, besides those of its access links.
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

        let highest_number = self.highest_queue(site, model, gateway)?;
        let queue = Priority8::new(highest_number)?;
        let to_vital_queue =
            SetQueue { queue: Priority8::new(vital_queue(site).unwrap_or(highest_number).min(highest_number))? };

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
            (TrafficClassKey { path: Ternary::exact(PATH_PROBE_ANSWER), ..vital }, to_vital_queue),
            (TrafficClassKey { path: Ternary::exact(PATH_ARP), ..vital }, to_vital_queue),
        ];

        if let Some(dscp) = self.metalink_dscp {
            let to_router =
                TrafficClassKey { priority: Priority::of::<50>(), path: Ternary::exact(PATH_TO_ROUTER), ..conforming };
            entries.push((to_router, Mark { queue, dscp }));

            // All other packets with this DSCP lose it, except those in transit.
            let best_effort = Priority8::new(0)?;
            let with_dscp = TrafficClassKey { dscp_ecn: Ternary::new(dscp.get() << 2, DSCP_MASK)?, ..any };
            let in_transit = TrafficClassKey {
                priority: Priority::of::<20>(),
                path: Ternary::exact(PATH_TRANSIT),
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
