//! Entries of match-action tables.

use dmux_p4rt::client::{delete, insert, modify};
use dmux_p4rt::p4::v1::{self, entity::Entity};
use tonic::Code;

use crate::rig::{PORTS, Rig, ones};

/// With every action that an entry may have, and with the greatest value of every field.
pub async fn an_entry_of_each_table_is_read_as_it_was_written(rig: &mut Rig) {
    let tables: Vec<_> = rig.p4info.tables().iter().filter(|table| !table.fields.is_empty()).collect();
    assert!(tables.len() > 20);
    for table in tables {
        let key: Vec<_> = table.fields.iter().map(|field| ones(field.bits)).collect();
        for action in table.actions.iter().filter(|action| action.in_entries()) {
            let action = rig.p4info.action(action.id).unwrap();
            let arguments: Vec<_> = action.params.iter().map(|param| ones(param.bits)).collect();
            let entry = rig.entry(&table.name, &key, &action.name, &arguments);

            rig.write(insert(entry.clone())).await;
            assert!(rig.session.read_table(table.id).await.unwrap().contains(&entry), "{} {}", table.name, action.name);
            rig.write(delete(entry.clone())).await;
            assert_eq!(rig.read(Entity::TableEntry(entry)).await, []);
        }
    }
}

pub async fn an_unused_argument_is_lost_only_with_the_adapter(rig: &mut Rig) {
    let bucket =
        |rig: &Rig, address| rig.entry("group_bucket", &[1, 6, 80, 0], "to_member_by", &[address, 2, 1, address, 4, 1]);
    rig.write(insert(bucket(rig, 7))).await;
    let written = [Entity::TableEntry(bucket(rig, 7))];
    assert_eq!(rig.read(written[0].clone()).await, written);

    rig.replace_adapter(&PORTS).await;
    rig.reconnect().await;
    let used_part = rig.entry("group_bucket", &[1, 6, 80, 0], "to_member_by", &[7, 2, 1, 0, 0, 0]);
    assert_eq!(rig.read(written[0].clone()).await, [Entity::TableEntry(used_part)]);
}

pub async fn each_update_of_a_batch_has_its_own_result(rig: &mut Rig) {
    let role = |port| rig.entry("port_role", &[port], "set_role", &[1, 2]);
    rig.write(insert(role(20))).await;
    let too_wide = 1 << 9;

    let updates = vec![insert(role(21)), insert(role(20)), insert(role(too_wide)), modify(role(22)), insert(role(23))];
    assert_eq!(rig.codes(updates).await, [Code::Ok, Code::AlreadyExists, Code::OutOfRange, Code::NotFound, Code::Ok]);
    assert_eq!(rig.codes(vec![delete(role(22)), delete(role(23))]).await, [Code::NotFound, Code::Ok]);
}

pub async fn a_large_batch_reports_its_last_failure(rig: &mut Rig) {
    let entries: Vec<_> =
        (0..1500).map(|number| rig.entry("endpoint", &[1, number], "set_endpoint", &[number])).collect();
    let (last, others) = entries.split_last().unwrap();
    rig.write(insert(last.clone())).await;

    let mut codes = rig.codes(entries.iter().cloned().map(insert).collect()).await;
    assert_eq!(codes.pop(), Some(Code::AlreadyExists));
    assert_eq!(codes, vec![Code::Ok; others.len()]);
    assert_eq!(rig.session.read_table(last.table_id).await.unwrap().len(), entries.len());
}

pub async fn the_highest_priority_is_the_drivers_lowest(rig: &mut Rig) {
    let punt = |priority| v1::TableEntry { priority, ..rig.entry("punt", &[0x88b6], "punt", &[1]) };
    rig.write(insert(punt(1))).await;
    rig.write(insert(punt(1000))).await;

    let inspector = rig.inspect().await;
    let mut priorities: Vec<_> =
        inspector.rows("pipe.punt").await.iter().map(|row| row.key("$MATCH_PRIORITY").unwrap()).collect();
    priorities.sort_unstable();
    assert_eq!(priorities, [(1 << 24) - 1001, (1 << 24) - 2]);
    assert_eq!(rig.read(Entity::TableEntry(punt(1000))).await, [Entity::TableEntry(punt(1000))]);
    assert_eq!(rig.codes(vec![insert(punt(1 << 24))]).await, [Code::InvalidArgument]);
}

pub async fn a_default_route_has_no_key(rig: &mut Rig) {
    let route = rig.entry("ipv4_route", &[], "via", &[3]);
    rig.write(insert(route.clone())).await;
    assert_eq!(rig.session.read_table(route.table_id).await.unwrap(), [route]);
}

pub async fn a_default_action_is_changed_unless_it_is_constant(rig: &mut Rig) {
    let cpu_port = v1::TableEntry { is_default_action: true, ..rig.entry("cpu_port", &[], "set_cpu_port", &[320]) };
    let key = v1::TableEntry { action: None, ..cpu_port.clone() };
    let original = rig.read(Entity::TableEntry(key.clone())).await;

    rig.write(modify(cpu_port.clone())).await;
    assert_eq!(rig.read(Entity::TableEntry(key.clone())).await, [Entity::TableEntry(cpu_port)]);
    rig.write(modify(key.clone())).await;
    assert_eq!(rig.read(Entity::TableEntry(key)).await, original);

    let constant = v1::TableEntry { is_default_action: true, ..rig.entry("port_role", &[], "set_role", &[1, 2]) };
    assert_eq!(rig.codes(vec![modify(constant)]).await, [Code::PermissionDenied]);
}

pub async fn a_direct_counter_outlasts_a_change_of_its_entry(rig: &mut Rig) {
    let counter_data = Some(v1::CounterData { packet_count: 3, byte_count: 300 });
    let router = |address| rig.entry("router", &[9], "tunnel", &[address, 4000, 0]);
    rig.write(insert(v1::TableEntry { counter_data, ..router(1) })).await;
    rig.write(modify(router(2))).await;

    let key = v1::TableEntry { action: None, ..router(2) };
    let counter = |data| Entity::DirectCounterEntry(v1::DirectCounterEntry { table_entry: Some(key.clone()), data });
    assert_eq!(rig.read(counter(None)).await, [counter(counter_data)]);

    let whole_table =
        v1::TableEntry { table_id: key.table_id, counter_data: Some(Default::default()), ..Default::default() };
    assert_eq!(rig.session.read_table_with(whole_table).await.unwrap(), [v1::TableEntry { counter_data, ..router(2) }]);
}
