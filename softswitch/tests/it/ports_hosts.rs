//! Hosts with a complete network stack behind interface ports. The switch undoes the interfaces' offloads
//! (segmentation, checksums), so that the program sees frames as on a wire.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use dmux_kernel::link::packet_sockets_have_udp_gso;
use dmux_lab::network::silent_cable;
use dmux_lab::testing::{inside, inside_as_root, ip};
use dmux_softswitch::ports::files::PcapReader;
use dmux_softswitch::{PortSpec, Switch};
use dmux_wire::checksum::Sum;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::p4runtime_support::*;

/// Bytes sent over TCP in each direction: hundreds of coalesced packets.
const STREAM: usize = 8 << 20;
/// Maximum Ethernet frame, with a packet of 1500 bytes.
const LONGEST_FRAME: usize = 1514;
/// Lengths of the datagrams into which the interface must split one packet.
const DATAGRAMS: [usize; 6] = [1000, 1000, 1000, 1000, 1000, 234];

#[test]
fn hosts_behind_interfaces_reach_each_other_as_by_a_cable() {
    inside(|| {
        streams_pass_several_workers();
        every_frame_is_one_of_the_wire();
        streams_pass_a_tap_port();
    });
}

#[test]
#[ignore = "needs root"]
fn hosts_reach_each_other_through_af_xdp_as_root() {
    inside_as_root(|| {
        for (workers, kinds) in [(1, ["xdp:", "xdp:"]), (2, ["xdp:", "packet:"])] {
            let switch = cable(workers);
            let [a, b] = [0, 1].map(|n| Host::behind_by(&switch, n as u8 + 1, kinds[n], ""));
            stream(&a, &b, false);
            stream(&b, &a, true);
            datagrams(&a, &b);
            check_statistics(&switch);
        }
    });
}

/// A host with the addresses 10.0.0.NUMBER and fd00::NUMBER, in a network namespace.
pub struct Host {
    number: u8,
    namespace: File,
}

impl Host {
    /// Connects a new host to a new port. `options` are those of a port description.
    pub fn behind(switch: &Switch, number: u8, options: &str) -> Self {
        Self::behind_by(switch, number, "", options)
    }

    /// As [`behind`](Self::behind), with the kind of socket before the interface's name.
    fn behind_by(switch: &Switch, number: u8, kind: &str, options: &str) -> Self {
        // Names are used once, because the kernel deletes the interfaces of a removed namespace asynchronously.
        static LAST: AtomicU32 = AtomicU32::new(0);
        let cable = LAST.fetch_add(1, Ordering::Relaxed);
        let (near, far) = (format!("port{cable}"), format!("host{cable}"));
        silent_cable(&near, &far, 1).unwrap();
        let spec: PortSpec = format!("{number}@{kind}{near}{options}").parse().unwrap();
        switch.add_port(&spec).unwrap();
        let unshare = || {
            // SAFETY: no pointers. Only the calling thread changes its namespace.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "{}", std::io::Error::last_os_error());
            namespace()
        };
        let namespace = std::thread::spawn(unshare).join().unwrap();
        ip(&format!("link set {far} netns /proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd()));
        let host = Self { number, namespace };
        host.set_up(&far);
        host
    }

    /// A host in the current network namespace, with an existing interface.
    fn here(number: u8, interface: &str) -> Self {
        let host = Self { number, namespace: namespace() };
        host.set_up(interface);
        host
    }

    fn set_up(&self, interface: &str) {
        let number = self.number;
        self.inside(|| {
            ip(&format!("addr add 10.0.0.{number}/24 dev {interface}"));
            ip(&format!("link set {interface} up"));
            ip(&format!("-6 addr add fd00::{number}/64 dev {interface} nodad"));
        });
    }

    /// Runs `f` in the host's namespace. Sockets opened by `f` stay there.
    pub fn inside<T: Send>(&self, f: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            f()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }

    /// The host's address, with port 0 for an automatic one.
    pub fn address(&self, v6: bool) -> SocketAddr {
        let ip: IpAddr = if v6 {
            Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, self.number.into()).into()
        } else {
            Ipv4Addr::new(10, 0, 0, self.number).into()
        };
        (ip, 0).into()
    }
}

/// The network namespace of the calling thread.
fn namespace() -> File {
    File::open("/proc/thread-self/ns/net").unwrap()
}

/// Sends [`STREAM`] bytes from one host to the other.
pub fn stream(from: &Host, to: &Host, v6: bool) {
    let listener = to.inside(|| TcpListener::bind(to.address(v6)).unwrap());
    let address = listener.local_addr().unwrap();
    let mut sender = from.inside(|| TcpStream::connect_timeout(&address, PATIENCE).unwrap());
    let (mut receiver, _) = listener.accept().unwrap();
    sender.set_write_timeout(Some(PATIENCE)).unwrap();
    receiver.set_read_timeout(Some(PATIENCE)).unwrap();
    let sent: Vec<u8> = (0..STREAM).map(|n| (n ^ n >> 8 ^ n >> 16) as u8).collect();
    let mut received = Vec::with_capacity(STREAM);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sender.write_all(&sent).expect("the stream gets through");
            drop(sender);
        });
        receiver.read_to_end(&mut received).expect("the stream gets through");
    });
    assert!(received == sent, "{} bytes arrived, and not those that were sent", received.len());
}

/// Sends one packet that the interface splits into datagrams, and checks that all arrive.
pub fn datagrams(from: &Host, to: &Host) {
    const UDP_SEGMENT: libc::c_int = 103;
    let [sender, receiver] = [from, to].map(|host| host.inside(|| UdpSocket::bind(host.address(false)).unwrap()));
    let size = DATAGRAMS[0] as libc::c_int;
    dmux_kernel::socket::set_option(&sender, libc::SOL_UDP, UDP_SEGMENT, &size).unwrap();
    sender.send_to(&vec![7; DATAGRAMS.iter().sum()], receiver.local_addr().unwrap()).unwrap();
    receiver.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut buffer = [0; 2000];
    if !packet_sockets_have_udp_gso() {
        // Such a kernel drops the packet at an AF_PACKET port, which must still take the next one.
        sender.send_to(&[7], receiver.local_addr().unwrap()).unwrap();
        while receiver.recv(&mut buffer).unwrap() != 1 {}
        return;
    }
    assert_eq!(DATAGRAMS.map(|_| receiver.recv(&mut buffer).unwrap()), DATAGRAMS);
}

/// A switch that forwards frames between ports 1 and 2, like a cable.
fn cable(workers: usize) -> Switch {
    let switch = portal_switch_of(workers);
    wire(&switch, 1, 2);
    wire(&switch, 2, 1);
    switch
}

/// Checks that the program saw single frames, not coalesced packets.
pub fn check_statistics(switch: &Switch) {
    for (port, statistics) in switch.port_statistics() {
        let longest = statistics.received_frames * LONGEST_FRAME as u64;
        assert!(statistics.received_bytes <= longest, "port {port}: {statistics:?}");
    }
    let lost_batches = u64::from(!packet_sockets_have_udp_gso());
    assert!(
        switch.port_receive_errors().values().all(|errors| *errors <= lost_batches),
        "{:?}",
        switch.port_receive_errors()
    );
}

fn streams_pass_several_workers() {
    let switch = cable(2);
    let (a, b) = (Host::behind(&switch, 1, ""), Host::behind(&switch, 2, ""));
    stream(&a, &b, false);
    stream(&b, &a, true);
    datagrams(&a, &b);
    check_statistics(&switch);
}

fn every_frame_is_one_of_the_wire() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("port1.pcap");
    let switch = cable(1);
    let (a, b) = (Host::behind(&switch, 1, &format!(",pcap={}", path.display())), Host::behind(&switch, 2, ""));
    stream(&a, &b, false);
    stream(&a, &b, true);
    // Trains pass only in this direction, and are cut for the capture.
    stream(&b, &a, false);
    datagrams(&a, &b);
    // The capture is complete after the switch is dropped.
    drop(switch);
    assert!(check_capture(&path) > 3 * STREAM / LONGEST_FRAME);
}

/// Checks length and checksum of each frame, and returns how many there are.
fn check_capture(path: &Path) -> usize {
    let mut capture = PcapReader::open(path).unwrap();
    let mut frames = 0;
    while let Some((_, frame)) = capture.next_frame().unwrap() {
        frames += 1;
        assert!(frame.len() <= LONGEST_FRAME, "frame {frames} has {} bytes", frame.len());
        let (addresses, protocol, transport) = match frame[12..14] {
            [0x08, 0x00] => (&frame[26..34], frame[23], &frame[34..]),
            [0x86, 0xdd] => (&frame[22..54], frame[20], &frame[54..]),
            _ => continue,
        };
        if matches!(protocol, 6 | 17) {
            let pseudo = Sum::default().bytes(addresses).word(protocol.into()).word(transport.len() as u16);
            assert_eq!(pseudo.bytes(transport).finish(), 0, "frame {frames} has a wrong checksum");
        }
    }
    frames
}

fn streams_pass_a_tap_port() {
    let switch = cable(1);
    switch.add_port(&"1@tap:tap1".parse().unwrap()).unwrap();
    let (here, b) = (Host::here(1, "tap1"), Host::behind(&switch, 2, ""));
    stream(&here, &b, false);
    stream(&b, &here, true);
    datagrams(&here, &b);
    check_statistics(&switch);
}
