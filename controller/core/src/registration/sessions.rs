//! Sessions of the routers that this gateway owns: the part of a registration that is not replicated.
//!
//! A gateway *owns* the routers whose keepalives it receives. A session has the time and the sequence number of the
//! router's last message, and a deadline. [`Sessions`] is only the table; the registrar decides what happens at a
//! deadline.
//!
//! ```text
//!                 open, sync                  mark_silent                      end                 sync
//!  no session ───────────────────▶ alive ───────────────────▶ silent ─────────────────▶ ended ─────────▶ no session
//!                                    ▲                           │    (the cluster has         (the local copy
//!                                    └────── record_message ─────┘     removed the router)      has caught up)
//! ```
//!
//! The cluster's reply to a proposal can arrive before the local copy of the replicated state has the command. The sets
//! `unconfirmed` and `ended` bridge that time.
//!
//! A silent router is also *suspect* while it has time left before its expiry (see `expiry`). A router that flaps is
//! *suppressed*; its session then holds its *postponed* change (see `changes`).

mod sync;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use super::reception_clock::ReceptionClock;
use super::signature_quota::SUSPICION;
use super::silence_history::SilenceHistory;
use super::{APPLY_GRACE, Now, RegistrationView};
use crate::model::{Fingerprint, Registration, RegistrationKey};

/// Maximum number of stored routers whose registration ended by a key revocation. Further routers are refused as not
/// registered, and get the reason with their next registration.
const MAX_REVOKED: usize = 4096;

/// One registration that this gateway owns.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    /// The registration as the cluster has it.
    pub(crate) registration: Registration,
    /// The router's latest change, which is proposed to the cluster when the suppression ends.
    postponed: Option<Postponed>,
    /// The highest sequence number received; at least the registration's.
    pub(crate) last_sequence: u64,
    /// Time of the last message from the router; `None` if there was none since a restart of this gateway.
    pub(crate) last_message_at: Option<Duration>,
    /// Time at which the router counts as silent, on the clock of [`ReceptionClock`].
    deadline: Duration,
    /// Time of the last invalid signature on a message with the router's address.
    last_forgery_at: Option<Duration>,
    /// The cluster has not answered a proposed deregistration or expiry in time: the registration may not exist any
    /// more.
    pub(crate) removal_unanswered: bool,
    /// The router is silent, but its expiry is not due yet.
    pub(crate) is_suspect: bool,
}

/// A postponed change of a suppressed router.
#[derive(Debug, Clone)]
struct Postponed {
    registration: Registration,
    /// Time at which the change may be proposed.
    due: Duration,
}

impl Session {
    /// A session for a replicated registration.
    fn new(registration: Registration, last_message_at: Option<Duration>, deadline: Duration) -> Self {
        let last_sequence = registration.sequence;
        Self {
            registration,
            postponed: None,
            last_sequence,
            last_message_at,
            deadline,
            last_forgery_at: None,
            removal_unanswered: false,
            is_suspect: false,
        }
    }

    /// The registration with the router's latest change, postponed or not.
    pub(crate) fn latest_registration(&self) -> &Registration {
        self.postponed.as_ref().map_or(&self.registration, |postponed| &postponed.registration)
    }

    /// Whether a change waits to be proposed to the cluster.
    pub(crate) fn is_postponed(&self) -> bool {
        self.postponed.is_some()
    }

    /// The router's current clock in µs, extrapolated from its last message.
    pub(crate) fn expected_sequence(&self, now: Duration) -> Option<u64> {
        let passed = now.saturating_sub(self.last_message_at?).as_micros();
        Some(self.last_sequence.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX)))
    }

    /// Whether a signature in the router's name failed recently, so that its source address may be forged.
    pub(crate) fn may_be_forged(&self, now: Duration) -> bool {
        self.last_forgery_at.is_some_and(|at| now.saturating_sub(at) < SUSPICION)
    }
}

/// All sessions, by key and by deadline.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    by_key: HashMap<RegistrationKey, Session>,
    /// The deadline of each session, the earliest first.
    deadlines: BTreeSet<(Duration, RegistrationKey)>,
    /// The routers that have missed their deadline, and those in `ended`.
    silent: BTreeSet<RegistrationKey>,
    /// Registrations that the cluster has ended, with their last sequence number. They count as silent until the local
    /// copy of the state has caught up.
    ended: BTreeMap<RegistrationKey, u64>,
    /// Postponed changes, by the time at which they may be proposed.
    postponed: BTreeSet<(Duration, RegistrationKey)>,
    /// The revoked key that ended each registration.
    revoked: BTreeMap<RegistrationKey, Fingerprint>,
    /// Committed registrations that the local copy of the state lacks yet, with the time of the commit.
    unconfirmed: BTreeMap<RegistrationKey, Duration>,
    /// The log index of the replicated state that the sessions were last compared with.
    synced: Option<u64>,
    /// Registrations that have changed in the view without a log entry, and that `sync` has not compared yet.
    pub(super) unsynced: Vec<RegistrationKey>,
    pub(super) reception_clock: ReceptionClock,
    /// The two routers that sent the latest messages, the latest first. Two, because [`Sessions::may_be_network_fault`]
    /// compares a router with a different one.
    latest_senders: [Option<(Duration, RegistrationKey)>; 2],
    silence_history: SilenceHistory,
}

impl Sessions {
    /// The session of a router that this gateway owns.
    pub(crate) fn get(&self, key: &RegistrationKey) -> Option<&Session> {
        self.by_key.get(key)
    }

    /// The latest registration of a router: that of its session with any postponed change, or else the replicated one.
    pub(crate) fn latest_registration<'a>(
        &'a self,
        view: &'a dyn RegistrationView,
        key: &RegistrationKey,
    ) -> Option<&'a Registration> {
        self.get(key).map(Session::latest_registration).or_else(|| view.registration(key))
    }

    /// The routers to which the switch should send no clients.
    pub(crate) fn silent(&self) -> &BTreeSet<RegistrationKey> {
        &self.silent
    }

    /// Opens the session of a router after the cluster has made this gateway its owner.
    pub(crate) fn open(&mut self, now: Now, registration: Registration, expire: Duration) {
        let key = registration.key;
        let deadline = self.first_deadline(now, &registration, expire);
        self.insert(Session::new(registration, Some(now.mono), deadline));
        self.record_sender(now.mono, key);
        self.unconfirmed.insert(key, now.mono);
        self.silent.remove(&key);
    }

    /// Records a message from the router. Returns whether the router was silent before.
    pub(crate) fn record_message(&mut self, now: Now, key: &RegistrationKey, sequence: u64, expire: Duration) -> bool {
        let Some(session) = self.by_key.get_mut(key) else { return false };
        session.last_sequence = session.last_sequence.max(sequence);
        session.last_message_at = Some(now.mono);
        session.is_suspect = false;
        let validity = remaining_validity(now, session.latest_registration());
        self.set_deadline(key, now.mono, expire.min(validity));
        self.record_sender(now.mono, *key);
        self.silent.remove(key)
    }

    /// Records that a router is the latest sender.
    fn record_sender(&mut self, now: Duration, key: RegistrationKey) {
        let [latest, second_latest] = &mut self.latest_senders;
        if latest.is_none_or(|(_, sender)| sender != key) {
            *second_latest = *latest;
        }
        *latest = Some((now, key));
        self.silence_history.record_message(now);
    }

    /// Whether a message from the router arrived after this gateway's last outage.
    pub(crate) fn is_heard_since_outage(&self, key: &RegistrationKey) -> bool {
        self.by_key.get(key).is_some_and(|session| session.last_message_at >= Some(self.reception_clock.outage_end()))
    }

    /// The registrations for which [`is_heard_since_outage`](Self::is_heard_since_outage) is true and that are not
    /// silent.
    pub(crate) fn heard_since_outage(&self) -> impl Iterator<Item = &Registration> {
        self.by_key
            .iter()
            .filter(|(key, _)| self.is_heard_since_outage(key) && !self.silent.contains(key))
            .map(|(_, session)| session.latest_registration())
    }

    /// The routers that have sent nothing since this gateway's last outage, and are not silent yet.
    pub(crate) fn unheard_since_outage(&self) -> impl Iterator<Item = RegistrationKey> {
        self.by_key.keys().copied().filter(|key| !self.is_heard_since_outage(key) && !self.silent.contains(key))
    }

    /// The clock of the router that sent the latest message, as [`Session::expected_sequence`].
    pub(crate) fn latest_clock(&self, now: Duration) -> Option<u64> {
        self.latest_senders.iter().flatten().find_map(|(_, key)| self.by_key.get(key)?.expected_sequence(now))
    }

    /// Whether the router's certificates have expired.
    pub(crate) fn has_expired_chain(&self, now: Now, key: &RegistrationKey) -> bool {
        self.by_key.get(key).is_some_and(|session| remaining_validity(now, session.latest_registration()).is_zero())
    }

    /// Whether the network or this gateway may have caused a router's silence. `interval` is that of keepalives, and
    /// `is_cut_off` says that no other gateway answers this one.
    pub(crate) fn may_be_network_fault(&self, key: &RegistrationKey, interval: Duration, is_cut_off: bool) -> bool {
        let Some(heard_at) = self.by_key.get(key).and_then(|session| session.last_message_at) else { return true };
        if heard_at < self.reception_clock.outage_end() {
            return true;
        }
        // All routers were silent together, even if only for a short time. A quarter of the interval allows for delay.
        if self.silence_history.has_longer_interval(interval * 5 / 4, heard_at) {
            return true;
        }

        let other_sender = self.latest_senders.iter().flatten().find(|(_, sender)| sender != key);
        match other_sender {
            // Another router went on sending, so the path to this gateway works.
            Some(&(other_heard_at, _)) if other_heard_at > heard_at + interval => false,
            // Both fell silent at about the same time.
            Some(&(other_heard_at, _)) if other_heard_at + interval >= heard_at => true,
            // There is no router to compare with.
            _ => is_cut_off,
        }
    }

    /// Sets the router's deadline to `time` from `now`, not counting this gateway's outages.
    pub(crate) fn set_deadline(&mut self, key: &RegistrationKey, now: Duration, time: Duration) {
        let deadline = self.reception_clock.clock(now).saturating_add(time);
        if let Some(session) = self.by_key.get_mut(key) {
            self.deadlines.remove(&(session.deadline, *key));
            session.deadline = deadline;
            self.deadlines.insert((deadline, *key));
        }
    }

    /// Notes that the cluster has not answered a proposed deregistration or expiry.
    pub(crate) fn mark_removal_unanswered(&mut self, key: &RegistrationKey) {
        if let Some(session) = self.by_key.get_mut(key) {
            session.removal_unanswered = true;
        }
    }

    /// Postpones a change of the router until `due`. It replaces any earlier postponed change.
    pub(crate) fn postpone(&mut self, key: &RegistrationKey, registration: Registration, due: Duration) {
        let Some(session) = self.by_key.get_mut(key) else { return };
        if let Some(old) = session.postponed.replace(Postponed { registration, due }) {
            self.postponed.remove(&(old.due, *key));
        }
        self.postponed.insert((due, *key));
    }

    /// Drops the router's postponed change, if it has one.
    pub(crate) fn cancel_postponed(&mut self, key: &RegistrationKey) {
        let Some(session) = self.by_key.get_mut(key) else { return };
        if let Some(old) = session.postponed.take() {
            self.postponed.remove(&(old.due, *key));
        }
    }

    /// Moves the time at which the postponed change is proposed.
    pub(crate) fn postpone_until(&mut self, key: &RegistrationKey, due: Duration) {
        let postponed = self.by_key.get_mut(key).and_then(|session| session.postponed.take());
        if let Some(postponed) = postponed {
            self.postponed.remove(&(postponed.due, *key));
            self.postpone(key, postponed.registration, due);
        }
    }

    /// Records that the cluster accepted the postponed change.
    pub(crate) fn on_change_committed(&mut self, registration: Registration) {
        let key = registration.key;
        self.cancel_postponed(&key);
        if let Some(session) = self.by_key.get_mut(&key) {
            session.registration = registration;
        }
    }

    /// Registrations with a postponed change that is due.
    pub(crate) fn due_changes(&self, now: Duration) -> Vec<RegistrationKey> {
        self.postponed.iter().take_while(|(at, _)| *at <= now).map(|(_, key)| *key).collect()
    }

    /// The revoked key because of which this gateway ended the registration.
    pub(crate) fn revoked(&self, key: &RegistrationKey) -> Option<Fingerprint> {
        self.revoked.get(key).copied()
    }

    /// Ends the session of a registration that depends on a revoked key.
    pub(crate) fn revoke(&mut self, key: RegistrationKey, fingerprint: Fingerprint) {
        if self.remove(&key).is_some() && self.revoked.len() < MAX_REVOKED {
            self.revoked.insert(key, fingerprint);
        }
    }

    /// Records that a signature in the router's name failed to verify.
    pub(crate) fn record_forgery(&mut self, now: Duration, key: &RegistrationKey) {
        if let Some(session) = self.by_key.get_mut(key) {
            session.last_forgery_at = Some(now);
        }
    }

    /// Gives a router that has just fallen silent this much more time, within the validity of its certificates.
    pub(crate) fn mark_suspect(&mut self, now: Now, key: &RegistrationKey, time: Duration) {
        let Some(session) = self.by_key.get_mut(key) else { return };
        session.is_suspect = true;
        let validity = remaining_validity(now, session.latest_registration());
        self.set_deadline(key, now.mono, time.min(validity));
    }

    /// Marks a router as silent and no longer suspect. Returns whether it was not silent before.
    pub(crate) fn mark_silent(&mut self, key: RegistrationKey) -> bool {
        if let Some(session) = self.by_key.get_mut(&key) {
            session.is_suspect = false;
        }
        self.silent.insert(key)
    }

    /// Removes a session with its deadlines.
    pub(crate) fn remove(&mut self, key: &RegistrationKey) -> Option<Session> {
        let session = self.by_key.remove(key)?;
        self.deadlines.remove(&(session.deadline, *key));
        if let Some(postponed) = &session.postponed {
            self.postponed.remove(&(postponed.due, *key));
        }
        self.silent.remove(key);
        self.unconfirmed.remove(key);
        Some(session)
    }

    /// Ends a session after the cluster has removed the registration; `sequence` is that of the deregistration, or 0.
    pub(crate) fn end(&mut self, key: &RegistrationKey, sequence: u64) -> Option<Session> {
        let session = self.remove(key)?;
        self.ended.insert(*key, session.last_sequence.max(sequence));
        self.silent.insert(*key);
        Some(session)
    }

    /// The end of `expire` or of the certificates' validity, whichever is first. The clock stops during an outage of
    /// this gateway, so certificates that expire in an outage end the registration after it.
    fn first_deadline(&self, now: Now, registration: &Registration, expire: Duration) -> Duration {
        self.reception_clock.clock(now.mono).saturating_add(expire.min(remaining_validity(now, registration)))
    }

    /// Registrations past their deadline.
    pub(crate) fn due(&self, now: Duration) -> Vec<RegistrationKey> {
        let now = self.reception_clock.clock(now);
        self.deadlines.iter().take_while(|(at, _)| *at <= now).map(|(_, key)| *key).collect()
    }

    /// The real time of the next deadline of any kind.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let expiry = self.deadlines.first().and_then(|&(at, _)| self.reception_clock.real_time_at(at));
        let confirmation = self.unconfirmed.values().min().map(|&committed_at| committed_at + APPLY_GRACE);
        let postponed_change = self.postponed.first().map(|&(at, _)| at);
        [expiry, confirmation, postponed_change].into_iter().flatten().min()
    }

    /// Adds a session, or replaces the router's earlier one.
    fn insert(&mut self, session: Session) {
        let key = session.registration.key;
        if let Some(old) = self.by_key.get(&key) {
            self.deadlines.remove(&(old.deadline, key));
            if let Some(postponed) = &old.postponed {
                self.postponed.remove(&(postponed.due, key));
            }
        }

        self.revoked.remove(&key);
        self.ended.remove(&key);
        self.deadlines.insert((session.deadline, key));
        self.by_key.insert(key, session);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        assert_eq!(self.by_key.len(), self.deadlines.len());
        self.by_key.len()
    }
}

/// Remaining validity of the router's certificates.
fn remaining_validity(now: Now, registration: &Registration) -> Duration {
    Duration::from_secs(registration.not_after).saturating_sub(now.unix)
}
