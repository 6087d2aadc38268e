//! Encryption of the packets between the client and its router.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::ecn::{Ecn, decapsulate};
use dmux_host_encryption::{CheckChain, HandshakeError, OVERHEAD, Protected, SecureClient};
use dmux_wire::{ORIGIN_LEN, SHIM_LEN};

use super::{IPV6, Tunnel};

/// The encryption that a client asks for; see [`Tunnel::encrypted`].
#[derive(Debug)]
pub struct ClientEncryption(SecureClient);

impl ClientEncryption {
    /// Packets that cannot be encrypted are sent in the clear, unless encryption `is_required`. `check` accepts a
    /// router's certificate; without it any router is accepted. `first_id` must be random.
    pub fn new(is_required: bool, check: Option<Arc<CheckChain>>, first_id: u64) -> Result<Self, HandshakeError> {
        SecureClient::new(is_required, check, first_id).map(Self)
    }
}

impl Tunnel {
    /// Encrypts packets, if the router supports it. Only for IPv6, because packets of other protocols may look like
    /// encrypted ones.
    #[must_use]
    pub fn encrypted(mut self, encryption: ClientEncryption) -> Self {
        self.encryption = Some(Box::new(encryption.0));
        self
    }

    /// Encrypts packets, each after its shim, and sends them over the current path. On a metalink they precede all data.
    pub(super) async fn send(&mut self, packets: &[u8], length: usize) -> io::Result<()> {
        self.send_with_ecn(packets, length, Ecn::NotEct).await
    }

    /// As [`send`](Self::send), with this ECN field for the tunnel.
    pub(super) async fn send_with_ecn(&mut self, packets: &[u8], length: usize, ecn: Ecn) -> io::Result<()> {
        let now = self.started.elapsed();
        let is_unreachable = self.ipv6.as_ref().is_some_and(|ipv6| !ipv6.is_reachable());
        if self.encryption.is_none()
            && is_unreachable
            && let Some(query) = self.requirement.unanswered(now)
        {
            let datagram = [&packets[..SHIM_LEN], &query].concat();
            self.transmit(&datagram, datagram.len(), 0, Ecn::NotEct).await?;
        }
        let encryption = self.encryption.as_mut();
        match encryption.map_or(Protected::Clear, |encryption| encryption.protect(now, packets, length, SHIM_LEN)) {
            Protected::Clear => self.transmit(packets, length, 0, ecn).await,
            Protected::Encrypted { payloads, length } => {
                self.transmit(&payloads, length, OVERHEAD + ORIGIN_LEN, ecn).await
            }
            Protected::Dropped => Ok(()),
        }
    }

    /// Sends the handshake messages that are due.
    pub(super) async fn send_handshake(&mut self, shim: &[u8]) -> io::Result<()> {
        let now = self.started.elapsed();
        for message in self.encryption.as_mut().map(|encryption| encryption.messages(now)).unwrap_or_default() {
            let datagram = [shim, &message].concat();
            self.transmit(&datagram, datagram.len(), 0, Ecn::NotEct).await?;
        }
        Ok(())
    }

    /// Agrees on new keys, because the client has another address or uses another path.
    pub(super) fn renew_encryption(&mut self) {
        if let Some(encryption) = &mut self.encryption {
            encryption.path_changed(self.started.elapsed());
        }
    }

    /// Handles a packet from the router, which may be encrypted. `outer`: the ECN field of its datagram.
    pub(super) fn arrived(&mut self, now: Duration, packet: &[u8], outer: Ecn) {
        let Some(mut encryption) = self.encryption.take() else {
            // Packets of other protocols may look like the answer to a query.
            if self.ipv6.is_none() || self.requirement.received(now, packet) {
                self.leave_tunnel(now, packet, outer);
            }
            return;
        };
        if let Some(packet) = encryption.received(now, packet) {
            self.leave_tunnel(now, packet, outer);
        }
        self.encryption = Some(encryption);
    }

    fn leave_tunnel(&mut self, now: Duration, packet: &[u8], outer: Ecn) {
        let outer = if self.shim.protocol == IPV6 { outer } else { Ecn::NotEct };
        if let Some(packet) = decapsulate(packet, outer) {
            self.take(now, &packet);
        }
    }

    /// Passes the state of the encryption to the status, with the problem if it is the reason why no packets pass.
    pub(super) fn report_encryption(&mut self, now: Duration) {
        let status = self.encryption.as_deref().map(SecureClient::status);
        let problem = match &status {
            Some(status) if status.required && !status.active => {
                status.problem.as_ref().map(|problem| format!("no encryption with this router: {problem}"))
            }
            Some(_) => None,
            None => self.requirement.problem(now).map(str::to_owned),
        };
        self.monitor.encrypts(status);
        self.monitor.set_encryption_problem(problem);
    }

    /// Whether packets are encrypted, or in the clear, from now on. The path takes shorter or longer packets then.
    pub(super) fn has_changed_encryption(&mut self) -> bool {
        // The router queues packets with new keys until it has identified the client, for example by a solicitation.
        if self.encryption.as_deref_mut().is_some_and(SecureClient::take_new_keys)
            && let Some(ipv6) = &mut self.ipv6
        {
            ipv6.path_changed(self.started.elapsed());
        }
        let change = self.encryption.as_deref_mut().and_then(SecureClient::take_change);
        let is_required = self.encryption.as_deref().is_some_and(SecureClient::is_required);
        match change {
            Some(true) => tracing::info!("packets to the router are encrypted"),
            Some(false) if is_required => {
                tracing::warn!("the keys have expired: no packets pass until a handshake succeeds")
            }
            Some(false) => tracing::warn!("the session with the router has ended: packets are in the clear"),
            None => {}
        }
        change.is_some()
    }
}
