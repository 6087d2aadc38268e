//! Compares the counters and digests of two switches, after the differential harness has sent both the same frames. A
//! *digest* is P4's message from a program to its controller, and its fields are *members*. *Ours* is the state of
//! dmux's own switch. *Theirs* is that of the reference switch BMv2, or of another version of the program.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1::entity::Entity;
use dmux_p4rt::p4::v1::{CounterData, CounterEntry, TableEntry};

use crate::stf::digests;
use crate::target::Target;

/// Counters and digests of a switch at the end of a *case*, which is one set of entries and frames.
pub(super) struct State {
    /// Packets and bytes of each *cell*, by its description. A cell is one index of a counter, or the direct counter of
    /// one table entry.
    counters: BTreeMap<String, (i64, i64)>,
    /// The name and the members of each digest.
    digests: Vec<(String, Vec<String>)>,
}

/// Reads all counters of a switch, and copies the digests that it has sent.
pub(super) async fn read(info: &P4Info, target: &mut Target) -> Result<State> {
    Ok(State { counters: counters(info, target).await?, digests: digests(info, &target.digests) })
}

/// The differences. `unspecified` has the members of digests that may differ, each as the digest's name and a position.
pub(super) fn differences(theirs: &State, ours: &State, unspecified: &BTreeSet<(String, usize)>) -> Vec<String> {
    let mut found = Vec::new();
    for (cell, value) in &theirs.counters {
        let other = ours.counters.get(cell);
        if other != Some(value) {
            found.push(format!("{cell}: BMv2 counts {value:?}, dmux {other:?}"));
        }
    }
    for cell in ours.counters.keys() {
        if !theirs.counters.contains_key(cell) {
            found.push(format!("{cell}: BMv2 does not have it"));
        }
    }

    let theirs = theirs.distinct_digests(unspecified);
    let ours = ours.distinct_digests(unspecified);
    found.extend(theirs.difference(&ours).map(|digest| format!("only BMv2 sends the digest {digest:?}")));
    found.extend(ours.difference(&theirs).map(|digest| format!("only dmux sends the digest {digest:?}")));
    found
}

impl State {
    /// The digests, with their unspecified members cleared. It is a set, because BMv2 sends equal digests only once
    /// within 100 ms.
    fn distinct_digests(&self, unspecified: &BTreeSet<(String, usize)>) -> BTreeSet<(String, Vec<String>)> {
        let mut digests = self.digests.clone();
        for (name, members) in &mut digests {
            for (position, member) in members.iter_mut().enumerate() {
                if unspecified.contains(&(name.clone(), position)) {
                    member.clear();
                }
            }
        }
        BTreeSet::from_iter(digests)
    }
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

    // A direct counter is read with the entries of its table.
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
