//! A forecast of long TCP connections, which enter the kernel path with their handshake. Pure.
//!
//! A flow changes sides only while none of its packets waits. At a busy worker, the handshake is the only certain
//! such moment. Without the forecast, parallel downloads through a new switch take more than twice as long.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use dmux_wire::ipv4::TCP;

use crate::ports::PortId;

// Positions in a frame of the kernel path.
const PROTOCOL: usize = 23;
const DESTINATION: [Range<usize>; 2] = [30..34, 36..38];
const NUMBERS: Range<usize> = 38..46;
const FLAGS: usize = 47;

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// Bytes of both directions from which a connection repays an offer.
const LONG: u32 = 1 << 17;
/// Early offers for a new server, and after a long connection. A burst needs one for each connection, before any ends.
const CREDIT: u16 = 1024;
/// Credit that a short connection takes away, because useless offers slow down the worker. Clients open spare
/// connections beside their downloads, so some tens must leave enough for a burst.
const PENALTY: u16 = 8;
/// Handshakes at a time. A later one may replace an earlier one.
const HANDSHAKES: usize = 4096;
/// The end of the longest TCP header.
const MAX_HEADERS: usize = 94;

/// A frame like the later ones of its flow, and its ingress port.
pub(super) type Offer = (PortId, Vec<u8>);

/// The client's direction of a connection. `server` is a hash of the server's address and port.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Connection {
    #[default]
    Unknown,
    Opening,
    Open {
        server: u8,
        start: u32,
    },
}

pub(super) struct LongConnections {
    credits: [u16; 256],
    /// Servers' answers, by the progress of the segments that acknowledge them. No translation of addresses changes that.
    answers: Vec<Offer>,
}

impl LongConnections {
    pub fn new() -> Self {
        Self { credits: [CREDIT; 256], answers: vec![Offer::default(); HANDSHAKES] }
    }

    /// Follows a connection. Returns offers for both directions after the handshake, which may change their registers.
    #[inline]
    pub fn follow(&mut self, connection: &mut Connection, port: PortId, frame: &[u8]) -> Option<[Offer; 2]> {
        let flags = *frame.get(FLAGS).filter(|_| frame[PROTOCOL] == TCP)?;
        match *connection {
            _ if flags & (SYN | ACK) == SYN => *connection = Connection::Opening,
            _ if flags & SYN != 0 && frame.len() <= MAX_HEADERS => {
                let (ingress, later) = self.answer(progress(frame).wrapping_add(1));
                *ingress = port;
                frame.clone_into(later);
                later[FLAGS] = ACK;
            }
            Connection::Opening => {
                let mut hash = DefaultHasher::new();
                DESTINATION.map(|bytes| &frame[bytes]).hash(&mut hash);
                let server = hash.finish() as u8;
                let start = progress(frame);
                *connection = Connection::Open { server, start };

                let credit = &mut self.credits[usize::from(server)];
                *credit = credit.checked_sub(1)?;
                return Some([(port, frame.to_vec()), std::mem::take(self.answer(start))]);
            }
            Connection::Open { server, start } if flags & FIN != 0 => {
                *connection = Connection::Unknown;
                let credit = &mut self.credits[usize::from(server)];
                let was_long = progress(frame).wrapping_sub(start) >= LONG;
                *credit = if was_long { CREDIT } else { credit.saturating_sub(PENALTY) };
            }
            _ => {}
        }
        None
    }

    /// Another connection's answer, or an empty one, only wastes an offer.
    fn answer(&mut self, progress: u32) -> &mut Offer {
        &mut self.answers[progress as usize % HANDSHAKES]
    }
}

/// The sum of the sequence and the acknowledgement number.
fn progress(frame: &[u8]) -> u32 {
    frame[NUMBERS].as_chunks().0.iter().map(|number| u32::from_be_bytes(*number)).fold(0, u32::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(port: u8, flags: u8, numbers: [u32; 2]) -> Vec<u8> {
        let mut frame = vec![0; 54];
        frame[PROTOCOL] = TCP;
        frame[37] = port;
        frame[NUMBERS].copy_from_slice(&numbers.map(u32::to_be_bytes).concat());
        frame[FLAGS] = flags;
        frame
    }

    fn is_offered(forecast: &mut LongConnections, port: u8, bytes: u32) -> bool {
        let [mut client, mut server] = [Connection::Unknown; 2];
        assert_eq!(forecast.follow(&mut client, 1, &segment(port, SYN, [7, 0])), None);
        assert_eq!(forecast.follow(&mut server, 2, &segment(99, SYN | ACK, [u32::MAX, 8])), None);
        let offers = forecast.follow(&mut client, 1, &segment(port, ACK, [8, 0]));
        for flags in [ACK, FIN | ACK, FIN | ACK] {
            assert_eq!(forecast.follow(&mut client, 1, &segment(port, flags, [8, bytes])), None);
        }

        let expected = [(1, segment(port, ACK, [8, 0])), (2, segment(99, ACK, [u32::MAX, 8]))];
        offers.inspect(|offers| assert_eq!(*offers, expected)).is_some()
    }

    #[test]
    fn short_connections_end_the_offers_for_their_server_until_a_long_one() {
        let mut forecast = LongConnections::new();
        assert_eq!((0..1000).filter(|_| is_offered(&mut forecast, 80, 1000)).count(), 114);

        let connections = [(22, 1_000_000), (80, 1000), (80, 1_000_000), (80, 1000)];
        let offered = connections.map(|(port, bytes)| is_offered(&mut forecast, port, bytes));
        assert_eq!(offered, [true, false, false, true]);
    }

    fn offers_for_burst(forecast: &mut LongConnections, connections: usize) -> usize {
        let mut client = Connection::Unknown;
        let handshakes = [SYN, ACK].repeat(connections).into_iter();
        handshakes.filter_map(|flags| forecast.follow(&mut client, 1, &segment(80, flags, [7, 0]))).count()
    }

    #[test]
    fn connections_without_an_end_use_up_the_credit() {
        assert_eq!(offers_for_burst(&mut LongConnections::new(), 5000), usize::from(CREDIT));
    }

    #[test]
    fn spare_connections_leave_credit_for_the_next_burst() {
        let mut forecast = LongConnections::new();
        assert!((0..50).all(|_| is_offered(&mut forecast, 80, 0)));
        assert_eq!(offers_for_burst(&mut forecast, 500), 500);
    }
}
