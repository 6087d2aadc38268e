//! Runs frames on the embedded switch and reads their path from the trace.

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
use super::unspecified::ManualClock;
use crate::program::Program;
use crate::target::Frame;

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
    indices: Indices,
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
    /// Whether the results differ in bytes only, not in number, length, port, or the cells of arrays.
    pub(super) fn alike(&self, other: &Self) -> bool {
        let ports = |told: &Self| told.frames.iter().map(|(port, frame)| (*port, frame.len())).collect::<Vec<_>>();
        let digests = |told: &Self| told.digests.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
        let has_same_path = self.points == other.points && self.indices == other.indices;
        has_same_path && ports(self) == ports(other) && digests(self) == digests(other)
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

/// The path of a frame through a program.
#[derive(Debug, Default)]
pub(super) struct FramePath {
    /// Coverage: parser states, outcomes of conditions, tables with their actions, and consecutive pairs of these.
    pub points: BTreeSet<String>,
    /// Table lookups in order.
    pub lookups: Vec<Lookup>,
    /// Whether an array index was out of bounds, which may crash BMv2, or a multicast group was one of its clone sessions.
    pub index_out_of_bounds: bool,
    /// The last value of each index, unless that is 0.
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
        let target = Target { marking: Marking::Steps, ..Target::default() };
        let clock = Arc::new(ManualClock::default());
        clock.set(NOW_US);
        let pipeline = ForwardingPipeline::new(config, Arc::<ManualClock>::clone(&clock), target)
            .context("the embedded switch refuses the program")?;
        let mut worker = Worker::new(&pipeline.dataplane);
        worker.seed(seed);
        let mut indices = indices(&program.tree()?);
        indices.insert("intrinsic_metadata.mcast_grp".into(), BMV2_MULTICAST_GROUPS);
        Ok(Self { pipeline, worker, clock, indices })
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
        FramePath::read(&batch.process_traced(port, frame, NOW_US, &mut |_, _: &[u8]| {}), &self.indices)
    }

    /// Whether a frame has looped until the embedded switch dropped it. BMv2 would never finish with it.
    pub(super) fn has_looped(&self) -> bool {
        self.worker.stats().cut_off > 0
    }

    /// Enables all digests, without batching.
    pub(super) fn want_digests(&self) {
        let digests = self.pipeline.dataplane.digests();
        for list in self.pipeline.dataplane.program().learn_lists() {
            let at_once = DigestConfig { max_list_size: 1, ..DigestConfig::default() };
            digests.by_name(&list.name).into_iter().for_each(|digest| digests.configure(digest, Some(at_once)));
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
        let (digests, lists) = (self.pipeline.dataplane.digests(), self.pipeline.dataplane.program().learn_lists());
        let mut told = Vec::new();
        for sent in digests.take(ingress_us * 1000) {
            let Some(list) = lists.iter().find(|l| digests.by_name(&l.name) == Some(sent.digest)) else { continue };
            for sample in &sent.samples {
                let mut rest = &sample[..];
                let members = list.widths.iter().map(|width| {
                    let (member, behind) = rest.split_at(rest.len().min(width.div_ceil(8) as usize));
                    rest = behind;
                    member.to_vec()
                });
                told.push((list.name.clone(), members.collect()));
            }
        }
        let FramePath { points, indices, .. } = FramePath::read(&trace, &self.indices);
        FrameResults { frames, digests: told, points, indices }
    }
}

impl FramePath {
    /// Parses a trace. The indentation shows the level: parser and controls two spaces, steps and table results four,
    /// changed values six.
    fn read(trace: &str, indices: &Indices) -> Self {
        let mut way = Self::default();
        let mut before = String::new();
        let mut applied: Option<(String, Vec<BigUint>)> = None;
        for line in trace.lines() {
            let text = line.trim_ascii_start();
            let indent = line.len() - text.len();
            if indent == 2 {
                if let Some((table, key)) = text.strip_prefix("table ").and_then(|t| t.split_once(": ")) {
                    let values = key
                        .split(", ")
                        .filter_map(|part| BigUint::parse_bytes(part.rsplit_once("=0x")?.1.as_bytes(), 16));
                    applied = Some((table.to_owned(), values.collect()));
                } else if POINTS.iter().any(|point| text.starts_with(point)) {
                    way.points.insert(text.to_owned());
                }
            } else if indent == 6 {
                if let Some((name, rest)) = text.split_once(" = ")
                    && let Some(size) = indices.get(name)
                    && let Some(value) = rest.split_whitespace().next().and_then(hexstr)
                {
                    way.index_out_of_bounds |= value >= *size;
                    way.indices.insert(name.to_owned(), value);
                    way.indices.retain(|_, value| *value != 0);
                }
            } else if indent == 4
                && let Some((outcome, action)) = text.split_once(": ")
                && matches!(outcome, "hit" | "miss")
                && let Some((table, key)) = applied.take()
            {
                let action = action.split_once('(').map(|(name, _)| name.to_owned());
                let point = format!("{table} {outcome} {}", action.as_deref().unwrap_or(""));
                way.points.insert(format!("{before} > {point}"));
                way.points.insert(point.clone());
                before = point;
                way.lookups.push(Lookup { table, key, hit: outcome == "hit", action });
            }
        }
        way
    }
}

/// The fields that a program (BMv2 JSON) uses directly as indices.
fn indices(tree: &Value) -> Indices {
    let mut sizes = BTreeMap::new();
    for kind in ["counter_arrays", "meter_arrays", "register_arrays"] {
        for array in tree.get(kind).and_then(Value::as_array).into_iter().flatten() {
            if let (Some(name), Some(size)) = (array["name"].as_str(), array["size"].as_u64()) {
                sizes.insert(name, u128::from(size));
            }
        }
    }
    let mut found = Indices::new();
    for action in tree.get("actions").and_then(Value::as_array).into_iter().flatten() {
        for primitive in action["primitives"].as_array().into_iter().flatten() {
            let parameters = primitive["parameters"].as_array().map_or(&[][..], Vec::as_slice);
            // The array precedes its index.
            for two in parameters.windows(2) {
                let array = two[0]["type"].as_str().filter(|t| t.ends_with("_array"));
                let size = array.and_then(|_| sizes.get(two[0]["value"].as_str()?));
                let index = two[1]["value"].as_array().filter(|_| two[1]["type"] == "field");
                if let (Some(size), Some([header, field])) = (size, index.map(Vec::as_slice)) {
                    let name = format!("{}.{}", header.as_str().unwrap_or(""), field.as_str().unwrap_or(""));
                    found.entry(name).and_modify(|least| *least = (*least).min(*size)).or_insert(*size);
                }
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
