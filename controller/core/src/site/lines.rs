//! Calculates how fast the gateway may send at each port, and how much of that it may promise to endpoints.
//!
//! A *line* is the link behind a port, which may be slower than the port. A *metalink* is a channel with a promised
//! rate. Priorities keep that promise only where the queue forms, so the gateway sends no faster than the line carries.
//!
//! An uplink that metalinks use is divided as follows. *Vital* packets are those that keep the gateway working, such as
//! ARP and probes. A class may use what the others leave, except the kernel's part.
//!
//! ```text
//!   │◀──────────────── metalinks: 75 % ────────────────▶│ their headers │ best effort │ vital │ kernel │
//!                                                              8 %            10 %       5 %     2 %
//! ```

use std::collections::BTreeMap;

use dmux_tables::Priority8;
use dmux_wire::GatewayId;

use super::{PortRole, SiteConfig};
use crate::model::{AccessLink, Model};

/// The lowest rate of a line in bit/s. Below it, a single frame would delay the answers to endpoints too long.
pub(crate) const MIN_LINE_RATE: u64 = 100_000;
/// The part of any line in which vital packets precede metalinks: ARP, neighbour discovery, probes and all that the
/// controller sends through its switch. It is limited, because strangers can cause such packets.
pub const VITAL_PERCENT: u32 = 5;
/// The part of an uplink that best-effort packets get in any case, also beside metalinks that are full of short
/// packets.
pub const BEST_EFFORT_PERCENT: u32 = 10;
/// The queue with the lowest priority.
const BEST_EFFORT_QUEUE: u32 = 0;
/// The part of an uplink that a software switch leaves idle. The kernel sends BFD, BGP and Raft beside the switch, and
/// on a line that the switch fills they would wait in a queue that knows no priorities.
const KERNEL_PERCENT: u32 = 2;
/// The part of an uplink that is promised to metalinks.
const METALINK_PERCENT: u32 = 75;
/// Bytes that a metalink's frame takes on the uplink beyond those that its rate counts: 36 of the tunnel's headers, and
/// 24 of Ethernet's preamble, check sequence and gap.
const TUNNEL_GROWTH: u32 = 60;
/// The shortest average frame with which all metalinks get their rates at once.
const MIN_AVERAGE_FRAME: u32 = 576;
// The metalinks' part, with the growth by their headers, must fit beside the other parts.
const _: () = assert!(
    METALINK_PERCENT * (MIN_AVERAGE_FRAME + TUNNEL_GROWTH)
        <= (100 - VITAL_PERCENT - BEST_EFFORT_PERCENT - KERNEL_PERCENT) * MIN_AVERAGE_FRAME
);
/// What a line must carry for its metalinks, in percent of their rates. Vital packets take up to 5 % of it. Each frame
/// also takes 24 bytes that its rate does not count, which is 4 % of [`MIN_AVERAGE_FRAME`].
const LINE_PERCENT_OF_RATES: u64 = 110;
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
    let mut total_promised = 0_u64;
    for metalink in model.metalinks_of(gateway) {
        let port = metalink.endpoint.port;
        if !site.access_links.iter().any(|link| link.ports.contains(&port)) {
            continue;
        }
        let line = lines.entry(port).or_default();
        line.promised = line.promised.saturating_add(metalink.rate);
        // This is calculated anew for each metalink, so the final value is that for the sum of all.
        line.rate = model.access_link(&metalink.link).map(|link| lan_rate(link, line.promised));
        total_promised = total_promised.saturating_add(metalink.rate);
    }

    // Routes may send all metalinks over any one uplink.
    if total_promised > 0 {
        let uplinks = site.ports.iter().filter(|port| port.role == PortRole::Wan);
        lines.extend(uplinks.map(|port| (port.number, Line { rate: None, promised: total_promised })));
    }
    for (port, rate) in rates {
        lines.entry(*port).or_default().rate = Some(*rate);
    }
    lines
}

/// The rate of a LAN's port that has none configured, at which metalinks have `promised` in all. The capacity is all
/// that the LAN is known to carry, so the rate is higher only as far as the metalinks need that.
fn lan_rate(link: &AccessLink, promised: u64) -> u64 {
    // If the link lends its unused capacity to metalinks, they may fill all of it.
    let of_metalinks = if link.lend_unused { link.capacity } else { promised };
    needed_line_rate(of_metalinks).max(link.capacity).max(MIN_LINE_RATE)
}

/// The lowest rate of a line on which metalinks with these rates in all do not queue, in bit/s.
pub fn needed_line_rate(rates: u64) -> u64 {
    (rates / 100).saturating_mul(LINE_PERCENT_OF_RATES)
}

/// The maximum sum of the rates of a site's metalinks; `None` if no uplink has a known rate. `rates` are the configured
/// ones and `speeds` those that the switch reports, by port. All are in bit/s. The slowest uplink counts, because
/// routes may move all metalinks to it.
pub fn uplink_capacity(site: &SiteConfig, rates: &BTreeMap<u16, u64>, speeds: &BTreeMap<u16, u64>) -> Option<u64> {
    let uplinks = site.ports.iter().filter(|port| port.role == PortRole::Wan);
    let slowest = uplinks.flat_map(|port| [rates.get(&port.number), speeds.get(&port.number)]).flatten().min()?;
    Some(slowest / 100 * u64::from(METALINK_PERCENT))
}

/// The queue of vital packets. It is just below the queues of metalinks, so vital packets precede those only within
/// their reserve. `None` if metalinks use the queues 0 and 1, which leaves no queue between them and best effort in
/// queue 0.
pub(crate) fn vital_queue(site: &SiteConfig) -> Option<u8> {
    if site.access_links.is_empty() {
        return Some(Priority8::MAX - 1);
    }
    let lowest = site.access_links.iter().map(|link| link.queue).filter(|queue| *queue > 1).min()?;
    Some(lowest - 1)
}

/// The parts of a line that metalinks cannot take, in percent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reserves {
    /// By queue: the part in which the queue precedes all others.
    pub of_queues: BTreeMap<u32, u32>,
    /// The part that the switch leaves idle.
    pub of_kernel: u32,
}

impl Line {
    /// The reserves of this line behind a port. A LAN keeps none for best effort, because its operator has set the
    /// capacity that metalinks may fill.
    pub fn reserves(&self, site: &SiteConfig, port: u16) -> Reserves {
        let mut reserves = Reserves::default();
        if self.promised == 0 {
            return reserves;
        }

        if let Some(queue) = vital_queue(site) {
            reserves.of_queues.insert(queue.into(), VITAL_PERCENT);
        }
        if site.ports.iter().any(|known| known.number == port && known.role == PortRole::Wan) {
            reserves.of_queues.insert(BEST_EFFORT_QUEUE, BEST_EFFORT_PERCENT);
            reserves.of_kernel = KERNEL_PERCENT;
        }
        reserves
    }
}
