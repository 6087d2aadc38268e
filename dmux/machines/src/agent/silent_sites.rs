//! When a machine asks for the network's list because a site, a gateway's machine, is silent in its tunnel. Pure.
//!
//! The site may have a new address, which only the list has. It may also be off for weeks, and the machine's line may
//! be metered, so each question waits for as long as the silence had lasted at the one before:
//!
//! ```text
//!   silence begins ── 5 s ── 10 s ──── 20 s ──────── 40 s ── … until the routine questions are more frequent
//! ```

use std::net::Ipv4Addr;
use std::time::Duration;

/// Silence before the first question, and the shortest interval of questions. A short loss of packets costs none.
pub(super) const FIRST_QUESTION_AFTER: Duration = Duration::from_secs(5);

/// The sites that do not answer this machine's probes.
#[derive(Debug, Default)]
pub(super) struct SilentSites {
    /// Their addresses inside the tunnels.
    sites: Vec<Ipv4Addr>,
    /// The time at which the last of them has fallen silent.
    since: Duration,
}

impl SilentSites {
    /// Takes the sites that are silent now.
    pub fn update(&mut self, now: Duration, sites: &[Ipv4Addr]) {
        if sites.iter().any(|site| !self.sites.contains(site)) {
            self.since = now;
        }
        self.sites = sites.to_vec();
    }

    /// The time of the next question, after the last one was answered at `last_answer`. `None` while all sites answer.
    pub fn next_question(&self, last_answer: Duration) -> Option<Duration> {
        if self.sites.is_empty() {
            return None;
        }
        if last_answer < self.since {
            return Some(self.since + FIRST_QUESTION_AFTER);
        }

        let silence = last_answer - self.since;
        Some(last_answer + silence.max(FIRST_QUESTION_AFTER))
    }
}
