//! Generation of *marks*: instructions that do not change the packet, but report how far it has come.
//!
//! The rest of the compiler calls these methods everywhere, and they generate only what the target's [`Marking`] asks
//! for. `Marking::Tables` marks the results of lookups, so that hits and misses can be counted. `Marking::Steps` also
//! marks each statement, with its source text, for a trace.
//!
//! A trace is the text that tells a user what happened to one packet. It prints each mark that the packet passes, and
//! the values that have changed since the previous one. For that it needs the names of the *slots*, the 64-bit words
//! that hold the packet's fields ([`Named`]).

use serde_json::Value;

use super::Compiler;
use super::builder::Label;
use crate::json;
use crate::layout::Named;
use crate::marks::{Mark, Marking};
use crate::ops::Op;

/// Maximum length of a statement's text, because a source statement can span many lines.
const MAX_TEXT_BYTES: usize = 200;

impl Compiler<'_> {
    fn is_traced(&self) -> bool {
        self.program.target.marking == Marking::Steps
    }

    fn marks_lookups(&self) -> bool {
        self.program.target.marking != Marking::None
    }

    fn emit_mark(&mut self, mark: Mark) {
        // This cannot overflow: there are fewer marks than instructions, and their number is limited.
        let ix = self.program.marks.len() as u32;
        self.program.marks.push(mark);
        self.builder.emit(Op::Mark { ix });
    }

    /// Marks the start of a part of the program, such as a parser state, for a trace.
    pub(super) fn mark_part(&mut self, text: impl FnOnce() -> String) {
        if self.is_traced() {
            self.emit_mark(Mark::Part(text()));
        }
    }

    /// Marks a parser operation or a primitive, for a trace.
    pub(super) fn mark_statement(&mut self, statement: &Value) {
        if self.is_traced() {
            self.emit_mark(Mark::Statement(statement_text(statement)));
        }
    }

    /// Marks both branches of a conditional, for a trace. Returns the labels that replace `if_true` and `if_false`.
    pub(super) fn mark_branch(
        &mut self,
        name: &str,
        conditional: &Value,
        if_true: Label,
        if_false: Label,
    ) -> (Label, Label) {
        if !self.is_traced() {
            return (if_true, if_false);
        }
        let text = source_text(conditional).unwrap_or_else(|| name.to_owned());

        // The marks are emitted before the condition, and skipped by a jump.
        let condition = self.builder.new_label();
        self.builder.jump(condition);
        let marked_true = self.gen_marked_jump(Mark::Part(format!("if {text}: true")), if_true);
        let marked_false = self.gen_marked_jump(Mark::Part(format!("if {text}: false")), if_false);
        self.builder.place(condition);
        (marked_true, marked_false)
    }

    /// Generates a mark that continues at `next`, and returns its label.
    fn gen_marked_jump(&mut self, mark: Mark, next: Label) -> Label {
        let label = self.builder.label_here();
        self.emit_mark(mark);
        self.builder.jump(next);
        label
    }

    /// Marks the key of a table lookup, for a trace.
    pub(super) fn mark_key(&mut self, table: usize) {
        if !self.is_traced() {
            return;
        }

        let (key_parts, _bits) = &self.program.keys[table];
        let mut fields = Vec::new();
        for (index, field) in self.program.tables[table].key.iter().enumerate() {
            // A wide field has several parts. The last has the low bits, which are in the field's first slot.
            if let Some(part) = key_parts.iter().rfind(|part| usize::from(part.field) == index) {
                fields.push(Named { name: field.name.clone(), slot: part.slot, width: field.width });
            }
        }
        self.emit_mark(Mark::Key { table, parts: fields });
    }

    /// Marks the result of a table lookup, at the start of the action with this index in the program.
    pub(super) fn mark_lookup_result(&mut self, table: usize, hit: bool, action: usize) {
        if !self.marks_lookups() {
            return;
        }

        let info = &self.program.actions[action];
        let mut args = Vec::new();
        for (param_info, param) in info.params.iter().zip(&self.actions[action].params) {
            args.push(Named { name: param_info.name.clone(), slot: param.slot, width: param.width });
        }
        self.emit_mark(Mark::Lookup { table, hit, action: Some(info.name.clone()), args });
    }

    /// Marks a miss without an action that continues at `next`. Returns the label that replaces `next`.
    pub(super) fn gen_marked_miss(&mut self, table: usize, next: Label) -> Label {
        if !self.marks_lookups() {
            return next;
        }
        self.gen_marked_jump(Mark::Lookup { table, hit: false, action: None, args: Vec::new() }, next)
    }

    /// Collects the values that a trace shows when they change.
    pub(super) fn name_slots(&mut self) {
        if !self.is_traced() {
            return;
        }

        let mut names = self.builder.layout.names();
        names.push(Named { name: "parser error".to_owned(), slot: self.program.parser_error_slot, width: 64 });
        names.push(Named { name: "checksum error".to_owned(), slot: self.program.checksum_error_slot, width: 64 });

        // A field with aliases keeps the name that sorts first.
        names.sort_by(|a, b| (a.slot, &a.name).cmp(&(b.slot, &b.name)));
        names.dedup_by_key(|named| named.slot);
        self.program.names = names;
    }
}

/// The P4 statement that a JSON object was compiled from, on one line, and its line number.
fn source_text(object: &Value) -> Option<String> {
    let source_info = object.get("source_info")?;
    let words: Vec<&str> = json::optional_text(source_info, "source_fragment")?.split_whitespace().collect();
    let text = shortened(words.join(" "));
    match json::optional_number(source_info, "line") {
        Some(line) => Some(format!("{text}  (line {line})")),
        None => Some(text),
    }
}

/// The source of a statement, or its operation and parameters if the JSON has no source.
fn statement_text(statement: &Value) -> String {
    if let Some(text) = source_text(statement) {
        return text;
    }

    let name = json::optional_text(statement, "op").unwrap_or("?");
    let params = statement.get("parameters").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    // The parser wraps a primitive into an operation of this name.
    if let ("primitive", [call]) = (name, params) {
        return statement_text(call);
    }
    let operands: Vec<String> = params.iter().map(operand_text).collect();
    shortened(format!("{name}({})", operands.join(", ")))
}

fn shortened(mut text: String) -> String {
    if text.len() > MAX_TEXT_BYTES {
        let end = (0..=MAX_TEXT_BYTES).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
    text
}

/// A short form of an operand, such as `ipv4.ttl`.
fn operand_text(operand: &Value) -> String {
    let value = operand.get("value").unwrap_or(operand);
    match value {
        Value::String(text) => text.clone(),
        Value::Array(path) if path.iter().all(Value::is_string) => {
            path.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(".")
        }
        Value::Object(wrapper) if wrapper.contains_key("value") => operand_text(value),
        other => other.to_string(),
    }
}
