//! State machine of a session (RFC 5880 §6).
//!
//! Three intervals end a session, so a loss of 5 % would do that several times an hour. After late or lost packets, this end
//! waits longer, and asks the neighbour to do so by a higher multiplier, which may change at any time (§6.8.12).

use std::num::{NonZeroU8, NonZeroU32};
use std::time::Duration;

use dmux_mechanisms::ResponseTime;

use super::{DETECT_MULTIPLIER, Diagnostic, MIN_INTERVAL, Packet, SLOW_INTERVAL, State};

#[cfg(test)]
mod tests;

/// A session with one neighbour. Times are monotonic, from any common start.
#[derive(Debug, Clone)]
pub struct Session {
    /// Transmit interval while the session is up, and the shortest one that is accepted from the neighbour.
    interval: Duration,
    discriminator: NonZeroU32,
    state: State,
    diagnostic: Diagnostic,
    remote: Remote,
    /// A Poll Sequence is in progress (§6.5): packets have the Poll bit until one with the Final bit arrives.
    polling: bool,
    /// The neighbour polled.
    is_final_due: bool,
    /// The state has changed since the last packet.
    has_news: bool,
    sent: Duration,
    /// Percentage of the interval between the last packet and the next one.
    jitter: u32,
    /// End of the detection time; `None` if nothing has arrived since the last one.
    expires: Option<Duration>,
    /// The latest time of the neighbour's next packet, while the session is up.
    expected: Option<Duration>,
    /// By how much packets of either side have been late.
    lateness: ResponseTime,
}

/// The neighbour's last packet.
#[derive(Debug, Clone, Copy)]
struct Remote {
    discriminator: Option<NonZeroU32>,
    state: State,
    demand: bool,
    min_rx: Duration,
}

impl Remote {
    /// Initial values (§6.8.1).
    const UNKNOWN: Self =
        Self { discriminator: None, state: State::Down, demand: false, min_rx: Duration::from_micros(1) };
}

/// The new state after a packet with the neighbour's state (§6.8.6), and the reason. `None` without a change.
const fn transition(local: State, received: State) -> Option<(State, Diagnostic)> {
    match (local, received) {
        (State::Down, State::Down) => Some((State::Init, Diagnostic::NONE)),
        (State::Down, State::Init) | (State::Init, State::Init | State::Up) => Some((State::Up, Diagnostic::NONE)),
        (State::Init, State::AdminDown) | (State::Up, State::AdminDown | State::Down) => {
            Some((State::Down, Diagnostic::NEIGHBOUR_SIGNALED_DOWN))
        }
        (State::AdminDown, _)
        | (State::Down, State::AdminDown | State::Up)
        | (State::Init, State::Down)
        | (State::Up, State::Init | State::Up) => None,
    }
}

/// The percentage of an interval after which the next packet is sent: random, so that systems do not synchronise
/// (§6.8.7).
const fn jitter(detect_multiplier: NonZeroU8, random: u8) -> u32 {
    // With a multiplier of 1, a packet after the whole interval would arrive too late.
    let longest = if detect_multiplier.get() == 1 { 90 } else { 100 };
    75 + random as u32 % (longest - 75 + 1)
}

impl Session {
    /// A session that is down and sends its first packet at once. `discriminator` is random. Intervals below
    /// [`MIN_INTERVAL`] are extended.
    #[must_use]
    pub fn new(interval: Duration, discriminator: NonZeroU32) -> Self {
        Self {
            interval: interval.max(MIN_INTERVAL),
            discriminator,
            state: State::Down,
            diagnostic: Diagnostic::NONE,
            remote: Remote::UNKNOWN,
            polling: false,
            is_final_due: false,
            has_news: true,
            sent: Duration::ZERO,
            jitter: 100,
            expires: None,
            expected: None,
            lateness: ResponseTime::default(),
        }
    }

    /// The state for the clients of the session: `AdminDown` instead of `Down` if that was the neighbour's
    /// last state.
    #[must_use]
    pub const fn state(&self) -> State {
        match (self.state, self.remote.state) {
            (State::Down, State::AdminDown) => State::AdminDown,
            (state, _) => state,
        }
    }

    /// Reason for the last change of the state.
    #[must_use]
    pub const fn diagnostic(&self) -> Diagnostic {
        self.diagnostic
    }

    /// Identifies this session in the neighbour's packets.
    #[must_use]
    pub const fn discriminator(&self) -> NonZeroU32 {
        self.discriminator
    }

    /// Handles a packet of the neighbour.
    pub fn receive(&mut self, now: Duration, packet: &Packet) {
        self.remote = Remote {
            discriminator: Some(packet.own_discriminator),
            state: packet.state,
            demand: packet.demand,
            min_rx: packet.required_min_rx,
        };
        if packet.is_final {
            self.polling = false;
        }
        if let Some((state, reason)) = transition(self.state, packet.state) {
            self.enter(state, reason);
        }
        self.is_final_due |= packet.poll;

        // The neighbour sends no faster than this end accepts (§6.8.4).
        let interval = packet.desired_min_tx.max(self.interval);
        let is_up = self.state == State::Up;
        if is_up && let Some(expected) = self.expected {
            self.lateness.add_delay(now, now.saturating_sub(expected));
        }
        self.expected = if is_up { Some(now + interval) } else { None };
        self.expires = Some(now + interval * u32::from(packet.detect_multiplier.get()) + self.lateness.margin(now));
    }

    /// Ends the session if the neighbour was silent for the detection time, and returns a packet that is due. To be
    /// called until it returns `None`, then again at [`Session::deadline`]. Before that, [`Session::receive`] has to
    /// handle all packets that arrived until `now`. `random` determines the time of the next packet.
    pub fn poll(&mut self, now: Duration, random: u8) -> Option<Packet> {
        if self.expires.is_some_and(|at| at <= now) {
            self.expire();
        }
        if self.is_final_due {
            self.is_final_due = false;
            // Not a periodic packet: otherwise a neighbour that always polls would prevent this end's Poll Sequence.
            return Some(Packet { is_final: true, ..self.packet(now) });
        }
        if !self.has_news && self.next_periodic().is_none_or(|at| at > now) {
            return None;
        }

        // A process that was late once may be later still, and then the neighbour has to wait for it.
        if self.state == State::Up
            && !self.has_news
            && let Some(due) = self.next_periodic()
        {
            self.lateness.add_delay(now, now.saturating_sub(due).min(self.interval * DETECT_MULTIPLIER.get().into()));
        }

        self.has_news = false;
        self.sent = now;
        self.jitter = jitter(DETECT_MULTIPLIER, random);
        Some(Packet { poll: self.polling, ..self.packet(now) })
    }

    /// Time of the next call of [`Session::poll`], if no packet arrives before. `None`: only a packet changes anything.
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        if self.has_news || self.is_final_due {
            return Some(Duration::ZERO);
        }
        self.next_periodic().into_iter().chain(self.expires).min()
    }

    fn expire(&mut self) {
        self.expires = None;
        self.expected = None;
        self.remote = Remote { state: self.remote.state, ..Remote::UNKNOWN };
        if self.state != State::Down {
            self.enter(State::Down, Diagnostic::DETECTION_TIME_EXPIRED);
        }
        // The neighbour cannot answer any more.
        self.polling = false;
        self.is_final_due = false;
    }

    fn enter(&mut self, state: State, reason: Diagnostic) {
        let before = self.desired_min_tx();
        self.state = state;
        self.diagnostic = reason;
        self.has_news = true;
        self.polling |= self.desired_min_tx() != before;
    }

    /// Only increases when the session leaves `Up`. It therefore applies at once (§6.8.3).
    fn desired_min_tx(&self) -> Duration {
        if self.state == State::Up { self.interval } else { self.interval.max(SLOW_INTERVAL) }
    }

    /// Time of the next periodic packet. `None` if the neighbour wants none (§6.8.7).
    fn next_periodic(&self) -> Option<Duration> {
        let both_up = self.state == State::Up && self.remote.state == State::Up;
        if self.remote.min_rx.is_zero() || (self.remote.demand && both_up && !self.polling) {
            return None;
        }
        Some(self.sent + self.desired_min_tx().max(self.remote.min_rx) * self.jitter / 100)
    }

    /// The intervals for which the neighbour is to wait. Losses come in runs, so each margin counts twice.
    fn detect_multiplier(&self, now: Duration) -> NonZeroU8 {
        let further = 2 * self.lateness.margin(now).as_micros() / self.desired_min_tx().as_micros();
        DETECT_MULTIPLIER.saturating_add(u8::try_from(further).unwrap_or(u8::MAX))
    }

    fn packet(&self, now: Duration) -> Packet {
        Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            poll: false,
            is_final: false,
            demand: false,
            detect_multiplier: self.detect_multiplier(now),
            own_discriminator: self.discriminator,
            your_discriminator: self.remote.discriminator,
            desired_min_tx: self.desired_min_tx(),
            required_min_rx: self.interval,
        }
    }
}
