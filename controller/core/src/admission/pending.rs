//! Pending requests to the cluster or the switch, at most one for each subject. The callers limit their number.
//!
//! A request is found by its subject when its sender repeats it, by its [`Token`] when its outcome arrives, and by its
//! deadline when it times out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Token;

/// Pending requests `R`, each about a subject `S`.
#[derive(Debug)]
pub(crate) struct PendingRequests<S, R> {
    by_token: BTreeMap<Token, Entry<S, R>>,
    by_subject: BTreeMap<S, Token>,
    by_deadline: BTreeSet<(Duration, Token)>,
    last_token: u64,
}

#[derive(Debug)]
struct Entry<S, R> {
    due: Duration,
    subject: S,
    request: R,
}

impl<S, R> Default for PendingRequests<S, R> {
    fn default() -> Self {
        Self { by_token: BTreeMap::new(), by_subject: BTreeMap::new(), by_deadline: BTreeSet::new(), last_token: 0 }
    }
}

impl<S: Ord + Copy, R> PendingRequests<S, R> {
    /// The number of pending requests.
    pub(crate) fn len(&self) -> usize {
        self.by_token.len()
    }

    /// The pending request about a subject.
    pub(crate) fn get(&self, subject: &S) -> Option<&R> {
        let token = self.by_subject.get(subject)?;
        self.by_token.get(token).map(|entry| &entry.request)
    }

    /// As [`get`](Self::get), to change the request.
    pub(crate) fn get_mut(&mut self, subject: &S) -> Option<&mut R> {
        let token = self.by_subject.get(subject)?;
        self.by_token.get_mut(token).map(|entry| &mut entry.request)
    }

    /// The subjects from `least` on, in order.
    pub(crate) fn subjects_from(&self, least: S) -> impl Iterator<Item = &S> {
        self.by_subject.range(least..).map(|(subject, _)| subject)
    }

    /// Adds a request that times out at `due`. The caller must have checked that the subject has none.
    pub(crate) fn put(&mut self, due: Duration, subject: S, request: R) -> Token {
        self.last_token += 1;
        let token = Token(self.last_token);
        self.by_subject.insert(subject, token);
        self.by_deadline.insert((due, token));
        self.by_token.insert(token, Entry { due, subject, request });
        token
    }

    /// Removes a request; `None` if it has timed out before.
    pub(crate) fn take(&mut self, token: Token) -> Option<R> {
        let Entry { due, subject, request } = self.by_token.remove(&token)?;
        self.by_subject.remove(&subject);
        self.by_deadline.remove(&(due, token));
        Some(request)
    }

    /// The time at which the next request times out.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.by_deadline.first().map(|(due, _)| *due)
    }

    /// Removes a request that has timed out, if there is one.
    pub(crate) fn take_overdue(&mut self, now: Duration) -> Option<R> {
        let &(due, token) = self.by_deadline.first()?;
        if due <= now { self.take(token) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_time_out_in_the_order_of_their_deadlines() {
        let mut requests = PendingRequests::default();
        let at = Duration::from_secs;
        let slow = requests.put(at(30), 'a', "slow");
        let quick = requests.put(at(10), 'b', "quick");
        assert_eq!(requests.next_deadline(), Some(at(10)));
        assert_eq!(requests.take_overdue(at(9)), None);
        assert_eq!(requests.take_overdue(at(40)), Some("quick"));
        assert_eq!(requests.take(quick), None, "its outcome comes too late");
        assert_eq!((requests.get(&'a'), requests.get(&'b')), (Some(&"slow"), None));
        assert_eq!(requests.take(slow), Some("slow"));
        assert_eq!((requests.len(), requests.next_deadline()), (0, None));
        assert!(requests.by_subject.is_empty());
    }
}
