//! Reads and writes of a switch, converted from and to the plan's types.
//!
//!  - For the reconciler, through `session`: [`read_back`] reads all that a plan can contain, and [`write()`] writes
//!    updates.
//!  - For the operator API: single entries, counters and register cells, and the usage of the tables.
//!
//! An error that is a `String` is shown to the operator, after words that name the switch.
//!
//! The *plan* is all that the switch should hold: table entries, their meters, the rates at which the switch may send
//! (*punt*) packets to the controller, and *fixtures* (multicast groups and digest subscriptions). The *reconciler*
//! compares the plan with a read-back, and decides on the updates. The *bindings* are the Rust types that are generated
//! from our P4 program; an entry that they cannot decode is *foreign*.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use dmux_api::v1::{DropCount, TableUse};
use dmux_p4rt::client::{Session, SessionError, delete, insert, modify};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::{self, CounterData, Index, MeterConfig, MeterEntry, TableEntry};
use dmux_p4rt::{P4Info, status};
use dmux_tables::internal::codec::KeyReader;
use dmux_tables::internal::{
    Array, MemberKey, MemberTable, RouterKey, RouterTable, SuspicionDigest, TABLES, Table, counters, meters, registers,
};
use dmux_wire::PuntReason;
use dmux_wire::internal::DropReason;

use super::flow_cells::big_endian;
use super::metering::is_metered;
use super::{member_keys, static_entities};
use crate::groups::Cell;
use crate::internal::explain::Lookup;
use crate::internal::model::GroupAddress;
use crate::internal::plan::{Entry, Key, MeterRate, PuntRate, ReadBack, UnknownEntry, Update, UpdateError};
use crate::mac_table;

/// Packet and byte count of an entry or a counter cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Counted {
    pub packets: u64,
    pub bytes: u64,
}

impl From<&CounterData> for Counted {
    fn from(data: &CounterData) -> Self {
        let positive = |n: i64| u64::try_from(n).unwrap_or(0);
        Self { packets: positive(data.packet_count), bytes: positive(data.byte_count) }
    }
}

/// Reads everything that a plan contains: all tables, the punt meters, multicast groups and digests. One table at a
/// time, because a switch accepts no writes while it prepares an answer.
pub async fn read_back(session: &Session) -> Result<ReadBack, SessionError> {
    read_back_where(session, |_| true).await
}

/// The same, for the tables and optional digests with these ids only: some switches fail to read those that their
/// program lacks.
pub(crate) async fn read_back_where(
    session: &Session,
    is_wanted: impl Fn(u32) -> bool,
) -> Result<ReadBack, SessionError> {
    let mut read = ReadBack::default();
    for table in TABLES.iter().filter(|table| is_wanted(table.id)) {
        if !is_metered(table.id) {
            session.for_each_table_entry(table.id, &mut |entry| add_entry(&mut read, entry)).await?;
            continue;
        }
        // Some switches keep meters apart from the entries, and the session joins the two.
        for entry in read_table(session, table.id).await? {
            // A large table takes longer than a packet-in may wait for this thread.
            tokio::task::coop::consume_budget().await;
            add_entry(&mut read, entry);
        }
    }

    for cell in session.read_meter(meters::PUNT_METER.id, None).await? {
        // The meter has a cell for each reason to punt.
        let code = cell.index.and_then(|index| u8::try_from(index.index).ok());
        if let Some(reason) = code.and_then(PuntReason::from_code)
            && let Some(rate) = cell.config.as_ref().and_then(punt_rate)
        {
            read.punt_rates.insert(reason, rate);
        }
    }
    read.fixtures = static_entities::read(session, is_wanted(SuspicionDigest::ID)).await?;
    Ok(read)
}

/// Adds an entry of the switch. One that the bindings cannot decode is kept as it is, so that it can be deleted.
fn add_entry(read: &mut ReadBack, entry: TableEntry) {
    // Entries of the program itself (`const entries`) cannot be deleted.
    if entry.is_const {
        return;
    }
    match member_keys::decode(&entry) {
        Ok(decoded) => {
            if let Some(config) = &entry.meter_config {
                read.meters.insert(decoded.key(), meter_rate(config));
            }
            read.entries.insert(decoded.key(), decoded);
        }
        Err(why) => read.foreign.push(UnknownEntry { entry, why: why.to_string() }),
    }
}

/// The matching entry with the highest precedence in the switch. Fails if our program's bindings cannot decode an
/// entry.
pub(crate) async fn best_entry(session: &Session, lookup: &Lookup) -> Result<Option<Entry>, String> {
    // A key that matches everything has no fields, and a read without fields is a wildcard (§9.1.6). So such an entry
    // is searched among all entries of its table, if no longer prefix matches.
    let keys = lookup.keys().iter().map(member_keys::encode_key);
    let (catch_alls, specific): (Vec<_>, Vec<_>) = keys.partition(|key| key.r#match.is_empty());

    let wanted = specific.into_iter().map(Into::into).collect();
    let entities = session.read_present(wanted).await.map_err(|error| error.to_string())?;
    let entries = entities.iter().filter_map(|entity| match &entity.entity {
        Some(Kind::TableEntry(entry)) => Some(entry),
        _ => None,
    });
    let found = decode_all(entries)?;
    if let Some(best) = lookup.best(|key| found.get(key).copied()) {
        return Ok(Some(best));
    }

    let Some(catch_all) = catch_alls.first() else { return Ok(None) };
    let table = session.read_table(catch_all.table_id).await.map_err(|error| error.to_string())?;
    let found = decode_all(&table)?;
    Ok(lookup.best(|key| found.get(key).copied()))
}

fn decode_all<'a>(entries: impl IntoIterator<Item = &'a TableEntry>) -> Result<BTreeMap<Key, Entry>, String> {
    let mut decoded = BTreeMap::new();
    for entry in entries {
        let entry = member_keys::decode(entry)
            .map_err(|why| format!("it holds an entry that is not of the gateway program: {why}"))?;
        decoded.insert(entry.key(), entry);
    }
    Ok(decoded)
}

/// Writes updates of one phase; returns the outcome of each.
pub async fn write(session: &Session, updates: Vec<Update>) -> Result<Vec<Result<(), UpdateError>>, String> {
    write_encoded(session, updates.into_iter().map(encode).collect()).await
}

/// Like [`write()`], but leaves out the idle timeouts of tables that have none in this program, as on a Tofino.
pub(super) async fn write_for(
    session: &Session,
    p4info: &P4Info,
    updates: Vec<Update>,
) -> Result<Vec<Result<(), UpdateError>>, String> {
    let mut updates: Vec<_> = updates.into_iter().map(encode).collect();
    for update in &mut updates {
        if let Some(Kind::TableEntry(entry)) = update.entity.as_mut().and_then(|entity| entity.entity.as_mut())
            && entry.idle_timeout_ns != 0
            && p4info.table(entry.table_id).is_some_and(|table| !table.idle_timeout)
        {
            entry.idle_timeout_ns = 0;
        }
    }
    write_encoded(session, updates).await
}

async fn write_encoded(session: &Session, updates: Vec<v1::Update>) -> Result<Vec<Result<(), UpdateError>>, String> {
    let results = session.write(updates).await.map_err(|error| error.to_string())?;
    let refused = |error: status::UpdateError| UpdateError { code: error.code as i32, message: error.message };
    Ok(results.into_iter().map(|result| result.map_err(refused)).collect())
}

/// Prepares the switch for a program with another key for the members of anycast groups: in programs of earlier
/// releases, that key has no group. A switch that loads a program keeps all entries or none. So the members are deleted
/// first, or the entries of routers would be lost, too. The flows, which refer to the members, are cleared as well.
pub(crate) async fn delete_incompatible_members(session: &Session, has_group_numbers: bool) {
    // Without a program there are no members, and some programs have no table for them.
    let Ok(Some(_)) = session.pipeline_cookie().await else { return };
    let Ok(members) = read_table(session, MemberTable::TABLE_ID).await else { return };
    let incompatible = members.into_iter().filter(|member| member_keys::has_group(member) != has_group_numbers);
    let mut updates: Vec<_> = incompatible.map(|member| delete(without_action(member))).collect();
    if updates.is_empty() {
        return;
    }

    // An entry without an index sets all cells of a register.
    let never_used = Some(v1::P4Data { data: Some(v1::p4_data::Data::Bitstring(vec![0])) });
    let all_flows = v1::RegisterEntry { register_id: registers::FLOW_UNTIL.id, index: None, data: never_used };
    updates.push(modify(Kind::RegisterEntry(all_flows)));
    if let Err(error) = session.write(updates).await {
        tracing::debug!(%error, "the switch may lose its entries with the new program");
    }
}

/// Writes the punt rates of these updates to the second meter of the Tofino program (p4src/arch/tna/verdict.p4). To be
/// called before the updates are written, because only the first meter is read back.
pub(super) async fn copy_punt_rates(session: &Session, p4info: &P4Info, updates: &[Update]) -> Result<(), String> {
    let Some(meter) = p4info.meter_named("hop_punt_meter") else { return Ok(()) };
    let mut copies = Vec::new();
    for update in updates {
        if let Update::SetPuntRate(reason, rate) = update {
            copies.push(set_punt_rate(meter.id, *reason, *rate));
        }
    }
    if copies.is_empty() {
        return Ok(());
    }

    let results = session.write(copies).await.map_err(|error| error.to_string())?;
    results.into_iter().try_for_each(|result| result.map_err(|refused| refused.to_string()))
}

fn set_punt_rate(meter_id: u32, reason: PuntReason, rate: PuntRate) -> v1::Update {
    let index = Some(Index { index: reason.code().into() });
    modify(MeterEntry { meter_id, index, config: Some(punt_config(rate)), ..Default::default() })
}

fn encode(update: Update) -> v1::Update {
    match update {
        Update::Insert(entry, meter) => insert(complete_entry(entry, meter)),
        Update::Modify(entry, meter) => modify(complete_entry(entry, meter)),
        Update::Delete(entry) => delete(member_keys::encode_key(&entry.key())),
        Update::DeleteForeign(foreign) => delete(without_action(foreign.entry)),
        Update::SetPuntRate(reason, rate) => set_punt_rate(meters::PUNT_METER.id, reason, rate),
        Update::InsertFixture(fixture) => insert(static_entities::encode(&fixture)),
        Update::ModifyFixture(fixture) => modify(static_entities::encode(&fixture)),
        Update::DeleteFixture(fixture) => delete(static_entities::encode(&fixture)),
    }
}

/// The complete table entry, with its meter. Entries of learned source MAC addresses also get an idle timeout.
fn complete_entry(entry: Entry, meter: Option<MeterRate>) -> TableEntry {
    let idle_timeout_ns = match entry {
        Entry::LanSource(..) => i64::try_from(mac_table::AGEING_TIME.as_nanos()).unwrap_or(i64::MAX),
        _ => 0,
    };
    TableEntry { idle_timeout_ns, meter_config: meter.map(rate_config), ..member_keys::encode(&entry) }
}

/// Deletes carry the key only.
fn without_action(entry: TableEntry) -> TableEntry {
    TableEntry { table_id: entry.table_id, r#match: entry.r#match, priority: entry.priority, ..Default::default() }
}

fn punt_config(rate: PuntRate) -> MeterConfig {
    single_rate(rate.per_second.into(), rate.burst.into())
}

fn rate_config(rate: MeterRate) -> MeterConfig {
    let signed = |number| i64::try_from(number).unwrap_or(i64::MAX);
    single_rate(signed(rate.per_second), signed(rate.burst))
}

/// A meter whose committed and peak rates are the same, so that it marks each packet green or red (RFC 2698).
fn single_rate(rate: i64, burst: i64) -> MeterConfig {
    MeterConfig { cir: rate, cburst: burst, pir: rate, pburst: burst, ..Default::default() }
}

/// This controller writes no other meters.
fn is_single_rate(config: &MeterConfig) -> bool {
    config.cir == config.pir && config.cburst == config.pburst
}

/// All zeros for a configuration that this controller cannot have written, so that it differs from every plan.
pub(crate) fn meter_rate(config: &MeterConfig) -> MeterRate {
    if !is_single_rate(config) {
        return MeterRate { per_second: 0, burst: 0 };
    }
    MeterRate { per_second: u64::try_from(config.cir).unwrap_or(0), burst: u64::try_from(config.cburst).unwrap_or(0) }
}

/// All entries of a table, with their meters, if any.
async fn read_table(session: &Session, table_id: u32) -> Result<Vec<TableEntry>, SessionError> {
    let meter_config = if is_metered(table_id) { Some(MeterConfig::default()) } else { None };
    session.read_table_with(TableEntry { table_id, meter_config, ..Default::default() }).await
}

/// `None` for a configuration that this controller cannot have written, so that it differs from every plan.
fn punt_rate(config: &MeterConfig) -> Option<PuntRate> {
    if !is_single_rate(config) {
        return None;
    }
    Some(PuntRate { per_second: u32::try_from(config.cir).ok()?, burst: u32::try_from(config.cburst).ok()? })
}

/// Packets and bytes sent to each router, by router index.
pub(crate) async fn router_counters(session: &Session) -> Result<BTreeMap<u32, Counted>, SessionError> {
    counters_of::<RouterTable, _>(session, |RouterKey { router }| router.0).await
}

/// Packets and bytes from clients to each member of an anycast group.
#[derive(Debug, Default)]
pub(crate) struct MemberCounters(BTreeMap<MemberKey, Counted>);

impl MemberCounters {
    /// Those of a group's member, by its address and port in the switch ([`Share::end`](crate::groups::Share::end)).
    /// Programs of earlier releases count the packets of all groups of a server together.
    pub(crate) fn of(&self, group: GroupAddress, end: SocketAddrV4) -> Option<Counted> {
        let counted = |group| self.0.get(&MemberKey { dst: *end.ip(), dst_port: end.port(), group }).copied();
        let all_groups = 0;
        counted(Cell::group_number(group)).or_else(|| counted(all_groups))
    }
}

/// Reads the counters of all members.
pub(crate) async fn member_counters(session: &Session) -> Result<MemberCounters, SessionError> {
    counters_of::<MemberTable, _>(session, |key| key).await.map(MemberCounters)
}

/// The counters of a table's entries. Reads them with the entries, because some switches cannot read a table's counters
/// alone.
async fn counters_of<T: Table, K: Ord>(
    session: &Session,
    named: impl Fn(T::Key) -> K,
) -> Result<BTreeMap<K, Counted>, SessionError> {
    let wanted = TableEntry { table_id: T::TABLE_ID, counter_data: Some(CounterData::default()), ..Default::default() };
    let mut counters = BTreeMap::new();
    for entry in session.read_table_with(wanted).await? {
        let complete = member_keys::with_group(&entry);
        let Ok(reader) = KeyReader::new(T::NAME, &complete, T::FIELDS) else { continue };
        if let Ok(key) = T::decode_key(&reader)
            && let Some(data) = &entry.counter_data
        {
            counters.insert(named(key), Counted::from(data));
        }
    }
    Ok(counters)
}

/// One cell of the `client_seen` register: the tick of the client's last packet plus one, or 0.
pub(crate) async fn client_seen(session: &Session, cell: u32) -> Result<u32, String> {
    let value = register(session, &registers::CLIENT_SEEN, cell).await?;
    u32::try_from(value).map_err(|_| "a cell of client_seen is wider than 32 bits".into())
}

/// The flow record in a cell.
pub(crate) async fn flow(session: &Session, cell: u32) -> Result<Cell, String> {
    let wide = |_| "a flow's cell is wider than in our program".to_owned();
    Ok(Cell {
        client: register(session, &registers::FLOW_CLIENT, cell).await?,
        group: register(session, &registers::FLOW_GROUP, cell).await?.try_into().map_err(wide)?,
        member: register(session, &registers::FLOW_MEMBER, cell).await?,
        // Above these 32 bits is the number of unanswered packets.
        until: register(session, &registers::FLOW_UNTIL, cell).await? as u32,
    })
}

/// Reads one cell of a register.
async fn register(session: &Session, array: &Array, cell: u32) -> Result<u64, String> {
    let wanted = Kind::RegisterEntry(v1::RegisterEntry {
        register_id: array.id,
        index: Some(Index { index: cell.into() }),
        data: None,
    });
    let entities = session.read(vec![wanted.into()]).await.map_err(|error| error.to_string())?;
    let value = entities.into_iter().find_map(|entity| match entity.entity {
        Some(Kind::RegisterEntry(entry)) => match entry.data?.data? {
            v1::p4_data::Data::Bitstring(bytes) => Some(bytes),
            _ => None,
        },
        _ => None,
    });
    let bytes = value.ok_or_else(|| format!("it does not return a cell of {}", array.name))?;
    big_endian(&bytes).ok_or_else(|| format!("a cell of {} is wider than 64 bits", array.name))
}

/// Drop counters by reason, without zeros.
pub(crate) async fn drops(session: &Session) -> Result<Vec<DropCount>, SessionError> {
    let mut drops = Vec::new();
    for cell in session.read_counter(counters::DROPS.id, None).await? {
        // The counter has a cell for each reason.
        let Some(code) = cell.index.and_then(|index| u8::try_from(index.index).ok()) else { continue };
        let Some(Counted { packets, bytes }) = cell.data.as_ref().map(Counted::from) else { continue };
        if packets > 0 {
            let reason =
                DropReason::from_code(code).map_or_else(|| format!("reason {code}"), |known| known.to_string());
            drops.push(DropCount { reason, packets, bytes });
        }
    }
    Ok(drops)
}

/// The size of each table of a program, by table id.
pub(crate) type Sizes = BTreeMap<u32, u64>;

/// Utilisation of the tables, from the known number of entries of each. For a table of unknown size, uses that of the
/// program that the controller was built with.
pub(crate) fn table_use(entries: &BTreeMap<u32, u64>, sizes: &Sizes) -> Vec<TableUse> {
    TABLES
        .iter()
        .map(|table| TableUse {
            table: table.name.to_owned(),
            entries: entries.get(&table.id).copied().unwrap_or(0),
            size: sizes.get(&table.id).copied().unwrap_or(table.size),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use dmux_tables::internal::{LanForwardAction, LanForwardKey, LanSourceAction, LanSourceKey, PortId, VlanId};
    use dmux_wire::MacAddr;

    use super::*;

    #[test]
    fn only_source_mac_entries_have_an_idle_timeout() {
        let (port, vid, mac) = (PortId::of::<3>(), VlanId::new(0).unwrap(), MacAddr([2, 0, 0, 0, 0, 9]));
        let source = Entry::from((LanSourceKey { port, vid, src: mac }, LanSourceAction::KnownSource));
        let encoded = complete_entry(source, None);
        assert_eq!(encoded.idle_timeout_ns, 300_000_000_000);
        assert_eq!(Entry::decode(&encoded), Ok(source), "which is not compared");
        let key = LanForwardKey { link: dmux_tables::internal::AccessLinkIndex(1), vid, dst: mac };
        assert_eq!(complete_entry((key, LanForwardAction::ToPort { port }).into(), None).idle_timeout_ns, 0);
    }

    #[test]
    fn packets_are_counted_for_each_group_of_a_server() {
        let groups: [GroupAddress; 2] =
            ["198.51.100.20:86/udp", "198.51.100.20:86/tcp"].map(|group| group.parse().unwrap());
        let end: SocketAddrV4 = "203.0.113.7:8600".parse().unwrap();
        let counters = |numbers: &[u16]| {
            let key = |group| MemberKey { dst: *end.ip(), dst_port: end.port(), group };
            let counted = |(packets, group)| (key(group), Counted { packets, bytes: 0 });
            MemberCounters((1..).zip(numbers.iter().copied()).map(counted).collect())
        };
        let packets = |counters: MemberCounters| groups.map(|group| counters.of(group, end).map(|of| of.packets));
        let [udp, tcp] = groups.map(Cell::group_number);
        assert_eq!(packets(counters(&[udp, tcp])), [Some(1), Some(2)]);
        assert_eq!(packets(counters(&[tcp])), [None, Some(1)]);
        assert_eq!(packets(counters(&[0])), [Some(1); 2], "a program of an earlier release");
    }

    #[test]
    fn table_sizes_are_those_of_the_running_program() {
        let (held, sizes) = ([(RouterTable::TABLE_ID, 5)], [(RouterTable::TABLE_ID, 65_536)]);
        let tables = table_use(&held.into(), &sizes.into());
        let (router, others): (Vec<_>, Vec<_>) = tables.into_iter().partition(|table| table.table == RouterTable::NAME);
        assert_eq!((router[0].entries, router[0].size), (5, 65_536));
        assert!(others.iter().all(|table| table.entries == 0 && table.size > 0));
    }
}
