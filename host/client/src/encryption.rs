//! The session that encrypts packets between the client and its router: how a daemon asks for it, its handshake, and
//! what the run loop does when it begins or ends.
//!
//! The session itself is a [`SecureClient`]. `send.rs` and `receive.rs` pass each packet through it.
//!
//! | `Tunnel::encryption` | packets |
//! | --- | --- |
//! | `None` | in the clear; a silent router is asked whether it requires encryption |
//! | without keys | in the clear, or dropped if this client requires encryption |
//! | *active*, with the keys of a handshake | encrypted |

use std::io;
use std::sync::Arc;
use std::time::Duration;

use dmux_host_encryption::{CheckChain, HandshakeError, SecureClient};

use super::Tunnel;

/// The encryption that a client asks for; see [`Tunnel::encrypted`].
#[derive(Debug)]
pub struct ClientEncryption(SecureClient);

impl ClientEncryption {
    /// Packets that cannot be encrypted are sent in the clear, unless encryption `is_required`. `check` accepts a
    /// router's certificate; without it any router is accepted. `first_id` is the identifier in the messages of the
    /// first handshake, and must be random.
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

    /// Sends the handshake messages that are due.
    pub(super) async fn send_handshake(&mut self) -> io::Result<()> {
        let Some(encryption) = &mut self.encryption else { return Ok(()) };
        let messages = encryption.messages(self.started.elapsed());
        for message in messages {
            self.send_unencrypted(&message).await?;
        }
        Ok(())
    }

    /// Schedules a handshake for new keys, because the client has another address or uses another path.
    pub(super) fn renew_encryption(&mut self) {
        if let Some(encryption) = &mut self.encryption {
            encryption.path_changed(self.started.elapsed());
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
            // This client does not encrypt, but its router may have answered that it must.
            None => self.encryption_requirement.problem(now).map(str::to_owned),
        };
        self.status_monitor.set_encryption(status);
        self.status_monitor.set_encryption_problem(problem);
    }

    /// Follows the changes of the session since the last call. Returns whether encryption has begun or ended, which
    /// changes the length of the packets that fit the path.
    pub(super) fn take_encryption_change(&mut self) -> bool {
        let Some(encryption) = &mut self.encryption else { return false };

        // The router holds back packets with new keys until it knows which client has sent them. A router solicitation
        // tells it that.
        if encryption.take_new_keys()
            && let Some(ipv6) = &mut self.ipv6
        {
            ipv6.rediscover_router(self.started.elapsed());
        }

        let Some(is_encrypted) = encryption.take_change() else { return false };
        if is_encrypted {
            tracing::info!("packets to the router are encrypted");
        } else if encryption.is_required() {
            tracing::warn!("the keys have expired: no packets pass until a handshake succeeds");
        } else {
            tracing::warn!("the session with the router has ended: packets are in the clear");
        }
        true
    }
}
