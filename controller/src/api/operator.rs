//! The `Dmux` service, behind `dmux get`, `explain`, `watch` and `ping --from-gateway`.
//!
//! Most calls only pass their request to the module of their subject, in `cluster/`, `routers/`, `site/` or `status/`.
//! A request with `local` asks for this gateway's part of a list alone. A `Stream…` call returns the list of its `Get…`
//! call in several messages.

use dmux_api::v1::dmux_server::Dmux;
use dmux_api::v1::{self, ExplainRequest, GetRequest, ProbeRequest, WatchRequest};
use dmux_wire::GatewayId;
use tonic::{Request, Response, Status};

use super::backend;
use super::cluster::latencies::Distances;
use super::cluster::{config, hand_over};
use super::names::gateway_name;
use super::parts::{self, Parts};
use super::routers::{explain, list, probe};
use super::services::DmuxService;
use super::site::switches::no_packet_counts;
use crate::actor::event_bus;
use crate::actor::inbox::Input;
use crate::selection::LocalState;
use crate::switch::io;

impl DmuxService {
    fn explainer(&self) -> explain::Explainer<'_> {
        explain::Explainer {
            config: self.current_config.borrow().clone(),
            store: &self.store,
            known_state: &self.known_state,
            inputs: &self.inputs,
            session: self.session(),
            client_seen: self.client_seen,
            red_counters: self.red_counters,
            snapshot: self.snapshot.borrow().clone(),
            wall: &self.wall,
        }
    }

    /// What the actor, the controller's central task, has observed of gateways and protocol routers. It is not
    /// replicated.
    async fn local_state(&self) -> Result<LocalState, Status> {
        backend::ask_actor(&self.inputs, Input::Local).await
    }

    /// The registered protocol routers. If the switch gives no packet counts, also a sentence for the answer's field
    /// `silent`, which lists what is missing.
    async fn routers(&self) -> Result<(impl Iterator<Item = v1::Router> + Send + 'static, Vec<String>), Status> {
        let counters = match self.session() {
            Some(session) => io::router_counters(&session).await.map_err(|e| e.to_string()),
            None => Err(self.snapshot.borrow().switch.detail.clone()),
        };
        let mut silent = Vec::new();
        if let Err(why) = &counters {
            silent.push(no_packet_counts(&gateway_name(&self.store, self.config.gateway_id()), why));
        }

        let counters = counters.unwrap_or_default();
        let known = list::RouterContext { local: self.local_state().await?, counters, now_ms: self.wall.unix_ms() };
        Ok((list::routers(self.known_state.clone(), known), silent))
    }

    /// The round-trip times between all gateways, or those from and to the gateway that the request names.
    fn distances(&self, request: &GetRequest) -> Result<Distances, Status> {
        let only = match u16::try_from(request.gateway) {
            Ok(0) => None,
            Ok(id) if self.store.read(|r| r.gateway(GatewayId(id)).is_some()) => Some(GatewayId(id)),
            _ => return Err(Status::not_found("there is no such gateway; GetGateways lists them")),
        };
        let peers = self.snapshot.borrow().peers.clone();
        let now_ms = self.wall.unix_ms();
        Ok(self.store.read(|r| Distances::new(r, self.config.gateway_id(), &peers, now_ms, only)))
    }
}

#[tonic::async_trait]
impl Dmux for DmuxService {
    type WatchStream = event_bus::Events;

    async fn watch(&self, _: Request<WatchRequest>) -> Result<Response<event_bus::Events>, Status> {
        self.event_subscriptions.subscribe().await.map(Response::new)
    }

    async fn get_status(&self, request: Request<GetRequest>) -> Result<Response<v1::StatusReport>, Status> {
        Ok(Response::new(self.status_report(request.into_inner()).await))
    }

    async fn get_gateways(&self, request: Request<GetRequest>) -> Result<Response<v1::Gateways>, Status> {
        Ok(Response::new(self.gateways(request.into_inner().local).await))
    }

    async fn get_routers(&self, _: Request<GetRequest>) -> Result<Response<v1::Routers>, Status> {
        let (routers, silent) = self.routers().await?;
        Ok(Response::new(v1::Routers { routers: routers.collect(), silent }))
    }

    type StreamRoutersStream = Parts<v1::Routers>;

    async fn stream_routers(&self, _: Request<GetRequest>) -> Result<Response<Parts<v1::Routers>>, Status> {
        let (routers, silent) = self.routers().await?;
        let routers = parts::split_list(routers, |routers| v1::Routers { routers, ..Default::default() });
        Ok(parts::stream(routers.chain([v1::Routers { silent, ..Default::default() }])))
    }

    async fn get_latencies(&self, request: Request<GetRequest>) -> Result<Response<v1::Latencies>, Status> {
        Ok(Response::new(self.distances(&request.into_inner())?.single_message()))
    }

    type StreamLatenciesStream = Parts<v1::Latencies>;

    async fn stream_latencies(&self, request: Request<GetRequest>) -> Result<Response<Parts<v1::Latencies>>, Status> {
        Ok(parts::stream(self.distances(&request.into_inner())?.parts()))
    }

    async fn get_config(&self, request: Request<GetRequest>) -> Result<Response<v1::Config>, Status> {
        if request.get_ref().up_to_date {
            backend::catch_up_with_cluster(&self.store, self.proposal_deadline()).await?;
        }
        Ok(Response::new(config::get(&self.store)))
    }

    async fn put_config(&self, request: Request<v1::Config>) -> Result<Response<v1::Config>, Status> {
        config::put(&self.store, &self.wall, request.into_inner(), self.proposal_deadline()).await.map(Response::new)
    }

    async fn hand_over(&self, request: Request<v1::HandOverRequest>) -> Result<Response<v1::HandOverReply>, Status> {
        hand_over::hand_over(&self.store, &self.wall, request.into_inner(), self.proposal_deadline())
            .await
            .map(Response::new)
    }

    async fn get_switches(&self, request: Request<GetRequest>) -> Result<Response<v1::Switches>, Status> {
        Ok(Response::new(v1::Switches { switches: self.switches(request.into_inner().local).await }))
    }

    type StreamSwitchesStream = Parts<v1::Switches>;

    async fn stream_switches(&self, request: Request<GetRequest>) -> Result<Response<Parts<v1::Switches>>, Status> {
        let switches = self.switches(request.into_inner().local).await.into_iter();
        Ok(parts::stream(parts::split_list(switches, |switches| v1::Switches { switches })))
    }

    async fn get_ports(&self, request: Request<GetRequest>) -> Result<Response<v1::Ports>, Status> {
        Ok(Response::new(self.ports(request.into_inner().local).await))
    }

    async fn drain_gateway(
        &self,
        request: Request<v1::DrainGatewayRequest>,
    ) -> Result<Response<v1::DrainGatewayReply>, Status> {
        self.set_draining(request.into_inner()).await.map(Response::new)
    }

    async fn get_announcements(&self, request: Request<GetRequest>) -> Result<Response<v1::Announcements>, Status> {
        Ok(Response::new(self.announcements(request.into_inner().local).await))
    }

    async fn get_next_hops(&self, request: Request<GetRequest>) -> Result<Response<v1::NextHops>, Status> {
        Ok(Response::new(self.next_hops(request.into_inner().local).await?))
    }

    async fn get_differences(&self, request: Request<v1::SwitchName>) -> Result<Response<v1::Differences>, Status> {
        self.differences(request.into_inner()).await
    }

    async fn sync_switch(&self, request: Request<v1::SwitchName>) -> Result<Response<v1::Differences>, Status> {
        self.correct_switch(request.into_inner()).await
    }

    async fn get_changes(&self, request: Request<GetRequest>) -> Result<Response<v1::Changes>, Status> {
        Ok(Response::new(self.changes(request.into_inner().local).await))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<v1::Explanation>, Status> {
        self.explainer().explain(request.into_inner()).await.map(Response::new)
    }

    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<v1::ProbeAnswer>, Status> {
        probe::probe(&self.explainer(), &self.probes, request.into_inner()).await.map(Response::new)
    }
}
