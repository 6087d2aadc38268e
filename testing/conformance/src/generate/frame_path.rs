//! Runs frames on dmux's own software switch (the *embedded switch*), without ports or a server. It reads each frame's
//! path through the P4 program from the switch's textual trace. There are two callers:
//!
//! - The search for entries and frames calls [`TracedProgram::run`]. Its coverage is the paths' *points*: the parser
//!   states, the outcomes of conditions, and the tables with their actions.
//! - The search for behaviour that P4 leaves unspecified calls [`TracedProgram::results`]. It compares runs with
//!   different times, seeds and contents of invalid headers.
//!
//! A path also records the fields that index an array of counters, meters or registers, because BMv2 may crash on an
//! index out of bounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use dmux_p4rt::client::insert;
use dmux_p4rt::p4::v1::entity::Entity;
use dmux_p4rt::p4::v1::write_request::Atomicity;
use dmux_p4rt::p4::v1::{ForwardingPipelineConfig, Update};
use dmux_softswitch::pipeline::digest::DigestConfig;
use dmux_softswitch::pipeline::{Marking, Target, Worker};
use dmux_softswitch::server::config::ForwardingPipeline;
use dmux_softswitch::server::role::Access;

use num_bigint::BigUint;
use serde_json::Value;

use super::hexstr;
use super::json::{field_name, list, text};
use super::unspecified::ManualClock;
use crate::program::Program;
use crate::target::Frame;

/// The time of each frame, unless the caller gives one.
const NOW_US: u64 = 1_000_000;
/// BMv2 stores its clone sessions as the multicast groups from this one on.
const BMV2_MULTICAST_GROUPS: u128 = 0x8000;

/// Prefixes of trace lines that count as coverage.
const POINTS: [&str; 6] = ["parser state ", "if ", "statement ", "egress", "deparser", "dropped"];

/// A program on the embedded switch with tracing.
pub(super) struct TracedProgram {
    pipeline: ForwardingPipeline,
    worker: Worker,
    clock: Arc<ManualClock>,
    /// For each field that is used as an array index, the size of the smallest such array.
    index_bounds: Indices,
}

/// All results of a frame.
#[derive(Debug)]
pub(super) struct FrameResults {
    pub frames: Vec<Frame>,
    /// Names of digests, and the bytes of each member.
    pub digests: Vec<(String, Vec<Vec<u8>>)>,
    points: BTreeSet<String>,
    indices: Indices,
}

impl FrameResults {
    /// Whether two runs of a frame differ at most in the bytes of their output. They have the same path and array
    /// indices, the same ports and lengths of frames, and the same kinds of digests.
    pub(super) fn differs_in_bytes_only(&self, other: &Self) -> bool {
        let has_same_path = self.points == other.points && self.indices == other.indices;
        has_same_path
            && self.ports_and_lengths() == other.ports_and_lengths()
            && self.digest_names() == other.digest_names()
    }

    fn ports_and_lengths(&self) -> Vec<(u16, usize)> {
        self.frames.iter().map(|(port, frame)| (*port, frame.len())).collect()
    }

    fn digest_names(&self) -> Vec<&String> {
        self.digests.iter().map(|(name, _)| name).collect()
    }
}

/// Fields that are used as array indices, with a value or with the smallest size of those arrays.
type Indices = BTreeMap<String, u128>;

/// A table lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lookup {
    /// Its full name.
    pub table: String,
    /// Key values in order.
    pub key: Vec<BigUint>,
    /// Whether an entry matched.
    pub hit: bool,
    pub action: Option<String>,
}

impl Lookup {
    /// The lookup in a line of the form `table c.t: h.a=0x1, h.b=0xff`, still without its result.
    fn parse(text: &str) -> Option<Self> {
        let (table, fields) = text.strip_prefix("table ")?.split_once(": ")?;
        let values = fields.split(", ").filter_map(|field| field.rsplit_once("=0x"));
        let key = values.filter_map(|(_, digits)| BigUint::parse_bytes(digits.as_bytes(), 16)).collect();
        Some(Self { table: table.to_owned(), key, hit: false, action: None })
    }

    /// Its name as a point of coverage.
    fn point(&self) -> String {
        let outcome = if self.hit { "hit" } else { "miss" };
        format!("{} {outcome} {}", self.table, self.action.as_deref().unwrap_or(""))
    }
}

/// The path of a frame through a program.
#[derive(Debug, Default)]
pub(super) struct FramePath {
    /// Coverage: parser states, outcomes of conditions, tables with their actions, and consecutive pairs of these.
    pub points: BTreeSet<String>,
    /// Table lookups in order.
    pub lookups: Vec<Lookup>,
    /// Whether an array index was out of bounds, which may crash BMv2, or a multicast group was one of its clone
    /// sessions.
    pub index_out_of_bounds: bool,
    /// The last value of each index, unless that is 0. A trace shows only changes, so a field that was set back to 0
    /// must equal one that has stayed 0.
    indices: Indices,
}

impl TracedProgram {
    /// Loads a program.
    ///
    /// # Errors
    /// The embedded switch refuses the program.
    pub(super) fn new(program: &Program, seed: u64) -> Result<Self> {
        let config = ForwardingPipelineConfig {
            p4info: Some(program.info.clone()),
            p4_device_config: program.json.clone(),
            cookie: None,
        };
        // Only a program that is compiled with a mark at each step can be traced.
        let target = Target { marking: Marking::Steps, ..Target::default() };
        let clock = Arc::new(ManualClock::default());
        clock.set(NOW_US);
        let pipeline = ForwardingPipeline::new(config, Arc::<ManualClock>::clone(&clock), target)
            .context("the embedded switch refuses the program")?;
        let mut worker = Worker::new(&pipeline.dataplane);
        worker.seed(seed);

        let mut index_bounds = indices(&program.tree()?);
        // The multicast group is no array index, but has an upper bound on BMv2 as well.
        index_bounds.insert("intrinsic_metadata.mcast_grp".into(), BMV2_MULTICAST_GROUPS);
        Ok(Self { pipeline, worker, clock, index_bounds })
    }

    /// Writes an update. Returns whether it was accepted.
    pub(super) fn write(&self, update: Update) -> bool {
        let done = self.pipeline.write(&Access::default(), &[update], Atomicity::ContinueOnError);
        done.is_ok_and(|results| results.iter().all(Result::is_ok))
    }

    /// Inserts an entity. Returns whether it was accepted.
    pub(super) fn insert(&self, entity: Entity) -> bool {
        self.write(insert(entity))
    }

    /// Runs a frame.
    pub(super) fn run(&mut self, port: u16, frame: &[u8]) -> FramePath {
        let mut batch = self.worker.batch(&self.pipeline.dataplane);
        FramePath::read(&batch.process_traced(port, frame, NOW_US, &mut |_, _: &[u8]| {}), &self.index_bounds)
    }

    /// Whether any frame so far has looped until the embedded switch dropped it. BMv2 would never finish with it.
    pub(super) fn has_looped(&self) -> bool {
        self.worker.stats().cut_off > 0
    }

    /// Enables all digests, without batching.
    pub(super) fn want_digests(&self) {
        let digests = self.pipeline.dataplane.digests();
        // A *learn list* is BMv2 JSON's name for the definition of a digest.
        for list in self.pipeline.dataplane.program().learn_lists() {
            let at_once = DigestConfig { max_list_size: 1, ..DigestConfig::default() };
            if let Some(digest) = digests.by_name(&list.name) {
                digests.configure(digest, Some(at_once));
            }
        }
    }

    /// All results of a frame with these ingress and egress times.
    pub(super) fn results(&mut self, port: u16, frame: &[u8], ingress_us: u64, egress_us: u64) -> FrameResults {
        self.clock.set(egress_us);
        let mut frames = Vec::new();
        let mut batch = self.worker.batch(&self.pipeline.dataplane);
        let trace = batch.process_traced(port, frame, ingress_us, &mut |port, frame: &[u8]| {
            frames.push((port, frame.to_vec()));
        });

        let digests = self.pipeline.dataplane.digests();
        let lists = self.pipeline.dataplane.program().learn_lists();
        let mut sent_digests = Vec::new();
        for sent in digests.take(ingress_us * 1000) {
            let Some(list) = lists.iter().find(|list| digests.by_name(&list.name) == Some(sent.digest)) else {
                continue;
            };
            for sample in &sent.samples {
                sent_digests.push((list.name.clone(), split_members(sample, &list.widths)));
            }
        }

        let FramePath { points, indices, .. } = FramePath::read(&trace, &self.index_bounds);
        FrameResults { frames, digests: sent_digests, points, indices }
    }
}

/// Splits the bytes of a digest into its members, which have these widths in bits.
fn split_members(mut sample: &[u8], widths: &[u32]) -> Vec<Vec<u8>> {
    let mut members = Vec::new();
    for width in widths {
        let (member, rest) = sample.split_at(sample.len().min(width.div_ceil(8) as usize));
        members.push(member.to_vec());
        sample = rest;
    }
    members
}

impl FramePath {
    /// Parses a trace. `sizes` has the bound of each index. The indentation shows the kind of each line:
    ///
    /// ```text
    ///   parser state start
    ///     extract h
    ///       h.a = 0x1 (was 0x0)
    ///   table c.t: h.a=0x1, h.b=0xff
    ///     hit: c.go(port=0x2)
    /// ```
    fn read(trace: &str, sizes: &Indices) -> Self {
        const STAGE: usize = 2;
        const STEP: usize = 4;
        const CHANGED_VALUE: usize = 6;

        let mut path = Self::default();
        // The lookup whose result comes next.
        let mut pending = None;
        for line in trace.lines() {
            let text = line.trim_ascii_start();
            match line.len() - text.len() {
                STAGE => {
                    if let Some(lookup) = Lookup::parse(text) {
                        pending = Some(lookup);
                    } else if POINTS.iter().any(|point| text.starts_with(point)) {
                        path.points.insert(text.to_owned());
                    }
                }
                STEP => {
                    if let Some((outcome @ ("hit" | "miss"), call)) = text.split_once(": ")
                        && let Some(lookup) = pending.take()
                    {
                        let action = call.split_once('(').map(|(name, _)| name.to_owned());
                        path.add_lookup(Lookup { hit: outcome == "hit", action, ..lookup });
                    }
                }
                CHANGED_VALUE => path.note_change(text, sizes),
                _ => {}
            }
        }
        path
    }

    /// Adds a lookup, with two points: the lookup itself, and its pair with the lookup before.
    fn add_lookup(&mut self, lookup: Lookup) {
        let point = lookup.point();
        let before = self.lookups.last().map(Lookup::point).unwrap_or_default();
        self.points.insert(format!("{before} > {point}"));
        self.points.insert(point);
        self.lookups.push(lookup);
    }

    /// Records the new value in a line of the form `h.a = 0x1 (was 0x0)`, if that field is an index.
    fn note_change(&mut self, text: &str, sizes: &Indices) {
        let Some((name, rest)) = text.split_once(" = ") else { return };
        let Some(size) = sizes.get(name) else { return };
        let Some(value) = rest.split_whitespace().next().and_then(hexstr) else { return };

        if value >= *size {
            self.index_out_of_bounds = true;
        }
        if value == 0 {
            self.indices.remove(name);
        } else {
            self.indices.insert(name.to_owned(), value);
        }
    }
}

/// The fields that a program (BMv2 JSON) uses directly as indices, each with the size of the smallest such array.
fn indices(tree: &Value) -> Indices {
    let mut sizes = BTreeMap::new();
    for kind in ["counter_arrays", "meter_arrays", "register_arrays"] {
        for array in list(tree, kind) {
            if let (Some(name), Some(size)) = (array["name"].as_str(), array["size"].as_u64()) {
                sizes.insert(name, u128::from(size));
            }
        }
    }

    let mut found = Indices::new();
    for primitive in list(tree, "actions").iter().flat_map(|action| list(action, "primitives")) {
        // Among the parameters, an array precedes its index.
        for [array, index] in list(primitive, "parameters").array_windows() {
            if text(array, "type").ends_with("_array")
                && text(index, "type") == "field"
                && let Some(&size) = sizes.get(text(array, "value"))
                && let Some((header, field)) = field_name(list(index, "value"))
            {
                let smallest = found.entry(format!("{header}.{field}")).or_insert(size);
                *smallest = size.min(*smallest);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indices_are_found_with_the_smallest_array() {
        let tree = serde_json::json!({
            "meter_arrays": [{"name": "m", "size": 16}], "counter_arrays": [{"name": "c", "size": 4}, {"name": "d"}],
            "actions": [{"primitives": [
                {"op": "execute_meter", "parameters": [{"type": "meter_array", "value": "m"},
                    {"type": "field", "value": ["h", "a"]}, {"type": "field", "value": ["h", "b"]}]},
                {"op": "count", "parameters": [{"type": "counter_array", "value": "c"}, {"type": "field", "value": ["h", "a"]}]},
                {"op": "count", "parameters": [{"type": "counter_array", "value": "c"}, {"type": "hexstr", "value": "0x1"}]},
            ]}],
        });
        assert_eq!(indices(&tree), Indices::from([("h.a".to_owned(), 4)]));
    }

    #[test]
    fn the_clone_sessions_of_bmv2_are_no_multicast_groups() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../softswitch/tests/programs/multicast");
        let mut traced = TracedProgram::new(&Program::load(path.as_ref()).unwrap(), 1).unwrap();
        assert_eq!([0x7f, 0x80].map(|byte| traced.run(1, &[byte; 11]).index_out_of_bounds), [false, true]);
    }

    #[test]
    fn a_trace_is_read() {
        let way = FramePath::read(
            "received at port 1, 2 bytes: 0102\n  parser state start\n    extract h\n      h.a = 0x1 (was 0x0)\n  \
             table c.t: h.a=0x1, h.b=0xff\n    hit: c.go(port=0x2)\n  table c.u: h.a=0x1\n    miss: no action\n  sent to port 2, 2 bytes: 0102\n",
            &Indices::from([("h.a".to_owned(), 1)]),
        );
        assert!(way.index_out_of_bounds);
        let lookup = |table: &str, key: &[u8], hit, action: Option<&str>| Lookup {
            table: table.to_owned(),
            key: key.iter().map(|n| BigUint::from(*n)).collect(),
            hit,
            action: action.map(str::to_owned),
        };
        assert_eq!(way.lookups, [lookup("c.t", &[1, 255], true, Some("c.go")), lookup("c.u", &[1], false, None)]);
        let points: Vec<_> = way.points.iter().map(String::as_str).collect();
        assert_eq!(
            points,
            [" > c.t hit c.go", "c.t hit c.go", "c.t hit c.go > c.u miss ", "c.u miss ", "parser state start"]
        );
    }
}
