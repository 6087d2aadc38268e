//! Access to a program's BMv2 JSON, for the generators. A missing or mistyped member counts as empty, because the
//! fuzzer of the loader also generates frames for damaged programs.

use serde_json::Value;

/// The name of a header, and that of one of its fields.
pub(super) type FieldName = (String, String);

/// The elements of an object's member.
pub(super) fn list<'a>(node: &'a Value, name: &str) -> &'a [Value] {
    node.get(name).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The string in an object's member.
pub(super) fn text<'a>(node: &'a Value, name: &str) -> &'a str {
    node.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// The field that a parameter or a key element refers to.
pub(super) fn field(node: &Value) -> Option<FieldName> {
    match text(node, "type") {
        "field" | "stack_field" => field_name(list(node, "value")),
        _ => None,
    }
}

/// The field in a list of the form `[header, field]`.
pub(super) fn field_name(names: &[Value]) -> Option<FieldName> {
    let [header, field] = names else { return None };
    Some((header.as_str()?.to_owned(), field.as_str()?.to_owned()))
}
