//! An endpoint's state machine: discovery, attachment, metalinks.

mod attachment;
mod changes;

use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_wire::internal::routed_mtu;
use dmux_wire::metalink::{self, Kind, MetanetId, Offer};
use dmux_wire::{MLI_DISCOVERY, Substrate};

use super::connection::{Connection, GatewayState, StepContext};
use super::frames::{self, Incoming};
use super::request::{MAX_TRANSMISSIONS, RandomSource, Request};
use super::{Action, ActiveMetalink, EndpointConfig, Event, MAX_CONNECTIONS, NotSent, Now};

/// The endpoint's state machine of discovery, attachment and metalinks. Pure: frames and time go in, [`Action`]s come
/// out.
#[derive(Debug)]
pub struct EndpointCore {
    config: EndpointConfig,
    credentials: Option<Credentials>,
    dice: RandomSource,
    state: State,
    /// The gateway that last answered a discovery.
    gateway: Option<Offer>,
    connections: Vec<Connection>,
    /// Consecutive failed discoveries and attachments.
    failures: u32,
    /// Time of the gateway's last answer on the control MLI.
    last_answer: Duration,
    /// Silence after which the gateway drops the attachment of an endpoint without metalinks.
    idle_after: Duration,
    /// Deadline for the answers to releases.
    release_deadline: Option<Duration>,
    /// End of the frequent discoveries after a change of the port.
    urgent_until: Duration,
    /// The longest metaframe that the endpoint's interface sends.
    port_mtu: u16,
    /// Its metaframes begin with a shim and an origin header.
    pub(crate) is_router: bool,
}

#[derive(Debug)]
enum State {
    Idle,
    /// Pause before the next discovery.
    Waiting {
        until: Duration,
    },
    Discovering(Request),
    Attaching(Request),
    Attached,
    Stopped,
}

impl EndpointCore {
    /// An endpoint that has not started. Without `credentials` it attaches only where no authentication is required.
    /// `seed` must be random: nonces and jitter are derived from it.
    pub fn new(config: EndpointConfig, credentials: Option<Credentials>, seed: [u8; 32]) -> Self {
        let connections = config.wanted.iter().take(MAX_CONNECTIONS).copied().map(Connection::new).collect();
        Self {
            config,
            credentials,
            dice: RandomSource::new(seed),
            state: State::Idle,
            gateway: None,
            connections,
            failures: 0,
            last_answer: Duration::ZERO,
            idle_after: Duration::ZERO,
            release_deadline: None,
            urgent_until: Duration::ZERO,
            port_mtu: u16::MAX,
            is_router: false,
        }
    }

    /// Starts the discovery of a gateway.
    pub fn start(&mut self, now: Now) -> Vec<Action> {
        let mut out = Vec::new();
        self.discover(now, &mut out);
        out
    }

    /// Uses renewed credentials: attaches again and keeps its metalinks.
    pub fn renew(&mut self, now: Now, credentials: Credentials) -> Vec<Action> {
        self.credentials = Some(credentials);
        let mut out = Vec::new();
        if self.release_deadline.is_none() && !matches!(self.state, State::Idle | State::Stopped) {
            self.discover(now, &mut out);
        }
        out
    }

    /// Releases all metalinks. [`is_stopped`](Self::is_stopped) is true once that is done or has timed out.
    pub fn stop(&mut self, now: Now) -> Vec<Action> {
        let mut out = Vec::new();
        if self.release_deadline.is_some() || self.is_stopped() {
            return out;
        }
        self.release_deadline = Some(now.mono + self.config.timers.farewell);
        let known = self.gateway.is_some() && self.connections.iter().any(Connection::may_have_metalink);
        if !known {
            self.state = State::Stopped;
            return out;
        }
        self.state = State::Attached;
        self.for_each_connection(now, &mut out, |connection, desk| connection.leave(desk));
        self.finish(now);
        out
    }

    /// Whether the endpoint has stopped.
    pub fn is_stopped(&self) -> bool {
        matches!(self.state, State::Stopped)
    }

    /// Time of the next [`tick`](Self::tick).
    pub fn deadline(&self) -> Option<Duration> {
        let attached = matches!(self.state, State::Attached);
        let own = match &self.state {
            State::Idle | State::Stopped => return None,
            State::Waiting { until } => Some(*until),
            State::Discovering(request) | State::Attaching(request) => Some(request.due),
            State::Attached => None,
        };
        // An endpoint with an active metalink sends requests even where the gateway has dropped its attachment.
        let asks = self.connections.iter().filter(|c| attached || c.held().is_some()).filter_map(Connection::due);
        let ends = self.connections.iter().filter_map(|c| Some(c.held()?.until));
        own.into_iter().chain(self.release_deadline).chain(asks).chain(ends).min()
    }

    /// Handles all deadlines that have passed.
    pub fn tick(&mut self, now: Now) -> Vec<Action> {
        let mut out = Vec::new();
        if self.deadline().is_none_or(|at| now.mono < at) {
            return out;
        }
        for connection in &mut self.connections {
            connection.expire(now, &self.config.timers, &mut self.dice, &mut out);
        }
        let idle = self.is_idle(now.mono);
        match &mut self.state {
            State::Waiting { until } if *until <= now.mono => self.discover(now, &mut out),
            State::Attaching(request) if request.due <= now.mono && request.sent >= MAX_TRANSMISSIONS => {
                self.failures = self.failures.saturating_add(1);
                self.discover(now, &mut out);
            }
            State::Discovering(request) | State::Attaching(request) if request.due <= now.mono => {
                request.repeat(now.mono, &self.config.timers, &mut self.dice, &mut out);
            }
            State::Attached if idle => self.discover(now, &mut out),
            _ => {}
        }
        let attached = matches!(self.state, State::Attached);
        let mut silent = false;
        self.for_each_connection(now, &mut out, |connection, desk| {
            if attached || connection.held().is_some() {
                silent |= connection.tick(desk) == GatewayState::Silent;
            }
        });
        if attached && silent {
            out.push(Action::Tell(Event::Lost));
            self.discover(now, &mut out);
        }
        self.finish(now);
        out
    }

    /// Whether a request is due and the gateway has received nothing for so long that it has dropped the attachment.
    fn is_idle(&self, now: Duration) -> bool {
        let due = self.connections.iter().filter_map(Connection::due).any(|due| due <= now);
        let known = self.connections.iter().any(|c| c.held().is_some()) || self.release_deadline.is_some();
        due && !known && now.saturating_sub(self.last_answer) >= self.idle_after
    }

    /// Handles a frame: answers to pending requests, and notices. Ignores all other frames.
    pub fn frame(&mut self, now: Now, frame: &[u8]) -> Vec<Action> {
        let mut out = Vec::new();
        self.handle_frame(now, frame, &mut out);
        out
    }

    fn handle_frame(&mut self, now: Now, frame: &[u8], out: &mut Vec<Action>) -> Option<()> {
        let incoming = Incoming::parse(frame, self.config.mac).filter(|incoming| !incoming.has_shim)?;
        if incoming.mli == MLI_DISCOVERY {
            let decoded = metalink::decode(incoming.payload).ok()?;
            let mut kind = decoded.kind.ok()?;
            if let Kind::Offer(offer) = &mut kind {
                offer.mtu = self.usable_mtu(offer.mtu, routed_mtu(incoming.payload));
            }
            self.handle_discovery_answer(now, incoming.src, decoded.nonce, kind, out);
            return Some(());
        }
        let gateway = self.gateway.as_ref().filter(|gateway| is_from(gateway, &incoming))?;
        if incoming.mli != gateway.control_mli {
            return None;
        }
        let decoded = metalink::decode(incoming.payload).ok()?;
        let kind = decoded.kind.ok()?;
        if let Kind::Notice(notice) = &kind {
            self.connections.iter_mut().for_each(|c| c.handle_notice(now, notice, out));
            return Some(());
        }
        // The nonce proves that the answer's sender has seen the request.
        let mut finding = None;
        let stopped = self.is_stopped();
        self.for_each_connection(now, out, |connection, desk| {
            if !stopped && connection.awaits(decoded.nonce) {
                finding = Some(connection.handle_answer(desk, &kind));
            }
        });
        match finding? {
            // Also while leaving, because only an attached endpoint can release its metalinks.
            GatewayState::Unknown if matches!(self.state, State::Attached) => {
                out.push(Action::Tell(Event::Lost));
                let pause = self.pause();
                self.wait(now, pause);
            }
            // Discovery is running already.
            GatewayState::Unknown => {}
            GatewayState::Fine | GatewayState::Silent => {
                self.failures = 0;
                self.last_answer = now.mono;
                // An answer proves the attachment, so no discovery is needed.
                if !matches!(self.state, State::Attached) {
                    self.set_attached(out);
                }
            }
        }
        self.finish(now);
        Some(())
    }

    /// Calls `step` for each connection, once a gateway is known.
    fn for_each_connection(
        &mut self,
        now: Now,
        out: &mut Vec<Action>,
        mut step: impl FnMut(&mut Connection, &mut StepContext<'_>),
    ) {
        let Some(gateway) = &self.gateway else { return };
        let (timers, mac) = (&self.config.timers, self.config.mac);
        for connection in &mut self.connections {
            step(connection, &mut StepContext { now, timers, dice: &mut self.dice, gateway, mac, out });
        }
    }

    /// Stops if all metalinks are released or the deadline has passed.
    fn finish(&mut self, now: Now) {
        let over = self.connections.iter().all(Connection::is_over);
        if self.release_deadline.is_some_and(|until| over || until <= now.mono) {
            self.state = State::Stopped;
        }
    }

    /// The gateway, while attached.
    pub fn gateway(&self) -> Option<&Offer> {
        self.gateway.as_ref().filter(|_| matches!(self.state, State::Attached))
    }

    /// The configured metanets, in order: their positions are the connections' numbers.
    pub fn metanets(&self) -> impl ExactSizeIterator<Item = MetanetId> + '_ {
        self.connections.iter().map(Connection::metanet)
    }

    /// The active metalink of connection `n`, unless it is being released.
    pub fn held(&self, n: usize) -> Option<&ActiveMetalink> {
        self.connections.get(n)?.held().filter(|_| self.release_deadline.is_none())
    }

    /// Time at which the pending request of connection `n` was first sent, if it had to be repeated.
    pub fn unanswered(&self, n: usize) -> Option<Duration> {
        self.connections.get(n)?.unanswered()
    }

    /// Renews the metalinks at the next [`tick`](Self::tick), because nothing was received by them for a while.
    pub fn check(&mut self, now: Now) {
        self.connections.iter_mut().for_each(|connection| connection.check(now.mono));
    }

    /// As [`check`](Self::check), for the metalink of connection `n` only.
    pub(super) fn check_one(&mut self, now: Duration, n: usize) {
        if let Some(connection) = self.connections.get_mut(n) {
            connection.check(now);
        }
    }

    /// The frame that carries a metaframe over connection `n`.
    ///
    /// # Errors
    /// There is no active metalink, or the metaframe is too long for it.
    pub fn metaframe(&self, n: usize, payload: &[u8]) -> Result<Vec<u8>, NotSent> {
        let (Some(held), Some(gateway)) = (self.held(n), &self.gateway) else { return Err(NotSent::NoMetalink) };
        self.check_length(n, payload.len())?;
        Ok(frames::metaframe(gateway, self.config.mac, Substrate { mli: held.mli, shim: self.is_router }, payload))
    }

    /// Checks that a connection has a metalink that carries a metaframe of this length.
    pub(super) fn check_length(&self, n: usize, length: usize) -> Result<(), NotSent> {
        let (Some(_), Some(gateway)) = (self.held(n), &self.gateway) else { return Err(NotSent::NoMetalink) };
        let mtu = usize::from(gateway.mtu.min(self.port_mtu));
        if length > mtu { Err(NotSent::TooLong { mtu }) } else { Ok(()) }
    }

    /// The metaframe in a frame from the gateway, and the number of its connection.
    pub fn delivered<'a>(&self, frame: &'a [u8]) -> Option<(usize, &'a [u8])> {
        let incoming =
            Incoming::parse(frame, self.config.mac).filter(|incoming| incoming.has_shim == self.is_router)?;
        self.gateway.as_ref().filter(|gateway| is_from(gateway, &incoming))?;
        let n = (0..self.connections.len()).find(|&n| self.held(n).is_some_and(|held| held.mli == incoming.mli))?;
        Some((n, incoming.payload))
    }
}

fn is_from(gateway: &Offer, incoming: &Incoming<'_>) -> bool {
    incoming.src == gateway.gateway_mac && incoming.vid == Some(gateway.provisioned_vid)
}
