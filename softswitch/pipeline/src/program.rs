//! A compiled program: the output of `compile`, and the input of the interpreter and of the translation to machine
//! code.
//!
//! Its core is one list of instructions from parser to deparser. They work on *slots*, the 64-bit words that hold a
//! packet's fields, and refer to everything else by an index into one of the program's other lists.
//!
//! ```text
//!   start ───▶ ┐                                                  a received packet
//!   restart ─▶ ├ parser ─▶ ingress ─▶ egress ─▶ deparser          a resubmitted or recirculated one
//!   reparse ─▶ ┘    └─────────────────▲                           a clone from ingress, which skips ingress
//! ```
//! The three entry points are the same instruction, unless the optimizer has made a copy of the code for each. "The
//! target" is the switch that runs the program, and the JSON is p4c's output for BMv2.

use super::calc::Calc;
use super::entry::{ActionCall, EntrySpec};
use super::hot_paths::HotPaths;
use super::info::{
    ActionInfo, CounterInfo, HeaderType, LearnList, MeterInfo, ProfileInfo, RegisterInfo, TableInfo, TableIx,
    ValueSetInfo,
};
use super::layout::{Field, Header, Named, Slot, Stack};
use super::marks::Mark;
use super::ops::{ActionTargets, ChecksumOp, HashOp, KeyPart, Lookahead, Op, Select, TableRuntime};
use super::steps::Steps;
use super::target::Target;
use super::tiering::TieredCode;
use super::tree::{Slow, SlowExtract};
use std::collections::HashSet;

/// The default action of a table in the program.
#[derive(Debug, Clone, Default)]
pub(crate) struct DefaultAction {
    pub call: Option<ActionCall>,
    /// The control plane can change neither the action nor its arguments.
    pub fixed: bool,
}

/// The fields of v1model's standard metadata that the switch itself reads and writes; `None` if the program does not
/// have one. They have v1model's names, except for the two global timestamps (`…_ts`).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StdMeta {
    pub ingress_port: Option<Field>,
    pub egress_spec: Option<Field>,
    pub egress_port: Option<Field>,
    pub packet_length: Option<Field>,
    pub parser_error: Option<Field>,
    pub checksum_error: Option<Field>,
    pub ingress_ts: Option<Field>,
    pub egress_ts: Option<Field>,
    pub mcast_grp: Option<Field>,
    pub egress_rid: Option<Field>,
    pub instance_type: Option<Field>,
    pub priority: Option<Field>,
    pub qid: Option<Field>,
    /// The next four fields are present all or none, as in BMv2.
    pub enq_timestamp: Option<Field>,
    pub enq_qdepth: Option<Field>,
    pub deq_timedelta: Option<Field>,
    pub deq_qdepth: Option<Field>,
}

impl StdMeta {
    /// Fields written whenever a packet enters egress.
    pub(crate) fn egress_fields(&self) -> impl Iterator<Item = Field> {
        [self.egress_port, self.egress_spec, self.packet_length, self.enq_timestamp].into_iter().flatten()
    }

    /// Fields with queueing metadata, written for packets that were queued.
    pub(crate) fn queueing_fields(&self) -> impl Iterator<Item = Field> {
        [self.enq_qdepth, self.deq_timedelta, self.deq_qdepth, self.qid].into_iter().flatten()
    }
}

/// The values of `standard_metadata.instance_type`, which tells how a packet came about. The numbers are BMv2's.
pub(crate) mod instance {
    pub(crate) const NORMAL: u64 = 0;
    pub(crate) const INGRESS_CLONE: u64 = 1;
    pub(crate) const EGRESS_CLONE: u64 = 2;
    pub(crate) const RECIRCULATED: u64 = 4;
    pub(crate) const REPLICATION: u64 = 5;
    pub(crate) const RESUBMITTED: u64 = 6;
}

/// Slots through which the program requests a clone, digest, resubmission or recirculation; 0 means no request. Only
/// those that the program uses exist.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RequestSlots {
    /// Index of a field list in the upper bits, then [`CLONE_REQUESTED`](super::replication::CLONE_REQUESTED), and the
    /// session in the lower 15 bits.
    pub clone: Option<Slot>,
    /// Index of a learn list, plus 1.
    pub learn: Option<Slot>,
    /// Index of a field list, plus 1.
    pub resubmit: Option<Slot>,
    /// Index of a field list, plus 1.
    pub recirculate: Option<Slot>,
    /// Not a request: 1 while a clone from ingress is parsed again, so that it skips ingress.
    pub cloned: Option<Slot>,
}

impl RequestSlots {
    /// The slots that exist.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> {
        [self.clone, self.learn, self.resubmit, self.recirculate, self.cloned].into_iter().flatten()
    }
}

/// The numbers of the parser errors that the target itself raises.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ParserErrors {
    pub packet_too_short: u64,
    pub stack_out_of_bounds: u64,
    pub header_too_short: u64,
    pub timeout: u64,
    pub invalid_argument: u64,
}

/// A program, compiled from BMv2 JSON. Immutable; any number of [`Dataplane`](super::Dataplane)s may run it.
#[derive(Debug, Default)]
pub struct Program {
    pub(crate) tables: Vec<TableInfo>,
    pub(crate) actions: Vec<ActionInfo>,
    pub(crate) counters: Vec<CounterInfo>,
    pub(crate) meters: Vec<MeterInfo>,
    /// For each register: whether packets both read and write it.
    pub(crate) shared_registers: Box<[bool]>,
    pub(crate) registers: Vec<RegisterInfo>,
    pub(crate) value_sets: Vec<ValueSetInfo>,
    pub(crate) profiles: Vec<ProfileInfo>,
    pub(crate) header_types: Vec<HeaderType>,
    /// For each table: the parts of its key, and the key's width in bits.
    pub(crate) keys: Vec<(Vec<KeyPart>, u32)>,
    /// For each table: its default action.
    pub(crate) defaults: Vec<DefaultAction>,
    /// For each table: the entries that the program gives it.
    pub(crate) const_entries: Vec<Vec<EntrySpec>>,

    pub(crate) code: Vec<Op>,
    /// The instruction at which a received packet starts.
    pub(crate) start: u32,
    /// The instruction at which a packet restarts after `Resubmit` and `Recirculate`. Preserved fields are not 0 then.
    pub(crate) restart: u32,
    /// The instruction at which copies of `CloneIngress` start.
    pub(crate) reparse: u32,
    /// Fields that a cloned, resubmitted or recirculated packet preserves.
    pub(crate) field_lists: Vec<Vec<Field>>,
    /// The fields that each call of `digest` sends.
    pub(crate) learn_lists: Vec<LearnList>,
    pub(crate) requests: RequestSlots,
    pub(crate) headers: Vec<Header>,
    /// Headers in the order in which they are emitted.
    pub(crate) emitted_headers: Vec<usize>,
    pub(crate) selects: Vec<Select>,
    /// The operands of `Apply` and `ApplyVia`. The optimizer may make several for one table.
    pub(crate) action_targets: Vec<ActionTargets>,
    pub(crate) lookaheads: Vec<Lookahead>,
    pub(crate) stacks: Vec<Stack>,
    /// Operations that are evaluated from their expression trees.
    pub(crate) slow: Vec<Slow>,
    pub(crate) slow_extracts: Vec<SlowExtract>,
    /// The algorithms and inputs of hashes and checksums.
    pub(crate) calcs: Vec<Calc>,
    pub(crate) calc_names: Vec<String>,
    pub(crate) hashes: Vec<HashOp>,
    pub(crate) checksums: Vec<ChecksumOp>,
    /// For each table: what a lookup needs at run time.
    pub(crate) table_runtimes: Vec<TableRuntime>,
    /// The fields of v1model's standard metadata.
    pub(crate) std_meta: StdMeta,
    pub(crate) errors: ParserErrors,
    /// Number of slots of fields and validity bits. They come first and are 0 when a packet starts.
    pub(crate) field_slot_count: usize,
    /// Number of all slots, including parameters, constants and temporaries.
    pub(crate) slot_count: usize,
    /// 1 after the program has called `exit`.
    pub(crate) exit_slot: Slot,
    /// Iterations of loops in actions so far.
    pub(crate) loop_count_slot: Slot,
    /// The parser error; 0 for none.
    pub(crate) parser_error_slot: Slot,
    /// 1 if a checksum was wrong.
    pub(crate) checksum_error_slot: Slot,
    /// Slots that hold constants.
    pub(crate) constants: Vec<(Slot, u64)>,
    /// The layout in which the flow cache keeps the results of a flow's lookups and hashes for its next packet.
    pub(crate) steps: Steps,
    /// The machine code, once it exists.
    pub(crate) native: TieredCode,
    /// The frequent ways through the code, which get faster machine code of their own. The workers add to them.
    pub(crate) hot_paths: HotPaths,
    /// The target that the program was compiled for.
    pub(crate) target: Target,
    /// The operands of `Mark`, for traces and counts of hits.
    pub(crate) marks: Vec<Mark>,
    /// Values that a trace shows when they change.
    pub(crate) names: Vec<Named>,
}

impl Program {
    /// The target that the program was compiled for.
    pub fn target(&self) -> Target {
        self.target
    }

    /// The instructions at which packets start or continue, in ascending order.
    pub(crate) fn entry_points(&self) -> Vec<u32> {
        let mut entry_points = vec![self.start, self.restart, self.reparse];
        entry_points.extend(self.copy_entry_points());
        entry_points.sort_unstable();
        entry_points.dedup();
        entry_points
    }

    /// The instructions at which copies continue, with the slots of their packet. Queued packets continue after a
    /// `ToEgress`, which has no entry point: they are rare, and interpreted.
    pub(crate) fn copy_entry_points(&self) -> impl Iterator<Item = u32> {
        self.code.iter().filter_map(|op| match op {
            Op::Multicast { t: target } | Op::Cloned { t: target } | Op::CloneEgress { t: target } => Some(*target),
            _ => None,
        })
    }

    /// Maximum length of all emitted headers.
    pub(crate) fn max_header_bytes(&self) -> usize {
        self.emitted_headers.iter().map(|header| self.headers[*header].longest_bytes()).sum()
    }

    /// Slots that are 0 at `start`: all fields, except for those that the switch sets.
    pub(crate) fn zero_at_start(&self) -> Vec<Slot> {
        let set_by_switch = [self.std_meta.ingress_port, self.std_meta.packet_length, self.std_meta.ingress_ts];
        let is_set = |slot: Slot| set_by_switch.iter().flatten().any(|field| field.slot == slot);
        (0..self.field_slot_count as Slot).filter(|slot| !is_set(*slot)).collect()
    }

    /// Slots that are 0 at `restart`, where preserved fields may have any value. `None` if no packet restarts.
    pub(crate) fn zero_at_restart(&self) -> Option<Vec<Slot>> {
        if self.requests.resubmit.is_none() && self.requests.recirculate.is_none() {
            return None;
        }

        let preserved = self.field_lists.iter().flatten();
        let may_be_set: HashSet<Slot> = preserved.chain(&self.std_meta.instance_type).flat_map(Field::slots).collect();
        let mut slots = self.zero_at_start();
        slots.retain(|slot| !may_be_set.contains(slot));
        Some(slots)
    }

    /// The tables, including those that p4c generates from plain statements (they have no key and cannot be changed).
    pub fn tables(&self) -> &[TableInfo] {
        &self.tables
    }

    /// The actions, in the order of the JSON.
    pub fn actions(&self) -> &[ActionInfo] {
        &self.actions
    }

    /// The counters, including direct ones.
    pub fn counters(&self) -> &[CounterInfo] {
        &self.counters
    }

    /// The meters, including direct ones.
    pub fn meters(&self) -> &[MeterInfo] {
        &self.meters
    }

    /// The register arrays.
    pub fn registers(&self) -> &[RegisterInfo] {
        &self.registers
    }

    /// The parser's value sets.
    pub fn value_sets(&self) -> &[ValueSetInfo] {
        &self.value_sets
    }

    /// The action profiles and selectors.
    pub fn profiles(&self) -> &[ProfileInfo] {
        &self.profiles
    }

    /// The types of the headers, without those of metadata.
    pub fn header_types(&self) -> &[HeaderType] {
        &self.header_types
    }

    /// The learn lists of digests, in the order of the JSON.
    pub fn learn_lists(&self) -> &[LearnList] {
        &self.learn_lists
    }

    /// The table of this name.
    pub fn table_by_name(&self, name: &str) -> Option<TableIx> {
        self.tables.iter().position(|table| table.name == name).map(TableIx)
    }
}
