//! The `Filters` service, behind `dmux filter` and `dmux get filters` (proto/dmux/api/v1/filters.proto).
//!
//! A filter allows or denies a prefix of clients the use of a service, which is a tunnelled protocol or an anycast
//! group (a load-balanced address and port). Filters are in the replicated state. Each switch counts the packets that
//! hit them, and the list adds up those counts.
//!
//! A request with `local` gets only this switch's counts. Counts that are missing are no error: the answer's field
//! `silent` gets a sentence about them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use dmux_api::v1::filters_client::FiltersClient;
use dmux_api::v1::filters_server::Filters;
use dmux_api::v1::{self, GetRequest};
use tonic::{Request, Response, Status};

use crate::api::backend;
use crate::api::names::GatewayNames;
use crate::api::other_controllers::CallError;
use crate::api::proposal::propose;
use crate::api::services::GroupsService;
use crate::calls::PeerChannel;
use crate::internal::Ipv6View;
use crate::internal::model::{Command, Level};
use crate::internal::plan::{Key, filter_entry};
use crate::switch::router_counters;

/// Deadline for reading the counters of this gateway's switch.
const READ_WITHIN: Duration = Duration::from_secs(1);
/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl Filters for GroupsService {
    /// Sets a filter, or removes it if the message has no `allowed`.
    async fn set_filter(&self, request: Request<v1::Filter>) -> Result<Response<v1::Filter>, Status> {
        let filter = request.into_inner();
        let service = filter.service.parse().map_err(Status::invalid_argument)?;
        let clients = self.parse_any_prefix(&filter.clients).await?;

        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        backend::require_format(&self.store, Level::V23).await?;
        let is_removal = filter.allowed.is_none();
        if is_removal && !self.store.read(|r| r.filters().contains_key(&(service, clients))) {
            return Err(Status::not_found("there is no such filter; `dmux get filters` lists all"));
        }

        let command = Command::SetFilter { at: self.wall.unix_ms(), service, clients, is_allowed: filter.allowed };
        propose(&self.store, command, self.proposal_deadline).await?;
        Ok(Response::new(filter))
    }

    async fn get_filters(&self, request: Request<GetRequest>) -> Result<Response<v1::FilterList>, Status> {
        let (filters, names) = self.store.read(|r| (r.filters().clone(), GatewayNames::of(r)));
        let mut list = v1::FilterList::default();
        if filters.is_empty() {
            return Ok(Response::new(list));
        }

        // The key of a filter's entry in the switch does not depend on its action.
        let any_action = true;
        let keys: Vec<_> =
            filters.keys().map(|&(service, clients)| filter_entry(service, clients, any_action).key()).collect();
        let packets_here = self.read_packet_counts(&keys).await;
        if packets_here.is_none() {
            list.silent.push(missing_counters(&names.name(self.gateway), "its switch cannot be read"));
        }
        let packets_here = packets_here.unwrap_or_default();

        // By the texts of service and clients.
        let mut packets_elsewhere = BTreeMap::<(String, String), u64>::new();
        if !request.get_ref().local {
            for (gateway, answer) in self.call_other_gateways(PEER_DEADLINE, |_, peer| filters_of(peer)).await {
                match answer {
                    Ok(theirs) => {
                        list.silent.extend(theirs.silent);
                        for filter in theirs.filters {
                            *packets_elsewhere.entry((filter.service, filter.clients)).or_default() += filter.packets;
                        }
                    }
                    Err(why) => list.silent.push(missing_counters(&names.name(gateway), why)),
                }
            }
        }

        for (((service, clients), is_allowed), key) in filters.into_iter().zip(&keys) {
            // A group with only an IPv6 address is shown with that, and not with the IPv4 address that stores it.
            let service = self.store.read(|r| Ipv6View(r).revealed(service));
            let clients = clients.to_string();
            let here = packets_here.get(key).unwrap_or(&0);
            let elsewhere = packets_elsewhere.get(&(service.clone(), clients.clone())).unwrap_or(&0);
            list.filters.push(v1::Filter { service, clients, allowed: Some(is_allowed), packets: here + elsewhere });
        }
        Ok(Response::new(list))
    }
}

impl GroupsService {
    /// The packets that have hit these entries of this gateway's switch. `None` if it cannot be read in time.
    async fn read_packet_counts(&self, keys: &[Key]) -> Option<BTreeMap<Key, u64>> {
        let session = self.session.borrow().clone()?;
        let counts = tokio::time::timeout(READ_WITHIN, router_counters::packets(&session, keys)).await;
        counts.ok()?.ok()
    }
}

async fn filters_of(peer: PeerChannel) -> Result<v1::FilterList, CallError> {
    let request = GetRequest { local: true, ..GetRequest::default() };
    Ok(FiltersClient::new(peer).get_filters(request).await?.into_inner())
}

fn missing_counters(gateway: &str, why: impl Display) -> String {
    format!("the counters of gateway {gateway} are missing: {why}")
}
