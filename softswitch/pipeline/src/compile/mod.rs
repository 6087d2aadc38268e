//! The compiler: from BMv2 JSON to a [`Program`].
//!
//! ```text
//!   layout (headers → slots) → calculations, actions, tables, arrays → parser, checks, ingress, egress, updates → code
//! ```

mod actions;
mod builder;
mod calcs;
mod check;
mod control;
mod copies;
mod expr;
mod genbool;
mod genexpr;
mod headers;
mod marks;
mod optimize;
mod parser;
mod partial_headers;
mod primitives;
mod profiles;
mod refs;
mod select;
mod tables;
mod types;

use super::error::LoadError;
use super::layout::{Field, Layout, Slot};
use super::marks::Marking;
use super::numbers::ones;
use super::ops::{ActionTargets, NarrowSelect, Op, Select, SelectFrom, TableAction, TableRuntime};
use super::program::{Program, StdMeta};
use super::target::Target;
use super::tiering::TieredCode;
use super::tree::{LValue, Slow};
use actions::ActionSrc;
use builder::{Builder, Label};
use expr::Scope;
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

const MAX_JSON_BYTES: usize = 64 << 20;

/// The targets of a table: the code (after a hit, after a miss) of each action, and of a miss without an action.
type TableTargets = (Vec<(Label, Label)>, Label);

struct Compiler<'a> {
    root: &'a Value,
    b: Builder,
    out: Program,
    actions: Vec<ActionSrc<'a>>,
    action_ids: HashMap<u32, usize>,
    calc_names: HashMap<String, usize>,
    counter_names: HashMap<String, usize>,
    meter_names: HashMap<String, usize>,
    register_names: HashMap<String, (u16, u32)>,
    field_list_ids: HashMap<u64, usize>,
    learn_list_ids: HashMap<u64, usize>,
    table_names: HashMap<String, usize>,
    vset_names: HashMap<String, usize>,
    /// Value sets with member widths that are known from a `select`.
    sets_with_widths: HashSet<usize>,
    profile_names: HashMap<String, usize>,
    /// The hash calculation of each profile with a selector.
    profile_hashes: Vec<Option<u16>>,
    meter_targets: HashMap<usize, (Slot, u8)>,
    table_ways: Vec<Option<TableTargets>>,
    /// The end of the current block: parser, then ingress, then egress.
    end: Label,
    /// 1 after the program has called `exit`.
    exit_slot: Slot,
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
    /// interpret the program at first. After [`COMPILE_AFTER_PACKETS`](super::COMPILE_AFTER_PACKETS) a thread generates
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
    MachineCode,
}

fn compile(json: &[u8], mode: Mode, target: Target) -> Result<Arc<Program>, LoadError> {
    // A trace shows each statement, so none may be optimised away.
    let mode = if target.marking == Marking::Steps { Mode::Plain } else { mode };
    let optimize = mode != Mode::Plain;
    if json.len() > MAX_JSON_BYTES {
        return Err(LoadError::Json(format!("{} bytes; at most {MAX_JSON_BYTES} are read", json.len())));
    }
    let root: Value = serde_json::from_slice(json).map_err(|e| LoadError::Json(e.to_string()))?;
    let mut layout = Layout::read(&root)?;
    let error_slot = layout.alloc(1, "program")?;
    let checksum_slot = layout.alloc(1, "program")?;
    let loop_slot = layout.alloc(1, "program")?;
    let asked = copies::allocate_request_slots(&root, &mut || layout.alloc(1, "program"))?;
    let field_slots = layout.slots;
    let mut b = Builder::new(layout);
    let end = b.label();
    let exit_slot = b.layout.alloc(1, "program")?;
    let mut c = Compiler {
        root: &root,
        b,
        out: Program {
            target,
            field_slots,
            exit_slot,
            error_slot,
            checksum_slot,
            loop_slot,
            requests: asked,
            header_types: types::header_types(&root)?,
            ..Program::default()
        },
        actions: Vec::new(),
        action_ids: HashMap::new(),
        calc_names: HashMap::new(),
        counter_names: HashMap::new(),
        meter_names: HashMap::new(),
        register_names: HashMap::new(),
        field_list_ids: HashMap::new(),
        learn_list_ids: HashMap::new(),
        table_names: HashMap::new(),
        vset_names: HashMap::new(),
        sets_with_widths: HashSet::new(),
        profile_names: HashMap::new(),
        profile_hashes: Vec::new(),
        meter_targets: HashMap::new(),
        table_ways: Vec::new(),
        end,
        exit_slot,
    };
    c.read_std_meta()?;
    c.read_errors()?;
    c.read_value_sets()?;
    c.read_calculations()?;
    c.read_lists()?;
    c.read_actions()?;
    c.read_tables()?;
    c.generate()?;
    let mut out = c.out;
    if optimize {
        optimize::optimize(&mut out);
        partial_headers::plan_partial_headers(&mut out);
    }
    check::check(&out)?;
    if optimize {
        out.steps = super::steps::Steps::of(&out);
    }
    out.native = match mode {
        Mode::Plain => TieredCode::finished(None),
        Mode::Tiered => TieredCode::default(),
        Mode::MachineCode => TieredCode::finished(super::native::machine_code(&out)),
    };
    Ok(Arc::new(out))
}

impl Compiler<'_> {
    /// The names that are valid in an expression of this object.
    fn scope<'s>(&'s self, params: &'s [(Slot, u32)], ctx: &'s str) -> Scope<'s> {
        Scope { layout: &self.b.layout, params, registers: &self.register_names, ctx }
    }

    fn read_std_meta(&mut self) -> Result<(), LoadError> {
        let l = &self.b.layout;
        let need = |f: &str| -> Result<Field, LoadError> {
            let field = l.field("standard_metadata", f, "program (is it for v1model?)")?;
            // The machine reads and writes these fields as words.
            let other = || LoadError::unsupported(format!("a {f} of other than 1 to 64 bits"), "standard_metadata");
            if field.needs_two_slots() || field.width == 0 { Err(other()) } else { Ok(field) }
        };
        let narrow = |f: Option<Field>| f.filter(|f| !f.needs_two_slots() && f.width > 0);
        let std = |f: &str| narrow(l.find("standard_metadata", f));
        let intrinsic = |f: &str| narrow(l.find("intrinsic_metadata", f));
        let queueing = |f: &str| narrow(l.find("queueing_metadata", f));
        let queue = ["enq_timestamp", "enq_qdepth", "deq_timedelta", "deq_qdepth"].map(queueing);
        // BMv2 sets all of them or none.
        let [enq_timestamp, enq_qdepth, deq_timedelta, deq_qdepth] =
            if queue.iter().all(Option::is_some) { queue } else { [None; 4] };
        self.out.std = StdMeta {
            ingress_port: Some(need("ingress_port")?),
            egress_spec: Some(need("egress_spec")?),
            egress_port: Some(need("egress_port")?),
            packet_length: std("packet_length"),
            parser_error: std("parser_error"),
            checksum_error: std("checksum_error"),
            ingress_ts: intrinsic("ingress_global_timestamp"),
            egress_ts: intrinsic("egress_global_timestamp"),
            mcast_grp: intrinsic("mcast_grp"),
            egress_rid: intrinsic("egress_rid"),
            instance_type: std("instance_type"),
            priority: intrinsic("priority"),
            qid: queueing("qid"),
            enq_timestamp,
            enq_qdepth,
            deq_timedelta,
            deq_qdepth,
        };
        Ok(())
    }

    fn generate(&mut self) -> Result<(), LoadError> {
        let [start, parsed, routed, egress, leaving, cloned] = std::array::from_fn(|_| self.b.label());
        self.b.place(start);
        self.end = parsed;
        self.gen_parser()?;
        self.b.place(parsed);
        self.mark_part(|| "parser done; checksums are verified".to_owned());
        self.gen_after_parser(cloned);
        self.gen_checksums(true)?;
        self.b.emit(Op::ToIngress);
        self.end = routed;
        self.mark_part(|| "ingress".to_owned());
        self.gen_pipeline("ingress")?;
        self.b.place(routed);
        self.gen_after_ingress(egress)?;
        self.b.place(egress);
        self.b.egress_ts = self.out.std.egress_ts.map(|f| f.slot);
        self.end = leaving;
        self.mark_part(|| "egress".to_owned());
        self.gen_pipeline("egress")?;
        self.b.place(leaving);
        self.gen_after_egress(egress)?;
        self.b.emit(Op::Leave);
        self.mark_part(|| "checksums are updated".to_owned());
        self.gen_checksums(false)?;
        self.mark_part(|| "deparser".to_owned());
        self.gen_deparser()?;
        self.gen_end(egress, cloned)?;
        self.out.consts = self.b.finish()?;
        self.resolve()?;
        self.name_slots();
        self.out.start = self.b.at(start)?;
        (self.out.restart, self.out.reparse) = (self.out.start, self.out.start);
        self.out.code = std::mem::take(&mut self.b.code);
        self.out.slots = self.b.layout.slots;
        self.out.headers = std::mem::take(&mut self.b.layout.headers);
        self.out.stacks = std::mem::take(&mut self.b.layout.stacks);
        self.out.slow = std::mem::take(&mut self.b.slow);
        self.out.shared_registers = shared_registers(&self.out);
        Ok(())
    }

    /// Generates the deparser's primitives, and reads the order of the headers.
    fn gen_deparser(&mut self) -> Result<(), LoadError> {
        use super::json;
        let all = json::list(self.root, "deparsers", "program")?;
        let d = all.iter().find(|d| d.get("name").and_then(Value::as_str) == Some("deparser"));
        let d = d.ok_or_else(|| LoadError::unknown("deparser", "deparser", "program"))?;
        for p in json::list_or_empty(d, "primitives", "deparser")? {
            self.gen_primitive(p, &[], "deparser")?;
            self.b.release();
        }
        for h in json::list(d, "order", "deparser")? {
            let h = self.b.layout.header(json::as_text(h, "header", "deparser")?, "deparser")?;
            self.out.deparse.push(h);
        }
        Ok(())
    }

    /// Resolves the labels in selects and tables.
    fn resolve(&mut self) -> Result<(), LoadError> {
        for s in &mut self.out.selects {
            s.default = self.b.at(Label(s.default))?;
            for (_, _, t) in &mut s.cases {
                *t = self.b.at(Label(*t))?;
            }
            s.narrow = narrow(s);
        }
        for (ix, ways) in self.table_ways.iter().enumerate() {
            let (key, _) = self.out.keys[ix].clone();
            let info = &self.out.tables[ix];
            let actions = info.actions.iter().map(|a| {
                let src = &self.actions[a.0];
                TableAction { param_base: src.base, param_words: src.words }
            });
            let meter = self.meter_targets.get(&ix).copied();
            let mut actions: Vec<TableAction> = actions.collect();
            let via = self.indirect_runtime(info, actions.len());
            if via.is_some() {
                actions.push(TableAction { param_base: 0, param_words: 0 });
            }
            let rt = TableRuntime { key, actions, meter, via };
            // A table that is not in any pipeline has no targets.
            let mut to = ActionTargets { actions: vec![(0, 0); rt.actions.len()].into_boxed_slice(), none: 0 };
            if let Some((ways, none)) = ways {
                for (to, (hit, miss)) in to.actions.iter_mut().zip(ways) {
                    *to = (self.b.at(*hit)?, self.b.at(*miss)?);
                }
                to.none = self.b.at(*none)?;
            }
            self.out.action_targets.push(to);
            self.out.table_rt.push(rt);
        }
        Ok(())
    }
}

/// The compact form for keys of at most 64 bits.
fn narrow(s: &Select) -> Option<NarrowSelect> {
    let mut left: u32 = s.parts.iter().map(|p| p.bits).sum();
    if left > 64 {
        return None;
    }
    let mut parts = Vec::new();
    for p in &s.parts {
        left -= p.bits;
        match p.from {
            SelectFrom::Slot { slot, width } => parts.push((slot, ones(width) as u64, left as u8)),
            SelectFrom::Lookahead { .. } => return None,
        }
    }
    // A case with a 1 beyond the key's width never matches.
    let cases = s.cases.iter().filter(|(value, _, _)| value >> 64 == 0);
    let cases = cases.map(|(value, mask, t)| (*value as u64, *mask as u64, *t)).collect();
    Some(NarrowSelect { parts: parts.into_boxed_slice(), cases })
}

/// For each register, whether packets both read and write it.
fn shared_registers(p: &Program) -> Box<[bool]> {
    let mut touched = vec![[false; 2]; p.registers.len()];
    let mut touch = |reg: u16, write: bool| touched[usize::from(reg)][usize::from(write)] = true;
    for op in &p.code {
        match op {
            Op::RegRead { reg, .. } => touch(*reg, false),
            Op::RegWrite { reg, .. } => touch(*reg, true),
            _ => {}
        }
    }
    for slow in &p.slow {
        match slow {
            Slow::RegRead { reg, .. } => touch(*reg, false),
            Slow::Assign { to: LValue::Register { reg, .. }, .. } => touch(*reg, true),
            _ => {}
        }
    }
    touched.into_iter().map(|t| t == [true; 2]).collect()
}
