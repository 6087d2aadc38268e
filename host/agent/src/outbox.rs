//! The datagrams that wait for the tunnels' socket. Those of one length to one address leave by one system call.
//!
//! The module `tunnels` encrypts straight into the outbox, and the agent's loop flushes it once in each round.
//! Consecutive datagrams form a *run*, which the kernel splits again (UDP segmentation offload).

use std::ops::Range;

use dmux_host_base::udp::{BatchedUdp, Path};

/// Consecutive datagrams to one address. All but the last have the same length.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Run {
    to: Path,
    /// Their place in the outbox's buffer.
    bytes: Range<usize>,
    /// The length of the first one.
    length: usize,
}

impl Run {
    /// Whether a further datagram can join this run.
    fn can_append(&self, to: Path, length: usize) -> bool {
        let has_short_end = !self.bytes.len().is_multiple_of(self.length);
        self.to == to && length <= self.length && !has_short_end
    }
}

/// The waiting datagrams, one after another in a buffer.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// It never shrinks, so that it need not be filled with zeros again.
    buffer: Vec<u8>,
    runs: Vec<Run>,
}

impl Outbox {
    fn used(&self) -> usize {
        self.runs.last().map_or(0, |run| run.bytes.end)
    }

    /// Room for the next datagram, which [`commit`](Self::commit) then adds.
    pub fn room(&mut self, length: usize) -> &mut [u8] {
        let start = self.used();
        if self.buffer.len() < start + length {
            self.buffer.resize(start + length, 0);
        }
        &mut self.buffer[start..start + length]
    }

    /// Adds the datagram of this length that was written into [`room`](Self::room).
    pub fn commit(&mut self, to: Path, length: usize) {
        debug_assert!(length > 0, "WireGuard has no empty messages");
        let start = self.used();
        match self.runs.last_mut() {
            Some(run) if run.can_append(to, length) => run.bytes.end += length,
            _ => self.runs.push(Run { to, bytes: start..start + length, length }),
        }
    }

    /// Adds a copy of a datagram.
    pub fn push(&mut self, to: Path, datagram: &[u8]) {
        self.room(datagram.len()).copy_from_slice(datagram);
        self.commit(to, datagram.len());
    }

    /// Sends all datagrams, or loses them as a network would.
    pub async fn flush(&mut self, socket: &BatchedUdp) {
        for Run { to, bytes, length } in self.runs.drain(..) {
            if let Err(error) = socket.send_to(to, &self.buffer[bytes], length).await {
                tracing::debug!(%error, to = %to.remote, "packets could not be sent");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn a_run_ends_with_a_shorter_datagram_and_before_a_longer_one_or_another_address() {
        let here = Path::from(SocketAddr::from(([192, 0, 2, 1], 1)));
        let there = Path::from(SocketAddr::from(([192, 0, 2, 2], 1)));
        let mut outbox = Outbox::default();
        for (to, length) in [(here, 100), (here, 100), (here, 40), (here, 40), (here, 50), (there, 50)] {
            outbox.push(to, &vec![0; length]);
        }

        let expected = [
            Run { to: here, bytes: 0..240, length: 100 },
            Run { to: here, bytes: 240..280, length: 40 },
            Run { to: here, bytes: 280..330, length: 50 },
            Run { to: there, bytes: 330..380, length: 50 },
        ];
        assert_eq!(outbox.runs, expected);
    }
}
