//! Specialisation of the code for known slot values; see the parent module.

use super::super::super::effects::{Access, header};
use super::super::super::folding::{BranchPrediction, KnownValues, condition, fold, implied_value, predict_branch};
use super::super::super::layout::{MAX_SLOTS, Slot};
use super::super::super::liveness::Liveness;
use super::super::super::ops::{ActionTargets, Op, Select};
use super::super::super::program::Program;
use super::survey::{block_starts, count_branch_reads, max_bits};
use std::collections::{BTreeMap, HashMap, VecDeque};

/// Limits of specialisation: (number of copies, minimum branches). Below this number of copies of a code position, a
/// further copy is made only for known values of slots that at least this many branches read. Beyond the last limit,
/// the only further copy is the one without known values. More copies do not make packets faster, but each one slows
/// down loading.
const COPY_LIMITS: [(u32, u32); 3] = [(4, 1), (8, 3), (16, 6)];
/// Maximum growth of the code: this factor, plus this number of instructions.
const MAX_GROWTH: (usize, usize) = (32, 4096);
/// Maximum cases of a select that is replaced by comparisons.
const MAX_COMPARISONS: usize = 3;

struct Specializer<'a> {
    p: &'a Program,
    live: &'a Liveness,
    /// Starts of basic blocks: positions reached by anything but the previous instruction.
    leaders: Vec<bool>,
    /// Number of branches that read each slot. A slot that none reads is not worth a copy.
    decides: Vec<u32>,
    /// Maximum number of bits in each slot.
    bits: Vec<u8>,
    consts: HashMap<Slot, u64>,
    by_value: HashMap<u64, Slot>,
    new_consts: Vec<(Slot, u64)>,
    slots: usize,

    /// The label of each copy; a label is an index into `places`.
    labels: BTreeMap<(u32, KnownValues), u32>,
    copies: HashMap<u32, u32>,
    places: Vec<Option<u32>>,
    todo: VecDeque<(u32, KnownValues, u32)>,
    code: Vec<Op>,
    selects: Vec<Select>,
    ways: Vec<ActionTargets>,
}

pub(super) fn specialize(p: &mut Program, live: &Liveness) {
    let mut s = Specializer {
        leaders: block_starts(p),
        decides: count_branch_reads(p),
        bits: max_bits(p),
        consts: p.consts.iter().copied().collect(),
        by_value: p.consts.iter().map(|(s, v)| (*v, *s)).collect(),
        new_consts: Vec::new(),
        slots: p.slots,
        labels: BTreeMap::new(),
        copies: HashMap::new(),
        places: Vec::new(),
        todo: VecDeque::new(),
        code: Vec::new(),
        selects: Vec::new(),
        ways: Vec::new(),
        p,
        live,
    };
    let zeros = |slots: Vec<Slot>| KnownValues(slots.into_iter().map(|s| (s, 0)).collect());
    let fresh = s.label(p.start, &zeros(p.zero_at_start()));
    let again = p.zero_at_restart().map(|slots| s.label(p.restart, &zeros(slots)));
    let copy = p.requests.cloned.map(|cloned| {
        let mut facts = zeros(p.zero_at_start());
        facts.0.insert(cloned, 1);
        s.label(p.reparse, &facts)
    });
    while let Some((pc, facts, label)) = s.todo.pop_front() {
        if s.places[label as usize].is_none() {
            s.block(pc, facts, label);
        }
    }
    let Specializer { mut code, mut selects, mut ways, places, new_consts, slots, .. } = s;
    // Every label has a position, because `enter` queues each one for generation.
    let place = |t: &mut u32| *t = places[*t as usize].unwrap_or(0);
    code.iter_mut().filter_map(Op::target).for_each(place);
    ways.iter_mut().flat_map(ActionTargets::targets).for_each(place);
    for s in &mut selects {
        s.targets(&mut |t| place(t));
        s.narrow = super::super::narrow(s);
    }
    let [start, restart, reparse] =
        [Some(fresh), again, copy].map(|l| places[l.unwrap_or(fresh) as usize].unwrap_or(0));
    (p.start, p.restart, p.reparse) = (start, restart, reparse);
    (p.code, p.selects, p.action_targets, p.slots) = (code, selects, ways, slots);
    p.consts.extend(new_consts);
}

impl Specializer<'_> {
    /// The label of the code at `pc` for these known values. Queues its generation if it does not exist.
    fn label(&mut self, pc: u32, facts: &KnownValues) -> u32 {
        self.enter(pc, facts).0
    }

    /// The label, and the subset of the known values that it assumes, because other paths may lead there, too.
    fn enter(&mut self, pc: u32, facts: &KnownValues) -> (u32, KnownValues) {
        // The more copies exist, the more branches a known value must decide to justify another one.
        let full = self.code.len() > self.p.code.len() * MAX_GROWTH.0 + MAX_GROWTH.1;
        let copies = if full { u32::MAX } else { self.copies.get(&pc).copied().unwrap_or(0) };
        let least = COPY_LIMITS.iter().find(|(n, _)| copies < *n).map_or(u32::MAX, |(_, least)| *least);
        let worth = |s: Slot| self.decides[usize::from(s)] >= least && self.live.before(pc).contains(s);
        let known = KnownValues(facts.0.iter().filter(|(s, _)| worth(**s)).map(|(s, v)| (*s, *v)).collect());
        if let Some(l) = self.labels.get(&(pc, known.clone())) {
            return (*l, known);
        }
        let label = self.places.len() as u32;
        self.places.push(None);
        *self.copies.entry(pc).or_default() += 1;
        self.labels.insert((pc, known.clone()), label);
        self.todo.push_back((pc, known.clone(), label));
        (label, known)
    }

    /// Generates code from `pc` until it ends or reaches generated code.
    fn block(&mut self, mut pc: u32, mut facts: KnownValues, label: u32) {
        self.places[label as usize] = Some(self.code.len() as u32);
        loop {
            let op = self.p.code[pc as usize];
            let Some(next) = self.step(op, pc, &mut facts) else { return };
            pc = next;
            if self.leaders[pc as usize] {
                let (label, known) = self.enter(pc, &facts);
                if self.places[label as usize].is_some() {
                    self.code.push(Op::Jmp { t: label });
                    return;
                }
                self.places[label as usize] = Some(self.code.len() as u32);
                facts = known;
            }
        }
    }

    /// Generates one instruction. Returns the position of the next one, if the code continues.
    fn step(&mut self, op: Op, pc: u32, facts: &mut KnownValues) -> Option<u32> {
        let consts = &self.consts;
        let get = |s: Slot| facts.0.get(&s).or_else(|| consts.get(&s)).copied();
        let mut op = op;
        match op {
            Op::Jmp { t } => return Some(t),
            Op::Select { ix } => return self.select(ix, facts),
            Op::Apply { t, ways } | Op::ApplyVia { t, ways } => {
                self.remove_written(&op, facts);
                let old = self.p.action_targets[ways as usize].clone();
                let mut new = old;
                for t in new.targets() {
                    *t = self.label(*t, facts);
                }
                let ways = self.ways.len() as u32;
                self.ways.push(new);
                let via = matches!(op, Op::ApplyVia { .. });
                self.code.push(if via { Op::ApplyVia { t, ways } } else { Op::Apply { t, ways } });
                return None;
            }
            Op::ToIngress => {
                let [error, checksum] = [self.p.error_slot, self.p.checksum_slot].map(get);
                self.emit(op, facts);
                for (f, v) in [(self.p.std.parser_error, error), (self.p.std.checksum_error, checksum)] {
                    if let (Some(f), Some(0)) = (f, v) {
                        facts.0.insert(f.slot, 0);
                    }
                }
                facts.0.insert(self.p.exit_slot, 0);
                return Some(pc + 1);
            }
            Op::ToEgress => {
                self.emit(op, facts);
                facts.0.insert(self.p.exit_slot, 0);
                return Some(pc + 1);
            }
            Op::Multicast { .. } | Op::Cloned { .. } | Op::CloneEgress { .. } => {
                self.remove_written(&op, facts);
                // The requests of the original packet do not apply to its copies.
                let mut there = facts.clone();
                there.0.extend(self.p.requests.slots().chain([self.p.exit_slot]).map(|s| (s, 0)));
                if let Some(t) = op.target() {
                    *t = self.label(*t, &there);
                }
                self.code.push(op);
                return if op.ends() { None } else { Some(pc + 1) };
            }
            Op::AddHeader { h } => {
                let h = &self.p.headers[usize::from(h)];
                let valid = get(h.valid);
                if valid == Some(1) {
                    return Some(pc + 1);
                }
                self.emit(op, facts);
                facts.0.insert(h.valid, 1);
                if valid == Some(0) {
                    header(h, Access::Write, &mut |s, _| {
                        facts.0.insert(s, 0);
                    });
                }
                return Some(pc + 1);
            }
            Op::RemoveHeader { h } => {
                let valid = self.p.headers[usize::from(h)].valid;
                if get(valid) != Some(0) {
                    self.emit(op, facts);
                    facts.0.insert(valid, 0);
                }
                return Some(pc + 1);
            }
            Op::End => {
                self.code.push(op);
                return None;
            }
            _ => {}
        }
        if let Some((d, v)) = fold(&op, &get) {
            // A value that the slot already has is not written.
            if get(d) != Some(v) {
                match self.constant(v) {
                    Some(a) => self.code.push(Op::Copy { d, a }),
                    None => self.code.push(op),
                }
                facts.0.insert(d, v);
            }
            return Some(pc + 1);
        }
        match predict_branch(&op, &get) {
            BranchPrediction::Taken => return op.target().map(|t| *t),
            BranchPrediction::Passed => return Some(pc + 1),
            BranchPrediction::Open => {}
        }
        let Some(t) = op.target().copied() else {
            if let Op::Mov { d, a, w } = op
                && self.bits[usize::from(a)] <= w
            {
                op = Op::Copy { d, a };
            }
            self.emit(op, facts);
            return Some(pc + 1);
        };
        // A branch, or a parser instruction.
        let one_bit = condition(&op).is_some_and(|(_, a, _)| self.bits[usize::from(a)] == 1);
        let (yes, no) = (implied_value(&op, true, &get, one_bit), implied_value(&op, false, &get, one_bit));
        let error = get(self.p.error_slot);
        let mut there = facts.clone();
        self.remove_written(&op, facts);
        match op {
            Op::Extract { h, .. } => {
                // A failed extraction writes the error only.
                there.0.remove(&self.p.error_slot);
                facts.0.insert(self.p.headers[usize::from(h)].valid, 1);
            }
            _ => self.remove_written(&op, &mut there),
        }
        // Without a failure, the error is unchanged.
        facts.0.extend(error.map(|v| (self.p.error_slot, v)));
        there.0.extend(yes);
        let t = self.label(t, &there);
        if let Some(to) = op.target() {
            *to = t;
        }
        self.code.push(op);
        facts.0.extend(no);
        if op.ends() { None } else { Some(pc + 1) }
    }

    fn emit(&mut self, op: Op, facts: &mut KnownValues) {
        self.remove_written(&op, facts);
        self.code.push(op);
    }

    /// Removes the values that the instruction may change.
    fn remove_written(&self, op: &Op, facts: &mut KnownValues) {
        self.p.for_each_access(op, &mut |s, a| {
            if a != Access::Read {
                facts.0.remove(&s);
            }
        });
    }

    /// The slot of a constant; `None` if there are no slots left.
    fn constant(&mut self, v: u64) -> Option<Slot> {
        if let Some(s) = self.by_value.get(&v) {
            return Some(*s);
        }
        let s = Slot::try_from(self.slots).ok().filter(|_| self.slots < MAX_SLOTS)?;
        self.slots += 1;
        self.by_value.insert(v, s);
        self.consts.insert(s, v);
        self.new_consts.push((s, v));
        Some(s)
    }

    /// Removes the cases that cannot match. Returns the target if only one is left.
    fn select(&mut self, ix: u32, facts: &mut KnownValues) -> Option<u32> {
        let mut select = self.p.selects[ix as usize].clone();
        let Some(narrow) = &select.narrow else {
            select.targets(&mut |t| *t = self.label(*t, facts));
            self.push_select(select);
            return None;
        };
        // Mask of the key bits that are known, and their values.
        let (mut known, mut value) = (0, 0);
        for (slot, mask, shift) in &narrow.parts {
            // The bits between parts are always 0.
            known |= mask << shift;
            value |= facts.0.get(slot).map_or(0, |v| (v & mask) << shift);
        }
        known = !known;
        for (slot, mask, shift) in &narrow.parts {
            if facts.0.contains_key(slot) {
                known |= mask << shift;
            }
        }
        let (mut cases, mut default) = (Vec::new(), select.default);
        for (v, m, t) in &narrow.cases {
            if (v ^ value) & m & known != 0 {
                continue;
            }
            if m & !known == 0 {
                default = *t;
                break;
            }
            cases.push((*v, *m, *t));
        }
        if cases.is_empty() {
            return Some(default);
        }
        let parts = narrow.parts.clone();
        let fits: Vec<bool> =
            parts.iter().map(|(slot, mask, _)| u32::from(self.bits[usize::from(*slot)]) <= mask.count_ones()).collect();
        // The field values that follow from a matching case.
        let told = |v: u64, m: u64| {
            let whole = parts
                .iter()
                .zip(&fits)
                .filter(|((_, mask, shift), fits)| **fits && m & (mask << shift) == mask << shift);
            whole.map(|((slot, mask, shift), _)| (*slot, v >> shift & mask)).collect::<Vec<_>>()
        };
        // The field and value, if the unknown part of the case is exactly one whole field.
        let single = |v: u64, m: u64| {
            let open = m & !known;
            let (part, fits) = parts.iter().zip(&fits).find(|((_, mask, shift), _)| mask << shift == open)?;
            fits.then_some((part.0, v >> part.2 & part.1))
        };
        let chain: Option<Vec<(Slot, u64)>> = cases.iter().map(|(v, m, _)| single(*v, *m)).collect();
        let mut labels = Vec::new();
        for (v, m, t) in &cases {
            let mut there = facts.clone();
            there.0.extend(told(*v, *m));
            labels.push(self.label(*t, &there));
        }
        if let Some(chain) = chain.filter(|c| c.len() <= MAX_COMPARISONS) {
            let consts: Option<Vec<Slot>> = chain.iter().map(|(_, v)| self.constant(*v)).collect();
            if let Some(consts) = consts {
                for (((a, _), b), t) in chain.iter().zip(consts).zip(&labels) {
                    self.code.push(Op::BrEq { a: *a, b, t: *t });
                }
                return Some(default);
            }
        }
        select.cases = cases.iter().zip(labels).map(|((v, m, _), l)| (u128::from(*v), u128::from(*m), l)).collect();
        select.default = self.label(default, facts);
        self.push_select(select);
        None
    }

    fn push_select(&mut self, select: Select) {
        let ix = self.selects.len() as u32;
        self.selects.push(select);
        self.code.push(Op::Select { ix });
    }
}
