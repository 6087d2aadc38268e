//! Packet sockets on Linux 4.14, which also passes them the frames that an interface sends.

use std::io;

use dmux_host_access::interface::Interface;
use dmux_lab::testing::{PATIENCE, inside, ip, wait};
use dmux_p4rt::client::Event;
use dmux_p4rt::p4::v1;
use dmux_tofino_adapter::Settings;
use dmux_tofino_testing::imitate_linux_4_14;
use tokio::time::timeout;

use crate::rig::{Adapter, PORTS, Rig, TestDriver};

const CPU_INTERFACE: &str = "bf_pci0";
const CHIP_END: &str = "chip";
/// [`Interface`] receives only frames with this EtherType.
const SUBSTRATE: [u8; 2] = [0x88, 0xb5];
const ADDRESSES_LEN: usize = 12;
const PACKET_OUT_HEADER_LEN: usize = 4;
const PACKET_IN_HEADER_LEN: usize = 12;

/// Runs a test with the veth pair of a CPU port.
fn on_linux_4_14(test: impl AsyncFnOnce()) {
    inside(|| {
        ip(&format!("link add {CPU_INTERFACE} type veth peer name {CHIP_END}"));
        for interface in [CPU_INTERFACE, CHIP_END] {
            // Without an IPv6 address, the kernel sends nothing by itself.
            ip(&format!("link set {interface} addrgenmode none"));
            ip(&format!("link set {interface} up"));
        }
        wait("both ends have a link", || (ip("link show up").matches("state UP").count() == 2).then_some(()));

        imitate_linux_4_14();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { timeout(PATIENCE, test()).await.unwrap() });
    });
}

fn frame(filling: u8) -> Vec<u8> {
    [&[0; ADDRESSES_LEN][..], &SUBSTRATE, &[filling; 60]].concat()
}

async fn receive(interface: &Interface) -> Vec<u8> {
    let mut buffer = [0; 100];
    let length = interface.receive(&mut buffer).await.unwrap();
    buffer[..length].to_vec()
}

#[test]
fn the_filter_refuses_later_calls_and_options() {
    const PACKET_IGNORE_OUTGOING: i32 = 23;
    on_linux_4_14(async || {
        let on = 1_i32;
        // SAFETY: the only pointer is to a live integer.
        let error = unsafe {
            let socket = libc::socket(libc::AF_PACKET, libc::SOCK_RAW, 0);
            libc::setsockopt(socket, libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, (&raw const on).cast(), 4);
            io::Error::last_os_error()
        };
        assert_eq!(error.raw_os_error(), Some(libc::ENOPROTOOPT));

        let pidfd = rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty());
        assert_eq!(pidfd.unwrap_err(), rustix::io::Errno::NOSYS);
    });
}

#[test]
fn the_adapter_passes_packets_and_takes_no_packet_out_for_a_packet_in() {
    on_linux_4_14(async || {
        let mut rig = Rig::start(TestDriver::stand_in()).await;
        let cpu_interface = format!("0@{CPU_INTERFACE}").parse().unwrap();
        rig.session.close();
        rig.adapter = Adapter::start(Settings { cpu_interface, ..rig.driver.settings(&PORTS) }).await;
        rig.reconnect().await;
        let chip = Interface::open(CHIP_END).unwrap();

        let payload = frame(0xaa)[PACKET_OUT_HEADER_LEN..].to_vec();
        let metadata_id = rig.p4info.packet_out().unwrap().field_named("egress_port").unwrap().id;
        let metadata = vec![v1::PacketMetadata { metadata_id, value: vec![0] }];
        rig.session.send_packet_out(v1::PacketOut { payload: payload.into(), metadata }).await.unwrap();
        assert_eq!(receive(&chip).await, frame(0xaa));

        chip.send(&frame(0xbb)).await.unwrap();
        let Some(Event::PacketIn(packet)) = rig.events.next().await else { panic!("no packet-in") };
        assert_eq!(packet.payload[..], frame(0xbb)[PACKET_IN_HEADER_LEN..]);
    });
}

#[test]
fn a_hosts_socket_ignores_the_frames_that_other_sockets_send() {
    on_linux_4_14(async || {
        let [own, beside, far] = [CPU_INTERFACE, CPU_INTERFACE, CHIP_END].map(|name| Interface::open(name).unwrap());
        beside.send(&frame(0xaa)).await.unwrap();
        assert_eq!(receive(&far).await, frame(0xaa));
        far.send(&frame(0xbb)).await.unwrap();
        assert_eq!(receive(&own).await, frame(0xbb));
    });
}
