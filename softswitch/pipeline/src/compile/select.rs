//! Code generation for the transition at the end of a parser state: P4's `select`.
//!
//! The *key* (`transition_key` in the JSON) is a list of fields and lookaheads. BMv2 pads each to whole bytes and joins
//! them, the first being the most significant. The values and masks of the *cases* (`transitions`) have that format.
//! The first case that matches wins.
//!
//! A key of at most 128 bits becomes one `Select` instruction. A wider key, or one that is compared with a value set,
//! becomes a chain of conditions.
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. `parser` calls
//! [`gen_transition`](Compiler::gen_transition) for each state. A `gen_…` method appends instructions to the program's
//! code. A *label* stands for a position in that code. A *lookahead* is bits of the frame after the parsed ones, and a
//! *value set* is a list of cases that the control plane writes.

use num_bigint::BigUint;
use serde_json::Value;

use super::Compiler;
use super::builder::Label;
use super::parser::StateLabels;
use super::values::Need;
use crate::error::LoadError;
use crate::json;
use crate::layout::Field;
use crate::ops::{Op, Select, SelectCase, SelectFrom, SelectPart};
use crate::tree::{BinaryOp, Expr, Relation};

/// A case of a select.
struct Case {
    pattern: Pattern,
    next_state: Label,
}

enum Pattern {
    /// A value, of which only the bits of the mask count.
    Value { value: BigUint, mask: Option<BigUint> },
    /// Any member of the value set with this index.
    ValueSet(usize),
}

/// A part of the key.
struct KeyPart {
    source: Expr,
    width: u32,
}

impl KeyPart {
    /// The bits that the part takes in the key.
    fn padded_width(&self) -> u32 {
        self.width.next_multiple_of(8)
    }
}

fn key_width(key: &[KeyPart]) -> u32 {
    key.iter().map(KeyPart::padded_width).sum()
}

impl Compiler<'_> {
    /// Generates the jump from a parser state to the next one.
    pub(super) fn gen_transition(
        &mut self,
        state: &Value,
        states: &StateLabels<'_>,
        context: &str,
    ) -> Result<(), LoadError> {
        let key = self.read_select_key(state, context)?;

        let mut cases = Vec::new();
        // Without a default, a key that matches no case ends the parser.
        let mut default = self.stage_end;
        for transition in json::list(state, "transitions", context)? {
            let next_state = states.find(json::get(transition, "next_state", context)?, context)?;
            match self.read_pattern(transition, &key, context)? {
                Some(pattern) => cases.push(Case { pattern, next_state }),
                None => default = next_state,
            }
        }

        if key.is_empty() {
            // A state without a key takes its default, even if it has cases.
            self.builder.jump(default);
            return Ok(());
        }

        let has_value_set = cases.iter().any(|case| matches!(case.pattern, Pattern::ValueSet(_)));
        if key_width(&key) > 128 || has_value_set {
            self.gen_chain_of_conditions(key, cases, default)?;
        } else {
            self.gen_select_instruction(&key, cases, default)?;
        }
        self.builder.release_temps();
        Ok(())
    }

    fn read_select_key(&self, state: &Value, context: &str) -> Result<Vec<KeyPart>, LoadError> {
        let mut key = Vec::new();
        for operand in json::list_or_empty(state, "transition_key", context)? {
            let source = self.scope(&[], context).parse_number(operand)?;
            let width = match &source {
                Expr::Field(field) => field.width,
                Expr::FieldAt { range, .. } => range.bits + u32::from(range.signed),
                Expr::Lookahead { width, .. } => *width,
                _ => return Err(LoadError::unsupported(format!("a select on {operand}"), context)),
            };
            key.push(KeyPart { source, width });
        }
        Ok(key)
    }

    /// The pattern of a transition; `None` for the default.
    fn read_pattern(
        &mut self,
        transition: &Value,
        key: &[KeyPart],
        context: &str,
    ) -> Result<Option<Pattern>, LoadError> {
        let mask = json::optional(transition, "mask");
        match json::optional_text(transition, "type").unwrap_or("hexstr") {
            "default" => Ok(None),
            // Older versions write the default as a special value.
            "hexstr" if json::optional_text(transition, "value") == Some("default") => Ok(None),
            "hexstr" => {
                let value = read_unsigned(json::get(transition, "value", context)?, context)?;
                let mask = mask.map(|mask| read_unsigned(mask, context)).transpose()?;
                Ok(Some(Pattern::Value { value, mask }))
            }
            "parse_vset" => {
                let name = json::text(transition, "value", context)?;
                let set =
                    *self.value_set_names.get(name).ok_or_else(|| LoadError::unknown("value set", name, context))?;
                if mask.is_some() {
                    return Err(LoadError::unsupported(format!("a mask over the value set {name}"), context));
                }
                self.set_member_widths(set, key, context)?;
                Ok(Some(Pattern::ValueSet(set)))
            }
            other => Err(LoadError::unsupported(format!("a transition of type {other}"), context)),
        }
    }

    /// Sets the widths of a value set's members from the key that it is compared with.
    fn set_member_widths(&mut self, set: usize, key: &[KeyPart], context: &str) -> Result<(), LoadError> {
        let widths: Vec<u32> = key.iter().map(|part| part.width).collect();
        let info = &mut self.program.value_sets[set];
        if self.sets_with_widths.contains(&set) && info.widths != widths {
            return Err(LoadError::unsupported(format!("the value set {} over keys that differ", info.name), context));
        }
        if widths.iter().sum::<u32>() != info.widths.iter().sum::<u32>() {
            return Err(LoadError::invalid(
                format!("the value set {} over a key of another width", info.name),
                context,
            ));
        }

        info.widths = widths;
        self.sets_with_widths.insert(set);
        Ok(())
    }

    /// Generates one instruction, which compares the whole key.
    fn gen_select_instruction(&mut self, key: &[KeyPart], cases: Vec<Case>, default: Label) -> Result<(), LoadError> {
        let mut select = Select { parts: Vec::new(), cases: Vec::new(), default: default.0, narrow: None };
        for part in key {
            let from = match part.source {
                Expr::Field(field) => SelectFrom::Slot { slot: field.slot, width: part.width },
                Expr::Lookahead { bit_offset, width } => SelectFrom::Lookahead { bit_offset, width },
                _ => SelectFrom::Slot { slot: self.gen_into_temporary(part)?.slot, width: part.width },
            };
            select.parts.push(SelectPart { from, bits: part.padded_width() });
        }

        for case in cases {
            let Pattern::Value { value, mask } = case.pattern else { continue };
            // A case with a 1 beyond the key's width never matches.
            let Ok(value) = u128::try_from(value) else { continue };
            let mask = mask.and_then(|mask| u128::try_from(mask).ok()).unwrap_or(u128::MAX);
            select.cases.push(SelectCase { value: value & mask, mask, target: case.next_state.0 });
        }

        let ix = self.index_as_u16(self.program.selects.len(), "selects")?;
        self.program.selects.push(select);
        self.builder.emit(Op::Select { ix: ix.into() });
        Ok(())
    }

    /// Generates a conditional jump for each case.
    fn gen_chain_of_conditions(
        &mut self,
        mut key: Vec<KeyPart>,
        cases: Vec<Case>,
        default: Label,
    ) -> Result<(), LoadError> {
        // A part that fits a temporary is computed once, and not for each case.
        for part in &mut key {
            if part.width <= 128 && !matches!(part.source, Expr::Field(_)) {
                part.source = Expr::Field(self.gen_into_temporary(part)?);
            }
        }

        for case in cases {
            let condition = match case.pattern {
                Pattern::Value { value, mask } => match_condition(&key, &value, mask.as_ref()),
                Pattern::ValueSet(set) => {
                    Some(Expr::InValueSet(set, key.iter().map(|part| part.source.clone()).collect()))
                }
            };
            if let Some(condition) = condition {
                self.builder.gen_jump_if(&condition, case.next_state)?;
            }
        }
        self.builder.jump(default);
        Ok(())
    }

    fn gen_into_temporary(&mut self, part: &KeyPart) -> Result<Field, LoadError> {
        let value = self.builder.gen_value(&part.source, Need::LowBits(part.width))?;
        Ok(Field::standalone(value.slot, part.width))
    }
}

fn read_unsigned(number: &Value, context: &str) -> Result<BigUint, LoadError> {
    let number = json::as_integer(number, context)?;
    BigUint::try_from(number).map_err(|_| LoadError::invalid("a negative value of a transition", context))
}

/// The condition that the key has this value under the mask; `None` if it cannot match.
fn match_condition(key: &[KeyPart], value: &BigUint, mask: Option<&BigUint>) -> Option<Expr> {
    let mut bits_below = key_width(key);
    if value.bits() > u64::from(bits_below) {
        return None;
    }

    let mut condition = Expr::Bool(true);
    for part in key {
        bits_below -= part.padded_width();
        let mut part_mask = low_ones(part.padded_width());
        if let Some(mask) = mask {
            part_mask &= mask >> bits_below;
        }
        let part_value = (value >> bits_below) & &part_mask;

        // The padding of the key is 0.
        if part_value.bits() > u64::from(part.width) {
            return None;
        }
        let all_bits = low_ones(part.width);
        part_mask &= &all_bits;
        if part_mask == BigUint::ZERO {
            continue;
        }

        // A signed field is compared by its bits, so it is always masked.
        let mut masked = part.source.clone();
        if part_mask != all_bits || part.source.range().signed {
            masked = Expr::binary(BinaryOp::And, masked, Expr::integer(part_mask.into()));
        }
        condition = condition.and(Expr::comparison(Relation::Eq, masked, Expr::integer(part_value.into())));
    }
    Some(condition)
}

fn low_ones(bits: u32) -> BigUint {
    (BigUint::from(1u8) << bits) - 1u8
}
