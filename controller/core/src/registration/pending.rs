//! Pending proposals, bounded.

use std::net::SocketAddrV4;
use std::time::Duration;

use super::{CallId, MAX_IN_FLIGHT};
use crate::admission::{PROPOSAL_DEADLINE, PendingRequests, Token};
use crate::model::{Registration, RegistrationKey};

/// The address that a reply goes to, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Requester {
    pub(crate) from: SocketAddrV4,
    pub(crate) channel: RequestChannel,
}

/// Channel by which a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestChannel {
    Datagram {
        /// The destination address of the request.
        to: SocketAddrV4,
        nonce: u64,
        /// Length of the request in bytes.
        length: usize,
    },
    /// A call of the operator API. Its channel replaces the cookie.
    Call(CallId),
}

impl Requester {
    pub(crate) fn is_call(&self) -> bool {
        matches!(self.channel, RequestChannel::Call(_))
    }
}

/// The request or event that caused a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Purpose {
    Register {
        asker: Requester,
        registration: Box<Registration>,
        keepalive_ms: u32,
        expire_ms: u32,
    },
    /// The registration under its previous owner.
    Adopt {
        asker: Requester,
        registration: Box<Registration>,
        sequence: u64,
        expire_ms: u32,
    },
    /// Adopts a suppressed router together with a change, which is proposed when `due`.
    Move {
        asker: Requester,
        registration: Box<Registration>,
        wanted: Box<Registration>,
        due: Duration,
        keepalive_ms: u32,
        expire_ms: u32,
    },
    /// Proposes a postponed change.
    Release {
        registration: Box<Registration>,
    },
    Deregister {
        asker: Requester,
        key: RegistrationKey,
        sequence: u64,
    },
    Expire {
        key: RegistrationKey,
        why: &'static str,
    },
}

impl Purpose {
    pub(crate) fn key(&self) -> RegistrationKey {
        match self {
            Self::Register { registration, .. }
            | Self::Adopt { registration, .. }
            | Self::Move { registration, .. }
            | Self::Release { registration } => registration.key,
            Self::Deregister { key, .. } | Self::Expire { key, .. } => *key,
        }
    }

    /// The sequence number of the request; 0 for proposals without one.
    fn sequence(&self) -> u64 {
        match self {
            Self::Register { registration, .. } => registration.sequence,
            Self::Adopt { sequence, .. } | Self::Deregister { sequence, .. } => *sequence,
            Self::Move { wanted, .. } => wanted.sequence,
            Self::Expire { .. } | Self::Release { .. } => 0,
        }
    }
}

/// At most one proposal for each registration, and [`MAX_IN_FLIGHT`] in total.
pub(crate) type Pending = PendingRequests<RegistrationKey, Purpose>;

/// Whether another proposal may be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotStatus {
    Yes,
    /// The same request is pending: its answer will follow.
    Same,
    /// A different request is pending for this registration.
    Other,
    /// The limit is reached.
    Full,
}

impl Pending {
    pub(crate) fn slot_status(&self, key: &RegistrationKey, sequence: u64) -> SlotStatus {
        match self.get(key) {
            Some(purpose) if purpose.sequence() == sequence => SlotStatus::Same,
            Some(_) => SlotStatus::Other,
            None if self.len() >= MAX_IN_FLIGHT => SlotStatus::Full,
            None => SlotStatus::Yes,
        }
    }

    /// Adds a proposal. The caller has checked that there is room.
    pub(crate) fn insert(&mut self, now: Duration, purpose: Purpose) -> Token {
        self.put(now + PROPOSAL_DEADLINE, purpose.key(), purpose)
    }
}
