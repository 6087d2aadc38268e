//! The buckets in which a group's [records](crate::groups::records) are stored.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use dmux_tables::internal::GroupBucketAction;
use dmux_wire::splitmix::mix;

/// The first bucket for records, unless the group has more buckets for flows. The gap keeps new flows away from records
/// while the number of buckets shrinks.
const FIRST_SLOT: usize = 1 << 15;
const END: usize = 1 << 16;

/// Gives each record a bucket after the `used` ones. The bucket depends on the record's address, so that a change moves
/// few others. In a huge group some records get none: those members count as backups until they renew their leases.
pub(super) fn place(used: usize, records: Vec<(SocketAddrV4, GroupBucketAction)>) -> BTreeMap<u16, GroupBucketAction> {
    let first = used.max(FIRST_SLOT);
    let room = END.saturating_sub(first);
    let mut slots = BTreeMap::new();
    // Linear probing is slow in a full table.
    for (end, record) in records.into_iter().take(room - room.div_ceil(4)) {
        let start = mix(u64::from(end.ip().to_bits()) << 16 | u64::from(end.port())) as usize % room;
        let mut candidates = (start..start + room).map(|slot| (first + slot % room) as u16);
        if let Some(slot) = candidates.find(|slot| !slots.contains_key(slot)) {
            slots.insert(slot, record);
        }
    }
    slots
}
