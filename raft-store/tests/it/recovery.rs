//! A cluster whose majority is lost, and a member that moves.

use std::net::TcpListener;
use std::time::Duration;

use dmux_raft_store::{Listen, SnapshotPolicy, Start, StoppedNode, Store, StoreError};

use crate::common::{Cluster, Kv, SOON, put, rarely};

const KEYS: usize = 30;
/// Longer than an election, and than the pause between a member's attempts to reach the others.
const A_WHILE: Duration = Duration::from_secs(3);

/// A cluster with keys, whose nodes 2 and 3 have stopped.
async fn survivor(snapshots: SnapshotPolicy) -> Cluster {
    let mut cluster = Cluster::start(snapshots).await;
    for key in 0..KEYS {
        let (index, _) = cluster.nodes[&1].propose(put(&key.to_string(), "old"), SOON).await.unwrap();
        cluster.applied(1, index).await;
    }
    cluster.stop(2).await;
    cluster.stop(3).await;
    cluster
}

/// The number of keys in a cluster that is restored from a backup.
async fn restored_keys(cluster: &Cluster, id: u64, backup: &[u8]) -> usize {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    Store::<Kv>::restore(&cluster.path(id), id, &listener.local_addr().unwrap().to_string(), backup).unwrap();
    let store = Store::open(cluster.config(id, Listen::Bound(listener), Start::Existing), Kv::default()).await.unwrap();
    store.linearizable(SOON).await.unwrap();
    let keys = store.read(|kv| kv.map.len());
    store.shutdown().await;
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_without_a_snapshot_is_backed_up_while_it_runs_and_when_it_has_stopped() {
    let mut cluster = survivor(rarely()).await;
    let running = cluster.nodes[&1].local_backup().unwrap();
    assert!(matches!(StoppedNode::open(&cluster.path(1)).err(), Some(StoreError::InUse { .. })));
    cluster.stop(1).await;
    let stopped = StoppedNode::open(&cluster.path(1)).unwrap().backup(Kv::default()).unwrap();
    assert_eq!(restored_keys(&cluster, 8, &running).await, KEYS);
    assert_eq!(restored_keys(&cluster, 9, &stopped).await, KEYS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_becomes_a_new_cluster_that_the_old_nodes_cannot_enter() {
    for snapshots in [rarely(), SnapshotPolicy { every: 1, keep: 0 }] {
        let mut cluster = survivor(snapshots).await;
        cluster.stop(1).await;
        StoppedNode::open(&cluster.path(1)).unwrap().force_new_cluster(&cluster.members[&1]).unwrap();
        StoppedNode::open(&cluster.path(1)).unwrap().mark_restored(Kv::default()).unwrap();
        cluster.restart(1).await;
        let new = cluster.nodes[&1].clone();
        new.propose(put("new", ""), SOON).await.unwrap();

        // The old nodes are a majority of their own cluster, and call the survivor's address.
        cluster.restart(2).await;
        cluster.restart(3).await;
        let _ = cluster.nodes[&2].propose(put("stale", ""), A_WHILE).await;
        tokio::time::sleep(A_WHILE).await;
        assert_eq!(new.status().voters.into_keys().collect::<Vec<_>>(), [1]);
        assert!(new.is_leader() && new.read(|kv| !kv.map.contains_key("stale")));
        assert!([2, 3].iter().all(|id| cluster.nodes[id].read(|kv| !kv.map.contains_key("new"))));

        for id in [2, 3] {
            cluster.nodes[&id].wait_for(SOON, |status| status.role == dmux_raft_store::Role::Stopped).await;
            assert_eq!((cluster.nodes[&id].replaced_by(), cluster.nodes[&id].has_quorum()), (Some(1), false));
        }
        assert_eq!(new.retired_nodes(), [2, 3]);

        let join = Start::Join { seeds: vec![cluster.members[&1].clone()], replaces: Some(2) };
        let config = cluster.config(4, Listen::Bound(TcpListener::bind("127.0.0.1:0").unwrap()), join);
        let joined = Store::open(config, Kv::default()).await.unwrap();
        joined.wait_for(SOON, |status| status.voters.len() == 2).await.expect("node 4 has a vote");
        joined.linearizable(SOON).await.unwrap();
        assert_eq!(joined.read(|kv| kv.map.len()), KEYS + 1);

        // An old node remembers its end, and can begin a cluster of its own.
        for id in [1, 2, 3] {
            cluster.stop(id).await;
        }
        cluster.restart(2).await;
        assert_eq!(cluster.nodes[&2].replaced_by(), Some(1));
        cluster.stop(2).await;
        StoppedNode::open(&cluster.path(2)).unwrap().force_new_cluster(&cluster.members[&2]).unwrap();
        cluster.restart(2).await;
        cluster.nodes[&2].propose(put("again", ""), SOON).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_restarts_at_another_address_is_called_there() {
    let mut cluster = Cluster::start(rarely()).await;
    cluster.stop(3).await;
    let leader = cluster.leader().await;
    let (index, _) = cluster.nodes[&leader].propose(put("missed", ""), SOON).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let moved = Store::open(cluster.config(3, Listen::Bound(listener), Start::Existing), Kv::default()).await.unwrap();
    cluster.nodes.insert(3, moved);
    cluster.applied(3, index).await;
    let recorded = cluster.nodes[&1].wait_for(SOON, |status| status.voters[&3].addr == address).await;
    assert!(recorded.is_some(), "{:?}", cluster.statuses());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_member_restores_the_majority_that_lacks_it() {
    let mut cluster = Cluster::start(rarely()).await;
    let leader = cluster.leader().await;
    let followers: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    for &id in &followers {
        cluster.stop(id).await;
    }
    // The leader's log becomes the longer one, so that the moved member cannot take over.
    let _unconfirmed = cluster.nodes[&leader].propose(put("unconfirmed", ""), Duration::from_millis(100)).await;
    assert!(cluster.nodes[&leader].wait_for(SOON, |status| status.leader.is_none()).await.is_some());

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = cluster.config(followers[0], Listen::Bound(listener), Start::Existing);
    cluster.nodes.insert(followers[0], Store::open(config, Kv::default()).await.unwrap());
    assert!(cluster.nodes[&leader].wait_for(SOON, |status| status.leader.is_some()).await.is_some());
    let (index, _) = cluster.nodes[&leader].propose(put("confirmed", ""), SOON).await.unwrap();
    cluster.applied(followers[0], index).await;
}

/// Node 1 as a new cluster from a backup. The other two are stopped.
async fn restored_cluster() -> Cluster {
    let mut cluster = Cluster::start(rarely()).await;
    let backup = cluster.nodes[&1].backup(SOON).await.unwrap();
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    std::fs::remove_dir_all(cluster.path(1)).unwrap();
    Store::<Kv>::restore(&cluster.path(1), 1, &cluster.members[&1], &backup).unwrap();
    cluster.restart(1).await;
    cluster.nodes[&1].wait_ready(SOON).await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_beside_a_restored_cluster_is_told_to_join_and_can() {
    let cluster = restored_cluster().await;
    let start_empty = async |start| {
        std::fs::remove_dir_all(cluster.path(2)).unwrap();
        let config = cluster.config(2, Listen::Addr("127.0.0.1:0".parse().unwrap()), start);
        Store::open(config, Kv::default()).await.unwrap()
    };

    let founder = start_empty(Start::Bootstrap { members: cluster.members.clone() }).await;
    let told = async {
        while !founder.awaited_member().is_some_and(|awaited| awaited.contains("--join")) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(tokio::time::timeout(SOON, told).await.is_ok(), "{:?}", founder.awaited_member());
    founder.shutdown().await;

    let joiner = start_empty(Start::Join { seeds: vec![cluster.members[&1].clone()], replaces: None }).await;
    joiner.wait_ready(SOON).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_node_beside_a_restored_cluster_learns_why_it_is_refused() {
    let mut cluster = restored_cluster().await;
    cluster.restart(3).await;
    cluster.nodes[&3].wait_for(SOON, |status| !status.voters.is_empty()).await.unwrap();

    let refusal = cluster.nodes[&3].refusal_by_voter(SOON).await.unwrap();
    assert!(refusal.contains("has begun a new cluster"), "{refusal}");
}
