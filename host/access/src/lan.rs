//! [`Lan`] runs an [`EndpointCore`] on its access LAN: it does the IO, keeps the clock, and holds each metalink to its
//! rate.
//!
//! It has no task of its own. Three *daemons* call it from their run loops: client, protocol router and endpoint.
//!
//! ```text
//!  start ──▶ wait ──▶ delivered? ──▶ proceed ──▶ send_queued ──┐       enqueue ──▶ send_queued
//!             ▲                                                │       for each packet to send
//!             └────────────────────────────────────────────────┘
//! ```
//!
//! A *connection* is the state for one configured *metanet*, a virtual network, and `n` is its position in the
//! configuration. Its packets, the *metaframes*, travel over a *metalink*, a leased link with a reserved rate, while
//! the gateway grants one. `lan/checks.rs` notices when that stops working, by *checks*: early renewals of the lease.
//!
//! The core does no IO. Its methods return [`Action`]s, frames and events, which `perform` sends and reports.

mod checks;

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dmux_host_base::credentials::{Credentials, CredentialsWatch};
use dmux_host_base::link::MAX_FRAME;
use dmux_wire::MacAddr;
use dmux_wire::metalink::MetanetId;
use tokio::sync::watch;
use tokio::time::sleep;

use super::answer_timeout::AnswerTimeout;
use super::boot_clock::BootInstant;
use super::problem::{MetalinkProblem, ReportedProblems};
use super::{AccessPort, Action, ActiveMetalink, EndpointCore, Event, NotSent, Now};
use crate::queue::{FairQueue, Lane, Packet, frame_len};

/// The longest wait. Timers stand still while the host sleeps, so the endpoint has to look at its clock.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// A longer time between two steps shows that the host has slept, or that the process was stopped.
const MIN_SLEEP: Duration = Duration::from_secs(3);

/// When metalinks are checked at the gateway, besides the renewals of their leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checks {
    /// When sent packets stay without an answer.
    WhenUnanswered,
    /// The same, but packets have no other path, such as a client's UDP tunnel. So they stay on a metalink even if
    /// nothing answers.
    WithoutTunnel,
    /// At intervals, because the kernel moves the packets, so this process does not see whether they are answered.
    Periodic,
}

/// The event that ended [`Lan::wait`].
#[derive(Debug)]
pub enum WakeReason {
    /// A frame of this length is in the buffer.
    Frame(usize),
    /// A deadline has passed, or a queued frame may be sent.
    Due,
    /// The interface has changed: its carrier, its address or its MTU, or it has vanished or appeared.
    Port,
    /// Renewed credentials.
    Renewed(Box<Credentials>),
}

/// An endpoint with its access port and one queue for each connection.
#[derive(Debug)]
pub struct Lan {
    core: EndpointCore,
    port: AccessPort,
    /// The source of renewed credentials.
    renewed: CredentialsWatch,
    /// The metaframes that wait for the rate, by connection.
    queues: Vec<FairQueue>,
    checks: Checks,
    /// Detects a metalink that carries nothing, by connection.
    answer_timeouts: Vec<AnswerTimeout>,
    /// Whether the daemon should make its router answer, to learn whether the metalinks work.
    needs_router_probe: bool,
    /// Whether the interface or its address has changed since [`Self::take_new_interface`].
    has_new_interface: bool,
    /// The reasons for missing metalinks, for [`Self::problem`].
    problems: ReportedProblems,
    /// Time of the last call of [`Self::proceed`].
    last_step: Duration,
    /// The origin of the clock of the leases.
    started: BootInstant,
    /// The last received frame.
    buffer: Vec<u8>,
    /// Metaframes sent, by connection.
    sent: Vec<u64>,
    /// Metaframes that were queued for a metalink when it ended, each with the number of its connection.
    undelivered: Vec<(usize, Vec<u8>)>,
}

impl Lan {
    /// Sends nothing before [`start`](Self::start).
    pub fn new(core: EndpointCore, port: AccessPort, checks: Checks) -> Self {
        let connections = core.metanets().len();
        Self {
            core,
            port,
            renewed: CredentialsWatch::default(),
            queues: (0..connections).map(|_| FairQueue::default()).collect(),
            checks,
            answer_timeouts: vec![AnswerTimeout::default(); connections],
            needs_router_probe: false,
            has_new_interface: false,
            problems: ReportedProblems::default(),
            last_step: Duration::ZERO,
            started: BootInstant::now(),
            buffer: vec![0; MAX_FRAME],
            sent: vec![0; connections],
            undelivered: Vec::new(),
        }
    }

    /// The LAN of a protocol router: its metaframes begin with two further headers, which name their protocol and
    /// their client, and it has no other path.
    pub fn of_router(mut core: EndpointCore, port: AccessPort) -> Self {
        core.is_router = true;
        Self::new(core, port, Checks::WithoutTunnel)
    }

    /// Uses renewed credentials from this channel.
    pub fn renewed_by(&mut self, credentials: watch::Receiver<Credentials>) {
        self.renewed = CredentialsWatch::by(credentials);
    }

    /// Changes when metalinks are checked.
    pub fn set_checks(&mut self, checks: Checks) {
        self.checks = checks;
    }

    /// Starts the discovery. Here and below, `tell` receives events with the time on the clock of the leases.
    pub async fn start(&mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        self.adopt_interface_mtu();
        self.last_step = self.started.elapsed();
        let actions = self.core.start(self.now());
        self.perform(actions, tell).await
    }

    /// Starts to release all metalinks.
    pub async fn stop(&mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        let actions = self.core.stop(self.now());
        self.perform(actions, tell).await
    }

    /// Whether the endpoint has stopped.
    pub fn is_stopped(&self) -> bool {
        self.core.is_stopped()
    }

    /// Waits for a frame or a deadline. Cancel safe.
    pub async fn wait(&mut self) -> io::Result<WakeReason> {
        let wait = self.next_deadline().saturating_sub(self.started.elapsed());
        tokio::select! {
            received = self.port.receive(&mut self.buffer) => received.map(WakeReason::Frame),
            () = self.port.changed() => Ok(WakeReason::Port),
            () = sleep(wait) => Ok(WakeReason::Due),
            credentials = self.renewed.next() => Ok(WakeReason::Renewed(Box::new(credentials))),
        }
    }

    /// The earliest time at which a queue, a check or the core has something to do.
    fn next_deadline(&self) -> Duration {
        let queues = self.queues.iter().filter_map(FairQueue::due);
        let checks = self.answer_timeouts.iter().filter_map(AnswerTimeout::deadline);
        let latest = self.last_step + MAX_WAIT;
        queues.chain(checks).chain(self.core.deadline()).fold(latest, Duration::min)
    }

    /// The received metaframe and its connection.
    pub fn delivered(&self, woken: &WakeReason) -> Option<(usize, &[u8])> {
        let WakeReason::Frame(length) = woken else { return None };
        self.core.delivered(&self.buffer[..*length])
    }

    /// Handles what [`wait`](Self::wait) returned, and sends the requests that are due. Call it after each wait.
    pub async fn proceed(&mut self, woken: WakeReason, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        // First, because frames from before the sleep may still wait in the socket.
        let actions = self.notice_sleep();
        self.perform(actions, tell).await?;

        let actions = match woken {
            WakeReason::Frame(length) => self.on_frame(length),
            WakeReason::Renewed(credentials) => self.core.renew(self.now(), *credentials),
            WakeReason::Port => self.follow_port(),
            WakeReason::Due => Vec::new(),
        };
        self.perform(actions, tell).await?;

        let now = self.started.elapsed();
        self.begin_due_checks(now);
        self.advance_checks(now);

        // Deadlines are checked after each frame, because under load there may be no idle moment.
        let actions = self.core.tick(self.now());
        self.perform(actions, tell).await
    }

    /// Handles the frame in the buffer. The caller has taken a metaframe already, so only the checks note it here.
    fn on_frame(&mut self, length: usize) -> Vec<Action> {
        let frame = &self.buffer[..length];
        if let Some((n, _)) = self.core.delivered(frame) {
            self.on_metaframe(n);
            return Vec::new();
        }
        self.core.frame(self.now(), frame)
    }

    /// Sends the queued metaframes that are due. Call it after [`proceed`](Self::proceed) and after
    /// [`enqueue`](Self::enqueue). `finish` is the last step for data, such as its encryption; `None` drops the
    /// metaframe.
    pub async fn send_queued(&mut self, mut finish: impl FnMut(Vec<u8>) -> Option<Vec<u8>>) -> io::Result<()> {
        // One reading of the clock, so that the loop ends although the port is slower than the rate.
        let now = self.started.elapsed();
        for (n, queue) in self.queues.iter_mut().enumerate() {
            while let Some(Packet { bytes, lane, .. }) = queue.pop(now) {
                // dmux's own messages are queued in their final form.
                let finished = if lane == Lane::Own { Some(bytes) } else { finish(bytes) };
                let Some(metaframe) = finished else { continue };
                match self.core.metaframe(n, &metaframe) {
                    Ok(frame) => {
                        self.port.send(&frame).await?;
                        self.sent[n] += 1;
                    }
                    Err(why) => tracing::debug!(?why, "a queued metaframe does not fit its metalink any more"),
                }
            }
        }
        Ok(())
    }

    /// Reconnects if the host has slept since the last step.
    fn notice_sleep(&mut self) -> Vec<Action> {
        let now = self.started.elapsed();
        let pause = now.saturating_sub(self.last_step);
        self.last_step = now;
        if pause < MIN_SLEEP {
            return Vec::new();
        }

        tracing::debug!(?pause, "the host has slept");
        self.reconnect()
    }

    /// Adopts a change of the interface.
    fn follow_port(&mut self) -> Vec<Action> {
        let uses_interface_mac = self.port.has_address(self.core.mac());
        let is_rebound = self.port.refresh();
        if is_rebound {
            self.has_new_interface = true;
        }
        self.adopt_interface_mtu();

        // An endpoint that uses the interface's own MAC address changes it with the interface.
        if let Some(state) = self.port.state()
            && uses_interface_mac
            && state.mac != self.core.mac()
        {
            self.has_new_interface = true;
            return self.core.change_mac(self.now(), state.mac);
        }

        // Without a carrier, no gateway can be found. The checks stay open until it answers again.
        if !self.port.has_carrier() {
            self.begin_all_checks();
            return Vec::new();
        }
        self.reconnect()
    }

    /// Discovers the gateway and renews all metalinks, because the host may be on another LAN or at another port.
    fn reconnect(&mut self) -> Vec<Action> {
        self.begin_all_checks();
        self.core.reconnect(self.now())
    }

    fn adopt_interface_mtu(&mut self) {
        if let Some(mtu) = self.port.state().and_then(|state| state.mtu) {
            self.core.set_interface_mtu(mtu);
        }
    }

    /// The reason why a connection has no working metalink, if there is one.
    pub fn problem(&self, n: usize) -> Option<MetalinkProblem> {
        if let Some(fault) = self.port.fault() {
            return Some(MetalinkProblem::Interface(fault));
        }
        self.problems.problem(&self.core, n, self.answer_timeouts.get(n)?.is_silent())
    }

    /// Whether the daemon should send a packet that its router answers. True once for each occasion.
    pub fn take_probe(&mut self) -> bool {
        std::mem::take(&mut self.needs_router_probe)
    }

    /// The interface's index and the endpoint's address, once after each change.
    pub fn take_new_interface(&mut self) -> Option<(i32, MacAddr)> {
        if !std::mem::take(&mut self.has_new_interface) {
            return None;
        }
        Some((self.port.state()?.index, self.core.mac()))
    }

    /// Queues a metaframe for a connection, to be sent within its rate. `growth` is the number of bytes that
    /// `finish` of [`send_queued`](Self::send_queued) will add.
    pub fn enqueue(&mut self, n: usize, metaframe: &[u8], lane: Lane, growth: usize) -> Result<(), NotSent> {
        let length = metaframe.len() + growth;
        self.core.check_length(n, length)?;

        let now = self.started.elapsed();
        self.answer_timeouts[n].sent(now);
        self.queues[n].push(now, Packet { bytes: metaframe.to_vec(), frame_len: frame_len(length), lane });
        Ok(())
    }

    /// Number of metaframes that a connection's queue has dropped.
    pub fn dropped(&self, n: usize) -> u64 {
        self.queues[n].dropped()
    }

    /// Removes and returns the data that was queued for a metalink when it ended, each metaframe with the number of its
    /// connection. The metaframes have not passed `finish` yet.
    pub fn take_undelivered(&mut self) -> Vec<(usize, Vec<u8>)> {
        std::mem::take(&mut self.undelivered)
    }

    /// Number of metaframes that a connection has sent.
    pub fn sent(&self, n: usize) -> u64 {
        self.sent[n]
    }

    /// The metanets of the connections, in the order of their numbers.
    pub fn metanets(&self) -> impl ExactSizeIterator<Item = MetanetId> + '_ {
        self.core.metanets()
    }

    /// The active metalink of a connection.
    pub fn held(&self, n: usize) -> Option<&ActiveMetalink> {
        self.core.held(n)
    }

    /// Time on the clock of the leases.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Carries out the core's actions, and adapts the queues to the metalinks that it has now.
    async fn perform(&mut self, actions: Vec<Action>, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        let now = self.started.elapsed();
        for action in actions {
            match action {
                Action::Send(frame) => self.port.send(&frame).await?,
                Action::Tell(event) => {
                    self.problems.record(&event);
                    tell(now, &event);
                }
            }
        }

        for (n, queue) in self.queues.iter_mut().enumerate() {
            let held = self.core.held(n);
            queue.set_rate(held.map_or(0, |held| held.rate));
            if held.is_none() {
                self.undelivered.extend(queue.take_data().into_iter().map(|packet| (n, packet.bytes)));
            }
        }
        Ok(())
    }

    fn now(&self) -> Now {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { mono: self.started.elapsed(), unix }
    }
}
