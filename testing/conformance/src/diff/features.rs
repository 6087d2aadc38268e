//! Finds the primitives and the fields of standard metadata that a P4 program uses, by a walk through its BMv2 JSON.
//! The comparison of two switches (`diff`) needs them for three decisions: whether to generate multicast groups,
//! whether frames may overtake each other, and whether frames must be sent singly because the program reads the depth
//! of a queue.

use std::collections::BTreeSet;

use serde_json::Value;

/// Fields and operations in a program's code. Its declarations contain more than it uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Features {
    /// The names of primitives and operators.
    operations: BTreeSet<String>,
    /// Standard metadata fields, including those of copies in functions and actions.
    standard_fields: BTreeSet<String>,
}

impl Features {
    /// The features of a program's JSON.
    pub(super) fn of(tree: &Value) -> Self {
        let headers = tree["headers"].as_array().into_iter().flatten();
        let standard = headers.filter(|h| h["header_type"] == "standard_metadata").filter_map(|h| h["name"].as_str());
        let mut features = Self::default();
        features.collect(tree, &standard.collect());
        features
    }

    /// Visits a node and all below it. `standard` has the names of the headers whose type is the standard metadata.
    fn collect(&mut self, node: &Value, standard: &BTreeSet<&str>) {
        match node {
            Value::Object(map) => {
                self.operations.extend(map.get("op").and_then(Value::as_str).map(str::to_owned));
                // The field is the value of an operand, or the target of a key.
                let field = map.get("value").or_else(|| map.get("target")).and_then(Value::as_array);
                if let Some([Value::String(header), Value::String(field)]) = field.map(Vec::as_slice)
                    && standard.contains(header.as_str())
                {
                    self.standard_fields.insert(field.clone());
                }
                map.values().for_each(|v| self.collect(v, standard));
            }
            Value::Array(all) => all.iter().for_each(|v| self.collect(v, standard)),
            _ => {}
        }
    }

    /// Whether the program uses a primitive with this prefix.
    pub(super) fn uses_primitive(&self, prefix: &str) -> bool {
        self.operations.iter().any(|op| op.starts_with(prefix))
    }

    /// Whether the program reads or writes a standard metadata field.
    pub(super) fn uses_standard_field(&self, field: &str) -> bool {
        self.standard_fields.contains(field)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::program::Program;

    fn tree(name: &str) -> Value {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../softswitch/tests/programs");
        Program::load(&directory.join(name)).unwrap().tree().unwrap()
    }

    #[test]
    fn unused_definitions_do_not_count() {
        let [router, multicast, intrinsic, clone] =
            ["router", "multicast", "intrinsic", "clone"].map(|p| Features::of(&tree(p)));
        assert!(multicast.uses_standard_field("mcast_grp") && !router.uses_standard_field("mcast_grp"));
        assert!(intrinsic.uses_standard_field("deq_qdepth") && !router.uses_standard_field("deq_qdepth"));
        assert!(clone.uses_primitive("clone_") && !multicast.uses_primitive("clone_"));
    }

    #[test]
    fn a_copy_of_the_standard_metadata_counts() {
        let features = Features::of(&serde_json::json!({
            "headers": [{"name": "s_1", "header_type": "standard_metadata"}],
            "actions": [{"primitives": [{"op": "assign", "parameters": [{"type": "field", "value": ["s_1", "mcast_grp"]}]}]}],
        }));
        assert!(features.uses_standard_field("mcast_grp"));
    }
}
