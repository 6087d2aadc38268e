//! This controller's own observations, which are not replicated.
//!
//! The controller's event loop fills a [`LocalState`] from probes, keepalives, the switch and the site's configuration.
//! Together with the replicated state it is the input of `selection/`, which picks a protocol router for each client,
//! and of `plan/`, which computes the switch's entries.
//!
//! These words describe the state of a protocol router:
//!
//! | word | meaning | field |
//! | --- | --- | --- |
//! | *dead* | its keepalives to this gateway have stopped, or it answers no checks | `dead` |
//! | *suppressed* | it has left or changed too often | `dampened` |
//! | *live* | it is neither dead nor suppressed | |
//! | *suspect* | its gateway answers no probes; the router itself may be well | `unreachable` |
//! | *draining* | it keeps its clients and gets no new ones. At first the switch *learns* who those are | `learned` |
//!
//! An *endpoint* is a host on an access LAN, and a *metalink* is its virtual link with a promised rate. An *anycast
//! group* is a load-balanced address and port, and its *members* are the backend servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::PortId;
use dmux_wire::GatewayId;

use crate::groups::{MembersByGateway, Shares};
use crate::lending::Loans;
use crate::mac_table::LanMac;
use crate::model::{Endpoint, GroupAddress, Ipv4Prefix, Registered, Registration, RegistrationKey};
use crate::site::ArpEntry;

/// This controller's own observations. Other controllers do not need them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalState {
    /// The gateway of this controller.
    pub gateway: GatewayId,
    /// Distances from this gateway's switch to the others': smoothed round-trip times plus a penalty for loss. Missing
    /// ones are taken from the replicated state.
    pub rtts: BTreeMap<GatewayId, Duration>,
    /// Gateways that do not answer probes. Their routers are suspect.
    pub unreachable: BTreeSet<GatewayId>,
    /// Dead routers, each with the sequence number of the registration that died. A registration with a higher number
    /// is alive, even before this map is updated.
    pub dead: BTreeMap<RegistrationKey, u64>,
    /// There are too many gateways to measure all pairs, so distances from coordinates take precedence over recorded
    /// round-trip times.
    pub by_coordinates: bool,
    /// Draining routers after their learning phase: the switch has learned their present clients.
    pub learned: BTreeSet<RegistrationKey>,
    /// Routers that are suppressed because they flapped (RFC 2439). The penalties are replicated, but their decay
    /// depends on the clock.
    pub dampened: BTreeSet<RegistrationKey>,
    /// The MAC table of the access LANs: each station with its port. Shared, because it may be large, unlike the other
    /// fields.
    pub stations: Arc<BTreeMap<LanMac, PortId>>,
    /// Attached endpoints of access links, which may request metalinks. Endpoints that have a metalink are in the
    /// replicated state, attached or not.
    pub attached: Arc<BTreeSet<Endpoint>>,
    /// Rates that metalinks may use beyond their promises, because other metalinks leave them unused.
    pub loans: Arc<Loans>,
    /// Members of anycast groups at this gateway.
    pub members: Arc<BTreeMap<GroupAddress, Shares>>,
    /// Numbers of members at other gateways.
    pub elsewhere: Arc<BTreeMap<GroupAddress, MembersByGateway>>,
    /// The switch's program can forward a group's clients to other gateways, and accept clients from them.
    pub proxies: bool,
    /// The switch's program supports policies of anycast groups, direct server return, and several source addresses for
    /// flows.
    pub choices: bool,
    /// Path MTUs to other gateways, by address, where they are below the next hop's MTU.
    pub path_mtus: BTreeMap<Ipv4Addr, u16>,
    /// The switch's program can redirect some of a group's clients to another group, and copy a packet to several
    /// members.
    pub scopes: bool,
    /// Source addresses of flows to members of anycast groups; `None`: the gateway's address.
    pub flow_addresses: Option<Ipv4Prefix>,
    /// Ports of the site without a link, if the switch reports links. ECMP groups skip next hops behind them while they
    /// have others.
    pub ports_down: BTreeSet<u16>,
    /// ARP entries of the next hops that the configuration gives by address, by name. ECMP groups skip those that do
    /// not answer while they have others.
    pub next_hops: BTreeMap<String, ArpEntry>,
}

/// In [`LocalState::dead`], in place of a sequence number: the router answers no checks or its keepalives are late, but
/// its registration has not expired. As the highest number, it holds for every registration of the router.
pub const NOT_EXPIRED: u64 = u64::MAX;

impl LocalState {
    /// A controller without observations.
    pub fn new(gateway: GatewayId) -> Self {
        Self {
            gateway,
            rtts: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            dead: BTreeMap::new(),
            by_coordinates: false,
            learned: BTreeSet::new(),
            dampened: BTreeSet::new(),
            stations: Arc::default(),
            attached: Arc::default(),
            loans: Arc::default(),
            members: Arc::default(),
            elsewhere: Arc::default(),
            proxies: false,
            choices: false,
            path_mtus: BTreeMap::new(),
            scopes: false,
            flow_addresses: None,
            ports_down: BTreeSet::new(),
            next_hops: BTreeMap::new(),
        }
    }

    /// The source address of this gateway's health checks of members: the first one from which they also get their
    /// clients' flows. `gateway` is the gateway's unicast address.
    #[doc(hidden)]
    pub fn check_source(&self, gateway: Ipv4Addr) -> Ipv4Addr {
        match self.flow_addresses {
            Some(prefix) if self.choices => prefix.address(),
            _ => gateway,
        }
    }

    /// Whether the router is neither dead nor suppressed. Others get clients only as a destination's last resort.
    pub fn is_live(&self, registration: &Registration) -> bool {
        !self.dampened.contains(&registration.key) && !self.is_dead(registration)
    }

    /// Whether the router's keepalives have stopped here, or it answers no checks.
    pub(crate) fn is_dead(&self, registration: &Registration) -> bool {
        self.dead.get(&registration.key).is_some_and(|&died_at| registration.sequence <= died_at)
    }

    /// Whether the router is registered at a gateway that does not answer (*suspect*, not dead).
    pub fn is_suspect(&self, registered: &Registered) -> bool {
        let at = registered.registration.gateway;
        // A gateway does not probe itself.
        at != self.gateway && self.unreachable.contains(&at)
    }
}
