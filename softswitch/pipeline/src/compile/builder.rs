//! The code builder, into which the whole compiler emits instructions. It provides labels for jumps, and slots for
//! constants and intermediate values (*temporaries*).
//!
//! Instructions have no immediate operands and no registers. All their data is in *slots*, the 64-bit words of one
//! array, and a *wide* value has two consecutive ones. In an instruction, `d` is the destination slot, `a` an operand's
//! slot, `w` the width that the result is truncated to, and `t` the target of a jump.
//!
//! While code is emitted, that target is the number of a [`Label`]. [`Builder::resolve_jumps`] replaces the labels by
//! positions at the end, and removes needless jumps.

use std::collections::{HashMap, HashSet};

use crate::error::LoadError;
use crate::layout::{Layout, Slot};
use crate::ops::Op;
use crate::tree::Slow;

/// Maximum instructions of a compiled program.
const MAX_CODE: usize = 1 << 24;
/// Maximum length of a chain of jumps that is followed, because empty parser states can jump in a circle.
const MAX_JUMP_CHAIN: usize = 64;

/// A code position that may not be known yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Label(pub u32);

/// The code so far, and its slots.
pub(super) struct Builder {
    pub layout: Layout,
    pub code: Vec<Op>,
    /// The operations that no plain instruction can express, as expression trees for the interpreter. `Op::Slow` has an
    /// index into this list.
    pub slow: Vec<Slow>,
    /// Name of the object being compiled, for errors.
    pub context: String,
    /// The slot of `egress_global_timestamp`, from the start of the egress code on. A read of it must be preceded by an
    /// instruction that reads the clock.
    pub egress_timestamp: Option<Slot>,
    /// The position of each label, once it is placed.
    labels: Vec<Option<u32>>,
    /// The position of the label that was placed last.
    last_label_position: usize,
    constants: HashMap<u64, Slot>,
    wide_constants: HashMap<u128, Slot>,
    temps: TempPool,
    wide_temps: TempPool,
    /// The first slot of each temporary.
    temp_slots: HashSet<Slot>,
}

/// The temporaries of one size. They hold the intermediate values of one statement, and the next one reuses them.
#[derive(Default)]
struct TempPool {
    free: Vec<Slot>,
    used: Vec<Slot>,
}

impl TempPool {
    fn take(&mut self, layout: &mut Layout, slots: usize, context: &str) -> Result<Slot, LoadError> {
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None => layout.alloc(slots, context)?,
        };
        self.used.push(slot);
        Ok(slot)
    }

    fn release_all(&mut self) {
        self.free.append(&mut self.used);
    }
}

impl Builder {
    /// A builder without code, which allocates its slots after those of `layout`.
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            layout,
            code: Vec::new(),
            slow: Vec::new(),
            context: "program".to_owned(),
            egress_timestamp: None,
            labels: Vec::new(),
            last_label_position: 0,
            constants: HashMap::new(),
            wide_constants: HashMap::new(),
            temps: TempPool::default(),
            wide_temps: TempPool::default(),
            temp_slots: HashSet::new(),
        }
    }

    /// Appends an instruction.
    pub(super) fn emit(&mut self, op: Op) {
        self.code.push(op);
    }

    /// A new label, to be [placed](Self::place) later.
    pub(super) fn new_label(&mut self) -> Label {
        self.labels.push(None);
        Label((self.labels.len() - 1) as u32)
    }

    /// Binds the label to the next instruction.
    pub(super) fn place(&mut self, label: Label) {
        self.labels[label.0 as usize] = Some(self.code.len() as u32);
        self.last_label_position = self.code.len();
    }

    /// A new label for the next instruction.
    pub(super) fn label_here(&mut self) -> Label {
        let label = self.new_label();
        self.place(label);
        label
    }

    /// Emits a jump.
    pub(super) fn jump(&mut self, target: Label) {
        self.emit(Op::Jmp { t: target.0 });
    }

    /// Emits a jump that is taken if the slot is 0.
    pub(super) fn jump_if_zero(&mut self, slot: Slot, target: Label) {
        self.emit(Op::BrZ { a: slot, t: target.0 });
    }

    /// Emits a jump that is taken unless the slot is 0.
    pub(super) fn jump_if_not_zero(&mut self, slot: Slot, target: Label) {
        self.emit(Op::BrNz { a: slot, t: target.0 });
    }

    /// Emits `slot = value`.
    pub(super) fn gen_set(&mut self, slot: Slot, value: u64) -> Result<(), LoadError> {
        let constant = self.constant(value)?;
        self.emit(Op::Mov { d: slot, a: constant, w: 64 });
        Ok(())
    }

    /// As [`gen_set`](Self::gen_set), in a way that tells the optimizer that the slot has one bit.
    pub(super) fn gen_set_bit(&mut self, slot: Slot, bit: bool) -> Result<(), LoadError> {
        let constant = self.constant(bit.into())?;
        self.emit(Op::Mov { d: slot, a: constant, w: 1 });
        Ok(())
    }

    /// The slot of a constant.
    pub(super) fn constant(&mut self, value: u64) -> Result<Slot, LoadError> {
        if let Some(slot) = self.constants.get(&value) {
            return Ok(*slot);
        }
        let slot = self.layout.alloc(1, &self.context)?;
        self.constants.insert(value, slot);
        Ok(slot)
    }

    /// The first of the two slots of a constant.
    pub(super) fn wide_constant(&mut self, value: u128) -> Result<Slot, LoadError> {
        if let Some(slot) = self.wide_constants.get(&value) {
            return Ok(*slot);
        }
        let slot = self.layout.alloc(2, &self.context)?;
        self.wide_constants.insert(value, slot);
        Ok(slot)
    }

    /// All slots of constants with their values, in no particular order.
    pub(super) fn constant_slots(&self) -> Vec<(Slot, u64)> {
        let mut slots: Vec<(Slot, u64)> = self.constants.iter().map(|(value, slot)| (*slot, *value)).collect();
        for (value, slot) in &self.wide_constants {
            slots.push((*slot, *value as u64));
            slots.push((*slot + 1, (*value >> 64) as u64));
        }
        slots
    }

    /// A slot for an intermediate value, until [`release_temps`](Self::release_temps).
    pub(super) fn temp(&mut self) -> Result<Slot, LoadError> {
        let slot = self.temps.take(&mut self.layout, 1, &self.context)?;
        self.temp_slots.insert(slot);
        Ok(slot)
    }

    /// As [`temp`](Self::temp), with two slots.
    pub(super) fn wide_temp(&mut self) -> Result<Slot, LoadError> {
        let slot = self.wide_temps.take(&mut self.layout, 2, &self.context)?;
        self.temp_slots.insert(slot);
        Ok(slot)
    }

    /// Frees all temporaries, at the end of a statement.
    pub(super) fn release_temps(&mut self) {
        self.temps.release_all();
        self.wide_temps.release_all();
    }

    /// Saves a move: if the last instruction has computed the temporary `temp`, makes it write `destination` instead,
    /// truncated to `width` bits. Returns false if that is not possible.
    pub(super) fn redirect_last_result(&mut self, temp: Slot, destination: Slot, width: u32) -> bool {
        // After a label, the value may also come from another instruction than the last one.
        let follows_label = self.last_label_position == self.code.len();
        if follows_label || !self.temp_slots.contains(&temp) {
            return false;
        }

        let Some(last) = self.code.last_mut() else { return false };
        match last {
            Op::Mov { d, w, .. }
            | Op::Add { d, w, .. }
            | Op::Sub { d, w, .. }
            | Op::Mul { d, w, .. }
            | Op::And { d, w, .. }
            | Op::Or { d, w, .. }
            | Op::Xor { d, w, .. }
            | Op::Not { d, w, .. }
            | Op::Shl { d, w, .. }
            | Op::Shr { d, w, .. }
            | Op::Sar { d, w, .. }
            | Op::ShlI { d, w, .. }
            | Op::ShrI { d, w, .. }
            | Op::SarI { d, w, .. }
                if *d == temp && width <= 64 =>
            {
                *d = destination;
                *w = (*w).min(width as u8);
                true
            }
            Op::Set { d, .. } if *d == temp => {
                *d = destination;
                true
            }
            _ => false,
        }
    }

    /// Replaces the labels in instructions by positions, after all code was emitted.
    pub(super) fn resolve_jumps(&mut self) -> Result<(), LoadError> {
        if self.code.len() > MAX_CODE {
            return Err(LoadError::unsupported(format!("a program of more than {MAX_CODE} instructions"), "program"));
        }
        for target in self.code.iter_mut().filter_map(Op::jump_target_mut) {
            *target = label_position(&self.labels, Label(*target))?;
        }
        self.thread_jumps();
        self.remove_jumps_to_next();
        Ok(())
    }

    /// The position of a label, after [`resolve_jumps`](Self::resolve_jumps).
    pub(super) fn position(&self, label: Label) -> Result<u32, LoadError> {
        label_position(&self.labels, label)
    }

    /// Replaces jumps to jumps by jumps to the final target.
    fn thread_jumps(&mut self) {
        let original = self.code.clone();
        self.map_positions(|position| final_target(&original, position));
    }

    /// Removes each jump that skips nothing, or only other removed jumps.
    fn remove_jumps_to_next(&mut self) {
        let end = self.code.len();

        // For each position, the first instruction from there on that is kept. It is found from the end.
        let mut next_kept = vec![end; end + 1];
        for (position, op) in self.code.iter().enumerate().rev() {
            let following = next_kept[position + 1];
            let is_needless = match *op {
                Op::Jmp { t: target } => target as usize > position && next_kept[target as usize] == following,
                _ => false,
            };
            next_kept[position] = if is_needless { following } else { position };
        }

        // A removed jump has the new position of the instruction after it.
        let mut new_positions = Vec::with_capacity(end + 1);
        let mut kept = Vec::new();
        for (position, op) in self.code.iter().enumerate() {
            new_positions.push(kept.len() as u32);
            if next_kept[position] == position {
                kept.push(*op);
            }
        }
        new_positions.push(kept.len() as u32);

        self.code = kept;
        self.map_positions(|position| new_positions[position as usize]);
    }

    /// Changes the target of every jump, and the position of every label.
    fn map_positions(&mut self, new_position: impl Fn(u32) -> u32) {
        let targets = self.code.iter_mut().filter_map(Op::jump_target_mut);
        for position in targets.chain(self.labels.iter_mut().flatten()) {
            *position = new_position(*position);
        }
    }
}

fn label_position(labels: &[Option<u32>], label: Label) -> Result<u32, LoadError> {
    labels.get(label.0 as usize).copied().flatten().ok_or_else(|| LoadError::invalid("a jump to nowhere", "program"))
}

/// The end of the chain of unconditional jumps that begins at `position`.
fn final_target(code: &[Op], mut position: u32) -> u32 {
    for _ in 0..MAX_JUMP_CHAIN {
        let Some(Op::Jmp { t: target }) = code.get(position as usize) else { break };
        position = *target;
    }
    position
}
