//! The compiler's reading of the header types in a program's JSON (p4c's output for BMv2): their names, and the names
//! and widths of their fields. They are only a description, for callers of `Program::header_types`. Packets are parsed
//! by the `layout`, which reads the same JSON.

use std::collections::HashSet;

use serde_json::Value;

use crate::error::LoadError;
use crate::info::HeaderType;
use crate::json;

/// Reads the types of the packet's headers. The JSON lists metadata as headers, too, whose types are left out. The
/// layout has validated them before.
pub(super) fn header_types(root: &Value) -> Result<Vec<HeaderType>, LoadError> {
    let mut used_names = HashSet::new();
    for header in json::list(root, "headers", "program")? {
        if !json::flag(header, "metadata") {
            used_names.extend(json::optional_text(header, "header_type"));
        }
    }

    let mut types = Vec::new();
    for header_type in json::list(root, "header_types", "program")? {
        let name = json::text(header_type, "name", "header type")?;
        if used_names.contains(name) {
            let fields = json::list(header_type, "fields", name)?.iter().filter_map(name_and_width).collect();
            types.push(HeaderType { name: name.to_owned(), fields });
        }
    }
    Ok(types)
}

/// Reads a field that is declared as `[name, width, …]`. `None` for a varbit, whose width is "*".
fn name_and_width(field: &Value) -> Option<(String, u32)> {
    let name = field.get(0)?.as_str()?;
    let width = field.get(1)?.as_u64()?;
    Some((name.to_owned(), u32::try_from(width).ok()?))
}
