//! Sends openraft's appends to one member, one at a time.
//!
//! openraft sends each commit index in an empty append. The next entries would wait for its answer, so an empty append
//! gives way to the next append, which has the commit index too. If it is already sent, nothing waits for its answer.

use std::pin::Pin;

use futures_util::stream::{self, BoxStream, Peekable};
use futures_util::{FutureExt, StreamExt};
use openraft::errors::{NetworkError, RPCError};

use super::network::{Answer, Append, Connection};
use super::write_series::WriteSeries;

/// Number of times that an empty append yields to other tasks before it is sent: the last entry's proposer gets its
/// answer, and may propose the next entry.
const YIELDS_BEFORE_EMPTY_APPEND: usize = 8;

type Appends = Peekable<BoxStream<'static, Append>>;

/// The appends that openraft has for a member. A heartbeat is a stream of one append.
pub(super) struct AppendStream {
    connection: Connection,
    appends: Appends,
    series: WriteSeries,
    /// Each append continues the one before. So after one that was not stored whole, openraft must start a new stream.
    has_ended: bool,
}

impl AppendStream {
    pub(super) fn new(connection: Connection, appends: BoxStream<'static, Append>) -> Self {
        Self { connection, appends: appends.peekable(), series: WriteSeries::default(), has_ended: false }
    }

    /// The answers, in order. An empty append that has given way gets none: the next answer confirms it too.
    pub(super) fn into_answers(self) -> BoxStream<'static, Answer> {
        stream::unfold(self, |mut stream| async move { Some((stream.next_answer().await?, stream)) }).boxed()
    }

    async fn next_answer(&mut self) -> Option<Answer> {
        while !self.has_ended {
            let append = self.appends.next().await?;
            let last = append.last_log_id();

            let answer = if append.entries.is_empty() {
                self.send_empty(append).await
            } else {
                self.series.on_entries();
                Some(self.connection.append(append).await)
            };

            if let Some(answer) = answer {
                self.has_ended = !matches!(answer, Ok(Ok(stored)) if stored == last);
                return Some(answer);
            }
        }
        None
    }

    /// `None` if the next append has come first.
    async fn send_empty(&mut self, append: Append) -> Option<Answer> {
        if self.series.continues(another(&mut self.appends)).await {
            return None;
        }
        for _ in 0..YIELDS_BEFORE_EMPTY_APPEND {
            match Pin::new(&mut self.appends).peek().now_or_never() {
                Some(Some(_)) => return None,
                // The stream ends here, so nothing waits for this append.
                Some(None) => return Some(self.connection.append(append).await),
                None => tokio::task::yield_now().await,
            }
        }

        // A task of its own, because a dropped call would not arrive.
        let connection = self.connection.clone();
        let call = tokio::spawn(async move { connection.append(append).await });
        tokio::select! {
            biased;
            answer = call => Some(answer.unwrap_or_else(|e| Err(RPCError::Network(NetworkError::new(&e))))),
            () = another(&mut self.appends) => None,
        }
    }
}

/// Waits until there is another append, and leaves it in the stream. Waits for ever if the stream has ended.
async fn another(appends: &mut Appends) {
    if Pin::new(appends).peek().await.is_none() {
        std::future::pending().await
    }
}
