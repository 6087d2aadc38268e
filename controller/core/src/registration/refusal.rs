//! Refusals to routers and members: their encoding, and the limits on how often they are sent and logged.
//!
//! Any host can cause a refusal. So the [`Throttle`] sends each source one refusal for each reason and interval, limits
//! the log lines, and has bounded memory. It also keeps the sources that are *on probation*: they have failed a costly
//! check, such as that of a chain, and get no further one for an interval.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use dmux_wire::control::{self, Kind, RefusalCode};

use super::{Effect, Level};
use crate::admission::{MAX_TEXT, Refused, truncate};

/// Minimum time between two refusals with the same reason to one source, and between their log lines.
pub const REFUSAL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of stored pairs of source and reason. Above that, the oldest is removed.
pub const MAX_REFUSED_SOURCES: usize = 4096;
/// Minimum time between log lines with the same reason for the same source, unless the source was accepted since.
pub const REMIND_EVERY: Duration = Duration::from_secs(600);
/// Maximum log lines per second that messages from the network can cause.
pub const MAX_LOG_LINES: u32 = 16;

/// The kind of a request's sender, for texts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    Router,
    Member,
}

impl fmt::Display for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Router => "router",
            Self::Member => "member",
        })
    }
}

impl Refused {
    /// The refusal message with its full text.
    pub fn to_router(&self) -> Kind {
        self.with_text(truncate(&self.text, MAX_TEXT))
    }

    fn with_text(&self, text: &str) -> Kind {
        let is_stale = matches!(self.code, RefusalCode::Replayed | RefusalCode::ClockSkew);
        // For these codes, `fits` is the sequence number from which the sender may continue.
        let next_sequence = if is_stale { self.fits } else { 0 };
        Kind::Refused(control::Refused {
            code: self.code.into(),
            text: text.to_owned(),
            retry_after_ms: self.retry_after_ms(),
            next_sequence,
        })
    }

    /// The encoded message, with its text shortened to fit in `limit` bytes; `None` if it does not fit without text.
    pub(crate) fn encode(&self, nonce: u64, limit: usize) -> Option<Vec<u8>> {
        let mut text = truncate(&self.text, MAX_TEXT);
        loop {
            let bytes = control::encode(nonce, self.with_text(text)).ok()?;
            let excess = bytes.len().saturating_sub(limit);
            if excess == 0 {
                return Some(bytes);
            }
            if text.is_empty() {
                return None;
            }
            text = truncate(text, text.len().saturating_sub(excess));
        }
    }
}

/// What a source is throttled for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Cause {
    /// It was sent a refusal with this code.
    Refusal(RefusalCode),
    /// It has failed a costly check.
    Probation,
}

/// The time of a record. The serial number orders the records of the same instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Stamp {
    at: Duration,
    serial: u64,
}

/// Recent refusals by source and reason. Bounded.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// The latest record of each source and cause.
    last: HashMap<(SocketAddrV4, Cause), Stamp>,
    /// The same records, the oldest first.
    by_age: BTreeMap<Stamp, (SocketAddrV4, Cause)>,
    serial: u64,
    /// The time and the code of each source's last logged refusal.
    logged: HashMap<SocketAddrV4, (Duration, RefusalCode)>,
    lines: RateLimiter,
    /// The log lines that were left out since the last one that was written.
    omitted_lines: u64,
}

impl Throttle {
    /// Whether a refusal with this reason may be sent to the source now. If so, the next one has to wait for an
    /// interval.
    pub(crate) fn admit(&mut self, now: Duration, source: SocketAddrV4, code: RefusalCode) -> bool {
        let key = (source, Cause::Refusal(code));
        if self.is_recent(now, key) {
            return false;
        }
        self.remember(now, key);
        true
    }

    /// Records that a source failed a costly check. The caller must be sure that its address is not forged.
    pub(crate) fn put_on_probation(&mut self, now: Duration, source: SocketAddrV4) {
        self.remember(now, (source, Cause::Probation));
    }

    /// Whether the source failed a costly check within the last interval.
    pub(crate) fn is_on_probation(&self, now: Duration, source: SocketAddrV4) -> bool {
        self.is_recent(now, (source, Cause::Probation))
    }

    fn remember(&mut self, now: Duration, key: (SocketAddrV4, Cause)) {
        self.serial += 1;
        let stamp = Stamp { at: now, serial: self.serial };
        if let Some(previous) = self.last.insert(key, stamp) {
            self.by_age.remove(&previous);
        }
        self.by_age.insert(stamp, key);

        if self.last.len() > MAX_REFUSED_SOURCES
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.last.remove(&oldest);
        }
    }

    fn is_recent(&self, now: Duration, key: (SocketAddrV4, Cause)) -> bool {
        self.last.get(&key).is_some_and(|stamp| now.saturating_sub(stamp.at) < REFUSAL_INTERVAL)
    }

    /// A log line about a repeated failure: once per source and reason in [`REMIND_EVERY`].
    pub(crate) fn log_rarely(
        &mut self,
        now: Duration,
        source: SocketAddrV4,
        code: RefusalCode,
        level: Level,
        text: String,
    ) -> Option<Effect> {
        if let Some(&(logged_at, logged_code)) = self.logged.get(&source)
            && logged_code == code
            && now.saturating_sub(logged_at) < REMIND_EVERY
        {
            return None;
        }

        let line = self.log(now, level, text)?;
        if self.logged.len() >= MAX_REFUSED_SOURCES {
            self.logged.clear();
        }
        self.logged.insert(source, (now, code));
        Some(line)
    }

    /// Clears the source's logged refusal, so that its next one is logged at once.
    pub(crate) fn forget_logged(&mut self, source: SocketAddrV4) {
        self.logged.remove(&source);
    }

    /// A log line, or `None` above the limit. The next line reports how many were omitted.
    pub(crate) fn log(&mut self, now: Duration, level: Level, text: String) -> Option<Effect> {
        if !self.lines.admits_one(now, MAX_LOG_LINES) {
            self.omitted_lines = self.omitted_lines.saturating_add(1);
            return None;
        }
        let text = match std::mem::take(&mut self.omitted_lines) {
            0 => text,
            n => format!("{text} ({n} more messages like this were left out before)"),
        };
        Some(Effect::Log { level, text })
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        assert_eq!(self.last.len(), self.by_age.len());
        self.last.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::control::decode;
    use std::net::Ipv4Addr;

    fn source(n: u32) -> SocketAddrV4 {
        SocketAddrV4::new(Ipv4Addr::from(0x0a00_0000 + n), 1)
    }

    #[test]
    fn a_refusal_is_sent_once_per_source_and_interval() {
        let mut throttle = Throttle::default();
        let at = Duration::from_millis;
        assert!(throttle.admit(at(0), source(1), RefusalCode::Busy));
        assert!(!throttle.admit(at(999), source(1), RefusalCode::Busy));
        assert!(throttle.admit(at(999), source(1), RefusalCode::Replayed), "another reason is news");
        assert!(throttle.admit(at(999), source(2), RefusalCode::Busy));
        assert!(throttle.admit(at(1000), source(1), RefusalCode::Busy));
    }

    #[test]
    fn memory_is_bounded_and_the_oldest_is_forgotten() {
        let mut throttle = Throttle::default();
        let limit = MAX_REFUSED_SOURCES as u32;
        for n in 0..=limit {
            assert!(throttle.admit(Duration::from_micros(n.into()), source(n), RefusalCode::Busy));
        }
        assert_eq!(throttle.len(), MAX_REFUSED_SOURCES);
        let now = Duration::from_millis(900);
        assert!(throttle.admit(now, source(0), RefusalCode::Busy));
        assert!(!throttle.admit(now, source(limit), RefusalCode::Busy));
    }

    #[test]
    fn a_refusal_that_repeats_for_a_day_is_logged_rarely() {
        let mut throttle = Throttle::default();
        let mut is_logged = |at, code| {
            throttle.log_rarely(Duration::from_secs(at), source(1), code, Level::Warn, "refused".into()).is_some()
        };
        let lines = (0..86_400).step_by(30).filter(|&at| is_logged(at, RefusalCode::UnknownAuthority)).count();
        assert_eq!(lines, 144);
        assert!(!is_logged(86_399, RefusalCode::UnknownAuthority));
        assert!(is_logged(86_399, RefusalCode::ChainExpired), "another reason");
        throttle.forget_logged(source(1));
        let again = throttle.log_rarely(
            Duration::from_secs(86_400),
            source(1),
            RefusalCode::ChainExpired,
            Level::Warn,
            "refused".into(),
        );
        assert!(again.is_some(), "it was accepted meanwhile");
    }

    #[test]
    fn log_lines_are_bounded_and_counted() {
        let mut throttle = Throttle::default();
        let mut at = |ms| throttle.log(Duration::from_millis(ms), Level::Warn, "x".into());
        for _ in 0..MAX_LOG_LINES {
            assert!(at(5000).is_some());
        }
        assert_eq!(at(5001), None);
        assert_eq!(at(5062), None);
        let Some(Effect::Log { text, .. }) = at(5063) else { panic!("a sixteenth of a second later") };
        assert_eq!(text, "x (2 more messages like this were left out before)");
    }

    #[test]
    fn a_refusal_is_shortened_or_omitted_to_fit() {
        let refusal = Refused::new(RefusalCode::NotRegistered, "grüße ".repeat(100));
        let full = refusal.encode(7, 1200).unwrap();
        assert!(full.len() < MAX_TEXT + 32);
        for limit in 0..full.len() {
            match refusal.encode(7, limit) {
                Some(bytes) => {
                    assert!(bytes.len() <= limit);
                    assert!(matches!(decode(&bytes), Ok((7, Kind::Refused(r))) if r.code() == refusal.code));
                }
                None => assert!(limit < 13, "the code alone needs 13 bytes: {limit}"),
            }
        }
    }
}
