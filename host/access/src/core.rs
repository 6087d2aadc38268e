//! [`EndpointCore`], the state machine of an endpoint on an access LAN. `lan.rs` gives it a port and a clock.
//!
//! The endpoint finds a gateway by a broadcast, and *attaches* to it, that is, makes itself known there. Then each
//! [`Connection`] requests and renews the *metalink* to one metanet: a link with a reserved rate, held by a lease.
//!
//! ```text
//!  Idle ── start ──▶ Discovering ── Offer ──▶ Attaching ── Attached ──▶ Attached ── stop, release ──▶ Stopped
//!                     ▲   ▲                     │   │                     │   │
//!                     │   └───── no answer ─────┴───│─────────────────────┘   │ refused: not attached
//!                     └────── Waiting ◀── refused ──┴─────────────────────────┘
//! ```
//!
//! A *metanet* is a virtual network, and its packets are *metaframes*. The *MLI* in a frame says what it carries:
//! discovery and attachment (0), the connections' requests (the gateway's *control MLI*), or a metalink's metaframes.
//!
//! A metalink outlasts the attachment, so it is renewed in all of these states. `core/attachment.rs` has the steps of
//! discovery and attachment, and `core/changes.rs` the reactions to changes of the host.

mod attachment;
mod changes;

use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_wire::metalink::{self, Kind, MetanetId, Offer};
use dmux_wire::{MLI_DISCOVERY, Substrate};

use super::connection::{Connection, GatewayState, StepContext};
use super::frames::{self, Incoming};
use super::request::{RandomSource, Request};
use super::{Action, ActiveMetalink, EndpointConfig, Event, MAX_CONNECTIONS, NotSent, Now};

/// The endpoint's state machine of discovery, attachment and metalinks. Pure: frames and time go in, [`Action`]s come
/// out.
#[derive(Debug)]
pub struct EndpointCore {
    config: EndpointConfig,
    credentials: Option<Credentials>,
    random: RandomSource,
    state: State,
    /// The offer of the gateway that last answered a discovery.
    gateway: Option<Offer>,
    /// One for each configured metanet. A connection's number is its position here.
    connections: Vec<Connection>,
    /// Consecutive failed discoveries and attachments.
    failed_attempts: u32,
    /// Time of the gateway's last answer on the control MLI.
    last_answer: Duration,
    /// Silence after which the gateway drops the attachment of an endpoint without metalinks.
    attachment_idle_timeout: Duration,
    /// Deadline for the answers to releases; `None` until [`Self::stop`].
    release_deadline: Option<Duration>,
    /// End of the frequent discoveries after a change of the port.
    frequent_discovery_until: Duration,
    /// The longest metaframe that the endpoint's interface sends.
    port_mtu: u16,
    /// Whether the endpoint is a protocol router, a daemon that serves other hosts. Its metaframes begin with two
    /// further headers: the *shim* names their protocol, and the origin header their client.
    pub(crate) is_router: bool,
}

/// The state of the attachment.
#[derive(Debug)]
enum State {
    /// Not started yet.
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
            random: RandomSource::new(seed),
            state: State::Idle,
            gateway: None,
            connections,
            failed_attempts: 0,
            last_answer: Duration::ZERO,
            attachment_idle_timeout: Duration::ZERO,
            release_deadline: None,
            frequent_discovery_until: Duration::ZERO,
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
        if self.is_running() {
            self.discover(now, &mut out);
        }
        out
    }

    /// Releases all metalinks. [`is_stopped`](Self::is_stopped) is true once that is done or has timed out.
    pub fn stop(&mut self, now: Now) -> Vec<Action> {
        let mut out = Vec::new();
        if self.is_leaving() || self.is_stopped() {
            return out;
        }

        self.release_deadline = Some(now.mono + self.config.timers.farewell);
        let has_something_to_release =
            self.gateway.is_some() && self.connections.iter().any(Connection::may_have_metalink);
        if !has_something_to_release {
            self.state = State::Stopped;
            return out;
        }

        // The releases are sent as if the endpoint were attached. If it is not, the gateway says so, and it attaches.
        self.state = State::Attached;
        self.for_each_connection(now, &mut out, Connection::leave);
        self.stop_if_released(now);
        out
    }

    /// Whether the endpoint has stopped.
    pub fn is_stopped(&self) -> bool {
        matches!(self.state, State::Stopped)
    }

    fn is_attached(&self) -> bool {
        matches!(self.state, State::Attached)
    }

    /// Whether [`Self::stop`] was called.
    fn is_leaving(&self) -> bool {
        self.release_deadline.is_some()
    }

    /// Whether the endpoint was started, and has not been asked to stop.
    fn is_running(&self) -> bool {
        !self.is_leaving() && !matches!(self.state, State::Idle | State::Stopped)
    }

    fn has_metalink(&self) -> bool {
        self.connections.iter().any(|connection| connection.held().is_some())
    }

    /// Time of the next [`tick`](Self::tick).
    pub fn deadline(&self) -> Option<Duration> {
        let attachment_due = match &self.state {
            State::Idle | State::Stopped => return None,
            State::Waiting { until } => Some(*until),
            State::Discovering(request) | State::Attaching(request) => Some(request.due),
            State::Attached => None,
        };

        let is_attached = self.is_attached();
        let requesting = self.connections.iter().filter(|connection| connection.may_request(is_attached));
        let next_request = requesting.filter_map(Connection::due).min();
        let next_lease_end = self.connections.iter().filter_map(Connection::held).map(|held| held.until).min();
        [attachment_due, self.release_deadline, next_request, next_lease_end].into_iter().flatten().min()
    }

    /// Handles all deadlines that have passed.
    pub fn tick(&mut self, now: Now) -> Vec<Action> {
        let mut out = Vec::new();
        if self.deadline().is_none_or(|at| now.mono < at) {
            return out;
        }

        self.expire_leases(now, &mut out);
        self.tick_attachment(now, &mut out);
        self.tick_connections(now, &mut out);
        self.stop_if_released(now);
        out
    }

    fn expire_leases(&mut self, now: Now, out: &mut Vec<Action>) {
        for connection in &mut self.connections {
            connection.expire(now, &self.config.timers, &mut self.random, out);
        }
    }

    /// Sends the connections' requests that are due, and looks for the gateway again if it does not answer them.
    fn tick_connections(&mut self, now: Now, out: &mut Vec<Action>) {
        let is_attached = self.is_attached();
        let mut is_gateway_silent = false;
        self.for_each_connection(now, out, |connection, context| {
            if connection.may_request(is_attached) && connection.tick(context) == GatewayState::Silent {
                is_gateway_silent = true;
            }
        });

        if is_attached && is_gateway_silent {
            out.push(Action::Tell(Event::Lost));
            self.discover(now, out);
        }
    }

    /// Handles a frame: answers to pending requests, and notices. Ignores all other frames.
    pub fn frame(&mut self, now: Now, frame: &[u8]) -> Vec<Action> {
        let mut out = Vec::new();
        let Some(incoming) = Incoming::parse(frame, self.config.mac) else { return out };
        // Only metaframes have a shim.
        if incoming.has_shim {
            return out;
        }

        if incoming.mli == MLI_DISCOVERY {
            self.handle_discovery_message(now, &incoming, &mut out);
        } else if self.is_control_message(&incoming) {
            self.handle_control_message(now, incoming.payload, &mut out);
        }
        out
    }

    /// Whether a frame comes from the known gateway, on the MLI that it has named for requests.
    fn is_control_message(&self, incoming: &Incoming<'_>) -> bool {
        self.gateway.as_ref().is_some_and(|gateway| is_from(gateway, incoming) && incoming.mli == gateway.control_mli)
    }

    /// Passes a notice to all connections, and an answer to the one that waits for it.
    fn handle_control_message(&mut self, now: Now, payload: &[u8], out: &mut Vec<Action>) {
        let Ok(decoded) = metalink::decode(payload) else { return };
        let Ok(kind) = decoded.kind else { return };
        if let Kind::Notice(notice) = &kind {
            for connection in &mut self.connections {
                connection.handle_notice(now, notice, out);
            }
            return;
        }
        if self.is_stopped() {
            return;
        }

        // The nonce proves that the answer's sender has seen the request.
        // The state stays `None` if no connection awaits it.
        let mut gateway_state = None;
        self.for_each_connection(now, out, |connection, context| {
            if connection.awaits(decoded.nonce) {
                gateway_state = Some(connection.handle_answer(context, &kind));
            }
        });

        match gateway_state {
            None => return,
            Some(GatewayState::NotAttached) => self.on_attachment_dropped(now, out),
            Some(GatewayState::Responsive | GatewayState::Silent) => self.on_attachment_confirmed(now, out),
        }
        self.stop_if_released(now);
    }

    /// Calls `step` for each connection, once a gateway is known.
    fn for_each_connection(
        &mut self,
        now: Now,
        out: &mut Vec<Action>,
        mut step: impl FnMut(&mut Connection, &mut StepContext<'_>),
    ) {
        let Some(gateway) = &self.gateway else { return };
        let timers = &self.config.timers;
        let mac = self.config.mac;
        for connection in &mut self.connections {
            step(connection, &mut StepContext { now, timers, random: &mut self.random, gateway, mac, out });
        }
    }

    /// Stops if all metalinks are released or the deadline has passed.
    fn stop_if_released(&mut self, now: Now) {
        let Some(deadline) = self.release_deadline else { return };
        if deadline <= now.mono || self.connections.iter().all(Connection::is_over) {
            self.state = State::Stopped;
        }
    }

    /// The gateway, while attached.
    pub fn gateway(&self) -> Option<&Offer> {
        if self.is_attached() { self.gateway.as_ref() } else { None }
    }

    /// The configured metanets, in order: their positions are the connections' numbers.
    pub fn metanets(&self) -> impl ExactSizeIterator<Item = MetanetId> + '_ {
        self.connections.iter().map(Connection::metanet)
    }

    /// The active metalink of connection `n`, unless it is being released.
    pub fn held(&self, n: usize) -> Option<&ActiveMetalink> {
        if self.is_leaving() {
            return None;
        }
        self.connections.get(n)?.held()
    }

    /// Time at which the pending request of connection `n` was first sent, if it had to be repeated.
    pub fn unanswered(&self, n: usize) -> Option<Duration> {
        self.connections.get(n)?.unanswered()
    }

    /// Renews the metalinks at the next [`tick`](Self::tick), because nothing was received by them for a while.
    pub fn check(&mut self, now: Now) {
        for connection in &mut self.connections {
            connection.begin_check(now.mono);
        }
    }

    /// As [`check`](Self::check), for the metalink of connection `n` only.
    pub(super) fn begin_check(&mut self, now: Duration, n: usize) {
        if let Some(connection) = self.connections.get_mut(n) {
            connection.begin_check(now);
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
        let incoming = Incoming::parse(frame, self.config.mac)?;
        let gateway = self.gateway.as_ref()?;
        if incoming.has_shim != self.is_router || !is_from(gateway, &incoming) {
            return None;
        }

        let n = (0..self.connections.len()).find(|&n| self.held(n).is_some_and(|held| held.mli == incoming.mli))?;
        Some((n, incoming.payload))
    }
}

/// Whether a frame comes from this gateway, in the VLAN of its metalinks.
fn is_from(gateway: &Offer, incoming: &Incoming<'_>) -> bool {
    incoming.src == gateway.gateway_mac && incoming.vid == Some(gateway.provisioned_vid)
}
