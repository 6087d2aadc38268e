//! Translation of Internet checksums over fields.

use super::super::calc::{Input, InternetChecksum};
use super::super::layout::Field;
use super::super::ops::Op;
use super::flow::{Gen, NONE};
use super::header::Run;
use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Type, Value, types};

impl Gen<'_, '_> {
    /// Translates a checksum that covers fields only, without a payload, and returns true. `None` for any other
    /// instruction.
    pub(super) fn checksum(&mut self, op: &Op) -> Option<bool> {
        let (ix, verify) = match *op {
            Op::VerifyChecksum { ix } => (ix, true),
            Op::UpdateChecksum { ix } => (ix, false),
            _ => return None,
        };
        let p = self.p;
        let c = &p.checksums[usize::from(ix)];
        let calc = &p.calcs[usize::from(c.calc)];
        // The analysis of a train is kept for its path, so the path must decide which inputs are left out.
        let has_computed_validity = |input: &Input| matches!(input, Input::Field(Field { valid: Some(valid), .. }) if self.constant_in(*valid).is_none());
        if self.tree.is_some() && calc.inputs.iter().any(has_computed_validity) {
            self.miss_train();
        }
        let fast = calc.fast().filter(|_| !calc.payload && !c.target.needs_two_slots() && !c.target.signed)?;
        if self.tree.is_some() {
            return self.hot_checksum(&calc.inputs, c.target, verify);
        }
        let (slow, done) = (self.cold(), self.b.create_block());
        // Read before any branch, because a value that is used after both branches must be computed before them.
        let valid: Vec<Value> = fast.valid().iter().map(|v| self.get(*v)).collect();
        for v in valid {
            let on = self.b.create_block();
            self.b.ins().brif(v, on, NONE, slow, NONE);
            self.b.switch_to_block(on);
        }
        let known = self.known.clone();
        let sum = self.sum(fast);
        if verify {
            let kept = self.get(c.target.slot);
            let (wrong, one) = (self.cold(), self.number(1));
            let same = self.b.ins().icmp(IntCC::Equal, sum, kept);
            self.b.ins().brif(same, done, NONE, wrong, NONE);
            self.b.switch_to_block(wrong);
            self.set(p.checksum_slot, one);
        } else {
            let v = self.cut(sum, c.target.width as u8);
            self.set(c.target.slot, v);
        }
        self.b.ins().jump(done, NONE);
        self.b.switch_to_block(slow);
        self.call_step();
        self.b.ins().jump(done, NONE);
        self.b.switch_to_block(done);
        self.known = known;
        self.after_call();
        self.forget(op);
        Some(true)
    }

    /// Translates a checksum on a hot path, if the path decides which headers are valid. A wrong one leaves the path.
    fn hot_checksum(&mut self, inputs: &[Input], target: Field, verify: bool) -> Option<bool> {
        let is_included = |input: &Input| match input {
            Input::Field(Field { valid: Some(valid), .. }) => self.constant_in(*valid) != Some(0),
            _ => true,
        };
        let fast = &InternetChecksum::new(&Vec::from_iter(inputs.iter().copied().filter(is_included)))?;
        if fast.valid().iter().any(|valid| self.constant_in(*valid) != Some(1)) {
            return None;
        }
        let sum = self.sum(fast);
        if verify {
            let received = self.get(target.slot);
            let is_wrong = self.b.ins().icmp(IntCC::NotEqual, sum, received);
            self.miss_if(is_wrong);
        } else {
            let sum = self.cut(sum, target.width as u8);
            self.set(target.slot, sum);
        }
        Some(true)
    }

    /// The values of the plain terms, with their left shifts. Adjacent fields with their extracted values are read from
    /// the frame together, up to 32 bits.
    fn plain_terms(&mut self, fast: &InternetChecksum) -> Vec<(Value, u8)> {
        let mut terms = Vec::new();
        let mut rest = fast.plain().iter().peekable();
        while let Some(&(slot, mut up)) = rest.next() {
            let Some((bit, first)) = self.position_in_frame(slot) else {
                terms.push((self.get(slot), up));
                continue;
            };
            let mut width = first;
            while let Some(&&(next, next_up)) = rest.peek()
                && let Some((next_bit, more)) = self.position_in_frame(next)
                && next_bit == bit + width
                && width + more <= 32
                && (u32::from(next_up) + more) % 16 == u32::from(up)
            {
                (width, up) = (width + more, next_up);
                rest.next();
            }
            // The frame has at least the bytes up to the last of these fields.
            let end = (bit + width).div_ceil(8);
            terms.push((
                if width == first { self.get(slot) } else { self.run(self.frame, end, Run { bit, width }) },
                up,
            ));
        }
        terms
    }

    /// The complement of the sum of 16-bit words, folded.
    fn sum(&mut self, fast: &InternetChecksum) -> Value {
        let mut sum: Option<Value> = None;
        let mut add = |g: &mut Self, v: Value| {
            sum = Some(match sum {
                Some(s) => g.b.ins().iadd(s, v),
                None => v,
            });
        };
        for (slot, down, mask, up) in fast.terms() {
            let v = self.get(*slot);
            let v = self.shift_right(v, *down);
            let v = self.b.ins().band_imm_u(v, i64::from(*mask));
            let v = self.shift_left(v, *up);
            add(self, v);
        }
        for (v, up) in self.plain_terms(fast) {
            let v = self.shift_left(v, up);
            add(self, v);
        }
        // The constant may use all 64 bits.
        let constant = self.number(fast.constant());
        let sum = match sum {
            Some(s) => {
                let all = self.b.ins().iadd(s, constant);
                let carry = self.b.ins().icmp(IntCC::UnsignedLessThan, all, constant);
                let carry = self.b.ins().uextend(types::I64, carry);
                self.b.ins().iadd(all, carry)
            }
            None => constant,
        };
        let s = self.fold_halves(sum, types::I32);
        let s = self.fold_halves(s, types::I16);
        let s = self.b.ins().bnot(s);
        self.b.ins().uextend(types::I64, s)
    }

    /// The one's complement sum of both halves of a value: the upper half of its sum with itself rotated, which gets
    /// the carry of the lower half.
    fn fold_halves(&mut self, v: Value, half: Type) -> Value {
        let rotated = self.b.ins().rotl_imm_u(v, i64::from(half.bits()));
        let sum = self.b.ins().iadd(v, rotated);
        let upper = self.b.ins().ushr_imm_u(sum, i64::from(half.bits()));
        self.b.ins().ireduce(half, upper)
    }
}
