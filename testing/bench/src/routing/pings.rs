//! Pings from a router to the service address, one each millisecond. `ping` sends fewer, because it waits in steps of the
//! kernel's clock tick.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::routers::Router;

const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const INTERVAL: Duration = Duration::from_millis(1);
/// Time after the last ping in which answers count.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
const IDENTIFIER: u16 = 0x646d;
const REQUEST: u8 = 8;
const REPLY: u8 = 0;

/// Pings that a thread sends.
pub struct Pings(JoinHandle<usize>);

impl Pings {
    /// Starts to send this number of pings.
    pub fn start(router: &Router, count: u16) -> Result<Self> {
        let socket = router.machine.run(open)?.context("a raw socket for pings cannot be opened")?;
        Ok(Self(thread::spawn(move || send(&socket, count))))
    }

    /// Whether there are pings to be sent or answered.
    pub fn is_running(&self) -> bool {
        !self.0.is_finished()
    }

    /// Waits for the end, and returns the number of lost pings.
    pub fn lost(self) -> Result<usize> {
        self.0.join().map_err(|_| anyhow::anyhow!("the thread that sends pings has panicked"))
    }
}

fn open() -> io::Result<UdpSocket> {
    let socket = dmux_lab::icmp_socket(SERVICE)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Returns the number of lost pings.
fn send(socket: &UdpSocket, count: u16) -> usize {
    let mut answered = vec![false; count.into()];
    let start = Instant::now();
    for sequence in 0..count {
        // Without a route the ping is lost, and counts as such.
        let _ = socket.send(&request(sequence));
        receive(socket, &mut answered);
        let next = start + INTERVAL * (u32::from(sequence) + 1);
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    let end = Instant::now() + ANSWERED_WITHIN;
    while answered.contains(&false) && Instant::now() < end {
        thread::sleep(INTERVAL);
        receive(socket, &mut answered);
    }
    answered.into_iter().filter(|answered| !answered).count()
}

fn receive(socket: &UdpSocket, answered: &mut [bool]) {
    let mut packet = [0; 128];
    loop {
        match socket.recv(&mut packet) {
            Ok(length) => {
                let sequence = packet.get(..length).and_then(parse_reply);
                if let Some(answered) = sequence.and_then(|sequence| answered.get_mut(usize::from(sequence))) {
                    *answered = true;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            // An ICMP error about a ping, which is lost.
            Err(_) => {}
        }
    }
}

/// An echo request without data (RFC 792).
fn request(sequence: u16) -> [u8; 8] {
    let sum = (u32::from(REQUEST) << 8) + u32::from(IDENTIFIER) + u32::from(sequence);
    let [c0, c1] = (!((sum & 0xffff) + (sum >> 16)) as u16).to_be_bytes();
    let ([i0, i1], [s0, s1]) = (IDENTIFIER.to_be_bytes(), sequence.to_be_bytes());
    [REQUEST, 0, c0, c1, i0, i1, s0, s1]
}

/// The sequence number of an echo reply with its IP header.
fn parse_reply(packet: &[u8]) -> Option<u16> {
    let header = usize::from(packet.first()? & 0xf) * 4;
    match *packet.get(header..)? {
        [REPLY, _, _, _, i0, i1, s0, s1, ..] if [i0, i1] == IDENTIFIER.to_be_bytes() => {
            Some(u16::from_be_bytes([s0, s1]))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_a_valid_checksum() {
        for sequence in [0, 1, 0x9392, 0x9393, u16::MAX] {
            let words =
                request(sequence).chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum::<u32>();
            assert_eq!((words & 0xffff) + (words >> 16), 0xffff, "{sequence}");
        }
    }

    #[test]
    fn replies_are_recognised_behind_any_ip_header() {
        let reply = [0, 0, 0, 0, 0x64, 0x6d, 1, 2];
        assert_eq!(parse_reply(&[&[0x45; 20][..], &reply].concat()), Some(0x102));
        assert_eq!(parse_reply(&[&[0x46; 24][..], &reply].concat()), Some(0x102));
        assert_eq!(parse_reply(&[&[0x45; 20][..], &request(1)].concat()), None, "a request");
        assert_eq!(parse_reply(&[0x45; 20]), None, "cut off");
    }
}
