//! No error of a system call leaves a port worse than before, or reorders a flow. strace injects the errors.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::UdpSocket;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dmux_lab::testing::{inside, inside_as_root, ip, wait};
use dmux_softswitch::ports::{LinkConfig, MemoryPort};
use dmux_softswitch::{PortSpec, Switch};
use dmux_wire::checksum::Sum;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::p4runtime_support::*;
use crate::ports_recreated::{OTHER, TESTED, switch_with};
use crate::ports_stalls::give_up_the_ring;
use crate::veth::{Wire, until};

/// All calls of running ports. Without `close`, because it frees its descriptor even if it fails.
const RUNNING_CALLS: &str = "%network,ioctl,ppoll,read,write,writev,bpf";
/// Errors, and the calls of each name that get them: all, every second one, or every third.
const INJECTIONS: [(&str, &str); 7] = [
    ("ENOMEM", "1+"),
    ("ENETDOWN", "1+2"),
    ("EINVAL", "2+2"),
    ("EAGAIN", "1+3"),
    ("ENOBUFS", "2+3"),
    ("EIO", "3+3"),
    ("EINTR", "1+2"),
];
const OPENING_CALLS: [&str; 10] =
    ["socket", "setsockopt", "getsockopt", "bind", "connect", "getsockname", "recvfrom", "ioctl", "openat", "bpf"];
/// Payloads of a burst: some that are coalesced, and one that exceeds a slot of the ring.
const BURST: [usize; 6] = [200, 200, 200, 3000, 80, 40];
/// Bursts and their interval. Together they outlast the slowest poll of an interface.
const BURSTS: usize = 12;
const INTERVAL: Duration = Duration::from_millis(100);
const HEADERS: usize = 14 + 20 + 8;

/// strace, attached to threads of this process.
struct Injector {
    strace: Child,
    log: NamedTempFile,
}

impl Injector {
    fn attach(threads: &[String], calls: &str, error: &str, when: &str) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut command = Command::new("strace");
        command.arg(format!("--trace={calls}")).arg(format!("--inject={calls}:error={error}:when={when}"));
        command.args(["--raw=all", "-p", &threads.join(","), "-o"]).arg(log.path());
        let mut strace = command.stderr(Stdio::piped()).spawn().unwrap();

        for line in BufReader::new(strace.stderr.as_mut().unwrap()).lines().take(threads.len()) {
            assert!(line.as_ref().unwrap().ends_with("attached"), "{line:?}");
        }
        Self { strace, log }
    }

    /// Returns the calls that have got an error.
    fn detach(mut self) -> String {
        let _ = kill_process(Pid::from_child(&self.strace), Signal::TERM);
        self.strace.wait().unwrap();
        fs::read_to_string(self.log).unwrap().lines().filter(|line| line.contains("INJECTED")).collect()
    }
}

/// The ids of the threads whose names begin with this.
fn threads(name: &str) -> Vec<String> {
    let ids = fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().file_name().into_string().unwrap());
    ids.filter(|id| fs::read_to_string(format!("/proc/self/task/{id}/comm")).is_ok_and(|own| own.starts_with(name)))
        .collect()
}

/// A datagram whose payload repeats its number.
fn datagram(number: u16, length: usize) -> Vec<u8> {
    let addresses = [192, 0, 2, 1, 192, 0, 2, 2];
    let words = |words: &[u16]| words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<_>>();
    let payload = words(&vec![number; length / 2]);
    let length = 8 + length as u16;

    let ip = words(&[0x4500, 20 + length, number, 0x4000, 0x4011]);
    let ip_sum = Sum::default().bytes(&ip).bytes(&addresses).finish().to_be_bytes();
    let udp = words(&[7, 9, length]);
    let udp_sum =
        Sum::default().bytes(&addresses).word(17).word(length).bytes(&udp).bytes(&payload).finish().to_be_bytes();
    frame(0x0200_0000_0001, 0x0800, &[&ip[..], &ip_sum, &addresses, &udp, &udp_sum, &payload].concat())
}

/// A flow in each direction between the far end of a port and a port in memory.
struct Flows<'a> {
    far: &'a Wire,
    other: &'a MemoryPort,
    sent: u16,
    /// The last number at the port in memory, and at the far end.
    received: [u16; 2],
}

impl<'a> Flows<'a> {
    fn new(far: &'a Wire, other: &'a MemoryPort) -> Self {
        // A burst of the whole test must fit.
        socket2::SockRef::from(&far.socket).set_recv_buffer_size(1 << 20).unwrap();
        while other.receive(MOMENT).is_some() {}
        Self { far, other, sent: 0, received: [0; 2] }
    }

    fn send(&mut self, lengths: &[usize]) {
        let frames: Vec<_> = lengths.iter().zip(self.sent + 1..).map(|(length, n)| datagram(n, *length)).collect();
        self.sent += frames.len() as u16;
        frames.iter().for_each(|frame| assert!(self.other.send(frame)));
        frames.iter().for_each(|frame| self.far.send(frame));
    }

    /// Receives up to the last sent datagram. Earlier ones may be missing, but are in order.
    fn receive(&mut self, what: &str) {
        for (end, last) in self.received.iter_mut().enumerate() {
            while *last != self.sent {
                let frame =
                    if end == 0 { self.other.receive(PATIENCE) } else { self.far.receive().map(|(frame, _)| frame) };
                let frame = frame.unwrap_or_else(|| panic!("{what}: end {end} lacks {}, after {last}", self.sent));
                // A veth pair passes coalesced datagrams as one frame.
                let mut numbers: Vec<_> =
                    frame[HEADERS..].as_chunks().0.iter().copied().map(u16::from_be_bytes).collect();
                numbers.dedup();
                for number in numbers {
                    assert!(number > *last, "{what}: end {end} gets {number} after {last}");
                    *last = number;
                }
            }
        }
    }

    /// Checks that no datagram is lost or waits for a later one, and that the worker then sleeps.
    fn check_health(&mut self, what: &str) {
        for length in BURST {
            self.send(&[length]);
            self.receive(what);
        }
        let worker = format!("/proc/self/task/{}/stat", threads("dmux-packets")[0]);
        wait("the worker sleeps", || fs::read_to_string(&worker).unwrap().contains(") S ").then_some(()));
    }
}

/// Creates the far end of a kind of port. Returns it, and the port's device.
fn cable(kind: &str, number: u16) -> (Wire, String) {
    let name = format!("c{number}");
    let _ = fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1");
    match kind {
        "udp" => {
            let near = format!("127.0.0.1:{}", 5000 + number);
            let far = UdpSocket::bind("127.0.0.1:0").unwrap();
            far.connect(&near).unwrap();
            far.set_read_timeout(Some(MOMENT)).unwrap();
            let device = format!("udp:{near}>{}", far.local_addr().unwrap());
            (Wire { socket: far.into() }, device)
        }
        "tap" => {
            ip(&format!("tuntap add {name} mode tap"));
            ip(&format!("link set {name} up mtu 3200"));
            (Wire::on(&name), format!("tap:{name}"))
        }
        _ => {
            let far = Wire::create(&name, 1);
            ip(&format!("link set {name} mtu 3200"));
            ip(&format!("link set {name}-far mtu 3200"));
            (far, format!("{kind}:{name}"))
        }
    }
}

/// Injects errors into a running port. `calls` are those that move its frames.
fn survives_errors(kind: &str, calls: &[&str], prepare: fn(&Wire, &MemoryPort)) {
    let (far, device) = cable(kind, TESTED);
    let (switch, other) = switch_with(&device, 1);
    until(&switch, TESTED, true);
    prepare(&far, &other);
    let mut flows = Flows::new(&far, &other);
    flows.check_health("at the start");
    let changes = switch.port_states().changes();

    for (error, when) in INJECTIONS {
        let injector =
            Injector::attach(&[threads("dmux-packets"), threads("dmux-link")].concat(), RUNNING_CALLS, error, when);
        for _ in 0..BURSTS {
            flows.send(&BURST);
            std::thread::sleep(INTERVAL);
        }
        let failed = injector.detach();
        assert!(calls.iter().all(|call| failed.contains(call)), "{error} has not reached all of {calls:?}");
        flows.check_health(error);
        assert!(!changes.has_changed().unwrap(), "{error}: the port has been down");
    }
}

#[test]
#[ignore = "needs root and strace"]
fn an_af_packet_port_survives_errors() {
    inside_as_root(|| survives_errors("packet", &["recvmsg", "sendmmsg", "ioctl"], |_, _| ()));
}

#[test]
#[ignore = "needs root and strace"]
fn an_af_packet_port_without_a_ring_survives_errors() {
    inside_as_root(|| survives_errors("packet", &["recvmsg", "sendmmsg", "ioctl"], give_up_the_ring));
}

#[test]
#[ignore = "needs root and strace"]
fn an_af_xdp_port_survives_errors() {
    inside_as_root(|| survives_errors("xdp", &["sendto", "ioctl"], |_, _| ()));
}

#[test]
#[ignore = "needs root and strace"]
fn a_tap_port_survives_errors() {
    inside_as_root(|| survives_errors("tap", &["read", "writev", "ioctl"], |_, _| ()));
}

#[test]
#[ignore = "needs root and strace"]
fn a_udp_port_survives_errors() {
    inside_as_root(|| survives_errors("udp", &["recvmmsg", "sendmmsg"], |_, _| ()));
}

#[test]
fn no_packet_waits_for_the_next_after_a_link_has_flapped() {
    inside(|| {
        let (far, device) = cable("packet", TESTED);
        let (switch, other) = switch_with(&device, 1);
        until(&switch, TESTED, true);
        let mut flows = Flows::new(&far, &other);
        flows.check_health("at the start");

        // The shell stops this process, so that the packet still waits when its socket gets the link's error.
        let packet = NamedTempFile::new().unwrap();
        fs::write(&packet, datagram(flows.sent + 1, 3000)).unwrap();
        let flap = "kill -STOP $PPID; cat $0; ip link set c1 down; ip link set c1 up
            while ip link show type veth | grep state | grep -qv 'state UP'; do sleep 0.1; done; kill -CONT $PPID";
        let mut shell = Command::new("sh");
        shell.args(["-c", flap]).arg(packet.path()).stdout(far.socket.try_clone().unwrap());
        assert!(shell.status().unwrap().success());

        assert_eq!(other.receive(PATIENCE), Some(fs::read(packet).unwrap()));
        flows.check_health("after the flap");
    });
}

/// Opens a port although one call fails, or else at the second attempt. Returns whether there was such a call.
fn opens_despite(switch: &Switch, port: &PortSpec, call: &str, nth: u32) -> bool {
    let thread = rustix::thread::gettid().as_raw_pid();
    let (start, started) = std::sync::mpsc::channel();
    let (end, ended) = std::sync::mpsc::channel();
    // Another thread, because the injector's own calls must not fail.
    let injector = std::thread::scope(|scope| {
        let injector = scope.spawn(move || {
            let injector = Injector::attach(&[thread.to_string()], call, "ENOMEM", &nth.to_string());
            start.send(()).unwrap();
            (ended.recv().unwrap(), injector.detach())
        });
        started.recv().unwrap();
        end.send(switch.add_port(port)).unwrap();
        injector.join().unwrap()
    });

    let (opened, failed) = injector;
    if opened.is_err() {
        switch.add_port(port).unwrap_or_else(|error| panic!("{port}, after {failed}: {error}"));
    }
    !failed.is_empty()
}

#[test]
#[ignore = "needs root and strace"]
fn an_error_while_opening_leaves_a_working_port_or_none() {
    inside_as_root(|| {
        let switch = portal_switch();
        let mut number = OTHER;
        for kind in ["packet", "xdp", "tap", "udp"] {
            let mut errors = 0;
            for call in OPENING_CALLS {
                for nth in 1.. {
                    number += 2;
                    let (far, device) = cable(kind, number);
                    let has_failed = opens_despite(&switch, &format!("{number}@{device}").parse().unwrap(), call, nth);
                    let other = switch.add_memory_port(number + 1, &LinkConfig::default()).unwrap();
                    wire(&switch, number, number + 1);
                    wire(&switch, number + 1, number);
                    until(&switch, number, true);
                    Flows::new(&far, &other).check_health(&format!("{kind}: {call} {nth}"));

                    if kind != "udp" {
                        ip(&format!("link del c{number}"));
                    }
                    if !has_failed {
                        break;
                    }
                    errors += 1;
                }
            }
            assert!(errors >= 5, "{kind}: only {errors} calls have failed");
        }
    });
}
