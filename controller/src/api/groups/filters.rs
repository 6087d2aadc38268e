//! The `Filters` service (proto/dmux/api/v1/filters.proto).

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_api::v1::filters_client::FiltersClient;
use dmux_api::v1::filters_server::Filters;
use dmux_api::v1::{self, GetRequest};
use tonic::{Request, Response, Status};

use crate::api::backend;
use crate::api::names::GatewayNames;
use crate::api::proposal::propose;
use crate::api::services::GroupsService;
use crate::internal::Ipv6View;
use crate::internal::plan::filter_entry;
use crate::model::{Command, Level};
use crate::switch::router_counters;

/// Deadlines for this gateway's switch, and for other controllers.
const READ_WITHIN: Duration = Duration::from_secs(1);
const PEER_DEADLINE: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl Filters for GroupsService {
    async fn set_filter(&self, request: Request<v1::Filter>) -> Result<Response<v1::Filter>, Status> {
        let filter = request.into_inner();
        let service = filter.service.parse().map_err(Status::invalid_argument)?;
        let clients = self.clients(&filter.clients).await?;
        backend::up_to_date(&self.store, self.within).await?;
        backend::require_format(&self.store, Level::V23).await?;
        if filter.allowed.is_none() && self.store.read(|r| !r.filters().contains_key(&(service, clients))) {
            return Err(Status::not_found("there is no such filter; `dmux get filters` lists all"));
        }
        propose(
            &self.store,
            Command::SetFilter { at: self.wall.unix_ms(), service, clients, is_allowed: filter.allowed },
            self.within,
        )
        .await?;
        Ok(Response::new(filter))
    }

    async fn get_filters(&self, request: Request<GetRequest>) -> Result<Response<v1::FilterList>, Status> {
        let (filters, names) = self.store.read(|r| (r.filters().clone(), GatewayNames::of(r)));
        if filters.is_empty() {
            return Ok(Response::new(v1::FilterList::default()));
        }

        let missing =
            |gateway, why: &str| format!("the counters of gateway {} are missing: {why}", names.name(gateway));
        let keys: Vec<_> =
            filters.keys().map(|&(service, clients)| filter_entry(service, clients, true).key()).collect();
        let session = self.session.borrow().clone();
        let own =
            async { tokio::time::timeout(READ_WITHIN, router_counters::packets(&session?, &keys)).await.ok()?.ok() }
                .await;
        let mut silent = Vec::from_iter(own.is_none().then(|| missing(self.gateway, "its switch cannot be read")));

        let ask = |_, peer| async {
            let answer =
                FiltersClient::new(peer).get_filters(GetRequest { local: true, ..GetRequest::default() }).await;
            answer.map(Response::into_inner).map_err(|status| status.message().to_owned())
        };
        let answers =
            if request.get_ref().local { Vec::new() } else { self.call_other_gateways(PEER_DEADLINE, ask).await };
        let mut elsewhere = BTreeMap::<_, u64>::new();
        for (gateway, answer) in answers {
            let list = answer
                .unwrap_or_else(|why| v1::FilterList { filters: Vec::new(), silent: vec![missing(gateway, &why)] });
            silent.extend(list.silent);
            list.filters
                .into_iter()
                .for_each(|filter| *elsewhere.entry((filter.service, filter.clients)).or_default() += filter.packets);
        }

        let filters = filters.into_iter().zip(&keys).map(|(((service, clients), is_allowed), key)| {
            let name = (self.store.read(|r| Ipv6View(r).revealed(service)), clients.to_string());
            let packets = own.iter().filter_map(|own| own.get(key)).chain(elsewhere.get(&name)).sum();
            v1::Filter { service: name.0, clients: name.1, allowed: Some(is_allowed), packets }
        });
        Ok(Response::new(v1::FilterList { filters: filters.collect(), silent }))
    }
}
