//! Wraps the connection of an HTTP check, so that hyper can talk to tiny servers such as netcat. These may answer
//! before they have read the request, and may send a status line without valid headers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Length of a status line up to the character after its code (RFC 9112 §4).
const STATUS_LEN: usize = "HTTP/1.1 200 ".len();

/// The first bytes of a response, at most [`STATUS_LEN`]. Clones share them, because hyper takes the stream.
#[derive(Clone, Default)]
pub(super) struct ResponseStart(Arc<Mutex<Vec<u8>>>);

impl ResponseStart {
    /// The status code, if these bytes begin a status line of HTTP/1.
    pub(super) fn status(&self) -> Option<u16> {
        let start = self.0.lock();
        let (version, code) = str::from_utf8(start.trim_ascii_end()).ok()?.split_once(' ')?;
        if version.starts_with("HTTP/1.") && code.len() == 3 { code.parse().ok() } else { None }
    }
}

/// Holds a response back until the request is written, because hyper refuses an earlier one. Records its start, because
/// hyper reports no status without complete headers.
pub(super) struct TolerantStream<S> {
    stream: S,
    start: ResponseStart,
    has_written: bool,
    /// The task that has tried to read before the first write.
    reader: Option<Waker>,
}

impl<S> TolerantStream<S> {
    /// Wraps a connection, and records the start of its response in `start`.
    pub(super) fn new(stream: S, start: ResponseStart) -> Self {
        Self { stream, start, has_written: false, reader: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TolerantStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.has_written {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let mut start = self.start.0.lock();
        let room = STATUS_LEN - start.len();
        start.extend(buffer.filled()[before..].iter().take(room));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TolerantStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        self.has_written = true;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
