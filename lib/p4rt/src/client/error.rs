//! Errors of a session with a switch.

use std::time::Duration;

use thiserror::Error;
use tonic::{Code, Status};

use super::MAX_READ_ENTITIES;
use crate::status;

/// An error of a session or of one of its calls.
#[derive(Debug, Error)]
pub enum SessionError {
    /// The endpoint is not a valid address, or its TLS settings are invalid.
    #[error("{endpoint:?} is not a switch's endpoint: use http://HOST:PORT: {source}")]
    Endpoint {
        /// The configured endpoint.
        endpoint: String,
        /// The underlying error.
        source: tonic::transport::Error,
    },
    #[error("cannot connect to the switch at {endpoint}, is it running? {}", chain(source))]
    Connect {
        /// The switch's endpoint.
        endpoint: String,
        /// The underlying error.
        source: tonic::transport::Error,
    },
    /// No answer in time. The switch may or may not have executed the call.
    #[error("the switch at {endpoint} did not answer {call} within {after:?}")]
    Timeout {
        /// The switch's endpoint.
        endpoint: String,
        call: &'static str,
        after: Duration,
    },
    /// The switch or the transport returned an error. Despite the name, this is not always a refusal: see
    /// `is_refusal`.
    #[error("{call} failed: {:?}: {}", status.code(), status.message())]
    Refused { call: &'static str, status: Box<Status> },
    /// The stream and with it the session have ended. Connect again.
    #[error("the session with the switch at {endpoint} has ended: {reason}")]
    Closed {
        /// The switch's endpoint.
        endpoint: String,
        /// The error of the switch or the transport.
        reason: String,
    },
    /// The outbound queue is full.
    #[error("the queue of messages to the switch is full")]
    Busy,
    /// A write by a standby, a session without an election id.
    #[error("a standby session, without an election id, cannot {0}")]
    Standby(&'static str),
    /// The answer exceeds [`MAX_READ_ENTITIES`].
    #[error("the switch answered with more than {MAX_READ_ENTITIES} entities: read fewer at a time")]
    TooMany,
}

impl SessionError {
    pub(super) fn refused(call: &'static str, status: Status) -> Self {
        Self::Refused { call, status: Box::new(status) }
    }

    /// The gRPC code, if the switch or the transport returned an error.
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Refused { status, .. } => Some(status.code()),
            _ => None,
        }
    }

    /// Whether the switch was too slow or not ready, or the connection broke. Unlike a refusal, such an error says
    /// nothing about the request, and the same request may succeed later.
    #[doc(hidden)]
    pub fn is_unanswered(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Timeout { .. } | Self::Closed { .. } => true,
            Self::Refused { status, .. } => is_from_transport(status) || is_unavailable(status),
            Self::Endpoint { .. } | Self::Busy | Self::Standby(_) | Self::TooMany => false,
        }
    }

    /// Whether the switch itself has answered, with an error other than UNAVAILABLE.
    #[doc(hidden)]
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused { .. }) && !self.is_unanswered()
    }
}

/// A broken connection can have the code UNKNOWN, as many refusals do. But tonic gives a source only to a status that
/// it makes from an error of the transport.
fn is_from_transport(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Whether the switch was unavailable for the whole call or for one of its entities, whose codes are in the details.
fn is_unavailable(status: &Status) -> bool {
    let results = status::details(status).unwrap_or_default();
    let mut errors = results.iter().filter_map(|result| result.as_ref().err());
    status.code() == Code::Unavailable || errors.any(|error| error.code == Code::Unavailable)
}

/// The error with its causes, because the transport's own text names only the layer.
fn chain(error: &tonic::transport::Error) -> String {
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(next) = cause {
        let said = next.to_string();
        // Two layers may have the same text.
        if !text.ends_with(&said) {
            text = format!("{text}: {said}");
        }
        cause = next.source();
    }
    text
}
