//! Client side of Stream calls: joins the parts of an answer.

use std::time::Duration;

use tonic::{Code, Response, Status, Streaming};

use super::v1::{Capacity, GroupList, Latencies, MemberList, Metanets, Routers, Switches, UserEntryList, Uses};

/// Timeout for each part, because the controller may query the other controllers first.
const PART_WITHIN: Duration = Duration::from_secs(5);

/// An answer that may be sent in several parts.
pub trait Part: Default {
    /// Appends the next part.
    fn append(&mut self, next: Self);
}

macro_rules! parts {
    ($($answer:ident { $($list:ident),+ })+) => {$(
        impl Part for $answer {
            fn append(&mut self, mut next: Self) {
                $(self.$list.append(&mut next.$list);)+
            }
        }
    )+};
}

parts! {
    Routers { routers, silent }
    Latencies { latencies, coordinates }
    Switches { switches }
    Metanets { metanets }
    Capacity { links }
    Uses { metalinks, endpoints, silent }
    GroupList { groups }
    MemberList { members, silent }
    UserEntryList { entries, silent }
}

/// Collects a streamed answer. `at_once` is the corresponding Get call, used with controllers that are too old for the
/// Stream call.
///
/// # Errors
/// The controller's error, or DEADLINE_EXCEEDED if a part does not arrive in time.
pub async fn collect_stream<M: Part>(
    streamed: impl Future<Output = Result<Response<Streaming<M>>, Status>>,
    at_once: impl Future<Output = Result<Response<M>, Status>>,
) -> Result<M, Status> {
    let mut parts = match streamed.await {
        Ok(parts) => parts.into_inner(),
        Err(status) if status.code() == Code::Unimplemented => return at_once.await.map(Response::into_inner),
        Err(status) => return Err(status),
    };
    let mut whole = M::default();
    loop {
        let part = tokio::time::timeout(PART_WITHIN, parts.message()).await;
        match part.map_err(|_| Status::deadline_exceeded("the next part of the response did not arrive in time"))?? {
            Some(part) => whole.append(part),
            None => return Ok(whole),
        }
    }
}
