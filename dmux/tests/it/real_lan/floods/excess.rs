//! Floods on a metalink, from a protocol router or an endpoint that ignores the lease.

use std::net::{SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use dmux_controller::config::ConfigFile;
use dmux_host::interface::Interface;
use dmux_lab::SwitchKind;
use dmux_lab::namespace::NetNamespace;
use dmux_wire::frame::{Datagram, udp_frame};
use dmux_wire::{
    DMUX_PORT, Ethernet, GatewayId, MacAddr, Origin, ProtocolId, ProviderId, Shim, ShimKind, Substrate, Vlan, ethernet,
};

use super::super::{NEIGHBOUR, Site, bmv2_line, echo, receive, socket};
use super::{ECHOES, Leased, Queues, TICK, lease, median};
use crate::support::namespace::inside;
use crate::support::{PATIENCE, Process, reserve_processors, wait};

/// Frames in each tick, which are several times the guide's `max_packet_rate` and its ports' rates.
const BURST: usize = 10;
const PAYLOAD: [u8; 1200] = [0; 1200];
const PROVISIONED: Vlan = Vlan { pcp: 5, dei: false, vid: 100 };
const UPLINK_PORT: u16 = 1;
const LAN_PORT: u16 = 2;
/// The MLI whose low bits are those of the control MLI.
const LIKE_CONTROL_MLI: u32 = 0xff;

/// A thread that repeats a frame until it is dropped.
struct RawFlood {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl RawFlood {
    /// Sends on an interface of a machine, or of this namespace.
    fn start(machine: Option<&NetNamespace>, interface: &'static str, frame: Vec<u8>) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let seen_by_thread = is_over.clone();
        let spawn = move || std::thread::spawn(move || repeat(interface, &frame, &seen_by_thread));
        let thread = match machine {
            Some(machine) => machine.run(spawn).unwrap(),
            None => spawn(),
        };
        Self { is_over, thread: Some(thread) }
    }
}

impl Drop for RawFlood {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        let outcome = self.thread.take().unwrap().join();
        assert!(outcome.is_ok() || std::thread::panicking(), "the flood has failed");
    }
}

fn repeat(interface: &str, frame: &[u8], is_over: &AtomicBool) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let interface = Interface::open(interface).unwrap();
        while !is_over.load(Ordering::Relaxed) {
            for _ in 0..BURST {
                interface.send(frame).await.unwrap();
            }
            std::thread::sleep(TICK);
        }
    });
}

impl Site {
    /// A site with the kernel's queues, but without daemons.
    fn with_only_queues() -> Self {
        let site = Self::cabled(SwitchKind::Embedded);
        let mut daemons = site.configure();
        for role in ["wan", "access"] {
            site.set_rate(role, &bmv2_line("rate = \""));
        }
        site.add_kernel_queues(&mut daemons);
        site
    }

    fn mac_of_port(&self, number: u16) -> MacAddr {
        let file = ConfigFile::read(&self.folder.path().join("dmux/controller.toml")).unwrap();
        file.site.ports.iter().find(|port| port.number == number).unwrap().mac
    }

    /// Floods a metalink with packets from the address of the protocol router.
    fn flood_from_router(&self, mli: u32) -> RawFlood {
        let shim = Shim::new(ShimKind::Return, ProtocolId(41), ProviderId(7));
        let origin = Some(Origin::Metalink { mli, gateway: GatewayId(1) });
        let datagram = Datagram { shim, origin, payload: &PAYLOAD }.to_vec();

        let router = SocketAddrV4::new([10, 0, 1, 254].into(), DMUX_PORT);
        let gateway = SocketAddrV4::new([10, 0, 1, 1].into(), DMUX_PORT);
        let any_mac = MacAddr([2, 0, 0, 0, 1, 254]);
        let frame = udp_frame(any_mac, self.mac_of_port(UPLINK_PORT), router, gateway, &datagram).unwrap();
        RawFlood::start(None, "site", frame)
    }

    fn flood_from_neighbour(&self, mli: u32) -> RawFlood {
        RawFlood::start(Some(&self.neighbour), "eth0", metaframe(NEIGHBOUR, self.mac_of_port(LAN_PORT), mli))
    }

    fn class_statistics(&self, device: &str, class: &str) -> String {
        let statistics = self.at_gateway(&format!("tc -s class show dev {device} classid {class}"));
        assert!(statistics.contains("dropped"), "{device} has no class {class}");
        statistics
    }

    fn wait_until_full(&self, device: &str, class: &str) {
        wait(&format!("the class {class} is full"), || {
            (!self.class_statistics(device, class).contains("dropped 0,")).then_some(())
        });
    }
}

fn metaframe(src: MacAddr, dst: MacAddr, mli: u32) -> Vec<u8> {
    let mut frame = Vec::new();
    Ethernet { dst, src, vlan: Some(PROVISIONED), ether_type: ethernet::SUBSTRATE }.emit(&mut frame);
    Substrate::new(mli).emit(&mut frame);
    frame.extend_from_slice(&PAYLOAD);
    frame
}

/// The MLI in an endpoint's log.
fn mli_of(endpoint: &Process) -> u32 {
    let log = endpoint.log();
    let (_, rest) = log.split_once(": metalink ").expect("a lease");
    rest.split(',').next().unwrap().parse().unwrap()
}

/// The neighbour's metalink is flooded from either side. The host's metalink loses nothing, or [`echo`] fails.
fn echo_beside_excess(leased: &Leased, queues: Queues) {
    let site = &leased.site;
    let (endpoint, _program) = site.endpoint(&site.neighbour, "--connect", "lease");
    let mli = mli_of(&endpoint);
    let outside = UdpSocket::bind("10.0.1.254:0").unwrap();
    let inside = socket(&site.host, "10.5.0.2:0");

    for (side, start) in
        [("router", Site::flood_from_router as fn(&Site, u32) -> RawFlood), ("endpoint", Site::flood_from_neighbour)]
    {
        let _flood = start(site, mli);
        if queues == Queues::InKernel {
            site.wait_until_full("dmux-input", &format!("dfff:1{mli:02x}"));
        }
        let times: Vec<_> = (0..ECHOES).map(|_| echo(&leased.program)).collect();
        let longest = *times.iter().max().unwrap();
        println!("beside the excess of the {side}: {:.1?}, at most {longest:.1?}", median(times));

        // Best effort goes on as well.
        outside.send_to(side.as_bytes(), inside.local_addr().unwrap()).unwrap();
        assert_eq!(receive(&inside), side.as_bytes());
    }
    println!("{}", site.at_gateway("dmux get metalinks -o wide"));
}

#[test]
#[ignore = "check"]
fn the_excess_of_a_metalink_costs_another_nothing_in_the_kernels_queues() {
    let _processors = reserve_processors();
    inside(|| echo_beside_excess(&lease(SwitchKind::of_tests(), Queues::InKernel), Queues::InKernel));
}

#[test]
#[ignore = "check"]
fn the_excess_of_a_metalink_costs_another_nothing_at_the_embedded_switch() {
    let _processors = reserve_processors();
    inside(|| echo_beside_excess(&lease(SwitchKind::Embedded, Queues::InSwitch), Queues::InSwitch));
}

#[test]
#[ignore = "check"]
fn an_endpoints_requests_do_not_wait_behind_data() {
    let _processors = reserve_processors();
    inside(|| {
        let leased = lease(SwitchKind::of_tests(), Queues::InKernel);
        let site = &leased.site;
        // The host's requests and their responses have passed no class of metalinks.
        for (device, class) in [("dmux-input", "dfff:1ff"), ("eth1", "d002:1ff")] {
            let statistics = site.class_statistics(device, class);
            assert!(statistics.contains("Sent 0 bytes"), "{statistics}");
        }

        let _flood = site.flood_from_router(LIKE_CONTROL_MLI);
        site.wait_until_full("dmux-input", "dfff:1ff");
        site.endpoint(&site.neighbour, "--connect", "lease");
    });
}

#[test]
#[ignore = "check"]
fn the_controllers_sessions_precede_metalinks_that_fill_a_port() {
    const BFD_PORT: u16 = 3784;
    const BGP_PORT: u16 = 179;
    const RAFT_PORT: u16 = 51720;
    /// More than the class of best effort can send at once beside metalinks.
    const BFD_PACKETS: usize = 20;

    let _processors = reserve_processors();
    inside(|| {
        let site = Site::with_only_queues();
        site.at_gateway("ip address add 10.5.0.1/24 dev eth1");
        site.at_gateway("ip address add fd00::1/64 dev eth1 nodad");
        site.run(Some(&site.host), "ip address add fd00::2/64 dev eth0 nodad");
        let _flood =
            RawFlood::start(Some(&site.gateway), "dmux-port2", metaframe(site.mac_of_port(LAN_PORT), NEIGHBOUR, 1));
        site.wait_until_full("eth1", "d002:101");

        // Each family begins with ARP or neighbour discovery.
        for (own, peer) in [("10.5.0.1:0", "10.5.0.2:3784"), ("[fd00::1]:0", "[fd00::2]:3784")] {
            let sender = socket(&site.gateway, own);
            let receiver = socket(&site.host, peer);
            let mut address = receiver.local_addr().unwrap();
            assert_eq!(address.port(), BFD_PORT);
            for _ in 0..BFD_PACKETS {
                sender.send_to(&PAYLOAD, address).unwrap();
                assert_eq!(receive(&receiver), PAYLOAD);
            }

            for port in [BGP_PORT, RAFT_PORT] {
                address.set_port(port);
                let _listener = site.host.run(move || TcpListener::bind(address)).unwrap().unwrap();
                site.gateway.run(move || TcpStream::connect_timeout(&address, PATIENCE)).unwrap().unwrap();
            }
        }
        for class in ["d002:9", "d002:a", "d002:b"] {
            let statistics = site.class_statistics("eth1", class);
            assert!(!statistics.contains("Sent 0 bytes"), "{statistics}");
        }
    });
}

/// A few merged datagrams would pass the queue at once, and then overload BMv2.
#[test]
fn the_input_queue_counts_each_segment_of_a_merged_packet() {
    /// Of linux/udp.h.
    const UDP_SEGMENT: libc::c_int = 103;
    const SEGMENT: libc::c_int = 100;
    const SEGMENTS: usize = 50;
    /// Together more frames than the class of best effort holds.
    const PACKETS: usize = 10;

    inside(|| {
        let site = Site::with_only_queues();
        let sender = UdpSocket::bind("10.0.1.254:0").unwrap();
        let segment = SEGMENT;
        let length = size_of_val(&segment) as libc::socklen_t;
        // SAFETY: the pointer and the length are those of an integer that outlives the call.
        let result = unsafe {
            libc::setsockopt(sender.as_raw_fd(), libc::SOL_UDP, UDP_SEGMENT, (&raw const segment).cast(), length)
        };
        assert_eq!(result, 0);

        wait("the class of best effort overflows", || {
            for _ in 0..PACKETS {
                sender.send_to(&[0; SEGMENTS * SEGMENT as usize], "10.0.1.10:9").unwrap();
            }
            (!site.class_statistics("dmux-input", "dfff:4").contains("dropped 0,")).then_some(())
        });
    });
}
