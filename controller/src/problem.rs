//! A problem that an operator can mend, for `dmux status` and the log.

/// What is wrong, and what to do about it. Both are parts of one sentence.
#[derive(Debug, thiserror::Error)]
#[error("{cause}: {remedy}")]
pub(crate) struct Problem {
    pub cause: String,
    pub remedy: String,
}

impl Problem {
    pub fn new(cause: String, remedy: String) -> Self {
        Self { cause, remedy }
    }
}
