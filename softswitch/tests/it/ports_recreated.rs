//! Ports whose interfaces are deleted and created again while the switch runs.

use std::time::Duration;

use dmux_lab::namespace;
use dmux_lab::testing::{inside, inside_as_root, ip, wait};
use dmux_softswitch::Switch;
use dmux_softswitch::ports::carrier::LINK_POLL;
use dmux_softswitch::ports::{LinkConfig, MemoryPort};

use crate::p4runtime_support::*;
use crate::veth::{Wire, tagged, until};

/// The port under test, and the port in memory that it is wired to.
pub const TESTED: u16 = 1;
pub const OTHER: u16 = 2;
/// Flows of a check, enough to reach every socket of a fanout group.
const FLOWS: u8 = 32;
/// Time for a port to notice a new interface.
const SEVERAL_POLLS: Duration = LINK_POLL.saturating_mul(4);

#[test]
fn af_packet_ports_follow_their_interfaces() {
    inside(|| {
        survives_recreation("a1", "a1", 1);
        survives_recreation("b1", "b1", 3);
        // An emulated link has a single sending worker.
        survives_recreation("c1", "c1,delay=1ms", 3);
    });
}

#[test]
#[ignore = "needs root"]
fn af_xdp_ports_follow_their_interfaces() {
    inside_as_root(|| {
        survives_recreation("a1", "xdp:a1", 1);
        survives_recreation("b1", "xdp:b1", 3);
    });
}

#[test]
fn an_awaited_port_is_down_until_its_interface_exists() {
    inside(|| {
        let (switch, other) = switch_with("await:a1", 3);
        until(&switch, TESTED, false);
        frames_count_as_failures(&switch, &other);

        let far = Wire::create("a1", 1);
        until(&switch, TESTED, true);
        frames_cross(&far, &other);
        survives_recreation("b1", "await:b1", 3);
    });
}

#[test]
fn a_new_interface_with_the_previous_index_is_opened() {
    inside(|| {
        let create = "link add a1 index 70 up type veth peer name a1-far\nlink set a1-far up";
        create.lines().for_each(|command| drop(ip(command)));
        let (switch, other) = switch_with("a1", 1);
        until(&switch, TESTED, true);
        let changes = switch.port_states().changes();
        // A batch leaves hardly any time for a poll without the interface.
        let batch = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&batch, format!("link del a1\n{create}\n")).unwrap();
        ip(&format!("-batch {}", batch.path().display()));
        // The first two changes are those of the ports' start.
        wait("the port has gone down and up", || (*changes.borrow() >= 4).then_some(()));
        frames_cross(&Wire::on("a1-far"), &other);
    });
}

#[test]
fn a_tap_port_is_down_until_its_interface_is_a_tap_again() {
    inside(|| {
        let (switch, other) = switch_with("tap:t1", 2);
        until(&switch, TESTED, true);
        ip("link del t1");
        until(&switch, TESTED, false);
        frames_count_as_failures(&switch, &other);

        let changes = switch.port_states().changes();
        let _veth = Wire::create("t1", 1);
        std::thread::sleep(SEVERAL_POLLS);
        frames_count_as_failures(&switch, &other);
        assert!(!changes.has_changed().unwrap(), "the port was up on an interface that it cannot open");

        // If the port is just opening the veth when it is deleted, the port creates the TAP, and `tuntap add` fails.
        // So the test checks only that there is a TAP.
        ip("link del t1");
        let created = namespace::ip("tuntap add t1 mode tap");
        assert!(ip("-details link show t1").contains("tun type tap"), "{created:?}");
        until(&switch, TESTED, true);
        frames_cross(&Wire::on("t1"), &other);
    });
}

pub fn switch_with(device: &str, workers: usize) -> (Switch, MemoryPort) {
    // The kernel would send packets such as router solicitations.
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1");
    let switch = portal_switch_of(workers);
    switch.add_port(&format!("{TESTED}@{device}").parse().unwrap()).unwrap();
    let other = switch.add_memory_port(OTHER, &LinkConfig::default()).unwrap();
    wire(&switch, TESTED, OTHER);
    wire(&switch, OTHER, TESTED);
    (switch, other)
}

fn survives_recreation(name: &str, device: &str, workers: usize) {
    let far = Wire::create(name, 2);
    let (switch, other) = switch_with(device, workers);
    until(&switch, TESTED, true);
    frames_cross(&far, &other);
    // The number of queues may differ from the previous interface's.
    for queues in [1, 4] {
        ip(&format!("link del {name}"));
        until(&switch, TESTED, false);
        frames_count_as_failures(&switch, &other);
        let before = switch.worker_received();
        let far = Wire::create(name, queues);
        until(&switch, TESTED, true);
        frames_cross(&far, &other);
        if device.starts_with("xdp:") {
            assert!(ip(&format!("link show {name}")).contains("xdp"), "the new interface has the program");
        } else {
            let all_grew = || switch.worker_received().iter().zip(&before).all(|(now, before)| now > before);
            wait("every worker has received frames", || all_grew().then_some(()));
        }
    }
    let is_continued = || switch.port_statistics()[&TESTED].received_frames >= 3 * u64::from(FLOWS);
    wait("the counters include the previous interfaces", || is_continued().then_some(()));
}

fn frames_count_as_failures(switch: &Switch, other: &MemoryPort) {
    let failures = || switch.port_statistics()[&TESTED].send_failures;
    let before = failures();
    assert!(other.send(&tagged(&[], b"dropped, and not sent later")));
    wait("a send failure", || (failures() == before + 1).then_some(()));
}

/// Sends a frame of each flow in both directions.
pub fn frames_cross(far: &Wire, other: &MemoryPort) {
    for flow in 0..FLOWS {
        let header = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0, 192, 0, 2, flow, 198, 51, 100, 1];
        let sent = frame(0x0200_0000_0001, 0x0800, &header);
        far.send(&sent);
        while other.receive(PATIENCE).expect("the frame from the interface") != sent {}
        assert!(other.send(&sent));
        while far.receive().expect("the frame to the interface").0 != sent {}
    }
}
