//! Three nodes in one process, with real sockets and directories.

use crate::common;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{Cluster, Kv, SOON, cluster_ip, put, rarely, wait_until_closed};
use dmux_raft_store::{
    AskError, Listen, MemberError, ProposeError, Role, SnapshotPolicy, Start, Status, Store, StoreBuilder, StoreError,
};

fn any_port() -> Listen {
    Listen::Addr("127.0.0.1:0".parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_takes_proposals_and_every_copy_agrees() {
    let cluster = Cluster::start(rarely()).await;
    let mut last = 0;
    for (id, node) in &cluster.nodes {
        let (index, count) = node.propose(put("k", &id.to_string()), SOON).await.unwrap();
        assert!(index > last);
        assert_eq!(count, *id, "each proposal was applied once");
        last = index;
    }
    for (&id, node) in &cluster.nodes {
        assert!(node.linearizable(SOON).await.unwrap() >= last);
        assert_eq!(node.read(|kv| kv.map["k"].clone()), (3, "3".to_owned()), "node {id}");
    }
    let roles: Vec<Role> = cluster.statuses().iter().map(|s| s.role).collect();
    assert_eq!(roles.iter().filter(|r| **r == Role::Leader).count(), 1, "{roles:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn proposals_that_arrive_together_are_each_answered() {
    let cluster = Cluster::start(rarely()).await;
    let mut tasks = Vec::new();
    for i in 0..300_u64 {
        let node = cluster.nodes[&(1 + i % 3)].clone();
        tasks.push(tokio::spawn(async move { node.propose(put(&format!("k{i}"), &i.to_string()), SOON).await }));
    }
    let mut indices = BTreeSet::new();
    for task in tasks {
        let (index, count) = task.await.unwrap().unwrap();
        assert_eq!(count, 1);
        indices.insert(index);
    }
    assert!(indices.len() < 300, "some shared a log entry");
    cluster.nodes[&1].linearizable(SOON).await.unwrap();
    for i in 0..300_u64 {
        assert_eq!(cluster.nodes[&1].read(|kv| kv.map[&format!("k{i}")].clone()), (1, i.to_string()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_leader_is_replaced_and_finds_its_way_back() {
    let mut cluster = Cluster::start(rarely()).await;
    let old = cluster.leader().await;
    cluster.nodes[&old].propose(put("before", "1"), SOON).await.unwrap();
    cluster.stop(old).await;
    let new = cluster.leader().await;
    assert_ne!(old, new);
    let follower = *cluster.nodes.keys().find(|id| **id != new).unwrap();
    let (index, _) = cluster.nodes[&follower].propose(put("after", "2"), SOON).await.unwrap();
    cluster.restart(old).await;
    cluster.applied(old, index).await;
    let map = cluster.nodes[&old].read(|kv| kv.map.len());
    assert_eq!(map, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_nothing_is_acknowledged_and_reads_go_on() {
    let mut cluster = Cluster::start(rarely()).await;
    let (index, _) = cluster.nodes[&1].propose(put("k", "v"), SOON).await.unwrap();
    cluster.applied(3, index).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let alone = &cluster.nodes[&3];
    let refused = alone.propose(put("k", "w"), Duration::from_millis(700)).await;
    assert!(matches!(refused, Err(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })), "{refused:?}");
    assert!(alone.linearizable(Duration::from_millis(300)).await.is_err());
    assert_eq!(alone.read(|kv| kv.map["k"].1.clone()), "v");
    // A node that starts alone has its last committed state at once, without a leader.
    cluster.stop(3).await;
    cluster.restart(3).await;
    assert_eq!(cluster.nodes[&3].read(|kv| kv.map["k"].1.clone()), "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lags_behind_the_log_catches_up_by_snapshot() {
    let mut cluster = Cluster::start(SnapshotPolicy { every: 20, keep: 5 }).await;
    let leader = cluster.leader().await;
    let lagging = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.stop(lagging).await;
    // Proposed one by one, so that each is a log entry of its own; the long values make a snapshot of several chunks.
    let value = "x".repeat(8 << 10);
    let mut last = 0;
    for i in 0..120 {
        last = cluster.nodes[&leader].propose(put(&format!("k{i}"), &value), SOON).await.unwrap().0;
    }
    let purged = cluster.nodes[&leader].wait_for(SOON, |s| s.snapshot.is_some_and(|at| at > 60)).await;
    assert!(purged.is_some(), "{:?}", cluster.statuses());
    cluster.restart(lagging).await;
    cluster.applied(lagging, last).await;
    assert_eq!(cluster.nodes[&lagging].read(|kv| kv.map.len()), 120);
    assert!(cluster.nodes[&lagging].status().snapshot.is_some(), "the node received a snapshot");
    // The node also starts from the snapshot next time.
    cluster.stop(lagging).await;
    cluster.restart(lagging).await;
    cluster.applied(lagging, last).await;
    assert_eq!(cluster.nodes[&lagging].read(|kv| kv.map["k7"].1.len()), value.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_keeps_its_state_after_a_complete_stop() {
    let mut cluster = Cluster::start(SnapshotPolicy { every: 10, keep: 2 }).await;
    let mut last = 0;
    for i in 0..35 {
        last = cluster.nodes[&1].propose(put(&format!("k{i}"), "v"), SOON).await.unwrap().0;
    }
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    for id in 1..=3 {
        cluster.applied(id, last).await;
        assert_eq!(cluster.nodes[&id].read(|kv| kv.map.len()), 35);
        assert!(
            cluster.nodes[&id].read(|kv| kv.map.values().all(|(count, _)| *count == 1)),
            "nothing was applied twice"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_voter_is_replaced_by_a_new_node_and_may_not_come_back_empty() {
    let mut cluster = Cluster::start(rarely()).await;
    cluster.nodes[&1].propose(put("k", "v"), SOON).await.unwrap();
    cluster.stop(2).await;
    std::fs::remove_dir_all(cluster.path(2)).unwrap();

    // Its old id with an empty directory: by --join, and by the command line of the first start.
    let seeds: Vec<String> = vec![cluster.members[&1].clone(), cluster.members[&3].clone()];
    let join = Start::Join { seeds: seeds.clone(), replaces: None };
    let wiped = Store::open(cluster.config(2, any_port(), join), Kv::default()).await.unwrap();
    let refused = wiped.wait_ready(SOON).await;
    assert!(matches!(&refused, Err(StoreError::JoinRefused(why)) if why.contains("never used")), "{refused:?}");
    wiped.shutdown().await;
    std::fs::remove_dir_all(cluster.path(2)).unwrap();
    let again = Start::Bootstrap { members: cluster.members.clone() };
    let wiped =
        Store::open(cluster.config(2, Listen::Addr(cluster.members[&2].parse().unwrap()), again), Kv::default()).await;
    let wiped = wiped.unwrap();
    let refused = wiped.wait_ready(SOON).await;
    assert!(matches!(&refused, Err(StoreError::Forgotten { id: 2, .. })), "{refused:?}");
    wiped.shutdown().await;

    // A new id is accepted and replaces the lost node.
    let join = Start::Join { seeds, replaces: Some(2) };
    let new = Store::open(cluster.config(4, any_port(), join), Kv::default()).await.unwrap();
    let status = new.wait_for(SOON, |s| s.voters.contains_key(&4) && !s.voters.contains_key(&2)).await;
    let status = status.unwrap_or_else(|| panic!("{:?}", new.status()));
    assert_eq!(status.voters.keys().copied().collect::<Vec<_>>(), [1, 3, 4]);
    new.linearizable(SOON).await.unwrap();
    assert_eq!(new.read(|kv| kv.map["k"].1.clone()), "v");

    // The cluster now survives the loss of another of the first three nodes.
    cluster.stop(1).await;
    // A proposal that is forwarded to the stopped leader would have an unknown outcome.
    let elected = new.wait_for(SOON, |s| s.leader.is_some_and(|leader| leader != 1)).await;
    assert!(elected.is_some(), "{:?}", new.status());
    new.propose(put("k", "w"), SOON).await.unwrap();
    new.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_holds_the_state_and_has_no_vote() {
    let cluster = Cluster::start(rarely()).await;
    cluster.nodes[&1].propose(put("k", "v"), SOON).await.unwrap();
    let seeds = cluster.members.values().cloned().collect();
    let learner = Store::open(cluster.config(9, any_port(), Start::Learn { seeds }), Kv::default()).await.unwrap();
    let status = learner.wait_ready(SOON).await.unwrap();
    assert_eq!(status.role, Role::Learner);
    assert_eq!(status.voters.len(), 3);
    learner.propose(put("k", "from the learner"), SOON).await.unwrap();
    learner.linearizable(SOON).await.unwrap();
    assert_eq!(learner.read(|kv| kv.map["k"].1.clone()), "from the learner");
    // The learner gets a vote and loses it again. Only the leader can change that.
    let leader = cluster.nodes.values().find(|node| node.is_leader()).unwrap();
    assert!(
        matches!(learner.set_voter(9, true, SOON).await, Err(MemberError::Refused(why)) if why.contains("is the leader"))
    );
    assert!(
        matches!(leader.set_voter(8, true, SOON).await, Err(MemberError::Refused(why)) if why.contains("not a member"))
    );
    for votes in [true, true, false] {
        leader.set_voter(9, votes, SOON).await.unwrap();
        let counts = |s: &Status| s.voters.contains_key(&9) == votes && s.learners.contains_key(&9) != votes;
        assert!(learner.wait_for(SOON, counts).await.is_some(), "{votes}");
    }
    learner.remove_member(9, SOON).await.unwrap();
    let gone = cluster.nodes[&1].wait_for(SOON, |s| !s.learners.contains_key(&9)).await;
    assert!(gone.is_some());
    learner.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_a_full_set_of_voters_is_a_learner() {
    let cluster = Cluster::start(rarely()).await;
    let seeds: Vec<_> = cluster.members.values().cloned().collect();
    for (id, up_to, role) in [(8, 4, Role::Follower), (9, 4, Role::Learner)] {
        let join = Start::Join { seeds: seeds.clone(), replaces: None };
        let builder = StoreBuilder::new(cluster.config(id, any_port(), join)).max_voters(Some(up_to));
        let node = builder.open(Kv::default()).await.unwrap();
        assert!(node.wait_for(SOON, |s| s.role == role && s.leader.is_some()).await.is_some(), "{id}");
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_removed_does_not_join_again() {
    let cluster = Cluster::start(rarely()).await;
    let join = Start::Join { seeds: cluster.members.values().cloned().collect(), replaces: None };
    for (id, is_up) in [(4, true), (5, false)] {
        let start = async || Store::open(cluster.config(id, any_port(), join.clone()), Kv::default()).await.unwrap();
        let node = start().await;
        assert!(node.wait_for(SOON, |s| s.voters.contains_key(&id)).await.is_some(), "{:?}", node.status());
        // Membership changes are sequential, so the join has ended after this one.
        let leader = cluster.nodes.values().find(|node| node.is_leader()).unwrap();
        leader.set_voter(id, true, SOON).await.unwrap();
        node.linearizable(SOON).await.unwrap();
        if !is_up {
            node.shutdown().await;
        }
        cluster.nodes[&1].remove_member(id, SOON).await.unwrap();
        // Repeated starts, as by a service manager.
        for node in [is_up.then_some(node), None, None] {
            let node = match node {
                Some(node) => node,
                None => start().await,
            };
            let has_ended = node.wait_for(SOON, |s| s.failure.is_some()).await.is_some();
            assert!(has_ended, "{:?}\nof {:?}", node.status(), cluster.nodes[&1].status());
            let failure = node.failure();
            assert!(matches!(failure, Some(StoreError::Removed { id: removed, .. }) if removed == id), "{failure:?}");
            node.shutdown().await;
        }
        assert_eq!(cluster.nodes[&1].status().voters.len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_with_a_corrected_address_succeeds() {
    let cluster = Cluster::start(rarely()).await;
    let join = Start::Join { seeds: cluster.members.values().cloned().collect(), replaces: None };
    let mut config = cluster.config(4, any_port(), join.clone());
    // Nothing listens there.
    config.advertise = Some("127.0.0.1:1".to_owned());
    let node = Store::open(config, Kv::default()).await.unwrap();
    let joined = cluster.nodes[&1].wait_for(SOON, |s| s.learners.contains_key(&4)).await;
    assert!(joined.is_some());
    node.shutdown().await;
    let node = Store::open(cluster.config(4, any_port(), join), Kv::default()).await.unwrap();
    assert!(node.wait_for(SOON * 2, |s| s.voters.contains_key(&4)).await.is_some(), "{:?}", node.status());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_is_a_cluster_and_its_last_voter_stays() {
    let dir = tempfile::tempdir().unwrap();
    let listener = std::net::TcpListener::bind((cluster_ip(), 0)).unwrap();
    let members = [(1, listener.local_addr().unwrap().to_string())].into();
    let config = |listen, start| {
        let mut config = dmux_raft_store::StoreConfig::new(1, dir.path().join("n"), listen, start);
        config.timing = common::timing();
        config
    };
    let start = Start::Bootstrap { members };
    let store = Store::open(config(Listen::Bound(listener), start.clone()), Kv::default()).await.unwrap();
    store.propose(put("k", "v"), SOON).await.unwrap();
    assert!(matches!(store.remove_member(1, SOON).await, Err(MemberError::Refused(_))));
    let addr = store.addr();
    store.shutdown().await;
    assert!(matches!(store.propose(put("k", "v"), SOON).await, Err(ProposeError::Stopped(_))));
    wait_until_closed(addr).await;

    // The same command line starts the node again.
    let store = Store::open(config(Listen::Addr(addr), start), Kv::default()).await.unwrap();
    assert_eq!(store.read(|kv| kv.map["k"].1.clone()), "v");
    store.wait_ready(SOON).await.unwrap();
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_that_the_first_one_does_not_list_is_told_to_join_and_can() {
    let dir = tempfile::tempdir().unwrap();
    let listeners = [1, 2, 3].map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let [addr1, addr2, addr3] = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let [listener1, listener2, listener3] = listeners.map(Listen::Bound);
    let open = async |id: u64, listen, start| {
        let mut config = dmux_raft_store::StoreConfig::new(id, dir.path().join(id.to_string()), listen, start);
        config.timing = common::timing();
        Store::open(config, Kv::default()).await.unwrap()
    };
    let without_third = Start::Bootstrap { members: [(1, addr1.clone()), (2, addr2)].into() };
    let with_third = Start::Bootstrap { members: [(1, addr1.clone()), (3, addr3)].into() };

    // The first node still waits for the second, so it has no cluster from which it could turn the third away.
    let first = open(1, listener1, without_third.clone()).await;
    let third = open(3, listener3, with_third).await;
    let told = async {
        while !third.awaited_member().is_some_and(|awaited| awaited.contains("--join")) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(tokio::time::timeout(SOON, told).await.is_ok(), "{:?}", third.awaited_member());

    let _second = open(2, listener2, without_third).await;
    first.wait_ready(SOON).await.unwrap();
    third.shutdown().await;

    let third = open(3, any_port(), Start::Join { seeds: vec![addr1], replaces: None }).await;
    third.wait_ready(SOON).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_starts_are_refused_with_a_sentence() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("n");
    let config = |start| dmux_raft_store::StoreConfig::new(1, &path, any_port(), start);
    let empty = Store::open(config(Start::Existing), Kv::default()).await.err().unwrap();
    assert!(matches!(empty, StoreError::Empty { .. }));
    assert!(empty.to_string().contains("--bootstrap") && empty.to_string().contains("--join"), "{empty}");
    assert!(!path.exists(), "a refusal leaves nothing behind");

    let mut open_to_all = config(Start::Existing);
    open_to_all.listen = Listen::Addr("0.0.0.0:0".parse().unwrap());
    open_to_all.start = Start::Bootstrap { members: [(1, "127.0.0.1:1".to_owned())].into() };
    let refused = Store::open(open_to_all, Kv::default()).await.err().unwrap();
    assert!(matches!(refused, StoreError::NeedsTls { .. }), "{refused}");

    let others = Start::Bootstrap { members: [(2, "127.0.0.1:1".to_owned())].into() };
    assert!(matches!(Store::open(config(others), Kv::default()).await, Err(StoreError::Config(_))));

    let waiting = Start::Join { seeds: vec!["127.0.0.1:1".to_owned()], replaces: None };
    let first = Store::open(config(waiting.clone()), Kv::default()).await.unwrap();
    let second = Store::open(config(waiting), Kv::default()).await;
    assert!(matches!(second, Err(StoreError::InUse { .. })), "{:?}", second.err());
    first.shutdown().await;
    let never = Store::open(config(Start::Existing), Kv::default()).await;
    assert!(matches!(never, Err(StoreError::NeverStarted { .. })), "{:?}", never.err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_above_the_limit_is_refused_before_it_travels() {
    let cluster = Cluster::start(rarely()).await;
    let huge = cluster.nodes[&2].propose(put("k", &"x".repeat(70_000)), SOON).await;
    assert!(matches!(huge, Err(ProposeError::TooLarge { max: 65536, .. })), "{huge:?}");
    let large = cluster.nodes[&2].propose(put("k", &"x".repeat(60_000)), SOON).await;
    assert!(large.is_ok(), "{large:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_ask_each_other() {
    let cluster = Cluster::start(rarely()).await;
    let [first, second] = [&cluster.nodes[&1], &cluster.nodes[&2]];
    let why = first.ask(2, "who".into(), SOON).await.unwrap_err().to_string();
    assert!(why.contains("serves no requests yet"), "{why}");
    second.answer(Arc::new(|from, question| {
        Box::pin(async move {
            if question.is_empty() {
                Err("an empty question".to_owned())
            } else {
                Ok([&question[..], &[from as u8]].concat().into())
            }
        })
    }));
    assert_eq!(first.ask(2, "who".into(), SOON).await.unwrap(), b"who\x01"[..]);
    let refused = first.ask(2, "".into(), SOON).await.unwrap_err().to_string();
    assert!(refused.contains("an empty question"), "{refused}");
    for nobody in [1, 9] {
        assert!(matches!(first.ask(nobody, "who".into(), SOON).await, Err(AskError::NoMember(id)) if id == nobody));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_read_does_not_block_the_leader() {
    let cluster = Cluster::start(rarely()).await;
    let leader = cluster.leader().await;
    let (node, term) = (cluster.nodes[&leader].clone(), cluster.nodes[&leader].status().term);
    let reader = node.clone();
    // Longer than the election timeout of the other nodes.
    let reading = std::thread::spawn(move || reader.read(|_| std::thread::sleep(Duration::from_secs(3))));
    tokio::time::sleep(Duration::from_millis(50)).await;
    // The command is applied once the reader has finished.
    node.propose(put("k", "v"), SOON).await.unwrap();
    reading.join().unwrap();
    assert_eq!((cluster.leader().await, node.status().term), (leader, term), "it led all the while");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_read_its_snapshot_stops_and_another_sends_its_own() {
    let mut cluster = Cluster::start(SnapshotPolicy { every: 20, keep: 0 }).await;
    let id = cluster.leader().await;
    let (leader, lagging) = (cluster.nodes[&id].clone(), id % 3 + 1);
    cluster.stop(lagging).await;
    let mut last = 0;
    for n in 0..30 {
        last = leader.propose(put("k", &n.to_string()), SOON).await.unwrap().0;
    }
    leader.wait_for(SOON, |status| status.snapshot.is_some()).await.unwrap();

    std::fs::write(cluster.path(id).join("snapshot"), "damaged").unwrap();
    cluster.restart(lagging).await;
    let stopped = leader.wait_for(SOON, |status| status.failure.is_some()).await.unwrap();
    assert!(stopped.failure.as_ref().unwrap().contains("the snapshot cannot be read"), "{stopped:?}");
    cluster.applied(lagging, last).await;
}
