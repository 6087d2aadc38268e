//! An [`EndpointCore`] on its access LAN: IO, the clock, and rate limits of the metalinks.

use std::io;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dmux_wire::metalink::MetanetId;
use tokio::sync::watch;
use tokio::time::sleep;

use super::answer_timeout::AnswerTimeout;
use super::{Action, ActiveMetalink, EndpointCore, Event, NotSent, Now};
use crate::credentials::{Credentials, CredentialsWatch};
use crate::interface::Interface;
use crate::link::{FrameLink, MAX_FRAME};
use crate::queue::{FairQueue, Lane, Packet, frame_len};

/// The endpoint's port on the access LAN.
#[derive(Debug)]
pub enum AccessPort {
    /// A network interface.
    Interface(Interface),
    /// A frame link to a port of the switch.
    Link(FrameLink),
}

impl AccessPort {
    pub(super) async fn send(&self, frame: &[u8]) -> io::Result<()> {
        match self {
            Self::Interface(interface) => interface.send(frame).await,
            Self::Link(link) => link.send(frame).await,
        }
    }

    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Interface(interface) => interface.receive(buffer).await,
            Self::Link(link) => link.receive(buffer).await,
        }
    }

    async fn carrier_changed(&self, had_carrier: bool) {
        match self {
            Self::Interface(interface) => interface.carrier_changed(had_carrier).await,
            Self::Link(_) => std::future::pending().await,
        }
    }
}

/// When metalinks are checked at the gateway, besides the renewals of their leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checks {
    /// When sent packets stay without an answer.
    WhenUnanswered,
    /// The same, but packets have no other path, so a metalink never counts as silent.
    WithoutTunnel,
    /// The kernel moves the packets, so the endpoint sees no answers.
    Periodic,
}

/// The event that ended [`Lan::wait`].
#[derive(Debug)]
pub(crate) enum WakeReason {
    /// A frame of this length is in the buffer.
    Frame(usize),
    /// A deadline has passed, or a queued frame may be sent.
    Due,
    /// The port has lost its carrier, or has it again.
    Carrier,
    /// Renewed credentials.
    Renewed(Box<Credentials>),
}

/// An endpoint with its access port and one queue for each connection.
#[derive(Debug)]
pub(crate) struct Lan {
    core: EndpointCore,
    port: AccessPort,
    renewed: CredentialsWatch,
    queues: Vec<FairQueue>,
    checks: Checks,
    /// One for each connection.
    answers: Vec<AnswerTimeout>,
    has_carrier: bool,
    started: Instant,
    buffer: Vec<u8>,
    /// Metaframes sent, by connection.
    sent: Vec<u64>,
    /// Metaframes that were queued for a metalink when it ended, each with the number of its connection.
    left: Vec<(usize, Vec<u8>)>,
}

impl Lan {
    /// Sends nothing before [`start`](Self::start).
    pub(crate) fn new(core: EndpointCore, port: AccessPort, checks: Checks) -> Self {
        let connections = core.metanets().len();
        Self {
            core,
            port,
            renewed: CredentialsWatch::default(),
            queues: (0..connections).map(|_| FairQueue::default()).collect(),
            checks,
            answers: vec![AnswerTimeout::default(); connections],
            has_carrier: true,
            started: Instant::now(),
            buffer: vec![0; MAX_FRAME],
            sent: vec![0; connections],
            left: Vec::new(),
        }
    }

    /// Uses renewed credentials from this channel.
    pub(crate) fn renewed_by(&mut self, credentials: watch::Receiver<Credentials>) {
        self.renewed = CredentialsWatch::by(credentials);
    }

    pub(crate) fn set_checks(&mut self, checks: Checks) {
        self.checks = checks;
    }

    /// Starts the discovery. Here and below, `tell` receives events with the time on the clock of the leases.
    pub(crate) async fn start(&mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        let actions = self.core.start(self.now());
        self.perform(actions, tell).await
    }

    /// Starts to release all metalinks.
    pub(crate) async fn stop(&mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        let actions = self.core.stop(self.now());
        self.perform(actions, tell).await
    }

    /// Whether the endpoint has stopped.
    pub(crate) fn is_stopped(&self) -> bool {
        self.core.is_stopped()
    }

    /// Waits for a frame or a deadline. Cancel safe.
    pub(crate) async fn wait(&mut self) -> io::Result<WakeReason> {
        let checks = self.answers.iter().filter_map(AnswerTimeout::due);
        let due = self.queues.iter().filter_map(FairQueue::due).chain(checks).chain(self.core.deadline()).min();
        let wait = due.map_or(Duration::MAX, |at| at.saturating_sub(self.started.elapsed()));
        tokio::select! {
            received = self.port.receive(&mut self.buffer) => received.map(WakeReason::Frame),
            () = self.port.carrier_changed(self.has_carrier) => Ok(WakeReason::Carrier),
            () = sleep(wait) => Ok(WakeReason::Due),
            credentials = self.renewed.next() => Ok(WakeReason::Renewed(Box::new(credentials))),
        }
    }

    /// The received metaframe and its connection.
    pub(crate) fn delivered(&self, woken: &WakeReason) -> Option<(usize, &[u8])> {
        let WakeReason::Frame(length) = woken else { return None };
        self.core.delivered(&self.buffer[..*length])
    }

    /// Handles what [`wait`](Self::wait) returned, and sends the requests that are due. Call it after each wait.
    pub(crate) async fn proceed(
        &mut self,
        woken: WakeReason,
        tell: &mut impl FnMut(Duration, &Event),
    ) -> io::Result<()> {
        let actions = match woken {
            WakeReason::Frame(length) => match self.core.delivered(&self.buffer[..length]) {
                Some((n, _)) => {
                    self.answers[n].received(self.started.elapsed());
                    Vec::new()
                }
                None => self.core.frame(self.now(), &self.buffer[..length]),
            },
            WakeReason::Renewed(credentials) => self.core.renew(self.now(), *credentials),
            WakeReason::Carrier => {
                self.has_carrier = !self.has_carrier;
                self.check(|_| true);
                Vec::new()
            }
            WakeReason::Due => Vec::new(),
        };
        self.perform(actions, tell).await?;
        let now = self.started.elapsed();
        self.check(|answers| answers.due().is_some_and(|due| due <= now));
        // Deadlines are checked after each frame, because under load there may be no idle moment.
        let actions = self.core.tick(self.now());
        self.perform(actions, tell).await
    }

    /// Sends the queued metaframes that are due. Call it after [`proceed`](Self::proceed) and after
    /// [`enqueue`](Self::enqueue). `finish` is the last step for data, such as its encryption; `None` drops the metaframe.
    pub(crate) async fn send_queued(&mut self, mut finish: impl FnMut(Vec<u8>) -> Option<Vec<u8>>) -> io::Result<()> {
        // One reading of the clock, so that the loop ends although the port is slower than the rate.
        let now = self.started.elapsed();
        for (n, queue) in self.queues.iter_mut().enumerate() {
            while let Some(Packet { bytes, lane, .. }) = queue.pop(now) {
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

    /// Renews the metalinks for which `is_due` holds at the next tick, to learn whether the gateway answers.
    fn check(&mut self, is_due: impl Fn(&AnswerTimeout) -> bool) {
        let now = self.started.elapsed();
        for (n, answers) in self.answers.iter_mut().enumerate() {
            if is_due(answers) {
                answers.checked(now);
                self.core.check_one(now, n);
            }
            if self.checks == Checks::Periodic {
                answers.may_have_sent(now);
            }
        }
    }

    /// Whether a connection has a metalink that carries nothing: the port has no carrier, or the gateway does not answer.
    pub(crate) fn is_silent(&self, n: usize) -> bool {
        let is_unanswered = || self.core.unanswered(n).is_some_and(|requested| self.answers[n].is_silent(requested));
        self.checks != Checks::WithoutTunnel && self.held(n).is_some() && (!self.has_carrier || is_unanswered())
    }

    /// Queues a metaframe for a connection, to be sent within its rate. `growth`: bytes that its last step will add.
    pub(crate) fn enqueue(&mut self, n: usize, metaframe: &[u8], lane: Lane, growth: usize) -> Result<(), NotSent> {
        let length = metaframe.len() + growth;
        self.core.check_length(n, length)?;

        let now = self.started.elapsed();
        self.answers[n].sent(now);
        self.queues[n].push(now, Packet { bytes: metaframe.to_vec(), frame_len: frame_len(length), lane });
        Ok(())
    }

    /// Number of metaframes that a connection's queue has dropped.
    pub(crate) fn dropped(&self, n: usize) -> u64 {
        self.queues[n].dropped()
    }

    /// Removes and returns the data that was queued for a metalink when it ended, before its last step, each metaframe with
    /// the number of its connection.
    pub(crate) fn take_undelivered(&mut self) -> Vec<(usize, Vec<u8>)> {
        std::mem::take(&mut self.left)
    }

    /// Number of metaframes that a connection has sent.
    pub(crate) fn sent(&self, n: usize) -> u64 {
        self.sent[n]
    }

    pub(crate) fn metanets(&self) -> impl ExactSizeIterator<Item = MetanetId> + '_ {
        self.core.metanets()
    }

    /// The active metalink of a connection.
    pub(crate) fn held(&self, n: usize) -> Option<&ActiveMetalink> {
        self.core.held(n)
    }

    /// Time on the clock of the leases.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    async fn perform(&mut self, actions: Vec<Action>, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        let now = self.started.elapsed();
        for action in actions {
            match action {
                Action::Send(frame) => self.port.send(&frame).await?,
                Action::Tell(event) => tell(now, &event),
            }
        }
        for (n, queue) in self.queues.iter_mut().enumerate() {
            let held = self.core.held(n);
            queue.set_rate(held.map_or(0, |held| held.rate));
            if held.is_none() {
                self.left.extend(queue.take_data().into_iter().map(|packet| (n, packet.bytes)));
            }
        }
        Ok(())
    }

    fn now(&self) -> Now {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { mono: self.started.elapsed(), unix }
    }
}
