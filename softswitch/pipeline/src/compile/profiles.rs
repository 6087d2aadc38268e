//! The compiler's reading of the action profiles and selectors in a program's JSON (p4c's output for BMv2). `tables`
//! calls it, first for the profiles and then for each table. `context` names the JSON's object in errors.
//!
//! The entries of an *indirect* table have no action of their own. They refer to a member of an action profile, which
//! several tables may share. In a profile with a *selector* they may also refer to a group of members, of which a hash
//! chooses one for each packet.

use serde_json::Value;

use super::Compiler;
use super::calcs::read_algorithm;
use crate::calc::{Calc, Input};
use crate::error::LoadError;
use crate::info::{ActionIx, ProfileInfo, ProfileIx, TableInfo};
use crate::json;
use crate::ops::IndirectRuntime;

/// Maximum actions of an indirect table.
const MAX_ACTIONS: usize = 4096;

impl Compiler<'_> {
    /// Reads an element of `action_profiles`.
    pub(super) fn read_profile(&mut self, profile: &Value) -> Result<(), LoadError> {
        let name = json::text(profile, "name", "action profile")?;
        let context = format!("action profile {name}");
        let size = json::optional_number(profile, "max_size").unwrap_or(0);
        self.add_profile(name, size, json::optional(profile, "selector"), &context)?;
        Ok(())
    }

    fn add_profile(
        &mut self,
        name: &str,
        size: u64,
        selector: Option<&Value>,
        context: &str,
    ) -> Result<ProfileIx, LoadError> {
        let hash = selector.map(|selector| self.read_selector(selector, context)).transpose()?;
        let index = self.program.profiles.len();
        if self.profile_names.insert(name.to_owned(), index).is_some() {
            return Err(LoadError::invalid("a second action profile of this name", context));
        }

        let info = ProfileInfo { name: name.to_owned(), size, selector: hash.is_some(), actions: Vec::new() };
        self.program.profiles.push(info);
        self.profile_hashes.push(hash);
        Ok(ProfileIx(index))
    }

    /// Adds the hash of a selector to the calculations, and returns its index. BMv2 allows only fields as inputs.
    fn read_selector(&mut self, selector: &Value, context: &str) -> Result<u16, LoadError> {
        let algorithm = read_algorithm(selector, context)?;

        let mut inputs = Vec::new();
        for input in json::list(selector, "input", context)? {
            let kind = json::text(input, "type", context)?;
            if kind != "field" {
                return Err(LoadError::unsupported(format!("a selector over an input of type {kind}"), context));
            }
            let (header, field) = json::pair(json::get(input, "value", context)?, context)?;
            inputs.push(Input::Field(self.builder.layout.field(header, field, context)?));
        }

        let index = self.index_as_u16(self.program.calcs.len(), "calculations")?;
        self.program.calcs.push(Calc::new(algorithm, inputs, false));
        Ok(index)
    }

    /// The profile of an indirect table; `None` for any other table.
    pub(super) fn read_table_profile(&mut self, table: &Value, context: &str) -> Result<Option<ProfileIx>, LoadError> {
        // "ws" is BMv2's abbreviation of "with selector".
        let needs_selector = match json::optional_text(table, "type").unwrap_or("simple") {
            "simple" => return Ok(None),
            "indirect" => false,
            "indirect_ws" => true,
            kind => return Err(LoadError::unsupported(format!("a table of type {kind}"), context)),
        };

        let profile = if let Some(name) = table.get("action_profile") {
            let name = json::as_text(name, "action_profile", context)?;
            let index =
                self.profile_names.get(name).ok_or_else(|| LoadError::unknown("action profile", name, context))?;
            ProfileIx(*index)
        } else {
            // Older versions of the format define the profile inside its table.
            let name = json::text(table, "act_prof_name", context)?;
            let selector = if needs_selector { Some(json::get(table, "selector", context)?) } else { None };
            self.add_profile(name, 0, selector, context)?
        };

        if needs_selector && !self.program.profiles[profile.0].selector {
            return Err(LoadError::invalid("a table of type indirect_ws with a profile that has no selector", context));
        }
        Ok(Some(profile))
    }

    /// Adds the actions of an indirect table to its profile.
    pub(super) fn add_actions_to_profile(
        &mut self,
        profile: ProfileIx,
        table: &TableInfo,
        context: &str,
    ) -> Result<(), LoadError> {
        if table.is_const {
            // BMv2 rejects them, too, because they could not refer to any member.
            return Err(LoadError::unsupported("constant entries in a table with an action profile", context));
        }
        if table.actions.len() > MAX_ACTIONS {
            return Err(LoadError::unsupported(format!("more than {MAX_ACTIONS} actions"), context));
        }

        // p4c makes a copy of an action for each table. In the profile, the copies are one action.
        for &action in &table.actions {
            let known = &self.program.profiles[profile.0].actions;
            let Some(position) = self.position_by_name(known, action) else {
                self.program.profiles[profile.0].actions.push(action);
                continue;
            };
            if self.program.actions[known[position].0].params != self.program.actions[action.0].params {
                return Err(LoadError::invalid("an action that differs between the tables of its profile", context));
            }
        }
        Ok(())
    }

    /// What the lookup of an indirect table needs at run time; `None` for any other table.
    pub(super) fn indirect_runtime(&self, table: &TableInfo) -> Option<IndirectRuntime> {
        let ProfileIx(profile) = table.profile?;

        // The no-op for empty groups follows the table's own actions. The casts are safe because of `MAX_ACTIONS`.
        let no_op = table.actions.len() as u16;
        let mut in_table = Vec::new();
        for &action in &self.program.profiles[profile].actions {
            in_table.push(self.position_by_name(&table.actions, action).map_or(no_op, |position| position as u16));
        }
        Some(IndirectRuntime { profile, hash: self.profile_hashes[profile], index_in_table: in_table.into(), no_op })
    }

    /// The position of the first of `actions` that has the same name as `wanted`.
    fn position_by_name(&self, actions: &[ActionIx], wanted: ActionIx) -> Option<usize> {
        let name = &self.program.actions[wanted.0].name;
        actions.iter().position(|action| self.program.actions[action.0].name == *name)
    }
}
