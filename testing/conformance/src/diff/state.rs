//! Comparison of counters and digests.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1::entity::Entity;
use dmux_p4rt::p4::v1::{CounterData, CounterEntry, TableEntry};

use crate::stf::digests;
use crate::target::Target;

/// Counters and digests of a switch at the end of a case.
pub(super) struct State {
    counters: BTreeMap<String, (i64, i64)>,
    digests: Vec<(String, Vec<String>)>,
}

pub(super) async fn read(info: &P4Info, target: &mut Target) -> Result<State> {
    Ok(State { counters: counters(info, target).await?, digests: digests(info, &target.digests) })
}

/// The differences, except for unspecified digest members.
pub(super) fn differences(theirs: &State, ours: &State, open: &BTreeSet<(String, usize)>) -> Vec<String> {
    let mut found = Vec::new();
    for (cell, value) in &theirs.counters {
        match ours.counters.get(cell) {
            Some(other) if other == value => {}
            other => found.push(format!("{cell}: BMv2 counts {value:?}, dmux {other:?}")),
        }
    }
    let unknown = ours.counters.keys().filter(|c| !theirs.counters.contains_key(*c));
    found.extend(unknown.map(|c| format!("{c}: BMv2 does not have it")));
    // BMv2 sends equal digests only once within 100 ms.
    let [theirs, ours] = [theirs, ours].map(|state| {
        let mut digests = state.digests.clone();
        for (name, members) in &mut digests {
            for (_, member) in open.iter().filter(|(digest, _)| *digest == *name) {
                members.get_mut(*member).into_iter().for_each(String::clear);
            }
        }
        BTreeSet::from_iter(digests)
    });
    found.extend(theirs.difference(&ours).map(|digest| format!("only BMv2 sends the digest {digest:?}")));
    found.extend(ours.difference(&theirs).map(|digest| format!("only dmux sends the digest {digest:?}")));
    found
}

/// Packets and bytes of every counter cell.
async fn counters(info: &P4Info, target: &Target) -> Result<BTreeMap<String, (i64, i64)>> {
    let mut cells = BTreeMap::new();
    let value = |data: Option<CounterData>| data.map_or((0, 0), |d| (d.packet_count, d.byte_count));
    for counter in &info.counters {
        let counter_id = counter.preamble.as_ref().map_or(0, |p| p.id);
        let wanted = CounterEntry { counter_id, ..Default::default() };
        for entity in target.session.read(vec![Entity::CounterEntry(wanted).into()]).await? {
            if let Some(Entity::CounterEntry(cell)) = entity.entity {
                let index = cell.index.map_or(0, |i| i.index);
                cells.insert(format!("counter {counter_id:#x}({index})"), value(cell.data));
            }
        }
    }
    for counter in &info.direct_counters {
        let wanted = TableEntry {
            table_id: counter.direct_table_id,
            counter_data: Some(CounterData::default()),
            ..Default::default()
        };
        for entity in target.session.read(vec![Entity::TableEntry(wanted).into()]).await? {
            if let Some(Entity::TableEntry(entry)) = entity.entity
                && !entry.is_default_action
            {
                let key = format!("{:?} {}", entry.r#match, entry.priority);
                cells.insert(format!("entry of {:#x} {key}", entry.table_id), value(entry.counter_data));
            }
        }
    }
    Ok(cells)
}
