//! The way of a packet to the router: over the UDP socket (the *tunnel*), or over the metalink of an access LAN.
//!
//! | kind of packet | function | over the tunnel | over the metalink |
//! | --- | --- | --- | --- |
//! | data of the applications | `send_data` | encrypted, then sent | queued by flow, then encrypted |
//! | the client's own, such as probes | `send_control` | encrypted, then sent | encrypted, and sent before all data |
//! | the encryption's own | `send_unencrypted` | sent | sent before all data |
//!
//! A *metalink* is a link with a reserved rate to the LAN's gateway. Its packets wait in a fair queue, in which a
//! [`Lane`] names their flow, and they need no *shim*, the tunnel's header.
//!
//! Packets are encrypted only while there is a *session*: keys from a handshake with the router. Without one, they are
//! sent in the clear, or dropped if the client requires encryption. If a path refuses a packet as too long, the
//! applications' MTU is reduced.

use std::io;
use std::time::Duration;

use dmux_host_access::queue::Lane;
use dmux_host_base::ecn::Ecn;
use dmux_host_encryption::{OVERHEAD, Protected, SecureClient};
use dmux_wire::{ORIGIN_LEN, SHIM_LEN};

use super::datagrams::Datagrams;
use super::{IPV6, Tunnel};

/// Bytes that an encrypted packet needs in addition. It leaves room for the origin header, too, in which the gateway
/// tells the router the client's address.
const ENCRYPTED_OVERHEAD: usize = OVERHEAD + ORIGIN_LEN;
/// The overhead or growth of a packet that is sent as it is.
const NO_OVERHEAD: usize = 0;
/// The offset of a packet in bytes that have no shim.
const NO_SHIM: usize = 0;

impl Tunnel {
    /// The datagram that carries a packet: the shim, then the packet.
    pub(super) fn with_shim(&self, packet: &[u8]) -> Vec<u8> {
        [&self.shim_bytes[..], packet].concat()
    }

    /// Sends packets of the applications over the current path.
    pub(super) async fn send_data(&mut self, datagrams: Datagrams<'_>) -> io::Result<()> {
        if !self.uses_metalink {
            // The packets of one read belong to one stream, and have one ECN field.
            let ecn = self.ipv6.as_ref().map_or(Ecn::NotEct, |ipv6| ipv6.outer_ecn(datagrams.first_packet()));
            return self.encrypt_and_transmit(datagrams, ecn).await;
        }

        // The packets are encrypted after the queue, which has to see their flows and to mark them.
        let is_encrypted = self.encryption.as_deref().is_some_and(SecureClient::is_active);
        let growth = if is_encrypted { OVERHEAD } else { NO_OVERHEAD };
        let protocol = self.shim.protocol;
        let exceeded_mtu =
            self.send_by_metalink(datagrams, growth, |packet| Lane::of_data(protocol, packet, NO_SHIM)).await;
        if let Some(mtu) = exceeded_mtu {
            self.on_mtu_exceeded(mtu, if is_encrypted { ENCRYPTED_OVERHEAD } else { NO_OVERHEAD });
        }
        Ok(())
    }

    /// Sends a packet of the client itself over the current path. An empty one is a keepalive.
    pub(super) async fn send_control(&mut self, packet: &[u8]) -> io::Result<()> {
        let datagram = self.with_shim(packet);
        self.encrypt_and_transmit(Datagrams::single(&datagram), Ecn::NotEct).await
    }

    /// Sends a message of the encryption itself over the current path.
    pub(super) async fn send_unencrypted(&mut self, message: &[u8]) -> io::Result<()> {
        let datagram = self.with_shim(message);
        self.transmit(Datagrams::single(&datagram), NO_OVERHEAD, Ecn::NotEct).await
    }

    /// Sends datagrams, encrypted if there is a session. `ecn` is the ECN field of their UDP packets.
    async fn encrypt_and_transmit(&mut self, datagrams: Datagrams<'_>, ecn: Ecn) -> io::Result<()> {
        let now = self.started.elapsed();
        let Some(encryption) = &mut self.encryption else {
            // The router may be silent because it requires encryption, so the client asks.
            if self.is_ipv6_router_unreachable()
                && let Some(query) = self.encryption_requirement.unanswered(now)
            {
                self.send_unencrypted(&query).await?;
            }
            return self.transmit(datagrams, NO_OVERHEAD, ecn).await;
        };

        match encryption.protect(now, datagrams.bytes, datagrams.length, SHIM_LEN) {
            Protected::Clear => self.transmit(datagrams, NO_OVERHEAD, ecn).await,
            Protected::Encrypted { payloads, length } => {
                self.transmit(Datagrams { bytes: &payloads, length }, ENCRYPTED_OVERHEAD, ecn).await
            }
            Protected::Dropped => Ok(()),
        }
    }

    /// Sends datagrams as they are. Each needs `overhead` bytes more of the path's MTU than the packet that it stands
    /// for.
    async fn transmit(&mut self, datagrams: Datagrams<'_>, overhead: usize, ecn: Ecn) -> io::Result<()> {
        let exceeded_mtu = if self.uses_metalink {
            // Only the client's own packets get here, because `send_data` queues data for the metalink itself.
            self.send_by_metalink(datagrams, NO_OVERHEAD, |_| Lane::Own).await
        } else {
            self.send_by_tunnel(datagrams, ecn).await?
        };
        if let Some(mtu) = exceeded_mtu {
            self.on_mtu_exceeded(mtu, overhead);
        }
        Ok(())
    }

    /// Reduces the applications' MTU, because the path refuses packets above `mtu`, of which `overhead` bytes are not
    /// theirs.
    fn on_mtu_exceeded(&mut self, mtu: usize, overhead: usize) {
        let mut usable = mtu.saturating_sub(overhead);
        if let Some(path_mtu) = &mut self.path_mtu {
            // The probes may have found that even less fits.
            usable = path_mtu.refused(self.started.elapsed(), usable);
        }
        self.local_end.reduce_mtu(usable);
    }

    /// Sends datagrams over the UDP socket. Returns the MTU for packets if they exceed it.
    async fn send_by_tunnel(&mut self, datagrams: Datagrams<'_>, ecn: Ecn) -> io::Result<Option<usize>> {
        match self.transport.send_to_with_ecn(self.service.into(), datagrams.bytes, datagrams.length, ecn).await {
            Ok(longest_datagram) => Ok(longest_datagram.map(|longest| longest.saturating_sub(SHIM_LEN))),
            Err(error) if is_broken(&error) => Err(error),
            Err(error) => {
                tracing::debug!(%error, "the kernel refuses datagrams");
                Ok(None)
            }
        }
    }

    /// Queues packets for the metalink, without their shims, and sends what is due. Encryption will add `growth` bytes
    /// to each. Returns the MTU if a packet exceeds it.
    async fn send_by_metalink(
        &mut self,
        datagrams: Datagrams<'_>,
        growth: usize,
        lane_of: impl Fn(&[u8]) -> Lane,
    ) -> Option<usize> {
        let metalink = self.metalink.as_mut()?;
        let mut exceeded_mtu = None;
        for packet in datagrams.packets() {
            let is_keepalive = packet.is_empty();
            // Ethernet pads an empty keepalive with zeros. Only IPv6 routers can tell that from a packet.
            if is_keepalive && self.shim.protocol != IPV6 {
                continue;
            }
            if let Some(mtu) = metalink.enqueue(packet, lane_of(packet), growth) {
                exceeded_mtu = Some(mtu);
            }
            if !is_keepalive {
                self.counters.by_metalink += 1;
            }
        }

        self.send_queued().await;
        exceeded_mtu
    }

    /// Encrypts and sends the packets that the metalink's queue releases now.
    pub(super) async fn send_queued(&mut self) {
        let Some(metalink) = &mut self.metalink else { return };
        let now = self.started.elapsed();
        let sent = metalink.send_queued(|packet| protected(self.encryption.as_deref_mut(), now, packet)).await;
        if let Err(error) = sent {
            self.give_up_access_lan(&error);
        }
    }
}

/// A packet in the form in which it may be sent; `None` if encryption is required and there are no keys.
fn protected(encryption: Option<&mut SecureClient>, now: Duration, packet: Vec<u8>) -> Option<Vec<u8>> {
    let Some(encryption) = encryption else { return Some(packet) };
    match encryption.protect(now, &packet, packet.len(), NO_SHIM) {
        Protected::Clear => Some(packet),
        Protected::Encrypted { payloads, .. } => Some(payloads),
        Protected::Dropped => None,
    }
}

/// Whether the socket itself has failed. The kernel refuses datagrams for many temporary reasons, such as EINVAL for a
/// blackhole route.
fn is_broken(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), None | Some(libc::EBADF | libc::ENOTSOCK | libc::EFAULT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_the_kernel_are_temporary_and_a_closed_socket_is_not() {
        // A blackhole route, a prohibited one, a firewall, and a full queue.
        for code in [libc::EINVAL, libc::EACCES, libc::EPERM, libc::ENOBUFS, libc::ENETDOWN] {
            assert!(!is_broken(&io::Error::from_raw_os_error(code)), "{code}");
        }
        assert!(is_broken(&io::Error::from_raw_os_error(libc::EBADF)));
        assert!(is_broken(&io::Error::other("the runtime ends")));
    }
}
