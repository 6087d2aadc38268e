//! The entities of a Read.
//!
//! Entries and cells that are wanted by key are read together at the end, because each call to the driver costs more than
//! an entry. Everything else is read at once.

use dmux_p4rt::device::{self, DEVICE, Device};
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type as Replication;
use dmux_p4rt::p4::v1::{self, entity::Entity};
use dmux_p4rt::port_counts::{self, PORT_COUNTS};
use dmux_p4rt::port_shaping::{self, PORT_SHAPING};
use dmux_p4rt::port_state::{self, PORT_STATE};
use dmux_p4rt::release::{self, RELEASE};
use dmux_softswitch::server::error::Refused;
use tonic::Code;

use super::Chip;
use crate::bfrt::{self, proto};
use crate::program::Program;
use crate::program::arrays::{Array, Counter, Register};
use crate::program::meters::Meter;
use crate::program::tables::Table;

/// Up to this many counters or registers, the driver reads each from the chip. For more, it is faster to refresh its copy
/// of the whole table, which also reads the unused cells.
const MAX_SINGLE_READS: u64 = 1024;
/// Maximum entities of an answer, which is built in memory. That is more than all tables of dmux's program hold.
const MAX_ENTITIES: usize = 1 << 20;

/// The answer to a Read.
pub(crate) struct Answer {
    pub(crate) entities: Vec<Entity>,
    /// One for each entity of the request.
    pub(crate) results: Vec<Result<(), Refused>>,
}

/// An object of the program, and the kind of entity that its entries are wanted as.
#[derive(Clone, Copy)]
enum Source<'a> {
    Entries(&'a Table, DirectResources),
    DirectCounters(&'a Table),
    DirectMeters(&'a Table),
    Counter(&'a Counter),
    Meter(&'a Meter),
    Register(&'a Register),
}

/// The direct resources that are wanted with a table's entries.
#[derive(Clone, Copy)]
struct DirectResources {
    counter: bool,
    meter: bool,
}

/// Selects entries of whole tables (§9.1.6). A 0 selects all. An entry whose fields all match everything has no key, so this
/// is the only way to name it.
#[derive(Clone, Copy, Default)]
struct Filter {
    priority: i32,
    action_id: u32,
}

/// The way to get one entity of the request.
enum Query<'a> {
    Keyed(Source<'a>, proto::TableEntry),
    Whole(Vec<Source<'a>>, Filter),
    /// The driver was not needed, or has been asked already.
    Answered(Vec<Entity>),
}

/// Whether the adapter answers this from its own memory. Links are polled in the background.
pub(crate) fn is_known_without_driver(wanted: &v1::Entity) -> bool {
    matches!(&wanted.entity, Some(Entity::ExternEntry(entry)) if [DEVICE, PORT_STATE].contains(&entry.extern_type_id))
}

impl Chip {
    /// # Errors
    /// The driver has failed, or the answer is too long.
    pub(crate) async fn read(&self, wanted: &[v1::Entity]) -> Result<Answer, Refused> {
        let mut answer = Answer { entities: Vec::new(), results: vec![Ok(()); wanted.len()] };
        let mut keys = Vec::new();
        let mut owners = Vec::new();
        for (position, entity) in wanted.iter().enumerate() {
            match self.query(entity).await {
                Ok(Query::Keyed(source, key)) => {
                    keys.push(if source.is_changed_by_packets() { bfrt::from_hardware(key) } else { key });
                    owners.push((position, source));
                }
                Ok(Query::Whole(sources, filter)) => answer.add(position, self.read_whole(&sources, filter).await),
                Ok(Query::Answered(entities)) => answer.add(position, Ok(entities)),
                Err(refused) => answer.add(position, Err(refused)),
            }
            answer.check_length(keys.len())?;
        }

        for ((position, source), found) in owners.into_iter().zip(self.driver.read_each(&keys).await?) {
            let entities = found.map_err(Refused::from).and_then(|entry| self.decode(source, entry.as_slice()));
            answer.add(position, entities);
        }
        Ok(answer)
    }

    async fn query(&self, entity: &v1::Entity) -> Result<Query<'_>, Refused> {
        let entity = entity.entity.as_ref().ok_or_else(|| Refused::invalid("the entity is empty"))?;
        if let Entity::ExternEntry(wanted) = entity {
            return self.read_externs(wanted).await.map(Query::Answered);
        }

        let program = self.program()?;
        match entity {
            Entity::TableEntry(entry) => query_entries(program, entry),
            Entity::DirectCounterEntry(entry) => query_direct_counters(program, entry),
            Entity::DirectMeterEntry(entry) => query_direct_meters(program, entry),
            Entity::CounterEntry(entry) if entry.counter_id == 0 => Ok(all(&program.counters, Source::Counter)),
            Entity::CounterEntry(entry) => {
                let counter = program.counter(entry.counter_id)?;
                query_cells(Source::Counter(counter), &counter.array, entry.index)
            }
            Entity::MeterEntry(entry) if entry.meter_id == 0 => Ok(all(&program.meters, Source::Meter)),
            Entity::MeterEntry(entry) => {
                let meter = program.meter(entry.meter_id)?;
                meter.check_supported(entry)?;
                query_cells(Source::Meter(meter), &meter.array, entry.index)
            }
            Entity::RegisterEntry(entry) if entry.register_id == 0 => Ok(all(&program.registers, Source::Register)),
            Entity::RegisterEntry(entry) => {
                let register = program.register(entry.register_id)?;
                query_cells(Source::Register(register), &register.array, entry.index)
            }
            Entity::DigestEntry(entry) => self.read_digests(program, entry.digest_id).map(Query::Answered),
            Entity::PacketReplicationEngineEntry(entry) => self.read_replication(entry).await.map(Query::Answered),
            _ => Err(Refused::unimplemented("this switch has no action profiles or value sets")),
        }
    }

    async fn read_whole(&self, sources: &[Source<'_>], filter: Filter) -> Result<Vec<Entity>, Refused> {
        let mut entities = Vec::new();
        for &source in sources {
            entities.extend(self.decode(source, &self.read_table(source).await?)?);
        }
        entities.retain(|entity| filter.selects(entity));
        Ok(entities)
    }

    async fn read_table(&self, source: Source<'_>) -> Result<Vec<proto::TableEntry>, Refused> {
        let table_id = source.driver_id();
        let all = proto::TableEntry { table_id, ..Default::default() };
        match source {
            Source::Entries(_, DirectResources { counter: false, .. }) | Source::DirectMeters(_) | Source::Meter(_) => {
            }
            Source::Entries(table, _) | Source::DirectCounters(table) => {
                let entries = self.driver.read_all(all.clone()).await?;
                if entries.len() as u64 <= MAX_SINGLE_READS {
                    return self.read_again_from_chip(table, &entries).await;
                }
                self.driver.synchronise(table_id, "SyncCounters").await?;
            }
            Source::Counter(Counter { array, .. }) | Source::Register(Register { array, .. }) => {
                if array.size <= MAX_SINGLE_READS {
                    return Ok(self.driver.read_all(bfrt::from_hardware(all)).await?);
                }
                self.driver.synchronise(table_id, "Sync").await?;
            }
        }
        Ok(self.driver.read_all(all).await?)
    }

    /// Reads entries by their keys, for their current counts. A read of the whole table from the chip takes seconds on
    /// the model, however few entries it has.
    async fn read_again_from_chip(
        &self,
        table: &Table,
        entries: &[proto::TableEntry],
    ) -> Result<Vec<proto::TableEntry>, Refused> {
        let mut keys = Vec::new();
        for entry in entries {
            keys.push(bfrt::from_hardware(table.key_of(entry)?));
        }

        let mut current = Vec::new();
        for found in self.driver.read_each(&keys).await? {
            current.extend(found?);
        }
        Ok(current)
    }

    fn decode(&self, source: Source<'_>, entries: &[proto::TableEntry]) -> Result<Vec<Entity>, Refused> {
        let mut entities = Vec::with_capacity(entries.len());
        for entry in entries {
            entities.push(match source {
                Source::Entries(table, wanted) => Entity::TableEntry(self.decode_entry(table, wanted, entry)?),
                Source::DirectMeters(table) => Entity::DirectMeterEntry(v1::DirectMeterEntry {
                    table_entry: Some(table.decode_key(entry)?),
                    config: table.decode_meter(entry, &self.written_meters.lock())?,
                    counter_data: None,
                }),
                Source::DirectCounters(table) => Entity::DirectCounterEntry(v1::DirectCounterEntry {
                    table_entry: Some(table.decode_key(entry)?),
                    data: Some(table.counter()?.decode(entry)),
                }),
                Source::Counter(counter) => Entity::CounterEntry(counter.decode(entry)?),
                Source::Meter(meter) => Entity::MeterEntry(meter.decode(entry, &self.written_meters.lock())?),
                Source::Register(register) => Entity::RegisterEntry(register.decode(entry)?),
            });
        }
        Ok(entities)
    }

    fn decode_entry(
        &self,
        table: &Table,
        wanted: DirectResources,
        entry: &proto::TableEntry,
    ) -> Result<v1::TableEntry, Refused> {
        let mut decoded = table.decode(entry, &self.unstored_arguments.lock())?;
        if wanted.counter {
            decoded.counter_data = Some(table.counter()?.decode(entry));
        }
        if wanted.meter {
            decoded.meter_config = table.decode_meter(entry, &self.written_meters.lock())?;
        }
        Ok(decoded)
    }

    /// Reads one digest if it is enabled, or all enabled ones with the id 0.
    fn read_digests(&self, program: &Program, wanted: u32) -> Result<Vec<Entity>, Refused> {
        let digests = if wanted == 0 { program.digests.iter().collect() } else { vec![program.digest(wanted)?] };
        let mut entities = Vec::new();
        for digest in digests {
            if let Some(config) = self.digests.lock().config(digest.id) {
                entities.push(Entity::DigestEntry(v1::DigestEntry { digest_id: digest.id, config: Some(config) }));
            }
        }
        Ok(entities)
    }

    async fn read_replication(&self, wanted: &v1::PacketReplicationEngineEntry) -> Result<Vec<Entity>, Refused> {
        let found: Vec<Replication> = match &wanted.r#type {
            Some(Replication::MulticastGroupEntry(group)) => {
                let groups = self.read_groups(group.multicast_group_id).await?;
                groups.into_iter().map(Replication::MulticastGroupEntry).collect()
            }
            Some(Replication::CloneSessionEntry(session)) => {
                let sessions = self.read_clone_sessions(session.session_id).await?;
                sessions.into_iter().map(Replication::CloneSessionEntry).collect()
            }
            None => return Err(Refused::invalid("the entry is neither a multicast group nor a clone session")),
        };
        let entries = found.into_iter().map(|one| v1::PacketReplicationEngineEntry { r#type: Some(one) });
        Ok(entries.map(Entity::PacketReplicationEngineEntry).collect())
    }

    /// Reads the facts about the chip, or about one port or all. The id 0 means all, although it is also a port.
    async fn read_externs(&self, wanted: &v1::ExternEntry) -> Result<Vec<Entity>, Refused> {
        let kind = wanted.extern_type_id;
        if kind == DEVICE {
            return Ok(vec![Entity::ExternEntry(device::encode(&Device { cpu_port: self.layout.cpu_port }))]);
        }
        if kind == RELEASE {
            return Ok(vec![Entity::ExternEntry(release::own())]);
        }
        if ![PORT_STATE, PORT_COUNTS, PORT_SHAPING].contains(&kind) {
            return Err(Refused::unimplemented(format!("this switch has no extern of type {kind:#x}")));
        }
        // The ports are set up with the program.
        self.program()?;

        let mut entities = Vec::new();
        for &port in &self.ports {
            let number = port.number;
            if wanted.extern_id != 0 && wanted.extern_id != number {
                continue;
            }
            entities.push(Entity::ExternEntry(match kind {
                PORT_STATE => port_state::encode(number, self.links.lock().get(&number) == Some(&true)),
                PORT_COUNTS => port_counts::encode(number, &self.port_counts(port).await?),
                _ => port_shaping::encode(number, &self.shaping(port).await?),
            }));
        }
        Ok(entities)
    }
}

impl Answer {
    /// `to_come` is the number of entities that will still be read by key.
    fn check_length(&self, to_come: usize) -> Result<(), Refused> {
        if self.entities.len() + to_come > MAX_ENTITIES {
            let message = format!("the response has more than {MAX_ENTITIES} entities: split the read");
            return Err(Refused::new(Code::ResourceExhausted, message));
        }
        Ok(())
    }

    fn add(&mut self, position: usize, result: Result<Vec<Entity>, Refused>) {
        match result {
            Ok(entities) => self.entities.extend(entities),
            Err(refused) => self.results[position] = Err(refused),
        }
    }
}

impl Source<'_> {
    fn driver_id(self) -> u32 {
        match self {
            Self::Entries(table, _) | Self::DirectCounters(table) | Self::DirectMeters(table) => table.driver_id,
            Self::Counter(Counter { array, .. })
            | Self::Meter(Meter { array, .. })
            | Self::Register(Register { array, .. }) => array.driver_id,
        }
    }

    /// Whether the driver's copy may be out of date.
    fn is_changed_by_packets(self) -> bool {
        match self {
            Self::Entries(_, wanted) => wanted.counter,
            Self::DirectMeters(_) | Self::Meter(_) => false,
            Self::DirectCounters(_) | Self::Counter(_) | Self::Register(_) => true,
        }
    }
}

impl Filter {
    fn of(wanted: &v1::TableEntry) -> Self {
        Self { priority: wanted.priority, action_id: action_id(wanted).unwrap_or(0) }
    }

    fn selects(self, entity: &Entity) -> bool {
        let entry = match entity {
            Entity::TableEntry(entry)
            | Entity::DirectCounterEntry(v1::DirectCounterEntry { table_entry: Some(entry), .. })
            | Entity::DirectMeterEntry(v1::DirectMeterEntry { table_entry: Some(entry), .. }) => entry,
            _ => return true,
        };
        let has_priority = self.priority == 0 || self.priority == entry.priority;
        // The entry of a direct resource has no action.
        let has_action = self.action_id == 0 || action_id(entry).is_none_or(|id| id == self.action_id);
        has_priority && has_action
    }
}

fn action_id(entry: &v1::TableEntry) -> Option<u32> {
    match entry.action.as_ref()?.r#type.as_ref()? {
        v1::table_action::Type::Action(action) => Some(action.action_id),
        _ => None,
    }
}

fn all<'a, T>(objects: &'a [T], source: fn(&'a T) -> Source<'a>) -> Query<'a> {
    Query::Whole(objects.iter().map(source).collect(), Filter::default())
}

fn query_cells<'a>(source: Source<'a>, array: &Array, index: Option<v1::Index>) -> Result<Query<'a>, Refused> {
    match index {
        Some(index) => Ok(Query::Keyed(source, array.cell(index)?)),
        None => Ok(Query::Whole(vec![source], Filter::default())),
    }
}

fn query_entries<'a>(program: &'a Program, wanted: &v1::TableEntry) -> Result<Query<'a>, Refused> {
    let source = |table: &'a Table| {
        let counter = wanted.counter_data.is_some() && table.has_counter();
        let meter = wanted.meter_config.is_some() && table.has_meter();
        Source::Entries(table, DirectResources { counter, meter })
    };
    query_tables(&tables(program, wanted)?, wanted, source)
}

fn query_direct_counters<'a>(program: &'a Program, wanted: &v1::DirectCounterEntry) -> Result<Query<'a>, Refused> {
    let wanted = wanted.table_entry.clone().unwrap_or_default();
    if wanted.table_id != 0 {
        program.table(wanted.table_id)?.counter()?;
    }
    let mut tables = tables(program, &wanted)?;
    tables.retain(|table| table.has_counter());
    query_tables(&tables, &wanted, Source::DirectCounters)
}

fn query_direct_meters<'a>(program: &'a Program, wanted: &v1::DirectMeterEntry) -> Result<Query<'a>, Refused> {
    if wanted.counter_data.is_some() {
        return Err(Refused::unimplemented("this switch counts no colours"));
    }
    let wanted = wanted.table_entry.clone().unwrap_or_default();
    if wanted.table_id != 0 {
        program.table(wanted.table_id)?.meter()?;
    }
    let mut tables = tables(program, &wanted)?;
    tables.retain(|table| table.has_meter());
    query_tables(&tables, &wanted, Source::DirectMeters)
}

/// The query for one entry by its key, or else for the entries of these tables.
fn query_tables<'a>(
    tables: &[&'a Table],
    wanted: &v1::TableEntry,
    source: impl Fn(&'a Table) -> Source<'a>,
) -> Result<Query<'a>, Refused> {
    if let [table] = *tables
        && has_key(wanted)
    {
        return Ok(Query::Keyed(source(table), table.key(wanted)?));
    }
    let with_entries = tables.iter().copied().filter(|table| table.has_key());
    Ok(Query::Whole(with_entries.map(source).collect(), Filter::of(wanted)))
}

/// The tables that a read of entries concerns: one, or all with the id 0.
fn tables<'a>(program: &'a Program, wanted: &v1::TableEntry) -> Result<Vec<&'a Table>, Refused> {
    if wanted.table_id == 0 && has_key(wanted) {
        return Err(Refused::unimplemented(
            "this switch reads a key or a default entry only in one table: give its id",
        ));
    }

    let tables =
        if wanted.table_id == 0 { program.tables.iter().collect() } else { vec![program.table(wanted.table_id)?] };
    for table in &tables {
        table.check_supported(wanted)?;
    }
    Ok(tables)
}

fn has_key(wanted: &v1::TableEntry) -> bool {
    wanted.is_default_action || !wanted.r#match.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_beyond_the_limit_is_refused() {
        let answer = Answer { entities: vec![Entity::TableEntry(v1::TableEntry::default())], results: Vec::new() };
        assert!(answer.check_length(MAX_ENTITIES - 1).is_ok());
        assert_eq!(tonic::Status::from(answer.check_length(MAX_ENTITIES).unwrap_err()).code(), Code::ResourceExhausted);
    }
}
