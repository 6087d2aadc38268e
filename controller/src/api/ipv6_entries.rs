//! For `dmux explain`: the entries that only the packets of an IPv6 client hit, in the switch and in the plan.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use dmux_api::v1;
use dmux_controller_core::model::filters::Service;
use dmux_p4rt::client::Session;
use dmux_tables::internal::{
    Ipv6AddressKey, Ipv6GroupFilterKey, Ipv6GuardKey, Ipv6ProtocolFilterKey, Ipv6RouteKey, Ipv6SourceKey,
};
use dmux_wire::internal::twin;
use thiserror::Error;
use tokio::sync::mpsc;

use super::backend;
use super::proofs::proof_of;
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::internal::explain::Lookup;
use crate::switch::io;

/// Why the entries cannot be compared.
#[derive(Debug, Error)]
pub(super) enum NoEntries {
    #[error("the switch cannot be read: {0}")]
    Switch(String),
    #[error("{}", .0.message())]
    Plan(#[from] tonic::Status),
}

/// An IPv6 client's packets to a service.
#[derive(Clone, Copy)]
pub(super) struct Ipv6Visit {
    pub client: Ipv6Addr,
    pub service: Service,
    /// The service's address in each family.
    pub address: Ipv6Addr,
    pub twin: Ipv4Addr,
}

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
    pub async fn read(self, session: &Session, inputs: &mpsc::Sender<Input>) -> Result<Ipv6Entries, NoEntries> {
        let guard = Lookup::longest_ipv6(self.client, |src| Ipv6GuardKey { src }.into());
        let address = Lookup::longest_ipv6(self.address, |dst| Ipv6AddressKey { dst }.into());
        let source = Lookup::one(Ipv6SourceKey { twin: self.twin });
        // As in ipv6/leave.p4.
        let share = twin::group_client(self.client.into()).octets()[0] & 7;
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

async fn compare(session: &Session, inputs: &mpsc::Sender<Input>, lookup: Lookup) -> Result<v1::Proof, NoEntries> {
    let in_switch = io::best_entry(session, &lookup).await.map_err(NoEntries::Switch)?;

    let keys = lookup.keys().to_vec();
    let (planned, _clock) = backend::actor(inputs, |reply| Input::Membership(Membership::Planned(keys, reply))).await?;
    let planned: BTreeMap<_, _> = planned.into_iter().flatten().map(|entry| (entry.key(), entry)).collect();

    Ok(proof_of(&lookup, in_switch, lookup.best(|key| planned.get(key).copied())))
}
