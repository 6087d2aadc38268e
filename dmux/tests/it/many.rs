//! The maximum number of routers: listings return all of them, or name the call that does.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;

use crate::support::{Gateway, PATIENCE, reserve_processors, succeed, wait};
use dmux_api::v1::GetRequest;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_controller::model::{Command, Gateway as Site, Model, Registration, RegistrationKey, Reply};
use dmux_controller::runtime::Replicated;
use dmux_raft_store::{Listen, SnapshotPolicy, Start, Store, StoreConfig};
use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::Code;

const ROUTERS: u32 = 100_000;

/// A state whose routers belong to another gateway, so that this one does not expect their keepalives.
pub fn model(routers: u32) -> Model {
    let mut model = Model::new();
    let mut apply = |command| {
        let index = model.applied() + 1;
        let reply = model.apply(index, &command);
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    };
    let unicast = Ipv4Addr::new(192, 0, 2, 9);
    let there = Site { id: GatewayId(9), name: "elsewhere".into(), unicast, api: String::new(), node: 9 };
    apply(Command::PutGateway { at: 0, gateway: there });
    for n in 0..routers {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 1).to_bits() + n);
        let registration = Registration {
            key: RegistrationKey { protocol: ProtocolId(41), router: SocketAddrV4::new(address, 4000) },
            provider: ProviderId(7),
            weight: 1,
            gateway: GatewayId(9),
            public_key: [0; 32],
            sequence: 1,
            name: format!("router-{n}.example.net"),
            registered_at: 0,
            not_after: u64::MAX,
            draining: None,
            chain: Vec::new(),
        };
        apply(Command::Register { at: 0, registration });
    }
    model
}

/// Creates the data directory of a controller with this state.
fn prepare(runtime: &Runtime, dir: &Path, address: String) {
    runtime.block_on(async {
        let start = Start::Bootstrap { members: [(1, address)].into() };
        let mut config = StoreConfig::new(1, dir, Listen::Addr("127.0.0.1:0".parse().expect("an address")), start);
        config.snapshots = SnapshotPolicy { every: 1, keep: 1 };
        let store = Store::open(config, Replicated(model(ROUTERS))).await.expect("a store");
        store.wait_ready(PATIENCE).await.expect("a leader");
        // The initial state is written to disk only with a snapshot, which needs a log entry.
        let nothing = Command::Unrevoke { at: 0, fingerprint: "00".repeat(32).parse().expect("a fingerprint") };
        store.propose(nothing, PATIENCE).await.expect("applied");
        store.wait_for(PATIENCE, |status| status.snapshot.is_some()).await.expect("a snapshot");
        store.shutdown().await;
    });
}

#[test]
#[ignore = "long"]
fn a_hundred_thousand_routers_come_through() {
    let _processors = reserve_processors();
    let mut gateway = Gateway::start(1);
    // Without a switch, because programming all routers is not part of this test.
    gateway.switch.kill();
    gateway.controller.kill();
    let runtime = Runtime::new().expect("a runtime");
    let data = gateway.dir.path().join("data1");
    std::fs::remove_dir_all(&data).expect("removed");
    prepare(&runtime, &data, gateway.cluster.to_string());
    gateway.restart_controller();
    wait("the controller lists a router", || {
        let channel = format!("http://{}", gateway.api.address());
        let client = runtime.block_on(DmuxClient::connect(channel)).ok()?;
        let mut routers = runtime.block_on(client.clone().stream_routers(GetRequest::default())).ok()?.into_inner();
        runtime.block_on(routers.message()).ok()?.filter(|part| !part.routers.is_empty())
    });

    let api = gateway.api.address().to_string();
    let shown: Value = serde_json::from_str(&succeed(&["get", "routers", "--api", &api, "-o", "json"])).expect("JSON");
    let shown = shown.as_array().expect("a list");
    assert_eq!(shown.len(), ROUTERS as usize);
    assert_eq!(shown[99_999]["name"], "router-99999.example.net");
    assert_eq!(succeed(&["get", "routers", "--api", &api]).lines().count(), 1 + ROUTERS as usize);

    // The Get call returns all routers in one message, so only a client with a raised limit accepts it.
    let (limited, raised) = runtime.block_on(async {
        let mut client = DmuxClient::connect(format!("http://{api}")).await.expect("a connection");
        let limited = client.get_routers(GetRequest::default()).await;
        (limited, client.max_decoding_message_size(64 << 20).get_routers(GetRequest::default()).await)
    });
    assert_eq!(limited.expect_err("too long").code(), Code::OutOfRange);
    assert_eq!(raised.expect("all of them").into_inner().routers.len(), ROUTERS as usize);
}
