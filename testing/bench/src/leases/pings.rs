//! Pings from a host to its server.

use std::io;
use std::net::{Ipv6Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dmux_lab::icmp_socket;
use dmux_lab::namespace::NetNamespace;

use super::is_timeout;

/// Types of ICMPv6 (RFC 4443 §4).
const ECHO_REQUEST: u8 = 128;
const ECHO_REPLY: u8 = 129;
/// Length of an echo message without data. Its last two bytes are the sequence number.
const ECHO_LEN: usize = 8;
/// Time for the replies after the last request. It is longer than the longest queue, which is tbf's on the slowest lease.
const LAST_REPLY_WITHIN: Duration = Duration::from_millis(600);
/// The pings that measure an idle link.
const IDLE_PINGS: u16 = 5;
const IDLE_INTERVAL: Duration = Duration::from_millis(5);

pub struct Pinger {
    socket: UdpSocket,
    /// The time of each request, by its sequence number.
    sent: Vec<Instant>,
}

impl Pinger {
    /// Fails while the machine has no route to the server.
    pub fn open(machine: &NetNamespace, server: Ipv6Addr) -> Result<Self> {
        let socket = machine.run(move || icmp_socket(server))??;
        Ok(Self { socket, sent: Vec::new() })
    }

    /// The shortest round-trip time of a few pings, ms. The others may have waited for hosts that are still starting.
    pub fn idle_round_trip(&mut self) -> Result<f64> {
        let times = self.series(IDLE_PINGS, IDLE_INTERVAL)?;
        times.into_iter().reduce(f64::min).context("no ping is answered")
    }

    /// Sends pings at an interval. Returns the round-trip times of those that are answered, ms.
    pub fn series(&mut self, count: u16, interval: Duration) -> Result<Vec<f64>> {
        let first = self.sent.len();
        let began = Instant::now();
        let mut times = Vec::new();
        for n in 1..=count {
            self.send()?;
            let is_last = n == count;
            let deadline = if is_last { Instant::now() + LAST_REPLY_WITHIN } else { began + interval * u32::from(n) };

            while times.len() < usize::from(count)
                && let Some(sequence) = self.receive(deadline)?
            {
                // A late reply may belong to an earlier series.
                if sequence >= first
                    && let Some(sent) = self.sent.get(sequence)
                {
                    times.push(sent.elapsed().as_secs_f64() * 1e3);
                }
            }
        }
        Ok(times)
    }

    fn send(&mut self) -> Result<()> {
        let [high, low] = u16::try_from(self.sent.len())?.to_be_bytes();
        // The kernel fills in the checksum.
        let request: [u8; ECHO_LEN] = [ECHO_REQUEST, 0, 0, 0, 0, 0, high, low];
        self.sent.push(Instant::now());
        self.socket.send(&request)?;
        Ok(())
    }

    /// The sequence number of the next reply; `None` at the deadline.
    fn receive(&self, deadline: Instant) -> io::Result<Option<usize>> {
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }

            let mut message = [0; ECHO_LEN];
            self.socket.set_read_timeout(Some(left))?;
            match self.socket.recv(&mut message) {
                Err(error) if is_timeout(&error) => continue,
                received => received?,
            };

            let [kind, .., high, low] = message;
            if kind == ECHO_REPLY {
                return Ok(Some(u16::from_be_bytes([high, low]).into()));
            }
        }
    }
}
