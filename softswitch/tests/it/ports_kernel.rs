//! The kernel path between hosts with a complete network stack.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use dmux_lab::testing::inside_as_root;
use dmux_p4rt::p4::v1;
use dmux_softswitch::Switch;
use tokio::runtime::Runtime;

use crate::p4runtime_support::*;
use crate::ports_hosts::{Host, check_statistics, datagrams, stream};

/// Datagrams on their way, which no buffer loses.
const WINDOW: u32 = 50;

fn tc(arguments: &str) -> String {
    let output = Command::new("tc").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn await_classifier(interface: &str) {
    let start = Instant::now();
    while !tc(&format!("filter show dev {interface} ingress")).contains("dmux") {
        assert!(start.elapsed() < PATIENCE, "{interface} has no classifier");
    }
}

/// The portal program up to its first table, because a meter follows.
fn bridge() -> v1::ForwardingPipelineConfig {
    let mut config = portal(1);
    let mut program: serde_json::Value = serde_json::from_slice(&config.p4_device_config).unwrap();
    let tables = program["pipelines"][0]["tables"].as_array_mut().unwrap();
    let wire = tables.iter_mut().find(|table| table["name"] == "PortalIngress.wire").unwrap();
    wire["next_tables"]["PortalIngress.send"].take();
    config.p4_device_config = program.to_string().into_bytes();
    config
}

/// Two hosts at ports 3 and 4, and a flow of numbered datagrams between them.
struct Line {
    rig: Rig,
    hosts: [Host; 2],
    sockets: [UdpSocket; 2],
}

impl Line {
    fn start(runtime: &Runtime) -> (Self, Controller) {
        let (rig, controller) = runtime.block_on(async {
            let rig = Rig::of(Switch::builder(DEVICE, CPU_PORT).workers(2).kernel_path()).await;
            let mut controller = rig.connect().await;
            controller.arbitrate(1).await.unwrap();
            controller.commit(bridge()).await.unwrap();
            controller.try_write(vec![insert(wire_entry(3, 4)), insert(wire_entry(4, 3))]).await.unwrap();
            (rig, controller)
        });
        let hosts = [3, 4].map(|number| Host::behind(&rig.switch, number, ""));
        let sockets = hosts.each_ref().map(|host| host.inside(|| UdpSocket::bind(host.address(false)).unwrap()));
        sockets[0].connect(sockets[1].local_addr().unwrap()).unwrap();
        sockets[1].set_read_timeout(Some(PATIENCE)).unwrap();
        let line = Self { rig, hosts, sockets };

        // ARP comes first, because Linux lets new datagrams overtake those that have waited for the reply.
        line.send(0);
        line.receive();
        (line, controller)
    }

    fn send(&self, number: u32) {
        self.sockets[0].send(&number.to_be_bytes()).unwrap();
    }

    fn receive(&self) -> u32 {
        let mut number = [0; 4];
        self.sockets[1].recv(&mut number).unwrap();
        u32::from_be_bytes(number)
    }

    /// Sends datagrams that must arrive in order. Returns how many took the kernel path.
    fn burst(&self) -> u64 {
        let before = self.rig.switch.kernel_packets();
        (0..WINDOW).for_each(|number| self.send(number));
        (0..WINDOW).for_each(|number| assert_eq!(self.receive(), number));
        self.rig.switch.kernel_packets() - before
    }

    fn enter_kernel(&self) {
        let start = Instant::now();
        while self.burst() < u64::from(WINDOW) {
            assert!(start.elapsed() < PATIENCE, "the flow stays with the workers");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn streams_arrive_and_are_counted_frame_by_frame() {
    inside_as_root(|| {
        let runtime = Runtime::new().unwrap();
        let (line, mut controller) = Line::start(&runtime);
        line.enter_kernel();
        let [a, b] = &line.hosts;
        let switch = &line.rig.switch;
        let before = switch.kernel_packets();
        stream(a, b, false);
        stream(b, a, true);
        datagrams(a, b);
        assert!(switch.kernel_packets() > before);
        check_statistics(switch);

        // Hosts also send frames of their own accord.
        let least = switch.port_statistics()[&3].received_bytes + 46 * u64::from(WINDOW);
        (0..WINDOW).for_each(|number| {
            line.send(number);
            line.receive();
        });
        let filter = v1::TableEntry { action: None, counter_data: Some(Default::default()), ..wire_entry(3, 4) };
        let counted = runtime.block_on(controller.entries(filter))[0].counter_data.unwrap().byte_count.cast_unsigned();
        assert!((least..least + 1000).contains(&counted), "{counted} bytes for {least}");
    });
}

#[test]
#[ignore = "needs root"]
fn a_flow_stays_in_order_while_it_changes_sides() {
    inside_as_root(|| {
        let runtime = Runtime::new().unwrap();
        let (line, mut controller) = Line::start(&runtime);
        for _ in 0..100 {
            line.enter_kernel();
            let is_written = AtomicBool::new(false);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    runtime.block_on(controller.write_one(modify(wire_entry(3, 4))));
                    is_written.store(true, Relaxed);
                });
                while !is_written.load(Relaxed) {
                    line.burst();
                }
            });
        }
    });
}

#[test]
#[ignore = "needs root"]
fn long_frames_enter_the_kernel_sooner_than_short_ones() {
    inside_as_root(|| {
        let runtime = Runtime::new().unwrap();
        let (line, _controller) = Line::start(&runtime);
        line.enter_kernel();

        let enters = |length: u16| {
            let sender = line.hosts[0].inside(|| UdpSocket::bind(("0.0.0.0", 2000 + length)).unwrap());
            let before = line.rig.switch.kernel_packets();
            for _ in 0..30 {
                sender.send_to(&vec![0; length.into()], line.sockets[1].local_addr().unwrap()).unwrap();
                line.receive();
                // A flow changes sides only in a pause.
                std::thread::sleep(Duration::from_millis(10));
            }
            line.rig.switch.kernel_packets() > before
        };
        assert_eq!([100, 1400].map(enters), [false, true]);
    });
}

#[test]
#[ignore = "needs root"]
fn a_connection_to_a_new_server_enters_the_kernel_with_its_handshake() {
    inside_as_root(|| {
        let runtime = Runtime::new().unwrap();
        let (line, _controller) = Line::start(&runtime);
        line.enter_kernel();
        let before = line.rig.switch.kernel_packets();

        let [a, b] = &line.hosts;
        let listener = b.inside(|| TcpListener::bind(b.address(false)).unwrap());
        let mut client = a.inside(|| TcpStream::connect_timeout(&listener.local_addr().unwrap(), PATIENCE).unwrap());
        let (mut server, _) = listener.accept().unwrap();
        server.set_read_timeout(Some(PATIENCE)).unwrap();

        // These frames are too few for a busy flow.
        for _ in 0..20 {
            std::thread::sleep(Duration::from_millis(10));
            client.write_all(&[0]).unwrap();
            server.read_exact(&mut [0]).unwrap();
        }
        assert!(line.rig.switch.kernel_packets() > before);
    });
}

#[test]
#[ignore = "needs root"]
fn a_write_holds_before_it_is_answered() {
    inside_as_root(|| {
        let runtime = Runtime::new().unwrap();
        let (line, mut controller) = Line::start(&runtime);
        line.enter_kernel();
        runtime.block_on(controller.try_write(vec![modify(wire_entry(3, 1))])).unwrap();
        line.send(u32::MAX);
        while !line.rig.port1.receive(PATIENCE).unwrap().ends_with(&[0xff; 4]) {}
    });
}

#[test]
#[ignore = "needs root"]
fn the_workers_take_over_when_the_classifier_is_removed() {
    inside_as_root(|| {
        let runtime = Runtime::new().unwrap();
        let (line, _controller) = Line::start(&runtime);
        line.enter_kernel();
        await_classifier("port0");
        tc("qdisc del dev port0 clsact");

        // Each processor may lose one packet.
        (1..=WINDOW).for_each(|number| line.send(number));
        while line.receive() < WINDOW {}
        assert_eq!(line.burst(), 0);
        assert!(line.rig.switch.port_faults().values().all(|faults| faults.has_lost_kernel_path));
    });
}
