//! Reads of entities.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tonic::{Code, Status, Streaming};

use super::{Session, SessionError};
use crate::device::{self, Device};
use crate::p4::v1::entity::Entity as Kind;
use crate::p4::v1::{
    CounterEntry, DigestEntry, Entity, ExternEntry, Index, MeterEntry, ReadRequest, ReadResponse, TableEntry,
    digest_entry,
};
use crate::port_counts::{self, PortCounts};
use crate::port_faults::{self, PortFaults};
use crate::port_shaping::{self, PortShaping};
use crate::port_state;
use crate::release;
use crate::status::{self, UpdateResult};

/// Maximum number of entities that [`Session::read`] collects, more than the tables of a switch should contain.
pub const MAX_READ_ENTITIES: usize = 4_000_000;

/// Receives the entities of one message of an answer.
type TakePart<'a> = &'a mut (dyn FnMut(Vec<Entity>) + Send);

/// The streamed answer to a read.
#[derive(Debug)]
pub struct EntityStream {
    responses: Streaming<ReadResponse>,
    session: Session,
}

impl EntityStream {
    /// The next message of the answer. `None` at its end. Each message has the timeout of a call.
    pub async fn next(&mut self) -> Result<Option<Vec<Entity>>, SessionError> {
        // Buffered messages are always ready, and would keep the thread from the connection's packet-ins.
        tokio::task::yield_now().await;
        let limit = self.session.shared.target.call_timeout;
        let response = self.session.answer("Read", limit, self.responses.message()).await?;
        Ok(response.map(|r| r.entities))
    }
}

impl Session {
    /// The same session, but reads fail until the switch has a program with a cookie. BMv2 crashes at a read before its
    /// first program.
    #[doc(hidden)]
    #[must_use]
    pub fn reading_after_load(&self) -> Self {
        Self { is_loaded: Some(Arc::default()), ..self.clone() }
    }

    /// Records that the switch synchronises a whole table or array for each counter that is read by its key, as Stratum
    /// does on Tofino.
    pub fn set_synchronises_counters(&self) {
        self.shared.synchronises_counters.store(true, Ordering::Relaxed);
    }

    /// Whether a wildcard read of counters costs the switch less than several keys.
    pub fn synchronises_counters(&self) -> bool {
        self.shared.synchronises_counters.load(Ordering::Relaxed)
    }

    /// Reads entities. Ids of 0 and missing keys are wildcards (§13.2).
    pub async fn read_stream(&self, entities: Vec<Entity>) -> Result<EntityStream, SessionError> {
        if let Some(is_loaded) = self.is_loaded.as_ref().filter(|is_loaded| !is_loaded.load(Ordering::Relaxed)) {
            let no_program = || SessionError::refused("Read", Status::unavailable("it has no program yet"));
            self.pipeline_cookie().await?.ok_or_else(no_program)?;
            is_loaded.store(true, Ordering::Relaxed);
        }
        let request = ReadRequest { device_id: self.device_id(), entities, ..Default::default() };
        let mut client = self.shared.client.clone();
        let responses = self.call("Read", client.read(request)).await?;
        Ok(EntityStream { responses, session: self.clone() })
    }

    /// Reads entities into memory, up to [`MAX_READ_ENTITIES`].
    pub async fn read(&self, entities: Vec<Entity>) -> Result<Vec<Entity>, SessionError> {
        let mut all = Vec::new();
        self.read_parts(entities, &mut |part| all.extend(part)).await?;
        Ok(all)
    }

    /// Same as [`Session::read`], but missing entities are not an error. Some switches report an error for a filter
    /// without matches, after they have sent all matches.
    pub async fn read_present(&self, entities: Vec<Entity>) -> Result<Vec<Entity>, SessionError> {
        let mut all = Vec::new();
        self.read_present_parts(entities, &mut |part| all.extend(part)).await?;
        Ok(all)
    }

    async fn read_present_parts(&self, entities: Vec<Entity>, take: TakePart<'_>) -> Result<(), SessionError> {
        match self.read_parts(entities, take).await {
            Err(SessionError::Refused { status, .. }) if is_not_found(&status) => Ok(()),
            result => result,
        }
    }

    async fn read_parts(&self, entities: Vec<Entity>, take: TakePart<'_>) -> Result<(), SessionError> {
        let mut stream = self.read_stream(entities).await?;
        let mut count = 0;
        while let Some(part) = stream.next().await? {
            count += part.len();
            if count > MAX_READ_ENTITIES {
                return Err(SessionError::TooMany);
            }
            take(part);
        }
        Ok(())
    }

    /// Reads all entries of a table, or of every table with id 0, without the default entries.
    pub async fn read_table(&self, table_id: u32) -> Result<Vec<TableEntry>, SessionError> {
        self.read_table_with(TableEntry { table_id, ..Default::default() }).await
    }

    /// Same as [`Session::read_table`], with the direct resources that are set in `wanted` (§9.1.4).
    pub async fn read_table_with(&self, mut wanted: TableEntry) -> Result<Vec<TableEntry>, SessionError> {
        let cells = self.shared.cells.get().filter(|_| wanted.meter_config.take().is_some());
        let entities = self.read_present(vec![wanted.into()]).await?;
        let entries = entities.into_iter().filter_map(table_entry).collect();
        match cells {
            Some(cells) => self.with_meters(cells, entries).await,
            None => Ok(entries),
        }
    }

    /// Same as [`Session::read_table`], but passes on the entries as they arrive. A caller that converts them never
    /// holds a whole table as messages, which take some hundred bytes and several allocations for each entry.
    #[doc(hidden)]
    pub async fn for_each_table_entry(
        &self,
        table_id: u32,
        take: &mut (dyn FnMut(TableEntry) + Send),
    ) -> Result<(), SessionError> {
        let wanted = vec![TableEntry { table_id, ..Default::default() }.into()];
        self.read_present_parts(wanted, &mut |part| part.into_iter().filter_map(table_entry).for_each(&mut *take)).await
    }

    /// The switch's ports, and whether each is up ([`port_state`]). `None` if the switch does not report it.
    pub async fn read_port_states(&self) -> Result<Option<BTreeMap<u32, bool>>, SessionError> {
        self.read_ports(port_state::PORT_STATE, port_state::decode).await
    }

    /// Frame and byte counters of the ports ([`port_counts`]). `None` if the switch does not report them.
    pub async fn read_port_counts(&self) -> Result<Option<BTreeMap<u32, PortCounts>>, SessionError> {
        self.read_ports(port_counts::PORT_COUNTS, port_counts::decode).await
    }

    /// Faults of the ports ([`port_faults`]). `None` if the switch does not report them.
    pub async fn read_port_faults(&self) -> Result<Option<BTreeMap<u32, PortFaults>>, SessionError> {
        self.read_ports(port_faults::PORT_FAULTS, port_faults::decode).await
    }

    /// Shapers of the ports ([`port_shaping`]). `None` if the switch has none.
    pub async fn read_port_shaping(&self) -> Result<Option<BTreeMap<u32, PortShaping>>, SessionError> {
        self.read_ports(port_shaping::PORT_SHAPING, port_shaping::decode).await
    }

    /// Facts about the switch's chip ([`device`]). `None` if the switch does not report them.
    #[doc(hidden)]
    pub async fn read_device(&self) -> Result<Option<Device>, SessionError> {
        let devices = self.read_ports(device::DEVICE, device::decode).await?;
        Ok(devices.and_then(|devices| devices.into_values().next()))
    }

    /// The version of dmux that the switch runs ([`release`]). `None` if it reports none.
    #[doc(hidden)]
    pub async fn read_release(&self) -> Result<Option<String>, SessionError> {
        let releases = self.read_ports(release::RELEASE, release::decode).await?;
        Ok(releases.and_then(|releases| releases.into_values().next()))
    }

    async fn read_ports<T>(
        &self,
        extern_type_id: u32,
        decode: impl Fn(&ExternEntry) -> Option<(u32, T)>,
    ) -> Result<Option<BTreeMap<u32, T>>, SessionError> {
        let wanted = Kind::ExternEntry(ExternEntry { extern_type_id, ..Default::default() });
        match self.read(vec![wanted.into()]).await {
            Ok(entities) => {
                let ports = entities.iter().filter_map(|e| match &e.entity {
                    Some(Kind::ExternEntry(entry)) => decode(entry),
                    _ => None,
                });
                Ok(Some(ports.collect()))
            }
            // The switch has too many reads in progress.
            Err(e) if e.code() == Some(Code::ResourceExhausted) => Err(e),
            // The switch has lost the program that it had, as a Tofino does when its driver refuses the next one.
            Err(e) if self.is_loaded.is_some() && e.code() == Some(Code::FailedPrecondition) => Err(e),
            // Switches return different errors for an unknown extern.
            Err(e) if e.is_refusal() => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Reads cells of an indirect counter: one, or all without an index.
    pub async fn read_counter(&self, counter_id: u32, index: Option<u32>) -> Result<Vec<CounterEntry>, SessionError> {
        let wanted = Kind::CounterEntry(CounterEntry {
            counter_id,
            index: index.map(|i| Index { index: i.into() }),
            data: None,
        });
        let entities = self.read(vec![wanted.into()]).await?;
        Ok(entities
            .into_iter()
            .filter_map(|e| match e.entity {
                Some(Kind::CounterEntry(entry)) => Some(entry),
                _ => None,
            })
            .collect())
    }

    /// Reads cells of an indirect meter: one, or all without an index.
    pub async fn read_meter(&self, meter_id: u32, index: Option<u32>) -> Result<Vec<MeterEntry>, SessionError> {
        let wanted = Kind::MeterEntry(MeterEntry {
            meter_id,
            index: index.map(|i| Index { index: i.into() }),
            ..Default::default()
        });
        let entities = self.read(vec![wanted.into()]).await?;
        Ok(entities
            .into_iter()
            .filter_map(|e| match e.entity {
                Some(Kind::MeterEntry(entry)) => Some(entry),
                _ => None,
            })
            .collect())
    }

    /// The configuration of a digest. `None` if no controller has enabled it.
    pub async fn read_digest(&self, digest_id: u32) -> Result<Option<digest_entry::Config>, SessionError> {
        let wanted = Kind::DigestEntry(DigestEntry { digest_id, config: None });
        match self.read_present(vec![wanted.into()]).await {
            Ok(entities) => Ok(entities.into_iter().find_map(|e| match e.entity {
                Some(Kind::DigestEntry(entry)) => Some(entry.config.unwrap_or_default()),
                _ => None,
            })),
            Err(e) if e.code() == Some(Code::NotFound) => Ok(None),
            Err(e) => Err(e),
        }
    }
}

/// `None` for other entities, and for default entries, which some switches include in the answer to a wildcard read.
fn table_entry(entity: Entity) -> Option<TableEntry> {
    match entity.entity {
        Some(Kind::TableEntry(entry)) if !entry.is_default_action => Some(entry),
        _ => None,
    }
}

/// Whether a read failed only because some entities are missing. Stratum gives details for only those that failed.
fn is_not_found(status: &Status) -> bool {
    let fine = |result: &UpdateResult| result.as_ref().err().is_none_or(|e| e.code == Code::NotFound);
    status::details(status).is_ok_and(|results| results.iter().all(fine))
}

impl From<Kind> for Entity {
    fn from(kind: Kind) -> Self {
        Self { entity: Some(kind) }
    }
}

impl From<TableEntry> for Entity {
    fn from(entry: TableEntry) -> Self {
        Kind::TableEntry(entry).into()
    }
}

impl From<MeterEntry> for Entity {
    fn from(entry: MeterEntry) -> Self {
        Kind::MeterEntry(entry).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::UpdateError;

    #[test]
    fn missing_entities_are_recognised_by_the_error_details() {
        let pack = |codes: &[Code]| {
            let result = |&code| if code == Code::Ok { Ok(()) } else { Err(UpdateError::new(code, "text")) };
            status::pack(&codes.iter().map(result).collect::<Vec<_>>()).unwrap()
        };
        assert!(is_not_found(&pack(&[Code::NotFound])));
        assert!(!is_not_found(&pack(&[Code::PermissionDenied])));
        assert!(is_not_found(&pack(&[Code::Ok, Code::NotFound, Code::NotFound])));
        assert!(!is_not_found(&pack(&[Code::Ok, Code::NotFound, Code::Internal])));
        assert!(!is_not_found(&Status::not_found("the switch itself")));
    }
}
