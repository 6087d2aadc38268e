//! Code generation for the parser, and the reading of its errors and value sets.
//!
//! Each state becomes one block: its operations, and then its transition, which `select` generates. An instruction that
//! fails sets the parser error and jumps to the end of the parser (`stage_end`), as in v1model, where ingress runs even
//! after an error.
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. A `gen_…` method appends instructions to the program's
//! code. A *label* stands for a position in that code, and `place` binds it to the next instruction. In an instruction,
//! `t` is the label for a failure, `a` the slot (a 64-bit word of the packet's data) with its operand, and `ix` an
//! index into a list of the program. A *value set* is a list of `select` cases that the control plane writes, and a
//! *varbit* is a field of variable length.

use std::collections::HashMap;

use serde_json::Value;

use super::Compiler;
use super::builder::Label;
use super::control::has_cycle;
use super::expr::parse_lookahead;
use crate::error::LoadError;
use crate::info::ValueSetInfo;
use crate::json;
use crate::numbers::MAX_WIDTH;
use crate::ops::{Lookahead, Op};
use crate::program::ParserErrors;
use crate::tree::{Expr, ExtractTo, SlowExtract};

/// The errors of core.p4, in the order in which BMv2 numbers those that the program does not.
const CORE_ERRORS: [&str; 7] = [
    "NoError",
    "PacketTooShort",
    "NoMatch",
    "StackOutOfBounds",
    "HeaderTooShort",
    "ParserTimeout",
    "ParserInvalidArgument",
];
/// Maximum capacity of a value set, even if the program gives a larger size: members are searched linearly.
const MAX_MEMBERS: u64 = 4096;
/// Maximum bytes that the operation `shift` skips.
const MAX_SHIFT_BYTES: u64 = 65_535;

/// The start of the code of each parser state.
pub(super) struct StateLabels<'a> {
    by_name: HashMap<&'a str, Label>,
    accept: Label,
}

impl StateLabels<'_> {
    /// The code of the state that `name` refers to; the end of the parser if it is null.
    pub(super) fn find(&self, name: &Value, context: &str) -> Result<Label, LoadError> {
        if name.is_null() {
            return Ok(self.accept);
        }
        let name = name.as_str().ok_or_else(|| LoadError::invalid("a state's name that is not a string", context))?;
        self.by_name.get(name).copied().ok_or_else(|| LoadError::unknown("parser state", name, context))
    }
}

impl Compiler<'_> {
    /// Generates the parser named "parser" (the one that simple_switch runs).
    pub(super) fn gen_parser(&mut self) -> Result<(), LoadError> {
        let parsers = json::list(self.root, "parsers", "program")?;
        let Some(parser) = json::find_named(parsers, "parser") else {
            return Err(LoadError::unknown("parser", "parser", "program"));
        };
        let states = json::list(parser, "parse_states", "parser")?;

        let mut labels = StateLabels { by_name: HashMap::new(), accept: self.stage_end };
        for state in states {
            labels.by_name.insert(json::text(state, "name", "parser state")?, self.builder.new_label());
        }
        let has_loop = has_loop(states)?;

        self.builder.jump(labels.find(json::get(parser, "init_state", "parser")?, "parser")?);
        for state in states {
            self.gen_state(state, &labels, has_loop)?;
        }
        Ok(())
    }

    fn gen_state(&mut self, state: &Value, labels: &StateLabels<'_>, parser_has_loop: bool) -> Result<(), LoadError> {
        let context = format!("parser state {}", json::text(state, "name", "parser state")?);
        self.builder.context.clone_from(&context);
        self.builder.place(labels.find(json::get(state, "name", &context)?, &context)?);

        // In a parser with a loop, the states are counted, so that every packet ends.
        if parser_has_loop {
            self.builder.emit(Op::State { t: self.stage_end.0 });
        }
        self.mark_part(|| context.clone());

        for operation in json::list(state, "parser_ops", &context)? {
            self.mark_statement(operation);
            self.gen_parser_op(operation, &context)?;
            self.builder.release_temps();
        }
        self.gen_transition(state, labels, &context)
    }

    fn gen_parser_op(&mut self, operation: &Value, context: &str) -> Result<(), LoadError> {
        let name = json::text(operation, "op", context)?;
        let args = json::list(operation, "parameters", context)?;
        match (name, args) {
            ("extract", [header]) => self.gen_extract(header, None, context),
            ("extract_VL", [header, varbit_length]) => self.gen_extract(header, Some(varbit_length), context),
            ("set", [destination, source]) => self.gen_parser_assignment(destination, source, context),
            ("verify", [condition, error]) => self.gen_verify(condition, error, context),
            ("shift", [bytes]) => self.gen_skip_bytes(bytes, context),
            ("advance", [bits]) => self.gen_advance(bits, context),
            ("primitive", [call]) => self.gen_primitive(call, &[], context),
            _ => Err(LoadError::unsupported(
                format!("the parser operation {name} with {} parameters", args.len()),
                context,
            )),
        }
    }

    fn gen_parser_assignment(&mut self, destination: &Value, source: &Value, context: &str) -> Result<(), LoadError> {
        let (header_name, field_name) = json::pair(json::get(destination, "value", context)?, context)?;
        if self.builder.layout.varbit(header_name, field_name).is_some() {
            return self.gen_assign_varbit(destination, source, &[], context);
        }
        let field = self.builder.layout.field(header_name, field_name, context)?;

        // A lookahead that is the whole source has its own instruction, which fails if the frame is too short.
        if json::text(source, "type", context)? == "lookahead" && field.width > 0 {
            let (bit_offset, width) = parse_lookahead(json::get(source, "value", context)?, context)?;
            let ix = self.index_as_u16(self.program.lookaheads.len(), "lookaheads")?;
            self.program.lookaheads.push(Lookahead { bit_offset, width, dst: field });
            self.builder.emit(Op::Lookahead { ix, t: self.stage_end.0 });
            return Ok(());
        }

        let value = self.scope(&[], context).parse_number(source)?;
        self.builder.gen_assign(field, &value)
    }

    fn gen_verify(&mut self, condition: &Value, error: &Value, context: &str) -> Result<(), LoadError> {
        let scope = self.scope(&[], context);
        let condition = scope.parse_condition(condition)?;
        let error = match error.as_u64() {
            // Older versions have the number itself.
            Some(number) => Expr::unsigned(number.into()),
            None => scope.parse_number(error)?,
        };

        let passed = self.builder.new_label();
        self.builder.gen_jump_if(&condition, passed)?;
        let error = self.builder.gen_u64(&error)?;
        self.builder.emit(Op::ParseFail { a: error, t: self.stage_end.0 });
        self.builder.place(passed);
        Ok(())
    }

    /// Generates `shift`, which skips a constant number of bytes.
    fn gen_skip_bytes(&mut self, bytes: &Value, context: &str) -> Result<(), LoadError> {
        let bytes = bytes.get("value").unwrap_or(bytes);
        let Some(bytes) = bytes.as_u64().filter(|bytes| *bytes <= MAX_SHIFT_BYTES) else {
            return Err(LoadError::invalid("a shift that is not 0 to 65535 bytes", context));
        };
        let bits = self.builder.constant(bytes * 8)?;
        self.builder.emit(Op::Advance { a: bits, t: self.stage_end.0 });
        Ok(())
    }

    /// Generates `advance`, which skips a computed number of bits.
    fn gen_advance(&mut self, bits: &Value, context: &str) -> Result<(), LoadError> {
        let bits = self.scope(&[], context).parse_number(bits)?;
        let bits = self.builder.gen_u64(&bits)?;
        self.builder.emit(Op::Advance { a: bits, t: self.stage_end.0 });
        Ok(())
    }

    fn gen_extract(
        &mut self,
        destination: &Value,
        varbit_length: Option<&Value>,
        context: &str,
    ) -> Result<(), LoadError> {
        let layout = &self.builder.layout;
        let to = self.extraction_destination(destination, context)?;
        let header = match to {
            ExtractTo::Fixed(header) => &layout.headers[header],
            ExtractTo::Next { stack, member } => &layout.headers[layout.first_header(stack, member, context)?],
        };
        if header.metadata {
            return Err(LoadError::invalid("extract of metadata", context));
        }
        if header.varbit.is_some() != varbit_length.is_some() {
            return Err(LoadError::invalid(
                "a length for a header without a varbit, or a varbit without a length",
                context,
            ));
        }

        if let (ExtractTo::Fixed(header), None) = (to, varbit_length) {
            return self.gen_fixed_extract(header);
        }

        // The interpreter chooses the element of a stack, and computes the length of a varbit.
        let length = varbit_length.map(|length| self.scope(&[], context).parse_number(length)).transpose()?;
        let ix = self.index_as_u16(self.program.slow_extracts.len(), "extractions")?;
        self.program.slow_extracts.push(SlowExtract { to, length });
        self.builder.emit(Op::SlowExtract { ix: ix.into(), t: self.stage_end.0 });
        Ok(())
    }

    fn extraction_destination(&self, destination: &Value, context: &str) -> Result<ExtractTo, LoadError> {
        let layout = &self.builder.layout;
        let name = json::get(destination, "value", context)?;
        match json::text(destination, "type", context)? {
            "regular" => Ok(ExtractTo::Fixed(layout.header(json::as_text(name, "value", context)?, context)?)),
            "stack" => {
                let stack = layout.header_stack(json::as_text(name, "value", context)?, context)?;
                Ok(ExtractTo::Next { stack, member: 0 })
            }
            "union_stack" => {
                let (stack_name, member_name) = json::pair(name, context)?;
                let stack = layout.union_stack(stack_name, context)?;
                let member = layout.union_member(stack_name, member_name, context)?;
                Ok(ExtractTo::Next { stack, member })
            }
            other => Err(LoadError::unsupported(format!("extract of a {other}"), context)),
        }
    }

    /// Generates the extraction of one header of a fixed length. The other members of its union become invalid.
    fn gen_fixed_extract(&mut self, header: usize) -> Result<(), LoadError> {
        self.builder.emit(Op::Extract { h: header as u16, t: self.stage_end.0 });
        for other_validity in self.builder.layout.headers[header].sibling_validities.clone() {
            self.builder.gen_set_bit(other_validity, false)?;
        }
        Ok(())
    }

    /// Reads the numbers of the parser errors. Those that the program does not list get the next numbers, as in BMv2.
    pub(super) fn read_errors(&mut self) -> Result<(), LoadError> {
        let mut numbers = HashMap::new();
        for error in json::list_or_empty(self.root, "errors", "program")? {
            let [name, number] = json::as_list(error, "error", "errors")? else {
                return Err(LoadError::invalid("expected [name, number]", "errors"));
            };
            let number = number.as_u64().ok_or_else(|| LoadError::invalid("an error without a number", "errors"))?;
            numbers.insert(json::as_text(name, "error", "errors")?, number);
        }

        let mut next = numbers.values().max().map_or(0, |highest| highest.saturating_add(1));
        for name in CORE_ERRORS {
            if !numbers.contains_key(name) {
                next = next.saturating_add(1);
                numbers.insert(name, next - 1);
            }
        }

        let number = |name: &str| numbers.get(name).copied().unwrap_or(0);
        self.program.errors = ParserErrors {
            packet_too_short: number("PacketTooShort"),
            stack_out_of_bounds: number("StackOutOfBounds"),
            header_too_short: number("HeaderTooShort"),
            timeout: number("ParserTimeout"),
            invalid_argument: number("ParserInvalidArgument"),
        };
        Ok(())
    }

    /// Reads the value sets. The JSON gives only the total width of a member. The widths of its parts are known later,
    /// from the `select` that uses the set.
    pub(super) fn read_value_sets(&mut self) -> Result<(), LoadError> {
        for value_set in json::list_or_empty(self.root, "parse_vsets", "program")? {
            let name = json::text(value_set, "name", "value set")?;
            let context = format!("value set {name}");
            let width = json::number(value_set, "compressed_bitwidth", &context)?;
            if width == 0 || width > u64::from(MAX_WIDTH) {
                return Err(LoadError::unsupported(format!("members of {width} bits"), &context));
            }
            let max_size = json::optional_number(value_set, "max_size").unwrap_or(0).clamp(1, MAX_MEMBERS) as usize;

            self.value_set_names.insert(name.to_owned(), self.program.value_sets.len());
            self.program.value_sets.push(ValueSetInfo { name: name.to_owned(), widths: vec![width as u32], max_size });
        }
        Ok(())
    }
}

/// Whether a packet can reach a state twice.
fn has_loop(states: &[Value]) -> Result<bool, LoadError> {
    let mut edges = HashMap::new();
    for state in states {
        let transitions = json::list(state, "transitions", "parser")?;
        let successors = transitions.iter().filter_map(|transition| json::optional_text(transition, "next_state"));
        edges.insert(json::text(state, "name", "parser state")?, successors.collect());
    }
    Ok(has_cycle(&edges))
}
