//! Code generation for the ingress and egress pipelines.
//!
//! In the JSON, a pipeline is a graph without cycles. Its *nodes* are tables, conditionals and calls of actions, and
//! each names its successors; `null` is the end of the pipeline. Each reachable node becomes one block of code. Every
//! table has its own copy of each of its actions, which continues directly with the next node:
//!
//! ```text
//!   Apply ─┬─▶ action 1 ─▶ the node after action 1
//!          ├─▶ action 2 ─▶ the node after action 2
//!          └─ no action ─▶ the node after a miss
//! ```
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. A `gen_…` method appends instructions to the program's
//! code. A *label* stands for a position in that code, and `place` binds it to the next instruction. `Apply` is the
//! instruction that looks up a table and jumps to the action's code. A `mark_…` method adds an instruction for traces
//! and for counts of hits, and does nothing in an ordinary program. An *indirect* table takes its actions from an
//! action profile.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::Compiler;
use super::builder::Label;
use crate::entry::ActionCall;
use crate::error::LoadError;
use crate::json;
use crate::layout::words;
use crate::marks::Marking;
use crate::numbers::pieces;
use crate::ops::Op;

/// The lists of a pipeline that contain nodes.
const NODE_LISTS: [(&str, NodeKind); 3] =
    [("tables", NodeKind::Table), ("conditionals", NodeKind::Conditional), ("action_calls", NodeKind::ActionCall)];

#[derive(Clone, Copy)]
enum NodeKind {
    Table,
    Conditional,
    ActionCall,
}

#[derive(Clone, Copy)]
struct Node<'a> {
    kind: NodeKind,
    json: &'a Value,
    /// The start of its code.
    label: Label,
}

/// The nodes of a pipeline.
struct Graph<'a> {
    nodes: HashMap<&'a str, Node<'a>>,
    end: Label,
}

/// The code that follows the lookup of a table.
pub(super) struct TableLabels {
    /// For each of the table's actions.
    pub actions: Vec<ActionLabels>,
    /// After a miss in a table without a default action.
    pub no_action: Label,
}

/// The code of an action. There are two copies if it continues differently after a hit and after a miss.
pub(super) struct ActionLabels {
    pub on_hit: Label,
    pub on_miss: Label,
}

impl Graph<'_> {
    /// The code of the node that `name` refers to; the end of the pipeline if it is absent or null.
    fn label(&self, name: Option<&Value>, context: &str) -> Result<Label, LoadError> {
        let Some(name) = name.filter(|name| !name.is_null()) else { return Ok(self.end) };
        let name = json::as_text(name, "next node", context)?;
        let node = self.nodes.get(name).ok_or_else(|| LoadError::unknown("table or conditional", name, context))?;
        Ok(node.label)
    }
}

impl<'a> Node<'a> {
    /// The names of the nodes that may follow. The last one is generated first, which saves the jump to it.
    fn successors(&self) -> Vec<&'a str> {
        let mut names = Vec::new();
        match self.kind {
            NodeKind::Table => {
                names.extend(next_tables(self.json));
                names.extend(json::optional_text(self.json, "base_default_next"));
            }
            NodeKind::Conditional => {
                names.extend(json::optional_text(self.json, "false_next"));
                names.extend(json::optional_text(self.json, "true_next"));
            }
            NodeKind::ActionCall => names.extend(json::optional_text(self.json, "next_node")),
        }
        names
    }
}

impl<'a> Compiler<'a> {
    /// The pipeline with this name, if the program has it.
    pub(super) fn pipeline(&self, name: &str) -> Result<Option<&'a Value>, LoadError> {
        Ok(json::find_named(json::list(self.root, "pipelines", "program")?, name))
    }

    /// Generates the pipeline with this name. If there is none, packets pass.
    pub(super) fn gen_pipeline(&mut self, name: &str) -> Result<(), LoadError> {
        let Some(pipeline) = self.pipeline(name)? else {
            self.builder.jump(self.stage_end);
            return Ok(());
        };
        let context = format!("pipeline {name}");
        let graph = self.read_graph(pipeline, &context)?;
        reject_cycles(&graph, &context)?;

        self.builder.jump(graph.label(pipeline.get("init_table"), &context)?);
        let mut pending = Vec::from_iter(json::optional_text(pipeline, "init_table"));
        let mut generated = HashSet::new();
        while let Some(name) = pending.pop() {
            let Some(node) = graph.nodes.get(name) else { continue };
            if !generated.insert(name) {
                continue;
            }

            self.builder.place(node.label);
            match node.kind {
                NodeKind::Table => self.gen_table(name, node.json, &graph)?,
                NodeKind::Conditional => self.gen_conditional(name, node.json, &graph)?,
                NodeKind::ActionCall => self.gen_action_call(name, node.json, &graph)?,
            }
            pending.extend(node.successors());
        }
        Ok(())
    }

    fn read_graph(&mut self, pipeline: &'a Value, context: &str) -> Result<Graph<'a>, LoadError> {
        let mut nodes = HashMap::new();
        for (list, kind) in NODE_LISTS {
            for node in json::list_or_empty(pipeline, list, context)? {
                let name = json::text(node, "name", context)?;
                if nodes.insert(name, Node { kind, json: node, label: self.builder.new_label() }).is_some() {
                    return Err(LoadError::invalid(format!("two nodes are named {name}"), context));
                }
            }
        }
        Ok(Graph { nodes, end: self.stage_end })
    }

    fn gen_conditional(&mut self, name: &str, conditional: &Value, graph: &Graph<'_>) -> Result<(), LoadError> {
        let context = format!("conditional {name}");
        self.builder.context.clone_from(&context);
        let condition = self.scope(&[], &context).parse_condition(json::get(conditional, "expression", &context)?)?;
        let if_true = graph.label(conditional.get("true_next"), &context)?;
        let if_false = graph.label(conditional.get("false_next"), &context)?;

        let (if_true, if_false) = self.mark_branch(name, conditional, if_true, if_false);
        self.builder.gen_jump_unless(&condition, if_false)?;
        self.builder.release_temps();
        self.builder.jump(if_true);
        Ok(())
    }

    fn gen_action_call(&mut self, name: &str, call: &Value, graph: &Graph<'_>) -> Result<(), LoadError> {
        let context = format!("action call {name}");
        let action = self.action_by_id(json::number(call, "action_id", &context)?, &context)?;
        if !self.actions[action].params.is_empty() {
            return Err(LoadError::invalid("an action that needs arguments", &context));
        }
        let next = graph.label(call.get("next_node"), &context)?;

        self.gen_action_body(action)?;
        self.builder.jump(next);
        Ok(())
    }

    /// Generates a table. Its `next_tables` names the next node either for each action, or for `__HIT__` and
    /// `__MISS__`.
    fn gen_table(&mut self, name: &str, table: &Value, graph: &Graph<'_>) -> Result<(), LoadError> {
        let context = format!("table {name}");
        let index = *self.table_names.get(name).ok_or_else(|| LoadError::unknown("table", name, &context))?;
        let next_tables = json::get(table, "next_tables", &context)?;
        let next_node =
            |outcome: &str, fallback: Option<&Value>| graph.label(next_tables.get(outcome).or(fallback), &context);

        // p4c wraps statements between tables into tables without a key. They need no lookup.
        if let Some(call) = self.constant_action(index) {
            let next = next_node("__MISS__", next_tables.get(&self.program.actions[call.action.0].name))?;
            return self.gen_constant_action(&call, next);
        }

        let after_no_action = next_node("__MISS__", table.get("base_default_next"))?;
        let is_indirect = self.program.tables[index].profile.is_some();
        self.gen_lookup(index, is_indirect)?;

        let mut actions = Vec::new();
        for action in self.program.tables[index].actions.clone() {
            let next_by_action = next_tables.get(&self.program.actions[action.0].name);
            let after_hit = next_node("__HIT__", next_by_action)?;
            let after_miss = next_node("__MISS__", next_by_action)?;

            let on_hit = self.gen_action_copy(index, true, action.0, after_hit)?;
            // Marks tell hits from misses, so a program with marks always needs both copies.
            let can_share = after_miss == after_hit && self.program.target.marking == Marking::None;
            let on_miss = if can_share { on_hit } else { self.gen_action_copy(index, false, action.0, after_miss)? };
            actions.push(ActionLabels { on_hit, on_miss });
        }

        let no_action = self.gen_marked_miss(index, after_no_action);
        if is_indirect {
            // An indirect table has one more action: the no-op for an entry with an empty group.
            let on_hit = next_node("__HIT__", table.get("base_default_next"))?;
            actions.push(ActionLabels { on_hit, on_miss: no_action });
        }
        self.table_labels.insert(index, TableLabels { actions, no_action });
        Ok(())
    }

    fn gen_lookup(&mut self, table: usize, is_indirect: bool) -> Result<(), LoadError> {
        self.mark_key(table);
        let table = self.index_as_u16(table, "tables")?;
        // `ways` is the index of the list with the positions of the actions' code. Until the optimizer copies lookups,
        // there is one list for each table.
        let ways = u32::from(table);
        self.builder.emit(if is_indirect { Op::ApplyVia { t: table, ways } } else { Op::Apply { t: table, ways } });
        Ok(())
    }

    /// Generates a copy of a table's action that continues at `next`. Returns its start.
    fn gen_action_copy(&mut self, table: usize, is_hit: bool, action: usize, next: Label) -> Result<Label, LoadError> {
        let start = self.builder.label_here();
        self.mark_lookup_result(table, is_hit, action);
        self.gen_action_body(action)?;
        self.builder.jump(next);
        Ok(start)
    }

    /// Generates an action with constant arguments that continues at `next`.
    fn gen_constant_action(&mut self, call: &ActionCall, next: Label) -> Result<(), LoadError> {
        let action = call.action.0;
        let name = self.program.actions[action].name.clone();
        self.mark_part(|| format!("statement {name}"));

        // An argument consists of pieces of at most 128 bits, the most significant first.
        let mut args = call.args.iter().copied();
        for param in self.actions[action].params.clone() {
            let mut bits_below = param.width;
            for (width, value) in pieces(param.width).zip(&mut args) {
                bits_below -= width;
                let slot = param.slot + words(bits_below);
                if width > 64 {
                    let constant = self.builder.wide_constant(value)?;
                    self.builder.emit(Op::WMov { d: slot, a: constant, w: 128 });
                } else {
                    self.builder.gen_set(slot, value as u64)?;
                }
            }
        }

        self.gen_action_body(action)?;
        self.builder.jump(next);
        Ok(())
    }
}

/// The names of the nodes in a table's `next_tables`.
fn next_tables(table: &Value) -> impl Iterator<Item = &str> {
    let by_outcome = table.get("next_tables").and_then(Value::as_object);
    by_outcome.into_iter().flat_map(|by_outcome| by_outcome.values()).filter_map(Value::as_str)
}

/// Rejects cyclic pipelines, in which a packet could run forever.
fn reject_cycles(graph: &Graph<'_>, context: &str) -> Result<(), LoadError> {
    let mut edges = HashMap::new();
    for (name, node) in &graph.nodes {
        let mut successors: Vec<&str> = next_tables(node.json).collect();
        for key in ["true_next", "false_next", "base_default_next", "next_node"] {
            successors.extend(json::optional_text(node.json, key));
        }
        edges.insert(*name, successors);
    }

    if has_cycle(&edges) {
        return Err(LoadError::invalid("a loop of tables and conditionals", context));
    }
    Ok(())
}

/// Whether a graph, given as the successors of each node, has a cycle. Edges to unknown nodes are ignored.
pub(super) fn has_cycle(edges: &HashMap<&str, Vec<&str>>) -> bool {
    let mut predecessors: HashMap<&str, usize> = edges.keys().map(|node| (*node, 0)).collect();
    for successor in edges.values().flatten() {
        if let Some(count) = predecessors.get_mut(successor) {
            *count += 1;
        }
    }

    // A topological sort removes nodes without predecessors. The nodes of a cycle are never removed.
    let mut removable: Vec<&str> = edges.keys().copied().filter(|node| predecessors[node] == 0).collect();
    let mut removed = 0;
    while let Some(node) = removable.pop() {
        removed += 1;
        for successor in &edges[node] {
            let Some(count) = predecessors.get_mut(successor) else { continue };
            *count -= 1;
            if *count == 0 {
                removable.push(successor);
            }
        }
    }
    removed < edges.len()
}
