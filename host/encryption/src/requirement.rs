//! The query by which a client without encryption finds out that its router requires it.
//!
//! The router cannot simply refuse packets in the clear with a message, because clients of earlier releases take any
//! packet for an answer, and would keep their routes.

use std::time::Duration;

use super::message::Message;

/// Time without an answer before the first query, and the interval of later ones.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Validity of the router's answer. The client sends to an unreachable router at least every five seconds.
const ANSWER_LIFETIME: Duration = Duration::from_secs(15);

/// Cause and remedy, for the log and the status.
const PROBLEM: &str =
    "the router requires encryption, and this client has none: start it with `--encrypt require --ca-cert ca.crt`";

/// Queries to a router that does not answer packets in the clear. Pure.
#[derive(Debug, Default)]
pub struct RequirementQuery {
    /// Time of the next query; `None` while packets are answered.
    due: Option<Duration>,
    /// Time of the last answer that encryption is required.
    required_at: Option<Duration>,
}

impl RequirementQuery {
    /// Handles a packet to an unreachable router. Returns a query to send with it, if one is due.
    pub fn unanswered(&mut self, now: Duration) -> Option<Vec<u8>> {
        let due = *self.due.get_or_insert(now + QUERY_INTERVAL);
        if now < due {
            return None;
        }
        self.due = Some(now + QUERY_INTERVAL);
        Some(Message::Query.to_vec())
    }

    /// Handles a packet from the router. Returns false for its answer that encryption is required, which ends here.
    pub fn lets_through(&mut self, now: Duration, packet: &[u8]) -> bool {
        if Message::parse(packet) != Some(Message::Required) {
            // The router answers in the clear, so the queries end.
            *self = Self::default();
            return true;
        }

        let has_asked = self.due.is_some();
        if has_asked {
            if self.required_at.is_none() {
                tracing::warn!("{PROBLEM}");
            }
            self.required_at = Some(now);
        }
        false
    }

    /// Cause and remedy, if the router requires encryption.
    pub fn problem(&self, now: Duration) -> Option<&'static str> {
        let required_at = self.required_at?;
        if now < required_at + ANSWER_LIFETIME { Some(PROBLEM) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_a_lasting_silence_causes_queries() {
        let mut query = RequirementQuery::default();
        let times = (0..=10).filter(|quarter| query.unanswered(*quarter * SECOND / 4).is_some());
        assert_eq!(times.collect::<Vec<_>>(), [4, 8]);
        assert!(query.lets_through(3 * SECOND, &[0x60; 40]));
        assert_eq!(query.unanswered(10 * SECOND), None);
    }

    #[test]
    fn the_requirement_is_reported_until_a_packet_arrives_or_the_router_is_gone() {
        let mut query = RequirementQuery::default();
        let required = Message::Required.to_vec();
        assert!(!query.lets_through(SECOND, &required));
        assert_eq!(query.problem(SECOND), None, "there was no query");
        query.unanswered(SECOND);
        assert!(!query.lets_through(2 * SECOND, &required));
        assert_eq!(query.problem(3 * SECOND), Some(PROBLEM));
        assert_eq!(query.problem(2 * SECOND + ANSWER_LIFETIME), None);
        assert!(query.lets_through(3 * SECOND, &[0x60; 40]));
        assert_eq!(query.problem(3 * SECOND), None);
    }
}
