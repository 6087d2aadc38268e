//! Reverts the writes of a packet test. A file may have several tests, which share one switch, so the runner passes
//! each write of a test to [`undo`] before the next test begins. An insertion is deleted, and a modification is set
//! back to the default.

use dmux_p4rt::client::{delete, modify};
use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::entity::Entity;
use dmux_p4rt::p4::v1::update::Type;

/// The update that reverts `update`. `None` if reverting an earlier insertion does so, as for a multicast group or a
/// direct meter. `None` also for registers: packets write them as well, so a test that depends on their values sets
/// them.
pub(super) fn undo(update: &v1::Update) -> Option<v1::Update> {
    let entity = update.entity.as_ref()?.entity.clone()?;
    if update.r#type() == Type::Insert {
        return Some(delete(entity));
    }
    Some(modify(match entity {
        Entity::TableEntry(entry) if entry.is_default_action => {
            Entity::TableEntry(v1::TableEntry { action: None, ..entry })
        }
        Entity::MeterEntry(entry) => Entity::MeterEntry(v1::MeterEntry { config: None, ..entry }),
        Entity::CounterEntry(entry) => {
            Entity::CounterEntry(v1::CounterEntry { data: Some(v1::CounterData::default()), ..entry })
        }
        Entity::ValueSetEntry(entry) => Entity::ValueSetEntry(v1::ValueSetEntry { members: Vec::new(), ..entry }),
        _ => return None,
    }))
}
