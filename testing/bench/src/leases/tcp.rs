//! One TCP stream between a host and its server, with pings beside it.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use dmux_lab::namespace::NetNamespace;
use socket2::{Domain, SockRef, Socket, Type};

use super::is_timeout;
use super::network::Server;
use super::pings::Pinger;
use super::plan::{CongestionControl, Direction, Stream, Timing};
use crate::table::percentile;

/// Pings during the measured time. They take 1 % of the slowest lease.
const PINGS: u16 = 100;
const CONNECTED_WITHIN: Duration = Duration::from_secs(10);
/// The longest that a call blocks, so that both ends notice the end of the measurement.
const POLL: Duration = Duration::from_millis(50);
const CHUNK_BYTES: usize = 1 << 16;

/// The figures of one stream.
#[derive(Debug)]
pub struct Transfer {
    /// In Mbit/s.
    pub goodput: f64,
    /// The 95th percentile of the answered pings' round-trip times, less that of the idle link, ms.
    pub added_delay: f64,
    /// In percent.
    pub lost_pings: f64,
}

/// `idle` is the round-trip time without any stream, ms.
pub fn measure(host: &NetNamespace, server: &Server, stream: Stream, timing: Timing, idle: f64) -> Result<Transfer> {
    let mut pinger = Pinger::open(host, server.address)?;
    let (at_host, at_server) = connect(host, server, stream.control)?;
    let (sender, receiver) = match stream.direction {
        Direction::Down => (at_server, at_host),
        Direction::Up => (at_host, at_server),
    };

    let start = Instant::now() + timing.warm_up;
    let end = start + timing.measured;
    let (sent, received, round_trips) = thread::scope(|scope| {
        let sending = scope.spawn(|| send(&sender, end));
        let receiving = scope.spawn(|| receive(&receiver, start, end));
        thread::sleep(timing.warm_up);
        let round_trips = pinger.series(PINGS, timing.measured / u32::from(PINGS));
        (sending.join(), receiving.join(), round_trips)
    });
    sent.map_err(|_| anyhow!("the sender panicked"))?.context("the sender")?;
    let goodput = received.map_err(|_| anyhow!("the receiver panicked"))?.context("the receiver")?;

    let mut round_trips = round_trips?;
    let busy = percentile(&mut round_trips, 95.0).context("no ping is answered beside the stream")?;
    let lost = f64::from(PINGS) - round_trips.len() as f64;
    Ok(Transfer { goodput, added_delay: (busy - idle).max(0.0), lost_pings: 100.0 * lost / f64::from(PINGS) })
}

/// The host's end of a new connection, and the server's.
fn connect(host: &NetNamespace, server: &Server, control: CongestionControl) -> Result<(TcpStream, TcpStream)> {
    let listener = socket(&server.machine, control)?;
    listener.bind(&SocketAddr::from((server.address, 0)).into())?;
    listener.listen(1)?;
    listener.set_read_timeout(Some(CONNECTED_WITHIN))?;

    let at_host = socket(host, control)?;
    at_host.connect_timeout(&listener.local_addr()?, CONNECTED_WITHIN).context("the host cannot connect")?;
    // The accepted socket inherits the listener's congestion control.
    let (at_server, _) = listener.accept().context("the server gets no connection")?;
    Ok((at_host.into(), at_server.into()))
}

fn socket(machine: &NetNamespace, control: CongestionControl) -> Result<Socket> {
    let name = match control {
        CongestionControl::Cubic => "cubic",
        CongestionControl::Bbr => "bbr",
    };
    let socket = machine.run(|| Socket::new(Domain::IPV6, Type::STREAM, None))??;
    socket.set_tcp_congestion(name.as_bytes()).with_context(|| format!("the kernel lacks tcp_{name}"))?;
    Ok(socket)
}

fn send(mut stream: &TcpStream, end: Instant) -> io::Result<()> {
    // Closing then discards the unsent data, which would otherwise load the next round.
    SockRef::from(stream).set_linger(Some(Duration::ZERO))?;
    stream.set_write_timeout(Some(POLL))?;

    let chunk = vec![0; CHUNK_BYTES];
    while Instant::now() < end {
        match stream.write(&chunk) {
            Err(error) if is_timeout(&error) => continue,
            written => written?,
        };
    }
    Ok(())
}

/// Returns the goodput between `start` and `end`, Mbit/s.
fn receive(mut stream: &TcpStream, start: Instant, end: Instant) -> io::Result<f64> {
    stream.set_read_timeout(Some(POLL))?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut goodput = Goodput::default();
    while Instant::now() < end {
        let bytes = match stream.read(&mut chunk) {
            Err(error) if is_timeout(&error) => continue,
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => read?,
        };
        goodput.count(Instant::now(), bytes, start);
    }
    Ok(goodput.mbit_per_second(end))
}

/// A rate between two reads. Fixed times would be inexact on a slow link, because data waits behind a lost segment, and
/// then arrives all at once.
#[derive(Debug, Default)]
struct Goodput {
    /// The last read before the measured time, or else the first one.
    from: Option<Instant>,
    last: Option<Instant>,
    /// Bytes after `from`.
    bytes: usize,
}

/// A longer silence at the end is a stall of the stream, and counts as measured time.
const MAX_SILENCE: Duration = Duration::from_secs(1);

impl Goodput {
    fn count(&mut self, now: Instant, bytes: usize, start: Instant) {
        if now < start || self.from.is_none() {
            self.from = Some(now);
        } else {
            self.bytes += bytes;
            self.last = Some(now);
        }
    }

    fn mbit_per_second(&self, end: Instant) -> f64 {
        let (Some(from), Some(last)) = (self.from, self.last) else { return 0.0 };
        let has_stalled = end.saturating_duration_since(last) > MAX_SILENCE;
        let until = if has_stalled { end } else { last };
        self.bytes as f64 * 8.0 / (until - from).as_secs_f64() / 1e6
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes of one second at 1 Mbit/s.
    const MBIT: usize = 125_000;

    /// The goodput from the second 10 to the second 20, for reads at these seconds and of these Mbit.
    fn goodput(reads: &[(u64, usize)]) -> f64 {
        let began = Instant::now();
        let at = |second| began + Duration::from_secs(second);
        let mut goodput = Goodput::default();
        for &(second, mbit) in reads {
            goodput.count(at(second), mbit * MBIT, at(10));
        }
        goodput.mbit_per_second(at(20))
    }

    #[test]
    fn data_that_waited_behind_a_loss_counts_with_its_time() {
        assert_eq!(goodput(&[(1, 1), (7, 6), (11, 4), (19, 8)]), 1.0);
    }

    #[test]
    fn a_stall_lowers_the_goodput() {
        assert_eq!(goodput(&[(10, 1), (15, 5)]), 0.5);
        assert_eq!(goodput(&[(1, 1)]), 0.0);
    }
}
