//! Digests (P4Runtime 1.4 §9.8): messages from packets to a controller, such as "this MAC address is behind that port".
//! A packet that calls P4's `digest` adds a *sample*, the values of some fields. Samples are collected into *lists*,
//! which the controller acknowledges. Until then, equal samples are suppressed, so that a busy flow sends only one.
//!
//! ```text
//!  packet ─▶ sample ─(duplicate of an unacknowledged one: dropped)─▶ open list ─(full, or timeout)─▶ ready
//!                                                                                                      │
//!           acknowledged, or ack_timeout over: removed ◀── sent lists ◀───── the controller's stream ◀┘
//! ```
//! [`Digest`] is the state machine, a function of the time; [`Digests`] shares it between packet threads and the
//! control plane. Times are nanoseconds of the switch's clock.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::program::Program;

/// Maximum samples of a list, even if the controller allows more.
pub const MAX_LIST: usize = 1024;
/// Maximum samples of one digest that wait for a full list or for an acknowledgement. Further ones are dropped.
pub const MAX_SAMPLES: usize = 65_536;
/// Maximum lists that wait to be sent. Further ones are dropped.
pub const MAX_READY: usize = 256;

/// The configuration of a digest (P4Runtime's `DigestEntry.Config`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DigestConfig {
    /// Maximum time for which an incomplete list waits for more samples. With 0, each sample is sent at once.
    pub max_timeout_ns: u64,
    /// Samples after which a list is sent at once. With 0, the switch chooses.
    pub max_list_size: usize,
    /// Time for which duplicates of an unacknowledged sample are suppressed. With 0, they are always sent.
    pub ack_timeout_ns: u64,
}

/// The members of one digest, each padded to whole bytes.
pub type Sample = Arc<[u8]>;

/// A list of samples for a controller (P4Runtime's `DigestList`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestList {
    /// Index of the digest.
    pub digest: usize,
    /// Sequence number of the list, from 1 for each digest.
    pub id: u64,
    /// At least one.
    pub samples: Vec<Sample>,
}

/// A sent list that is not acknowledged yet.
#[derive(Debug)]
struct UnacknowledgedList {
    id: u64,
    sent_at: u64,
    samples: Vec<Sample>,
}

/// The state of one digest: the list that is being filled, and those that await their acknowledgement.
#[derive(Debug)]
pub struct Digest {
    index: usize,
    config: Option<DigestConfig>,
    /// The samples of the next list.
    open: Vec<Sample>,
    /// The time of the first of these samples.
    opened_at: u64,
    next_id: u64,
    /// Oldest first.
    sent: VecDeque<UnacknowledgedList>,
    /// Samples in the open list or in unacknowledged lists: their duplicates are dropped.
    seen: HashSet<Sample>,
    /// Samples dropped because a limit was reached.
    dropped: u64,
}

impl Digest {
    /// A digest that is not configured, so that its samples are dropped.
    #[must_use]
    pub fn new(index: usize) -> Self {
        Self {
            index,
            config: None,
            open: Vec::new(),
            opened_at: 0,
            next_id: 1,
            sent: VecDeque::new(),
            seen: HashSet::new(),
            dropped: 0,
        }
    }

    /// The configuration, if a controller has set one.
    #[must_use]
    pub fn config(&self) -> Option<DigestConfig> {
        self.config
    }

    /// Changes the configuration. `None` removes all samples; the sequence number of lists continues.
    pub fn configure(&mut self, config: Option<DigestConfig>) {
        if config.is_none() {
            *self = Self { next_id: self.next_id, dropped: self.dropped, ..Self::new(self.index) };
        }
        self.config = config;
    }

    /// Adds a sample. Returns the list if it is full.
    pub fn add(&mut self, sample: &[u8], now: u64) -> Option<DigestList> {
        // A digest that is not configured drops its samples.
        self.config?;
        self.forget_expired_lists(now);
        if self.seen.contains(sample) {
            return None;
        }
        if self.seen.len() >= MAX_SAMPLES {
            self.dropped += 1;
            return None;
        }

        let sample: Sample = Arc::from(sample);
        self.seen.insert(Arc::clone(&sample));
        if self.open.is_empty() {
            self.opened_at = now;
        }
        self.open.push(sample);
        self.poll(now)
    }

    /// The open list, if its timeout has passed.
    pub fn poll(&mut self, now: u64) -> Option<DigestList> {
        self.forget_expired_lists(now);
        let config = self.config?;
        let max_len = if config.max_list_size == 0 { MAX_LIST } else { config.max_list_size.min(MAX_LIST) };
        let is_due = self.open.len() >= max_len || now >= self.opened_at.saturating_add(config.max_timeout_ns);
        if self.open.is_empty() || !is_due {
            return None;
        }

        let samples = std::mem::take(&mut self.open);
        let id = self.next_id;
        self.next_id += 1;
        if config.ack_timeout_ns > 0 {
            self.sent.push_back(UnacknowledgedList { id, sent_at: now, samples: samples.clone() });
        } else {
            self.allow_duplicates(&samples);
        }
        Some(DigestList { digest: self.index, id, samples })
    }

    /// The time at which [`poll`](Self::poll) next has work: the open list is due, or a sent list expires.
    #[must_use]
    pub fn deadline(&self) -> Option<u64> {
        let config = self.config?;
        let next_expiry = self.sent.front().map(|list| list.sent_at.saturating_add(config.ack_timeout_ns));
        if self.open.is_empty() {
            return next_expiry;
        }
        let open_until = self.opened_at.saturating_add(config.max_timeout_ns);
        Some(next_expiry.map_or(open_until, |expiry| expiry.min(open_until)))
    }

    /// Ends the suppression of a list's samples, because the list was acknowledged or could not be sent.
    pub fn forget(&mut self, id: u64) {
        if let Some(at) = self.sent.iter().position(|list| list.id == id)
            && let Some(sent) = self.sent.remove(at)
        {
            self.allow_duplicates(&sent.samples);
        }
    }

    fn allow_duplicates(&mut self, samples: &[Sample]) {
        for sample in samples {
            self.seen.remove(sample);
        }
    }

    /// Removes lists after their acknowledgement timeout. Lists are in the order in which they were sent.
    fn forget_expired_lists(&mut self, now: u64) {
        let Some(config) = self.config else { return };
        while let Some(front) = self.sent.front()
            && now >= front.sent_at.saturating_add(config.ack_timeout_ns)
        {
            let id = front.id;
            self.forget(id);
        }
    }
}

/// In place of a time: nothing is due.
const NEVER: u64 = u64::MAX;

/// What packets and the control plane change under one lock.
struct DigestStates {
    digests: Vec<Digest>,
    /// Complete lists that the control plane has yet to take.
    ready: VecDeque<DigestList>,
}

/// The digests of a data plane.
pub struct Digests {
    names: Vec<String>,
    /// The digest of each learn list.
    digest_of_learn_list: Vec<usize>,
    states: Mutex<DigestStates>,
    /// The next time at which [`Digests::take`] returns a list, or an earlier time. It is read without the lock.
    due: AtomicU64,
}

impl Digests {
    /// The digests of a program, not yet configured. Each call of `digest` in the program has a learn list, and the
    /// lists of one name are one digest.
    pub(crate) fn new(program: &Program) -> Self {
        let mut names: Vec<String> = Vec::new();
        let mut digest_of_learn_list = Vec::new();
        for list in &program.learn_lists {
            let known = names.iter().position(|name| *name == list.name);
            digest_of_learn_list.push(known.unwrap_or(names.len()));
            if known.is_none() {
                names.push(list.name.clone());
            }
        }

        let states = DigestStates { digests: (0..names.len()).map(Digest::new).collect(), ready: VecDeque::new() };
        Self { names, digest_of_learn_list, states: Mutex::new(states), due: AtomicU64::new(NEVER) }
    }

    /// Index of the digest of this name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|own| own == name)
    }

    /// Applies a change, and updates `due`.
    fn change<T>(&self, change: impl FnOnce(&mut Vec<Digest>, &mut VecDeque<DigestList>) -> T) -> T {
        let mut states = self.states.lock();
        let DigestStates { digests, ready } = &mut *states;
        let result = change(digests, ready);

        let deadline = digests.iter().filter_map(Digest::deadline).min().unwrap_or(NEVER);
        self.due.store(if ready.is_empty() { deadline } else { 0 }, Ordering::Release);
        result
    }

    /// Adds a packet's sample of a learn list.
    pub(crate) fn learn(&self, list: usize, sample: &[u8], now: u64) {
        let Some(digest) = self.digest_of_learn_list.get(list).copied() else { return };
        self.change(|digests, ready| {
            if let Some(digest) = digests.get_mut(digest)
                && let Some(list) = digest.add(sample, now)
            {
                queue_or_drop(digest, ready, list);
            }
        });
    }

    /// The configuration of a digest.
    #[must_use]
    pub fn config(&self, digest: usize) -> Option<DigestConfig> {
        self.states.lock().digests.get(digest).and_then(Digest::config)
    }

    /// Changes the configuration of a digest.
    pub fn configure(&self, digest: usize, config: Option<DigestConfig>) {
        self.change(|digests, ready| {
            if let Some(state) = digests.get_mut(digest) {
                state.configure(config);
                if config.is_none() {
                    ready.retain(|list| list.digest != digest);
                }
            }
        });
    }

    /// Removes a list that was acknowledged or could not be sent. An unknown list is not an error, because it may have
    /// expired.
    pub fn forget(&self, digest: usize, list: u64) {
        self.change(|digests, _| {
            if let Some(state) = digests.get_mut(digest) {
                state.forget(list);
            }
        });
    }

    /// The next time at which [`take`](Self::take) may return a list.
    #[inline]
    #[must_use]
    pub fn due(&self) -> Option<u64> {
        Some(self.due.load(Ordering::Acquire)).filter(|due| *due != NEVER)
    }

    /// The lists to be sent now.
    pub fn take(&self, now: u64) -> Vec<DigestList> {
        self.change(|digests, ready| {
            for digest in digests {
                if let Some(list) = digest.poll(now) {
                    queue_or_drop(digest, ready, list);
                }
            }
            ready.drain(..).collect()
        })
    }

    /// Samples dropped so far because a queue was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.states.lock().digests.iter().map(|state| state.dropped).sum()
    }
}

/// Queues a complete list for the control plane, or drops it if too many are waiting.
fn queue_or_drop(digest: &mut Digest, ready: &mut VecDeque<DigestList>, list: DigestList) {
    if ready.len() < MAX_READY {
        ready.push_back(list);
    } else {
        digest.dropped += list.samples.len() as u64;
        digest.forget(list.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(max_timeout_ns: u64, max_list_size: usize, ack_timeout_ns: u64) -> Digest {
        let mut d = Digest::new(0);
        d.configure(Some(DigestConfig { max_timeout_ns, max_list_size, ack_timeout_ns }));
        d
    }

    fn ids(list: Option<DigestList>) -> Option<(u64, Vec<u8>)> {
        list.map(|l| (l.id, l.samples.iter().flat_map(|s| s.to_vec()).collect()))
    }

    #[test]
    fn samples_of_an_unconfigured_digest_are_dropped() {
        let mut d = Digest::new(0);
        assert_eq!(d.add(b"a", 0), None);
        assert_eq!((d.poll(NEVER), d.deadline()), (None, None));
    }

    #[test]
    fn without_a_timeout_each_sample_is_sent_at_once() {
        let mut d = digest(0, 10, 0);
        assert_eq!(ids(d.add(b"a", 5)), Some((1, b"a".to_vec())));
        assert_eq!(ids(d.add(b"a", 5)), Some((2, b"a".to_vec())));
        assert_eq!(d.deadline(), None);
    }

    #[test]
    fn a_list_is_sent_when_it_is_full() {
        let mut d = digest(100, 2, 0);
        assert_eq!(d.add(b"a", 5), None);
        assert_eq!(ids(d.add(b"b", 6)), Some((1, b"ab".to_vec())));
    }

    #[test]
    fn a_list_is_sent_when_its_first_sample_has_waited_long_enough() {
        let mut d = digest(100, 0, 0);
        assert_eq!(d.add(b"a", 5), None);
        assert_eq!(d.add(b"b", 50), None);
        assert_eq!(d.deadline(), Some(105));
        assert_eq!(d.poll(104), None);
        assert_eq!(ids(d.poll(105)), Some((1, b"ab".to_vec())));
        assert_eq!(d.deadline(), None);
    }

    #[test]
    fn a_sample_is_not_sent_again_until_its_list_is_acknowledged() {
        let mut d = digest(0, 0, 1000);
        assert_eq!(ids(d.add(b"a", 0)), Some((1, b"a".to_vec())));
        assert_eq!(d.add(b"a", 1), None);
        assert_eq!(ids(d.add(b"b", 1)), Some((2, b"b".to_vec())));
        d.forget(1);
        assert_eq!(ids(d.add(b"a", 2)), Some((3, b"a".to_vec())));
        assert_eq!(d.add(b"b", 2), None);
    }

    #[test]
    fn a_sample_is_sent_again_when_no_acknowledgement_has_come() {
        let mut d = digest(0, 0, 1000);
        assert!(d.add(b"a", 7).is_some());
        assert_eq!(d.deadline(), Some(1007));
        assert_eq!(d.add(b"a", 1006), None);
        assert_eq!(ids(d.add(b"a", 1007)), Some((2, b"a".to_vec())));
    }

    #[test]
    fn duplicates_in_an_open_list_are_dropped() {
        let mut d = digest(100, 0, 1000);
        assert_eq!((d.add(b"a", 0), d.add(b"a", 1)), (None, None));
        assert_eq!(ids(d.poll(100)), Some((1, b"a".to_vec())));
    }

    #[test]
    fn a_list_has_no_sample_twice_even_if_nothing_is_acknowledged() {
        let mut d = digest(100, 0, 0);
        assert_eq!((d.add(b"a", 0), d.add(b"a", 1), d.add(b"b", 2)), (None, None, None));
        assert_eq!(ids(d.poll(100)), Some((1, b"ab".to_vec())));
        assert_eq!(d.add(b"a", 101), None);
        assert_eq!(ids(d.poll(201)), Some((2, b"a".to_vec())));
    }

    /// Some samples wait and some are not acknowledged yet when the controller changes the acknowledgement timeout.
    #[test]
    fn a_new_ack_timeout_applies_to_lists_already_sent() {
        let wanted = |ack_timeout_ns| Some(DigestConfig { max_timeout_ns: 100, max_list_size: 0, ack_timeout_ns });
        let mut d = digest(100, 0, 1_000_000);
        assert_eq!(d.add(b"a", 0), None);
        assert_eq!(ids(d.poll(100)), Some((1, b"a".to_vec())));
        assert_eq!(d.add(b"b", 110), None);
        d.configure(wanted(0));
        assert_eq!(d.add(b"a", 120), None);
        assert_eq!(ids(d.poll(210)), Some((2, b"ba".to_vec())));
        assert_eq!(d.add(b"b", 220), None);
        d.configure(wanted(1_000_000));
        assert_eq!(ids(d.poll(320)), Some((3, b"b".to_vec())));
        assert_eq!((d.add(b"b", 330), d.poll(500)), (None, None), "it is to be acknowledged");
    }

    #[test]
    fn the_number_of_queued_samples_is_limited() {
        let mut d = digest(0, 0, 1000);
        let taken = (0..MAX_SAMPLES as u32 + 5).filter(|i| d.add(&i.to_be_bytes(), 0).is_some()).count();
        assert_eq!((taken, d.dropped), (MAX_SAMPLES, 5));
        // Acknowledged samples make room.
        d.forget(1);
        assert!(d.add(b"more", 0).is_some());
    }

    #[test]
    fn a_list_has_a_maximum_length() {
        for size in [0, MAX_LIST * 2] {
            let mut d = digest(u64::MAX, size, 0);
            let lists: Vec<_> = (0..MAX_LIST as u32).filter_map(|i| d.add(&i.to_be_bytes(), 0)).collect();
            assert_eq!(lists.len(), 1);
            assert_eq!(lists[0].samples.len(), MAX_LIST);
        }
    }

    #[test]
    fn deletion_keeps_only_the_list_number() {
        let mut d = digest(0, 0, 1000);
        assert!(d.add(b"a", 0).is_some());
        d.configure(None);
        assert_eq!((d.add(b"a", 0), d.deadline()), (None, None));
        d.configure(Some(DigestConfig::default()));
        assert_eq!(ids(d.add(b"a", 0)), Some((2, b"a".to_vec())));
    }
}
