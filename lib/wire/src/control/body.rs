//! The signed bodies of control messages, and their validation.

use std::net::{Ipv4Addr, SocketAddrV4};

use prost::Message;
use thiserror::Error;

use super::{MAX_COOKIE, RefusalCode, generated};
use crate::{ProtocolId, ProviderId};

/// An error in the signed part of a message, found before any cryptography.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BodyError {
    /// Not a valid protobuf message.
    #[error("the signed part does not decode: {0}")]
    Malformed(String),
    /// Out of range.
    #[error("protocol {0} does not exist: give a number from 1 to 65535")]
    Protocol(u32),
    /// Out of range.
    #[error(
        "provider {0} is not a single provider: give the number that the network's operator has assigned, at least 2"
    )]
    Provider(u32),
    /// Out of range.
    #[error("weight {0} is out of range: give a number from 1 to 65535")]
    Weight(u32),
    /// Out of range.
    #[error("UDP port {0} does not exist: give a number from 1 to 65535")]
    Port(u32),
    /// Not a unicast host address.
    #[error("{0} is not the address of one host: give the machine's unicast address")]
    Address(Ipv4Addr),
    /// Neither TCP nor UDP.
    #[error("IPv4 protocol {0} has no anycast groups: give 6 for TCP or 17 for UDP")]
    Transport(u32),
    /// Longer than any cookie of a gateway.
    #[error("the cookie has {0} bytes, more than any cookie of a gateway")]
    Cookie(usize),
}

impl BodyError {
    /// The code of a refusal for this error.
    pub const fn code(&self) -> RefusalCode {
        match self {
            Self::Malformed(_) | Self::Cookie(_) | Self::Port(_) | Self::Transport(_) => RefusalCode::Malformed,
            Self::Protocol(_) => RefusalCode::BadProtocol,
            Self::Provider(_) => RefusalCode::BadProvider,
            Self::Weight(_) => RefusalCode::BadWeight,
            Self::Address(_) => RefusalCode::BadAddress,
        }
    }
}

/// The validated body of a registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterBody {
    /// The router's protocol.
    pub protocol: ProtocolId,
    /// The router's provider.
    pub provider: ProviderId,
    /// The router's address and UDP port.
    pub router: SocketAddrV4,
    /// Share of clients relative to other routers of the same protocol and provider, at least 1.
    pub weight: u16,
    /// µs since the Unix epoch. Must exceed every earlier signed sequence number.
    pub sequence: u64,
    /// The cookie of the challenge. Empty in the first message.
    pub cookie: Vec<u8>,
    /// The keepalive interval that the router prefers, in ms. 0: none.
    pub keepalive_interval_ms: u32,
    /// The router keeps its clients and accepts no others.
    pub draining: bool,
}

impl RegisterBody {
    /// Encodes the body, for signing and sending.
    pub fn encode(&self) -> Vec<u8> {
        generated::RegisterBody {
            protocol: self.protocol.0.into(),
            provider: self.provider.0,
            router_address: (*self.router.ip()).into(),
            router_port: self.router.port().into(),
            weight: self.weight.into(),
            sequence: self.sequence,
            cookie: self.cookie.clone(),
            keepalive_interval_ms: self.keepalive_interval_ms,
            draining: self.draining,
        }
        .encode_to_vec()
    }

    /// Decodes and validates a body.
    pub fn decode(bytes: &[u8]) -> Result<Self, BodyError> {
        let raw = generated::RegisterBody::decode(bytes).map_err(|e| BodyError::Malformed(e.to_string()))?;
        let provider = ProviderId(raw.provider);
        if provider.0 == 0 || provider == ProviderId::ANY {
            return Err(BodyError::Provider(raw.provider));
        }
        Ok(Self {
            protocol: protocol(raw.protocol)?,
            provider,
            router: router(raw.router_address, raw.router_port)?,
            weight: u16::try_from(raw.weight).ok().filter(|&w| w > 0).ok_or(BodyError::Weight(raw.weight))?,
            sequence: raw.sequence,
            cookie: cookie(raw.cookie)?,
            keepalive_interval_ms: raw.keepalive_interval_ms,
            draining: raw.draining,
        })
    }
}

/// The validated body of keepalives and deregistrations. It identifies the registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionBody {
    /// The protocol of the registration.
    pub protocol: ProtocolId,
    /// The router's address and port.
    pub router: SocketAddrV4,
    /// µs since the Unix epoch. Must exceed every earlier signed sequence number.
    pub sequence: u64,
    /// The cookie of a challenge. Empty if there was none.
    pub cookie: Vec<u8>,
    /// Smoothed round-trip time to the gateway that answers keepalives, in µs. 0 if not measured yet.
    pub rtt_us: u32,
}

impl SessionBody {
    /// Encodes the body, for signing and sending.
    pub fn encode(&self) -> Vec<u8> {
        generated::SessionBody {
            protocol: self.protocol.0.into(),
            router_address: (*self.router.ip()).into(),
            router_port: self.router.port().into(),
            sequence: self.sequence,
            cookie: self.cookie.clone(),
            rtt_us: self.rtt_us,
            ..Default::default()
        }
        .encode_to_vec()
    }

    /// Decodes and validates a body.
    pub fn decode(bytes: &[u8]) -> Result<Self, BodyError> {
        let raw = generated::SessionBody::decode(bytes).map_err(|e| BodyError::Malformed(e.to_string()))?;
        Ok(Self {
            protocol: protocol(raw.protocol)?,
            router: router(raw.router_address, raw.router_port)?,
            sequence: raw.sequence,
            cookie: cookie(raw.cookie)?,
            rtt_us: raw.rtt_us,
        })
    }
}

/// The fields that later releases have added to a [`SessionBody`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RouterReport {
    pub answers_checks: bool,
    /// The first bytes of the fingerprint of the router's authority. 0: unknown.
    pub authority: u64,
    /// A problem of the router's program. Empty: none.
    pub problem: String,
    pub affects_clients: bool,
    /// The message counts only with a valid cookie, because its sequence number is ahead of the router's clock.
    pub requires_cookie: bool,
}

impl RouterReport {
    /// Maximum length of a problem, in bytes. Longer ones are cut.
    pub(crate) const MAX_PROBLEM: usize = 256;

    /// The bytes that follow those of the [`SessionBody`].
    pub fn encode(&self) -> Vec<u8> {
        let Self { answers_checks, authority, problem, affects_clients, requires_cookie } = self.clone().cut();
        generated::SessionBody {
            answers_checks,
            authority,
            problem,
            affects_clients,
            requires_cookie,
            ..Default::default()
        }
        .encode_to_vec()
    }

    /// Decodes the report in a whole body.
    pub fn decode(bytes: &[u8]) -> Result<Self, BodyError> {
        let raw = generated::SessionBody::decode(bytes).map_err(|e| BodyError::Malformed(e.to_string()))?;
        let generated::SessionBody { answers_checks, authority, problem, affects_clients, requires_cookie, .. } = raw;
        Ok(Self { answers_checks, authority, problem, affects_clients, requires_cookie }.cut())
    }

    fn cut(mut self) -> Self {
        self.problem.truncate(self.problem.floor_char_boundary(Self::MAX_PROBLEM));
        self
    }
}

/// The validated body of a request for peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListPeersBody {
    pub protocol: ProtocolId,
    /// The router's address and port.
    pub router: SocketAddrV4,
    /// The cookie of a challenge. Empty if there was none.
    pub cookie: Vec<u8>,
    /// Digest of the list that the router has, or 0.
    pub known_digest: u64,
    /// The last peer of the previous page.
    pub after: Option<SocketAddrV4>,
}

impl ListPeersBody {
    /// The bytes that the signature of an encoded body covers.
    pub fn signed_bytes(body: &[u8]) -> Vec<u8> {
        [b"dmux-control-v1 list peers\0", body].concat()
    }

    /// Encodes the body, for signing and sending.
    pub fn encode(&self) -> Vec<u8> {
        generated::ListPeersBody {
            protocol: self.protocol.0.into(),
            router_address: (*self.router.ip()).into(),
            router_port: self.router.port().into(),
            cookie: self.cookie.clone(),
            known_digest: self.known_digest,
            after_address: self.after.map_or(0, |after| (*after.ip()).into()),
            after_port: self.after.map_or(0, |after| after.port().into()),
        }
        .encode_to_vec()
    }

    /// Decodes and validates a body.
    pub fn decode(bytes: &[u8]) -> Result<Self, BodyError> {
        let raw = generated::ListPeersBody::decode(bytes).map_err(|e| BodyError::Malformed(e.to_string()))?;
        Ok(Self {
            protocol: protocol(raw.protocol)?,
            router: router(raw.router_address, raw.router_port)?,
            cookie: cookie(raw.cookie)?,
            known_digest: raw.known_digest,
            after: (raw.after_address != 0).then(|| router(raw.after_address, raw.after_port)).transpose()?,
        })
    }
}

/// The validated body of a server's anycast group membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinBody {
    pub group: SocketAddrV4,
    /// IP protocol number of TCP or UDP.
    pub transport: u8,
    /// The server's address and port.
    pub member: SocketAddrV4,
    /// Share of new flows relative to other members, at least 1.
    pub weight: u16,
    /// The server gets new flows only if all other members are unavailable.
    pub backup: bool,
    /// The server leaves the group.
    pub leaves: bool,
    /// µs since the Unix epoch. Must exceed every earlier signed sequence number.
    pub sequence: u64,
    /// The cookie of a challenge. Empty if there was none.
    pub cookie: Vec<u8>,
    /// Direct server return: the server has the group's address, and sends this message from it.
    pub direct: bool,
}

/// A [`JoinBody`] with the fields that later releases have added.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberBody {
    pub join: JoinBody,
    /// The server keeps its flows, and gets new ones only while the group has no other members.
    pub draining: bool,
    /// The server asks the gateway to check it; for UDP, with this question.
    pub check: Option<Vec<u8>>,
    /// Whether its flows move to other members while checks fail. `None`: those of UDP do.
    pub close_on_failure: Option<bool>,
    /// The server renews no more, but may join again soon.
    pub stopping: bool,
    /// The server's requests for DSR get no answer. An existing member only renews its lease by this one.
    pub standby: bool,
    /// The server has joined at another gateway, and stays at this one for its flows.
    pub moved: bool,
    /// The server is a member at several gateways that announce the same addresses.
    pub at_several_gateways: bool,
    /// The server asks for an idle lease, and joins at this many other gateways.
    #[doc(hidden)]
    pub idle_beside: Option<u32>,
}

impl MemberBody {
    /// Maximum length of the question in [`Self::check`], which leaves room for the certificates.
    pub const MAX_QUESTION: usize = 256;

    /// A body with the default of each added field.
    pub fn new(join: JoinBody) -> Self {
        Self {
            join,
            draining: false,
            check: None,
            close_on_failure: None,
            stopping: false,
            standby: false,
            moved: false,
            at_several_gateways: false,
            idle_beside: None,
        }
    }

    /// Encodes the body, for signing and sending. Gateways of earlier releases ignore `draining`, so a draining server
    /// is a backup, too. They ignore `stopping`, so a stopping server is draining.
    pub fn encode(&self) -> Vec<u8> {
        let join = self.join.to_message();
        let Self { close_on_failure, stopping, standby, moved, at_several_gateways, .. } = *self;
        let draining = self.draining || stopping;
        let backup = join.backup || draining;
        generated::JoinBody {
            backup,
            draining,
            close_on_failure,
            stopping,
            standby,
            moved,
            at_several_gateways,
            idle_beside: self.idle_beside,
            check: self.check.clone(),
            ..join
        }
        .encode_to_vec()
    }

    /// Decodes and validates a body.
    pub fn decode(bytes: &[u8]) -> Result<Self, BodyError> {
        let mut raw = generated::JoinBody::decode(bytes).map_err(|e| BodyError::Malformed(e.to_string()))?;
        let generated::JoinBody { draining, close_on_failure, stopping, standby, moved, at_several_gateways, .. } = raw;
        let idle_beside = raw.idle_beside;
        let check = raw.check.take();
        if check.as_ref().is_some_and(|question| question.len() > Self::MAX_QUESTION) {
            return Err(BodyError::Malformed(format!("a request has at most {} bytes", Self::MAX_QUESTION)));
        }
        Ok(Self {
            join: JoinBody::from_message(raw)?,
            draining,
            check,
            close_on_failure,
            stopping,
            standby,
            moved,
            at_several_gateways,
            idle_beside,
        })
    }
}

impl JoinBody {
    /// Encodes the body, for signing and sending.
    pub fn encode(&self) -> Vec<u8> {
        self.to_message().encode_to_vec()
    }

    /// Decodes and validates a body.
    pub fn decode(bytes: &[u8]) -> Result<Self, BodyError> {
        MemberBody::decode(bytes).map(|body| body.join)
    }

    fn to_message(&self) -> generated::JoinBody {
        generated::JoinBody {
            group_address: (*self.group.ip()).into(),
            group_port: self.group.port().into(),
            group_protocol: self.transport.into(),
            member_address: (*self.member.ip()).into(),
            member_port: self.member.port().into(),
            weight: self.weight.into(),
            backup: self.backup,
            leaves: self.leaves,
            sequence: self.sequence,
            cookie: self.cookie.clone(),
            direct: self.direct,
            ..generated::JoinBody::default()
        }
    }

    fn from_message(raw: generated::JoinBody) -> Result<Self, BodyError> {
        let transport = u8::try_from(raw.group_protocol).ok().filter(|number| [6, 17].contains(number));
        Ok(Self {
            group: group(raw.group_address, raw.group_port)?,
            transport: transport.ok_or(BodyError::Transport(raw.group_protocol))?,
            member: router(raw.member_address, raw.member_port)?,
            weight: u16::try_from(raw.weight).ok().filter(|&w| w > 0).ok_or(BodyError::Weight(raw.weight))?,
            backup: raw.backup,
            leaves: raw.leaves,
            sequence: raw.sequence,
            cookie: cookie(raw.cookie)?,
            direct: raw.direct,
        })
    }
}

fn protocol(raw: u32) -> Result<ProtocolId, BodyError> {
    u16::try_from(raw).ok().filter(|&p| p > 0).map(ProtocolId).ok_or(BodyError::Protocol(raw))
}

fn group(address: u32, port: u32) -> Result<SocketAddrV4, BodyError> {
    match router(address, port) {
        Err(BodyError::Address(twin)) if crate::twin::HIDDEN.contains(twin) => Ok(SocketAddrV4::new(twin, port as u16)),
        checked => checked,
    }
}

fn router(address: u32, port: u32) -> Result<SocketAddrV4, BodyError> {
    let address = Ipv4Addr::from(address);
    let port = u16::try_from(port).ok().filter(|&p| p > 0).ok_or(BodyError::Port(port))?;
    let first = address.octets()[0];
    if first == 0 || first >= 224 || address.is_loopback() {
        return Err(BodyError::Address(address));
    }
    Ok(SocketAddrV4::new(address, port))
}

fn cookie(raw: Vec<u8>) -> Result<Vec<u8>, BodyError> {
    if raw.len() > MAX_COOKIE { Err(BodyError::Cookie(raw.len())) } else { Ok(raw) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn body() -> RegisterBody {
        RegisterBody {
            protocol: ProtocolId(41),
            provider: ProviderId(7),
            router: SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 100), 4000),
            weight: 1,
            sequence: 1_700_000_000_000_000,
            cookie: vec![9; 17],
            keepalive_interval_ms: 0,
            draining: false,
        }
    }

    fn refused(change: impl FnOnce(&mut generated::RegisterBody)) -> RefusalCode {
        let mut raw = generated::RegisterBody::decode(&body().encode()[..]).unwrap();
        change(&mut raw);
        RegisterBody::decode(&raw.encode_to_vec()).unwrap_err().code()
    }

    #[test]
    fn each_field_out_of_range_is_refused_by_name() {
        assert_eq!(refused(|b| b.protocol = 0), RefusalCode::BadProtocol);
        assert_eq!(refused(|b| b.protocol = 65_536), RefusalCode::BadProtocol);
        assert_eq!(refused(|b| b.provider = 0), RefusalCode::BadProvider);
        assert_eq!(refused(|b| b.provider = 1), RefusalCode::BadProvider);
        assert_eq!(refused(|b| b.weight = 0), RefusalCode::BadWeight);
        assert_eq!(refused(|b| b.weight = 65_536), RefusalCode::BadWeight);
        assert_eq!(refused(|b| b.router_port = 0), RefusalCode::Malformed);
        assert_eq!(refused(|b| b.cookie = vec![0; 65]), RefusalCode::Malformed);
        for address in ["0.0.0.0", "0.9.9.9", "127.0.0.1", "224.0.0.1", "255.255.255.255"] {
            let address: Ipv4Addr = address.parse().unwrap();
            assert_eq!(refused(|b| b.router_address = address.into()), RefusalCode::BadAddress);
        }
    }

    proptest! {
        #[test]
        fn bodies_survive_the_wire(
            protocol in 1u16.., provider in 2u32.., ip in 0x0100_0000u32..0x7f00_0000, port in 1u16.., weight in 1u16..,
            sequence: u64, cookie in prop::collection::vec(any::<u8>(), 0..=MAX_COOKIE), wish: u32, draining: bool,
        ) {
            let router = SocketAddrV4::new(ip.into(), port);
            let protocol = ProtocolId(protocol);
            let session = SessionBody { protocol, router, sequence, cookie: cookie.clone(), rtt_us: weight.into() };
            prop_assert_eq!(SessionBody::decode(&session.encode()), Ok(session));
            let body = RegisterBody {
                protocol, provider: ProviderId(provider), router, weight, sequence, cookie,
                keepalive_interval_ms: wish, draining,
            };
            let join = JoinBody {
                group: router, transport: if draining { 6 } else { 17 }, member: router, weight, backup: draining,
                leaves: !draining, sequence, cookie: body.cookie.clone(),
                direct: sequence % 2 == 1,
            };
            prop_assert_eq!(JoinBody::decode(&join.encode()), Ok(join.clone()));
            let drains = MemberBody { draining: true, ..MemberBody::new(join) };
            let received = MemberBody::decode(&drains.encode()).unwrap();
            // A gateway of an earlier release reads the same bytes as those of a backup.
            prop_assert!(received.draining && received.join.backup);
            let join = JoinBody { backup: drains.join.backup, ..received.join };
            prop_assert_eq!(MemberBody { draining: true, ..MemberBody::new(join) }, drains);
            prop_assert_eq!(RegisterBody::decode(&body.encode()), Ok(body));
        }
    }
}
