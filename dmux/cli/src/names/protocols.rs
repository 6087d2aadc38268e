//! The names of the protocols that come with dmux.
//!
//! Options accept a name in place of the number, and tables show both. The API, settings files and JSON have only numbers.

use dmux_wire::metalink::MetanetId;
use dmux_wire::{ProtocolId, ProviderId};

const KNOWN: [(&str, ProtocolId); 3] =
    [("ipv6", ProtocolId(41)), ("multicast", ProtocolId(256)), ("i3", ProtocolId(257))];
/// The characters that can follow a protocol, as in `41:7` and `41@FINGERPRINT`.
const SEPARATORS: [char; 2] = [':', '@'];

/// The text is neither the number nor the name of a protocol.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("give a protocol's number, up to 65535, or one of these names: {}", known_protocols())]
pub struct UnknownProtocol;

/// The names with their numbers, for help and errors.
pub fn known_protocols() -> String {
    KNOWN.map(|(name, protocol)| format!("{name} = {protocol}")).join(", ")
}

/// Parses a protocol's number, or its name in any case.
pub fn parse_protocol(text: &str) -> Result<ProtocolId, UnknownProtocol> {
    for (name, protocol) in KNOWN {
        if name.eq_ignore_ascii_case(text) {
            return Ok(protocol);
        }
    }
    text.parse().map_err(|_| UnknownProtocol)
}

/// Parses PROTOCOL or PROTOCOL:PROVIDER.
pub fn parse_metanet(text: &str) -> Option<MetanetId> {
    let (protocol, provider) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
    let protocol = parse_protocol(protocol).ok().filter(|protocol| protocol.0 > 0)?;
    let provider = match provider {
        Some(provider) => ProviderId(provider.parse().ok().filter(|&p| p > 0)?),
        None => ProviderId::ANY,
    };
    Some(MetanetId { protocol, provider })
}

/// Splits a text into the protocol with which it begins, and the rest.
fn split_protocol(text: &str) -> Option<(ProtocolId, &str)> {
    let (start, rest) = text.split_at(text.find(SEPARATORS).unwrap_or(text.len()));
    Some((parse_protocol(start).ok()?, rest))
}

/// The form for the API: `ipv6:7` becomes `41:7`. Other text is unchanged.
pub(crate) fn with_protocol_number(text: &str) -> String {
    match split_protocol(text) {
        Some((protocol, rest)) => format!("{protocol}{rest}"),
        None => text.to_owned(),
    }
}

/// The form for tables: both `41:7` and `ipv6:7` become `41:7 (ipv6)`. Other text is unchanged.
pub(crate) fn with_protocol_name(text: &str) -> String {
    let Some((protocol, rest)) = split_protocol(text) else { return text.to_owned() };
    match KNOWN.iter().find(|(_, known)| *known == protocol) {
        Some((name, _)) => format!("{protocol}{rest} ({name})"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_is_given_by_its_name_or_its_number() {
        assert_eq!(parse_protocol("IPv6"), Ok(ProtocolId(41)));
        assert_eq!(parse_protocol("253"), Ok(ProtocolId(253)));
        for wrong in ["", "ipv7", "65536"] {
            assert_eq!(parse_protocol(wrong), Err(UnknownProtocol), "{wrong}");
        }
    }

    #[test]
    fn a_provider_and_a_fingerprint_stay_with_their_protocol() {
        assert_eq!(with_protocol_number("ipv6:7@ab12"), "41:7@ab12");
        assert_eq!(with_protocol_name("257:7"), "257:7 (i3)");
    }

    #[test]
    fn other_protocols_and_groups_get_no_name() {
        for text in ["253", "41.0.0.1:80/tcp", "[41::1]:80/tcp", "-"] {
            assert_eq!(with_protocol_name(text), text);
        }
    }
}
