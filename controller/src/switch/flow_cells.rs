//! Reads the flow cells of anycast groups (p4src/arch/v1model/flows.p4) for the number of flows of each member.

use dmux_p4rt::client::{Session, SessionError};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::{Entity, ExternEntry, Index, RegisterEntry, p4_data};
use dmux_p4rt::register_cells::{self, REGISTER_CELLS};
use dmux_tables::{Array, registers};
use thiserror::Error;
use tonic::Code;

use crate::groups::Cell;

/// Maximum number of cells: TCP and UDP ports of 16 addresses.
const MAX_CELLS: usize = (2 * 16) << 16;
/// Number of cells in a request.
const BATCH: usize = 4096;

/// The way to read a whole register.
#[derive(Debug, Clone, Copy)]
enum Reading {
    /// Only cells that are not 0, packed: the embedded switch.
    UsedCells,
    /// A message for each cell, as P4Runtime specifies it.
    AllCells,
}

impl Reading {
    fn request(self, array: &Array) -> Entity {
        match self {
            Self::UsedCells => {
                Kind::ExternEntry(ExternEntry { extern_type_id: REGISTER_CELLS, extern_id: array.id, entry: None })
                    .into()
            }
            Self::AllCells => request(array, None),
        }
    }

    /// A request for one cell costs this many times as much as the same cell in the answer for the whole register.
    fn cost_of_one(self) -> usize {
        match self {
            Self::UsedCells => 100,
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
    /// Whether the next read will fail, too: the switch cannot show its flows, as BMv2 cannot. A switch that was stalled
    /// or has restarted can.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            Self::Session(error) => error.code().is_some_and(|code| code != Code::Unavailable),
            Self::TooManyCells => true,
        }
    }
}

/// A register, and the part of a cell that it has.
type Field = (&'static Array, fn(&mut Cell, u64));

/// The flow that a cell belongs to.
fn flow_fields() -> [Field; 3] {
    [
        (&registers::FLOW_CLIENT, |cell, value| cell.client = value),
        (&registers::FLOW_GROUP, |cell, value| cell.group = value as u32),
        (&registers::FLOW_MEMBER, |cell, value| cell.member = value),
    ]
}

/// All cells, in order of their index. Only those with a flow at the switch's time are complete. They are read
/// one register after the other, so a cell that changes meanwhile may mix two flows.
pub(crate) async fn read(session: &Session, clock_us: impl Fn() -> u64) -> Result<Vec<Cell>, ReadError> {
    let mut cells = Vec::new();
    let until: Field = (&registers::FLOW_UNTIL, |cell, value| cell.until = value as u32);
    let reading = match read_into(session, vec![Reading::UsedCells.request(until.0)], &[until], &mut cells).await {
        Ok(()) if !cells.is_empty() => Reading::UsedCells,
        Err(error) if !error.is_lasting() => return Err(error),
        // Switches answer an unknown extern with different errors, or with nothing.
        _ => {
            read_into(session, vec![Reading::AllCells.request(until.0)], &[until], &mut cells).await?;
            Reading::AllCells
        }
    };
    // The time is taken after the reading: a flow with a later packet would have more than the longest lifetime left,
    // which means that it has expired.
    let clock_us = clock_us();
    let has_flow = |cell: &Cell| cell.until != 0 && cell.left(clock_us).is_some();
    let used: Vec<usize> = (0..).zip(&cells).filter(|(_, cell)| has_flow(cell)).map(|(index, _)| index).collect();
    let fields = flow_fields();
    if used.len() > cells.len() / reading.cost_of_one() {
        for field in fields {
            read_into(session, vec![reading.request(field.0)], &[field], &mut cells).await?;
        }
    } else {
        for batch in used.chunks(BATCH) {
            let wanted = batch.iter().flat_map(|index| fields.map(|(array, _)| request(array, Some(*index))));
            read_into(session, wanted.collect(), &fields, &mut cells).await?;
        }
    }
    Ok(cells)
}

/// Requests one cell of a register, or all.
fn request(array: &Array, cell: Option<usize>) -> Entity {
    // At most MAX_CELLS.
    let index = cell.map(|index| Index { index: index as i64 });
    Kind::RegisterEntry(RegisterEntry { register_id: array.id, index, data: None }).into()
}

async fn read_into(
    session: &Session,
    wanted: Vec<Entity>,
    fields: &[Field],
    cells: &mut Vec<Cell>,
) -> Result<(), ReadError> {
    let mut answer = session.read_stream(wanted).await?;
    while let Some(part) = answer.next().await? {
        for entity in &part {
            store(entity, fields, cells)?;
        }
        // Parts that have arrived are decoded without a wait, which would keep the actor from this thread.
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Copies the values of an entity into the cells.
fn store(entity: &Entity, fields: &[Field], cells: &mut Vec<Cell>) -> Result<(), ReadError> {
    let field = |register| fields.iter().find(|(array, _)| array.id == register);
    if let Some(Kind::ExternEntry(entry)) = &entity.entity {
        let Some(((_, set), used)) = field(entry.extern_id).zip(register_cells::decode(entry)) else { return Ok(()) };
        grow(cells, used.size)?;
        for (index, value) in used.indexes.into_iter().zip(used.values) {
            if let Some(cell) = usize::try_from(index).ok().and_then(|index| cells.get_mut(index)) {
                set(cell, value);
            }
        }
    } else if let Some((register, index, value)) = cell_value(entity)
        && let Some((_, set)) = field(register)
    {
        grow(cells, index as u64 + 1)?;
        set(&mut cells[index], value);
    }
    Ok(())
}

fn grow(cells: &mut Vec<Cell>, size: u64) -> Result<(), ReadError> {
    let size = usize::try_from(size).ok().filter(|size| *size <= MAX_CELLS).ok_or(ReadError::TooManyCells)?;
    cells.resize(size.max(cells.len()), Cell::default());
    Ok(())
}

/// The register's id, the index and the value of a cell.
fn cell_value(entity: &Entity) -> Option<(u32, usize, u64)> {
    let Some(Kind::RegisterEntry(entry)) = &entity.entity else { return None };
    let index = usize::try_from(entry.index.as_ref()?.index).ok()?;
    let Some(p4_data::Data::Bitstring(bytes)) = &entry.data.as_ref()?.data else { return None };
    let number = bytes.iter().try_fold(0_u64, |n, &byte| n.checked_mul(256)?.checked_add(byte.into()))?;
    Some((entry.register_id, index, number))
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
        let until: Field = (&registers::FLOW_UNTIL, |cell, value| cell.until = value as u32);
        let packed = |size, indexes, values| -> Entity {
            Kind::ExternEntry(register_cells::encode(
                until.0.id,
                &register_cells::RegisterCells { size, indexes, values },
            ))
            .into()
        };
        let mut from_used = Vec::new();
        store(&packed(3, vec![1, 3], vec![7, 9]), &[until], &mut from_used).unwrap();
        let mut from_all = Vec::new();
        for (index, value) in (0..).zip([0, 7, 0]) {
            let data = Some(P4Data { data: Some(p4_data::Data::Bitstring(vec![value])) });
            let entry = RegisterEntry { register_id: until.0.id, index: Some(Index { index }), data };
            store(&Kind::RegisterEntry(entry).into(), &[until], &mut from_all).unwrap();
        }
        assert_eq!(from_used, from_all);
        assert_eq!(from_used.iter().map(|cell| cell.until).collect::<Vec<_>>(), [0, 7, 0]);
        let huge = store(&packed(u64::MAX, vec![], vec![]), &[until], &mut from_used);
        assert!(matches!(huge, Err(ReadError::TooManyCells)));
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
