//! Reads the switch's counters of packets to protocol routers and from them, and those of filters.
//!
//! A protocol router is a daemon to which the switch tunnels the packets of clients. The actor compares the two
//! directions of each router, and starts to check one that gets packets but returns none. A filter allows or denies
//! clients by their addresses, and the operator API shows its counters.

use std::collections::BTreeMap;

use dmux_p4rt::client::{Session, SessionError};
use dmux_p4rt::p4::v1::TableEntry;
use dmux_tables::internal::codec::KeyReader;
use dmux_tables::internal::{
    GroupFilterTable, Ipv6GroupFilterTable, Ipv6ProtocolFilterTable, ProtocolFilterTable, ReturnSourceKey,
    ReturnSourceTable, RouterKey, RouterTable, Table,
};

use super::counters::of_entries;
use crate::internal::model::{RegistrationKey, RouterIndex};
use crate::internal::path_checks::traffic::RouterCounters;
use crate::internal::plan::Key;

/// Reads the counters of these routers. Entries that the switch does not have count as zero. Also returns the number
/// of other entries that the switch has sent.
pub(crate) async fn read(
    session: &Session,
    routers: &[(RegistrationKey, RouterIndex)],
) -> Result<(RouterCounters, usize), SessionError> {
    // A router has an entry in `router` for packets to it, and one in `return_source` for packets from it.
    let mut router_of_entry = BTreeMap::new();
    for &(key, index) in routers {
        let source = ReturnSourceKey { src: *key.router.ip(), src_port: key.router.port(), protocol: key.protocol };
        router_of_entry.insert(Key::from(source), key);
        router_of_entry.insert(Key::from(RouterKey { router: dmux_tables::RouterIndex(index.0) }), key);
    }
    let keys: Vec<Key> = router_of_entry.keys().copied().collect();

    let mut counters = RouterCounters::new();
    let mut others = 0;
    for (entry, counted) in of_entries(session, &keys).await? {
        match key_of(&entry).and_then(|key| router_of_entry.get_key_value(&key)) {
            Some((Key::Router(_), router)) => counters.entry(*router).or_default().sent = counted.packets,
            Some((_, router)) => counters.entry(*router).or_default().returned = counted.packets,
            None => others += 1,
        }
    }
    Ok((counters, others))
}

/// The packets that have matched these entries.
pub(crate) async fn packets(session: &Session, keys: &[Key]) -> Result<BTreeMap<Key, u64>, SessionError> {
    let mut packets = BTreeMap::new();
    for (entry, counted) in of_entries(session, keys).await? {
        if let Some(key) = key_of(&entry) {
            packets.insert(key, counted.packets);
        }
    }
    Ok(packets)
}

/// The key of an entry in one of the tables that this module reads. The entry may lack its action.
fn key_of(entry: &TableEntry) -> Option<Key> {
    fn decode<T: Table<Key: Into<Key>>>(entry: &TableEntry) -> Option<Key> {
        T::decode_key(&KeyReader::new(T::NAME, entry, T::FIELDS).ok()?).ok().map(Into::into)
    }

    match entry.table_id {
        RouterTable::TABLE_ID => decode::<RouterTable>(entry),
        GroupFilterTable::TABLE_ID => decode::<GroupFilterTable>(entry),
        ProtocolFilterTable::TABLE_ID => decode::<ProtocolFilterTable>(entry),
        Ipv6GroupFilterTable::TABLE_ID => decode::<Ipv6GroupFilterTable>(entry),
        Ipv6ProtocolFilterTable::TABLE_ID => decode::<Ipv6ProtocolFilterTable>(entry),
        _ => decode::<ReturnSourceTable>(entry),
    }
}
