//! Code generation for *primitives*, which are the statements of BMv2's actions. The parser and the deparser can have
//! them, too.
//!
//! ```text
//!   {"op": "assign", "parameters": [destination, source]}
//! ```
//!
//! Most become a few instructions on slots (64-bit words). A rare one, or one on wider values, becomes a [`Slow`]
//! operation, which the interpreter evaluates from its expression trees. Jumps are in `actions`, the primitives on
//! whole headers in `headers`, and those that copy the packet in `copies`.
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. A `gen_…` method appends instructions to the program's
//! code. Its `Value` parameters are the primitive's arguments, which the `…_arg` methods parse. In an instruction, `d`
//! is the destination slot, `a` the operand's slot, `w` the width that the result is truncated to, and `ix` an index
//! into a list of the program.

use std::collections::HashMap;

use serde_json::Value;

use super::Compiler;
use super::arrays::Register;
use super::copies::Request;
use super::expr::{Param, Scope};
use crate::error::LoadError;
use crate::json;
use crate::layout::{Field, Slot};
use crate::ops::{HashOp, Op};
use crate::tree::{BinaryOp, Expr, LValue, Slow, ValueRange};

/// The destination of assignments to a `bit<0>`.
const DISCARDED: LValue = LValue::Slots { slot: 0, words: 0 };

/// One call of a primitive.
#[derive(Clone, Copy)]
pub(super) struct Primitive<'p> {
    pub name: &'p str,
    pub args: &'p [Value],
    /// The parameters of the enclosing action, which the arguments may refer to.
    pub params: &'p [Param],
    /// The name of the enclosing object, for errors.
    pub context: &'p str,
}

impl Primitive<'_> {
    /// The error for an unknown name, or for a wrong number of arguments.
    pub(super) fn unsupported(&self) -> LoadError {
        let feature = format!("the primitive {} with {} parameters", self.name, self.args.len());
        LoadError::unsupported(feature, self.context)
    }
}

impl Compiler<'_> {
    /// Generates a primitive other than a jump.
    pub(super) fn gen_primitive(&mut self, call: &Value, params: &[Param], context: &str) -> Result<(), LoadError> {
        let name = json::text(call, "op", context)?;
        let args = json::list(call, "parameters", context)?;
        let primitive = &Primitive { name, args, params, context };

        if let Some(request) = Request::of_primitive(name) {
            return self.gen_request(request, primitive);
        }
        if let (Some(operator), [destination, left, right]) = (arithmetic_operator(name), args) {
            return self.gen_arithmetic(primitive, operator, destination, left, right);
        }

        match (name, args) {
            ("assign" | "modify_field", [destination, source]) => {
                let destination = self.destination_arg(primitive, destination)?;
                let value = self.number_arg(primitive, source)?;
                self.gen_store(destination, value)
            }
            ("add_to_field", [field, amount]) => self.gen_arithmetic(primitive, BinaryOp::Add, field, field, amount),
            ("subtract_from_field", [field, amount]) => {
                self.gen_arithmetic(primitive, BinaryOp::Sub, field, field, amount)
            }

            ("add_header" | "add_header_fast", [header]) => self.gen_add_header(primitive, header),
            ("remove_header", [header]) => self.gen_remove_header(primitive, header),
            ("assign_header" | "copy_header", [to, from]) => self.gen_assign_header(primitive, to, from),
            ("assign_union", [to, from]) => self.gen_assign_union(primitive, to, from),
            ("assign_header_stack" | "assign_union_stack", [to, from]) => self.gen_assign_stack(primitive, to, from),
            ("assign_VL", [to, from]) => self.gen_assign_varbit(to, from, params, context),
            ("push" | "pop", [stack, count]) => self.gen_shift_stack(primitive, stack, count),

            ("modify_field_with_hash_based_offset", [to, base, calc, size]) => {
                self.gen_hash(primitive, to, base, calc, size)
            }
            ("modify_field_rng_uniform", [to, low, high]) => self.gen_random(primitive, to, low, high),
            ("count", [counter, index]) => self.gen_count(primitive, counter, index),
            ("execute_meter", [meter, index, to]) => self.gen_meter(primitive, meter, index, to),
            ("register_read", [to, register, index]) => self.gen_register_read(primitive, to, register, index),
            ("register_write", [register, index, from]) => self.gen_register_write(primitive, register, index, from),

            // Functions and actions get a copy of the standard metadata under another name.
            ("mark_to_drop", [metadata]) => {
                let metadata = json::text(metadata, "value", context)?;
                self.gen_drop(metadata, metadata, context)
            }
            ("mark_to_drop" | "drop", []) => self.gen_drop("standard_metadata", "intrinsic_metadata", context),
            ("truncate", [length]) => self.gen_truncate(primitive, length),
            ("assert" | "assume", [condition]) => self.gen_assert(primitive, condition),
            ("log_msg", [format, lists @ ..]) => self.gen_log(primitive, format, lists),
            ("exit", _) => self.builder.gen_set_bit(self.program.exit_slot, true),
            ("no_op", _) => Ok(()),
            _ => Err(primitive.unsupported()),
        }
    }

    /// The names that are valid in the arguments of a primitive.
    pub(super) fn scope_of<'s>(&'s self, primitive: &Primitive<'s>) -> Scope<'s> {
        self.scope(primitive.params, primitive.context)
    }

    /// Parses an argument that is a number.
    pub(super) fn number_arg(&self, primitive: &Primitive<'_>, arg: &Value) -> Result<Expr, LoadError> {
        self.scope_of(primitive).parse_number(arg)
    }

    /// Generates the low 64 bits of an argument, and returns their slot.
    pub(super) fn gen_u64_arg(&mut self, primitive: &Primitive<'_>, arg: &Value) -> Result<Slot, LoadError> {
        let value = self.number_arg(primitive, arg)?;
        self.builder.gen_u64(&value)
    }

    /// Parses an argument that the primitive writes.
    fn destination_arg(&self, primitive: &Primitive<'_>, arg: &Value) -> Result<LValue, LoadError> {
        let kind = json::optional_text(arg, "type");
        match self.scope_of(primitive).parse(arg)? {
            Expr::Field(field) => Ok(LValue::Field(field)),
            Expr::FieldAt { header, field, .. } => Ok(LValue::FieldAt { header, field }),
            Expr::Register { reg, index, .. } => Ok(LValue::Register { reg, index: *index }),
            // The parser of expressions turns a field of 0 bits into the constant 0. A true constant is a "hexstr".
            Expr::Const(..) if kind != Some("hexstr") => Ok(DISCARDED),
            _ => Err(LoadError::unsupported(format!("an assignment to a {}", kind.unwrap_or("?")), primitive.context)),
        }
    }

    /// Generates `destination = value`.
    fn gen_store(&mut self, destination: LValue, value: Expr) -> Result<(), LoadError> {
        match destination {
            DISCARDED => Ok(()),
            LValue::Field(field) => self.builder.gen_assign(field, &value),
            to => self.builder.gen_slow(Slow::Assign { to, value }),
        }
    }

    /// Generates `destination = left <operator> right`.
    fn gen_arithmetic(
        &mut self,
        primitive: &Primitive<'_>,
        operator: BinaryOp,
        destination: &Value,
        left: &Value,
        right: &Value,
    ) -> Result<(), LoadError> {
        let destination = self.destination_arg(primitive, destination)?;
        let left = self.number_arg(primitive, left)?;
        let right = self.number_arg(primitive, right)?;
        self.gen_store(destination, Expr::binary(operator, left, right))
    }

    /// Generates `destination = base + hash(calculation) % size`.
    fn gen_hash(
        &mut self,
        primitive: &Primitive<'_>,
        destination: &Value,
        base: &Value,
        calculation: &Value,
        size: &Value,
    ) -> Result<(), LoadError> {
        // The instruction writes a plain field. Any other destination gets the result from a temporary.
        let destination = self.destination_arg(primitive, destination)?;
        let result = match destination {
            LValue::Field(field) => field,
            _ => Field::standalone(self.builder.temp()?, 64),
        };

        let calc = self.calculation(json::text(calculation, "value", primitive.context)?, primitive.context)?;
        let base = self.number_arg(primitive, base)?;
        let size = self.number_arg(primitive, size)?;
        let base = self.builder.gen_u64(&base)?;
        let size = self.builder.gen_u64(&size)?;

        let ix = self.index_as_u16(self.program.hashes.len(), "hash calls")?;
        self.program.hashes.push(HashOp { calc, base, size, dst: result });
        self.builder.emit(Op::Hash { ix });

        if !matches!(destination, LValue::Field(_)) {
            self.gen_store(destination, Expr::Field(result))?;
        }
        Ok(())
    }

    fn gen_random(
        &mut self,
        primitive: &Primitive<'_>,
        to: &Value,
        low: &Value,
        high: &Value,
    ) -> Result<(), LoadError> {
        let to = self.destination_arg(primitive, to)?;
        let low = self.number_arg(primitive, low)?;
        let high = self.number_arg(primitive, high)?;
        self.builder.gen_slow(Slow::Random { to, low, high })
    }

    fn gen_count(&mut self, primitive: &Primitive<'_>, counter: &Value, index: &Value) -> Result<(), LoadError> {
        let counter = array_by_name(&self.counter_names, counter, "counter", primitive.context)?;
        let index = self.gen_u64_arg(primitive, index)?;
        self.builder.emit(Op::Count { counter, index });
        Ok(())
    }

    fn gen_meter(
        &mut self,
        primitive: &Primitive<'_>,
        meter: &Value,
        index: &Value,
        destination: &Value,
    ) -> Result<(), LoadError> {
        let meter = array_by_name(&self.meter_names, meter, "meter", primitive.context)?;
        let destination = self.destination_arg(primitive, destination)?;
        let index = self.gen_u64_arg(primitive, index)?;

        if let LValue::Field(field) = destination
            && !field.needs_two_slots()
            && !field.signed
        {
            self.builder.emit(Op::Meter { meter, index, d: field.slot, w: field.width as u8 });
            return Ok(());
        }

        // Any other destination gets the colour from a temporary. The optimizer treats `Meter` as an instruction that
        // may leave its destination unchanged, so the temporary first gets the destination's value.
        let colour = self.builder.temp()?;
        let to = LValue::Slots { slot: colour, words: 1 };
        self.builder.gen_slow(Slow::Assign { to, value: current_value(&destination) })?;
        self.builder.emit(Op::Meter { meter, index, d: colour, w: 64 });
        self.gen_store(destination, Expr::Field(Field::standalone(colour, 64)))
    }

    fn register_arg(&self, primitive: &Primitive<'_>, arg: &Value) -> Result<Register, LoadError> {
        self.scope_of(primitive).register(json::text(arg, "value", primitive.context)?)
    }

    fn gen_register_read(
        &mut self,
        primitive: &Primitive<'_>,
        destination: &Value,
        register: &Value,
        index: &Value,
    ) -> Result<(), LoadError> {
        let destination = self.destination_arg(primitive, destination)?;
        let register = self.register_arg(primitive, register)?;
        let index = self.number_arg(primitive, index)?;

        let field = match destination {
            LValue::Field(field) if register.width <= 64 && !field.needs_two_slots() => field,
            to => {
                return self.builder.gen_slow(Slow::RegRead { to, reg: register.index, index, width: register.width });
            }
        };

        // The cell is read directly into the field, and then cut to the field's width.
        let index = self.builder.gen_u64(&index)?;
        self.builder.emit(Op::RegRead { reg: register.index, index, d: field.slot });
        if field.signed {
            self.builder.emit(Op::Sext { d: field.slot, a: field.slot, w: field.width as u8 });
        } else {
            self.builder.emit(Op::Mov { d: field.slot, a: field.slot, w: field.width as u8 });
        }
        Ok(())
    }

    fn gen_register_write(
        &mut self,
        primitive: &Primitive<'_>,
        register: &Value,
        index: &Value,
        source: &Value,
    ) -> Result<(), LoadError> {
        let register = self.register_arg(primitive, register)?;
        let index = self.number_arg(primitive, index)?;
        let value = self.number_arg(primitive, source)?;
        if register.width > 64 {
            return self.builder.gen_slow(Slow::Assign { to: LValue::Register { reg: register.index, index }, value });
        }

        let index = self.builder.gen_u64(&index)?;
        let value = self.builder.gen_u64(&value)?;
        self.builder.emit(Op::RegWrite { reg: register.index, index, a: value });
        Ok(())
    }

    /// Marks a packet as dropped: sets `egress_spec` in one header, and clears `mcast_grp` if the other has that field.
    fn gen_drop(&mut self, spec_header: &str, group_header: &str, context: &str) -> Result<(), LoadError> {
        let egress_spec = self.builder.layout.field(spec_header, "egress_spec", context)?;
        self.builder.gen_assign(egress_spec, &Expr::unsigned(self.program.target.drop_port.into()))?;
        if let Some(group) = self.builder.layout.find_field(group_header, "mcast_grp") {
            self.builder.gen_assign(group, &Expr::unsigned(0))?;
        }
        Ok(())
    }

    fn gen_truncate(&mut self, primitive: &Primitive<'_>, length: &Value) -> Result<(), LoadError> {
        let length = self.gen_u64_arg(primitive, length)?;
        self.builder.emit(Op::Truncate { a: length });
        Ok(())
    }

    fn gen_assert(&mut self, primitive: &Primitive<'_>, condition: &Value) -> Result<(), LoadError> {
        let condition = self.scope_of(primitive).parse_condition(condition)?;
        let holds = self.builder.gen_u64(&condition.into_number())?;
        self.builder.emit(Op::Assert { a: holds });
        Ok(())
    }

    /// Generates a log message. `lists` have the values for the `{}` of the format.
    fn gen_log(&mut self, primitive: &Primitive<'_>, format: &Value, lists: &[Value]) -> Result<(), LoadError> {
        let texts = split_format(json::text(format, "value", primitive.context)?);

        let mut args = Vec::new();
        for list in lists {
            // Without arguments, p4c writes an empty object instead of a list.
            if list.get("value").and_then(Value::as_object).is_some_and(serde_json::Map::is_empty) {
                continue;
            }
            for arg in json::list(list, "value", primitive.context)? {
                args.push(self.number_arg(primitive, arg)?);
            }
        }
        self.builder.gen_slow(Slow::Log { texts, args })
    }
}

/// The operator of a primitive `name(destination, left, right)`, which only older compilers generate.
fn arithmetic_operator(name: &str) -> Option<BinaryOp> {
    Some(match name {
        "add" => BinaryOp::Add,
        "subtract" => BinaryOp::Sub,
        "bit_xor" => BinaryOp::Xor,
        "bit_or" => BinaryOp::Or,
        "bit_and" => BinaryOp::And,
        "shift_left" => BinaryOp::Shl,
        "shift_right" => BinaryOp::Shr,
        _ => return None,
    })
}

/// The expression that reads a destination.
fn current_value(destination: &LValue) -> Expr {
    match destination {
        LValue::Field(field) => Expr::Field(*field),
        LValue::FieldAt { header, field } => {
            Expr::FieldAt { header: header.clone(), field: *field, range: ValueRange::unsigned(64) }
        }
        LValue::Register { reg, index } => Expr::Register { reg: *reg, index: Box::new(index.clone()), width: 64 },
        LValue::Slots { .. } => Expr::unsigned(0),
    }
}

/// The index of the counter or meter array that an argument names.
fn array_by_name(
    names: &HashMap<String, usize>,
    arg: &Value,
    kind: &'static str,
    context: &str,
) -> Result<u16, LoadError> {
    let name = json::text(arg, "value", context)?;
    let index = names.get(name).ok_or_else(|| LoadError::unknown(kind, name, context))?;
    u16::try_from(*index).map_err(|_| LoadError::unsupported(format!("more than 65535 {kind}s"), context))
}

/// The texts around the `{}` of a format. What is between the braces is ignored. A backslash escapes a brace.
fn split_format(format: &str) -> Vec<String> {
    let mut texts = Vec::new();
    let mut text = String::new();
    let mut is_in_braces = false;

    let mut chars = format.chars();
    while let Some(mut character) = chars.next() {
        let is_escaped = character == '\\' && chars.as_str().starts_with(['{', '}']);
        if is_escaped {
            character = chars.next().unwrap_or(character);
        }

        if is_in_braces {
            if character == '}' && !is_escaped {
                is_in_braces = false;
                texts.push(std::mem::take(&mut text));
            }
        } else if character == '{' && !is_escaped {
            is_in_braces = true;
        } else {
            text.push(character);
        }
    }

    texts.push(text);
    texts
}

#[cfg(test)]
mod tests {
    use super::split_format;

    #[test]
    fn a_format_is_cut_at_its_braces() {
        assert_eq!(split_format("a {} b {x}"), ["a ", " b ", ""]);
        assert_eq!(split_format(r"\{{}\}"), ["{", "}"]);
        assert_eq!(split_format("none"), ["none"]);
    }
}
