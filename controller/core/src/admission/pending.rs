//! Pending requests to the cluster or the switch, at most one for each subject. The callers limit their number.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Token;

/// Pending requests `R`, each about a subject `S`.
#[derive(Debug)]
pub(crate) struct PendingRequests<S, R> {
    by_token: BTreeMap<Token, (Duration, S, R)>,
    by_subject: BTreeMap<S, Token>,
    by_deadline: BTreeSet<(Duration, Token)>,
    last: u64,
}

impl<S, R> Default for PendingRequests<S, R> {
    fn default() -> Self {
        Self { by_token: BTreeMap::new(), by_subject: BTreeMap::new(), by_deadline: BTreeSet::new(), last: 0 }
    }
}

impl<S: Ord + Copy, R> PendingRequests<S, R> {
    pub(crate) fn len(&self) -> usize {
        self.by_token.len()
    }

    pub(crate) fn get(&self, subject: &S) -> Option<&R> {
        let token = self.by_subject.get(subject)?;
        self.by_token.get(token).map(|(_, _, request)| request)
    }

    pub(crate) fn get_mut(&mut self, subject: &S) -> Option<&mut R> {
        let token = self.by_subject.get(subject)?;
        self.by_token.get_mut(token).map(|(_, _, request)| request)
    }

    /// The subjects from `least` on, in order.
    pub(crate) fn subjects_from(&self, least: S) -> impl Iterator<Item = &S> {
        self.by_subject.range(least..).map(|(subject, _)| subject)
    }

    /// Adds a request. The caller must have checked that the subject has none.
    pub(crate) fn put(&mut self, due: Duration, subject: S, request: R) -> Token {
        self.last += 1;
        let token = Token(self.last);
        self.by_subject.insert(subject, token);
        self.by_deadline.insert((due, token));
        self.by_token.insert(token, (due, subject, request));
        token
    }

    /// Removes a request; `None` if it has timed out before.
    pub(crate) fn take(&mut self, token: Token) -> Option<R> {
        let (due, subject, request) = self.by_token.remove(&token)?;
        self.by_subject.remove(&subject);
        self.by_deadline.remove(&(due, token));
        Some(request)
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.by_deadline.first().map(|(due, _)| *due)
    }

    /// Removes a request that has timed out, if there is one.
    pub(crate) fn take_overdue(&mut self, now: Duration) -> Option<R> {
        let token = self.by_deadline.first().filter(|(due, _)| *due <= now).map(|(_, token)| *token)?;
        self.take(token)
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
