//! The service of the paper.

use crate::*;

/// Three servers, and an attached host at each.
async fn three_hosts() -> (Network, [Host; 3]) {
    let network = Network::start(3).await;
    let hosts = [0, 1, 2].map(|n| network.host(n, n));
    sleep(MOMENT).await;
    (network, hosts)
}

#[tokio::test(start_paused = true)]
async fn a_packet_takes_at_most_one_hop_and_none_to_a_private_trigger_at_the_same_server() {
    let (network, [sender, receiver, _]) = three_hosts().await;
    let mut hops = Vec::new();
    for id in (0..30).map(|n| Id::of(&n.to_string())).chain([sender.private_id().await]) {
        receiver.insert(id, Target::Host).await.unwrap();
        sleep(MOMENT).await;
        let before = network.hops();
        sender.send(&[id], b"news").unwrap();
        sleep(3 * DELAY + DELAY / 2).await;
        hops.push(network.hops() - before);
        assert_eq!(received(&receiver).await, [packet(id, &[], b"news")]);
        receiver.remove(id);
    }
    assert_eq!((hops.iter().max(), hops.last()), (Some(&1), Some(&0)));
}

#[tokio::test(start_paused = true)]
async fn equal_identifiers_are_multicast_and_the_longest_match_is_anycast() {
    let (_network, [sender, first, second]) = three_hosts().await;
    let id = |suffix| Id { suffix, ..Id::of("printers") };
    for (host, suffix) in [(&first, 0b1000), (&second, 0b1000), (&first, 0b0010), (&second, 0b0100)] {
        host.insert(id(suffix), Target::Host).await.unwrap();
    }
    for (suffix, expected) in [(0b1000, [1, 1]), (0b1111, [1, 1]), (0b0011, [1, 0]), (0b0111, [0, 1])] {
        sender.send(&[id(suffix)], b"page").unwrap();
        assert_eq!([received(&first).await.len(), received(&second).await.len()], expected, "{suffix:b}");
    }
    let other = Id { prefix: id(0).prefix ^ 1, suffix: 0b1000 };
    sender.send(&[other], b"page").unwrap();
    assert_eq!(received(&sender).await, [Received::NoTrigger(other)]);
}

#[tokio::test(start_paused = true)]
async fn stacks_of_senders_and_of_receivers_chain_services() {
    let (_network, [sender, service, receiver]) = three_hosts().await;
    let [absent, transcoder, own, public] = ["absent", "transcoder", "own", "public"].map(Id::of);
    service.insert(transcoder, Target::Host).await.unwrap();
    receiver.insert(own, Target::Host).await.unwrap();
    receiver.insert(public, Target::Stack(vec![transcoder, own])).await.unwrap();
    for stack in [&[transcoder, own][..], &[public], &[absent, public]] {
        sender.send(stack, b"video").unwrap();
        assert_eq!(received(&service).await, [packet(transcoder, &[own], b"video")]);
        service.send(&[own], b"smaller").unwrap();
        assert_eq!(received(&receiver).await, [packet(own, &[], b"smaller")]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_trigger_is_renewed_while_its_host_lives_and_ends_after_it() {
    let (network, [sender, killed, stopped]) = three_hosts().await;
    let stored = || network.statuses().iter().map(|status| status.triggers).sum::<usize>();
    for host in [&killed, &stopped] {
        host.insert(host.name().id(), Target::Host).await.unwrap();
    }
    sleep(200 * SECOND).await;
    assert_eq!(stored(), 4, "each has a copy");
    network.state.lock().places.remove(&1);
    drop(stopped);
    sleep(MOMENT).await;
    assert_eq!(stored(), 2);
    sleep(40 * SECOND).await;
    assert_eq!(stored(), 0);
    sender.send(&[killed.name().id()], b"news").unwrap();
    assert_eq!(received(&sender).await, [Received::NoTrigger(killed.name().id())]);
}

#[tokio::test(start_paused = true)]
async fn all_triggers_outlive_the_death_and_the_return_of_a_server_and_a_move() {
    let (network, [sender, receiver, _]) = three_hosts().await;
    let ids: Vec<_> = (0..dmux_i3::MAX_TRIGGERS).map(|n| Id::of(&n.to_string())).collect();
    for inserted in ids.iter().map(|id| receiver.insert(*id, Target::Host)).collect::<Vec<_>>() {
        inserted.await.unwrap();
    }
    let all_arrive = async || {
        ids.iter().for_each(|id| sender.send(&[*id], b"news").unwrap());
        assert_eq!(received(&receiver).await.len(), ids.len());
    };
    all_arrive().await;
    // The receiver sends nothing, so only the copies have its triggers.
    network.relocate(1, 2, path(1));
    network.state.lock().servers[2] = None;
    sleep(SECOND).await;
    all_arrive().await;
    network.start_server(2);
    sleep(2 * SECOND).await;
    all_arrive().await;
    network.relocate(1, 1, path(9));
    sleep(SECOND).await;
    all_arrive().await;
}
