//! Routes that the neighbour has from us (Adj-RIB-Out, RFC 4271 §3.2), and the UPDATEs that bring it up to date.

use std::collections::{BTreeMap, BTreeSet};

use super::message::{self, HEADER, MAX_MESSAGE, MessageType};
use dmux_wire::Ipv4Prefix;

/// Length of the largest encoded prefix.
const MAX_PREFIX: usize = 5;
/// The fields of an UPDATE with the lengths of its parts.
const LENGTHS: usize = 4;

/// The attributes with which the neighbour has a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Advertised {
    Normal,
    Draining,
    /// The neighbour has asked for the route again.
    Requested,
}

#[derive(Debug, Default)]
pub(super) struct AdjRibOut {
    routes: BTreeMap<Ipv4Prefix, Advertised>,
}

impl AdjRibOut {
    /// Schedules all routes to be sent again (RFC 2918).
    pub(super) fn refresh(&mut self) {
        self.routes.values_mut().for_each(|route| *route = Advertised::Requested);
    }

    /// Appends the UPDATEs after which the neighbour has exactly these prefixes with these attributes.
    pub(super) fn update(
        &mut self,
        prefixes: &BTreeSet<Ipv4Prefix>,
        draining: bool,
        attributes: &[u8],
        output: &mut Vec<u8>,
    ) {
        let withdrawn: Vec<Ipv4Prefix> =
            self.routes.keys().filter(|prefix| !prefixes.contains(prefix)).copied().collect();
        for part in withdrawn.chunks((MAX_MESSAGE - HEADER - LENGTHS) / MAX_PREFIX) {
            append_update(output, part, &[], &[]);
        }
        withdrawn.iter().for_each(|prefix| {
            self.routes.remove(prefix);
        });

        let state = if draining { Advertised::Draining } else { Advertised::Normal };
        let announced: Vec<Ipv4Prefix> =
            prefixes.iter().filter(|prefix| self.routes.get(prefix) != Some(&state)).copied().collect();
        let room = MAX_MESSAGE.saturating_sub(HEADER + LENGTHS + attributes.len());
        for part in announced.chunks((room / MAX_PREFIX).max(1)) {
            append_update(output, &[], attributes, part);
        }
        self.routes.extend(announced.into_iter().map(|prefix| (prefix, state)));
    }
}

/// Appends the End-of-RIB marker of IPv4 unicast (RFC 4724 §2): the neighbour deletes routes of before the restart that
/// were not sent again.
pub(super) fn append_end_of_rib(output: &mut Vec<u8>) {
    append_update(output, &[], &[], &[]);
}

pub(super) fn append_update(
    output: &mut Vec<u8>,
    withdrawn: &[Ipv4Prefix],
    attributes: &[u8],
    announced: &[Ipv4Prefix],
) {
    message::append(output, MessageType::Update, |body| {
        let start = body.len();
        body.extend_from_slice(&[0, 0]);
        append_prefixes(body, withdrawn);
        let length = u16::try_from(body.len() - start - 2).unwrap_or(u16::MAX).to_be_bytes();
        body[start..start + 2].copy_from_slice(&length);
        body.extend_from_slice(&u16::try_from(attributes.len()).unwrap_or(u16::MAX).to_be_bytes());
        body.extend_from_slice(attributes);
        append_prefixes(body, announced);
    });
}

/// A length in bits, then as many octets as have bits (RFC 4271 §4.3).
fn append_prefixes(body: &mut Vec<u8>, prefixes: &[Ipv4Prefix]) {
    for prefix in prefixes {
        body.push(prefix.length());
        body.extend_from_slice(&prefix.address().octets()[..usize::from(prefix.length().div_ceil(8))]);
    }
}
