//! Bidirectional Forwarding Detection: detects a neighbour's failure within a few hundred milliseconds.
//!
//! Asynchronous mode (RFC 5880) over a single hop (RFC 5881), without echo function, demand mode and authentication.
//! Pure: the controller's `speaker::bfd` has the sockets and the clock.

mod packet;
mod session;
mod sessions;

use std::fmt;
use std::num::NonZeroU8;
use std::time::Duration;

use thiserror::Error;

pub use packet::{LENGTH, Packet};
pub use session::Session;
pub use sessions::Sessions;

/// UDP port of control packets (RFC 5881 §4).
pub const PORT: u16 = 3784;
/// TTL of control packets. A router decrements it, so that packets from afar are recognised (RFC 5881 §5).
pub const TTL: u8 = 255;
/// Intervals without a packet after which the neighbour is gone.
pub const DETECT_MULTIPLIER: NonZeroU8 = NonZeroU8::new(3).expect("3 is not 0");
/// Minimum transmit interval. Neighbours can only make it longer.
pub const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum transmit interval of a session that is not up (RFC 5880 §6.8.3).
pub const SLOW_INTERVAL: Duration = Duration::from_secs(1);

/// State of a session (RFC 5880 §4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The neighbour's operator has disabled the session, which is no failure of the path (RFC 5882 §3.2).
    AdminDown,
    Down,
    /// The neighbour's packets arrive. It has not confirmed that it receives ours.
    Init,
    Up,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AdminDown => "admin down",
            Self::Down => "down",
            Self::Init => "init",
            Self::Up => "up",
        })
    }
}

/// Reason for the last change of a session's state (RFC 5880 §4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Diagnostic(pub u8);

impl Diagnostic {
    pub const NONE: Self = Self(0);
    pub const DETECTION_TIME_EXPIRED: Self = Self(1);
    pub const NEIGHBOUR_SIGNALED_DOWN: Self = Self(3);
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NONE => f.write_str("no diagnostic"),
            Self::DETECTION_TIME_EXPIRED => f.write_str("detection time expired"),
            Self::NEIGHBOUR_SIGNALED_DOWN => f.write_str("neighbour signaled session down"),
            Self(code) => write!(f, "diagnostic {code}"),
        }
    }
}

/// The reason for ignoring a received packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Rejected {
    #[error("TTL {0} instead of 255: a router forwarded it, or the neighbour is configured for multihop BFD")]
    Ttl(u8),
    #[error("{0} bytes are too few for a control packet")]
    Truncated(usize),
    #[error("BFD version {0}; only version 1 is supported")]
    Version(u8),
    #[error("its length field is {field}, but {received} bytes were received")]
    Length { field: u8, received: usize },
    #[error("it is authenticated; disable BFD authentication for this session on the neighbour")]
    Authenticated,
    #[error("its detection multiplier is 0")]
    ZeroMultiplier,
    #[error("its multipoint bit is set")]
    Multipoint,
    #[error("its own discriminator is 0")]
    ZeroDiscriminator,
    #[error("its transmit interval is 0, which is reserved")]
    ZeroInterval,
    #[error("it is from no neighbour with BFD; set bfd_ms for this neighbour, or disable BFD there")]
    UnknownNeighbour,
    /// Expected for a moment after a restart: the neighbour still has the discriminator of the previous process.
    #[error("it is for session {0:#010x}, which does not exist")]
    UnknownSession(u32),
    #[error("it is for no session, although its state is {0}")]
    MissingSession(State),
}
