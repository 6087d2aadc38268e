//! Failover between several gateways on a LAN without BGP. The actor calls it.
//!
//! The configuration lists the gateways in their order of preference. The first one that works answers ARP requests and
//! neighbour solicitations for the anycast prefixes; the others are on *standby*. It also sends unsolicited
//! announcements, so that the hosts' caches point to it.
//!
//! A gateway works while its switch answers the probes of this one, so neither a quorum nor the other gateway's
//! controller is needed. A gateway that an operator *drains* answers only if no other one works.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_tables::PortId;
use dmux_wire::{Arp, GatewayId};

use crate::actor::context::Context;
use crate::arp_icmp::{Egress, Outgoing};
use crate::internal::{Ipv6View, icmpv6};
use crate::site::PortRole;

/// Pauses between announcements, from each change on. The last ones mend the caches after a partition.
const ANNOUNCEMENT_PAUSE: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };
/// Maximum announced addresses. Hosts ask for further ones when their entries expire.
const MAX_ANNOUNCED: usize = 256;

/// Which gateway answers, and when it announces that again.
#[derive(Debug, Default)]
pub(crate) struct ArpTakeover {
    /// The configured gateways, the preferred one first. Empty if this gateway shares no LAN.
    gateways: Vec<GatewayId>,
    /// Those of them that are reachable, with the drained ones last. The first one answers.
    ranking: Vec<GatewayId>,
    /// The pause after the next announcement.
    pause: Duration,
    next_announcement: Duration,
}

impl ArpTakeover {
    pub fn new(gateways: Vec<GatewayId>) -> Self {
        Self { gateways, ..Self::default() }
    }

    /// Follows changes of the ranking, and sends the announcements that are due. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        let mut ranking = self.gateways.clone();
        ranking.retain(|gateway| !cx.planner.local().unreachable.contains(gateway));
        ranking.retain(|gateway| cx.store.read(|replica| replica.gateway(*gateway).is_some()));
        // The sort is stable, so it only moves the drained gateways to the end.
        ranking.sort_by_key(|gateway| cx.store.read(|replica| cx.is_drained(replica, *gateway)));

        let active = *ranking.first()?;
        let is_standby = active != cx.gateway();
        if is_standby != cx.planner.is_arp_standby() {
            tracing::info!(gateway = %active, "another gateway than before answers ARP for the anycast prefix");
            cx.replan(|planner, model| planner.set_arp_standby(model, is_standby));
        }

        let is_ready = cx.reconciler.is_fully_programmed();
        // The announcements start over after each change, and once the switch is ready.
        if ranking != self.ranking || !is_ready {
            self.ranking = ranking;
            self.pause = ANNOUNCEMENT_PAUSE.min;
            self.next_announcement = now;
        }
        if is_standby || !is_ready {
            return None;
        }

        if now >= self.next_announcement {
            announce(cx);
            self.next_announcement = now + self.pause;
            self.pause = ANNOUNCEMENT_PAUSE.after(self.pause);
        }
        Some(self.next_announcement)
    }
}

/// Sends an ARP announcement (RFC 5227 §2.3), or a neighbour advertisement, for each address in use.
fn announce(cx: &mut Context) {
    let addresses: Vec<_> = cx.store.read(|replica| {
        let groups: BTreeSet<_> =
            replica.groups_from(Bound::Unbounded).map(|group| *group.address.address.ip()).collect();
        // The addresses to which the protocols' clients send, the one at which routers register, and those of groups.
        let all = replica.config().services.values().copied().chain([replica.config().registration]).chain(groups);
        // Further anycast prefixes are assigned to gateways of their own, and are not taken over.
        all.filter(|address| replica.anycast_prefix(*address).is_none()).take(MAX_ANNOUNCED).collect()
    });
    let mut ipv6_addresses = Vec::new();
    if cx.planner.ipv6().is_some() {
        cx.store.read(|replica| {
            ipv6_addresses.extend(Ipv6View(replica).addresses().map(|(_, address)| address).take(MAX_ANNOUNCED))
        });
    }

    for port in cx.config.clone().site.ports.iter().filter(|port| port.role == PortRole::Wan) {
        let Some(egress) = PortId::new(port.number).map(Egress::Port) else { continue };
        for &address in &addresses {
            cx.send(&Outgoing { egress, frame: Arp::request(port.mac, address, address).frame() });
        }
        for frame in ipv6_addresses.iter().filter_map(|address| icmpv6::announcement(port.mac, *address)) {
            cx.send(&Outgoing { egress, frame });
        }
    }
}
