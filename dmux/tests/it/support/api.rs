//! Blocking client of a controller's API.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::registry_client::RegistryClient;
use dmux_api::v1::{self, Event, ExplainRequest, Explanation, GetRequest, Router, Switch, WatchRequest};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use super::{DMUX, PATIENCE, wait};

/// Blocking client of a controller's API.
pub struct Api {
    address: SocketAddr,
    runtime: tokio::runtime::Runtime,
    channel: Channel,
    client: DmuxClient<Channel>,
}

impl Api {
    pub fn new(address: SocketAddr) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        let channel = {
            let _guard = runtime.enter();
            endpoint.timeout(Duration::from_secs(5)).connect_lazy()
        };
        Self { address, runtime, channel: channel.clone(), client: DmuxClient::new(channel) }
    }

    /// Whether `dmux status` has a finding of this kind whose cause contains the text. `None` if it is incomplete.
    fn has_finding(&self, kind: &str, text: &str) -> Option<bool> {
        let output =
            Command::new(DMUX).args(["status", "-o", "json", "--api", &self.address.to_string()]).output().ok()?;
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        let findings = report["findings"].as_array()?;
        let is_meant =
            |finding: &serde_json::Value| finding["kind"] == kind && finding["cause"].to_string().contains(text);
        findings.iter().all(|finding| finding["kind"] != "unchecked").then(|| findings.iter().any(is_meant))
    }

    /// Waits for such a finding.
    pub fn finds(&self, kind: &str, text: &str) {
        wait(&format!("the finding {kind}: {text}"), || self.has_finding(kind, text).filter(|has| *has));
    }

    /// Waits until there is no such finding.
    pub fn finds_no(&self, kind: &str, text: &str) {
        wait(&format!("the end of the finding {kind}: {text}"), || self.has_finding(kind, text).filter(|has| !has));
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn switch(&self) -> Option<Switch> {
        let mut client = self.client.clone();
        let answer =
            self.runtime.block_on(client.get_switches(GetRequest { local: true, ..GetRequest::default() })).ok()?;
        answer.into_inner().switches.pop()
    }

    pub fn gateways(&self) -> Option<Vec<v1::Gateway>> {
        let mut client = self.client.clone();
        Some(self.runtime.block_on(client.get_gateways(GetRequest::default())).ok()?.into_inner().gateways)
    }

    pub fn routers(&self) -> Option<Vec<Router>> {
        let mut client = self.client.clone();
        Some(self.runtime.block_on(client.get_routers(GetRequest::default())).ok()?.into_inner().routers)
    }

    pub fn explain(&self, request: ExplainRequest) -> Result<Explanation, tonic::Status> {
        let mut client = self.client.clone();
        self.runtime.block_on(client.explain(request)).map(tonic::Response::into_inner)
    }

    pub fn watch(&self) -> Streaming<Event> {
        let mut client = self.client.clone();
        self.runtime.block_on(client.watch(WatchRequest {})).expect("a stream").into_inner()
    }

    /// Waits for an event for which `take` returns a value.
    pub fn next<T>(&self, events: &mut Streaming<Event>, what: &str, mut take: impl FnMut(&Event) -> Option<T>) -> T {
        let found = async {
            loop {
                let event = events.message().await.expect(what).unwrap_or_else(|| panic!("{what}: the stream ended"));
                if let Some(found) = take(&event) {
                    return found;
                }
            }
        };
        let found = self.runtime.block_on(async { tokio::time::timeout(PATIENCE, found).await });
        found.unwrap_or_else(|_| panic!("{what}: not within {PATIENCE:?}"))
    }

    /// Calls the `Registry` service.
    pub fn registry<T>(
        &self,
        call: impl AsyncFnOnce(&mut RegistryClient<Channel>) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, tonic::Status> {
        let mut client = RegistryClient::new(self.channel.clone());
        self.runtime.block_on(call(&mut client)).map(tonic::Response::into_inner)
    }

    /// Creates or renames a group, as soon as the cluster takes changes.
    pub fn put_group(&self, address: &str, name: &str) {
        let mut client = GroupsClient::new(self.channel.clone());
        let group = v1::Group { address: address.into(), name: name.into(), ..v1::Group::default() };
        wait("the group is changed", || self.runtime.block_on(client.put_group(group.clone())).ok());
    }

    /// Names of the services, by gRPC reflection.
    pub fn services(&self) -> Vec<String> {
        let mut client = ServerReflectionClient::new(self.channel.clone());
        let ask = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let answer = self.runtime.block_on(async {
            let answers = client.server_reflection_info(tokio_stream::once(ask)).await.expect("reflection");
            answers.into_inner().message().await.expect("an answer").expect("an answer before the end")
        });
        match answer.message_response {
            Some(MessageResponse::ListServicesResponse(list)) => list.service.into_iter().map(|s| s.name).collect(),
            other => panic!("no list of services but {other:?}"),
        }
    }

    /// Waits until the switch is synchronised with its plan.
    pub fn synced(&self) -> Switch {
        wait("the switch holds its plan", || self.switch().filter(|s| s.state == "synced"))
    }
}
