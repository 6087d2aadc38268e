//! For `dmux explain`: an entry that was read from the switch, beside the one that the controller wants the switch to
//! have (its plan).
//!
//! Such a pair is called a proof, because it shows that the switch really does what the explanation says.

use std::fmt::Display;

use dmux_api::v1;
use thiserror::Error;
use tonic::Status;

use crate::internal::explain::Lookup;
use crate::internal::plan::Entry;

/// The reason why an explanation has no proofs.
#[derive(Debug, Error)]
pub(super) enum NoProof {
    #[error("the switch is not connected: {0}")]
    Disconnected(String),
    #[error("the switch cannot be read: {0}")]
    Unreadable(String),
    /// The actor has not returned the planned entries.
    #[error("{}", .0.message())]
    NoPlan(#[from] Status),
}

impl NoProof {
    pub fn unreadable(why: impl Display) -> Self {
        Self::Unreadable(why.to_string())
    }
}

/// The result of a lookup in the switch, beside that in the plan.
pub(super) fn proof_of(lookup: &Lookup, in_switch: Option<Entry>, in_plan: Option<Entry>) -> v1::Proof {
    let key = match (in_switch.or(in_plan), lookup.keys()) {
        (Some(entry), _) => entry.key().to_string(),
        (None, [only]) => only.to_string(),
        // A longest-prefix match has a key for each length.
        (None, _) => format!("{}[no prefix matches]", lookup.table()),
    };
    v1::Proof {
        table: lookup.table().into(),
        key,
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
