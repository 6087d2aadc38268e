//! The probes that agents exchange inside their tunnels, and their format.
//!
//! By them the core learns which sites (the gateways' machines) answer and how near they are, how long packets may be,
//! and whether two machines have different lists of sites.
//!
//! ```text
//!   IPv4, protocol 253 │ flags (1) │ time of the request in µs (8) │ digest of the sender's sites (8)
//!                      │ instance (8) │ MTU (2) │ padding, or the result of a test: IP protocol (1) │ port (2) │ answered (1)
//! ```
//!
//! The *digest* is a hash of the list of sites. The *instance* is a random number for each run of an agent. A *test* is
//! a server's attempt to reach a site's public port from outside. An agent of release 0.1.1 omits the second line, and
//! ignores it.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::Ipv4;
use dmux_wire::ipv4::IPV4_LEN;

use super::port_tests::TestMessage;
use crate::drops::DropReason;
use crate::port_test_results::PortTest;

/// The IP protocol of probes, one for experiments (RFC 3692).
pub(super) const PROBE_PROTOCOL: u8 = 253;

/// The bits of the flags. The second to the fourth are those of a [`Health`].
const ANSWER: u8 = 1;
const FORWARDS: u8 = 2;
const UNDRAINED: u8 = 4;
const HAS_CONTROLLER: u8 = 8;
/// A probe of the MTU: it is padded, and its answer has the same length.
const ECHO: u8 = 16;
const TEST_REQUEST: u8 = 32;
const TEST_RESULT: u8 = 64;
/// Bytes of a [`Sender`].
const SENDER_LEN: usize = 10;

/// What a site can do at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Health {
    /// Its switch answers.
    pub forwards: bool,
    /// No operator has told clients to prefer other sites.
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

/// What a probe says about the agent that has sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sender {
    /// A random number for each run of an agent.
    pub instance: u64,
    /// The tunnel's MTU, once the sender knows it.
    pub mtu: Option<u16>,
}

impl Sender {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (instance, rest) = bytes.split_first_chunk()?;
        let mtu = u16::from_be_bytes(*rest.first_chunk()?);
        Some(Self { instance: u64::from_be_bytes(*instance), mtu: if mtu == 0 { None } else { Some(mtu) } })
    }
}

/// A request or its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Probe {
    pub(super) is_answer: bool,
    pub(super) health: Health,
    /// The time of the request, by the clock of the machine that has asked. The answer repeats it.
    pub(super) requested_at: Duration,
    /// A hash of the sender's list of sites.
    pub(super) digest: u64,
    pub sender: Option<Sender>,
    /// For a probe of the MTU: the length of its packet, which its answer has, too.
    pub echo_length: Option<u16>,
    /// Only in a request that has a sender. Releases before 0.1.3 ignore it.
    pub(super) test: Option<TestMessage>,
}

impl Probe {
    /// Ignores further bytes, which a later release may add.
    pub(super) fn parse(payload: &[u8]) -> Result<Self, DropReason> {
        let (flags, rest) = payload.split_first().ok_or(DropReason::Malformed)?;
        let (requested_us, rest) = rest.split_first_chunk().ok_or(DropReason::Malformed)?;
        let (digest, rest) = rest.split_first_chunk().ok_or(DropReason::Malformed)?;
        Ok(Self {
            is_answer: flags & ANSWER != 0,
            health: Health {
                forwards: flags & FORWARDS != 0,
                is_undrained: flags & UNDRAINED != 0,
                has_controller: flags & HAS_CONTROLLER != 0,
            },
            requested_at: Duration::from_micros(u64::from_be_bytes(*requested_us)),
            digest: u64::from_be_bytes(*digest),
            sender: Sender::parse(rest),
            echo_length: if flags & ECHO == 0 { None } else { u16::try_from(IPV4_LEN + payload.len()).ok() },
            test: parse_test(*flags, rest),
        })
    }

    /// The IP packet between two inner addresses.
    pub fn packet(self, from: Ipv4Addr, to: Ipv4Addr) -> Result<Vec<u8>, DropReason> {
        let flags = flag(ANSWER, self.is_answer)
            | flag(FORWARDS, self.health.forwards)
            | flag(UNDRAINED, self.health.is_undrained)
            | flag(HAS_CONTROLLER, self.health.has_controller)
            | flag(ECHO, self.echo_length.is_some())
            | flag(TEST_REQUEST, self.test == Some(TestMessage::Request))
            | flag(TEST_RESULT, matches!(self.test, Some(TestMessage::Result(_))));

        let mut payload = vec![flags];
        payload.extend((self.requested_at.as_micros() as u64).to_be_bytes());
        payload.extend(self.digest.to_be_bytes());
        if let Some(sender) = self.sender {
            payload.extend(sender.instance.to_be_bytes());
            payload.extend(sender.mtu.unwrap_or(0).to_be_bytes());
        }
        if let Some(TestMessage::Result(test)) = self.test {
            payload.push(test.protocol);
            payload.extend(test.port.to_be_bytes());
            payload.push(test.is_answered.into());
        }
        if let Some(length) = self.echo_length {
            payload.resize(payload.len().max(usize::from(length).saturating_sub(IPV4_LEN)), 0);
        }
        Ok(Ipv4::new(from, to, PROBE_PROTOCOL).packet(&payload)?)
    }
}

/// `bytes` begin with the sender.
fn parse_test(flags: u8, bytes: &[u8]) -> Option<TestMessage> {
    if flags & TEST_REQUEST != 0 {
        return Some(TestMessage::Request);
    }
    if flags & TEST_RESULT == 0 {
        return None;
    }
    let &[protocol, high, low, answered] = bytes.get(SENDER_LEN..)?.first_chunk()?;
    Some(TestMessage::Result(PortTest { protocol, port: u16::from_be_bytes([high, low]), is_answered: answered != 0 }))
}

fn flag(bit: u8, is_set: bool) -> u8 {
    if is_set { bit } else { 0 }
}
