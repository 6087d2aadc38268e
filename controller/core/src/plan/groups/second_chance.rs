//! The gateways that get the segments of unknown TCP connections (p4src/arch/v1model/second_chance.p4).

use std::net::Ipv4Addr;

use dmux_tables::internal::{SecondChanceAction, SecondChanceKey};

use super::choice::OtherGateway;
use crate::groups::tunnel_number;
use crate::model::{GroupAddress, Transport};
use crate::plan::Entry;

/// Maximum gateways that a segment visits: the closest ones. Half of the program's `LAST_MARK`.
const MAX_TRIES: usize = 8;

/// The entries of a group whose flows may be at `others`.
pub(super) fn entries(group: GroupAddress, mut others: Vec<OtherGateway>, has_members_here: bool) -> Vec<Entry> {
    let has_one_place = others.len() + usize::from(has_members_here) < 2;
    if group.transport != Transport::Tcp || has_one_place {
        return Vec::new();
    }

    others.sort_unstable_by_key(|other| (other.distance, other.address));
    others.truncate(MAX_TRIES);
    // An order by distance or state would change during a drain, and a segment on its way would skip a gateway.
    others.sort_unstable_by_key(|other| other.address);

    let tries = others.iter().map(|other| other.address);
    let entry = |(after, next)| {
        let key = SecondChanceKey { dst: *group.address.ip(), dst_port: group.address.port(), after };
        (key, SecondChanceAction::TryGateway { dst: next, number: tunnel_number(group) }).into()
    };
    [Ipv4Addr::UNSPECIFIED].into_iter().chain(tries.clone()).zip(tries).map(entry).collect()
}
