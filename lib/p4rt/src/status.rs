//! The per-update results of a Write in the details of a gRPC status (specification §12.3).
//!
//! A server that refuses some updates of a batch returns code UNKNOWN. The details of the status have one `p4.v1.Error`
//! per update, in the order of the updates, including successful ones.

use std::fmt;

use prost::Message;
use thiserror::Error;
use tonic::{Code, Status};
use tonic_types::pb;

use crate::p4::v1;

const TYPE_NAME: &str = "p4.v1.Error";
const TYPE_URL: &str = "type.googleapis.com/p4.v1.Error";

/// The error of one refused update.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub struct UpdateError {
    /// Never `Ok`.
    pub code: Code,
    /// Text for the operator.
    pub message: String,
    /// The namespace of `number`. Empty if there is none.
    pub space: String,
    /// The switch's own error number.
    pub number: i32,
}

impl UpdateError {
    /// An error with only a canonical code and a message.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), space: String::new(), number: 0 }
    }
}

impl fmt::Display for UpdateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code, self.message)?;
        if !self.space.is_empty() {
            write!(f, " ({} {})", self.space, self.number)?;
        }
        Ok(())
    }
}

/// The result of one update.
pub type UpdateResult = Result<(), UpdateError>;

/// The details of a status are not one `p4.v1.Error` per update.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UnpackError {
    /// There are no details, or none with an error: the status applies to the whole batch.
    #[error("the status has no error of a single update: the whole batch was refused")]
    WholeBatch,
    /// The bytes are not a `google.rpc.Status`, or a detail is not a `p4.v1.Error`.
    #[error("the details of the status are not p4.v1.Error messages: {0}")]
    Malformed(String),
    /// The number of errors differs from the number of updates.
    #[error("the status has the results of {found} updates, but {sent} were sent")]
    Count {
        /// Number of updates in the batch.
        sent: usize,
        /// Number of errors in the details.
        found: usize,
    },
}

/// Creates the status for a batch with these results. `None` if all updates succeeded.
pub fn pack(results: &[UpdateResult]) -> Option<Status> {
    let failed = results.iter().filter(|r| r.is_err()).count();
    if failed == 0 {
        return None;
    }
    let message = format!("{failed} of {} updates failed", results.len());
    let details = results
        .iter()
        .map(|result| {
            let error = match result {
                Ok(()) => v1::Error::default(),
                Err(e) => v1::Error {
                    canonical_code: e.code as i32,
                    message: e.message.clone(),
                    space: e.space.clone(),
                    code: e.number,
                    details: None,
                },
            };
            prost_types::Any { type_url: TYPE_URL.to_owned(), value: error.encode_to_vec() }
        })
        .collect();
    let rich = pb::Status { code: Code::Unknown as i32, message: message.clone(), details };
    Some(Status::with_details(Code::Unknown, message, rich.encode_to_vec().into()))
}

/// Extracts the results of a batch of `sent` updates from the server's status.
pub fn unpack(status: &Status, sent: usize) -> Result<Vec<UpdateResult>, UnpackError> {
    let results = details(status)?;
    if results.len() == sent { Ok(results) } else { Err(UnpackError::Count { sent, found: results.len() }) }
}

/// The results in a status, however many.
pub(crate) fn details(status: &Status) -> Result<Vec<UpdateResult>, UnpackError> {
    let malformed = |e: prost::DecodeError| UnpackError::Malformed(e.to_string());
    let rich = pb::Status::decode(status.details()).map_err(malformed)?;
    let results: Vec<_> = rich
        .details
        .iter()
        .map(|any| {
            // The type's name is the part after the last slash.
            let name = any.type_url.rsplit('/').next().unwrap_or_default();
            if name != TYPE_NAME {
                return Err(UnpackError::Malformed(format!("a detail is a {name:?}")));
            }
            let error = v1::Error::decode(any.value.as_slice()).map_err(malformed)?;
            Ok(match Code::from_i32(error.canonical_code) {
                Code::Ok => Ok(()),
                code => Err(UpdateError { code, message: error.message, space: error.space, number: error.code }),
            })
        })
        .collect::<Result<_, _>>()?;
    // A switch may accept every update and then fail to commit the batch to its chip.
    if results.iter().all(UpdateResult::is_ok) { Err(UnpackError::WholeBatch) } else { Ok(results) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn results() -> Vec<UpdateResult> {
        vec![
            Ok(()),
            Err(UpdateError::new(Code::AlreadyExists, "the entry exists")),
            Ok(()),
            Err(UpdateError {
                code: Code::ResourceExhausted,
                message: "the table is full".into(),
                space: "softswitch".into(),
                number: 7,
            }),
        ]
    }

    #[test]
    fn unpacking_undoes_packing() {
        let status = pack(&results()).unwrap();
        assert_eq!(status.code(), Code::Unknown);
        assert_eq!(status.message(), "2 of 4 updates failed");
        assert_eq!(unpack(&status, 4), Ok(results()));
    }

    #[test]
    fn success_is_no_status() {
        assert!(pack(&[Ok(()), Ok(())]).is_none());
        assert!(pack(&[]).is_none());
    }

    #[test]
    fn a_wrong_number_of_results_is_an_error() {
        let status = pack(&results()).unwrap();
        assert_eq!(unpack(&status, 3), Err(UnpackError::Count { sent: 3, found: 4 }));
    }

    #[test]
    fn a_status_without_details_is_about_the_whole_batch() {
        let status = Status::permission_denied("not primary");
        assert_eq!(unpack(&status, 4), Err(UnpackError::WholeBatch));
    }

    #[test]
    fn a_failure_after_updates_that_were_all_taken_is_about_the_whole_batch() {
        let taken = prost_types::Any { type_url: TYPE_URL.to_owned(), value: v1::Error::default().encode_to_vec() };
        let rich = pb::Status { details: vec![taken; 2], ..Default::default() };
        let status = Status::with_details(Code::Internal, "", rich.encode_to_vec().into());
        assert_eq!(unpack(&status, 2), Err(UnpackError::WholeBatch));
    }

    #[test]
    fn foreign_details_are_refused() {
        let garbage = Status::with_details(Code::Unknown, "", vec![0xff; 9].into());
        assert!(matches!(unpack(&garbage, 1), Err(UnpackError::Malformed(_))));
        let other = pb::Status {
            details: vec![prost_types::Any {
                type_url: "type.googleapis.com/google.rpc.DebugInfo".into(),
                value: vec![],
            }],
            ..Default::default()
        };
        let status = Status::with_details(Code::Unknown, "", other.encode_to_vec().into());
        assert!(matches!(unpack(&status, 1), Err(UnpackError::Malformed(_))));
    }
}
