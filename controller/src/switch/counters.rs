//! Reads how metalinks (links of endpoints, with a guaranteed rate) are used: for the operator API, and for the lending
//! of unused bandwidth.
//!
//! An *endpoint* is a host on an access LAN, and the *MLI* is the number of its metalink. A metalink has one entry in
//! `metalink_rx`, for frames from the endpoint, and one in `metalink_tx`, for frames to it. Each entry has a direct
//! counter and a meter. Frames above the meter's rate are *red*. Separate counter arrays count those, at an index that
//! is the metalink's *cell*.

use std::collections::{BTreeMap, BTreeSet};

use dmux_api::v1;
use dmux_p4rt::P4Info;
use dmux_p4rt::client::{Session, SessionError};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::{CounterData, CounterEntry, DirectCounterEntry, Index, MeterConfig, TableEntry};
use dmux_tables::internal::codec::KeyReader;
use dmux_tables::internal::{MetalinkRxTable, MetalinkTxTable, Table, counters};
use tonic::Code;

use super::io::{Counted, meter_rate};
use crate::internal::model::{Cell, Mli};
use crate::internal::plan::{Entry, Key};
use crate::lending;

/// Maximum counters in one read, because a switch accepts no writes while it prepares an answer.
const READ_AT_ONCE: usize = 1_024;

/// The positions of the two directions in [`lending::ByteCounters`].
const FROM_ENDPOINT: usize = 0;
const TO_ENDPOINT: usize = 1;

/// One direction of a metalink in the switch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Direction {
    counted: Counted,
    /// Frames above the rate.
    red: u64,
    /// The programmed rate, in bit/s.
    rate: u64,
}

impl Direction {
    /// The message of the operator API.
    pub(crate) fn to_api(self) -> v1::DirectionUse {
        let Self { counted, red, rate } = self;
        v1::DirectionUse { packets: counted.packets, bytes: counted.bytes, out_of_profile: red, rate }
    }
}

/// The metalinks in the switch: from the endpoint, and to it.
pub(crate) type MetalinkCounters = BTreeMap<Mli, [Option<Direction>; 2]>;

/// Where a program counts the frames to an endpoint that are above its metalink's rate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RedCounters {
    /// On a Tofino, frames to an endpoint pass a second meter (p4src/arch/tna/metalink_meters.p4).
    egress: Option<u32>,
}

impl RedCounters {
    /// The counters of this program.
    pub(crate) fn of(p4info: &P4Info) -> Self {
        Self { egress: p4info.counter_named("metalink_egress_red").map(|counter| counter.id) }
    }

    /// The ids of the counter arrays whose sum is the number of those frames.
    fn of_frames_to_endpoints(self) -> Vec<u32> {
        let mut ids = vec![counters::METALINK_TX_RED.id];
        ids.extend(self.egress);
        ids
    }
}

/// Reads the metalinks; omits those that the switch does not have.
pub(crate) async fn read(
    session: &Session,
    red: RedCounters,
    metalinks: &[(Mli, Cell)],
) -> Result<MetalinkCounters, SessionError> {
    let mut seen: MetalinkCounters = metalinks.iter().map(|(mli, _)| (*mli, [None, None])).collect();
    for entry in read_entries(session, all_entries(MetalinkRxTable::TABLE_ID)).await? {
        if let Ok(Entry::MetalinkRx(key, _)) = Entry::decode(&entry)
            && let Some([rx, _]) = seen.get_mut(&Mli(key.mli.get()))
        {
            *rx = Some(direction(&entry));
        }
    }
    for entry in read_entries(session, all_entries(MetalinkTxTable::TABLE_ID)).await? {
        if let Ok(Entry::MetalinkTx(key, _)) = Entry::decode(&entry)
            && let Some([_, tx]) = seen.get_mut(&Mli(key.mli.get()))
        {
            *tx = Some(direction(&entry));
        }
    }

    let cells: Vec<Cell> = metalinks.iter().map(|(_, cell)| *cell).collect();
    let red_rx = sum_cells(session, &[counters::METALINK_RX_RED.id], &cells).await?;
    let red_tx = sum_cells(session, &red.of_frames_to_endpoints(), &cells).await?;
    for (mli, cell) in metalinks {
        let Some([rx, tx]) = seen.get_mut(mli) else { continue };
        if let Some(rx) = rx {
            rx.red = red_rx.get(cell).copied().unwrap_or(0);
        }
        if let Some(tx) = tx {
            tx.red = red_tx.get(cell).copied().unwrap_or(0);
        }
    }
    Ok(seen)
}

/// Reads only the byte counters of these entries of `metalink_rx` and `metalink_tx`, as far as the switch has them.
pub(crate) async fn count(session: &Session, keys: &[Key]) -> Result<lending::ByteCounters, SessionError> {
    let mut counted = lending::ByteCounters::new();
    for (entry, data) in of_entries(session, keys).await? {
        if let Some((mli, direction)) = metalink_of(&entry) {
            counted.entry(mli).or_default()[direction] = data.bytes;
        }
    }
    Ok(counted)
}

/// The direct counters of these entries, as far as the switch has them, and maybe those of the rest of their tables.
pub(super) async fn of_entries(session: &Session, keys: &[Key]) -> Result<Vec<(TableEntry, Counted)>, SessionError> {
    // Such a switch fetches all counters of a table from its chip for each requested entry.
    if session.synchronises_counters() {
        return of_whole_tables(session, keys).await;
    }
    match of_single_entries(session, keys).await {
        // BMv2's answer for a missing entry, after which it skips the rest. A read of whole tables names no entry.
        Err(error) if error.code() == Some(Code::InvalidArgument) => of_whole_tables(session, keys).await,
        result => result,
    }
}

/// Reads the tables of these keys, with the counters of all entries.
async fn of_whole_tables(session: &Session, keys: &[Key]) -> Result<Vec<(TableEntry, Counted)>, SessionError> {
    let mut found = Vec::new();
    for table in keys.iter().map(Key::table_id).collect::<BTreeSet<_>>() {
        let wanted = TableEntry { counter_data: Some(CounterData::default()), ..all_entries(table) };
        for entry in session.read_table_with(wanted).await? {
            let counted = Counted::from(&entry.counter_data.unwrap_or_default());
            found.push((entry, counted));
        }
    }
    Ok(found)
}

/// Reads the counters of exactly these keys.
async fn of_single_entries(session: &Session, keys: &[Key]) -> Result<Vec<(TableEntry, Counted)>, SessionError> {
    let mut found = Vec::new();
    for keys in keys.chunks(READ_AT_ONCE) {
        let wanted = keys.iter().map(|key| DirectCounterEntry { table_entry: Some(key.encode()), data: None });
        let wanted = wanted.map(|entry| Kind::DirectCounterEntry(entry).into()).collect();
        for entity in session.read_present(wanted).await? {
            if let Some(Kind::DirectCounterEntry(DirectCounterEntry { table_entry: Some(entry), data })) = entity.entity
            {
                found.push((entry, Counted::from(&data.unwrap_or_default())));
            }
        }
    }
    Ok(found)
}

/// The entry's metalink and direction: [`FROM_ENDPOINT`] or [`TO_ENDPOINT`].
fn metalink_of(entry: &TableEntry) -> Option<(Mli, usize)> {
    if entry.table_id == MetalinkRxTable::TABLE_ID {
        let read = KeyReader::new(MetalinkRxTable::NAME, entry, MetalinkRxTable::FIELDS).ok()?;
        return Some((Mli(MetalinkRxTable::decode_key(&read).ok()?.mli.get()), FROM_ENDPOINT));
    }
    let read = KeyReader::new(MetalinkTxTable::NAME, entry, MetalinkTxTable::FIELDS).ok()?;
    Some((Mli(MetalinkTxTable::decode_key(&read).ok()?.mli.get()), TO_ENDPOINT))
}

/// Reads one direction of a metalink by its key; `None` if the switch does not have it.
pub(crate) async fn read_one(
    session: &Session,
    red: RedCounters,
    key: &Key,
    cell: Cell,
) -> Result<Option<Direction>, SessionError> {
    let Some(entry) = read_entries(session, key.encode()).await?.pop() else { return Ok(None) };

    let counter_ids = match key {
        Key::MetalinkTx(_) => red.of_frames_to_endpoints(),
        _ => vec![counters::METALINK_RX_RED.id],
    };
    let sums = sum_cells(session, &counter_ids, &[cell]).await?;
    Ok(Some(Direction { red: sums.get(&cell).copied().unwrap_or(0), ..direction(&entry) }))
}

fn all_entries(table_id: u32) -> TableEntry {
    TableEntry { table_id, ..Default::default() }
}

/// The matching entries, with their counters and meters.
async fn read_entries(session: &Session, wanted: TableEntry) -> Result<Vec<TableEntry>, SessionError> {
    // A switch returns these two fields only if the request has them.
    let counter_data = Some(CounterData::default());
    let meter_config = Some(MeterConfig::default());
    session.read_table_with(TableEntry { counter_data, meter_config, ..wanted }).await
}

/// The counter and the rate of an entry. The caller adds the red frames.
fn direction(entry: &TableEntry) -> Direction {
    let counted = entry.counter_data.as_ref().map_or(Counted { packets: 0, bytes: 0 }, Counted::from);
    Direction { counted, red: 0, rate: entry.meter_config.as_ref().map_or(0, |config| meter_rate(config).bits()) }
}

/// The packets that these counters together have counted in some cells. With several cells, maybe also in all others.
async fn sum_cells(
    session: &Session,
    counter_ids: &[u32],
    cells: &[Cell],
) -> Result<BTreeMap<Cell, u64>, SessionError> {
    let mut sums = BTreeMap::new();
    if cells.is_empty() {
        return Ok(sums);
    }

    let mut indices: Vec<_> = cells.iter().map(|cell| Some(Index { index: cell.0.into() })).collect();
    if indices.len() > 1 && session.synchronises_counters() {
        // A request without an index reads the whole array, which costs such a switch no more than one cell.
        indices = vec![None];
    }

    for &counter_id in counter_ids {
        let wanted = indices.iter().map(|&index| CounterEntry { counter_id, index, data: None });
        for entity in session.read(wanted.map(|entry| Kind::CounterEntry(entry).into()).collect()).await? {
            if let Some(Kind::CounterEntry(CounterEntry { index: Some(index), data: Some(data), .. })) = entity.entity
                && let Ok(cell) = u16::try_from(index.index)
            {
                *sums.entry(Cell(cell)).or_default() += Counted::from(&data).packets;
            }
        }
    }
    Ok(sums)
}
