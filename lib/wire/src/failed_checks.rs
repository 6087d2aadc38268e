//! The failure of a gateway's checks of a member, as answers to a join report it. They carry numbers instead of a text,
//! because their types have been `Copy` in releases.

use std::fmt;
use std::net::Ipv4Addr;

/// How the checks fail. It is shown as a clause for people.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailedChecks {
    /// The source address of the checks.
    pub from: Ipv4Addr,
    /// The server's host refuses them; otherwise it is silent.
    pub is_refused: bool,
}

impl FailedChecks {
    /// Reads the fields `failed_checks_from` and `checks_refused`.
    pub fn from_fields(from: u32, is_refused: bool) -> Option<Self> {
        (from != 0).then_some(Self { from: from.into(), is_refused })
    }

    /// The values of these fields.
    pub fn to_fields(failed: Option<Self>) -> (u32, bool) {
        failed.map_or((0, false), |failed| (failed.from.into(), failed.is_refused))
    }
}

impl fmt::Display for FailedChecks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = self.from;
        match self.is_refused {
            true => write!(
                f,
                "it refuses the gateway's checks from {from}; check its firewall and the address on which it listens"
            ),
            false => {
                write!(f, "the gateway's checks from {from} get no answer; check its firewall and its route to {from}")
            }
        }
    }
}
