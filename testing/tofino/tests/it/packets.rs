//! Packet-ins, packet-outs and digests. The stand-in passes no packets, so these tests play the chip themselves. On the
//! real driver, PTF and `dmux/tests/it/tofino` cover the same with packets.

use dmux_p4rt::client::{Event, insert};
use dmux_p4rt::p4::v1::{self, entity::Entity, p4_data::Data};
use dmux_tofino_testing::StandIn;
use tokio::net::UdpSocket;

use crate::rig::{Rig, TestDriver};

fn chip(rig: &Rig) -> (&StandIn, UdpSocket) {
    let TestDriver::StandIn { driver, cpu_port, .. } = &rig.driver else { panic!("this is not the stand-in") };
    cpu_port.set_nonblocking(true).unwrap();
    (driver, UdpSocket::from_std(cpu_port.try_clone().unwrap()).unwrap())
}

#[tokio::test]
async fn a_short_packet_out_is_padded_behind_its_header() {
    let rig = Rig::start(TestDriver::stand_in()).await;
    let (_, cpu_port) = chip(&rig);
    let metadata_id = rig.p4info.packet_out().unwrap().field_named("egress_port").unwrap().id;
    let metadata = vec![v1::PacketMetadata { metadata_id, value: vec![132] }];
    rig.session.send_packet_out(v1::PacketOut { payload: vec![0xaa; 42].into(), metadata }).await.unwrap();

    let mut frame = [0; 100];
    let length = cpu_port.recv(&mut frame).await.unwrap();
    let header = [0, 132, 0, 0];
    assert_eq!(frame[..length], [&header[..], &[0xaa; 42], &[0; 18]].concat());
}

#[tokio::test]
async fn the_header_of_a_punted_frame_becomes_metadata() {
    let mut rig = Rig::start(TestDriver::stand_in()).await;
    let (_, cpu_port) = chip(&rig);
    let header = [0, 132, 1, 0, 0, 0, 0, 0, 0, 0, 0, 9];
    cpu_port.send(&header[..5]).await.unwrap();
    cpu_port.send(&[&header[..], &[0xbb; 60]].concat()).await.unwrap();

    let Some(Event::PacketIn(packet)) = rig.events.next().await else { panic!("no packet-in") };
    assert_eq!(packet.payload[..], [0xbb; 60]);
    let values: Vec<_> = packet.metadata.into_iter().map(|field| field.value).collect();
    assert_eq!(values, [[132], [1], [0], [0], [9]]);
}

#[tokio::test]
async fn only_an_enabled_digest_reaches_the_controller() {
    let mut rig = Rig::start(TestDriver::stand_in()).await;
    let mut digests = rig.p4info.raw().digests.iter().filter_map(|digest| digest.preamble.as_ref());
    let digest_id = digests.find(|digest| digest.name == "violation_t").unwrap().id;
    let config = Some(v1::digest_entry::Config { max_timeout_ns: 0, max_list_size: 1, ack_timeout_ns: 0 });
    rig.write(insert(Entity::DigestEntry(v1::DigestEntry { digest_id, config }))).await;
    assert_eq!(rig.session.read_digest(digest_id).await.unwrap(), config);

    let (driver, _) = chip(&rig);
    driver.send_digest("pipe.lan_source_t", &[1, 2, 3, 4]);
    driver.send_digest("pipe.violation_t", &[5, 6, 7]);

    let Some(Event::Digest(list)) = rig.events.next().await else { panic!("no digest") };
    assert_eq!(list.digest_id, digest_id);
    let members = [5, 6, 7].map(|value| v1::P4Data { data: Some(Data::Bitstring(vec![value])) }).to_vec();
    assert_eq!(list.data, [v1::P4Data { data: Some(Data::Struct(v1::P4StructLike { members })) }]);
}
