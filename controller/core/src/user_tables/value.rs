//! Values and patterns as users write them, checked against the width and the match kind of a field.
//!
//! `program` calls this for each field and parameter of a user's table entry. A *pattern* is what a field matches: `V`,
//! `V/LENGTH`, `V&&&MASK` or `LOW..HIGH`. An entry's *slot* is the text under which the cluster stores it, which must
//! be the same for all spellings of its key.

use std::net::{Ipv4Addr, Ipv6Addr};

use dmux_p4rt::p4::v1::field_match::{self, FieldMatchType};
use dmux_p4rt::p4info::MatchKind;
use dmux_wire::MacAddr;
use num_bigint::BigUint;
use thiserror::Error;

/// Maximum length of a value's text. That is `0b` and 1,024 binary digits.
const MAX_TEXT: usize = 1026;

/// The reason why a text is no value of a field.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ValueError {
    #[error("write a number, such as 58 or 0x3a, or an IPv4, IPv6 or MAC address")]
    NoValue,
    #[error("the value does not fit into {bits} bits")]
    TooWide { bits: u32 },
    #[error("{kind} address has {has} bits, and the program has {bits} here")]
    OtherWidth { kind: &'static str, has: u32, bits: u32 },
    #[error("the program has a type here that is no number; make it `bit<N>`")]
    NoNumber,
    #[error("the length of the prefix must be from 0 to {bits}")]
    PrefixLength { bits: u32 },
    #[error("the value has bits outside of its prefix or mask; clear them")]
    StrayBits,
    #[error("the range ends before it begins")]
    EmptyRange,
    #[error("the field's match kind takes {0}")]
    OtherKind(&'static str),
}

/// The values of a field that an entry matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Pattern {
    /// P4Runtime omits such a field (§9.1.1).
    Any,
    One(BigUint),
    /// Also a prefix, so that a key stays the same when a program changes its field between lpm and ternary.
    Masked {
        value: BigUint,
        mask: BigUint,
    },
    Range {
        low: BigUint,
        high: BigUint,
    },
}

/// Reads a number or an address for a field or parameter of this width.
pub(super) fn parse_value(text: &str, bits: u32) -> Result<BigUint, ValueError> {
    // P4Info gives no width to a type that is no number.
    if bits == 0 {
        return Err(ValueError::NoNumber);
    }
    let text = text.trim_matches(' ');
    if text.len() > MAX_TEXT {
        return Err(ValueError::TooWide { bits });
    }

    if let Some(number) = parse_number(text) {
        if number.bits() > u64::from(bits) {
            return Err(ValueError::TooWide { bits });
        }
        return Ok(number);
    }

    let (kind, bytes) = parse_address(text).ok_or(ValueError::NoValue)?;
    let has = bytes.len() as u32 * 8;
    // An address in a field of another width would be matched at the wrong bits.
    if has != bits {
        return Err(ValueError::OtherWidth { kind, has, bits });
    }
    Ok(BigUint::from_bytes_be(&bytes))
}

fn parse_number(text: &str) -> Option<BigUint> {
    let (digits, radix) = match text.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => (digits, 16),
        Some(("0b", digits)) => (digits, 2),
        _ if text == "true" => ("1", 10),
        _ if text == "false" => ("0", 10),
        _ => (text, 10),
    };
    BigUint::parse_bytes(digits.as_bytes(), radix)
}

fn parse_address(text: &str) -> Option<(&'static str, Vec<u8>)> {
    if let Ok(address) = text.parse::<Ipv4Addr>() {
        return Some(("an IPv4", address.octets().to_vec()));
    }
    if let Ok(address) = text.parse::<Ipv6Addr>() {
        return Some(("an IPv6", address.octets().to_vec()));
    }
    let address = text.parse::<MacAddr>().ok()?;
    Some(("a MAC", address.0.to_vec()))
}

/// A number whose lowest `bits` bits are set.
fn ones(bits: u32) -> BigUint {
    (BigUint::from(1_u8) << bits) - 1_u8
}

impl Pattern {
    /// Reads `V`, `V/LENGTH`, `V&&&MASK` or `LOW..HIGH`. All spellings of the same values give the same pattern.
    pub(super) fn parse(text: &str, bits: u32, kind: MatchKind) -> Result<Self, ValueError> {
        if let Some((value, mask)) = text.split_once("&&&") {
            if kind != MatchKind::Ternary {
                return Err(spellings_of(kind));
            }
            return Self::masked(parse_value(value, bits)?, parse_value(mask, bits)?, bits);
        }
        if let Some((low, high)) = text.split_once("..") {
            if kind != MatchKind::Range {
                return Err(spellings_of(kind));
            }
            return Self::range(parse_value(low, bits)?, parse_value(high, bits)?, bits);
        }
        let Some((value, length)) = text.split_once('/') else {
            return parse_value(text, bits).map(Self::One);
        };

        if !matches!(kind, MatchKind::Lpm | MatchKind::Ternary) {
            return Err(spellings_of(kind));
        }
        let value = parse_value(value, bits)?;
        let length = length.trim_matches(' ').parse().ok().filter(|length| *length <= bits);
        let length = length.ok_or(ValueError::PrefixLength { bits })?;
        Self::masked(value, ones(length) << (bits - length), bits)
    }

    fn masked(value: BigUint, mask: BigUint, bits: u32) -> Result<Self, ValueError> {
        if &value & &mask != value {
            return Err(ValueError::StrayBits);
        }
        Ok(if mask == BigUint::ZERO {
            Self::Any
        } else if mask == ones(bits) {
            Self::One(value)
        } else {
            Self::Masked { value, mask }
        })
    }

    fn range(low: BigUint, high: BigUint, bits: u32) -> Result<Self, ValueError> {
        if high < low {
            return Err(ValueError::EmptyRange);
        }
        Ok(if low == BigUint::ZERO && high == ones(bits) {
            Self::Any
        } else if low == high {
            Self::One(low)
        } else {
            Self::Range { low, high }
        })
    }

    /// The pattern as a part of an entry's slot. Numbers begin with their length, so that slots sort by value.
    pub(super) fn slot(&self) -> String {
        let sortable = |number: &BigUint| format!("{:02x}{number:x}", number.bits().div_ceil(4));
        match self {
            Self::Any => String::new(),
            Self::One(value) => sortable(value),
            Self::Masked { value, mask } => format!("{}&{mask:x}", sortable(value)),
            Self::Range { low, high } => format!("{}-{high:x}", sortable(low)),
        }
    }

    /// The P4Runtime match, in canonical byte strings, for the field that the pattern was parsed for. `None` if it
    /// matches anything.
    pub(super) fn encode(&self, bits: u32, kind: MatchKind) -> Option<FieldMatchType> {
        Some(match self {
            Self::Any => return None,
            Self::Masked { value, mask } if kind == MatchKind::Lpm => lpm(value, mask.count_ones() as u32),
            Self::Masked { value, mask } => ternary(value, mask),
            Self::Range { low, high } => range(low, high),
            Self::One(value) => match kind {
                MatchKind::Exact => FieldMatchType::Exact(field_match::Exact { value: value.to_bytes_be() }),
                MatchKind::Optional => FieldMatchType::Optional(field_match::Optional { value: value.to_bytes_be() }),
                MatchKind::Lpm => lpm(value, bits),
                MatchKind::Ternary => ternary(value, &ones(bits)),
                MatchKind::Range => range(value, value),
            },
        })
    }
}

fn lpm(value: &BigUint, length: u32) -> FieldMatchType {
    FieldMatchType::Lpm(field_match::Lpm { value: value.to_bytes_be(), prefix_len: length.cast_signed() })
}

fn ternary(value: &BigUint, mask: &BigUint) -> FieldMatchType {
    FieldMatchType::Ternary(field_match::Ternary { value: value.to_bytes_be(), mask: mask.to_bytes_be() })
}

fn range(low: &BigUint, high: &BigUint) -> FieldMatchType {
    FieldMatchType::Range(field_match::Range { low: low.to_bytes_be(), high: high.to_bytes_be() })
}

fn spellings_of(kind: MatchKind) -> ValueError {
    ValueError::OtherKind(match kind {
        MatchKind::Exact | MatchKind::Optional => "one value",
        MatchKind::Lpm => "VALUE or VALUE/LENGTH",
        MatchKind::Ternary => "VALUE, VALUE/LENGTH or VALUE&&&MASK",
        MatchKind::Range => "VALUE or LOW..HIGH",
    })
}
