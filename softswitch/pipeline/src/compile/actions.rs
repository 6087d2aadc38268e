//! The actions of the JSON: their parameters, and the code of their bodies.
//!
//! Each parameter has its own slots (64-bit words), into which a table lookup copies the entry's arguments. A body is a
//! list of *primitives*, BMv2's statements. p4c compiles `if` and loops within an action to the primitives `_jump` and
//! `_jump_if_zero`, whose target is the index of another primitive. `primitives` generates all others.
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. Actions are read before the tables, and `control` asks for
//! a body wherever the action can run. A `gen_…` method appends instructions to the program's code. A *label* stands
//! for a position in that code, and `place` binds it to the next instruction. `context` names the JSON's object in
//! errors.

use serde_json::Value;

use super::Compiler;
use super::builder::Label;
use super::expr::Param;
use crate::error::LoadError;
use crate::info::{ActionInfo, ParamInfo};
use crate::json;
use crate::layout::Slot;
use crate::numbers::MAX_WIDTH;
use crate::ops::Op;

/// Maximum loop iterations in actions per packet, over all loops. After that, loops are left.
const MAX_LOOP_ITERATIONS: u64 = 1 << 20;

/// An action of the JSON, with the slots of its parameters.
#[derive(Debug, Clone)]
pub(super) struct Action<'a> {
    pub params: Vec<Param>,
    /// The first slot of the parameters, which are in consecutive slots.
    pub param_base: Slot,
    /// The number of these slots.
    pub param_words: u16,
    primitives: &'a [Value],
    /// The name for errors.
    context: String,
}

impl Action<'_> {
    /// Whether the action contains P4's `exit`, which skips the rest of ingress or egress.
    fn has_exit(&self) -> bool {
        self.primitives.iter().any(|primitive| json::optional_text(primitive, "op") == Some("exit"))
    }
}

impl<'a> Compiler<'a> {
    /// Reads all actions. Their code is generated later, once for each table that has them.
    pub(super) fn read_actions(&mut self) -> Result<(), LoadError> {
        for action in json::list_or_empty(self.root, "actions", "program")? {
            self.read_action(action)?;
        }
        Ok(())
    }

    fn read_action(&mut self, action: &'a Value) -> Result<(), LoadError> {
        let name = json::text(action, "name", "action")?;
        let context = format!("action {name}");
        let Ok(id) = u32::try_from(json::number(action, "id", &context)?) else {
            return Err(LoadError::invalid("an id beyond 32 bits", &context));
        };

        let mut info = ActionInfo { name: name.to_owned(), json_id: id, params: Vec::new() };
        let mut params = Vec::new();
        let param_base = self.builder.layout.slot_count as Slot;
        for declaration in json::list_or_empty(action, "runtime_data", &context)? {
            let param = self.allocate_param(declaration, &context)?;
            let name = json::text(declaration, "name", &context)?.to_owned();
            info.params.push(ParamInfo { name, width: param.width });
            params.push(param);
        }
        let param_words = (self.builder.layout.slot_count - usize::from(param_base)) as u16;

        let primitives = json::list_or_empty(action, "primitives", &context)?;
        if self.action_ids.insert(id, self.actions.len()).is_some() {
            return Err(LoadError::invalid(format!("two actions have the id {id}"), "program"));
        }
        self.actions.push(Action { params, param_base, param_words, primitives, context });
        self.program.actions.push(info);
        Ok(())
    }

    fn allocate_param(&mut self, declaration: &Value, context: &str) -> Result<Param, LoadError> {
        let width = json::number(declaration, "bitwidth", context)?;
        if width > u64::from(MAX_WIDTH) {
            return Err(LoadError::unsupported(format!("a parameter of {width} bits (at most {MAX_WIDTH})"), context));
        }
        let width = width as u32;
        Ok(Param { slot: self.builder.layout.alloc_bits(width, context)?, width })
    }

    /// The index of the action with this id in the JSON.
    pub(super) fn action_by_id(&self, id: u64, context: &str) -> Result<usize, LoadError> {
        let index = u32::try_from(id).ok().and_then(|id| self.action_ids.get(&id));
        index.copied().ok_or_else(|| LoadError::unknown("action", id, context))
    }

    /// Generates the body of the action with this index. Its arguments must be in the slots of its parameters.
    pub(super) fn gen_action_body(&mut self, action: usize) -> Result<(), LoadError> {
        let action = self.actions[action].clone();
        self.builder.context.clone_from(&action.context);

        // A jump may lead to each primitive, and to the end.
        let labels: Vec<Label> = (0..=action.primitives.len()).map(|_| self.builder.new_label()).collect();
        for (index, primitive) in action.primitives.iter().enumerate() {
            self.builder.place(labels[index]);
            let name = json::text(primitive, "op", &action.context)?;
            if matches!(name, "_jump" | "_jump_if_zero") {
                self.gen_jump_primitive(&action, name, index, &labels)?;
            } else {
                self.mark_statement(primitive);
                self.gen_primitive(primitive, &action.params, &action.context)?;
            }
            self.builder.release_temps();
        }
        self.builder.place(labels[action.primitives.len()]);

        // `exit` only sets a flag, which takes effect at the end of the action.
        if action.has_exit() {
            self.builder.jump_if_not_zero(self.program.exit_slot, self.stage_end);
        }
        Ok(())
    }

    /// Generates the action's primitive with this index, which is `_jump(target)` or `_jump_if_zero(condition,
    /// target)`.
    fn gen_jump_primitive(
        &mut self,
        action: &Action<'_>,
        name: &str,
        index: usize,
        labels: &[Label],
    ) -> Result<(), LoadError> {
        let args = json::list(&action.primitives[index], "parameters", &action.context)?;
        let Some((target, other_args)) = args.split_last() else {
            return Err(LoadError::invalid(format!("{name} without a target"), &action.context));
        };
        let scope = self.scope(&action.params, &action.context);
        let target = match scope.parse(target)?.constant() {
            Some(target) if target < labels.len() as u128 => target as usize,
            _ => return Err(LoadError::invalid(format!("{name} with an invalid target"), &action.context)),
        };
        let condition = other_args.first().map(|condition| scope.parse_condition(condition)).transpose()?;

        let not_taken = self.builder.new_label();
        // `_jump_if_zero` jumps if the condition is false, so a true one skips the jump.
        if let Some(condition) = condition {
            self.builder.gen_jump_if(&condition, not_taken)?;
        }
        if target > index {
            self.builder.jump(labels[target]);
        } else {
            self.gen_backward_jump(labels[target])?;
        }
        self.builder.place(not_taken);
        Ok(())
    }

    /// Generates a jump that is counted, and taken only [`MAX_LOOP_ITERATIONS`] times, so that every packet ends.
    fn gen_backward_jump(&mut self, target: Label) -> Result<(), LoadError> {
        let iterations = self.program.loop_count_slot;
        let one = self.builder.constant(1)?;
        let limit = self.builder.constant(MAX_LOOP_ITERATIONS)?;
        self.builder.emit(Op::Add { d: iterations, a: iterations, b: one, w: 64 });
        self.builder.emit(Op::BrLtU { a: iterations, b: limit, t: target.0 });
        Ok(())
    }
}
