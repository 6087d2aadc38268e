//! Translation of the deparser.

use super::super::layout::{Field, Header, Slot};
use super::super::program::Program;
use super::flow::{NONE, bytes, own_memory};
use super::module::define_function;
use cranelift_codegen::ir::{AbiParam, InstBuilder, Type, Value, types};
use cranelift_frontend::{FunctionBuilder, FunctionBuilderContext};
use cranelift_jit::JITModule;
use cranelift_module::{FuncId, Linkage, Module, ModuleError};

/// Translates the deparser. The function returns the number of bytes written.
pub(super) fn emit(p: &Program, module: &mut JITModule) -> Result<FuncId, ModuleError> {
    let mut context = module.make_context();
    let pointer = module.target_config().pointer_type();
    for t in [pointer, pointer, types::I64, pointer] {
        context.func.signature.params.push(AbiParam::new(t));
    }
    context.func.signature.returns.push(AbiParam::new(types::I64));
    let id = module.declare_function("emit", Linkage::Local, &context.func.signature)?;
    let mut scratch = FunctionBuilderContext::new();
    let mut b = FunctionBuilder::new(&mut context.func, &mut scratch);
    let start = b.create_block();
    b.append_block_params_for_function_params(start);
    b.switch_to_block(start);
    let params = b.block_params(start);
    let (slots, frame, out) = (params[0], params[1], params[3]);
    let mut e = Emitter { b, slots, frame, out };
    let mut at = e.b.ins().iconst(types::I64, 0);
    for h in &p.deparse {
        at = e.one(&p.headers[*h], at);
    }
    e.b.ins().return_(&[at]);
    e.b.seal_all_blocks();
    e.b.finalize(module.target_config());
    define_function(module, id, context)?;
    Ok(id)
}

struct Emitter<'f> {
    b: FunctionBuilder<'f>,
    slots: Value,
    frame: Value,
    out: Value,
}

impl Emitter<'_> {
    /// Emits a header at an offset of the output. Returns the offset after it.
    fn one(&mut self, h: &Header, at: Value) -> Value {
        let (valid, next) = (self.b.create_block(), self.b.create_block());
        let after = self.b.append_block_param(next, types::I64);
        let is = self.slot(h.valid);
        self.b.ins().brif(is, valid, NONE, next, &[at.into()]);
        self.b.switch_to_block(valid);
        let to = self.b.ins().iadd(self.out, at);
        let end = self.b.ins().iadd_imm_u(at, i64::from(h.bytes));
        if let Some(wire) = &h.partial {
            let (came, made) = (self.b.create_block(), self.b.create_block());
            let origin = self.slot(h.origin);
            self.b.ins().brif(origin, came, NONE, made, NONE);
            self.b.switch_to_block(came);
            // An origin is the header's position plus 1, and was within the frame when it was written.
            let from = self.b.ins().iadd(self.frame, origin);
            // A patch that overlaps the previous one must be applied to its result.
            let alone = |n: usize| n == 0 || wire.patches[n - 1].at + 8 <= wire.patches[n].at;
            let whole: Vec<u32> =
                (0..wire.patches.len()).filter(|n| alone(*n)).map(|n| u32::from(wire.patches[n].at)).collect();
            self.copy(from, to, h.bytes, &whole);
            for (n, p) in wire.patches.iter().enumerate() {
                let word = if alone(n) {
                    self.b.ins().load(types::I64, bytes(), from, i32::from(p.at) - 1)
                } else {
                    self.b.ins().load(types::I64, bytes(), to, i32::from(p.at))
                };
                let word = self.b.ins().bswap(word);
                let mut word = self.b.ins().band_imm_u(word, p.keep as i64);
                for (slot, mask, shift) in &p.fields {
                    let v = self.slot(*slot);
                    let v = if *mask == u64::MAX { v } else { self.b.ins().band_imm_u(v, *mask as i64) };
                    let v = self.b.ins().ishl_imm_u(v, i64::from(*shift));
                    word = self.b.ins().bor(word, v);
                }
                store(&mut self.b, types::I64, word, to, i32::from(p.at));
            }
            self.b.ins().jump(next, &[end.into()]);
            self.b.switch_to_block(made);
        }
        self.fields(h, to);
        self.b.ins().jump(next, &[end.into()]);
        self.b.switch_to_block(next);
        after
    }

    fn slot(&mut self, s: u16) -> Value {
        self.b.ins().load(types::I64, own_memory(), self.slots, i32::from(s) * 8)
    }

    /// Copies a header of at least eight bytes, except for the eight-byte words at `patched`, which are written anyway.
    /// `from` is one byte after the header's start.
    fn copy(&mut self, from: Value, to: Value, len: u32, patched: &[u32]) {
        let mut at = 0;
        while at < len {
            let place = at.min(len - 8);
            at = place + 8;
            if patched.contains(&place) {
                continue;
            }
            let v = self.b.ins().load(types::I64, bytes(), from, place as i32 - 1);
            self.b.ins().store(bytes(), v, to, place as i32);
        }
    }

    /// Emits a header from the slots of all its fields.
    fn fields(&mut self, h: &Header, to: Value) {
        let mut writer = FieldWriter::new(to, 0);
        for (slot, width) in h.fields.iter().flat_map(FieldWriter::pieces) {
            let v = self.slot(slot);
            writer.put(&mut self.b, v, width);
        }
        writer.finish(&mut self.b);
    }
}

/// Stores the low bytes of a value, big-endian.
fn store(b: &mut FunctionBuilder<'_>, t: Type, v: Value, to: Value, at: i32) {
    let v = if t == types::I64 { v } else { b.ins().ireduce(t, v) };
    let v = if t == types::I8 { v } else { b.ins().bswap(v) };
    b.ins().store(bytes(), v, to, at);
}

/// Writes consecutive fields, collected into 64-bit words.
pub(super) struct FieldWriter {
    to: Value,
    at: i32,
    /// The current word, and the number of its bits so far, which are the low ones.
    word: Option<Value>,
    used: u32,
}

impl FieldWriter {
    /// A writer at an offset from an address.
    pub(super) fn new(to: Value, at: i32) -> Self {
        Self { to, at, word: None, used: 0 }
    }

    /// The slots of a field with their widths, in the order of the wire.
    pub(super) fn pieces(f: &Field) -> impl Iterator<Item = (Slot, u32)> {
        f.slots().rev().zip(std::iter::once((f.width - 1) % 64 + 1).chain(std::iter::repeat(64)))
    }

    /// Writes the low `width` bits of a value.
    pub(super) fn put(&mut self, b: &mut FunctionBuilder<'_>, v: Value, width: u32) {
        let over = (self.used + width).saturating_sub(64);
        let fitting = b.ins().ushr_imm_u(v, i64::from(over));
        self.append(b, fitting, width - over);
        if let Some(full) = self.word.take_if(|_| self.used == 64) {
            store(b, types::I64, full, self.to, self.at);
            (self.at, self.used) = (self.at + 8, 0);
        }
        if over > 0 {
            self.append(b, v, over);
        }
    }

    fn append(&mut self, b: &mut FunctionBuilder<'_>, v: Value, width: u32) {
        self.used += width;
        // Bits above the first field are shifted out or not stored, so it needs no mask.
        self.word = Some(self.word.map_or(v, |word| {
            let (word, v) =
                (b.ins().ishl_imm_u(word, i64::from(width)), b.ins().band_imm_u(v, ((1u64 << width) - 1) as i64));
            b.ins().bor(word, v)
        }));
    }

    /// Writes the last bytes, fewer than eight.
    pub(super) fn finish(mut self, b: &mut FunctionBuilder<'_>) {
        let Some(word) = self.word else { return };
        while self.used > 0 {
            let t = [types::I8, types::I16, types::I32][(self.used / 8).ilog2() as usize];
            self.used -= t.bits();
            let upper = b.ins().ushr_imm_u(word, i64::from(self.used));
            store(b, t, upper, self.to, self.at);
            self.at += t.bytes() as i32;
        }
    }
}
