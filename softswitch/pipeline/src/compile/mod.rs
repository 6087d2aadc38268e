//! The compiler: from the JSON that p4c writes for BMv2, P4's reference switch, to a [`Program`]. It runs once, when a
//! switch is given a program.
//!
//! ```text
//!   layout: each field gets slots (64-bit words in one array, which holds all data of a packet)
//!     ─▶ read_…: calculations, actions, tables, counters, meters, registers
//!     ─▶ gen_…:  parser, checksum verification, ingress, egress, checksum update, deparser
//!     ─▶ optimize ─▶ check ─▶ machine code
//! ```
//!
//! A `read_…` method takes a declaration from the JSON. A `gen_…` method appends instructions to the one list of code.
//! Its jumps go to *labels*, which [`Compiler::finish`] replaces by positions. A `mark_…` method adds an instruction
//! for traces, and does nothing in an ordinary program.
//!
//! The modules add methods to [`Compiler`], each for its part of the JSON. Those for expressions add them to
//! [`Builder`]. Throughout, `context` is the name of the JSON's object that an error is reported for.

mod actions;
mod arrays;
mod builder;
mod calcs;
mod check;
mod conditions;
mod control;
mod copies;
mod entries;
mod expr;
mod headers;
mod marks;
mod operators;
mod optimize;
mod parser;
mod partial_headers;
mod primitives;
mod profiles;
mod refs;
mod select;
mod tables;
mod types;
mod values;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde_json::Value;

use self::actions::Action;
use self::arrays::{Register, shared_registers};
use self::builder::{Builder, Label};
use self::calcs::ChecksumStage;
use self::control::TableLabels;
use self::expr::{Param, Scope};
use crate::error::LoadError;
use crate::layout::{Field, Layout, Slot};
use crate::marks::Marking;
use crate::ops::{ActionCode, ActionTargets, Op, TableAction, TableRuntime};
use crate::program::{Program, StdMeta};
use crate::steps::Steps;
use crate::target::Target;
use crate::tiering::TieredCode;
use crate::{json, native};

const MAX_JSON_BYTES: usize = 64 << 20;

/// The state of one compilation. A map named `…_names` or `…_ids` gives an object's index in its list of the program.
struct Compiler<'a> {
    /// The whole JSON.
    root: &'a Value,
    builder: Builder,
    /// The result so far.
    program: Program,
    actions: Vec<Action<'a>>,
    action_ids: HashMap<u32, usize>,
    calc_names: HashMap<String, usize>,
    counter_names: HashMap<String, usize>,
    meter_names: HashMap<String, usize>,
    registers: HashMap<String, Register>,
    field_list_ids: HashMap<u64, usize>,
    learn_list_ids: HashMap<u64, usize>,
    table_names: HashMap<String, usize>,
    value_set_names: HashMap<String, usize>,
    /// The parser value sets that a `select` has used so far. That tells the widths of their members' fields.
    sets_with_widths: HashSet<usize>,
    profile_names: HashMap<String, usize>,
    /// The hash calculation of each profile with a selector.
    profile_hashes: Vec<Option<u16>>,
    /// The slot and width of the field for the colour, for each table with a direct meter.
    meter_targets: HashMap<usize, (Slot, u8)>,
    /// The code after a lookup, for each table that is looked up.
    table_labels: HashMap<usize, TableLabels>,
    /// The end of the stage that is being generated: parser, then ingress, then egress.
    stage_end: Label,
}

impl Program {
    /// Compiles the output of `p4c-bm2-ss` for v1model (BMv2 JSON 2.x).
    ///
    /// # Errors
    /// [`LoadError`] names the malformed or unsupported part. A program is never loaded in part.
    pub fn compile(json: &[u8]) -> Result<Arc<Self>, LoadError> {
        compile(json, Mode::MachineCode, Target::default())
    }

    /// As [`compile`](Self::compile), without optimisations: a reference for tests of the optimizer.
    ///
    /// # Errors
    /// As [`compile`](Self::compile).
    pub fn compile_plainly(json: &[u8]) -> Result<Arc<Self>, LoadError> {
        compile(json, Mode::Plain, Target::default())
    }

    /// As [`compile`](Self::compile), with target options. A program with [`Marking::Steps`] is slow.
    ///
    /// # Errors
    /// As [`compile`](Self::compile).
    pub fn compile_for(json: &[u8], target: Target) -> Result<Arc<Self>, LoadError> {
        compile(json, Mode::MachineCode, target)
    }

    /// As [`compile_for`](Self::compile_for), but leaves out the machine code, which takes most of the time. Workers
    /// interpret the program at first. After [`COMPILE_AFTER_PACKETS`](crate::COMPILE_AFTER_PACKETS) a thread generates
    /// the machine code, and they change to it. The results of packets are the same.
    ///
    /// # Errors
    /// As [`compile`](Self::compile).
    pub fn compile_tiered(json: &[u8], target: Target) -> Result<Arc<Self>, LoadError> {
        compile(json, Mode::Tiered, target)
    }
}

/// How far a program is compiled at load.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Not optimised, and always interpreted.
    Plain,
    /// Optimised, and interpreted until it has machine code.
    Tiered,
    /// Optimised, and translated to machine code at once.
    MachineCode,
}

fn compile(json: &[u8], mode: Mode, target: Target) -> Result<Arc<Program>, LoadError> {
    // A trace shows each statement, so none may be optimised away.
    let mode = if target.marking == Marking::Steps { Mode::Plain } else { mode };
    if json.len() > MAX_JSON_BYTES {
        return Err(LoadError::Json(format!("{} bytes; at most {MAX_JSON_BYTES} are read", json.len())));
    }
    let root: Value = serde_json::from_slice(json).map_err(|error| LoadError::Json(error.to_string()))?;

    let mut compiler = Compiler::new(&root, target)?;
    compiler.read_declarations()?;
    let start = compiler.gen_stages()?;
    let mut program = compiler.finish(start)?;

    if mode != Mode::Plain {
        optimize::optimize(&mut program);
        partial_headers::plan_partial_headers(&mut program);
    }
    check::check(&program)?;
    if mode != Mode::Plain {
        // This is the layout in which the flow cache keeps the results of lookups and hashes.
        program.steps = Steps::of(&program);
    }

    program.native = match mode {
        Mode::Plain => TieredCode::finished(None),
        Mode::Tiered => TieredCode::default(),
        Mode::MachineCode => TieredCode::finished(native::machine_code(&program)),
    };
    Ok(Arc::new(program))
}

impl<'a> Compiler<'a> {
    /// Lays out the headers, and the slots that the switch itself uses.
    fn new(root: &'a Value, target: Target) -> Result<Self, LoadError> {
        let mut layout = Layout::read(root)?;
        let mut program = Program { target, ..Program::default() };

        // These slots count as fields, so that they are 0 when a packet starts.
        program.parser_error_slot = layout.alloc(1, "program")?;
        program.checksum_error_slot = layout.alloc(1, "program")?;
        program.loop_count_slot = layout.alloc(1, "program")?;
        program.requests = copies::allocate_request_slots(root, &mut || layout.alloc(1, "program"))?;
        program.field_slot_count = layout.slot_count;

        // This one need not start as 0, because it is cleared whenever ingress or egress begins.
        program.exit_slot = layout.alloc(1, "program")?;
        program.header_types = types::header_types(root)?;

        let mut builder = Builder::new(layout);
        Ok(Self {
            root,
            stage_end: builder.new_label(),
            builder,
            program,
            actions: Vec::new(),
            action_ids: HashMap::new(),
            calc_names: HashMap::new(),
            counter_names: HashMap::new(),
            meter_names: HashMap::new(),
            registers: HashMap::new(),
            field_list_ids: HashMap::new(),
            learn_list_ids: HashMap::new(),
            table_names: HashMap::new(),
            value_set_names: HashMap::new(),
            sets_with_widths: HashSet::new(),
            profile_names: HashMap::new(),
            profile_hashes: Vec::new(),
            meter_targets: HashMap::new(),
            table_labels: HashMap::new(),
        })
    }

    /// Reads everything that the code refers to by name or id.
    fn read_declarations(&mut self) -> Result<(), LoadError> {
        self.program.std_meta = standard_metadata(&self.builder.layout)?;
        self.read_errors()?;
        self.read_value_sets()?;
        self.read_calculations()?;
        self.read_lists()?;
        self.read_actions()?;
        self.read_tables()?;
        self.read_arrays()
    }

    /// Generates the code of all stages of v1model, in the order in which a packet passes them. Returns its start.
    fn gen_stages(&mut self) -> Result<Label, LoadError> {
        let start = self.builder.label_here();
        let egress = self.builder.new_label();
        // A clone from ingress is parsed again, and then jumps here to skip ingress.
        let parsed_clone = self.builder.new_label();

        self.stage_end = self.builder.new_label();
        self.gen_parser()?;
        self.builder.place(self.stage_end);

        self.mark_part(|| "parser done; checksums are verified".to_owned());
        self.gen_after_parser(parsed_clone);
        self.gen_checksums(ChecksumStage::Verify)?;
        self.builder.emit(Op::ToIngress);

        self.gen_control("ingress")?;
        self.gen_after_ingress(egress)?;

        self.builder.place(egress);
        self.builder.egress_timestamp = self.program.std_meta.egress_ts.map(|field| field.slot);
        self.gen_control("egress")?;
        self.gen_after_egress(egress)?;
        self.builder.emit(Op::Leave);

        self.mark_part(|| "checksums are updated".to_owned());
        self.gen_checksums(ChecksumStage::Update)?;

        self.mark_part(|| "deparser".to_owned());
        self.gen_deparser()?;
        self.gen_end(egress, parsed_clone)?;
        Ok(start)
    }

    /// Generates ingress or egress.
    fn gen_control(&mut self, name: &str) -> Result<(), LoadError> {
        self.stage_end = self.builder.new_label();
        self.mark_part(|| name.to_owned());
        self.gen_pipeline(name)?;
        self.builder.place(self.stage_end);
        Ok(())
    }

    /// Generates the deparser's primitives, and reads the order of the headers.
    fn gen_deparser(&mut self) -> Result<(), LoadError> {
        let deparsers = json::list(self.root, "deparsers", "program")?;
        let Some(deparser) = json::find_named(deparsers, "deparser") else {
            return Err(LoadError::unknown("deparser", "deparser", "program"));
        };

        for primitive in json::list_or_empty(deparser, "primitives", "deparser")? {
            self.gen_primitive(primitive, &[], "deparser")?;
            self.builder.release_temps();
        }

        for name in json::list(deparser, "order", "deparser")? {
            let name = json::as_text(name, "header", "deparser")?;
            self.program.emitted_headers.push(self.builder.layout.header(name, "deparser")?);
        }
        Ok(())
    }

    /// Replaces all labels by positions, and moves the code into the program.
    fn finish(mut self, start: Label) -> Result<Program, LoadError> {
        self.builder.resolve_jumps()?;
        for select in &mut self.program.selects {
            for target in select.targets_mut() {
                *target = self.builder.position(Label(*target))?;
            }
            select.derive_narrow();
        }
        for index in 0..self.program.tables.len() {
            let table = self.table_runtime(index);
            let targets = self.action_targets(index, table.actions.len())?;
            self.program.table_runtimes.push(table);
            self.program.action_targets.push(targets);
        }
        self.name_slots();

        // Only the optimizer gives restarted and cloned packets code of their own.
        let Self { builder, mut program, .. } = self;
        program.start = builder.position(start)?;
        program.restart = program.start;
        program.reparse = program.start;

        program.constants = builder.constant_slots();
        program.code = builder.code;
        program.slow = builder.slow;
        program.slot_count = builder.layout.slot_count;
        program.headers = builder.layout.headers;
        program.stacks = builder.layout.stacks;
        program.shared_registers = shared_registers(&program);
        Ok(program)
    }

    fn table_runtime(&self, table: usize) -> TableRuntime {
        let info = &self.program.tables[table];
        let mut actions = Vec::new();
        for action in &info.actions {
            let action = &self.actions[action.0];
            actions.push(TableAction { param_base: action.param_base, param_words: action.param_words });
        }

        let indirect = self.indirect_runtime(info);
        if indirect.is_some() {
            // This is the no-op for empty groups.
            actions.push(TableAction { param_base: 0, param_words: 0 });
        }

        let (key, _bits) = self.program.keys[table].clone();
        TableRuntime { key, actions, meter: self.meter_targets.get(&table).copied(), indirect }
    }

    /// The positions of the code after a lookup. They are all 0 for a table that is never looked up.
    fn action_targets(&self, table: usize, action_count: usize) -> Result<ActionTargets, LoadError> {
        let mut targets = ActionTargets { actions: vec![ActionCode::default(); action_count].into(), no_action: 0 };
        if let Some(labels) = self.table_labels.get(&table) {
            for (target, action) in targets.actions.iter_mut().zip(&labels.actions) {
                target.on_hit = self.builder.position(action.on_hit)?;
                target.on_miss = self.builder.position(action.on_miss)?;
            }
            targets.no_action = self.builder.position(labels.no_action)?;
        }
        Ok(targets)
    }

    /// The names that are valid in an expression of an action with these parameters, or of another object without any.
    fn scope<'s>(&'s self, params: &'s [Param], context: &'s str) -> Scope<'s> {
        Scope { layout: &self.builder.layout, params, registers: &self.registers, context }
    }

    /// Converts an index into a list of `objects` to the 16 bits that an instruction has for it.
    fn index_as_u16(&self, index: usize, objects: &str) -> Result<u16, LoadError> {
        u16::try_from(index)
            .map_err(|_| LoadError::unsupported(format!("more than 65535 {objects}"), &self.builder.context))
    }
}

/// Finds the fields of v1model's metadata. The switch reads and writes each as one slot, so an optional field with
/// another width than 1 to 64 bits counts as absent.
fn standard_metadata(layout: &Layout) -> Result<StdMeta, LoadError> {
    let find = |header: &str, name: &str| layout.find_field(header, name).filter(fits_one_slot);
    let standard = |name: &str| find("standard_metadata", name);
    let intrinsic = |name: &str| find("intrinsic_metadata", name);
    let queueing = |name: &str| find("queueing_metadata", name);

    // BMv2 sets all of these or none.
    let mut queue_fields = ["enq_timestamp", "enq_qdepth", "deq_timedelta", "deq_qdepth"].map(queueing);
    if queue_fields.contains(&None) {
        queue_fields = [None; 4];
    }
    let [enq_timestamp, enq_qdepth, deq_timedelta, deq_qdepth] = queue_fields;

    Ok(StdMeta {
        ingress_port: Some(required_metadata(layout, "ingress_port")?),
        egress_spec: Some(required_metadata(layout, "egress_spec")?),
        egress_port: Some(required_metadata(layout, "egress_port")?),
        packet_length: standard("packet_length"),
        parser_error: standard("parser_error"),
        checksum_error: standard("checksum_error"),
        ingress_ts: intrinsic("ingress_global_timestamp"),
        egress_ts: intrinsic("egress_global_timestamp"),
        mcast_grp: intrinsic("mcast_grp"),
        egress_rid: intrinsic("egress_rid"),
        instance_type: standard("instance_type"),
        priority: intrinsic("priority"),
        qid: queueing("qid"),
        enq_timestamp,
        enq_qdepth,
        deq_timedelta,
        deq_qdepth,
    })
}

fn required_metadata(layout: &Layout, name: &str) -> Result<Field, LoadError> {
    let field = layout.field("standard_metadata", name, "program (is it for v1model?)")?;
    if !fits_one_slot(&field) {
        return Err(LoadError::unsupported(format!("a {name} of other than 1 to 64 bits"), "standard_metadata"));
    }
    Ok(field)
}

fn fits_one_slot(field: &Field) -> bool {
    (1..=64).contains(&field.width)
}
