//! The declarations of the JSON's tables: their keys, actions, sizes and default actions. `entries` reads their
//! constant entries, and `control` generates their code.
//!
//! A key is described twice. The control plane sees a [`KeyField`] for each field. A lookup reads a [`KeyPart`] for
//! each piece of at most 128 bits, and joins the parts into one number, the *packed key*.
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. A part is read from a *slot*, one of the 64-bit words that
//! hold a packet's fields. `context` names the JSON's object in errors.

use serde_json::Value;

use super::Compiler;
use crate::entry::ActionCall;
use crate::error::LoadError;
use crate::info::{ActionIx, KeyField, MAX_ENTRIES, MatchKind, TableInfo};
use crate::json;
use crate::layout::{VALIDITY_FIELD, words};
use crate::numbers::{ones, pieces};
use crate::ops::KeyPart;
use crate::program::DefaultAction;

const MAX_KEY_BITS: u32 = 512;

/// The key of a table.
#[derive(Default)]
struct Key {
    fields: Vec<KeyField>,
    parts: Vec<KeyPart>,
}

impl Key {
    fn bits(&self) -> u32 {
        self.parts.iter().map(|part| part.width).sum()
    }

    /// Whether entries can overlap in a way that only their priorities decide.
    fn needs_priority(&self) -> bool {
        self.fields
            .iter()
            .any(|field| matches!(field.kind, MatchKind::Ternary | MatchKind::Range | MatchKind::Optional))
    }
}

impl Compiler<'_> {
    /// Reads the action profiles and tables of both pipelines.
    pub(super) fn read_tables(&mut self) -> Result<(), LoadError> {
        for name in ["ingress", "egress"] {
            let Some(pipeline) = self.pipeline(name)? else { continue };
            for profile in json::list_or_empty(pipeline, "action_profiles", name)? {
                self.read_profile(profile)?;
            }
            for table in json::list_or_empty(pipeline, "tables", name)? {
                self.read_table(table)?;
            }
        }
        Ok(())
    }

    fn read_table(&mut self, table: &Value) -> Result<(), LoadError> {
        let name = json::text(table, "name", "table")?;
        let context = format!("table {name}");
        let profile = self.read_table_profile(table, &context)?;
        let key = self.read_key(table, &context)?;
        let key_bits = key.bits();
        let actions = self.read_table_actions(table, &context)?;

        // A table always has room for its constant entries.
        let entries = json::list_or_empty(table, "entries", &context)?;
        let declared_size = json::optional_number(table, "max_size").unwrap_or(0).clamp(1, MAX_ENTRIES as u64) as usize;
        let mut info = TableInfo {
            name: name.to_owned(),
            needs_priority: key.needs_priority(),
            key: key.fields,
            actions,
            max_size: declared_size.max(entries.len()),
            is_const: !entries.is_empty(),
            const_default: false,
            direct_counter: json::flag(table, "with_counters"),
            direct_meter: None,
            support_timeout: json::flag(table, "support_timeout"),
            profile,
        };

        // `action_const` fixes the default action, and `action_entry_const` also its arguments.
        let mut default = DefaultAction::default();
        if let Some(default_entry) = json::optional(table, "default_entry") {
            default.call = Some(self.read_action_call(default_entry, &info, &context)?);
            info.const_default = json::flag(default_entry, "action_const");
            default.fixed = info.const_default && json::flag(default_entry, "action_entry_const");
        }

        if let Some(profile) = profile {
            self.add_actions_to_profile(profile, &info, &context)?;
        }
        let const_entries = self.read_entries(entries, &info, &context)?;

        if self.table_names.insert(name.to_owned(), self.program.tables.len()).is_some() {
            return Err(LoadError::invalid("a second table of this name", &context));
        }
        self.program.tables.push(info);
        self.program.keys.push((key.parts, key_bits));
        self.program.defaults.push(default);
        self.program.const_entries.push(const_entries);
        Ok(())
    }

    fn read_key(&self, table: &Value, context: &str) -> Result<Key, LoadError> {
        let mut key = Key::default();
        for field in json::list_or_empty(table, "key", context)? {
            self.add_key_field(&mut key, field, context)?;
        }

        let bits = key.bits();
        if bits > MAX_KEY_BITS {
            return Err(LoadError::unsupported(format!("a key of {bits} bits (at most {MAX_KEY_BITS})"), context));
        }
        let lpm_fields = key.fields.iter().filter(|field| field.kind == MatchKind::Lpm).count();
        if lpm_fields > 1 && !key.needs_priority() {
            return Err(LoadError::unsupported("a key with two lpm fields and no ternary one", context));
        }

        // The last part ends at bit 0 of the packed key.
        let mut bits_below = bits;
        for part in &mut key.parts {
            bits_below -= part.width;
            part.pos = bits_below;
        }
        Ok(key)
    }

    fn add_key_field(&self, key: &mut Key, declaration: &Value, context: &str) -> Result<(), LoadError> {
        let index = self.index_as_u16(key.fields.len(), "key fields")?;
        let target = json::get(declaration, "target", context)?;
        let match_type = json::text(declaration, "match_type", context)?;
        let (header_name, field_name) = match match_type {
            "valid" => (json::as_text(target, "target", context)?, VALIDITY_FIELD),
            _ => json::pair(target, context)?,
        };
        let field = self.builder.layout.field(header_name, field_name, context)?;

        let kind = match_kind(match_type, context)?;
        if kind == MatchKind::Range && field.signed {
            return Err(LoadError::unsupported("a range over a signed field", context));
        }

        // A field of 0 bits is matched as a bit that is always 0.
        let width = field.width.max(1);
        let masks = match json::optional(declaration, "mask") {
            Some(mask) => json::as_pieces(mask, width, context)?,
            None => vec![u128::MAX; pieces(width).count()],
        };

        // The most significant piece comes first, but it is in the field's last slots.
        let mut bits_below = width;
        for (piece_width, mask) in pieces(width).zip(masks) {
            bits_below -= piece_width;
            let slot = field.slot + words(bits_below);
            let mask = mask & ones(piece_width);
            key.parts.push(KeyPart { slot, width: piece_width, valid: field.valid, pos: 0, mask, field: index });
        }

        let name = match json::optional_text(declaration, "name") {
            Some(name) => name.to_owned(),
            None => format!("{header_name}.{field_name}"),
        };
        key.fields.push(KeyField { name, kind, width });
        Ok(())
    }

    fn read_table_actions(&self, table: &Value, context: &str) -> Result<Vec<ActionIx>, LoadError> {
        let mut actions = Vec::new();
        for id in json::list_or_empty(table, "action_ids", context)? {
            let id = id.as_u64().ok_or_else(|| LoadError::invalid("an action id that is not a number", context))?;
            actions.push(ActionIx(self.action_by_id(id, context)?));
        }

        // Older versions of the format have names instead of ids.
        if table.get("action_ids").is_none() {
            for name in json::list(table, "actions", context)? {
                let name = json::as_text(name, "action", context)?;
                let index = self.program.actions.iter().position(|action| action.name == name);
                actions.push(ActionIx(index.ok_or_else(|| LoadError::unknown("action", name, context))?));
            }
        }
        Ok(actions)
    }

    /// The action that a table always runs, if it has no key and a constant default action, and a lookup would have no
    /// other effect.
    pub(super) fn constant_action(&self, table: usize) -> Option<ActionCall> {
        let info = &self.program.tables[table];
        let default = &self.program.defaults[table];
        let has_externs = info.direct_counter || info.direct_meter.is_some() || info.profile.is_some();
        let always_runs_default = info.key.is_empty() && default.fixed;
        if always_runs_default && !has_externs { default.call.clone() } else { None }
    }
}

fn match_kind(match_type: &str, context: &str) -> Result<MatchKind, LoadError> {
    match match_type {
        "exact" | "valid" => Ok(MatchKind::Exact),
        "lpm" => Ok(MatchKind::Lpm),
        "ternary" => Ok(MatchKind::Ternary),
        "range" => Ok(MatchKind::Range),
        "optional" => Ok(MatchKind::Optional),
        other => Err(LoadError::unsupported(format!("the match kind {other}"), context)),
    }
}
