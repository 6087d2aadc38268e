//! Coverage-guided generation of entries and frames. Frames run on the embedded switch, whose traces show which tables
//! missed with which key. The search then tries an entry that would match, with actions and arguments from the pool and
//! the frame. It keeps the entry if the frame reaches something new and the earlier frames still reach what they did.
//! Frames with new coverage are mutated to get further ones.
//!
//! Frames and entries that lead to an array index out of bounds are excluded, because BMv2 may crash
//! (docs/reference/bmv2-differences.md).
//!
//! The search selects inputs only; it does not determine expected results.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use dmux_p4rt::client::delete;
use dmux_p4rt::p4::config::v1::{self as info, P4Info};
use dmux_p4rt::p4::v1::TableEntry;
use dmux_p4rt::p4::v1::entity::Entity;
use serde_json::Value;

use super::entries::{Entries, Values, entry_for, first, id, random_entry};
use super::frame_path::{FramePath, TracedProgram};
use super::frames::{Frames, Sketch};
use super::{ConstantPool, Coverage};
use crate::program::Program;
use crate::seeded_rng::SeededRng;
use crate::target::Frame;

/// Number of tried frames.
const TRIES: usize = 10000;
/// Tried entries per missed lookup.
const TRIES_OF_ENTRY: usize = 6;
/// Maximum entries per table.
const MAX_ENTRIES: usize = 40;
/// Maximum number of frames kept for mutation.
const MAX_KEPT: usize = 400;
/// Maximum retries for a frame that may use an index out of bounds.
const MAX_REDRAWN: usize = 30;
/// Number of kept frames that each new entry is tried with.
const SAMPLE: usize = 40;
/// Maximum random entries per table, which may never be hit.
const RANDOM_ENTRIES: usize = 6;

/// Generates entries and `count` frames for a program.
///
/// # Errors
/// The embedded switch refuses the program.
pub fn explore(
    program: &Program,
    frames: &Frames,
    pool: &ConstantPool,
    replication: bool,
    count: usize,
    dice: &SeededRng,
) -> Result<(Entries, Vec<Frame>)> {
    let mut search = Search::new(program, frames, pool, replication, dice)?;
    search.tries(TRIES, dice);
    search.some_entries(&mut dice.derive(1));
    let from = 2 + TRIES as u64;
    let chosen = (from..from + count as u64).map(|n| search.choose(&mut dice.derive(n))).collect();
    Ok((search.entries, chosen))
}

/// Measures the coverage of a case on the embedded switch.
///
/// # Errors
/// The embedded switch refuses the program.
pub fn coverage(program: &Program, entries: &Entries, frames: &[Frame]) -> Result<Coverage> {
    let mut watched = TracedProgram::new(program, 1)?;
    for entity in entries.all() {
        watched.insert(entity);
    }
    let mut coverage = Coverage::of(&program.info, &program.tree()?);
    for (port, frame) in frames {
        let way = watched.run(*port, frame);
        for lookup in &way.lookups {
            coverage.add(&lookup.table, lookup.hit, lookup.action.as_deref());
        }
        for state in way.points.iter().filter_map(|p| p.strip_prefix("parser state ")) {
            coverage.states.entry(state.to_owned()).and_modify(|seen| *seen = true);
        }
    }
    Ok(coverage)
}

struct Search<'a> {
    info: &'a P4Info,
    frames: &'a Frames,
    pool: &'a ConstantPool,
    watched: TracedProgram,
    entries: Entries,
    /// Keys and arguments of entries, which are used as field values so that frames hit them.
    values: Values,
    seen: BTreeSet<String>,
    /// Frames with new coverage, in order of discovery.
    kept: Vec<Kept>,
}

/// A frame that is kept for mutation.
struct Kept {
    sketch: Sketch,
    frame: Frame,
    points: BTreeSet<String>,
}

impl<'a> Search<'a> {
    fn new(
        program: &'a Program,
        frames: &'a Frames,
        pool: &'a ConstantPool,
        replication: bool,
        dice: &SeededRng,
    ) -> Result<Self> {
        let first = first(&program.info, pool, replication, &mut dice.derive(0));
        let search = Self {
            info: &program.info,
            frames,
            pool,
            watched: TracedProgram::new(program, 1)?,
            entries: Entries { first, tables: Vec::new() },
            values: Values::default(),
            seen: BTreeSet::new(),
            kept: Vec::new(),
        };
        for entity in &search.entries.first {
            search.watched.insert(entity.clone());
        }
        Ok(search)
    }

    fn tries(&mut self, count: usize, dice: &SeededRng) {
        for n in 0..count as u64 {
            self.step(&mut dice.derive(2 + n));
        }
    }

    /// Adds some random entries to each table, which may never be hit.
    fn some_entries(&mut self, dice: &mut SeededRng) {
        for table in self.info.tables.iter().filter(|t| takes_entries(t)) {
            for _ in 0..dice.below(RANDOM_ENTRIES + 1) {
                if let Some(entry) = random_entry(self.info, table, self.pool, dice)
                    && self.try_entry(entry)
                    && self.loses_coverage(0)
                {
                    self.drop_last();
                }
            }
        }
    }

    /// Inserts an entry, unless the table has one with this key or is full.
    fn try_entry(&mut self, entry: TableEntry) -> bool {
        let of_table = || self.entries.tables.iter().filter(|e| e.table_id == entry.table_id);
        // If two entries of the same priority match, the result is unspecified.
        let meets = |e: &TableEntry| e.r#match == entry.r#match || (e.priority == entry.priority && e.priority != 0);
        if of_table().count() >= MAX_ENTRIES || of_table().any(meets) {
            return false;
        }
        let accepted = self.watched.insert(Entity::TableEntry(entry.clone()));
        if accepted {
            self.entries.tables.push(entry);
        }
        accepted
    }

    fn drop_last(&mut self) {
        if let Some(entry) = self.entries.tables.pop() {
            self.watched.write(delete(Entity::TableEntry(entry)));
        }
    }

    /// Adds the coverage of a run. Returns whether any of it is new.
    fn new_points(&mut self, way: &FramePath) -> bool {
        let before = self.seen.len();
        self.seen.extend(way.points.iter().cloned());
        self.seen.len() > before
    }

    fn step(&mut self, dice: &mut SeededRng) {
        let sketch = self.draw(dice);
        let (port, frame) = self.frames.finish(&sketch, dice);
        let mut way = self.watched.run(port, &frame);
        let mut new = !way.index_out_of_bounds && self.new_points(&way);
        let keyed: Vec<_> = way.lookups.iter().filter(|l| !l.key.is_empty()).cloned().collect();
        let missed: Vec<_> = keyed.iter().filter(|l| !l.hit).cloned().collect();
        // Tables without entries come first, because few frames reach them, and they hide the tables behind them.
        let has_entries =
            |table: &&info::Table| self.entries.tables.iter().any(|e| e.table_id == id(table.preamble.as_ref()));
        let empty: Vec<_> =
            self.info.tables.iter().filter(|table| takes_entries(table) && !has_entries(table)).map(name).collect();
        let first: Vec<_> = missed.iter().filter(|l| empty.contains(&l.table.as_str())).cloned().collect();
        let lookup = if dice.one_in(3) { dice.pick(&keyed) } else { dice.pick(&first).or_else(|| dice.pick(&missed)) };
        if let Some(lookup) = lookup
            && let Some(table) = self.info.tables.iter().find(|t| name(t) == lookup.table && takes_entries(t))
        {
            let near = sketch.values();
            for _ in 0..TRIES_OF_ENTRY {
                let Some(entry) = entry_for(self.info, table, &lookup.key, &near, self.pool, dice) else { continue };
                let replaced = self.take_out(&entry);
                let accepted = self.try_entry(entry);
                if accepted {
                    let other = self.watched.run(port, &frame);
                    let gain = other.points.difference(&self.seen).count();
                    if gain > 0 && !other.index_out_of_bounds && !self.loses_coverage(gain) {
                        new |= self.new_points(&other);
                        way = other;
                        if let Some(entry) = self.entries.tables.last() {
                            self.values.learn(self.info, entry);
                        }
                        break;
                    }
                    self.drop_last();
                }
                if let Some(entry) = replaced {
                    self.try_entry(entry);
                }
                if !accepted {
                    break;
                }
            }
        }
        if new && self.kept.len() < MAX_KEPT {
            self.kept.push(Kept { sketch, frame: (port, frame), points: way.points });
        }
    }

    /// Whether the kept frames have lost more coverage than `won`.
    fn loses_coverage(&mut self, won: usize) -> bool {
        let every = self.kept.len().div_ceil(SAMPLE).max(1);
        let (mut before, mut after) = (BTreeSet::new(), BTreeSet::new());
        let mut ways = Vec::new();
        for (n, kept) in self.kept.iter().enumerate().rev().step_by(every) {
            let way = self.watched.run(kept.frame.0, &kept.frame.1);
            before.extend(kept.points.iter().cloned());
            after.extend(way.points.iter().cloned());
            ways.push((n, way.points));
        }
        let lost = before.difference(&after).count() > won;
        if !lost {
            ways.into_iter().for_each(|(n, points)| self.kept[n].points = points);
        }
        lost
    }

    /// Deletes the entry with the same key, if there is one.
    fn take_out(&mut self, entry: &TableEntry) -> Option<TableEntry> {
        let same = |e: &TableEntry| e.table_id == entry.table_id && e.r#match == entry.r#match;
        let at = self.entries.tables.iter().position(same)?;
        let old = self.entries.tables.remove(at);
        self.watched.write(delete(Entity::TableEntry(old.clone())));
        Some(old)
    }

    /// A kept frame: the one with more coverage out of two random ones.
    fn kept(&self, dice: &mut SeededRng) -> Option<&Kept> {
        let latest = &self.kept[self.kept.len().saturating_sub(8)..];
        let of = if dice.one_in(3) { latest } else { &self.kept[..] };
        let two = [dice.pick(of)?, dice.pick(of)?];
        two.into_iter().max_by_key(|kept| kept.points.len())
    }

    /// A frame: a mutated kept one, or a new one, possibly with fields of a kept one.
    fn draw(&self, dice: &mut SeededRng) -> Sketch {
        let Some(kept) = self.kept(dice).filter(|_| !dice.one_in(8)) else { return self.frames.sketch(dice) };
        if dice.one_in(3) {
            let mut sketch = self.frames.sketch(dice);
            sketch.inherit(&kept.sketch, dice);
            return sketch;
        }
        let mut sketch = kept.sketch.clone();
        self.frames.change(&mut sketch, &self.values, self.pool, dice);
        sketch
    }

    /// A frame for the case: usually a kept one, as it is or mutated.
    fn choose(&mut self, dice: &mut SeededRng) -> Frame {
        for _ in 0..MAX_REDRAWN {
            let sketch = match self.kept(dice) {
                Some(kept) if dice.one_in(3) => kept.sketch.clone(),
                _ => self.draw(dice),
            };
            let (port, frame) = self.frames.finish(&sketch, dice);
            if !self.watched.run(port, &frame).index_out_of_bounds {
                return (port, frame);
            }
        }
        (0, vec![0])
    }
}

/// Whether both switches accept entries. BMv2 does not if the program defines any, constant or not.
fn takes_entries(table: &info::Table) -> bool {
    !table.is_const_table && !table.has_initial_entries
}

fn name(table: &info::Table) -> &str {
    table.preamble.as_ref().map_or("", |p| &p.name)
}

impl Coverage {
    fn of(info: &P4Info, tree: &Value) -> Self {
        let action = |id_wanted: u32| {
            let found = info.actions.iter().find(|a| id(a.preamble.as_ref()) == id_wanted);
            found.and_then(|a| a.preamble.as_ref()).map_or_else(String::new, |p| p.name.clone())
        };
        let tables: BTreeMap<String, bool> =
            info.tables.iter().filter(|t| !t.match_fields.is_empty()).map(|t| (name(t).to_owned(), false)).collect();
        let of_table = |t: &info::Table| {
            let table = name(t).to_owned();
            t.action_refs.iter().map(move |r| ((table.clone(), action(r.id)), false)).collect::<Vec<_>>()
        };
        let parsers = tree["parsers"].as_array().into_iter().flatten();
        let states = parsers.flat_map(|p| p["parse_states"].as_array().into_iter().flatten());
        let states = states.filter_map(|s| Some((s["name"].as_str()?.to_owned(), false))).collect();
        Self { states, tables, actions: info.tables.iter().flat_map(of_table).collect() }
    }

    fn add(&mut self, table: &str, hit: bool, action: Option<&str>) {
        if let Some(was) = self.tables.get_mut(table) {
            *was |= hit;
        }
        let pair = (table.to_owned(), action.unwrap_or_default().to_owned());
        if let Some(was) = self.actions.get_mut(&pair) {
            *was = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn gateway() -> (Program, Frames, ConstantPool) {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../bmv2-configs/gateway");
        let program = Program::load(&directory).unwrap();
        let tree = program.tree().unwrap();
        let (frames, pool) = (Frames::new(tree.clone()), ConstantPool::new(&tree));
        (program, frames, pool)
    }

    #[test]
    #[ignore = "long"]
    fn a_seed_determines_a_case() {
        let (program, frames, pool) = gateway();
        let case = |seed| {
            let mut search = Search::new(&program, &frames, &pool, false, &SeededRng::new(seed)).unwrap();
            search.tries(300, &SeededRng::new(seed));
            let chosen = search.choose(&mut SeededRng::new(seed));
            (search.entries.tables, chosen)
        };
        assert_eq!(case(7), case(7));
        assert_ne!(case(7), case(8));
    }

    /// A client's packet passes seven tables of the gateway. Each must be hit, or the next one is not applied.
    #[test]
    #[ignore = "long"]
    fn generated_frames_hit_the_entries_of_the_gateway() {
        let (program, frames, pool) = gateway();
        let mut joined = Coverage::default();
        for seed in 1..=2 {
            let (entries, chosen) = explore(&program, &frames, &pool, false, 200, &SeededRng::new(seed)).unwrap();
            joined.join(&coverage(&program, &entries, &chosen).unwrap());
        }
        let hit: Vec<_> = joined.tables.iter().filter(|t| *t.1).map(|t| t.0.as_str()).collect();
        for table in ["port_role", "source_guard", "punt", "local_service", "ipv4_route", "nexthop"] {
            assert!(hit.contains(&table), "{table} is never hit: {hit:?}");
        }
        // Further tables depend on the seed, but each seed reaches some.
        assert!(hit.len() > 7, "only {hit:?}");
    }
}
