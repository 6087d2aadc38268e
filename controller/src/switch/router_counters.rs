//! The switch's counters of packets to routers and from them.

use std::collections::BTreeMap;

use dmux_p4rt::client::{Session, SessionError};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::{DirectCounterEntry, TableEntry};
use dmux_tables::internal::codec::KeyReader;
use dmux_tables::internal::{ReturnSourceKey, ReturnSourceTable, RouterKey, RouterTable, Table};

use super::counters::READ_AT_ONCE;
use super::io::Counted;
use crate::internal::path_checks::traffic::RouterCounters;
use crate::internal::plan::Key;
use crate::model::{RegistrationKey, RouterIndex};

/// Reads the counters of these routers. Entries that the switch does not have count as zero.
pub(crate) async fn read(
    session: &Session,
    routers: &[(RegistrationKey, RouterIndex)],
) -> Result<RouterCounters, SessionError> {
    let mut counters = RouterCounters::new();
    for routers in routers.chunks(READ_AT_ONCE / 2) {
        let mut owners = BTreeMap::new();
        for &(key, index) in routers {
            let source = ReturnSourceKey { src: *key.router.ip(), src_port: key.router.port(), protocol: key.protocol };
            owners.insert(Key::from(source), key);
            owners.insert(Key::from(RouterKey { router: dmux_tables::internal::RouterIndex(index.0) }), key);
        }
        let wanted = owners.keys().map(|key| {
            Kind::DirectCounterEntry(DirectCounterEntry { table_entry: Some(key.encode()), data: None }).into()
        });
        for entity in session.read_present(wanted.collect()).await? {
            if let Some(Kind::DirectCounterEntry(entry)) = entity.entity
                && let Some(key) = entry.table_entry.as_ref().and_then(key_of)
                && let Some(router) = owners.get(&key)
            {
                let packets = counters.entry(*router).or_default();
                let direction = if let Key::Router(_) = key { &mut packets.sent } else { &mut packets.returned };
                *direction = entry.data.as_ref().map_or(0, |data| Counted::from(data).packets);
            }
        }
    }
    Ok(counters)
}

fn key_of(entry: &TableEntry) -> Option<Key> {
    if entry.table_id == RouterTable::TABLE_ID {
        let read = KeyReader::new(RouterTable::NAME, entry, RouterTable::FIELDS).ok()?;
        return RouterTable::decode_key(&read).ok().map(Key::from);
    }
    let read = KeyReader::new(ReturnSourceTable::NAME, entry, ReturnSourceTable::FIELDS).ok()?;
    ReturnSourceTable::decode_key(&read).ok().map(Key::from)
}
