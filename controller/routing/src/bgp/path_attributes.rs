//! Path attributes of this gateway's routes (RFC 4271 §5).

use std::iter::repeat_n;
use std::net::Ipv4Addr;

use super::open::AS_TRANS;

/// Additional AS numbers in the path of a standby gateway.
const STANDBY_PREPENDS: usize = 3;
/// Additional AS numbers in the path of a draining gateway. More than a standby gateway has, because BIRD by default
/// ignores the community and obeys the path only.
const DRAINING_PREPENDS: usize = 2 * STANDBY_PREPENDS;
/// LOCAL_PREF within an AS: the default of all implementations, and less for standby and draining gateways.
const LOCAL_PREF: u32 = 100;
const STANDBY_LOCAL_PREF: u32 = 50;
/// RFC 8326 §4.1.
const DRAINING_LOCAL_PREF: u32 = 0;
/// Well-known community 65535:0 (RFC 8326).
pub(super) const GRACEFUL_SHUTDOWN: u32 = 0xffff_0000;
/// Maximum AS numbers in a segment of a path.
const MAX_SEGMENT: usize = 255;

pub(super) const OPTIONAL: u8 = 0x80;
const TRANSITIVE: u8 = 0x40;
pub(super) const EXTENDED_LENGTH: u8 = 0x10;

pub(super) const ORIGIN: u8 = 1;
pub(super) const AS_PATH: u8 = 2;
pub(super) const NEXT_HOP: u8 = 3;
pub(super) const MED: u8 = 4;
pub(super) const LOCAL_PREF_TYPE: u8 = 5;
pub(super) const COMMUNITIES: u8 = 8;
pub(super) const AS4_PATH: u8 = 17;
/// Segment type of a path: numbers in their order.
pub(super) const AS_SEQUENCE: u8 = 2;

/// Attributes that the configuration sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathConfig {
    /// The gateway's address on the neighbour's link.
    pub next_hop: Ipv4Addr,
    /// Number of times that the own AS number is added to the path.
    pub prepend: u8,
    /// Other gateways of the site are preferred.
    pub standby: bool,
    /// MULTI_EXIT_DISC.
    pub med: Option<u32>,
    pub communities: Vec<u32>,
}

impl PathConfig {
    /// The attributes as they stand in an UPDATE. `external_as` is the own AS number towards another AS, and `None`
    /// within the own one.
    pub(super) fn encode(&self, external_as: Option<u32>, draining: bool, four_octet_as: bool) -> Vec<u8> {
        self.encode_with(Some(self.next_hop), external_as, draining, four_octet_as)
    }

    /// An IPv6 route has its next hop in another attribute.
    pub(super) fn encode_with(
        &self,
        next_hop: Option<Ipv4Addr>,
        external_as: Option<u32>,
        draining: bool,
        four_octet_as: bool,
    ) -> Vec<u8> {
        let mut list = Vec::new();
        append(&mut list, TRANSITIVE, ORIGIN, &[0]);
        let path = external_as.map_or_else(Vec::new, |own| self.path(own, draining));
        append(&mut list, TRANSITIVE, AS_PATH, &segment(&path, four_octet_as));
        if let Some(next_hop) = next_hop {
            append(&mut list, TRANSITIVE, NEXT_HOP, &next_hop.octets());
        }
        if let Some(med) = self.med {
            append(&mut list, OPTIONAL, MED, &med.to_be_bytes());
        }
        if external_as.is_none() {
            let preference = match (draining, self.standby) {
                (true, _) => DRAINING_LOCAL_PREF,
                (false, true) => STANDBY_LOCAL_PREF,
                (false, false) => LOCAL_PREF,
            };
            append(&mut list, TRANSITIVE, LOCAL_PREF_TYPE, &preference.to_be_bytes());
        }
        let mut communities = self.communities.clone();
        if draining && !communities.contains(&GRACEFUL_SHUTDOWN) {
            communities.push(GRACEFUL_SHUTDOWN);
        }
        if !communities.is_empty() {
            let value: Vec<u8> = communities.iter().flat_map(|community| community.to_be_bytes()).collect();
            append(&mut list, OPTIONAL | TRANSITIVE, COMMUNITIES, &value);
        }
        // RFC 6793 §4.2.2: only if the path has numbers that do not fit into two octets.
        if !four_octet_as && path.iter().any(|number| u16::try_from(*number).is_err()) {
            append(&mut list, OPTIONAL | TRANSITIVE, AS4_PATH, &segment(&path, true));
        }
        list
    }

    fn path(&self, own: u32, draining: bool) -> Vec<u32> {
        let for_standby = if self.standby { STANDBY_PREPENDS } else { 0 };
        let for_draining = if draining { DRAINING_PREPENDS } else { 0 };
        let length = 1 + usize::from(self.prepend) + for_standby + for_draining;
        repeat_n(own, length.min(MAX_SEGMENT)).collect()
    }
}

/// An AS_SEQUENCE; nothing for an empty path.
fn segment(path: &[u32], four_octet_as: bool) -> Vec<u8> {
    let Ok(count @ 1..) = u8::try_from(path.len()) else { return Vec::new() };
    let mut value = vec![AS_SEQUENCE, count];
    for number in path {
        match four_octet_as {
            true => value.extend_from_slice(&number.to_be_bytes()),
            false => value.extend_from_slice(&u16::try_from(*number).unwrap_or(AS_TRANS).to_be_bytes()),
        }
    }
    value
}

pub(super) fn append(list: &mut Vec<u8>, flags: u8, kind: u8, value: &[u8]) {
    match u8::try_from(value.len()) {
        Ok(length) => list.extend_from_slice(&[flags, kind, length]),
        Err(_) => {
            let [high, low] = u16::try_from(value.len()).unwrap_or(u16::MAX).to_be_bytes();
            list.extend_from_slice(&[flags | EXTENDED_LENGTH, kind, high, low]);
        }
    }
    list.extend_from_slice(value);
}
