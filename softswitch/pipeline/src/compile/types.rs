//! The header types of the JSON, for the control plane.

use super::super::error::LoadError;
use super::super::info::HeaderType;
use super::super::json;
use serde_json::Value;
use std::collections::HashSet;

/// Reads those `header_types` that are not metadata. The layout has validated them.
pub(super) fn header_types(root: &Value) -> Result<Vec<HeaderType>, LoadError> {
    let headers = json::list(root, "headers", "program")?.iter().filter(|h| !json::flag(h, "metadata"));
    let of_headers: HashSet<&str> = headers.filter_map(|h| h.get("header_type")?.as_str()).collect();
    let field = |f: &Value| Some((f.get(0)?.as_str()?.to_owned(), u32::try_from(f.get(1)?.as_u64()?).ok()?));
    let mut types = Vec::new();
    for t in json::list(root, "header_types", "program")? {
        let name = json::text(t, "name", "header type")?;
        if of_headers.contains(name) {
            let fields = json::list(t, "fields", name)?.iter().filter_map(field).collect();
            types.push(HeaderType { name: name.to_owned(), fields });
        }
    }
    Ok(types)
}
