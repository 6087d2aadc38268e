//! Nodes whose directories have gone back in time.

use std::net::TcpListener;
use std::time::Duration;

use dmux_raft_store::{Listen, SnapshotPolicy, Start, Status, StoppedNode, Store, StoreError};

use crate::common::files::Files;
use crate::common::{Cluster, Kv, SOON, cluster_ip, put, rarely};

/// Many election timeouts. What must not happen gets this much time.
const LONG_ENOUGH: Duration = Duration::from_secs(3);
const OFTEN: SnapshotPolicy = SnapshotPolicy { every: 20, keep: 5 };

/// Writes `count` entries, and waits until all running nodes have them. Returns the last index.
async fn write(cluster: &Cluster, count: usize) -> u64 {
    let any = cluster.nodes.values().next().unwrap();
    let mut last = 0;
    for n in 0..count {
        last = any.propose(put("k", &n.to_string()), SOON).await.unwrap().0;
    }
    for id in cluster.nodes.keys() {
        cluster.applied(*id, last).await;
    }
    last
}

/// Writes entries, and lets all nodes learn that the others have them. The leader says so in its next append.
async fn write_with_witnesses(cluster: &Cluster, count: usize) {
    write(cluster, count - 1).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let have_all = |status: &Status| status.contacts.values().all(|contact| contact.behind == Some(0));
    leader.wait_for(SOON, have_all).await.unwrap();
    write(cluster, 1).await;
}

/// Copies the directory of a node, which is stopped meanwhile.
async fn copy_of(cluster: &mut Cluster, id: u64) -> Files {
    write(cluster, 1).await;
    cluster.stop(id).await;
    let copy = Files::of(&cluster.path(id));
    cluster.restart(id).await;
    copy
}

async fn roll_back(cluster: &mut Cluster, id: u64, copy: &Files) {
    cluster.stop(id).await;
    copy.restore(&cluster.path(id));
    cluster.restart(id).await;
}

/// Adds a voter through node 1.
async fn join(cluster: &mut Cluster, id: u64, replaces: Option<u64>) {
    let start = Start::Join { seeds: vec![cluster.members[&1].clone()], replaces };
    let config = cluster.config(id, Listen::Addr("127.0.0.1:0".parse().unwrap()), start);
    let node = Store::open(config, Kv::default()).await.unwrap();
    let has_joined = |status: &Status| {
        status.voters.contains_key(&id) && replaces.is_none_or(|old| !status.voters.contains_key(&old))
    };
    node.wait_for(SOON, has_joined).await.unwrap();
    cluster.nodes.insert(id, node);
}

/// The leader and the two followers.
async fn roles(cluster: &Cluster) -> [u64; 3] {
    let leader = cluster.leader().await;
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

/// Waits until all running nodes are up to date, and compares their states.
async fn assert_agreement(cluster: &Cluster) {
    let mut states = Vec::new();
    for node in cluster.nodes.values() {
        node.linearizable(SOON).await.unwrap();
        states.push(node.read(Kv::clone));
    }
    assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_follower_catches_up_and_votes_again() {
    for (snapshots, forgotten) in [(rarely(), 1), (rarely(), 30), (OFTEN, 100)] {
        let mut cluster = Cluster::start(snapshots).await;
        let [leader, follower, _] = roles(&cluster).await;
        let copy = copy_of(&mut cluster, follower).await;
        write(&cluster, forgotten).await;

        roll_back(&mut cluster, follower, &copy).await;
        assert_agreement(&cluster).await;

        cluster.stop(leader).await;
        assert_agreement(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_leader_catches_up_from_its_successor() {
    let mut cluster = Cluster::start(OFTEN).await;
    let copy = copy_of(&mut cluster, 1).await;
    write(&cluster, 50).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].hand_over_leadership(Some(1), SOON).await.unwrap();
    write(&cluster, 5).await;

    roll_back(&mut cluster, 1, &copy).await;
    assert_agreement(&cluster).await;
    assert_eq!(cluster.nodes[&1].read(|kv| kv.map["k"].0), 56);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_knows_none_of_the_members_catches_up() {
    let mut cluster = Cluster::start(rarely()).await;
    let copy = copy_of(&mut cluster, 1).await;
    for (old, new) in [(2, 4), (3, 5)] {
        cluster.stop(old).await;
        join(&mut cluster, new, Some(old)).await;
    }
    write_with_witnesses(&cluster, 10).await;

    roll_back(&mut cluster, 1, &copy).await;
    assert_agreement(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_forgotten_a_write_elects_nobody_who_lacks_it() {
    let mut cluster = Cluster::start(rarely()).await;
    let [_, forgetful, _] = roles(&cluster).await;
    let copy = copy_of(&mut cluster, forgetful).await;
    write_with_witnesses(&cluster, 10).await;

    // Only the leader and one follower get the last write.
    let leader = cluster.leader().await;
    let lagging = 6 - leader - forgetful;
    cluster.stop(lagging).await;
    cluster.nodes[&leader].propose(put("last", "confirmed"), SOON).await.unwrap();
    cluster.stop(leader).await;
    roll_back(&mut cluster, forgetful, &copy).await;
    cluster.restart(lagging).await;
    assert!(cluster.nodes[&lagging].linearizable(LONG_ENOUGH).await.is_err(), "{:?}", cluster.statuses());

    cluster.restart(leader).await;
    assert_agreement(&cluster).await;
    assert!(cluster.nodes[&forgetful].read(|kv| kv.map.contains_key("last")));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_survivor_of_a_rollback_can_become_a_new_cluster() {
    let mut cluster = Cluster::start(rarely()).await;
    let [_, forgetful, _] = roles(&cluster).await;
    let copy = copy_of(&mut cluster, forgetful).await;
    write_with_witnesses(&cluster, 10).await;
    let leader = cluster.leader().await;
    cluster.stop(6 - leader - forgetful).await;
    roll_back(&mut cluster, forgetful, &copy).await;
    assert!(cluster.nodes[&forgetful].linearizable(LONG_ENOUGH).await.is_err(), "it waits for the third voter");
    let warning = cluster.nodes[&forgetful].rollback_warning().unwrap();
    assert!(warning.contains("waits for the other voters"), "{warning}");

    cluster.stop(leader).await;
    cluster.stop(forgetful).await;
    StoppedNode::open(&cluster.path(forgetful)).unwrap().force_new_cluster(&cluster.members[&forgetful]).unwrap();
    cluster.restart(forgetful).await;
    write(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_rolled_back_to_its_time_alone_stops_for_good() {
    let listener = TcpListener::bind((cluster_ip(), 0)).unwrap();
    let addr = listener.local_addr().unwrap();
    let members = [(1, addr.to_string())].into();
    let mut cluster = Cluster { dir: tempfile::tempdir().unwrap(), members, nodes: [].into(), snapshots: rarely() };
    let first = cluster.config(1, Listen::Bound(listener), Start::Bootstrap { members: cluster.members.clone() });
    cluster.nodes.insert(1, Store::open(first, Kv::default()).await.unwrap());
    let copy = copy_of(&mut cluster, 1).await;

    for id in [2, 3] {
        join(&mut cluster, id, None).await;
    }
    write_with_witnesses(&cluster, 10).await;

    roll_back(&mut cluster, 1, &copy).await;
    cluster.nodes[&1].wait_for(SOON, |status| status.failure.is_some()).await;
    let failure = cluster.nodes[&1].failure();
    assert!(matches!(failure, Some(StoreError::Diverged { .. })), "{failure:?}");

    cluster.stop(1).await;
    let again = Store::open(cluster.config(1, Listen::Addr(addr), Start::Existing), Kv::default()).await;
    assert!(matches!(again, Err(StoreError::Diverged { .. })), "{:?}", again.err());
    assert_agreement(&cluster).await;
    assert_eq!(cluster.nodes[&2].read(|kv| kv.map["k"].0), 11);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_majority_does_not_overwrite_what_the_third_node_has_committed() {
    let mut cluster = Cluster::start(rarely()).await;
    write(&cluster, 1).await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    let copies = [1, 2].map(|id| Files::of(&cluster.path(id)));
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    write_with_witnesses(&cluster, 10).await;
    let confirmed = cluster.nodes[&3].read(Kv::clone);

    // The two cannot know, and go on with another history.
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for (id, copy) in (1..).zip(&copies) {
        copy.restore(&cluster.path(id));
        cluster.restart(id).await;
    }
    cluster.nodes[&1].propose(put("other", "history"), SOON).await.unwrap();
    write(&cluster, 30).await;

    cluster.restart(3).await;
    assert!(cluster.nodes[&3].linearizable(LONG_ENOUGH).await.is_err(), "{:?}", cluster.statuses());
    assert_eq!(cluster.nodes[&3].read(Kv::clone), confirmed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_at_another_address_takes_over_once_the_original_stops() {
    let mut cluster = Cluster::start(rarely()).await;
    let [_, original, _] = roles(&cluster).await;
    let files = copy_of(&mut cluster, original).await;
    write_with_witnesses(&cluster, 10).await;

    let mut config = cluster.config(original, Listen::Addr("127.0.0.1:0".parse().unwrap()), Start::Existing);
    config.dir = cluster.dir.path().join("copy");
    files.restore(&config.dir);
    let copy = Store::open(config, Kv::default()).await.unwrap();
    assert!(copy.linearizable(LONG_ENOUGH * 2).await.is_err(), "the original keeps its place");

    cluster.stop(original).await;
    cluster.nodes.insert(original, copy);
    assert_agreement(&cluster).await;
}
