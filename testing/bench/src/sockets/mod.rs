//! Sockets of a metanet beside UDP sockets, on two hosts with one cable: figures 2 and 3a of "Network Access in a
//! Diversified Internet", and the cost of many sockets.

mod batches;
mod flow;
mod isolation;

use std::net::{SocketAddrV4, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_host::sockets::lab::{self, LabHost};
use dmux_mdp::daemon::{Ports, registration};
use dmux_mdp::{MAX_DATA, Socket};
use dmux_metanet::ControlDaemon;
use dmux_wire::{DMUX_PORT, Rate};

use self::flow::{Calls, Flow, Receiver, Sender};
use crate::Options;
use crate::table::{Better, Cell, Row, Section};

pub const TITLE: &str = "sockets of a metanet";
const PROTOCOL: u16 = 253;
/// Rates of figure 2, bit/s.
const RATES: [u64; 5] = [10_000_000, 100_000_000, 300_000_000, 600_000_000, HIGHEST_LIMIT];
const HIGHEST_LIMIT: u64 = 1_000_000_000;
/// A rate that no sender reaches, bit/s.
const UNLIMITED: u64 = 100_000_000_000;
const WARM_UP: Duration = Duration::from_millis(300);
const MANY: u16 = 10_000;
const SHORT_DATA: usize = 64;

/// Two hosts with MDP.
struct Hosts {
    hosts: [LabHost; 2],
    _dir: tempfile::TempDir,
}

impl Hosts {
    /// `metalinks` are protocol numbers with their rates. MDP is registered for each.
    fn start(metalinks: &[(u16, u64)], link_rate: u64) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let hosts = LabHost::pair(dir.path(), metalinks, |config| {
            config.tunnel = Some(SocketAddrV4::new(lab::address(2), DMUX_PORT));
            config.access_lan.iter_mut().for_each(|lan| lan.link_rate = Some(link_rate));
        })?;
        for (number, host) in (1..).zip(&hosts) {
            for &(protocol, _) in metalinks {
                let daemon =
                    ControlDaemon::register(&host.endpoint, registration(&format!("mdp{protocol}"), protocol))?;
                thread::spawn(move || daemon.serve(&mut Ports::new(number)));
            }
        }
        Ok(Self { hosts, _dir: dir })
    }

    fn mdp(&self, host: usize, protocol: u16, port: u16) -> Result<Socket> {
        Ok(Socket::bind(&self.hosts[host - 1].endpoint, &protocol.to_string(), port)?)
    }

    fn udp(&self, host: usize, ports: impl Iterator<Item = u16> + Send + 'static) -> Result<Vec<UdpSocket>> {
        let host = &self.hosts[host - 1];
        let address = host.address;
        Ok(host
            .namespace
            .run(move || ports.map(|port| UdpSocket::bind((address, port))).collect::<Result<_, _>>())??)
    }

    fn one_udp(&self, host: usize, port: u16) -> Result<UdpSocket> {
        self.udp(host, port..=port)?.pop().context("no socket")
    }

    /// A sender at host 1, and its receiver at host 2. `None` is UDP.
    fn pair(&self, protocol: Option<u16>) -> Result<(Sender, Receiver)> {
        Ok(match protocol {
            Some(protocol) => {
                let receiver = self.mdp(2, protocol, 0)?;
                (Sender::Mdp(self.mdp(1, protocol, 0)?, receiver.local), Receiver::Mdp(receiver))
            }
            None => {
                let (sender, receiver) = (self.one_udp(1, 0)?, self.one_udp(2, 0)?);
                sender.connect(receiver.local_addr()?)?;
                (Sender::Udp(sender), Receiver::Udp(receiver))
            }
        })
    }
}

/// Measures the section, and draws figure 3a to `svg`.
pub fn measure(options: &Options, svg: Option<&Path>) -> Result<Section> {
    ensure!(rustix::process::geteuid().is_root(), "needs root");
    let repetitions = if options.quick { 1 } else { 3 };
    let time = Duration::from_secs(1);
    let mut section = Section::new(TITLE, "UDP sockets");
    for rate in RATES.into_iter().chain([UNLIMITED]) {
        section.rows.extend(cpu_at(rate, Calls::Single, repetitions, time)?);
    }
    for rate in [HIGHEST_LIMIT, UNLIMITED] {
        section.rows.extend(cpu_at(rate, Calls::Batched, repetitions, time)?);
    }
    section.rows.push(through_tunnel(repetitions, time)?);
    section.rows.extend(many_sockets(repetitions * 3, time / 6)?);
    let interval = Duration::from_secs(if options.quick { 1 } else { 3 });
    section.rows.extend(isolation::measure(interval, svg)?);
    section.notes = vec![
        format!(
            "Two network namespaces with one veth pair, which share the processors; each host takes the other for its \
             gateway. The protocol is MDP, with its checksum computed and verified by the programs; UDP leaves its \
             checksum to the veth pair, which skips it. Datagrams have {MAX_DATA} bytes of data, and rates count whole frames."
        ),
        format!(
            "CPU (figure 2): one sending and one receiving thread, with a system call for each datagram, or for batches of \
             up to {} (`sendmmsg`, `recvmmsg`). The sender's processor does the kernel's work of both hosts. The queues limit \
             both protocols to the rate. The figure is the whole machine's time that is not idle, in % of one processor; \
             {repetitions} × {time:?}, in turn. Through the tunnel, a UDP socket in place of a gateway receives.",
            batches::BATCH,
        ),
        format!(
            "Many sockets: one thread sends {SHORT_DATA} bytes and receives them, at one socket or at all in turn. The time \
             is that of both hosts."
        ),
        format!(
            "Isolation (figure 3a, sockets.svg): metalinks of 15 and 30 Mbit/s and a UDP flow start \
             {interval:?} apart on a link of 100 Mbit/s, and send without a limit for three intervals each. Rates are \
             measured at the receiver, in the last four fifths of each interval."
        ),
    ];
    Ok(section)
}

fn cpu_at(rate: u64, calls: Calls, repetitions: usize, time: Duration) -> Result<Vec<Row>> {
    let hosts = Hosts::start(&[(PROTOCOL, rate)], rate)?;
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..repetitions {
        for (protocol, samples) in [Some(PROTOCOL), None].into_iter().zip(&mut samples) {
            samples.push(run(hosts.pair(protocol)?, calls, time)?);
        }
    }
    let row = |what: String, unit: &str, better, figure: usize| {
        let [ours, peer] = samples.each_ref().map(|samples| Cell::samples(samples.iter().map(|s| s[figure]).collect()));
        let what = if calls == Calls::Batched { what + ", batches" } else { what };
        Row { what, unit: unit.to_owned(), better, ours, peer }
    };
    if rate == UNLIMITED {
        return Ok(vec![row("highest rate".into(), "Mbit/s", Better::Higher, 0)]);
    }
    let mut rows = vec![row(format!("CPU at {}", Rate(rate)), "%", Better::Lower, 1)];
    if rate == HIGHEST_LIMIT {
        rows.push(row(format!("received of {}", Rate(rate)), "Mbit/s", Better::Higher, 0));
    }
    Ok(rows)
}

fn through_tunnel(repetitions: usize, time: Duration) -> Result<Row> {
    let hosts = Hosts::start(&[(PROTOCOL, UNLIMITED)], UNLIMITED)?;
    hosts.hosts[0].set_metalinks(&[]);
    let once = || {
        let (sender, _) = hosts.pair(Some(PROTOCOL))?;
        Ok(run((sender, Receiver::Udp(hosts.one_udp(2, DMUX_PORT)?)), Calls::Single, time)?[0])
    };
    let samples = (0..repetitions).map(|_| once()).collect::<Result<_>>()?;
    Ok(Row::alone("highest rate through the tunnel", "Mbit/s", Better::Higher, Cell::samples(samples)))
}

/// The received rate in Mbit/s, and the machine's CPU time in % of one processor.
fn run(pair: (Sender, Receiver), calls: Calls, time: Duration) -> Result<[f64; 2]> {
    let flow = Flow::start(pair, calls)?;
    thread::sleep(WARM_UP);
    let read = || Ok::<_, anyhow::Error>((Instant::now(), flow.received_bits(), idle_time()?));
    let (began, bits, (idle, processors)) = read()?;
    thread::sleep(time);
    let (ended, bits_after, (idle_after, _)) = read()?;
    flow.stop()?;
    let seconds = (ended - began).as_secs_f64();
    Ok([(bits_after - bits) as f64 / seconds / 1e6, (processors as f64 - (idle_after - idle) / seconds) * 100.0])
}

/// Idle seconds of all processors, and their number. The kernel measures idle time exactly, and samples all other.
fn idle_time() -> Result<(f64, usize)> {
    const TICKS_A_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/stat")?;
    let idle_and_iowait = stat.split_whitespace().skip(4).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    Ok((idle_and_iowait / TICKS_A_SECOND, stat.lines().filter(|line| line.starts_with("cpu")).count() - 1))
}

fn many_sockets(repetitions: usize, time: Duration) -> Result<Vec<Row>> {
    let hosts = Hosts::start(&[(PROTOCOL, UNLIMITED)], UNLIMITED)?;
    let (client, udp_client, mut data) = (hosts.mdp(1, PROTOCOL, 0)?, hosts.one_udp(1, 0)?, [0; MAX_DATA]);
    let mut mdp = |servers: &[Socket]| {
        time_per_packet(servers, time, |server| {
            client.send_to(&[0; SHORT_DATA], server.local)?;
            server.recv_from(&mut data).map(drop)
        })
    };
    let udp = |servers: &[UdpSocket]| {
        let servers: Vec<_> = (1..).map(|port| SocketAddrV4::new(lab::address(2), port)).zip(servers).collect();
        time_per_packet(&servers, time, |(address, server)| {
            udp_client.send_to(&[0; SHORT_DATA], address)?;
            server.recv_from(&mut [0; SHORT_DATA]).map(drop)
        })
    };
    // One socket, one of many, all of many, and the time to open one; for MDP and for UDP.
    let mut samples: [[Vec<f64>; 2]; 4] = Default::default();
    let each = |began: Instant| began.elapsed().as_secs_f64() * 1e6 / f64::from(MANY - 1);
    for _ in 0..repetitions {
        let mut servers = vec![hosts.mdp(2, PROTOCOL, 1)?];
        samples[0][0].push(mdp(&servers)?);
        let began = Instant::now();
        servers.extend((2..=MANY).map(|port| hosts.mdp(2, PROTOCOL, port)).collect::<Result<Vec<_>>>()?);
        samples[3][0].push(each(began));
        samples[1][0].push(mdp(&servers[..1])?);
        samples[2][0].push(mdp(&servers)?);
        drop(servers);
        // The kernel and the endpoint release the sockets meanwhile.
        thread::sleep(Duration::from_secs(1));

        let mut servers = hosts.udp(2, 1..=1)?;
        samples[0][1].push(udp(&servers)?);
        let began = Instant::now();
        servers.extend(hosts.udp(2, 2..=MANY)?);
        samples[3][1].push(each(began));
        samples[1][1].push(udp(&servers[..1])?);
        samples[2][1].push(udp(&servers)?);
    }
    let names = [
        ("1 socket", "ns/packet"),
        ("10 000 sockets, packets to one", "ns/packet"),
        ("10 000 sockets, packets to all", "ns/packet"),
        ("opening and binding a socket", "µs"),
    ];
    let rows = names.into_iter().zip(samples).map(|((what, unit), [ours, peer])| Row {
        what: what.to_owned(),
        unit: unit.to_owned(),
        better: Better::Lower,
        ours: Cell::samples(ours),
        peer: Cell::samples(peer),
    });
    Ok(rows.collect())
}

fn time_per_packet<S>(
    servers: &[S],
    time: Duration,
    mut exchange: impl FnMut(&S) -> std::io::Result<()>,
) -> Result<f64> {
    const BATCH: usize = 1000;
    let (began, mut servers, mut packets) = (Instant::now(), servers.iter().cycle(), 0);
    while began.elapsed() < time {
        servers.by_ref().take(BATCH).try_for_each(&mut exchange)?;
        packets += BATCH;
    }
    Ok(began.elapsed().as_secs_f64() * 1e9 / packets as f64)
}
