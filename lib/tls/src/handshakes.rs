//! The loop of a server that accepts connections and runs their handshakes.

use std::io;

use futures_util::{Stream, StreamExt, stream};
use tokio::task::JoinSet;

/// The connections whose handshakes succeed, and the errors of `incoming`. Each handshake has its own task. `start`
/// may refuse the connection.
pub fn handshakes<C, T, F>(
    incoming: impl Stream<Item = io::Result<C>>,
    start: impl FnMut(C) -> Option<F>,
) -> impl Stream<Item = io::Result<T>>
where
    T: Send + 'static,
    F: Future<Output = Option<T>> + Send + 'static,
{
    stream::unfold((Box::pin(incoming), JoinSet::new(), start), |(mut incoming, mut running, mut start)| async move {
        let next = loop {
            tokio::select! {
                Some(finished) = running.join_next() => if let Ok(Some(connection)) = finished {
                    break Ok(connection);
                },
                next = incoming.next() => match next? {
                    Ok(connection) => if let Some(handshake) = start(connection) {
                        running.spawn(handshake);
                    },
                    Err(error) => break Err(error),
                },
            }
        };
        Some((next, (incoming, running, start)))
    })
}
