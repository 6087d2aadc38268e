//! Queries to controllers.

use dmux_api::states::SwitchState;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::nodes_client::NodesClient;
use dmux_api::v1::peering_client::PeeringClient;
use dmux_api::v1::{
    Announcement, DrainGatewayRequest, ExplainRequest, Explanation, Gateway, GetRequest, Latency, Node, Peer, Router,
    Switch,
};
use dmux_lab::wait::until_async;
use tonic::transport::{Channel, Endpoint};

/// Timeout of a step's condition.
pub const PATIENCE: Duration = Duration::from_secs(15);
/// The same if it waits for switches that load the program, which takes seconds on a busy machine.
pub const LOAD_PATIENCE: Duration = Duration::from_secs(90);
/// Timeout of connecting, and of most queries.
const ANSWER: Duration = Duration::from_secs(2);

/// A controller's API.
#[derive(Debug, Clone)]
pub struct Operator {
    channel: Channel,
    /// For calls in which the controller may wait longer than [`ANSWER`] for its switch or for other controllers. They
    /// time out after [`PATIENCE`].
    patient_channel: Channel,
}

impl Operator {
    /// Connects at the first query, and again after the controller restarts.
    pub fn new(api: SocketAddr) -> anyhow::Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{api}"))?.connect_timeout(ANSWER);
        Ok(Self {
            channel: endpoint.clone().timeout(ANSWER).connect_lazy(),
            patient_channel: endpoint.timeout(PATIENCE).connect_lazy(),
        })
    }

    fn client(&self) -> DmuxClient<Channel> {
        DmuxClient::new(self.channel.clone())
    }

    fn patient_client(&self) -> DmuxClient<Channel> {
        DmuxClient::new(self.patient_channel.clone())
    }

    /// `dmux get nodes`
    pub(crate) async fn nodes(&self) -> anyhow::Result<Vec<Node>> {
        Ok(NodesClient::new(self.channel.clone()).get_nodes(GetRequest::default()).await?.into_inner().nodes)
    }

    /// `dmux get gateways`
    pub(crate) async fn gateways(&self) -> anyhow::Result<Vec<Gateway>> {
        Ok(self.client().get_gateways(GetRequest::default()).await?.into_inner().gateways)
    }

    /// `dmux get routers`
    pub(crate) async fn routers(&self) -> anyhow::Result<Vec<Router>> {
        Ok(self.client().get_routers(GetRequest::default()).await?.into_inner().routers)
    }

    /// `dmux get peers`
    pub(crate) async fn peers(&self) -> anyhow::Result<Vec<Peer>> {
        Ok(PeeringClient::new(self.channel.clone()).get_peers(GetRequest::default()).await?.into_inner().peers)
    }

    /// `dmux get latencies`
    pub(crate) async fn latencies(&self) -> anyhow::Result<Vec<Latency>> {
        Ok(self.client().get_latencies(GetRequest::default()).await?.into_inner().latencies)
    }

    /// `dmux explain`
    pub(crate) async fn explain(&self, request: ExplainRequest) -> anyhow::Result<Explanation> {
        Ok(self.patient_client().explain(request).await?.into_inner())
    }

    /// `dmux get announcements`
    pub(crate) async fn announcements(&self) -> anyhow::Result<Vec<Announcement>> {
        Ok(self.client().get_announcements(GetRequest::default()).await?.into_inner().announcements)
    }

    /// `dmux gateway drain`, or `undrain`
    pub(crate) async fn drain_gateway(&self, gateway: u32, draining: bool) -> anyhow::Result<()> {
        self.patient_client().drain_gateway(DrainGatewayRequest { gateway, draining }).await?;
        Ok(())
    }

    /// `dmux get switches --local`
    pub(crate) async fn own_switch(&self) -> anyhow::Result<Switch> {
        let answer =
            self.client().get_switches(GetRequest { local: true, ..GetRequest::default() }).await?.into_inner();
        answer.switches.into_iter().next().context("the controller has no switch")
    }
}

/// Waits until a gateway's switch has all entries of its controller's plan.
pub(crate) async fn until_synced(gateway: &dmux_lab::Gateway) -> anyhow::Result<()> {
    let operator = Operator::new(gateway.api)?;
    let synced = async || Ok((operator.own_switch().await?.state() == SwitchState::Synced).then_some(()));
    until_async(LOAD_PATIENCE, &format!("the switch of {} holds its plan", gateway.name), synced).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_explanation_and_a_drain_outlast_the_timeouts_of_two_queries() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let operator = Operator::new(silent.local_addr().unwrap()).unwrap();
        let two_queries = async { [operator.nodes().await.is_err(), operator.nodes().await.is_err()] };

        tokio::select! {
            ended = operator.explain(ExplainRequest::default()) => panic!("{ended:?}"),
            ended = operator.drain_gateway(1, true) => panic!("{ended:?}"),
            failed = two_queries => assert_eq!(failed, [true, true]),
        }
    }
}
