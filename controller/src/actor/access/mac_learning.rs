//! MAC learning on access LANs, so that the switch bridges between their ports.
//!
//! The switch reports each unknown source address in a digest, and each unused entry by an idle timeout. The actor
//! passes both to this module, which updates the pure [`MacTable`] and plans its changes.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_p4rt::p4::v1::{DigestList, IdleTimeoutNotification, TableEntry};
use dmux_tables::internal::codec::KeyReader;
use dmux_tables::internal::{DecodeError, LanSourceDigest, LanSourceKey, LanSourceTable, PortId, Table};

use crate::actor::context::Context;
use crate::internal::plan::{Entry, SiteConfig};
use crate::mac_table::{LanMac, MacTable};

/// Keeps the MAC table of the access LANs.
#[derive(Debug)]
pub(crate) struct MacLearning {
    table: MacTable,
}

impl MacLearning {
    pub fn new(site: &SiteConfig) -> Self {
        Self { table: MacTable::new(site) }
    }

    /// Adopts the entries that the switch had when this controller started.
    pub fn restore<'a>(&mut self, now: Duration, entries: impl Iterator<Item = &'a Entry> + Clone) {
        self.table.adopt_entries(now, entries);
    }

    /// Adopts a reloaded configuration of the ports and LANs. Returns all addresses that stay learned.
    pub fn set_site(&mut self, site: &SiteConfig) -> BTreeMap<LanMac, PortId> {
        self.table = self.table.for_site(site);
        // The new table reports each address that it has taken over as a change.
        self.table.take_changes().into_iter().filter_map(|(station, port)| Some((station, port?))).collect()
    }

    /// Handles a digest of unknown source MACs.
    pub fn on_digest(&mut self, now: Duration, list: &DigestList) {
        for message in &list.data {
            match LanSourceDigest::decode(message) {
                Ok(LanSourceDigest { link, vid, mac, port }) => {
                    if let Err(why) = self.table.heard(now, LanMac { link, vid, mac }, port) {
                        tracing::debug!(%why, %link, %vid, %mac, %port, "a MAC address was not learned");
                    }
                }
                Err(error) => tracing::debug!(%error, "a digest cannot be decoded"),
            }
        }
    }

    /// Handles idle timeouts of learned MACs. The switch repeats them until the entries are deleted, also across
    /// sessions.
    pub fn on_idle(&mut self, idle: &IdleTimeoutNotification) {
        for entry in idle.table_entry.iter().filter(|entry| entry.table_id == LanSourceTable::TABLE_ID) {
            match source_key(entry) {
                Ok(key) => self.table.age_out(key.port, key.vid, key.src),
                Err(error) => tracing::debug!(%error, "an idle timeout notification cannot be decoded"),
            }
        }
    }

    /// Plans the changes of the MAC table.
    pub fn tick(&mut self, cx: &mut Context) {
        let changes = self.table.take_changes();
        if !changes.is_empty() {
            cx.replan(|planner, _| planner.update_learned_macs(changes));
        }
    }
}

/// The key of an entry of `lan_source`. The action may be missing in a notification.
fn source_key(entry: &TableEntry) -> Result<LanSourceKey, DecodeError> {
    LanSourceTable::decode_key(&KeyReader::new(LanSourceTable::NAME, entry, LanSourceTable::FIELDS)?)
}

#[cfg(test)]
mod tests {
    use dmux_tables::internal::{PortId, VlanId};
    use dmux_wire::MacAddr;

    use super::*;

    #[test]
    fn an_idle_timeout_is_identified_by_the_key_of_its_entry() {
        let src = MacAddr([2, 0, 0, 0, 0, 9]);
        let key = LanSourceKey { port: PortId::of::<3>(), vid: VlanId::new(200).unwrap(), src };
        let mut entry = TableEntry { idle_timeout_ns: 300_000_000_000, ..LanSourceTable::encode_key(&key) };
        assert_eq!(source_key(&entry), Ok(key));
        entry.r#match.pop();
        assert!(source_key(&entry).is_err());
    }
}
