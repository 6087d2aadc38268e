//! Calls to a control daemon: those to send, those that wait for a reply, and their timeout. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dmux_metanet::SocketId;
use dmux_metanet::messages::{Call, CallKind};

/// Time for a control daemon's reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// `T` is what waits for a reply.
#[derive(Debug)]
pub(super) struct Calls<T> {
    last_id: u64,
    unsent: VecDeque<Call>,
    /// By id, which is also the order of their deadlines.
    pending: BTreeMap<u64, (Duration, T)>,
}

impl<T> Default for Calls<T> {
    fn default() -> Self {
        Self { last_id: 0, unsent: VecDeque::new(), pending: BTreeMap::new() }
    }
}

impl<T> Calls<T> {
    pub(super) fn ask(&mut self, now: Duration, socket: SocketId, kind: CallKind, waiting: T) {
        self.push(socket, kind);
        self.pending.insert(self.last_id, (now + REPLY_TIMEOUT, waiting));
    }

    /// Reports a closed socket.
    pub(super) fn close(&mut self, socket: SocketId) {
        self.push(socket, CallKind::Close);
    }

    pub(super) fn next_unsent(&self) -> Option<&Call> {
        self.unsent.front()
    }

    /// Notes that [`next_unsent`](Self::next_unsent) was sent.
    pub(super) fn on_sent(&mut self) {
        self.unsent.pop_front();
    }

    /// What waits for this reply; `None` if it is late or repeated.
    pub(super) fn on_reply(&mut self, id: u64) -> Option<T> {
        self.pending.remove(&id).map(|(_, waiting)| waiting)
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.pending.first_key_value().map(|(_, (deadline, _))| *deadline)
    }

    /// The next call that has timed out, and whether it was sent. An unsent one is withdrawn, so that the calls to a daemon
    /// that hangs do not pile up.
    pub(super) fn expired(&mut self, now: Duration) -> Option<(T, bool)> {
        self.deadline().filter(|deadline| *deadline <= now)?;
        let (id, (_, waiting)) = self.pending.pop_first()?;
        let unsent = self.unsent.binary_search_by_key(&id, |call| call.id).ok().and_then(|at| self.unsent.remove(at));
        Some((waiting, unsent.is_none()))
    }

    fn push(&mut self, socket: SocketId, kind: CallKind) {
        self.last_id += 1;
        self.unsent.push_back(Call { id: self.last_id, socket, kind });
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
        calls.close(SocketId(3));
        calls.ask(second, SocketId(4), bind(), "unsent");
        calls.on_sent();
        calls.on_sent();
        assert_eq!((calls.on_reply(1), calls.on_reply(1)), (Some("answered"), None));
        assert_eq!((calls.deadline(), calls.expired(second)), (Some(REPLY_TIMEOUT), None));
        assert_eq!((calls.expired(REPLY_TIMEOUT), calls.expired(REPLY_TIMEOUT)), (Some(("sent", true)), None));
        assert_eq!(calls.expired(REPLY_TIMEOUT + second), Some(("unsent", false)));
        assert_eq!(calls.on_reply(2), None);
        assert_eq!(calls.next_unsent().map(|call| &call.kind), Some(&CallKind::Close));
        calls.on_sent();
        assert_eq!((calls.next_unsent(), calls.deadline()), (None, None));
    }
}
