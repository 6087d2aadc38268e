//! Reasons for which a session ends.

use std::net::Ipv4Addr;

use thiserror::Error;

use super::open::IPV4_UNICAST_CAPABILITY;
use super::{Notification, State};

/// The reason of a session's end, for an operator.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SessionError {
    /// The text is that of the operating system, or names a configuration error.
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("no answer to TCP connections; check the neighbour's address, its packet filters and the password")]
    ConnectTimeout,
    #[error("the neighbour closed the connection")]
    Closed,
    #[error("the connection failed: {0}")]
    Connection(String),
    /// BIRD also does this for its `error wait time`, a minute by default, after each error.
    #[error("the neighbour closed the connection at once; configure this address as a neighbour there, or wait")]
    Refused,
    #[error("the neighbour ended the session: {0}")]
    Notification(Notification),
    #[error("the neighbour sent something else than BGP; check its address and port")]
    Marker,
    #[error("the neighbour sent a message with the invalid length {0}")]
    Length(u16),
    #[error("the neighbour sent a message of the unknown type {0}")]
    Type(u8),
    #[error("the neighbour sent a malformed OPEN message")]
    Open,
    #[error("the neighbour has version {0} of BGP; version 4 is necessary")]
    Version(u8),
    #[error("the neighbour has AS number {found}, but its `as` in [announce] is {expected}; correct one of them")]
    RemoteAs { found: u32, expected: u32 },
    #[error("the neighbour has the BGP identifier {0}, which is invalid or our own; change one of them")]
    Identifier(Ipv4Addr),
    #[error("the neighbour requires the unknown OPEN parameter {0}")]
    Parameter(u8),
    #[error("the neighbour has a hold time of {0} s; configure at least 3 there, or 0")]
    HoldTime(u16),
    #[error("the neighbour accepts no IPv4 unicast routes; activate them for this session there")]
    AddressFamily,
    #[error("the neighbour did not complete the session's start in time")]
    OpenTimeout,
    #[error("the neighbour sent an UPDATE whose parts are longer than the message")]
    AttributeList,
    #[error("the neighbour sent an UPDATE with an invalid prefix")]
    Network,
    #[error("the neighbour sent an unexpected message in the state {0}")]
    Unexpected(State),
    #[error("the hold timer expired")]
    HoldTimer,
    #[error("the neighbour does not read what it is sent")]
    SendHoldTimer,
    #[error("BFD found the neighbour unreachable")]
    BfdDown,
}

impl SessionError {
    /// The message for the neighbour. `None`: the connection is gone or useless.
    pub(super) fn notification(&self) -> Option<Notification> {
        let (code, subcode, data): (u8, u8, &[u8]) = match self {
            Self::Marker => (1, 1, &[]),
            Self::Length(length) => (1, 2, &length.to_be_bytes()),
            Self::Type(kind) => (1, 3, &[*kind]),
            Self::Open => (2, 0, &[]),
            Self::Version(_) => (2, 1, &[0, 4]),
            Self::RemoteAs { .. } => (2, 2, &[]),
            Self::Identifier(_) => (2, 3, &[]),
            Self::Parameter(_) => (2, 4, &[]),
            Self::HoldTime(_) => (2, 6, &[]),
            Self::AddressFamily => (2, 7, &IPV4_UNICAST_CAPABILITY),
            Self::AttributeList => (3, 1, &[]),
            Self::Network => (3, 10, &[]),
            Self::OpenTimeout | Self::HoldTimer => (4, 0, &[]),
            // RFC 6608.
            Self::Unexpected(State::OpenSent) => (5, 1, &[]),
            Self::Unexpected(State::OpenConfirm) => (5, 2, &[]),
            Self::Unexpected(State::Established) => (5, 3, &[]),
            Self::Unexpected(_) => (5, 0, &[]),
            // RFC 9384.
            Self::BfdDown => (6, 10, &[]),
            Self::Connect(_)
            | Self::ConnectTimeout
            | Self::Closed
            | Self::Connection(_)
            | Self::Refused
            | Self::Notification(_)
            | Self::SendHoldTimer => return None,
        };
        Some(Notification::new(code, subcode, data))
    }

    /// Whether the cause is at the neighbour's software or configuration, where frequent attempts do not help.
    pub(super) fn is_rejection(&self) -> bool {
        match self {
            Self::Connect(_)
            | Self::ConnectTimeout
            | Self::Closed
            | Self::Connection(_)
            | Self::Refused
            | Self::HoldTimer
            | Self::SendHoldTimer
            | Self::BfdDown => false,
            Self::Notification(notification) => !notification.is_path_failure(),
            _ => true,
        }
    }
}
