//! The compiler's reading of the entries that a program's JSON gives its tables: P4's `const entries` and
//! `default_action`. `tables` calls this for each table. The results have the form in which a control plane writes
//! entries, and a new data plane inserts them in the same way. `context` names the JSON's object in errors.
//!
//! In that form, a number of more than 128 bits is several values, its [`pieces`], the most significant first.

use serde_json::Value;

use super::Compiler;
use crate::entry::{ActionCall, EntrySpec, MatchValue};
use crate::error::LoadError;
use crate::info::{ActionIx, KeyField, MatchKind, TableInfo};
use crate::json;
use crate::numbers::{ones, pieces};

impl Compiler<'_> {
    /// Reads an action of a table with its arguments: `action_id` and `action_data`.
    pub(super) fn read_action_call(
        &self,
        call: &Value,
        table: &TableInfo,
        context: &str,
    ) -> Result<ActionCall, LoadError> {
        let action = ActionIx(self.action_by_id(json::number(call, "action_id", context)?, context)?);
        if !table.actions.contains(&action) {
            return Err(LoadError::invalid("an entry with an action that the table does not have", context));
        }

        let params = &self.program.actions[action.0].params;
        let values = json::list_or_empty(call, "action_data", context)?;
        if values.len() != params.len() {
            return Err(LoadError::invalid(
                format!("{} arguments where {} are needed", values.len(), params.len()),
                context,
            ));
        }

        let mut args = Vec::new();
        for (value, param) in values.iter().zip(params) {
            args.extend(json::as_pieces(value, param.width, context)?);
        }
        Ok(ActionCall { action, args })
    }

    /// Reads the constant entries of a table.
    pub(super) fn read_entries(
        &self,
        entries: &[Value],
        table: &TableInfo,
        context: &str,
    ) -> Result<Vec<EntrySpec>, LoadError> {
        let mut specs = Vec::new();
        let mut json_priorities = Vec::new();
        for entry in entries {
            let key = read_entry_key(entry, table, context)?;
            let action = self.read_action_call(json::get(entry, "action_entry", context)?, table, context)?;
            specs.push(EntrySpec { key, priority: 0, action });
            json_priorities.push(entry.get("priority").and_then(Value::as_i64).unwrap_or(0));
        }

        // In the JSON, a lower number has precedence; in P4Runtime and in our API, a higher one, from 1 up.
        if table.needs_priority {
            let highest = json_priorities.iter().copied().max().unwrap_or(0);
            for (spec, json_priority) in specs.iter_mut().zip(json_priorities) {
                let priority = highest.saturating_sub(json_priority).saturating_add(1);
                spec.priority =
                    i32::try_from(priority).map_err(|_| LoadError::invalid("a priority beyond 31 bits", context))?;
            }
        }
        Ok(specs)
    }
}

fn read_entry_key(entry: &Value, table: &TableInfo, context: &str) -> Result<Vec<MatchValue>, LoadError> {
    let matches = json::list(entry, "match_key", context)?;
    if matches.len() != table.key.len() {
        return Err(LoadError::invalid("a constant entry with a key of another length than the table's", context));
    }

    let mut key = Vec::new();
    for (json, field) in matches.iter().zip(&table.key) {
        key.extend(FieldMatch { json, field, context }.values()?);
    }
    Ok(key)
}

/// What a constant entry matches in one field of the key.
struct FieldMatch<'a> {
    json: &'a Value,
    field: &'a KeyField,
    /// The name of the table, for errors.
    context: &'a str,
}

impl FieldMatch<'_> {
    /// One value for each piece of the field.
    fn values(&self) -> Result<Vec<MatchValue>, LoadError> {
        Ok(match self.field.kind {
            // The validity of a header is matched with `true` or `false`.
            MatchKind::Exact => match self.json.get("key").and_then(Value::as_bool) {
                Some(is_valid) => vec![MatchValue::Exact(is_valid.into())],
                None => self.number("key")?.into_iter().map(MatchValue::Exact).collect(),
            },
            MatchKind::Lpm => self.prefix()?,
            MatchKind::Ternary => {
                let pairs = self.number("key")?.into_iter().zip(self.number("mask")?);
                pairs.map(|(value, mask)| MatchValue::Ternary { value: value & mask, mask }).collect()
            }
            MatchKind::Range => {
                let pairs = self.number("start")?.into_iter().zip(self.number("end")?);
                pairs.map(|(low, high)| MatchValue::Range { low, high }).collect()
            }
            MatchKind::Optional => match json::optional(self.json, "key") {
                Some(_) => self.number("key")?.into_iter().map(|value| MatchValue::Optional(Some(value))).collect(),
                None => pieces(self.field.width).map(|_| MatchValue::Optional(None)).collect(),
            },
        })
    }

    /// A prefix, spread over the pieces from the first on. The bits after it are cleared.
    fn prefix(&self) -> Result<Vec<MatchValue>, LoadError> {
        let length = json::number(self.json, "prefix_length", self.context)?;
        if length > u64::from(self.field.width) {
            return Err(LoadError::invalid("a prefix longer than its field", self.context));
        }

        let mut values = Vec::new();
        let mut remaining = length as u32;
        for (value, width) in self.number("key")?.into_iter().zip(pieces(self.field.width)) {
            let prefix_len = remaining.min(width);
            remaining -= prefix_len;
            values.push(MatchValue::Lpm { value: value & !ones(width - prefix_len), prefix_len });
        }
        Ok(values)
    }

    /// The pieces of the number in the member `name`, which must fit the field.
    fn number(&self, name: &str) -> Result<Vec<u128>, LoadError> {
        let width = self.field.width;
        let number = json::get(self.json, name, self.context)?;
        if json::as_integer(number, self.context)?.bits() > u64::from(width) {
            return Err(LoadError::invalid(
                format!("a constant entry with a {name} wider than {width} bits"),
                self.context,
            ));
        }
        json::as_pieces(number, width, self.context)
    }
}
