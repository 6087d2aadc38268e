//! When a machine asks for the network's list because a site, a gateway's machine, is silent in its tunnel. Pure.
//!
//! The site may have a new address, which only the list has. It may also be off for weeks, and the machine's line may
//! be metered. So the machine asks when the silence has lasted 5 s, 10 s, 20 s and so on, until the core's routine
//! questions are the more frequent ones.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

/// Silence before the first question, and the shortest interval of questions. A short loss of packets costs none.
pub(super) const FIRST_QUESTION_AFTER: Duration = Duration::from_secs(5);

/// The sites that do not answer this machine's probes.
#[derive(Debug, Default)]
pub(super) struct SilentSites {
    /// The time at which each silence was noticed, by the site's address inside the tunnels.
    since: BTreeMap<Ipv4Addr, Duration>,
}

impl SilentSites {
    /// Takes the sites that are silent now.
    pub fn update(&mut self, now: Duration, silent: &[Ipv4Addr]) {
        self.since.retain(|site, _| silent.contains(site));
        for site in silent {
            self.since.entry(*site).or_insert(now);
        }
    }

    /// The time of the next question, if the last one has ended at `last_question`. `None` while all sites answer.
    pub fn next_question(&self, last_question: Duration) -> Option<Duration> {
        self.since.values().map(|since| next_question_about(*since, last_question)).min()
    }
}

fn next_question_about(silent_since: Duration, last_question: Duration) -> Duration {
    if last_question < silent_since {
        return silent_since + FIRST_QUESTION_AFTER;
    }

    let silence = last_question - silent_since;
    last_question + silence.max(FIRST_QUESTION_AFTER)
}
