//! Decides when this gateway announces its anycast prefixes to its BGP neighbours, and so attracts clients. It is a
//! state machine of the switch's health and of *draining*, by which an operator takes the gateway out of service. It
//! does no I/O.
//!
//! ```text
//! Starting ──healthy──▶ Announced ───drained──▶ Draining
//!    │                   │    ▲  ◀──undrained─── │
//!    │ 10 s, or drained  │    │ healthy for      │ 5 s, or a fault
//!    │                   │    │ 3 to 60 s        │
//!    │                   ▼    │                  │
//!    └────────────────▶ Withdrawn ◀──────────────┘
//! ```
//!
//! The controller sends *test frames* through the switch's pipeline, to see that it forwards (`test_frames`). A switch
//! that may be hanging is no fault yet. The prefixes only get a low preference, which ends with its next frame.
//!
//! All inputs are facts about this gateway alone. The quorum, other gateways and registered routers are no inputs. Nor
//! is a failure to update a switch that once had all its entries. The reason is that a fault that all sites share would
//! withdraw the prefixes everywhere.

mod test_frames;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use dmux_mechanisms::{Backoff, Verdict};

use self::test_frames::TestFrames;
use super::Announcement;
use crate::model::Ipv4Prefix;

/// Time after the start in which neighbours keep the routes of the previous process. The default restart time that they
/// are given (RFC 4724) is as long.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the prefixes are announced with a low preference before they are withdrawn, so that routers use other
/// gateways before this one's routes are gone.
pub const DRAIN_TIME: Duration = Duration::from_secs(5);
/// The *hold-down*: how long a fault must be over before the prefixes are announced again.
const HOLD_DOWN: Backoff = Backoff { min: Duration::from_secs(3), max: Duration::from_secs(60) };
/// After this long without a fault, the next one gets the shortest hold-down again.
const STABLE_AFTER: Duration = Duration::from_secs(300);

/// Facts about this gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conditions {
    /// The cluster has recorded this controller as the one of the gateway.
    pub owns_gateway: bool,
    /// The switch is connected, and this controller is its primary.
    pub is_connected: bool,
    /// The switch has had all its planned entries at some time since it connected. Later changes do not matter.
    pub is_programmed: bool,
    /// A WAN port has a link, or the switch does not report links.
    pub has_link: bool,
    /// A next hop may be alive, or none is checked.
    pub has_next_hop: bool,
    /// An operator drains the gateway.
    pub is_drained: bool,
    /// The machine shuts down, and its switch with it.
    pub shuts_down: bool,
}

/// A reason not to announce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Shutdown,
    NotOwner,
    Disconnected,
    NotProgrammed,
    /// Test frames are lost.
    Hangs,
    NoLink,
    NoNextHop,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Shutdown => "this machine shuts down",
            Self::NotOwner => "this controller does not own the gateway",
            Self::Disconnected => "the switch is not connected, or has another primary controller",
            Self::NotProgrammed => "the switch does not have its entries yet",
            Self::Hangs => "the switch hangs: it returns no test frames",
            Self::NoLink => "no WAN port has a link",
            Self::NoNextHop => "no next hop answers ARP",
        })
    }
}

/// The state of the announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Undecided: neighbours keep the routes of the previous process.
    Starting,
    Announced,
    /// Announced with a low preference; withdrawn soon.
    Draining,
    Withdrawn,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starting => "starting",
            Self::Announced => "announced",
            Self::Draining => "draining",
            Self::Withdrawn => "withdrawn",
        })
    }
}

/// Result of [`Health::tick`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// Sequence number of a test frame to send now.
    pub test_frame: Option<u32>,
    /// Latest time of the next call.
    pub due: Option<Duration>,
}

/// The health of the gateway, without draining.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Availability {
    Starting {
        /// The present fault.
        fault: Fault,
        until: Duration,
    },
    Up {
        since: Duration,
    },
    Down {
        /// The last fault.
        fault: Fault,
        /// End of that fault; `None` while it lasts.
        healthy_since: Option<Duration>,
    },
}

/// The progress of an operator's drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Drain {
    No,
    /// Announced with a low preference.
    Until(Duration),
    /// The prefixes are withdrawn.
    Done,
}

/// Decides when this gateway announces its prefixes.
#[derive(Debug)]
pub struct Health {
    availability: Availability,
    /// The time without a fault that is required before the prefixes are announced again; zero before the first fault.
    hold_down: Duration,
    drain: Drain,
    /// `None`: no test frames are sent.
    test_frames: Option<TestFrames>,
}

impl Health {
    /// Starts undecided. `first_test_frame` is the sequence number of the first test frame, a random one so that frames
    /// of the previous process are not taken for own ones. `None`: no test frames are sent.
    pub fn new(now: Duration, first_test_frame: Option<u32>) -> Self {
        Self {
            availability: Availability::Starting { fault: Fault::NotOwner, until: now + START_TIMEOUT },
            hold_down: Duration::ZERO,
            drain: Drain::No,
            test_frames: first_test_frame.map(TestFrames::new),
        }
    }

    /// Handles the present conditions.
    pub fn tick(&mut self, now: Duration, conditions: &Conditions) -> Step {
        let can_test = conditions.owns_gateway && conditions.is_connected && conditions.is_programmed;
        let test_frame = self.test_frames.as_mut().and_then(|frames| frames.tick(now, can_test));
        self.availability = self.next_availability(now, self.present_fault(conditions));
        self.drain = self.next_drain(now, conditions.is_drained);
        Step { test_frame, due: self.due() }
    }

    /// Handles a frame that the switch has punted. Any of them shows that the switch forwards: test frames may be lost
    /// because others use up the rate of their punt reason.
    pub fn on_packet_in(&mut self) {
        if let Some(frames) = &mut self.test_frames {
            frames.on_packet_in();
        }
    }

    /// Handles a test frame that has come back.
    pub fn on_test_frame(&mut self, sequence: u32) {
        if let Some(frames) = &mut self.test_frames {
            frames.on_test_frame(sequence);
        }
    }

    /// Sends test frames at another interval than ten a second.
    #[doc(hidden)]
    pub fn set_test_interval(&mut self, interval: Duration) {
        if let Some(frames) = &mut self.test_frames {
            frames.interval = interval;
        }
    }

    /// Whether a test frame is overdue. A call by P4Runtime then shows whether the switch is frozen, or only
    /// overloaded.
    #[doc(hidden)]
    pub fn is_switch_in_doubt(&self) -> bool {
        self.test_frames.as_ref().is_some_and(TestFrames::is_in_doubt)
    }

    /// Handles the switch's answer to that call.
    #[doc(hidden)]
    pub fn on_api_answer(&mut self) {
        if let Some(frames) = &mut self.test_frames {
            frames.on_api_answer();
        }
    }

    /// Whether test frames wait or get lost in the switch. Then so do the answers of everybody else.
    #[doc(hidden)]
    pub fn is_switch_overloaded(&self) -> bool {
        self.test_frames.as_ref().is_some_and(TestFrames::is_overloaded)
    }

    /// Whether the switch may be hanging, so that other gateways should be preferred.
    #[doc(hidden)]
    pub fn is_switch_suspect(&self) -> bool {
        self.switch_verdict() == Verdict::Suspect
    }

    fn switch_verdict(&self) -> Verdict {
        self.test_frames.as_ref().map_or(Verdict::Alive, TestFrames::verdict)
    }

    /// Test frames that were lost since the start.
    pub fn lost_test_frames(&self) -> u64 {
        self.test_frames.as_ref().map_or(0, TestFrames::lost)
    }

    /// The state that follows from the gateway's health and from its drain.
    pub fn state(&self) -> State {
        match (self.availability, self.drain) {
            (Availability::Starting { .. }, Drain::Done) => State::Withdrawn,
            (Availability::Starting { .. }, _) => State::Starting,
            (Availability::Up { .. }, Drain::No) => State::Announced,
            (Availability::Up { .. }, Drain::Until(_)) => State::Draining,
            (Availability::Up { .. }, Drain::Done) | (Availability::Down { .. }, _) => State::Withdrawn,
        }
    }

    /// The reason of the state, for operators. Empty if there is nothing to explain.
    pub fn reason(&self) -> String {
        let is_drained = self.drain != Drain::No;
        let fault = match self.availability {
            Availability::Starting { fault, .. } | Availability::Down { fault, healthy_since: None } => {
                Some(fault.to_string())
            }
            Availability::Down { fault, .. } if !is_drained => {
                let seconds = self.hold_down.as_secs();
                Some(format!("announced again after {seconds} s without a fault; the last one: {fault}"))
            }
            Availability::Up { .. } if self.is_switch_suspect() => {
                Some("the switch may be hanging: its test frames are overdue".to_owned())
            }
            Availability::Down { .. } | Availability::Up { .. } => None,
        };

        let mut reasons = Vec::new();
        if is_drained {
            reasons.push("an operator drains the gateway".to_owned());
        }
        reasons.extend(fault);
        reasons.join("; ")
    }

    /// The announcement of these prefixes.
    pub fn announcement(&self, prefixes: &BTreeSet<Ipv4Prefix>) -> Announcement {
        match self.state() {
            State::Starting => Announcement::Undecided,
            State::Announced => {
                // `draining` stands for the low preference, whatever its cause.
                Announcement::Prefixes { prefixes: prefixes.clone(), draining: self.is_switch_suspect() }
            }
            State::Draining => Announcement::Prefixes { prefixes: prefixes.clone(), draining: true },
            State::Withdrawn => Announcement::Prefixes { prefixes: BTreeSet::new(), draining: false },
        }
    }

    /// The present fault. If there are several, the first of this list is named.
    fn present_fault(&self, conditions: &Conditions) -> Option<Fault> {
        let hangs = self.switch_verdict() == Verdict::Dead;
        [
            (conditions.shuts_down, Fault::Shutdown),
            (!conditions.owns_gateway, Fault::NotOwner),
            (!conditions.is_connected, Fault::Disconnected),
            (!conditions.is_programmed, Fault::NotProgrammed),
            (hangs, Fault::Hangs),
            (!conditions.has_link, Fault::NoLink),
            (!conditions.has_next_hop, Fault::NoNextHop),
        ]
        .into_iter()
        .find_map(|(is_present, fault)| is_present.then_some(fault))
    }

    /// The transitions of the health. A fault that follows soon after another one lengthens the hold-down.
    fn next_availability(&mut self, now: Duration, fault: Option<Fault>) -> Availability {
        match (self.availability, fault) {
            // The first decision does not wait, because neighbours may still have the routes of the previous process.
            (Availability::Starting { .. }, None) => Availability::Up { since: now },
            (Availability::Starting { until, .. }, Some(fault)) if now < until => {
                Availability::Starting { fault, until }
            }
            (Availability::Starting { .. }, Some(fault)) => {
                self.hold_down = HOLD_DOWN.min;
                Availability::Down { fault, healthy_since: None }
            }
            (up @ Availability::Up { .. }, None) => up,
            (Availability::Up { since }, Some(fault)) => {
                let was_stable = self.hold_down.is_zero() || now.saturating_sub(since) >= STABLE_AFTER;
                self.hold_down = if was_stable { HOLD_DOWN.min } else { HOLD_DOWN.after(self.hold_down) };
                Availability::Down { fault, healthy_since: None }
            }
            (Availability::Down { .. }, Some(fault)) => Availability::Down { fault, healthy_since: None },
            (Availability::Down { fault, healthy_since }, None) => {
                let since = healthy_since.unwrap_or(now);
                if now >= since + self.hold_down {
                    Availability::Up { since: now }
                } else {
                    Availability::Down { fault, healthy_since: Some(since) }
                }
            }
        }
    }

    fn next_drain(&self, now: Duration, is_drained: bool) -> Drain {
        if !is_drained {
            return Drain::No;
        }
        // A low preference is of use only for prefixes that were announced before this call.
        match (self.drain, self.availability) {
            (Drain::No, Availability::Up { since }) if since < now => Drain::Until(now + DRAIN_TIME),
            (Drain::Until(until), Availability::Up { .. }) if now < until => Drain::Until(until),
            _ => Drain::Done,
        }
    }

    /// The time of the next decision or test frame.
    fn due(&self) -> Option<Duration> {
        let decision = match (self.availability, self.drain) {
            (Availability::Starting { until, .. }, _) => Some(until),
            (Availability::Down { healthy_since, .. }, _) => healthy_since.map(|since| since + self.hold_down),
            (Availability::Up { .. }, Drain::Until(until)) => Some(until),
            (Availability::Up { .. }, _) => None,
        };
        let test_frame = self.test_frames.as_ref().and_then(TestFrames::due);
        decision.into_iter().chain(test_frame).min()
    }
}
