//! The bodies of Raft messages for which openraft's own types have another encoding than the released one.
//!
//! postcard writes no names, so the order of the fields and variants here is the wire format.

use openraft::raft::{AppendError, AppendResult};
use serde::{Deserialize, Serialize};

use crate::types::{LogId, TypeConfig, Vote};

/// A candidate's request for a vote.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Candidacy {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
}

/// A member's answer to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    /// It has stored the entries up to this one. No member answers so, but the variant keeps the later ones at their
    /// numbers.
    PartialSuccess(Option<LogId>),
    /// Its log lacks the entry before the new ones.
    Conflict,
    /// It does not follow the sender.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};

    use super::*;
    use crate::types::{Entry, log_id};

    fn bytes(body: &impl Serialize) -> Vec<u8> {
        postcard::to_stdvec(body).unwrap()
    }

    #[test]
    fn votes_have_the_released_encoding() {
        let (vote, last_log_id) = (Vote::new(3, 7), Some(log_id(2, 5, 9)));
        assert_eq!(bytes(&Candidacy { vote, last_log_id }), [3, 7, 0, 1, 2, 5, 9]);
        assert_eq!(bytes(&VoteResponse::<TypeConfig>::new(vote, last_log_id, true)), [3, 7, 0, 1, 1, 2, 5, 9]);
        assert_eq!(bytes(&SnapshotResponse::<TypeConfig>::new(vote)), [3, 7, 0]);
    }

    #[test]
    fn appends_have_the_released_encoding() {
        let append = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(3, 7),
            prev_log_id: Some(log_id(2, 5, 9)),
            entries: vec![Entry { log_id: log_id(3, 7, 10), payload: EntryPayload::Blank }],
            leader_commit: None,
        };
        assert_eq!(bytes(&append), [3, 7, 1, 1, 2, 5, 9, 1, 3, 7, 10, 0, 0]);

        assert_eq!(bytes(&AppendReply::Success), [0]);
        assert_eq!(bytes(&AppendReply::Conflict), [2]);
        assert_eq!(bytes(&AppendReply::HigherVote(Vote::new(3, 7))), [3, 3, 7, 0]);
    }
}
