//! A sink for any protocol: a local program, connected by UDP.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use dmux_wire::{ORIGIN_LEN, SHIM_LEN};
use tokio::net::UdpSocket;

use super::{Delivery, GATEWAY_LEN, Outgoing, Sink, split_addressed};
use crate::link::MAX_FRAME;
use crate::silence_reports::Silence;

/// Length of the return path before each packet. A program sends it back with its answers.
pub const WAY_LEN: usize = GATEWAY_LEN + SHIM_LEN + ORIGIN_LEN;

/// Passes packets to a local program and takes packets from it. The program implements the router of any protocol, in
/// any language.
///
/// ```text
///  return path (22 bytes) │ packet      in both directions, one UDP datagram each
/// ```
#[derive(Debug)]
pub struct SocketSink {
    socket: UdpSocket,
    buffer: Vec<u8>,
    program: SocketAddr,
    opened: Instant,
    /// Warnings while no program listens at `program`.
    missing_program: Option<Silence>,
}

impl SocketSink {
    /// For the program at this address and port. It may start and stop at any time.
    pub async fn open(program: SocketAddr) -> io::Result<Self> {
        let local: SocketAddr = if program.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket = UdpSocket::bind(local).await?;
        socket.connect(program).await?;
        // `try_send` works only after tokio has seen the socket writable.
        socket.writable().await?;
        let buffer = vec![0; WAY_LEN + MAX_FRAME];
        Ok(Self { socket, buffer, program, opened: Instant::now(), missing_program: None })
    }

    /// Logs a dropped packet. An absent program is a warning: at the first packet, and then rarely.
    fn lost(&mut self, error: &io::Error) {
        tracing::debug!(%error, "cannot send a packet to the program");
        if error.kind() != io::ErrorKind::ConnectionRefused {
            return;
        }
        let now = self.opened.elapsed();
        let is_due = self.missing_program.as_mut().is_none_or(|absence| absence.report(now).is_some());
        self.missing_program.get_or_insert(Silence::reported(now));
        if is_due {
            let program = self.program;
            tracing::warn!(%program, "no program listens at this address, so all packets are dropped: start it");
        }
    }
}

impl Sink for SocketSink {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        // A client's keepalive, which keeps NAT mappings open.
        if delivery.packet.is_empty() {
            return None;
        }
        let datagram = delivery.way().addressed(delivery.packet);
        if let Err(error) = self.socket.try_send(&datagram) {
            self.lost(&error);
        }
        None
    }

    async fn outgoing(&mut self) -> io::Result<Outgoing> {
        loop {
            let length = match self.socket.recv(&mut self.buffer).await {
                Ok(length) => length,
                // ICMP "port unreachable" for an earlier packet.
                Err(error) => {
                    self.lost(&error);
                    continue;
                }
            };
            self.missing_program = None;
            match outgoing(&self.buffer[..length]) {
                Some(outgoing) => return Ok(outgoing),
                None => tracing::warn!(
                    length,
                    "dropped a datagram of the program: it does not begin with the {WAY_LEN} bytes of a client's packet"
                ),
            }
        }
    }
}

fn outgoing(datagram: &[u8]) -> Option<Outgoing> {
    let (gateway, _, payload) = split_addressed(datagram)?;
    Some(Outgoing { gateway, payloads: payload.to_vec(), length: payload.len() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind};

    #[tokio::test]
    async fn a_program_gets_packets_and_sends_some_back() {
        let program = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut sink = SocketSink::open(program.local_addr().unwrap()).await.unwrap();
        let shim = Shim::new(ShimKind::Forward, ProtocolId(253), ProviderId(7));
        let origin = Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port: 5000, service: ServiceIndex(1) };
        let delivery = Delivery { gateway: "192.0.2.1:51700".parse().unwrap(), shim, origin, packet: b"hello" };
        for delivery in [Delivery { packet: b"", ..delivery }, delivery] {
            assert_eq!(sink.packet(&delivery), None);
        }

        let mut buffer = [0; 100];
        let (length, adaptor) = program.recv_from(&mut buffer).await.unwrap();
        assert_eq!(&buffer[WAY_LEN..length], b"hello");
        for wrong in [&buffer[..WAY_LEN - 1], &[0; WAY_LEN], b""] {
            program.send_to(wrong, adaptor).await.unwrap();
        }
        program.send_to(&[&buffer[..WAY_LEN], b"back"].concat(), adaptor).await.unwrap();
        let outgoing = tokio::time::timeout(std::time::Duration::from_secs(20), sink.outgoing()).await.unwrap();
        let Outgoing { gateway, payloads, length } = outgoing.unwrap();
        assert_eq!((gateway, payloads, length), (delivery.gateway, delivery.answer(b"back"), 20));
    }
}
