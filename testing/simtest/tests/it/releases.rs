//! Opens directories that earlier releases have written. Each archive contains three nodes, whose cluster had all kinds
//! of state, with log entries after a snapshot (raft-store/FORMAT.md, levels).

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command as Process;
use std::sync::Arc;
use std::time::Duration;

use dmux_controller::model::{Command, Destination, Level, LinkKey, Model, Policy, RegistrationKey, Reply};
use dmux_controller::runtime::Replicated;
use dmux_raft_store::engine::SledEngine;
use dmux_raft_store::{
    Call, CallFuture, Listen, Server, Simulated, Start, Store, StoreConfig, Timing, Transport, TransportError,
};
use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use parking_lot::Mutex;
use tempfile::TempDir;

const NODES: [u64; 3] = [4, 5, 6];
/// Last applied log index of all nodes.
const APPLIED: u64 = 5_242;
/// Time of the last write, ms since the Unix epoch.
const STOPPED_AT_MS: u64 = 1_797_568_870_000;
const SOON: Duration = Duration::from_secs(30);

/// Carries calls within this process, because other programs may use the members' addresses.
#[derive(Default)]
struct InProcessTransport(Mutex<BTreeMap<String, Server>>);

impl Transport for InProcessTransport {
    fn listen(&self, addr: &str, server: Server) {
        self.0.lock().insert(addr.to_owned(), server);
    }

    fn carry(&self, addr: &str, call: Call) -> CallFuture {
        let server = self.0.lock().get(addr).cloned();
        Box::pin(async move { Ok(server.ok_or(TransportError::Unreached)?.answer(call).await) })
    }
}

fn unpack(release: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/releases/{release}.tar.gz"));
    let unpacked = Process::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(dir.path()).status().unwrap();
    assert!(unpacked.success(), "tar does not unpack {}", archive.display());
    dir
}

fn config(dir: &TempDir, node: u64, port: u16) -> StoreConfig {
    let listen = Listen::Addr(([127, 0, 0, 1], port).into());
    let mut config = StoreConfig::new(node, dir.path().join(format!("node{node}")), listen, Start::Existing);
    config.timing = Timing { heartbeat: Duration::from_millis(50), ..Timing::default() };
    config
}

fn router(n: u8) -> RegistrationKey {
    RegistrationKey { protocol: ProtocolId(41), router: std::net::SocketAddrV4::new([203, 0, 113, n].into(), 4000) }
}

/// Checks the state against the output of `dmux get` at that time.
fn check_state(model: &Model) {
    let gateways: Vec<_> = model.gateways().map(|g| (g.name.as_str(), g.node)).collect();
    assert_eq!(gateways, [("site-1", 5), ("site-2", 4), ("site-3", 6)]);
    assert!(model.gateways().all(|g| model.owner(g.id).is_some_and(|owner| owner.node == g.node && owner.epoch == 4)));
    assert!(model.gateways().all(|g| model.coordinate(g.id).is_some()));
    let config = model.config();
    assert_eq!((config.version, config.timers.keepalive_ms, config.all_pairs_up_to), (2, 200, 2));
    let protocols = [41, 42].map(|protocol| config.protocol(ProtocolId(protocol)));
    assert_eq!(protocols.map(|p| (p.policy, p.buckets)), [(Policy::ClosestRouter, 256), (Policy::Weighted, 1024)]);
    let rtts: Vec<_> = model.latencies().map(|(from, to, latency)| (from.0, to.0, latency.rtt_us)).collect();
    assert_eq!(rtts, [(1, 2, 4_263), (2, 1, 4_492)]);

    let registered: Vec<_> = model.registrations().map(|r| (r.registration.name.as_str(), r.router.0)).collect();
    assert_eq!(registered, [("r5", 11)]);
    assert!(model.registration(&router(5)).is_some_and(|r| r.registration.gateway == GatewayId(3)));
    assert!(
        model.moved_recently(&router(5), STOPPED_AT_MS)
            && model.draining().count() == 1
            && model.router_rtt(&router(5)).is_some()
    );
    let suppressed: Vec<_> = model.suppressed(STOPPED_AT_MS).map(|(key, _)| key).collect();
    assert_eq!(suppressed, [router(2), router(4), router(1)]);
    let revoked: Vec<_> = model.revocations().map(|(_, r)| (r.note.as_str(), r.routers[0].name.as_str())).collect();
    assert_eq!(revoked, [("sold", "r3")]);

    let metanets: Vec<_> = model.metanets().map(|m| (m.name.as_str(), model.shared_mli(m.id).is_some())).collect();
    assert_eq!(metanets, [("video", true), ("backup", false)]);
    let metalinks: Vec<_> = model.metalinks_of(GatewayId(1)).map(|m| (m.mli.0, m.rate, m.yields)).collect();
    assert_eq!(metalinks, [(1, 15_000_000, false), (2, 5_000_000, false), (3, 60_000_000, true)]);
    let floor = LinkKey { gateway: GatewayId(1), name: "floor".into() };
    assert_eq!((model.access_links().len(), model.link_use(&floor).waiting), (2, 70_000_000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_e1b6115_is_opened_and_goes_on() {
    let dir = unpack("e1b6115");
    // One by one, as controllers do: each must have its state without the others.
    for node in NODES {
        let store = Store::open(config(&dir, node, 0), Replicated::default()).await.unwrap();
        let mut changed = store.changed();
        let applied = tokio::time::timeout(SOON, changed.wait_for(|applied| *applied >= APPLIED)).await;
        assert!(applied.is_ok(), "node {node} has applied {}", *store.changed().borrow());
        store.read(|r| check_state(r));
        store.shutdown().await;
    }
    let wire = Arc::new(InProcessTransport::default());
    let mut stores = Vec::new();
    for (node, port) in NODES.into_iter().zip(7004..) {
        let config = config(&dir, node, port);
        let engine = Arc::new(SledEngine::open(&config.dir).unwrap());
        let simulated = Simulated { engine, sync_time: Arc::new(|| Duration::ZERO), wire: wire.clone() };
        stores.push(Store::open_simulated(simulated, config, Replicated::default()).await.unwrap());
    }
    let back = Command::Drain { at: STOPPED_AT_MS, key: router(5), draining: false };
    let (index, reply) = stores[0].propose(back, SOON).await.unwrap();
    assert_eq!((index > APPLIED, reply), (true, Reply::Done));
    for store in &stores {
        let mut changed = store.changed();
        // The level may rise before or after the write.
        let risen = changed.wait_for(|applied| *applied >= index && store.read(|r| r.level()) == Level::NEWEST);
        assert!(tokio::time::timeout(SOON, risen).await.is_ok(), "{:?}", store.status());
        store.read(|r| assert!(r.draining().next().is_none()));
    }
    for store in stores {
        store.shutdown().await;
    }
    // Opened again, in the current format.
    let store = Store::open(config(&dir, NODES[0], 0), Replicated::default()).await.unwrap();
    let video = Destination { protocol: ProtocolId(41), provider: ProviderId::ANY };
    assert!(store.read(|r| r.metanet(video).is_some()));
    store.shutdown().await;
}
