//! A metalink beside floods, on the site of docs/guide/bmv2.md with its own rates. With `--nocapture`, the tests print the
//! rows of the table in docs/evaluation.md.

mod excess;

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dmux_lab::machine::{HERE, disable_tx_offload};
use dmux_lab::{BMV2, SwitchKind};
use rustix::process::Signal;

use super::{NEIGHBOUR, ROUTER, Site, bmv2_line, echo, socket};
use crate::support::namespace::inside;
use crate::support::{PATIENCE, Process, reserve_processors};

const ECHOES: usize = 50;
/// The interval at which a flood sends the packets that are due.
const TICK: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy)]
struct Flood {
    payload_bytes: usize,
    packets_per_second: u32,
}

/// More than the guide's ports carry, but few enough packets for the switch.
const ABOVE_THE_LINK: Flood = Flood { payload_bytes: 1400, packets_per_second: 1800 };
/// More packets than BMv2 forwards.
const LARGE_PACKETS: Flood = Flood { payload_bytes: 1400, packets_per_second: 8500 };
const SMALL_PACKETS: Flood = Flood { payload_bytes: 18, packets_per_second: 20_000 };

/// Where a site's queues are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Queues {
    InSwitch,
    InKernel,
    /// Without `max_packet_rate`, and with BMv2 at the real interfaces.
    OnlyOutputInKernel,
}

/// A site with one metalink, whose router returns its packets.
struct Leased {
    site: Site,
    program: UdpSocket,
    _daemons: [Process; 2],
}

fn lease(kind: SwitchKind, queues: Queues) -> Leased {
    let site = Site::cabled(kind);
    let mut daemons = site.configure();
    for role in ["wan", "access"] {
        site.set_rate(role, &bmv2_line("rate = \""));
    }
    match queues {
        Queues::InSwitch => {}
        Queues::InKernel => site.add_kernel_queues(&mut daemons),
        Queues::OnlyOutputInKernel => {
            site.at_gateway(&bmv2_line("dmux site queues --config"));
            disable_tx_offload(HERE, "site").unwrap();
            disable_tx_offload(Some(&site.host), "eth0").unwrap();
            let guide = bmv2_line(&format!("{BMV2} --no-p4"));
            daemons.switch = guide.replace("dmux-port1", "eth0").replace("dmux-port2", "eth1");
        }
    }
    let site = site.run_daemons(&daemons, &bmv2_line("dmux access-link create"));

    let router = site.spawn(None, ROUTER);
    let (endpoint, program) = site.endpoint(&site.host, "--connect", "lease");
    site.wait_for("dmux get routers", "live");
    site.wait_for("dmux get switches", "synced");
    Leased { site, program, _daemons: [router, endpoint] }
}

/// What has become of a flood's packets.
struct Delivery {
    sent: u32,
    /// The time on the way of each packet that has arrived.
    delays: Vec<Duration>,
}

impl Flood {
    /// Each packet begins with the time of its sending.
    fn run(self, from: &UdpSocket, to: &UdpSocket, is_over: &AtomicBool) -> Delivery {
        let destination = to.local_addr().unwrap();
        to.set_nonblocking(true).unwrap();
        from.set_nonblocking(true).unwrap();

        let began = Instant::now();
        let mut delivery = Delivery { sent: 0, delays: Vec::new() };
        let mut packet = vec![0; self.payload_bytes];
        while !is_over.load(Ordering::Relaxed) && began.elapsed() < PATIENCE {
            std::thread::sleep(TICK);
            let now = began.elapsed();
            let due = (now.as_secs_f64() * f64::from(self.packets_per_second)) as u32;
            packet[..8].copy_from_slice(&(now.as_micros() as u64).to_be_bytes());
            for _ in delivery.sent..due {
                match from.send_to(&packet, destination) {
                    // The kernel charges waiting packets to this socket, and so drops some before the gateway does.
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    sent => drop(sent.unwrap()),
                }
            }
            delivery.sent = due;

            let mut sent_at = [0; 8];
            while to.recv(&mut sent_at).is_ok() {
                delivery
                    .delays
                    .push(began.elapsed().saturating_sub(Duration::from_micros(u64::from_be_bytes(sent_at))));
            }
        }
        delivery
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// The result of one flood in one direction. The metalink has lost nothing, because [`echo`] fails on a loss.
struct Outcome {
    round_trip: Duration,
    flood_delay: Duration,
    flood_loss_percent: usize,
}

impl Leased {
    /// The outcomes of a flood towards the LAN, and of one from the LAN.
    fn beside(&self, flood: Flood) -> [Outcome; 2] {
        // New sockets, so that no packet of an earlier flood arrives.
        let [outside, inside] = [UdpSocket::bind("10.0.1.254:0").unwrap(), socket(&self.site.host, "10.5.0.2:0")];
        [("to the LAN", &outside, &inside), ("from the LAN", &inside, &outside)].map(|(direction, from, to)| {
            let is_over = AtomicBool::new(false);
            let (times, delivery) = std::thread::scope(|scope| {
                let flooding = scope.spawn(|| flood.run(from, to, &is_over));
                let times: Vec<_> = (0..ECHOES).map(|_| echo(&self.program)).collect();
                is_over.store(true, Ordering::Relaxed);
                (times, flooding.join().unwrap())
            });

            let longest = *times.iter().max().unwrap();
            let outcome = Outcome {
                round_trip: median(times),
                flood_loss_percent: 100 - 100 * delivery.delays.len() / delivery.sent as usize,
                flood_delay: median(delivery.delays),
            };
            println!(
                "{flood:?} {direction}: the metalink takes {:.1?}, at most {longest:.1?}; the flood {:.1?}, and loses {} %",
                outcome.round_trip, outcome.flood_delay, outcome.flood_loss_percent
            );
            outcome
        })
    }

    /// The delays are compared with each other, because no bound holds on a busy machine.
    fn assert_overtakes(&self, flood: Flood) {
        for outcome in self.beside(flood) {
            assert!(outcome.flood_loss_percent > 0, "{flood:?} fills a queue");
            assert!(2 * outcome.round_trip < outcome.flood_delay, "the metalink waits behind {flood:?}");
        }
    }

    fn reload(&self) {
        self.site.running[1].signal(Signal::HUP).unwrap();
    }
}

/// The embedded switch stands at BMv2's place, unless the tests run on BMv2.
#[test]
fn a_metalink_overtakes_floods_in_the_kernels_queues() {
    let _processors = reserve_processors();
    inside(|| {
        let leased = lease(SwitchKind::of_tests(), Queues::InKernel);
        leased.site.wait_for("dmux status", "all is well");
        println!("alone: {:.1?}", median((0..ECHOES).map(|_| echo(&leased.program)).collect()));
        // The embedded switch has a shaper of its own, so only BMv2 fills the kernel's output queues.
        if leased.site.is_bmv2 {
            leased.assert_overtakes(ABOVE_THE_LINK);
        }
        leased.assert_overtakes(LARGE_PACKETS);
        leased.assert_overtakes(SMALL_PACKETS);
        leased.site.wait_for("dmux status", "all is well");
    });
}

#[test]
#[ignore = "long, alone"]
fn a_metalink_loses_nothing_beside_floods_at_the_embedded_switch() {
    inside(|| {
        let leased = lease(SwitchKind::Embedded, Queues::InSwitch);
        println!("alone: {:.1?}", median((0..ECHOES).map(|_| echo(&leased.program)).collect()));
        leased.assert_overtakes(ABOVE_THE_LINK);
        leased.assert_overtakes(LARGE_PACKETS);
        // These fit the link and the switch, so they wait in no queue.
        leased.beside(SMALL_PACKETS);
    });
}

#[test]
#[ignore = "needs simple_switch_grpc"]
fn bmv2_does_not_block_on_the_output_queues_of_its_own_interfaces() {
    let _processors = reserve_processors();
    inside(|| {
        let leased = lease(SwitchKind::Bmv2, Queues::OnlyOutputInKernel);
        leased.site.wait_for("dmux status", "no priority at BMv2's input");
        leased.assert_overtakes(ABOVE_THE_LINK);
    });
}

#[test]
#[ignore = "check"]
fn the_status_compares_the_kernels_queues_with_the_configuration() {
    inside(|| {
        let leased = lease(SwitchKind::of_tests(), Queues::InKernel);
        let site = &leased.site;

        site.edit(&bmv2_line("rate = \""), "rate = \"8M\"");
        site.edit(&bmv2_line("max_packet_rate = "), "max_packet_rate = 1000");
        leased.reload();
        site.wait_for("dmux status", "port 1 has a `rate` of 8 Mbit/s, but its queue");
        site.wait_for("dmux status", "another `max_packet_rate`");
        site.wait_for("dmux status", "carries only 5400 kbit/s");

        // The switch keeps its interfaces while the queues are replaced.
        site.at_gateway(&bmv2_line("dmux site queues --config"));
        site.at_gateway("dmux access-link create lan --gateway berlin --capacity 5M");
        site.wait_for("dmux status", "all is well");
        echo(&leased.program);

        let claim = format!("dmux metalink claim --gateway berlin --access-link lan --port 2 --mac {NEIGHBOUR}");
        site.at_gateway("dmux metanet create 42 --name bulk --by-operator");
        site.at_gateway(&format!("{claim} --metanet 42 --rate 3400k --lease long"));
        site.wait_for("dmux status", "enough for only 3350 kbit/s of TCP in both directions");

        // The queues of 0.1.2 lack this class.
        site.at_gateway("tc class delete dev dmux-input classid dfff:100");
        site.wait_for("dmux status", "one metalink can displace others");

        let mut too_much =
            site.shell(Some(&site.gateway), "dmux access-link create lan --gateway berlin --capacity 7M");
        let refusal = dmux_lab::run(&mut too_much).unwrap_err().to_string();
        assert!(refusal.contains("carries only 5400 kbit/s"), "{refusal}");
    });
}

#[test]
#[ignore = "check"]
fn the_gateways_machine_gets_no_second_copy_of_a_frame() {
    inside(|| {
        let leased = lease(SwitchKind::of_tests(), Queues::InKernel);
        let listener = socket(&leased.site.gateway, "0.0.0.0:9");
        let sender = socket(&leased.site.host, "10.5.0.2:0");
        sender.set_broadcast(true).unwrap();

        // The second broadcast follows an echo, which has passed the same veth pair behind the first one.
        sender.send_to(b"first", "255.255.255.255:9").unwrap();
        assert_eq!(super::receive(&listener), b"first");
        echo(&leased.program);
        sender.send_to(b"second", "255.255.255.255:9").unwrap();
        assert_eq!(super::receive(&listener), b"second");
    });
}
