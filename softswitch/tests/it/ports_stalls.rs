//! Ports that receive nothing although frames arrive.

use std::fs;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use dmux_kernel::link::packet_sockets_have_udp_gso;
use dmux_lab::testing::{inside, ip, wait};
use dmux_softswitch::Switch;
use dmux_softswitch::ports::MemoryPort;
use dmux_wire::DMUX_PORT;
use dmux_wire::ethernet::{ARP, IPV4};
use socket2::{Domain, SockFilter, SockRef};

use crate::p4runtime_support::*;
use crate::ports_recreated::{TESTED, frames_cross, switch_with};
use crate::veth::{Wire, tagged, until};

const SLOT_BYTES: usize = 2048;

/// The address ranges of this process's receive rings.
fn rings() -> Vec<Range<usize>> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let ranges =
        maps.lines().filter(|line| line.contains("socket:")).filter_map(|line| line.split(' ').next()?.split_once('-'));
    let address = |text| usize::from_str_radix(text, 16).unwrap();
    ranges.map(|(start, end)| address(start)..address(end)).collect()
}

/// Gives all slots to neither the kernel nor the worker, as the fault of `tpacket_rcv` does with one.
fn stop(ring: Range<usize>) {
    for slot in ring.step_by(SLOT_BYTES) {
        // SAFETY: a slot begins with its status, and an idle port keeps its ring mapped.
        unsafe { std::ptr::with_exposed_provenance_mut::<u32>(slot).write_volatile(libc::TP_STATUS_COPY) };
    }
}

/// Makes the port's sockets drop all frames without counting them. They are the packet sockets that do not block.
fn deafen_sockets() {
    for entry in fs::read_dir("/proc/self/fd").unwrap() {
        // SAFETY: a descriptor that has been closed meanwhile only causes errors.
        let descriptor =
            unsafe { BorrowedFd::borrow_raw(entry.unwrap().file_name().to_str().unwrap().parse().unwrap()) };
        let socket = SockRef::from(&descriptor);
        if socket.domain().is_ok_and(|domain| domain == Domain::PACKET) && socket.nonblocking().is_ok_and(|is| is) {
            socket.attach_filter(&[SockFilter::new(libc::BPF_RET as u16, 0, 0, 0)]).unwrap();
        }
    }
}

fn stalls(switch: &Switch) -> u64 {
    switch.port_faults()[&TESTED].stalls
}

fn recovers(far: &Wire, other: &MemoryPort) {
    wait("the port receives again", || {
        far.send(&tagged(&[], b"again"));
        other.receive(MOMENT)
    });
}

/// Stalls the only port of this process until it works without a ring.
pub fn give_up_the_ring(far: &Wire, other: &MemoryPort) {
    for _ in 0..2 {
        rings().into_iter().for_each(stop);
        recovers(far, other);
    }
    assert_eq!(rings(), []);
}

#[test]
fn a_ring_that_stops_twice_is_given_up() {
    inside(|| {
        let far = Wire::create("a1", 1);
        let (switch, other) = switch_with("a1", 1);
        until(&switch, TESTED, true);
        let changes = switch.port_states().changes();

        give_up_the_ring(&far, &other);
        frames_cross(&far, &other);
        let with_tag = tagged(&[[0x81, 0x00, 0x60, 0x07]], b"tagged");
        far.send(&with_tag);
        assert_eq!(other.receive(PATIENCE), Some(with_tag));
        // Older kernels get no ring on a veth pair.
        assert_eq!(stalls(&switch), if packet_sockets_have_udp_gso() { 2 } else { 0 });
        assert!(!changes.has_changed().unwrap(), "the port has been down");
    });
}

/// Stops the ring that `select` picks from those of a port, sorted by size. Then sends both frames until `lost` crosses
/// the port again, while `passing` keeps another ring busy.
fn one_ring_recovers(select: fn(&[Range<usize>]) -> Option<&Range<usize>>, lost: &[u8], passing: &[u8]) {
    let far = Wire::create("a1", 1);
    let (switch, other) = switch_with("a1", 1);
    until(&switch, TESTED, true);

    let mut rings = rings();
    rings.sort_by_key(Range::len);
    select(&rings).cloned().into_iter().for_each(stop);

    wait("the stopped ring receives again", || {
        far.send(passing);
        far.send(lost);
        std::iter::from_fn(|| other.receive(MOMENT)).find(|frame| frame == lost)
    });
    // Older kernels get no ring on a veth pair.
    assert_eq!(stalls(&switch), u64::from(packet_sockets_have_udp_gso()));
}

#[test]
fn control_frames_do_not_hide_that_the_ring_for_data_has_stopped() {
    // A datagram to the port of checks shares its ring with the keepalives.
    let ipv4 = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0, 192, 0, 2, 2, 192, 0, 2, 1];
    let udp = [1, DMUX_PORT + 1, 8, 0].map(u16::to_be_bytes).concat();
    let check = frame(0x0200_0000_0001, IPV4, &[&ipv4[..], &udp].concat());
    inside(|| one_ring_recovers(<[_]>::last, &tagged(&[], b"data"), &check));
}

#[test]
fn data_do_not_hide_that_the_ring_for_arp_has_stopped() {
    let arp = frame(0x0200_0000_0001, ARP, b"control");
    inside(|| one_ring_recovers(<[_]>::first, &arp, &tagged(&[], b"data")));
}

#[test]
fn a_port_that_misses_the_frames_of_its_interface_is_reopened() {
    inside(|| {
        let far = Wire::create("a1", 1);
        let (switch, other) = switch_with("a1", 3);
        until(&switch, TESTED, true);

        deafen_sockets();
        recovers(&far, &other);
        frames_cross(&far, &other);
        assert!(dmux_softswitch::metrics::render(&switch).contains("dmux_port_stalls_total{port=\"1\"} 1\n"));
    });
}

#[test]
fn frames_for_the_kernel_cause_no_stall() {
    inside(|| {
        let far = Wire::create("a1", 1);
        ip("link set a1 address 02:00:00:00:00:01");
        ip("address add 192.0.2.1/24 dev a1");
        let (switch, _other) = switch_with("a1", 1);

        // Twice the time that the detection takes.
        let header = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0, 192, 0, 2, 2, 192, 0, 2, 1];
        for _ in 0..100 {
            far.send(&frame(0x0200_0000_0001, 0x0800, &header));
            std::thread::sleep(Duration::from_millis(100));
        }
        assert_eq!((switch.port_statistics()[&TESTED].received_frames, stalls(&switch)), (0, 0));
    });
}
