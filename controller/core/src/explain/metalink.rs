//! The two things that the operator API asks about a metalink.
//!
//! A *metalink* is a virtual link with a promised rate, from a host on an access LAN (an *endpoint*) to the network of
//! one protocol. Its frames are *metaframes*, in whose header a number, the *MLI*, identifies the metalink.
//!
//! - [`Question::by_metalink`] describes a metaframe, so that `dmux explain` can follow it through the tables.
//! - [`not_programmed`] says why the switch lacks a metalink that the cluster has granted, for lists of metalinks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::{PortId, VlanId};
use dmux_wire::{GatewayId, MacAddr};

use super::{Ingress, Question};
use crate::model::{Metalink, Mli};
use crate::plan::{Planner, Reconciler, SiteConfig};
use crate::provisioning::unprogrammable;

/// The fields by which the switch identifies the metalink of a metaframe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metaframe {
    /// The ingress port.
    pub port: PortId,
    /// The endpoint's MAC address.
    pub src: MacAddr,
    /// The VLAN id; 0 for untagged frames.
    pub vid: VlanId,
    /// The MLI.
    pub mli: dmux_tables::Mli,
}

impl Question {
    /// A question about the metaframes that an endpoint sends by a metalink, on the VLAN that its port has for
    /// metalinks (the *provisioned* one). `own` is the gateway's address. `None` for invalid port numbers and MLIs,
    /// which the model never assigns.
    pub fn by_metalink(metalink: &Metalink, site: &SiteConfig, own: Ipv4Addr) -> Option<Self> {
        let port = metalink.endpoint.port;
        let link = site.access_links.iter().find(|link| link.ports.contains(&port));
        let vid = match link {
            Some(link) => link.provisioned()?,
            // The site does not have the port, so the frame is taken as untagged.
            None => VlanId::new(0)?,
        };
        let metaframe = Metaframe {
            port: PortId::new(port)?,
            src: metalink.endpoint.mac,
            vid,
            mli: dmux_tables::Mli::new(metalink.mli.0)?,
        };

        let client = pseudo_address(metaframe.mli, metalink.link.gateway);
        Some(Self {
            client: *client.ip(),
            client_port: client.port(),
            service: own,
            destination: metalink.metanet,
            way: Ingress::Metalink(metaframe),
        })
    }
}

/// The address and port by which the switch names a metalink, which has neither: the MLI takes the place of the
/// address, and the gateway's id that of the port (p4src/metalink.p4).
pub(super) fn pseudo_address(mli: dmux_tables::Mli, GatewayId(gateway): GatewayId) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::from_bits(mli.get()), gateway)
}

/// Reason why the switch does not have one of this gateway's metalinks as planned; `None` if it does.
pub fn not_programmed(planner: &Planner, reconciler: &Reconciler, mli: Mli) -> Option<String> {
    all_not_programmed(planner, reconciler, [mli]).remove(&mli)
}

/// As [`not_programmed`], for several metalinks; lists only those that are not in the switch as planned.
pub fn all_not_programmed(
    planner: &Planner,
    reconciler: &Reconciler,
    metalinks: impl IntoIterator<Item = Mli>,
) -> BTreeMap<Mli, String> {
    let missing: Vec<_> = metalinks.into_iter().filter(|&mli| !is_programmed(planner, reconciler, mli)).collect();
    if missing.is_empty() {
        return BTreeMap::new();
    }

    // These metalinks will never be in the switch, so their grants are undone. All others are only late.
    let mut unprogrammable = unprogrammable(planner, reconciler);
    let state = reconciler.status().state.to_string();
    let mut reasons = BTreeMap::new();
    for mli in missing {
        let why = match unprogrammable.remove(&mli) {
            Some(why) => format!("{why}; the claim is rolled back"),
            None => format!("the switch does not have it as planned yet; the state of the switch is {state:?}"),
        };
        reasons.insert(mli, why);
    }
    reasons
}

fn is_programmed(planner: &Planner, reconciler: &Reconciler, mli: Mli) -> bool {
    let keys = planner.keys_of_metalink(mli);
    !keys.is_empty() && reconciler.has_as_planned(planner.plan(), &keys)
}
