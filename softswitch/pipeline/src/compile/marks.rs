//! Generation of marks, for traces and hit counts (see [`Marking`]).

use super::super::error::LoadError;
use super::super::layout::Named;
use super::super::marks::{Mark, Marking};
use super::super::ops::Op;
use super::Compiler;
use super::builder::Label;
use serde_json::Value;

/// Maximum length of a step's text, because a source statement can span many lines.
const MAX_TEXT: usize = 200;

impl Compiler<'_> {
    pub(super) fn mark(&mut self, mark: Mark) {
        // No overflow: there are fewer marks than instructions, and their number is limited.
        let ix = self.out.marks.len() as u32;
        self.out.marks.push(mark);
        self.b.emit(Op::Mark { ix });
    }

    /// Marks the start of a part, if steps are traced.
    pub(super) fn mark_part(&mut self, text: impl FnOnce() -> String) {
        if self.out.target.marking == Marking::Steps {
            self.mark(Mark::Part(text()));
        }
    }

    /// Marks a parser operation or a primitive, if steps are traced.
    pub(super) fn mark_step(&mut self, step: &Value) {
        if self.out.target.marking == Marking::Steps {
            self.mark(Mark::Step(text_of(step)));
        }
    }

    /// Marks both branches of a conditional. Returns the labels of the marks, which replace `yes` and `no`.
    pub(super) fn mark_branch(&mut self, name: &str, conditional: &Value, yes: Label, no: Label) -> (Label, Label) {
        if self.out.target.marking != Marking::Steps {
            return (yes, no);
        }
        // The marks are emitted first, and skipped by a jump.
        let start = self.b.label();
        self.b.emit(Op::Jmp { t: start.0 });
        let text = source(conditional).unwrap_or_else(|| name.to_owned());
        let mut way = |what: &str, to: Label| {
            let label = self.b.label();
            self.b.place(label);
            self.mark(Mark::Part(format!("if {text}: {what}")));
            self.b.emit(Op::Jmp { t: to.0 });
            label
        };
        let ways = (way("true", yes), way("false", no));
        self.b.place(start);
        ways
    }

    /// Marks the key of a table lookup.
    pub(super) fn mark_key(&mut self, table: usize) {
        if self.out.target.marking != Marking::Steps {
            return;
        }
        let info = &self.out.tables[table];
        let named = |(at, field): (usize, &super::super::info::KeyField)| {
            // The last piece of a field has its first slot.
            let slot = self.out.keys[table].0.iter().rfind(|p| usize::from(p.field) == at)?.slot;
            Some(Named { name: field.name.clone(), slot, width: field.width })
        };
        let parts = info.key.iter().enumerate().filter_map(named).collect();
        self.mark(Mark::Key { table, parts });
    }

    /// Marks the result of a table lookup: `action` is the action's index in the program.
    pub(super) fn mark_lookup_result(&mut self, table: usize, hit: bool, action: Option<usize>) {
        if self.out.target.marking == Marking::None {
            return;
        }
        let mut args = Vec::new();
        if let Some(action) = action {
            let params = self.out.actions[action].params.iter().zip(&self.actions[action].params);
            args.extend(params.map(|(p, (slot, width))| Named { name: p.name.clone(), slot: *slot, width: *width }));
        }
        let action = action.map(|a| self.out.actions[a].name.clone());
        self.mark(Mark::Lookup { table, hit, action, args });
    }

    /// Collects the values that a trace shows when they change.
    pub(super) fn name_slots(&mut self) {
        if self.out.target.marking != Marking::Steps {
            return;
        }
        let mut names = self.b.layout.names();
        let own = |name: &str, slot| Named { name: name.to_owned(), slot, width: 64 };
        names.push(own("parser error", self.out.error_slot));
        names.push(own("checksum error", self.out.checksum_slot));
        names.sort_by(|a, b| (a.slot, &a.name).cmp(&(b.slot, &b.name)));
        names.dedup_by_key(|n| n.slot);
        self.out.names = names;
    }

    /// Generates a mark for a miss without an action that continues at `next`.
    pub(super) fn gen_marked_miss(&mut self, table: usize, next: Label) -> Result<Label, LoadError> {
        if self.out.target.marking == Marking::None {
            return Ok(next);
        }
        let label = self.b.label();
        self.b.place(label);
        self.mark_lookup_result(table, false, None);
        self.b.emit(Op::Jmp { t: next.0 });
        Ok(label)
    }
}

/// The source statement of a JSON object.
fn source(v: &Value) -> Option<String> {
    let info = v.get("source_info")?;
    let fragment = info.get("source_fragment").and_then(Value::as_str)?.trim();
    let line = info.get("line").and_then(Value::as_u64);
    let mut text: String = fragment.split_whitespace().collect::<Vec<_>>().join(" ");
    shorten(&mut text);
    Some(line.map_or(text.clone(), |line| format!("{text}  (line {line})")))
}

/// The source of a step, or its operation and parameters if the JSON has no source.
fn text_of(step: &Value) -> String {
    if let Some(text) = source(step) {
        return text;
    }
    let op = step.get("op").and_then(Value::as_str).unwrap_or("?");
    let params = step.get("parameters").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    if let ("primitive", [call]) = (op, params) {
        return text_of(call);
    }
    let mut text = format!("{op}({})", params.iter().map(operand).collect::<Vec<_>>().join(", "));
    shorten(&mut text);
    text
}

fn shorten(text: &mut String) {
    if text.len() > MAX_TEXT {
        let end = (0..=MAX_TEXT).rev().find(|i| text.is_char_boundary(*i)).unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
}

/// A short form of an operand.
fn operand(v: &Value) -> String {
    let inner = v.get("value").unwrap_or(v);
    match inner {
        Value::String(s) => s.clone(),
        Value::Array(path) if path.iter().all(Value::is_string) => {
            path.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(".")
        }
        Value::Object(o) if o.contains_key("value") => operand(inner),
        other => other.to_string(),
    }
}
