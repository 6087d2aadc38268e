//! Fields and traits as programs for earlier releases use them. `make compat` checks that all such uses compile; this
//! file checks their values, and what CONTRIBUTING.md recommends where two releases conflict.

use std::net::Ipv4Addr;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use dmux_api::v1;
use dmux_api::v1::nodes_server::Nodes;
use dmux_controller::config::{ApiConfig, ApiSection, GatewayConfig, GatewaySection, SwitchConfig, SwitchSection};
use dmux_raft_store::{Application, Listen, Start, Store, StoreConfig};
use tonic::{Code, Request, Response, Status};

#[test]
#[expect(deprecated, reason = "the fields are the test")]
fn the_configuration_of_a_store_has_no_limits() {
    let listen = Listen::Addr("127.0.0.1:0".parse().unwrap());
    let config = StoreConfig::new(1, "data", listen, Start::Existing);
    assert_eq!(config.level_limit, None);
    assert_eq!(config.voters_up_to, None);
}

#[test]
fn sections_have_the_fields_of_the_first_and_the_second_release() {
    let gateway = "id = 1\nname = 'berlin'\naddress = '192.0.2.1'\nflow_addresses = '192.0.2.8/30'";
    let gateway: GatewaySection = toml::from_str(gateway).unwrap();
    assert_eq!(gateway.flow_addresses, Some("192.0.2.8/30".parse().unwrap()));
    let first: &GatewayConfig = &gateway;
    assert_eq!(first.address, Ipv4Addr::new(192, 0, 2, 1));

    let switch = SwitchConfig { p4runtime: "127.0.0.1:9559".into(), device_id: 1, pipeline: "gateway".into() };
    assert!(SwitchSection::from(switch).tls.is_none());
    let api = ApiConfig { listen: "127.0.0.1:51710".parse().unwrap() };
    assert!(ApiSection::from(api).remote.is_none());
}

/// A server with the methods of the second release.
struct Server;

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Nodes for Server {
    type BackupStream = tokio_stream::Empty<Result<v1::BackupPart, Status>>;

    async fn get_nodes(&self, _: Request<v1::GetRequest>) -> Reply<v1::NodeList> {
        Ok(Response::new(Default::default()))
    }

    async fn set_vote(&self, _: Request<v1::SetVoteRequest>) -> Reply<v1::SetVoteReply> {
        Ok(Response::new(Default::default()))
    }

    async fn remove_node(&self, _: Request<v1::NodeName>) -> Reply<v1::RemoveNodeReply> {
        Ok(Response::new(Default::default()))
    }

    async fn get_certificates(&self, _: Request<v1::GetCertificatesRequest>) -> Reply<v1::Certificates> {
        Ok(Response::new(Default::default()))
    }

    async fn backup(&self, _: Request<v1::BackupRequest>) -> Reply<Self::BackupStream> {
        Ok(Response::new(tokio_stream::empty()))
    }

    async fn remove_gateway(&self, _: Request<v1::RemoveGatewayRequest>) -> Reply<v1::RemoveGatewayReply> {
        Ok(Response::new(Default::default()))
    }
}

#[tokio::test]
async fn a_server_of_an_earlier_release_answers_later_methods_as_unimplemented() {
    let status = Server.get_clock(Request::new(Default::default())).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}

#[test]
fn types_with_locks_pass_catch_unwind() {
    fn is_unwind_safe<T: UnwindSafe + RefUnwindSafe>() {}
    is_unwind_safe::<dmux_raft_store::engine::SledEngine>();
    is_unwind_safe::<dmux_softswitch::pipeline::Program>();
    is_unwind_safe::<dmux_softswitch::ports::MemoryPort>();
    is_unwind_safe::<dmux_tls::Acceptor>();
}

#[expect(dead_code, reason = "the signature is the test")]
fn proposals_are_send_although_commands_need_not_be_sync<A: Application>(
    store: &Store<A>,
    command: A::Command,
) -> impl Send {
    store.propose(command, Duration::ZERO)
}
