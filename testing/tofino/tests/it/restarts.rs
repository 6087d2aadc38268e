//! Restarts of the adapter and of the driver, and a driver that fails.

use dmux_p4rt::client::insert;
use dmux_p4rt::p4::v1::entity::Entity;

use crate::rig::{Adapter, COOKIE, PORTS, Rig, files};

pub async fn a_new_adapter_leaves_the_chip_as_it_is(rig: &mut Rig) {
    let entry = rig.entry("probe_peer", &[4], "known_peer", &[]);
    rig.write(insert(entry.clone())).await;
    // A port that is removed and added again loses this mark.
    let mark = [("$TX_MTU", 9000), ("$RX_MTU", 9000)];
    let inspector = rig.inspect().await;
    for port in [4, 8, 132] {
        inspector.modify("$PORT", None, &[("$DEV_PORT", port)], &mark).await;
    }

    rig.replace_adapter(&PORTS).await;
    rig.reconnect().await;

    assert_eq!(rig.session.pipeline_cookie().await.unwrap(), Some(COOKIE));
    assert_eq!(rig.read(Entity::TableEntry(entry.clone())).await, [Entity::TableEntry(entry)]);
    for port in [4, 8, 132] {
        let mtu: u32 = inspector.row("$PORT", None, &[("$DEV_PORT", port)]).await.number("$TX_MTU").unwrap();
        assert_eq!(mtu, 9000, "port {port}");
    }
}

pub async fn a_second_adapter_is_refused(rig: &mut Rig) {
    let second = Adapter::start(rig.driver.settings(&["1/0@10g"])).await;
    second.refuses_with("another client is using the Tofino's driver").await;
    rig.write(insert(rig.entry("probe_peer", &[5], "known_peer", &[]))).await;
}

pub async fn a_hanging_driver_is_named_until_it_answers(rig: &mut Rig) {
    rig.driver.set_frozen(true);
    rig.adapter.refuses_with("does not answer within 5 s").await;
    assert_eq!(rig.events.next().await, None, "the controller has kept its stream");

    rig.driver.set_frozen(false);
    rig.reconnect().await;
    assert_eq!(rig.session.pipeline_cookie().await.unwrap(), Some(COOKIE));
}

pub async fn a_refused_program_is_named_until_the_driver_restarts(rig: &mut Rig) {
    let mut garbage = files();
    garbage.profiles[0].binary = b"garbage".repeat(100);
    let error = rig.load(&garbage).await.unwrap_err();
    assert!(error.to_string().contains("refused the program"), "{error}");
    // Several attempts to connect find no device meanwhile.
    tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
    rig.adapter.refuses_with("refused the program").await;

    rig.driver.restart();
    rig.reconnect().await;
    assert_eq!(rig.session.pipeline_cookie().await.unwrap(), None);
    rig.load(&files()).await.unwrap();
    assert_eq!(rig.session.read_port_states().await.unwrap().unwrap().len(), PORTS.len());
}
