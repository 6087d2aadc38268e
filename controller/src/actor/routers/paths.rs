//! Checks of routers whose clients get no answers: reads the switch's counters, and follows ICMP errors.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_wire::control::{self, Kind};
use dmux_wire::frame::Datagram;
use dmux_wire::{ProtocolId, ShimKind};
use tokio::sync::watch;

use crate::actor::context::Context;
use crate::actor::inbox::Input;
use crate::internal::path_checks::traffic::{RouterCounters, Traffic};
use crate::internal::path_checks::{CheckPolicy, Outbound, PathChecks, Suspicion};
use crate::model::RegistrationKey;
use crate::random::random_u64;
use crate::switch::router_counters;

/// Routine checks only keep the round trip up to date, because keepalives watch idle routers.
const POLICY: CheckPolicy = CheckPolicy { routine: Duration::from_mins(1), must_answer: false };

pub(crate) struct RouterPaths {
    checks: PathChecks<RegistrationKey>,
    traffic: Traffic,
    /// The session with the switch, for reading counters; `None` without one.
    session: watch::Receiver<Option<Session>>,
    /// `None` while a reading is pending.
    next_reading: Option<Duration>,
}

impl RouterPaths {
    pub fn new(session: watch::Receiver<Option<Session>>) -> Self {
        let checks = PathChecks::new(POLICY, random_u64());
        Self { checks, traffic: Traffic::default(), session, next_reading: Some(Duration::ZERO) }
    }

    /// The routers that have stopped answering.
    pub fn failed(&self) -> &BTreeSet<RegistrationKey> {
        self.checks.failed()
    }

    /// Handles a reading of the counters, which is empty if it has failed.
    pub fn on_counted(&mut self, now: Duration, counters: RouterCounters) {
        let routers = counters.len();
        for (key, has_answered) in self.traffic.on_reading(now, counters) {
            self.checks.add(now, key);
            if !has_answered {
                self.checks.suspect(now, key, Suspicion::Silence);
            }
        }
        self.next_reading = Some(now + self.traffic.interval(now, routers));
    }

    /// Handles a router's answer to any check.
    pub fn on_answer(&mut self, now: Duration, key: RegistrationKey, nonce: u64) {
        if self.with_nonce(nonce) == Some(key) {
            self.checks.on_answer(now, key);
        }
    }

    /// Handles an ICMP error about a datagram to an address. `payload` is the part of it that the error quotes.
    pub fn on_undeliverable(&mut self, now: Duration, to: SocketAddrV4, payload: &[u8]) {
        let datagram = Datagram::parse(payload).ok();
        let protocol = datagram.as_ref().map(|datagram| datagram.shim.protocol);
        let message = datagram.filter(|datagram| datagram.shim.kind == ShimKind::Control);
        if let Some(message) = message {
            if let Ok((nonce, Kind::Check(_))) = control::decode(message.payload)
                && let Some(key) = self.with_nonce(nonce)
            {
                self.checks.on_refusal(now, key);
            }
            return;
        }
        // Without the shim, the error is about every protocol of that address.
        let suspects: Vec<ProtocolId> = match protocol {
            Some(protocol) => vec![protocol],
            None => self.checks.targets().filter(|key| key.router == to).map(|key| key.protocol).collect(),
        };
        for protocol in suspects {
            self.checks.suspect(now, RegistrationKey { protocol, router: to }, Suspicion::Error);
        }
    }

    pub fn on_self_test(&mut self, now: Duration, nonce: u32) {
        self.checks.on_self_test(now, nonce);
    }

    /// Starts the reading and sends the checks that are due. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, in_use: &BTreeSet<RegistrationKey>, now: Duration) -> Option<Duration> {
        if !cx.reconciler.is_fully_programmed() {
            return None;
        }
        if self.next_reading.is_some_and(|due| due <= now) {
            self.forget_unused(cx, in_use);
            self.start_reading(cx, in_use, now);
        }
        for key in self.checks.take_changes() {
            match self.checks.failed().contains(&key) {
                true => tracing::warn!(router = %key.router, "a router answers neither its clients nor checks"),
                false => tracing::info!(router = %key.router, "a router answers checks again"),
            }
        }
        let (due, next) = self.checks.tick(now);
        for frame in due {
            match frame {
                Outbound::Check(key, nonce) => cx.send_check(key, nonce.into()),
                Outbound::SelfTest(nonce) => cx.send_self_test(nonce),
            }
        }
        next.into_iter().chain(self.next_reading).min()
    }

    fn with_nonce(&self, nonce: u64) -> Option<RegistrationKey> {
        self.checks.with_nonce(nonce.try_into().ok()?)
    }

    /// Failed routers have no clients, and stay as long as their registrations.
    fn forget_unused(&mut self, cx: &Context, in_use: &BTreeSet<RegistrationKey>) {
        let is_unused = |key: &RegistrationKey| match self.checks.failed().contains(key) {
            true => cx.state.read(|model| model.registration(key).is_none()),
            false => !in_use.contains(key),
        };
        let unused: Vec<_> = self.checks.targets().filter(is_unused).collect();
        unused.iter().for_each(|key| self.checks.remove(key));
    }

    fn start_reading(&mut self, cx: &Context, in_use: &BTreeSet<RegistrationKey>, now: Duration) {
        let session = self.session.borrow().clone();
        let Some(session) = session.filter(|_| !in_use.is_empty()) else {
            return self.on_counted(now, RouterCounters::new());
        };
        let routers: Vec<_> = cx
            .state
            .read(|model| in_use.iter().filter_map(|key| Some((*key, model.registration(key)?.router))).collect());
        let inputs = cx.inputs.clone();
        self.next_reading = None;
        tokio::spawn(async move {
            let counters = router_counters::read(&session, &routers).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "the counters of routers cannot be read");
                RouterCounters::new()
            });
            // Fails only when the controller stops.
            let _ = inputs.send(Input::RoutersCounted(counters)).await;
        });
    }
}
