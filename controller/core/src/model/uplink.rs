//! The capacity of a gateway's uplink, as a second limit on the bandwidth that it promises.
//!
//! A *metalink* is a host's virtual link with a promised rate, for the time of a lease. It takes that rate from its
//! *access link*, but the metalinks of all access links also share the uplink. A *claim* is the request for a metalink;
//! one that *waits* has capacity reserved for it (`lease.rs`).
//!
//! Only a gateway's own controller knows the rates of its ports, but any controller may propose a claim. So the gateway
//! replicates the capacity by `Command::SetUplinkCapacity`, and each claim is checked against both limits in one step.
//! The capacity may fall below the promised rates: leases that exist go on then, and no rate grows.

use dmux_wire::GatewayId;

use super::capacity::LinkTotals;
use super::metalink::{Metalink, Owner};
use super::{LinkKey, Model, Refusal, Reply};

/// The capacity of an uplink and the promises on it, in bit/s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UplinkUse {
    /// Maximum sum of the rates of the gateway's metalinks.
    pub capacity: u64,
    /// The sum of their rates.
    pub promised: u64,
    /// Reserved for waiting long-term claims.
    pub waiting: u64,
}

impl UplinkUse {
    /// `None` if the rate of the gateway's uplink is unknown.
    pub fn of(model: &Model, gateway: GatewayId) -> Option<Self> {
        Some(Self {
            capacity: *model.state.access.uplinks.get(&gateway)?,
            promised: model.total_at(gateway, LinkTotals::promised),
            waiting: model.waiting_at(gateway).map(|(_, waiting)| waiting.rate).fold(0, u64::saturating_add),
        })
    }

    /// The rate that a new metalink could get.
    pub fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.promised).saturating_sub(self.waiting)
    }
}

impl Model {
    /// Sets the capacity of a gateway's uplink in bit/s, or removes the limit.
    pub(super) fn set_uplink_capacity(&mut self, gateway: GatewayId, capacity: Option<u64>) -> Result<Reply, Refusal> {
        self.known_gateway(gateway)?;
        match capacity {
            Some(capacity) => self.state.access.uplinks.insert(gateway, capacity),
            None => self.state.access.uplinks.remove(&gateway),
        };
        Ok(Reply::Done)
    }

    /// The sum of one total over all access links of a gateway.
    pub(super) fn total_at(&self, gateway: GatewayId, total: impl Fn(&LinkTotals) -> u64) -> u64 {
        self.totals.links_of(gateway).map(total).fold(0, u64::saturating_add)
    }

    /// The highest rate that the uplink has for the metalink of `owner`, a host and its network, in bit/s; `None`
    /// without a limit. That metalink's current rate always fits, unless its lease has to yield to a waiting claim.
    pub(super) fn available_on_uplink(&self, link: &LinkKey, owner: &Owner) -> Option<u64> {
        let uplink = UplinkUse::of(self, link.gateway)?;
        let own = self.metalink_of(owner);
        let of_others = uplink.promised.saturating_sub(own.map_or(0, |own| own.rate));
        let taken = of_others.saturating_add(self.reserved_on_uplink(link, owner));

        let retained = own.map_or(0, Metalink::retained_rate);
        Some(uplink.capacity.saturating_sub(taken).max(retained))
    }
}
