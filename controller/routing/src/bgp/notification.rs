//! NOTIFICATION messages (RFC 4271 §4.5), with shutdown communications (RFC 9003).

use std::fmt::{self, Display, Formatter};

use super::message::{self, MessageType, Reader};

/// Maximum characters of a shutdown communication that are shown.
const MAX_SHOWN: usize = 128;
const HOLD_TIMER_EXPIRED: u8 = 4;
const CEASE: u8 = 6;
const ADMINISTRATIVE_SHUTDOWN: u8 = 2;
const PEER_DECONFIGURED: u8 = 3;
const ADMINISTRATIVE_RESET: u8 = 4;
/// RFC 9384.
const BFD_DOWN: u8 = 10;

/// The error that ends a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    pub code: u8,
    pub subcode: u8,
    pub data: Vec<u8>,
}

impl Notification {
    pub(super) fn new(code: u8, subcode: u8, data: &[u8]) -> Self {
        Self { code, subcode, data: data.to_vec() }
    }

    /// RFC 4486 §4.
    pub(super) fn peer_deconfigured() -> Self {
        Self::new(CEASE, PEER_DECONFIGURED, &[])
    }

    /// Whether the neighbour reports silence, and no objection to the session.
    pub(super) fn is_path_failure(&self) -> bool {
        matches!((self.code, self.subcode), (HOLD_TIMER_EXPIRED, _) | (CEASE, BFD_DOWN))
    }

    /// Parses the body of a message; missing codes count as 0.
    pub(super) fn parse(body: &[u8]) -> Self {
        let mut fields = Reader(body);
        let (code, subcode) = (fields.u8().unwrap_or(0), fields.u8().unwrap_or(0));
        Self::new(code, subcode, fields.0)
    }

    pub(super) fn append(&self, output: &mut Vec<u8>) {
        message::append(output, MessageType::Notification, |body| {
            body.extend_from_slice(&[self.code, self.subcode]);
            body.extend_from_slice(&self.data);
        });
    }

    /// The neighbour's reason, without characters that could alter a terminal or a log.
    fn communication(&self) -> Option<String> {
        if self.code != CEASE || !matches!(self.subcode, ADMINISTRATIVE_SHUTDOWN | ADMINISTRATIVE_RESET) {
            return None;
        }
        let mut fields = Reader(&self.data);
        let length = usize::from(fields.u8()?);
        // A length beyond the data is an error of the neighbour; the text is useful all the same.
        let text = fields.0.get(..length).unwrap_or(fields.0);
        let shown = String::from_utf8_lossy(text).chars().filter(|c| !is_unprintable(*c)).take(MAX_SHOWN).collect();
        Some(shown).filter(|shown: &String| !shown.trim().is_empty())
    }

    /// Advice for an operator about an error that the neighbour reports.
    fn advice(&self) -> &'static str {
        match (self.code, self.subcode) {
            (2, 2) => "; compare `as` in [announce] with the AS number that the neighbour expects",
            (2, 3) => "; give `router_id` in [announce], because the neighbour has the same one",
            (2, 7) => "; activate IPv4 unicast for this session at the neighbour",
            (6, 1) => "; raise the neighbour's maximum number of prefixes",
            (6, 3 | 5) => "; configure this address as a neighbour there",
            _ => "",
        }
    }

    fn name(&self) -> (&'static str, &'static str) {
        let of = |names: &[&'static str]| names.get(usize::from(self.subcode)).copied().unwrap_or("");
        match self.code {
            1 => (
                "Message Header Error",
                of(&["", "Connection Not Synchronized", "Bad Message Length", "Bad Message Type"]),
            ),
            2 => (
                "OPEN Message Error",
                of(&[
                    "",
                    "Unsupported Version Number",
                    "Bad Peer AS",
                    "Bad BGP Identifier",
                    "Unsupported Optional Parameter",
                    "",
                    "Unacceptable Hold Time",
                    "Unsupported Capability",
                ]),
            ),
            3 => (
                "UPDATE Message Error",
                of(&[
                    "",
                    "Malformed Attribute List",
                    "Unrecognized Well-known Attribute",
                    "Missing Well-known Attribute",
                    "Attribute Flags Error",
                    "Attribute Length Error",
                    "Invalid ORIGIN Attribute",
                    "",
                    "Invalid NEXT_HOP Attribute",
                    "Optional Attribute Error",
                    "Invalid Network Field",
                    "Malformed AS_PATH",
                ]),
            ),
            4 => ("Hold Timer Expired", ""),
            5 => ("Finite State Machine Error", ""),
            CEASE => (
                "Cease",
                of(&[
                    "",
                    "Maximum Number of Prefixes Reached",
                    "Administrative Shutdown",
                    "Peer De-configured",
                    "Administrative Reset",
                    "Connection Rejected",
                    "Other Configuration Change",
                    "Connection Collision Resolution",
                    "Out of Resources",
                    "Hard Reset",
                    "BFD Down",
                ]),
            ),
            7 => ("ROUTE-REFRESH Message Error", ""),
            8 => ("Send Hold Timer Expired", ""),
            _ => ("Unknown Error", ""),
        }
    }
}

/// Control characters, and those that reverse the direction of text.
fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl Display for Notification {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (error, detail) = self.name();
        write!(f, "{error}")?;
        if !detail.is_empty() {
            write!(f, ", {detail}")?;
        }
        write!(f, " ({}/{})", self.code, self.subcode)?;
        if let Some(text) = self.communication() {
            write!(f, ": {text:?}")?;
        }
        f.write_str(self.advice())
    }
}
