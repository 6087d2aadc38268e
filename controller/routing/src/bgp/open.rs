//! OPEN messages (RFC 4271 §4.2) with capabilities (RFC 5492).

use std::net::Ipv4Addr;

use super::SessionError;
use super::message::{self, MessageType, Reader};

const VERSION: u8 = 4;
/// Stands in two octets for AS numbers that need four (RFC 6793).
pub(super) const AS_TRANS: u16 = 23_456;
/// Optional parameter with capabilities.
const CAPABILITIES: u8 = 2;
/// Length, then parameter type, of the extended format (RFC 9072).
const EXTENDED: u8 = 255;
/// Address family and subsequent family (RFC 4760).
pub(super) const IPV4_UNICAST: (u16, u8) = (1, 1);
pub(super) const IPV6_UNICAST: (u16, u8) = (2, 1);
/// The capability for IPv4 unicast routes, as code, length and value.
pub(super) const IPV4_UNICAST_CAPABILITY: [u8; 6] = [MULTIPROTOCOL, 4, 0, 1, 0, 1];

const MULTIPROTOCOL: u8 = 1;
const ROUTE_REFRESH: u8 = 2;
const GRACEFUL_RESTART: u8 = 64;
const FOUR_OCTET_AS: u8 = 65;

/// Bits of the first octet of the graceful restart capability; the time has the other 12 bits.
const RESTARTING: u16 = 0x8000;
const RESTART_TIME: u16 = 0x0fff;
/// Bit of an address family: the routes of before the restart are still forwarded.
const FORWARDING: u8 = 0x80;

/// A speaker's parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Open {
    pub(super) speaker_as: u32,
    pub(super) hold_s: u16,
    pub(super) router_id: Ipv4Addr,
    /// The speaker's AS numbers have four octets.
    pub(super) four_octet_as: bool,
    pub(super) route_refresh: bool,
    /// Address families. None: IPv4 unicast.
    pub(super) families: Vec<(u16, u8)>,
    pub(super) restart: Option<GracefulRestart>,
}

/// RFC 4724 §3, for all families of the speaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GracefulRestart {
    /// The speaker has restarted.
    pub(super) restarting: bool,
    /// Time for which its routes are kept without a session. 12 bits.
    pub(super) time_s: u16,
    /// The speaker still forwards packets to the routes of before the restart.
    pub(super) forwarding: bool,
}

impl Open {
    pub(super) fn has_ipv4_unicast(&self) -> bool {
        self.families.is_empty() || self.families.contains(&IPV4_UNICAST)
    }

    pub(super) fn append(&self, output: &mut Vec<u8>) {
        let capabilities = self.capabilities();
        let length = u8::try_from(capabilities.len()).unwrap_or(u8::MAX);
        message::append(output, MessageType::Open, |body| {
            body.push(VERSION);
            body.extend_from_slice(&u16::try_from(self.speaker_as).unwrap_or(AS_TRANS).to_be_bytes());
            body.extend_from_slice(&self.hold_s.to_be_bytes());
            body.extend_from_slice(&self.router_id.octets());
            match length {
                0 => body.push(0),
                _ => body.extend_from_slice(&[length + 2, CAPABILITIES, length]),
            }
            body.extend_from_slice(&capabilities);
        });
    }

    fn capabilities(&self) -> Vec<u8> {
        let mut list = Vec::new();
        for (family, subsequent) in &self.families {
            let [high, low] = family.to_be_bytes();
            list.extend_from_slice(&[MULTIPROTOCOL, 4, high, low, 0, *subsequent]);
        }
        if self.route_refresh {
            list.extend_from_slice(&[ROUTE_REFRESH, 0]);
        }
        if self.four_octet_as {
            list.extend_from_slice(&[FOUR_OCTET_AS, 4]);
            list.extend_from_slice(&self.speaker_as.to_be_bytes());
        }
        if let Some(GracefulRestart { restarting, time_s, forwarding }) = self.restart {
            let [high, low] = (time_s & RESTART_TIME | if restarting { RESTARTING } else { 0 }).to_be_bytes();
            let flags = if forwarding { FORWARDING } else { 0 };
            let of_ipv6: &[u8] = if self.families.contains(&IPV6_UNICAST) { &[0, 2, 1, flags] } else { &[] };
            list.extend_from_slice(&[GRACEFUL_RESTART, 6 + of_ipv6.len() as u8, high, low, 0, 1, 1, flags]);
            list.extend_from_slice(of_ipv6);
        }
        list
    }

    /// Parses the body of a message. Of the values, only the version is checked, because the format depends on it.
    pub(super) fn parse(body: &[u8]) -> Result<Self, SessionError> {
        let mut fields = Reader(body);
        let version = fields.u8().ok_or(SessionError::Open)?;
        if version != VERSION {
            return Err(SessionError::Version(version));
        }
        let mut open = Self::parse_fixed(&mut fields).ok_or(SessionError::Open)?;
        let (extended, mut parameters) = optional_parameters(fields).ok_or(SessionError::Open)?;
        while !parameters.is_empty() {
            let kind = parameters.u8().ok_or(SessionError::Open)?;
            let length = if extended { parameters.u16() } else { parameters.u8().map(u16::from) };
            let value = length.and_then(|length| parameters.take(length.into())).ok_or(SessionError::Open)?;
            if kind != CAPABILITIES {
                return Err(SessionError::Parameter(kind));
            }
            open.add_capabilities(Reader(value)).ok_or(SessionError::Open)?;
        }
        Ok(open)
    }

    fn parse_fixed(fields: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            speaker_as: fields.u16()?.into(),
            hold_s: fields.u16()?,
            router_id: fields.u32()?.into(),
            four_octet_as: false,
            route_refresh: false,
            families: Vec::new(),
            restart: None,
        })
    }

    /// Unknown capabilities are ignored (RFC 5492 §3). `None`: malformed.
    fn add_capabilities(&mut self, mut list: Reader<'_>) -> Option<()> {
        while !list.is_empty() {
            let code = list.u8()?;
            let length = list.u8()?;
            let mut value = Reader(list.take(length.into())?);
            match code {
                MULTIPROTOCOL => {
                    let (family, _, subsequent) = (value.u16()?, value.u8()?, value.u8()?);
                    // Some speakers repeat a capability.
                    if !self.families.contains(&(family, subsequent)) {
                        self.families.push((family, subsequent));
                    }
                }
                ROUTE_REFRESH => self.route_refresh = true,
                FOUR_OCTET_AS => {
                    self.speaker_as = value.u32()?;
                    self.four_octet_as = true;
                }
                GRACEFUL_RESTART => {
                    let head = value.u16()?;
                    let mut forwarding = false;
                    while !value.is_empty() {
                        let (family, subsequent, flags) = (value.u16()?, value.u8()?, value.u8()?);
                        forwarding |= (family, subsequent) == IPV4_UNICAST && flags & FORWARDING != 0;
                    }
                    let restarting = head & RESTARTING != 0;
                    self.restart = Some(GracefulRestart { restarting, time_s: head & RESTART_TIME, forwarding });
                }
                _ => {}
            }
        }
        Some(())
    }
}

/// Returns the optional parameters, and whether their lengths have two octets (RFC 9072). `None`: malformed.
fn optional_parameters(mut fields: Reader<'_>) -> Option<(bool, Reader<'_>)> {
    let length = fields.u8()?;
    let mut rest = fields;
    if length != 0 && rest.u8() == Some(EXTENDED) {
        let length = usize::from(rest.u16()?);
        return (rest.0.len() == length).then_some((true, rest));
    }
    (fields.0.len() == usize::from(length)).then_some((false, fields))
}
