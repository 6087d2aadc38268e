//! When routers, endpoints and members repeat their requests to a gateway, and what they take from its refusals.

use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_wire::control::{RefusalCode, Refused};

/// Retry intervals and timeouts of a router or an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Interval before the first repetition of an unanswered request; doubled each time.
    pub first_retry: Duration,
    /// Maximum interval between repetitions.
    pub max_retry: Duration,
    /// Interval after a refusal that requires an operator's action.
    pub refused_retry: Duration,
    /// Timeout for the answer to a deregistration or release.
    pub farewell: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            first_retry: Duration::from_millis(300),
            max_retry: Duration::from_secs(10),
            refused_retry: Duration::from_secs(30),
            farewell: Duration::from_secs(2),
        }
    }
}

/// Interval before repetition number `n` of a request, without jitter: doubled with each.
pub fn backed_off(timers: &RetryPolicy, n: u32) -> Duration {
    Backoff { min: timers.first_retry, max: timers.max_retry }.nth(n)
}

/// Maximum length of a displayed text from the network, characters.
const MAX_TEXT: usize = 400;

/// Text from the network with control characters replaced, safe for terminals.
pub fn printable(text: &str) -> String {
    text.chars().take(MAX_TEXT).map(|c| if c.is_control() { '?' } else { c }).collect()
}

/// The text of a gateway's refusal. One about a NAT has no room for its remedy, because its source is not proven.
pub fn refusal_text(refused: &Refused) -> String {
    if refused.code() != RefusalCode::AddressMismatch {
        return printable(&refused.text);
    }
    "the gateway sees another source address or port, so a NAT is in the way; behind a 1:1 NAT, name the public address \
     and give --local-address; behind any other, use `dmux join`"
        .to_owned()
}

/// The sequence number from which a refused request may be repeated at once, if the gateway names one.
pub fn next_sequence(refused: &Refused) -> Option<u64> {
    /// Far beyond every clock. A forged refusal must leave room for all later numbers.
    const MAX_SEQUENCE: u64 = u64::MAX / 2;

    if (1..=MAX_SEQUENCE).contains(&refused.next_sequence) { Some(refused.next_sequence) } else { None }
}
