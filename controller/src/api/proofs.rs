//! For `dmux explain`: an entry of the switch beside the planned one.

use dmux_api::v1;

use crate::internal::explain::Lookup;
use crate::internal::plan::Entry;

/// The result of a lookup in the switch, beside that in the plan.
pub(super) fn proof_of(lookup: &Lookup, in_switch: Option<Entry>, in_plan: Option<Entry>) -> v1::Proof {
    let key = in_switch.or(in_plan).as_ref().map(Entry::key);
    // With no entry on either side, show the key itself, or that no prefix matches.
    let key = key.or(match lookup.keys() {
        [key] => Some(*key),
        _ => None,
    });
    v1::Proof {
        table: lookup.table().into(),
        key: key.map_or_else(|| format!("{}[no prefix matches]", lookup.table()), |key| key.to_string()),
        in_switch: action(in_switch.as_ref()),
        in_plan: action(in_plan.as_ref()),
        differs: in_switch != in_plan,
    }
}

/// The part of an entry's text after its key.
fn action(entry: Option<&Entry>) -> String {
    let text = entry.map(Entry::to_string).unwrap_or_default();
    text.split_once(" -> ").map(|(_, action)| action.to_owned()).unwrap_or(text)
}
