//! For `dmux explain`: the entries that only the packets of an IPv6 client hit, in the switch and in the plan.
//!
//! A switch translates such a packet to IPv4 when it enters, and translates the answer back. Inside the switch, a
//! service's IPv6 address is represented by an IPv4 address, its twin.
//!
//! ```text
//!   guard ─▶ address ─▶ filter ─▶ the entries that IPv4 packets hit, too ─▶ source ─▶ route
//!   └─────── entering ────────┘                                             └─ leaving ─┘
//! ```
//!
//! The guard checks the client's source address. The address entry maps the service's address to its twin, and the
//! source entry maps it back. The filter allows or denies the client at this service, which is either a protocol's
//! routers or an anycast group. The route leads the answer to the client.
//!
//! The plan is the set of entries that the controller wants the switch to have. Each entry from the switch is returned
//! beside the planned one, and the API calls such a pair a proof.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use dmux_api::v1;
use dmux_controller_core::model::filters::Service;
use dmux_p4rt::client::Session;
use dmux_tables::internal::{
    Ipv6AddressKey, Ipv6GroupFilterKey, Ipv6GuardKey, Ipv6ProtocolFilterKey, Ipv6RouteKey, Ipv6SourceKey,
};
use dmux_wire::internal::twin;
use tokio::sync::mpsc;

use super::backend;
use super::proofs::{NoProof, proof_of};
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::internal::explain::Lookup;
use crate::switch::io;

/// Mask of the bits of a client's hash that select one of the routes of a prefix.
const ROUTE_SHARE_MASK: u8 = 7;

/// An IPv6 client's packets to a service.
#[derive(Clone, Copy)]
pub(super) struct Ipv6Visit {
    pub client: Ipv6Addr,
    pub service: Service,
    /// The service's IPv6 address.
    pub address: Ipv6Addr,
    pub twin: Ipv4Addr,
}

/// The entries of one visit, each beside the planned one.
pub(super) struct Ipv6Entries {
    /// Before the translation to IPv4.
    entering: Vec<v1::Proof>,
    /// For the answers.
    leaving: Vec<v1::Proof>,
    /// Whether the switch has the service's address.
    pub has_address: bool,
}

impl Ipv6Entries {
    /// Puts these entries around those that both families hit.
    pub fn around(self, shared: Vec<v1::Proof>) -> Vec<v1::Proof> {
        [self.entering, shared, self.leaving].concat()
    }
}

impl Ipv6Visit {
    /// Reads the entries from the switch, and asks the actor for the planned ones.
    pub async fn read(self, session: &Session, inputs: &mpsc::Sender<Input>) -> Result<Ipv6Entries, NoProof> {
        let guard = Lookup::longest_ipv6(self.client, |src| Ipv6GuardKey { src }.into());
        let address = Lookup::longest_ipv6(self.address, |dst| Ipv6AddressKey { dst }.into());
        let source = Lookup::one(Ipv6SourceKey { twin: self.twin });
        // A prefix has a route for each of eight shares of the clients. The share comes from the client's stand-in, an
        // IPv4 address that is a hash of its IPv6 address, as in p4src/arch/v1model/ipv6/leave.p4.
        let share = twin::group_client(self.client.into()).octets()[0] & ROUTE_SHARE_MASK;
        let route = Lookup::longest_ipv6(self.client, |dst| Ipv6RouteKey { share, dst }.into());

        let compare = async |lookup| compare(session, inputs, lookup).await;
        let guard = compare(guard).await?;
        let address = compare(address).await?;
        Ok(Ipv6Entries {
            has_address: !address.in_switch.is_empty(),
            entering: vec![guard, address, compare(self.filter()).await?],
            leaving: vec![compare(source).await?, compare(route).await?],
        })
    }

    fn filter(self) -> Lookup {
        Lookup::longest_ipv6(self.client, |client| match self.service {
            Service::Protocol(protocol) => Ipv6ProtocolFilterKey { protocol, client }.into(),
            Service::Group(group) => {
                let protocol = group.transport.number();
                let dst_port = group.address.port();
                Ipv6GroupFilterKey { dst: self.twin, protocol, dst_port, client }.into()
            }
        })
    }
}

async fn compare(session: &Session, inputs: &mpsc::Sender<Input>, lookup: Lookup) -> Result<v1::Proof, NoProof> {
    let in_switch = io::best_entry(session, &lookup).await.map_err(NoProof::unreadable)?;

    // The plan is read by exact keys, so a longest-prefix match asks for one key of each prefix length.
    let keys = lookup.keys().to_vec();
    let (planned, _clock) =
        backend::ask_actor(inputs, |reply| Input::Membership(Membership::Planned(keys, reply))).await?;
    let planned: BTreeMap<_, _> = planned.into_iter().flatten().map(|entry| (entry.key(), entry)).collect();

    Ok(proof_of(&lookup, in_switch, lookup.best(|key| planned.get(key).copied())))
}
