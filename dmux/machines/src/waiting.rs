//! When `dmux up` and `dmux join` stop waiting for the agent's checks, and what they say meanwhile. Pure.

use std::time::Duration;

use dmux_cli::machine_status::{Check, State};

/// Time after which a failure counts although nothing is expected to mend it. A server may be just starting.
const FAILURE_COUNTS_AFTER: Duration = Duration::from_secs(2);
/// Times after which a command says what it waits for, and what may be the cause.
const SAY_WHAT_AFTER: Duration = Duration::from_secs(2);
const SAY_WHY_AFTER: Duration = Duration::from_secs(10);

/// What a command does next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// With a line for the user.
    Wait(Option<String>),
    /// Nothing fails.
    Succeed,
    Fail,
}

/// How much the user has been told about a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Said {
    Nothing,
    What,
    Why,
}

/// A check that the command waits for.
#[derive(Debug)]
struct Pending {
    /// What it waits for, or else its text.
    subject: String,
    since: Duration,
    said: Said,
}

#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// All that have ever been pending, so that checks which take turns cannot prolong the wait.
    pending: Vec<Pending>,
}

impl Waiting {
    pub fn step(&mut self, now: Duration, checks: &[Check]) -> Step {
        let mut first = None;
        for check in checks.iter().filter(|check| check.state >= State::Warning) {
            let (subject, patience) = match &check.wait {
                Some(wait) => (&wait.what, wait.at_most),
                None if check.state == State::Failing => (&check.text, FAILURE_COUNTS_AFTER),
                None => continue,
            };
            let position = self.position(now, subject);
            if now < self.pending[position].since + patience {
                first.get_or_insert((position, check));
            } else if check.state == State::Failing {
                return Step::Fail;
            }
        }

        match first {
            Some((position, check)) => Step::Wait(self.pending[position].news(now, check)),
            None => Step::Succeed,
        }
    }

    fn position(&mut self, now: Duration, subject: &str) -> usize {
        self.pending.iter().position(|pending| pending.subject == subject).unwrap_or_else(|| {
            self.pending.push(Pending { subject: subject.to_owned(), since: now, said: Said::Nothing });
            self.pending.len() - 1
        })
    }
}

impl Pending {
    fn news(&mut self, now: Duration, check: &Check) -> Option<String> {
        let (said, line) = match now - self.since {
            age if age >= SAY_WHY_AFTER => (Said::Why, format!("still waiting: {}", check.sentence())),
            age if age >= SAY_WHAT_AFTER => (Said::What, format!("waiting for {}", self.subject)),
            _ => return None,
        };
        if said <= self.said {
            return None;
        }
        self.said = said;
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;
    const MINUTE: Duration = Duration::from_mins(1);

    #[test]
    fn a_wait_is_explained_twice_and_then_fails() {
        let blocked = [Check::failing("no answer", "open the port").waiting_for("a tunnel", MINUTE)];
        let mut waiting = Waiting::default();

        assert_eq!(waiting.step(START, &blocked), Step::Wait(None));
        assert_eq!(waiting.step(SAY_WHAT_AFTER, &blocked), Step::Wait(Some("waiting for a tunnel".into())));
        assert_eq!(waiting.step(SAY_WHAT_AFTER, &blocked), Step::Wait(None));
        assert_eq!(
            waiting.step(SAY_WHY_AFTER, &blocked),
            Step::Wait(Some("still waiting: no answer; open the port".into()))
        );
        assert_eq!(waiting.step(MINUTE, &blocked), Step::Fail);
    }

    #[test]
    fn a_plain_failure_ends_the_wait_for_other_checks() {
        let checks = [Check::failing("no answer", "").waiting_for("a visit", MINUTE), Check::failing("no IPv6", "")];
        let mut waiting = Waiting::default();
        assert_eq!(waiting.step(START, &checks), Step::Wait(None));
        assert_eq!(waiting.step(FAILURE_COUNTS_AFTER, &checks), Step::Fail);
    }

    #[test]
    fn a_warning_can_delay_the_success_but_not_prevent_it() {
        let warning = Check::new(State::Warning, "paris does not serve", "");
        assert_eq!(Waiting::default().step(START, std::slice::from_ref(&warning)), Step::Succeed);

        let checks = [Check::works("berlin serves"), warning.waiting_for("paris", MINUTE)];
        let mut waiting = Waiting::default();
        assert_eq!(waiting.step(START, &checks), Step::Wait(None));
        assert_eq!(waiting.step(MINUTE, &checks), Step::Succeed);
    }
}
