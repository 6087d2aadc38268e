//! The calls of a protocol's actor to the control daemon. No IO, no clock.
//!
//! The *control daemon* is the process that has registered a protocol, and decides about its sockets. The *actor* is
//! the endpoint's task for that protocol.
//!
//! A call is queued until the connection can take it. Calls to open, bind and connect then wait for the reply with
//! their id, or for [`REPLY_TIMEOUT`]. The report of a closed socket gets no reply.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dmux_metanet::SocketId;
use dmux_metanet::messages::{Call, CallKind};

/// Time for a control daemon's reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The calls that are unsent or unanswered. `T` is what the caller wants back with a reply or a timeout.
#[derive(Debug)]
pub(super) struct Calls<T> {
    /// The id of the newest call.
    last_id: u64,
    /// In the order of their ids.
    unsent: VecDeque<Call>,
    /// The calls that need a reply, sent or not. The order of their ids is also that of their deadlines.
    pending: BTreeMap<u64, Pending<T>>,
}

#[derive(Debug)]
struct Pending<T> {
    deadline: Duration,
    waiting: T,
}

impl<T> Default for Calls<T> {
    fn default() -> Self {
        Self { last_id: 0, unsent: VecDeque::new(), pending: BTreeMap::new() }
    }
}

impl<T> Calls<T> {
    /// Queues a call that needs a reply.
    pub(super) fn ask(&mut self, now: Duration, socket: SocketId, kind: CallKind, waiting: T) {
        let id = self.push(socket, kind);
        self.pending.insert(id, Pending { deadline: now + REPLY_TIMEOUT, waiting });
    }

    /// Reports a closed socket.
    pub(super) fn report_close(&mut self, socket: SocketId) {
        self.push(socket, CallKind::Close);
    }

    /// The call to send next. It stays queued until [`on_sent`](Self::on_sent).
    pub(super) fn next_unsent(&self) -> Option<&Call> {
        self.unsent.front()
    }

    /// Notes that [`next_unsent`](Self::next_unsent) was sent.
    pub(super) fn on_sent(&mut self) {
        self.unsent.pop_front();
    }

    /// What waits for this reply; `None` if it is late or repeated.
    pub(super) fn on_reply(&mut self, id: u64) -> Option<T> {
        self.pending.remove(&id).map(|pending| pending.waiting)
    }

    /// The time of the next timeout.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.pending.first_key_value().map(|(_, oldest)| oldest.deadline)
    }

    /// Removes the next call that has timed out. Returns what waits for it, and whether it was sent. An unsent one is
    /// withdrawn, so that the calls to a daemon that hangs do not pile up.
    pub(super) fn take_expired(&mut self, now: Duration) -> Option<(T, bool)> {
        if now < self.deadline()? {
            return None;
        }
        let (id, expired) = self.pending.pop_first()?;

        let position_in_queue = self.unsent.binary_search_by_key(&id, |call| call.id);
        if let Ok(position) = position_in_queue {
            self.unsent.remove(position);
        }
        let was_sent = position_in_queue.is_err();
        Some((expired.waiting, was_sent))
    }

    /// Queues a call, and returns its id.
    fn push(&mut self, socket: SocketId, kind: CallKind) -> u64 {
        self.last_id += 1;
        self.unsent.push_back(Call { id: self.last_id, socket, kind });
        self.last_id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_time_out_in_order_and_only_closes_stay_queued() {
        let (mut calls, bind) = (Calls::default(), || CallKind::Bind { address: String::new() });
        let second = Duration::from_secs(1);
        calls.ask(Duration::ZERO, SocketId(1), bind(), "answered");
        calls.ask(Duration::ZERO, SocketId(2), bind(), "sent");
        calls.report_close(SocketId(3));
        calls.ask(second, SocketId(4), bind(), "unsent");
        calls.on_sent();
        calls.on_sent();
        assert_eq!((calls.on_reply(1), calls.on_reply(1)), (Some("answered"), None));
        assert_eq!((calls.deadline(), calls.take_expired(second)), (Some(REPLY_TIMEOUT), None));
        assert_eq!(
            (calls.take_expired(REPLY_TIMEOUT), calls.take_expired(REPLY_TIMEOUT)),
            (Some(("sent", true)), None)
        );
        assert_eq!(calls.take_expired(REPLY_TIMEOUT + second), Some(("unsent", false)));
        assert_eq!(calls.on_reply(2), None);
        assert_eq!(calls.next_unsent().map(|call| &call.kind), Some(&CallKind::Close));
        calls.on_sent();
        assert_eq!((calls.next_unsent(), calls.deadline()), (None, None));
    }
}
