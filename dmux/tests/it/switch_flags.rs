//! Options of `dmux switch` whose effect is visible only in packets.

use std::net::UdpSocket;
use std::process::Command;

use crate::support::namespace::{inside_as_root, ip};
use crate::support::prometheus::{has, scrape};
use crate::support::{DMUX, PATIENCE, Process, free_addresses, wait};

/// A program that sends a frame to the port in its first byte, with the priority in its second.
const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../softswitch/tests/p4runtime_programs/queues.json");

#[test]
fn flags_set_egress_queues_priorities_and_the_drop_port() {
    let [p4runtime, metrics, in_port, out_port] = free_addresses(4)[..] else { panic!("four addresses") };
    let socket = || {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        socket
    };
    let (from, to) = (socket(), socket());
    let [from_address, to_address] = [&from, &to].map(|s| s.local_addr().expect("an address"));
    let dir = tempfile::tempdir().expect("a folder");
    let flags = [
        "switch".to_owned(),
        // As in scripts for BMv2: the next argument is the program, not the capture directory.
        "--pcap".to_owned(),
        dir.path().to_str().expect("a path in UTF-8").to_owned(),
        PROGRAM.to_owned(),
        format!("--p4runtime={p4runtime}"),
        format!("--metrics={metrics}"),
        "--priority-queues=2".to_owned(),
        "--drop-port=9".to_owned(),
        format!("--port=3@udp:{in_port}>{from_address}"),
        format!("--port=1@udp:{out_port}>{to_address},egress-rate=1000000,egress-depth=100"),
    ];
    let _switch = Process::spawn(dir.path(), "switch", Command::new(DMUX).args(flags)).unwrap();
    wait("the switch is up", || scrape(metrics).filter(|text| text.contains("dmux_pipeline_loaded 1")));

    let send = |frame: &[u8; 4]| from.send_to(frame, in_port).expect("sent");
    // Priority 2 has no queue, port 9 is the drop port, and port 5 does not exist.
    [[1, 2, 0, 0], [9, 0, 0, 1], [5, 0, 0, 2], [1, 1, 0, 3], [1, 0, 0, 4]].iter().for_each(|f| _ = send(f));
    let mut received = [0u8; 100];
    let mut numbers = [0, 0].map(|_| {
        let length = to.recv(&mut received).expect("a frame");
        assert_eq!(length, 33);
        (received[3], received[19])
    });
    numbers.sort_unstable();
    assert_eq!(numbers, [(3, 1), (4, 0)]);
    let text =
        wait("all is counted", || scrape(metrics).filter(|t| t.contains("dmux_packets_total{direction=\"in\"} 5")));
    let lines = [
        "dmux_drops_total{reason=\"no queue for its priority\"} 1",
        "dmux_drops_total{reason=\"by the program\"} 1",
        "dmux_drops_total{reason=\"no such port\"} 1",
        "dmux_drops_total{reason=\"egress queue full\"} 0",
        "dmux_egress_queue_packets_total{port=\"1\",priority=\"0\"} 1",
        "dmux_egress_queue_packets_total{port=\"1\",priority=\"1\"} 1",
        "dmux_egress_queue_drops_total{port=\"1\",priority=\"1\"} 0",
        "dmux_egress_queue_depth{port=\"1\",priority=\"0\"} 0",
    ];
    has(&text, &lines);
    assert!(dir.path().join("port3_in.pcap").is_file(), "a capture of what port 3 receives");
}

#[test]
fn under_the_name_of_bmv2_it_takes_that_command_line() {
    let [p4runtime, in_port, out_port] = free_addresses(3)[..] else { panic!("three addresses") };
    let host = UdpSocket::bind("127.0.0.1:0").unwrap();
    host.set_read_timeout(Some(PATIENCE)).unwrap();
    let at = host.local_addr().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join(dmux_lab::BMV2);
    std::os::unix::fs::symlink(DMUX, &program).unwrap();
    let line = format!(
        "-i 3@udp:{in_port}>{at} -i 510@udp:{out_port}>127.0.0.1:9 --nanolog ipc:///tmp/log.ipc --log-console --thrift-port 9090 \
         {PROGRAM} -- --grpc-server-addr {p4runtime}"
    );
    let switch = Process::spawn(dir.path(), "switch", Command::new(program).args(line.split(' '))).unwrap();
    wait("the start", || switch.log().contains("device_id=0").then_some(()));
    assert!(switch.log().contains("no use for --nanolog, --thrift-port\n"), "{}", switch.log());
    host.send_to(&[3, 0, 0, 7], in_port).unwrap();
    let mut received = [0; 100];
    host.recv(&mut received).unwrap();
    assert_eq!(received[3], 7);
}

#[test]
#[ignore = "needs root"]
fn a_stopped_switch_removes_its_qdisc_unless_that_has_other_filters() {
    inside_as_root(|| {
        let tc = |line: &str| dmux_lab::run(Command::new("tc").args(line.split(' '))).unwrap();
        ip("link add port1 up type veth peer name port2");
        ip("link set port2 up");
        let logs = tempfile::tempdir().unwrap();
        let mut command = Command::new(DMUX);
        command.args(["switch", "--port", "1@port1", "--port", "2@port2"]);

        // The qdiscs of a killed switch are still dmux's.
        let mut switch = Process::spawn(logs.path(), "switch", &command).unwrap();
        let has_classifier = |port| tc(&format!("filter show dev {port} ingress")).contains("dmux");
        wait("the classifiers", || (has_classifier("port1") && has_classifier("port2")).then_some(()));
        let first = tc("filter show dev port1 ingress") + &tc("filter show dev port2 ingress");
        switch.restart().unwrap();
        for port in ["port1", "port2"] {
            wait("a new classifier", || {
                (!first.contains(&tc(&format!("filter show dev {port} ingress")))).then_some(())
            });
        }

        tc("filter add dev port2 egress protocol ip prio 50 u32 match ip protocol 1 0xff flowid 1:1");
        switch.terminate().unwrap();
        assert!(switch.succeeds().unwrap());
        tc("qdisc add dev port1 handle ffff: ingress");
        assert!(tc("filter show dev port2 egress").contains("u32"));
    });
}
