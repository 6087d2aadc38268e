//! Finds a place in the switch for each of an anycast group's [records](crate::groups::records). `one_group.rs` calls
//! it.
//!
//! The backend servers (*members*) of a group are not replicated. So a *record* keeps a member's weight and state in
//! the switch, where a restarted controller reads them. It is an entry of `group_bucket`, the table of the group's hash
//! buckets, with a number (its *slot*) that the hash of a flow never selects:
//!
//! ```text
//! 0 ── buckets for flows ──▶        FIRST_SLOT ── records, in a hash table with linear probing ── END_OF_SLOTS
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use dmux_tables::internal::GroupBucketAction;
use dmux_wire::splitmix::mix;

/// The first bucket for records, unless the group has more buckets for flows. The gap keeps new flows away from records
/// while the number of buckets shrinks.
const FIRST_SLOT: usize = 1 << 15;
/// The number of values of a bucket's 16-bit number.
const END_OF_SLOTS: usize = 1 << 16;

/// Gives each record a bucket after the `flow_buckets`. The bucket depends on the record's address, so that a change
/// moves few other records. In a huge group some records get none: those members count as backups until they renew
/// their leases.
pub(super) fn assign_slots(
    flow_buckets: usize,
    records: Vec<(SocketAddrV4, GroupBucketAction)>,
) -> BTreeMap<u16, GroupBucketAction> {
    let first_slot = flow_buckets.max(FIRST_SLOT);
    let slot_count = END_OF_SLOTS.saturating_sub(first_slot);
    // A quarter of the slots stays free, because linear probing is slow in a full table.
    let max_records = slot_count - slot_count.div_ceil(4);

    let mut slots = BTreeMap::new();
    for (address, record) in records.into_iter().take(max_records) {
        let hash = mix(u64::from(address.ip().to_bits()) << 16 | u64::from(address.port()));
        let start = hash as usize % slot_count;
        let mut probes = (start..start + slot_count).map(|offset| (first_slot + offset % slot_count) as u16);
        if let Some(slot) = probes.find(|slot| !slots.contains_key(slot)) {
            slots.insert(slot, record);
        }
    }
    slots
}
