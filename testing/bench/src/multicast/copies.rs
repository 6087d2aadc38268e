//! One router copies a stream to 100 hosts, beside a loop of `sendmmsg` on the router's machine.
//!
//! ```text
//!   hosts: a sender, 100 receivers ═ gateway ═ router: `dmux multicast-router`, or the loop
//! ```

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use dmux_frm::host::Host;
use dmux_frm::identity::Identity;
use dmux_frm::igmp::{self, Change};
use dmux_frm::ip::{self, Packet};
use dmux_frm::scope::Scope;
use dmux_frm::simulation::key;
use dmux_lab::Gateway;
use dmux_lab::namespace::NetNamespace;
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId, SHIM_LEN, Shim, ShimKind};
use socket2::SockAddr;

use crate::process::{cpu_time, testbed, thread_cpu_time};

const RECEIVERS: usize = 100;
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);
const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), DMUX_PORT);
const PROTOCOL: ProtocolId = ProtocolId(dmux_frm::PROTOCOL);
const PROVIDER: ProviderId = ProviderId(7);
const HOSTS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const ROUTER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);
/// Seven MPEG-TS packets with an RTP header, and the datagram in which a host receives them.
const PAYLOAD: usize = 7 * 188 + 12;
const DATAGRAM: usize = SHIM_LEN + 5 + 28 + PAYLOAD;
/// The rates of the stream's payload, Mbit/s, until one loses packets in each of its attempts.
const RATES: [u32; 10] = [10, 15, 20, 25, 30, 40, 50, 60, 80, 100];
const ATTEMPTS: usize = 3;
/// Pause between two rounds over the receivers' sockets, and the time for the last packets.
const PAUSE: Duration = Duration::from_millis(5);
const UNDER_WAY: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(60);

/// A host without a kernel: its socket, and the state of `dmux client --multicast`.
struct Client {
    socket: UdpSocket,
    host: Host,
    is_member: bool,
    started: Instant,
}

impl Client {
    /// Handles timers and datagrams. Returns the number of the stream's packets.
    fn poll(&mut self) -> io::Result<usize> {
        let now = self.started.elapsed();
        let mut buffer = [0; 2048];
        let mut packets = 0;
        while let Ok(length) = self.socket.recv(&mut buffer) {
            match length {
                DATAGRAM => packets += 1,
                _ => self.host.receive_from_router(now, buffer.get(SHIM_LEN..length).unwrap_or_default()),
            }
        }
        let is_queried = self.host.output.to_kernel.drain(..).any(|bytes| Packet::parse(&bytes).is_some());
        if is_queried && self.is_member {
            self.host.receive_from_kernel(now, &igmp::report(Change::Exclude, GROUP, &[]));
        }
        if now >= self.host.due() {
            self.host.poll(now);
        }
        self.flush().map(|()| packets)
    }

    fn flush(&mut self) -> io::Result<()> {
        for message in self.host.output.to_router.drain(..) {
            let mut datagram = Vec::new();
            Shim::new(ShimKind::Data, PROTOCOL, PROVIDER).emit(&mut datagram);
            self.socket.send_to(&[datagram, message].concat(), SERVICE)?;
        }
        Ok(())
    }
}

/// Calls `send` at a rate for a time, on a thread of its own. Returns the number of copies that were due, of those that
/// arrived, and that thread's CPU time.
fn trial(
    receivers: &mut [Client],
    mbit: u32,
    time: Duration,
    send: &mut (dyn FnMut() -> io::Result<()> + Send),
) -> Result<(usize, usize, Duration)> {
    let interval = Duration::from_secs_f64(8.0 * PAYLOAD as f64 / (f64::from(mbit) * 1e6));
    let count = time.div_duration_f64(interval) as u32;
    let began = Instant::now();
    thread::scope(|scope| {
        let sender = scope.spawn(move || {
            for n in 0..count {
                thread::sleep((interval * n).saturating_sub(began.elapsed()));
                send()?;
            }
            thread_cpu_time()
        });
        let mut received = 0;
        // A sender that falls behind its rate loses the packets that are late.
        while began.elapsed() < time + UNDER_WAY {
            received += receivers.iter_mut().map(Client::poll).sum::<io::Result<usize>>()?;
            thread::sleep(PAUSE);
        }
        let cpu = sender.join().map_err(|_| anyhow!("the sender has failed"))??;
        thread::sleep(UNDER_WAY);
        receivers.iter_mut().try_for_each(|receiver| receiver.poll().map(drop))?;
        Ok((count as usize * RECEIVERS, received, cpu))
    })
}

/// Sends one datagram to each address, with as few system calls as possible.
fn send_to_all(socket: &UdpSocket, addresses: &[SockAddr], datagram: &[u8]) -> io::Result<()> {
    let vector = IoSlice::new(datagram);
    let message = |address: &SockAddr| {
        // SAFETY: a plain C structure for which all-zero bytes are valid.
        let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
        message.msg_hdr.msg_name = address.as_ptr().cast_mut().cast();
        message.msg_hdr.msg_namelen = address.len();
        message.msg_hdr.msg_iov = std::ptr::from_ref(&vector).cast_mut().cast();
        message.msg_hdr.msg_iovlen = 1;
        message
    };
    let mut messages: Vec<_> = addresses.iter().map(message).collect();
    let mut rest = &mut messages[..];
    while !rest.is_empty() {
        // SAFETY: the messages and what they point to are live, and an `IoSlice` is an `iovec`.
        let sent = unsafe { libc::sendmmsg(socket.as_raw_fd(), rest.as_mut_ptr(), rest.len() as libc::c_uint, 0) };
        rest = &mut rest[usize::try_from(sent).map_err(|_| io::Error::last_os_error())?..];
    }
    Ok(())
}

/// Prints the table. This process must be in a separate network namespace.
pub fn run(pipeline: &Path, quick: bool) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let testbed = testbed(dir.path())?;
    let [hosts, router] = [NetNamespace::new()?, NetNamespace::new()?];
    let mut gateway = Gateway::new(1, "gateway")?;
    gateway.set_only_member();
    gateway.set_pipeline(pipeline);
    gateway.add_machine(1, &hosts, HOSTS)?;
    gateway.add_machine(2, &router, ROUTER)?;
    testbed.create_authority()?;
    testbed.issue_provider(PROVIDER, &[PROTOCOL])?;
    let credentials = testbed.issue_router("router", PROVIDER, ROUTER)?;
    let _gateway = testbed.start_gateway(&gateway)?;
    let identity =
        ["--address", &ROUTER.to_string(), "--provider", &PROVIDER.to_string(), "--credentials", &credentials];
    let frm = testbed.on(&router).start("frm", &[&["frm", "--host-rate", "1G"], &identity[..]].concat())?;

    let client = |n: usize| -> Result<Client> {
        let socket = hosts.run(|| UdpSocket::bind((HOSTS, 0)))??;
        socket.set_nonblocking(true)?;
        let host = Host::new(Identity::new(key(n)), Scope::default(), n as u64);
        Ok(Client { socket, host, is_member: n > 0, started: Instant::now() })
    };
    let mut sender = client(0)?;
    let mut receivers = (1..=RECEIVERS).map(client).collect::<Result<Vec<_>>>()?;
    let packet = ip::udp(sender.host.status(Duration::ZERO).sources.ipv4, GROUP, 32, &[0; PAYLOAD]);
    let mut through_router = || {
        sender.host.receive_from_kernel(sender.started.elapsed(), &packet);
        sender.poll().map(drop)
    };
    let addresses = receivers.iter().map(|receiver| receiver.socket.local_addr().map(SockAddr::from));
    let addresses = addresses.collect::<io::Result<Vec<_>>>()?;
    let socket = router.run(|| UdpSocket::bind((ROUTER, 0)))??;
    let mut by_loop = || send_to_all(&socket, &addresses, &[0; DATAGRAM]);

    let began = Instant::now();
    while !matches!(trial(&mut receivers, 1, UNDER_WAY, &mut through_router)?, (due, received, _) if due == received) {
        ensure!(began.elapsed() < PATIENCE, "the hosts get no stream: {}", frm.log());
    }
    let time = Duration::from_secs(if quick { 1 } else { 5 });
    println!("\n| copier | lost at {} Mbit/s | its CPU time for a copy | highest rate without loss |", RATES[0]);
    println!("| --- | ---: | ---: | ---: |");
    let copiers: [(_, &mut (dyn FnMut() -> io::Result<()> + Send), _); 2] =
        [("`dmux multicast-router`", &mut through_router, Some(frm.pid())), ("loop of `sendmmsg`", &mut by_loop, None)];
    for (name, send, pid) in copiers {
        let before = pid.map(cpu_time).transpose()?.unwrap_or_default();
        let (due, received, own_cpu) = trial(&mut receivers, RATES[0], 2 * time, send)?;
        let cpu = pid.map(cpu_time).transpose()?.map_or(own_cpu, |after| after - before);
        let mut highest = 0;
        'rates: for mbit in RATES {
            for _ in 0..ATTEMPTS {
                let (due, received, _) = trial(&mut receivers, mbit, time, send)?;
                if due == received {
                    highest = mbit;
                    continue 'rates;
                }
            }
            break;
        }
        let lost = due.saturating_sub(received);
        println!("| {name} | {lost} of {due} | {:.2} µs | {highest} Mbit/s |", cpu.as_secs_f64() * 1e6 / due as f64);
    }
    Ok(())
}
