//! Counters, meters and registers.

use dmux_p4rt::client::modify;
use dmux_p4rt::p4::v1::{self, entity::Entity, p4_data::Data};
use tonic::Code;

use crate::rig::Rig;

const COUNTS: v1::CounterData = v1::CounterData { packet_count: 4, byte_count: 400 };
/// In bytes. Neither value is a whole number of kbit, nor fits the chip's mantissa.
const RATE: v1::MeterConfig =
    v1::MeterConfig { cir: 1_543_210, cburst: 97_001, pir: 1_543_210, pburst: 97_001, eburst: 0 };

fn counter(rig: &Rig, name: &str, index: i64) -> v1::CounterEntry {
    let counter_id = rig.p4info.counter_named(name).unwrap().id;
    v1::CounterEntry { counter_id, index: Some(v1::Index { index }), data: Some(COUNTS) }
}

fn meter(rig: &Rig, index: i64, config: Option<v1::MeterConfig>) -> Entity {
    let meter_id = rig.p4info.meter_named("metalink_rx_meter").unwrap().id;
    Entity::MeterEntry(v1::MeterEntry { meter_id, index: Some(v1::Index { index }), config, counter_data: None })
}

pub async fn counters_are_read_from_the_chip(rig: &mut Rig) {
    let cell = counter(rig, "drops", 5);
    rig.write(modify(Entity::CounterEntry(cell))).await;

    assert_eq!(rig.session.read_counter(cell.counter_id, Some(5)).await.unwrap(), [cell]);
    let all = rig.session.read_counter(cell.counter_id, None).await.unwrap();
    assert_eq!(all.len(), 64);
    assert_eq!(all[5], cell);
    assert_eq!(rig.codes(vec![modify(Entity::CounterEntry(counter(rig, "drops", 64)))]).await, [Code::OutOfRange]);
}

pub async fn a_large_counter_is_synchronised_before_it_is_read(rig: &mut Rig) {
    let cell = counter(rig, "metalink_tx_red", 16_000);
    rig.write(modify(Entity::CounterEntry(cell))).await;
    assert_eq!(rig.session.read_counter(cell.counter_id, None).await.unwrap()[16_000], cell);
}

pub async fn a_meter_is_read_without_the_chips_rounding(rig: &mut Rig) {
    let unconfigured = meter(rig, 7, None);
    assert_eq!(rig.read(unconfigured.clone()).await, std::slice::from_ref(&unconfigured));

    rig.write(modify(meter(rig, 7, Some(RATE)))).await;
    assert_eq!(rig.read(unconfigured.clone()).await, [meter(rig, 7, Some(RATE))]);
    let inspector = rig.inspect().await;
    let row = inspector.row("pipe.metalink_rx_meter", None, &[("$METER_INDEX", 7)]).await;
    let kbit: u32 = row.number("$METER_SPEC_CIR_KBPS").unwrap();
    assert!((12_250..12_345).contains(&kbit), "{kbit} kbit/s");

    rig.write(modify(unconfigured.clone())).await;
    assert_eq!(rig.read(unconfigured.clone()).await, [unconfigured]);
}

pub async fn a_low_rate_does_not_become_zero(rig: &mut Rig) {
    let meter_id = rig.p4info.meter_named("punt_meter").unwrap().id;
    let inspector = rig.inspect().await;
    for rate in [1, 17, 20, 500] {
        let config = Some(v1::MeterConfig { cir: rate, cburst: 5, pir: rate, pburst: 5, eburst: 0 });
        let cell = v1::MeterEntry { meter_id, index: Some(v1::Index { index: 3 }), config, counter_data: None };
        rig.write(modify(cell)).await;

        assert_eq!(rig.session.read_meter(meter_id, Some(3)).await.unwrap(), [cell]);
        let row = inspector.row("pipe.punt_meter", None, &[("$METER_INDEX", 3)]).await;
        assert_ne!(row.number::<u32>("$METER_SPEC_CIR_PPS").unwrap(), 0);
    }

    let one_byte = v1::MeterConfig { cir: 1, cburst: 1, pir: 1, pburst: 1, eburst: 0 };
    rig.write(modify(meter(rig, 9, Some(one_byte)))).await;
    assert_eq!(rig.read(meter(rig, 9, None)).await, [meter(rig, 9, Some(one_byte))]);
}

pub async fn a_meter_that_was_changed_in_the_driver_is_read_as_it_is(rig: &mut Rig) {
    rig.write(modify(meter(rig, 8, Some(RATE)))).await;
    let fields = ["$METER_SPEC_CIR_KBPS", "$METER_SPEC_PIR_KBPS", "$METER_SPEC_CBS_KBITS", "$METER_SPEC_PBS_KBITS"];
    rig.inspect()
        .await
        .modify("pipe.metalink_rx_meter", None, &[("$METER_INDEX", 8)], &fields.map(|name| (name, 8)))
        .await;

    let changed = v1::MeterConfig { cir: 1000, cburst: 1000, pir: 1000, pburst: 1000, eburst: 0 };
    assert_eq!(rig.read(meter(rig, 8, None)).await, [meter(rig, 8, Some(changed))]);
}

pub async fn a_register_has_the_greatest_value_of_its_pipes(rig: &mut Rig) {
    let register_id = rig.p4info.raw().registers[0].preamble.as_ref().unwrap().id;
    let cell = |value| {
        let data = Some(v1::P4Data { data: Some(Data::Bitstring(vec![value])) });
        Entity::RegisterEntry(v1::RegisterEntry { register_id, index: Some(v1::Index { index: 100_000 }), data })
    };
    rig.write(modify(cell(9))).await;
    assert_eq!(rig.read(cell(0)).await, [cell(9)]);

    let key = [("$REGISTER_INDEX", 100_000)];
    rig.inspect().await.modify("pipe.client_seen", Some(2), &key, &[("client_seen.f1", 11)]).await;
    assert_eq!(rig.read(cell(0)).await, [cell(11)]);
}
