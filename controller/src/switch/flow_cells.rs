//! Reads and clears the flows of anycast groups in the switch (p4src/arch/v1model/flows.p4), for the operator API and
//! its tasks. A *flow* records which member (backend server) of a load-balanced group has a client's connection.
//!
//! The switch keeps each flow in one *cell*: the same index in several registers, which hold its client, its group, its
//! member, and the time `until` which it lasts. A switch has up to two million cells, and most are unused. So a read
//! has two steps:
//!
//!  1. It reads the register of the expiry times, which shows the cells in use.
//!  2. It reads the other registers: only those cells if they are few, or else the whole registers.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use dmux_p4rt::client::{Session, SessionError, WriteError, modify};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::{Entity, Index, P4Data, RegisterEntry, Update, p4_data};
use dmux_p4rt::register_cells::{self, Window};
use dmux_tables::{Array, registers};
use dmux_wire::internal::twin;
use thiserror::Error;

use crate::groups::Cell;
use crate::internal::census::UsedCells;

/// Maximum number of cells: TCP and UDP ports of 16 addresses.
const MAX_CELLS: usize = (2 * 16) << 16;
/// Number of cells in a request.
const CELLS_PER_REQUEST: usize = 4096;

/// The way to read a whole register.
#[derive(Debug, Clone, Copy)]
enum Reading {
    /// Only the cells whose expiry times lie in the window, packed into few messages. This is an extension of dmux's
    /// own software switch.
    Unexpired(Window),
    /// A message for each cell, as P4Runtime specifies it.
    AllCells,
}

impl Reading {
    fn request(self, array: &Array) -> Entity {
        match self {
            Self::Unexpired(window) => Kind::ExternEntry(window.request(array.id)).into(),
            Self::AllCells => request(array, None),
        }
    }

    /// A request for one cell costs this many times as much as the same cell in the answer for the whole register.
    fn relative_cost_of_single_cell(self) -> usize {
        match self {
            Self::Unexpired(_) => 2000,
            Self::AllCells => 2,
        }
    }
}

/// The reason why the cells were not read.
#[derive(Debug, Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("a register of flows has more than {MAX_CELLS} cells")]
    TooManyCells,
}

impl ReadError {
    /// Whether the next read will fail, too: the switch cannot show its flows, as BMv2 before 1.15.9 cannot. A
    /// switch that was stalled or has restarted can.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            Self::Session(error) => error.is_refusal(),
            Self::TooManyCells => true,
        }
    }
}

/// The registers that say to which flow a cell belongs.
const FLOW_REGISTERS: [&Array; 3] = [&registers::FLOW_CLIENT, &registers::FLOW_GROUP, &registers::FLOW_MEMBER];

/// Stores the value of one of [`FLOW_REGISTERS`] in a cell.
fn set_field(cell: &mut Cell, register: u32, value: u64) {
    if register == registers::FLOW_CLIENT.id {
        cell.client = value;
    } else if register == registers::FLOW_GROUP.id {
        cell.group = value as u32;
    } else if register == registers::FLOW_MEMBER.id {
        cell.member = value;
    }
}

/// The cells with a flow at the switch's time. They are read one register after the other, so a cell that changes
/// meanwhile may mix two flows.
pub(crate) async fn read(session: &Session, clock_us: impl Fn() -> u64) -> Result<UsedCells, ReadError> {
    read_within(session, Cell::unexpired(clock_us())).await
}

/// The same for a switch whose time is unknown, so expired flows are among them.
pub(crate) async fn read_all(session: &Session) -> Result<UsedCells, ReadError> {
    let any_time = Cell::unexpired(0);
    // This window spans the whole range of the wrapping clock.
    read_within(session, Window { length: any_time.mask + 1, ..any_time }).await
}

/// The cells whose expiry time lies in the window.
async fn read_within(session: &Session, window: Window) -> Result<UsedCells, ReadError> {
    // The packed form is an extern of the embedded switch, so other switches need a second attempt.
    let packed = Reading::Unexpired(window);
    let (reading, mut used) = match read_expiries(session, packed, window).await {
        Ok(used) if used.size > 0 => (packed, used),
        Err(error) if !error.is_lasting() => return Err(error),
        // Switches answer an unknown extern with different errors, or with nothing.
        _ => (Reading::AllCells, read_expiries(session, Reading::AllCells, window).await?),
    };

    let is_dense = used.cells.len() > used.size / reading.relative_cost_of_single_cell();
    let indexes: Vec<_> = used.cells.iter().map(|(index, _)| *index).collect();
    let mut store = |register, index, value| store_if_used(&mut used, &indexes, register, index, value);
    if is_dense {
        for array in FLOW_REGISTERS {
            read_values(session, vec![reading.request(array)], &mut store).await?;
        }
    } else {
        for batch in indexes.chunks(CELLS_PER_REQUEST) {
            let wanted = batch.iter().flat_map(|index| FLOW_REGISTERS.map(|array| request(array, Some(*index))));
            read_values(session, wanted.collect(), &mut store).await?;
        }
    }
    Ok(used)
}

/// Stores a register's value in the cell with this index. `indexes` are those of `used`, which are sorted.
fn store_if_used(used: &mut UsedCells, indexes: &[usize], register: u32, index: usize, value: u64) {
    if let Ok(position) = indexes.binary_search(&index) {
        let (_, cell) = &mut used.cells[position];
        set_field(cell, register, value);
    }
}

/// The addresses of the IPv6 clients in these cells.
pub(crate) async fn ipv6_clients(session: &Session, cells: &[usize]) -> Result<Vec<Ipv6Addr>, ReadError> {
    let halves = [&registers::FLOW_IPV6_HIGH, &registers::FLOW_IPV6_LOW];
    let mut values = BTreeMap::new();
    for batch in cells.chunks(CELLS_PER_REQUEST) {
        let wanted = batch.iter().flat_map(|cell| halves.map(|half| request(half, Some(*cell))));
        read_values(session, wanted.collect(), &mut |register, cell, value| _ = values.insert((register, cell), value))
            .await?;
    }

    let mut clients = Vec::new();
    for &cell in cells {
        let address = halves.map(|half| values.get(&(half.id, cell)).copied().unwrap_or(0));
        clients.push(twin::from_halves(address));
    }
    Ok(clients)
}

/// Those of these few cells that no packet has renewed or taken since they were read.
pub(crate) async fn unchanged(session: &Session, cells: &[(usize, Cell)]) -> Result<Vec<(usize, Cell)>, ReadError> {
    let wanted = cells.iter().map(|(index, _)| request(&registers::FLOW_UNTIL, Some(*index))).collect();
    let mut expiries = BTreeMap::new();
    read_values(session, wanted, &mut |_, index, until| _ = expiries.insert(index, until as u32)).await?;

    Ok(cells.iter().filter(|(index, cell)| expiries.get(index) == Some(&cell.until)).copied().collect())
}

/// Frees these cells.
pub(crate) async fn clear(session: &Session, cells: &[usize]) -> Result<(), WriteError> {
    for batch in cells.chunks(CELLS_PER_REQUEST) {
        session.write(batch.iter().map(|cell| mark_unused(*cell)).collect()).await?;
    }
    Ok(())
}

/// The update that sets a cell's expiry time to 0, which means that it has no flow.
fn mark_unused(cell: usize) -> Update {
    modify(Kind::RegisterEntry(RegisterEntry {
        register_id: registers::FLOW_UNTIL.id,
        // At most MAX_CELLS.
        index: Some(Index { index: cell as i64 }),
        data: Some(P4Data { data: Some(p4_data::Data::Bitstring(vec![0])) }),
    }))
}

/// The cells that expire within the window, each with only `until`.
async fn read_expiries(session: &Session, reading: Reading, window: Window) -> Result<UsedCells, ReadError> {
    let mut cells = Vec::new();
    let mut store = |_, index, until| {
        if until != 0 && window.contains(until) && cells.len() < MAX_CELLS {
            cells.push((index, Cell { until: until as u32, ..Cell::default() }));
        }
    };
    let size = read_values(session, vec![reading.request(&registers::FLOW_UNTIL)], &mut store).await?;
    // P4Runtime leaves the order to the switch.
    cells.sort_unstable_by_key(|(index, _)| *index);
    Ok(UsedCells { size, cells })
}

/// Requests one cell of a register, or all.
fn request(array: &Array, cell: Option<usize>) -> Entity {
    // At most MAX_CELLS.
    let index = cell.map(|index| Index { index: index as i64 });
    Kind::RegisterEntry(RegisterEntry { register_id: array.id, index, data: None }).into()
}

/// Passes the register's id, the index and the value of each cell to `store`. Returns the size of the register, as far
/// as the answer shows it.
async fn read_values(
    session: &Session,
    wanted: Vec<Entity>,
    store: &mut impl FnMut(u32, usize, u64),
) -> Result<usize, ReadError> {
    let mut size = 0;
    let mut answer = session.read_stream(wanted).await?;
    while let Some(part) = answer.next().await? {
        for entity in &part {
            size = size.max(decode(entity, store)?);
        }
        // Parts that have arrived are decoded without a wait, which would keep the actor from this thread.
        tokio::task::yield_now().await;
    }
    Ok(size)
}

/// As [`read_values`], for one entity.
fn decode(entity: &Entity, store: &mut impl FnMut(u32, usize, u64)) -> Result<usize, ReadError> {
    let mut size = 0;
    if let Some(Kind::ExternEntry(entry)) = &entity.entity
        && let Some(used) = register_cells::decode(entry)
    {
        size = used.size;
        for (index, value) in used.indexes.into_iter().zip(used.values).filter(|(index, _)| *index < size) {
            store(entry.extern_id, index as usize, value);
        }
    } else if let Some((register, index, value)) = cell_value(entity) {
        size = index as u64 + 1;
        store(register, index, value);
    }
    usize::try_from(size).ok().filter(|size| *size <= MAX_CELLS).ok_or(ReadError::TooManyCells)
}

/// The register's id, the index and the value of a cell.
fn cell_value(entity: &Entity) -> Option<(u32, usize, u64)> {
    let Some(Kind::RegisterEntry(entry)) = &entity.entity else { return None };
    let index = usize::try_from(entry.index.as_ref()?.index).ok()?;
    let Some(p4_data::Data::Bitstring(bytes)) = &entry.data.as_ref()?.data else { return None };
    Some((entry.register_id, index, big_endian(bytes)?))
}

/// The number in a P4Runtime byte string; `None` if it is wider than 64 bits.
pub(super) fn big_endian(bytes: &[u8]) -> Option<u64> {
    bytes.iter().try_fold(0_u64, |number, &byte| number.checked_mul(256)?.checked_add(byte.into()))
}

#[cfg(test)]
mod tests {
    use dmux_p4rt::p4::v1::P4Data;

    use super::*;

    #[test]
    fn a_timeout_does_not_count_as_a_switch_that_cannot_show_flows() {
        let refused = |status| ReadError::from(SessionError::Refused { call: "Read", status: Box::new(status) });
        assert!(refused(tonic::Status::unimplemented("register reads")).is_lasting());
        assert!(!refused(tonic::Status::unavailable("the connection broke")).is_lasting());
        let after = std::time::Duration::from_secs(5);
        assert!(!ReadError::from(SessionError::Timeout { endpoint: String::new(), call: "Read", after }).is_lasting());
    }

    #[test]
    fn both_kinds_of_answer_give_the_same_cells() {
        let decoded = |kind: Kind| {
            let mut cells = Vec::new();
            decode(&kind.into(), &mut |id, index, value| cells.push((id, index, value))).map(|size| (size, cells))
        };
        let packed = |size, indexes, values| {
            Kind::ExternEntry(register_cells::encode(5, &register_cells::RegisterCells { size, indexes, values }))
        };
        let data = Some(P4Data { data: Some(p4_data::Data::Bitstring(vec![7])) });
        let single = Kind::RegisterEntry(RegisterEntry { register_id: 5, index: Some(Index { index: 2 }), data });
        for answer in [single, packed(3, vec![2, 3], vec![7, 9])] {
            assert_eq!(decoded(answer).unwrap(), (3, vec![(5, 2, 7)]));
        }
        assert!(matches!(decoded(packed(u64::MAX, vec![], vec![])), Err(ReadError::TooManyCells)));
    }

    #[test]
    fn only_cells_of_registers_with_a_valid_index_have_values() {
        let entity = |index, bytes: &[u8]| -> Entity {
            let data = Some(P4Data { data: Some(p4_data::Data::Bitstring(bytes.to_vec())) });
            Kind::RegisterEntry(RegisterEntry { register_id: 1, index: Some(Index { index }), data }).into()
        };
        assert_eq!(cell_value(&entity(7, &[1, 2])), Some((1, 7, 258)));
        assert_eq!(cell_value(&entity(-1, &[1])), None);
        assert_eq!(cell_value(&entity(1, &[1; 9])), None, "wider than any flow register");
        assert_eq!(cell_value(&Entity::default()), None);
    }
}
