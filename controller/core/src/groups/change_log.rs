//! Limits the log lines about group members: one for each change, and while there are many changes, a summary.
//!
//! The controller asks [`ChangeLog::admits`] before it logs that a member has joined, left or changed its state. When a
//! period's lines are used up, changes are only counted, and [`ChangeLog::summary`] returns their number at its end.

use std::time::Duration;

/// Log lines in a [`PERIOD`]. Even one server can use them up, if its checks alternately fail and succeed.
const MAX_LINES: u32 = 20;
const PERIOD: Duration = Duration::from_secs(60);

/// The changes of the current period.
#[derive(Debug, Default)]
pub struct ChangeLog {
    /// The end of the period.
    end: Duration,
    /// The changes that were logged in it.
    lines: u32,
    /// The changes that were not logged, and wait for the summary.
    omitted: u32,
}

impl ChangeLog {
    /// Whether to log a change. Otherwise it is counted for the summary.
    pub fn admits(&mut self, now: Duration) -> bool {
        // A new period begins only when the summary of the last one has been taken.
        if now >= self.end && self.omitted == 0 {
            self.end = now + PERIOD;
            self.lines = 0;
        }

        if self.lines >= MAX_LINES {
            self.omitted += 1;
            return false;
        }
        self.lines += 1;
        true
    }

    /// The number of changes without a line, at the end of a period that has any.
    pub fn summary(&mut self, now: Duration) -> Option<u32> {
        if now < self.due()? {
            return None;
        }
        Some(std::mem::take(&mut self.omitted))
    }

    /// Time of the next summary.
    pub fn due(&self) -> Option<Duration> {
        if self.omitted > 0 { Some(self.end) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_changes_are_logged_and_many_are_summarised() {
        let second = Duration::from_secs(1);
        let mut log = ChangeLog::default();
        for minute in 1..5 {
            let now = minute * PERIOD;
            assert!((0..MAX_LINES).all(|_| log.admits(now)));
            assert_eq!((log.summary(now + PERIOD), log.due()), (None, None));
        }
        let began = 9 * PERIOD;
        let admitted = (0..100).filter(|_| log.admits(began)).count();
        assert_eq!((admitted, log.due()), (MAX_LINES as usize, Some(began + PERIOD)));
        assert_eq!(log.summary(began + PERIOD - second), None);
        assert_eq!(log.summary(began + PERIOD), Some(100 - MAX_LINES));
        assert_eq!((log.summary(began + PERIOD), log.due()), (None, None), "once");
        assert!(log.admits(began + PERIOD));
    }
}
