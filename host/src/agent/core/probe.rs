//! The probes that agents exchange inside their tunnels.
//!
//! ```text
//!   IPv4, protocol 253 │ flags (1) │ time of the request in µs (8) │ digest of the sender's sites (8)
//! ```

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::Ipv4;

use crate::agent::drops::DropReason;

/// The IP protocol of probes, one for experiments (RFC 3692).
pub(super) const PROBE_PROTOCOL: u8 = 253;

const ANSWER: u8 = 1;
const FORWARDS: u8 = 2;
const UNDRAINED: u8 = 4;
const CONTROLLED: u8 = 8;

/// What a site can do at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Health {
    /// Its switch answers.
    pub forwards: bool,
    pub is_undrained: bool,
    /// Its controller answers.
    pub has_controller: bool,
}

impl Health {
    pub fn takes_clients(self) -> bool {
        self.forwards && self.is_undrained
    }

    pub fn takes_registrations(self) -> bool {
        self.takes_clients() && self.has_controller
    }
}

/// A request or its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::agent) struct Probe {
    pub(super) is_answer: bool,
    pub(super) health: Health,
    /// By the clock of the machine that has asked.
    pub(super) requested_at: Duration,
    pub(super) digest: u64,
}

impl Probe {
    /// Ignores further bytes, which a later release may add.
    pub(super) fn parse(payload: &[u8]) -> Result<Self, DropReason> {
        let (flags, rest) = payload.split_first().ok_or(DropReason::Malformed)?;
        let (requested_us, rest) = rest.split_first_chunk().ok_or(DropReason::Malformed)?;
        let digest = rest.first_chunk().ok_or(DropReason::Malformed)?;
        Ok(Self {
            is_answer: flags & ANSWER != 0,
            health: Health {
                forwards: flags & FORWARDS != 0,
                is_undrained: flags & UNDRAINED != 0,
                has_controller: flags & CONTROLLED != 0,
            },
            requested_at: Duration::from_micros(u64::from_be_bytes(*requested_us)),
            digest: u64::from_be_bytes(*digest),
        })
    }

    /// The IP packet between two inner addresses.
    pub fn packet(self, from: Ipv4Addr, to: Ipv4Addr) -> Result<Vec<u8>, DropReason> {
        let flags = flag(ANSWER, self.is_answer)
            | flag(FORWARDS, self.health.forwards)
            | flag(UNDRAINED, self.health.is_undrained)
            | flag(CONTROLLED, self.health.has_controller);

        let mut payload = vec![flags];
        payload.extend((self.requested_at.as_micros() as u64).to_be_bytes());
        payload.extend(self.digest.to_be_bytes());
        Ok(Ipv4::new(from, to, PROBE_PROTOCOL).packet(&payload)?)
    }
}

fn flag(bit: u8, is_set: bool) -> u8 {
    if is_set { bit } else { 0 }
}
