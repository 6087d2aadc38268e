//! Coverage-guided generation of table entries and frames for a P4 program. The comparison of dmux's own switch (the
//! *embedded switch*) with BMv2 takes its inputs from here. The search selects inputs only; it does not determine
//! expected results.
//!
//! Coverage is a set of *points*: parser states, outcomes of conditions, and tables with their actions. A *sketch* is a
//! frame with the positions of its fields. Each step of the search does this:
//!
//! 1. It draws a frame: a new one, or a mutation of a kept one.
//! 2. It runs the frame on the embedded switch, whose trace shows which tables missed with which key.
//! 3. It tries entries that would match one of these keys. It keeps an entry if the frame then reaches new points, and
//!    the earlier frames lose no more than that many.
//! 4. It keeps the frame if that has reached a new point.
//!
//! The resulting frames are mostly kept ones and their mutations. Frames and entries that lead to an array index out of
//! bounds are excluded, because BMv2 may crash (docs/reference/bmv2-differences.md).

use std::collections::BTreeSet;

use anyhow::Result;
use dmux_p4rt::client::delete;
use dmux_p4rt::p4::config::v1::{self as info, P4Info};
use dmux_p4rt::p4::v1::TableEntry;
use dmux_p4rt::p4::v1::entity::Entity;
use serde_json::Value;

use super::entries::{Entries, Values, entry_for, id, prerequisites, random_entry};
use super::frame_path::{FramePath, Lookup, TracedProgram};
use super::frames::{Frames, Sketch};
use super::json::list;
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

/// Generates entries and `count` frames for a program. `replication` says whether it needs multicast groups and clone
/// sessions.
///
/// # Errors
/// The embedded switch refuses the program.
pub fn explore(
    program: &Program,
    frames: &Frames,
    pool: &ConstantPool,
    replication: bool,
    count: usize,
    rng: &SeededRng,
) -> Result<(Entries, Vec<Frame>)> {
    let mut search = Search::new(program, frames, pool, replication, rng)?;
    search.run_steps(TRIES, rng);
    search.add_random_entries(&mut rng.derive(1));

    // Each part of the search has a generator of its own: 0 and 1 for entries, then one for each try and for each
    // frame.
    let from = 2 + TRIES as u64;
    let chosen = (from..from + count as u64).map(|n| search.final_frame(&mut rng.derive(n))).collect();
    Ok((search.entries, chosen))
}

/// Measures the coverage of a case on the embedded switch.
///
/// # Errors
/// The embedded switch refuses the program.
pub fn coverage(program: &Program, entries: &Entries, frames: &[Frame]) -> Result<Coverage> {
    let mut traced = TracedProgram::new(program, 1)?;
    for entity in entries.all() {
        traced.insert(entity);
    }
    let mut coverage = Coverage::of(&program.info, &program.tree()?);
    for (port, frame) in frames {
        let path = traced.run(*port, frame);
        for lookup in &path.lookups {
            coverage.add(&lookup.table, lookup.hit, lookup.action.as_deref());
        }
        for state in path.points.iter().filter_map(|p| p.strip_prefix("parser state ")) {
            coverage.states.entry(state.to_owned()).and_modify(|seen| *seen = true);
        }
    }
    Ok(coverage)
}

/// The state of the search for one case.
struct Search<'a> {
    info: &'a P4Info,
    frames: &'a Frames,
    pool: &'a ConstantPool,
    traced: TracedProgram,
    entries: Entries,
    /// Keys and arguments of entries, which are used as field values so that frames hit them.
    values: Values,
    /// All points that have been reached.
    seen: BTreeSet<String>,
    /// Frames with new coverage, in order of discovery.
    kept: Vec<Kept>,
}

/// A frame that is kept for mutation.
struct Kept {
    sketch: Sketch,
    frame: Frame,
    /// The points that it reaches with the current entries.
    points: BTreeSet<String>,
}

impl<'a> Search<'a> {
    fn new(
        program: &'a Program,
        frames: &'a Frames,
        pool: &'a ConstantPool,
        replication: bool,
        rng: &SeededRng,
    ) -> Result<Self> {
        let first = prerequisites(&program.info, pool, replication, &mut rng.derive(0));
        let search = Self {
            info: &program.info,
            frames,
            pool,
            traced: TracedProgram::new(program, 1)?,
            entries: Entries { first, tables: Vec::new() },
            values: Values::default(),
            seen: BTreeSet::new(),
            kept: Vec::new(),
        };
        for entity in &search.entries.first {
            search.traced.insert(entity.clone());
        }
        Ok(search)
    }

    /// Tries so many frames.
    fn run_steps(&mut self, count: usize, rng: &SeededRng) {
        for n in 0..count as u64 {
            self.step(&mut rng.derive(2 + n));
        }
    }

    /// Adds some random entries to each table, which may never be hit.
    fn add_random_entries(&mut self, rng: &mut SeededRng) {
        for table in self.info.tables.iter().filter(|t| takes_entries(t)) {
            for _ in 0..rng.below(RANDOM_ENTRIES + 1) {
                if let Some(entry) = random_entry(self.info, table, self.pool, rng)
                    && self.try_entry(entry)
                    && self.loses_coverage(0)
                {
                    self.delete_last_entry();
                }
            }
        }
    }

    /// Inserts an entry, unless the table has one with this key or is full.
    fn try_entry(&mut self, entry: TableEntry) -> bool {
        let of_table = || self.entries.tables.iter().filter(|e| e.table_id == entry.table_id);
        // If two entries of the same priority match, the result is unspecified.
        let conflicts =
            |e: &TableEntry| e.r#match == entry.r#match || (e.priority == entry.priority && e.priority != 0);
        if of_table().count() >= MAX_ENTRIES || of_table().any(conflicts) {
            return false;
        }
        let accepted = self.traced.insert(Entity::TableEntry(entry.clone()));
        if accepted {
            self.entries.tables.push(entry);
        }
        accepted
    }

    /// Deletes the entry that was inserted last.
    fn delete_last_entry(&mut self) {
        if let Some(entry) = self.entries.tables.pop() {
            self.traced.write(delete(Entity::TableEntry(entry)));
        }
    }

    /// Adds the coverage of a run. Returns whether any of it is new.
    fn add_points(&mut self, path: &FramePath) -> bool {
        let before = self.seen.len();
        self.seen.extend(path.points.iter().cloned());
        self.seen.len() > before
    }

    /// Tries one frame, and entries for one of its lookups. The frame is kept if it reaches a new point.
    fn step(&mut self, rng: &mut SeededRng) {
        let sketch = self.draw(rng);
        let frame = self.frames.finish(&sketch, rng);
        let mut path = self.traced.run(frame.0, &frame.1);
        let mut is_new = !path.index_out_of_bounds && self.add_points(&path);

        if let Some(lookup) = self.select_lookup(&path, rng)
            && let Some(with_entry) = self.add_entry_for(lookup, &sketch, &frame, rng)
        {
            self.add_points(&with_entry);
            is_new = true;
            path = with_entry;
        }

        if is_new && self.kept.len() < MAX_KEPT {
            self.kept.push(Kept { sketch, frame, points: path.points });
        }
    }

    /// The lookup of a path for which entries are tried: usually one that has missed.
    fn select_lookup<'p>(&self, path: &'p FramePath, rng: &mut SeededRng) -> Option<&'p Lookup> {
        let keyed: Vec<_> = path.lookups.iter().filter(|lookup| !lookup.key.is_empty()).collect();
        if rng.one_in(3) {
            return rng.pick(&keyed).copied();
        }

        // Tables without entries come first, because few frames reach them, and they hide the tables behind them.
        let missed: Vec<_> = keyed.into_iter().filter(|lookup| !lookup.hit).collect();
        let in_empty_tables: Vec<_> =
            missed.iter().copied().filter(|lookup| self.is_empty_table(&lookup.table)).collect();
        rng.pick(&in_empty_tables).or_else(|| rng.pick(&missed)).copied()
    }

    /// The table with this name, if it takes entries.
    fn writable_table(&self, table_name: &str) -> Option<&'a info::Table> {
        self.info.tables.iter().find(|table| name(table) == table_name && takes_entries(table))
    }

    fn is_empty_table(&self, table_name: &str) -> bool {
        let Some(table) = self.writable_table(table_name) else { return false };
        self.entries.tables.iter().all(|entry| entry.table_id != id(table.preamble.as_ref()))
    }

    /// Tries entries that match a lookup, until one takes the frame to new points. Returns the frame's path with that
    /// entry.
    fn add_entry_for(
        &mut self,
        lookup: &Lookup,
        sketch: &Sketch,
        (port, frame): &Frame,
        rng: &mut SeededRng,
    ) -> Option<FramePath> {
        let table = self.writable_table(&lookup.table)?;
        let field_values = sketch.values();
        for _ in 0..TRIES_OF_ENTRY {
            let Some(entry) = entry_for(self.info, table, &lookup.key, &field_values, self.pool, rng) else { continue };
            let replaced = self.remove_same_key(&entry);
            if !self.try_entry(entry) {
                self.restore(replaced);
                return None;
            }

            let path = self.traced.run(*port, frame);
            let gain = path.points.difference(&self.seen).count();
            if gain > 0 && !path.index_out_of_bounds && !self.loses_coverage(gain) {
                if let Some(entry) = self.entries.tables.last() {
                    self.values.learn(self.info, entry);
                }
                return Some(path);
            }

            self.delete_last_entry();
            self.restore(replaced);
        }
        None
    }

    fn restore(&mut self, replaced: Option<TableEntry>) {
        if let Some(entry) = replaced {
            self.try_entry(entry);
        }
    }

    /// Whether a sample of the kept frames has lost more points than `gain`. If not, their new points are recorded.
    fn loses_coverage(&mut self, gain: usize) -> bool {
        let stride = self.kept.len().div_ceil(SAMPLE).max(1);
        let mut before = BTreeSet::new();
        let mut after = BTreeSet::new();
        let mut new_points = Vec::new();
        for (n, Kept { frame: (port, frame), points, .. }) in self.kept.iter().enumerate().rev().step_by(stride) {
            let path = self.traced.run(*port, frame);
            before.extend(points.iter().cloned());
            after.extend(path.points.iter().cloned());
            new_points.push((n, path.points));
        }

        if before.difference(&after).count() > gain {
            return true;
        }
        for (n, points) in new_points {
            self.kept[n].points = points;
        }
        false
    }

    /// Deletes the entry with the same key, if there is one.
    fn remove_same_key(&mut self, entry: &TableEntry) -> Option<TableEntry> {
        let same = |e: &TableEntry| e.table_id == entry.table_id && e.r#match == entry.r#match;
        let at = self.entries.tables.iter().position(same)?;
        let old = self.entries.tables.remove(at);
        self.traced.write(delete(Entity::TableEntry(old.clone())));
        Some(old)
    }

    /// A kept frame: of two random ones, that with more coverage. The latest frames are preferred.
    fn pick_kept(&self, rng: &mut SeededRng) -> Option<&Kept> {
        let latest = &self.kept[self.kept.len().saturating_sub(8)..];
        let of = if rng.one_in(3) { latest } else { &self.kept[..] };
        let two = [rng.pick(of)?, rng.pick(of)?];
        two.into_iter().max_by_key(|kept| kept.points.len())
    }

    /// A frame: a mutated kept one, or a new one, possibly with fields of a kept one.
    fn draw(&self, rng: &mut SeededRng) -> Sketch {
        let kept = match self.pick_kept(rng) {
            Some(kept) if !rng.one_in(8) => kept,
            _ => return self.frames.sketch(rng),
        };
        if rng.one_in(3) {
            let mut sketch = self.frames.sketch(rng);
            sketch.inherit(&kept.sketch, rng);
            return sketch;
        }

        let mut sketch = kept.sketch.clone();
        self.frames.change(&mut sketch, &self.values, self.pool, rng);
        sketch
    }

    /// A frame for the case: usually a kept one, as it is or mutated.
    fn final_frame(&mut self, rng: &mut SeededRng) -> Frame {
        for _ in 0..MAX_REDRAWN {
            let sketch = match self.pick_kept(rng) {
                Some(kept) if rng.one_in(3) => kept.sketch.clone(),
                _ => self.draw(rng),
            };
            let (port, frame) = self.frames.finish(&sketch, rng);
            if !self.traced.run(port, &frame).index_out_of_bounds {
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

fn action_name(info: &P4Info, action_id: u32) -> &str {
    let mut preambles = info.actions.iter().filter_map(|action| action.preamble.as_ref());
    preambles.find(|preamble| preamble.id == action_id).map_or("", |preamble| &preamble.name)
}

impl Coverage {
    /// All that a program has, with nothing reached.
    fn of(info: &P4Info, tree: &Value) -> Self {
        let mut coverage = Self::default();
        for state in list(tree, "parsers").iter().flat_map(|parser| list(parser, "parse_states")) {
            if let Some(name) = state["name"].as_str() {
                coverage.states.insert(name.to_owned(), false);
            }
        }

        for table in &info.tables {
            if !table.match_fields.is_empty() {
                coverage.tables.insert(name(table).to_owned(), false);
            }
            for action in &table.action_refs {
                coverage.actions.insert((name(table).to_owned(), action_name(info, action.id).to_owned()), false);
            }
        }
        coverage
    }

    /// Records a lookup.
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
            search.run_steps(300, &SeededRng::new(seed));
            let chosen = search.final_frame(&mut SeededRng::new(seed));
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
