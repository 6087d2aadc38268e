//! The registrar's proposals that the cluster has not answered yet.
//!
//! A *proposal* asks the cluster to apply a command to the replicated registrations. There is at most one for each
//! router at a time. Each proposal is stored with its [`Purpose`], which holds what `outcomes` needs to answer the
//! router afterwards.
//!
//! The gateway that receives a router's keepalives *owns* the router; another one may *adopt* it. A router that flaps
//! is *suppressed* for a time, in which its changes are postponed.

use std::net::SocketAddrV4;
use std::time::Duration;

use super::{CallId, MAX_IN_FLIGHT};
use crate::admission::{PROPOSAL_DEADLINE, PendingRequests, Token};
use crate::model::{Registration, RegistrationKey};

/// The sender of a request, which gets the reply.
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
        /// The reply repeats it, so that the sender can match the reply with its request.
        nonce: u64,
        /// Length of the request in bytes.
        length: usize,
    },
    /// A call of the operator API. Its connection proves the sender, so it needs no cookie.
    Call(CallId),
}

impl Requester {
    /// Whether the request came through the operator API, and not in a datagram.
    pub(crate) fn is_call(&self) -> bool {
        matches!(self.channel, RequestChannel::Call(_))
    }
}

/// The request or event that caused a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A router registers, or changes its attributes.
    Register { requester: Requester, registration: Box<Registration>, timers: SessionTimers },
    /// A keepalive has arrived from a router that another gateway owns.
    Adopt {
        requester: Requester,
        /// The registration under its previous owner.
        registration: Box<Registration>,
        sequence: u64,
        expire_ms: u32,
    },
    /// A suppressed router of another gateway registers here. It is adopted now, and its change is postponed.
    AdoptSuppressed {
        requester: Requester,
        /// The registration under its previous owner.
        registration: Box<Registration>,
        /// The registration with the change.
        wanted: Box<Registration>,
        /// The end of the suppression.
        due: Duration,
        timers: SessionTimers,
    },
    /// The suppression of a router has ended, so its postponed change is due.
    PostponedChange { registration: Box<Registration> },
    /// A router ends its registration.
    Deregister { requester: Requester, key: RegistrationKey, sequence: u64 },
    /// A router's deadline has passed.
    Expire {
        key: RegistrationKey,
        /// The cause, for the log.
        why: &'static str,
    },
}

/// The timers that the gateway grants to a router when it accepts a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionTimers {
    /// The interval between the router's keepalives.
    pub(crate) keepalive_ms: u32,
    /// The time without a message after which the router counts as silent.
    pub(crate) expire_ms: u32,
}

impl SessionTimers {
    /// The expiry time as a duration.
    pub(crate) fn expire(self) -> Duration {
        Duration::from_millis(self.expire_ms.into())
    }
}

impl Purpose {
    /// The registration that the proposal is about.
    pub(crate) fn key(&self) -> RegistrationKey {
        match self {
            Self::Register { registration, .. }
            | Self::Adopt { registration, .. }
            | Self::AdoptSuppressed { registration, .. }
            | Self::PostponedChange { registration } => registration.key,
            Self::Deregister { key, .. } | Self::Expire { key, .. } => *key,
        }
    }

    /// The sequence number of the request; 0 for proposals without one.
    fn sequence(&self) -> u64 {
        match self {
            Self::Register { registration, .. } => registration.sequence,
            Self::Adopt { sequence, .. } | Self::Deregister { sequence, .. } => *sequence,
            Self::AdoptSuppressed { wanted, .. } => wanted.sequence,
            Self::Expire { .. } | Self::PostponedChange { .. } => 0,
        }
    }
}

/// At most one proposal for each registration, and [`MAX_IN_FLIGHT`] in total.
pub(crate) type Pending = PendingRequests<RegistrationKey, Purpose>;

/// Whether another proposal may be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotStatus {
    /// Nothing is pending for the registration, and there is room.
    Free,
    /// The same request is pending: its answer will follow.
    SameRequest,
    /// A different request is pending for this registration.
    OtherRequest,
    /// The limit is reached.
    Full,
}

impl Pending {
    /// Whether a request with this sequence number may be proposed.
    pub(crate) fn slot_status(&self, key: &RegistrationKey, sequence: u64) -> SlotStatus {
        match self.get(key) {
            Some(purpose) if purpose.sequence() == sequence => SlotStatus::SameRequest,
            Some(_) => SlotStatus::OtherRequest,
            None if self.len() >= MAX_IN_FLIGHT => SlotStatus::Full,
            None => SlotStatus::Free,
        }
    }

    /// Whether the registrar may make a proposal of its own accord, such as an expiry.
    pub(crate) fn has_room_for(&self, key: &RegistrationKey) -> bool {
        // The number only tells apart two reasons for having no room.
        let any_sequence = 0;
        self.slot_status(key, any_sequence) == SlotStatus::Free
    }

    /// Adds a proposal. The caller has checked that there is room.
    pub(crate) fn insert(&mut self, now: Duration, purpose: Purpose) -> Token {
        self.put(now + PROPOSAL_DEADLINE, purpose.key(), purpose)
    }
}
