//! UPDATEs of neighbours, checked according to RFC 7606: a malformed attribute withdraws the announced routes, and the
//! session continues.

use std::net::Ipv4Addr;

use super::SessionError;
use super::message::Reader;
use super::path_attributes as types;
use dmux_wire::Ipv4Prefix;

/// Segment type of a path: numbers without an order.
const AS_SET: u8 = 1;
const ATOMIC_AGGREGATE: u8 = 6;
const AGGREGATOR: u8 = 7;
pub(super) const MP_REACH_NLRI: u8 = 14;
pub(super) const MP_UNREACH_NLRI: u8 = 15;
/// Optional and transitive: the flags that a known attribute has to have.
const KIND_FLAGS: u8 = 0xc0;

/// An UPDATE, split into its parts.
pub(super) struct ReceivedUpdate<'a> {
    pub(super) withdrawn: Prefixes<'a>,
    pub(super) announced: Prefixes<'a>,
    /// `None`: malformed, so that the announced prefixes count as withdrawn (RFC 7606 §2).
    pub(super) attributes: Option<Attributes<'a>>,
}

/// Attributes that a route can have. All are checked.
#[derive(Debug, Default)]
pub(super) struct Attributes<'a> {
    origin: Option<u8>,
    as_path: Option<&'a [u8]>,
    next_hop: Option<Ipv4Addr>,
    med: Option<u32>,
    local_pref: Option<u32>,
    communities: &'a [u8],
}

/// A route of a neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedRoute {
    pub next_hop: Ipv4Addr,
    /// The nearest AS is the first.
    pub as_path: Vec<u32>,
    pub med: Option<u32>,
    pub local_pref: Option<u32>,
    pub communities: Vec<u32>,
}

/// The error of a list of attributes: their routes are lost.
struct Malformed;

impl<'a> ReceivedUpdate<'a> {
    /// Parses the body of a message. `four_octet_as`: AS numbers in paths have four octets.
    pub(super) fn parse(body: &'a [u8], four_octet_as: bool) -> Result<Self, SessionError> {
        let mut fields = Reader(body);
        let mut part = || fields.u16().and_then(|length| fields.take(length.into())).ok_or(SessionError::AttributeList);
        let (withdrawn, attributes) = (part()?, part()?);
        let (withdrawn, announced) = (Prefixes(Reader(withdrawn)), Prefixes(fields));
        if !withdrawn.are_valid() || !announced.are_valid() {
            return Err(SessionError::Network);
        }
        let attributes = Attributes::parse(attributes, four_octet_as)?
            .filter(|attributes| announced.0.is_empty() || attributes.are_complete());
        Ok(Self { withdrawn, announced, attributes })
    }
}

impl<'a> Attributes<'a> {
    /// Returns `None` if a route cannot have these attributes, and an error if the session cannot go on.
    fn parse(list: &'a [u8], four_octet_as: bool) -> Result<Option<Self>, SessionError> {
        let mut rest = Reader(list);
        let mut seen = [false; 256];
        let mut attributes = Self::default();
        let mut is_valid = true;
        while !rest.is_empty() {
            // RFC 7606 §4: an attribute that exceeds the list.
            let Some((flags, kind, value)) = next_attribute(&mut rest) else { return Ok(None) };
            if std::mem::replace(&mut seen[usize::from(kind)], true) {
                // RFC 7606 §3 (g): only the first counts, but with two lists of prefixes the session ends.
                match kind {
                    MP_REACH_NLRI | MP_UNREACH_NLRI => return Err(SessionError::AttributeList),
                    _ => continue,
                }
            }
            is_valid &= attributes.add(flags, kind, value, four_octet_as).is_ok();
        }
        Ok(is_valid.then_some(attributes))
    }

    fn add(&mut self, flags: u8, kind: u8, value: &'a [u8], four_octet_as: bool) -> Result<(), Malformed> {
        let expected_flags = match kind {
            types::ORIGIN | types::AS_PATH | types::NEXT_HOP | types::LOCAL_PREF_TYPE | ATOMIC_AGGREGATE => 0x40,
            types::MED => 0x80,
            types::COMMUNITIES | AGGREGATOR => 0xc0,
            _ => return Ok(()),
        };
        if flags & KIND_FLAGS != expected_flags {
            return Err(Malformed);
        }
        let number = || <[u8; 4]>::try_from(value).map(u32::from_be_bytes).map_err(|_| Malformed);
        match kind {
            types::ORIGIN => match value {
                [origin @ 0..=2] => self.origin = Some(*origin),
                _ => return Err(Malformed),
            },
            types::AS_PATH => {
                if !Segments::new(value, four_octet_as).all(|segment| segment.is_some()) {
                    return Err(Malformed);
                }
                self.as_path = Some(value);
            }
            types::NEXT_HOP => self.next_hop = Some(number()?.into()),
            types::MED => self.med = Some(number()?),
            types::LOCAL_PREF_TYPE => self.local_pref = Some(number()?),
            types::COMMUNITIES if value.is_empty() || !value.len().is_multiple_of(4) => return Err(Malformed),
            types::COMMUNITIES => self.communities = value,
            // Malformed ones of these are discarded without consequence (RFC 7606 §7.6, §7.7).
            _ => {}
        }
        Ok(())
    }

    /// Whether a route has all that RFC 4271 §5 makes mandatory.
    fn are_complete(&self) -> bool {
        self.origin.is_some() && self.as_path.is_some() && self.next_hop.is_some()
    }

    /// The route, if a prefix was announced with it.
    pub(super) fn route(&self, four_octet_as: bool) -> Option<ReceivedRoute> {
        let segments = Segments::new(self.as_path?, four_octet_as);
        let number_length = segments.number_length;
        Some(ReceivedRoute {
            next_hop: self.next_hop?,
            as_path: segments
                .flatten()
                .flat_map(|numbers| numbers.chunks_exact(number_length))
                .map(as_number)
                .collect(),
            med: self.med,
            local_pref: self.local_pref,
            communities: self.communities.as_chunks::<4>().0.iter().filter_map(|chunk| Reader(chunk).u32()).collect(),
        })
    }
}

fn next_attribute<'a>(rest: &mut Reader<'a>) -> Option<(u8, u8, &'a [u8])> {
    let (flags, kind) = (rest.u8()?, rest.u8()?);
    let length = if flags & types::EXTENDED_LENGTH != 0 { rest.u16()? } else { rest.u8()?.into() };
    Some((flags, kind, rest.take(length.into())?))
}

/// The encoded AS numbers of each segment of a path; `None` for a malformed segment, which is the last.
struct Segments<'a> {
    rest: Reader<'a>,
    number_length: usize,
}

impl<'a> Segments<'a> {
    fn new(path: &'a [u8], four_octet_as: bool) -> Self {
        Self { rest: Reader(path), number_length: if four_octet_as { 4 } else { 2 } }
    }

    fn read(&mut self) -> Option<&'a [u8]> {
        let (kind, count) = (self.rest.u8()?, self.rest.u8()?);
        // RFC 7606 §7.2. Other types belong to confederations, which end before this site.
        if !matches!(kind, AS_SET | types::AS_SEQUENCE) || count == 0 {
            return None;
        }
        self.rest.take(usize::from(count) * self.number_length)
    }
}

impl<'a> Iterator for Segments<'a> {
    type Item = Option<&'a [u8]>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let segment = self.read();
        if segment.is_none() {
            self.rest = Reader(&[]);
        }
        Some(segment)
    }
}

/// The AS number in two or four octets.
fn as_number(octets: &[u8]) -> u32 {
    octets.iter().fold(0, |number, octet| number << 8 | u32::from(*octet))
}

/// Encoded prefixes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Prefixes<'a>(Reader<'a>);

impl Prefixes<'_> {
    fn are_valid(mut self) -> bool {
        while !self.0.is_empty() {
            if self.read().is_none() {
                return false;
            }
        }
        true
    }

    fn read(&mut self) -> Option<Ipv4Prefix> {
        let length = self.0.u8().filter(|length| *length <= 32)?;
        let octets = self.0.take(length.div_ceil(8).into())?;
        let mut address = [0; 4];
        address[..octets.len()].copy_from_slice(octets);
        // Bits beyond the length have no meaning (RFC 4271 §4.3).
        Some(Ipv4Prefix::containing(address.into(), length))
    }
}

impl Iterator for Prefixes<'_> {
    type Item = Ipv4Prefix;

    fn next(&mut self) -> Option<Ipv4Prefix> {
        self.read()
    }
}
