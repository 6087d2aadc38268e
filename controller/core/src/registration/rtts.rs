//! Round trips between routers and this gateway, as reported by the routers, and which of them to replicate.
//!
//! The policy `ClosestRouter` chooses routers by these round trips. Routers report them in their keepalives, and the
//! registrar passes on those that have changed, in batches.
//!
//! The gateway believes a router's figure, as it believes its weight: the keepalive is signed. A router that lies can
//! only attract or repel clients that its certificate allows it to serve anyway.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::{Policy, RegistrationKey, is_news};

use super::RegistrationView;

/// Minimum time between two reports to the cluster: at most one replicated write in that time.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// Maximum round trips in one report. The rest wait for the next one.
const MAX_SAMPLES: usize = 1_000;
/// Maximum waiting round trips. A router that exceeds it reports again with its next keepalive.
const MAX_WAITING: usize = 16_384;

/// Round trips that routers reported since the last report to the cluster.
#[derive(Debug, Default)]
pub(super) struct RttReports {
    /// Round trips in µs.
    waiting: BTreeMap<RegistrationKey, u32>,
    /// The earliest time of the next report.
    next: Duration,
}

impl RttReports {
    /// Records a router's round trip, 0 for none. Ignored if no policy uses it, or if it hardly differs from the
    /// replicated value.
    pub(super) fn record(&mut self, view: &dyn RegistrationView, key: RegistrationKey, rtt_us: u32) {
        let is_used = view.config().protocol(key.protocol).policy == Policy::ClosestRouter;
        let has_changed = rtt_us > 0 && view.router_rtt(&key).is_none_or(|known| is_news(known, rtt_us));
        if !is_used || !has_changed {
            self.waiting.remove(&key);
        } else if self.waiting.len() < MAX_WAITING || self.waiting.contains_key(&key) {
            self.waiting.insert(key, rtt_us);
        }
    }

    /// The round trips to replicate now.
    pub(super) fn report(&mut self, now: Duration) -> Vec<(RegistrationKey, u32)> {
        if self.waiting.is_empty() || now < self.next {
            return Vec::new();
        }
        self.next = now + REPORT_EVERY;

        let mut batch = std::mem::take(&mut self.waiting);
        if let Some(&first_excess) = batch.keys().nth(MAX_SAMPLES) {
            self.waiting = batch.split_off(&first_excess);
        }
        batch.into_iter().collect()
    }

    /// Time of the next report.
    pub(super) fn next(&self) -> Option<Duration> {
        if self.waiting.is_empty() { None } else { Some(self.next) }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use dmux_wire::{GatewayId, ProtocolId, ProviderId};

    use super::*;
    use crate::model::{Command, Gateway, Model, ProtocolConfig, Registration};

    const P41: ProtocolId = ProtocolId(41);

    fn key(n: u16) -> RegistrationKey {
        let [high, low] = n.to_be_bytes();
        RegistrationKey { protocol: P41, router: SocketAddrV4::new(Ipv4Addr::new(203, 0, high, low), 4000) }
    }

    fn model(policy: Policy) -> Model {
        let mut model = Model::new();
        let mut config = model.config().clone();
        config.version = 1;
        config.protocols.insert(P41, ProtocolConfig { policy, ..ProtocolConfig::default() });
        let gateway = Gateway {
            id: GatewayId(1),
            name: String::new(),
            unicast: Ipv4Addr::new(192, 0, 2, 1),
            api: String::new(),
            node: 1,
        };
        let registration = Registration {
            key: key(1),
            provider: ProviderId(7),
            weight: 1,
            gateway: GatewayId(1),
            public_key: [0; 32],
            sequence: 1,
            name: String::new(),
            registered_at: 0,
            not_after: 0,
            draining: None,
            chain: Vec::new(),
        };
        let commands = [
            Command::PutConfig { at: 0, config },
            Command::PutGateway { at: 0, gateway },
            Command::Register { at: 0, registration },
        ];
        for (index, command) in (1..).zip(commands) {
            assert_eq!(model.apply_command(index, &command).refusal(), None);
        }
        model
    }

    #[test]
    fn only_significant_round_trips_are_reported_and_only_if_used() {
        let mut rtts = RttReports::default();
        rtts.record(&model(Policy::Closest), key(1), 9_000);
        assert_eq!(rtts.report(Duration::ZERO), [], "the policy does not use it");

        let mut model = model(Policy::ClosestRouter);
        rtts.record(&model, key(1), 0);
        assert_eq!(rtts.report(Duration::ZERO), [], "it has not measured yet");
        rtts.record(&model, key(1), 9_000);
        let samples = rtts.report(Duration::ZERO);
        assert_eq!(samples, [(key(1), 9_000)]);
        model.apply_command(9, &Command::RecordRouterRtts { at: 0, gateway: GatewayId(1), samples });
        rtts.record(&model, key(1), 9_800);
        assert_eq!(rtts.next(), None, "within a tenth");
        rtts.record(&model, key(1), 12_000);
        assert_eq!(rtts.report(REPORT_EVERY / 2), [], "one report in that time");
        assert_eq!(rtts.next(), Some(REPORT_EVERY));
        rtts.record(&model, key(1), 9_100);
        assert_eq!(rtts.report(REPORT_EVERY), [], "it was a peak");
    }

    #[test]
    fn reports_are_limited_and_continue_later() {
        let model = model(Policy::ClosestRouter);
        let mut rtts = RttReports::default();
        for n in 0..1_500 {
            rtts.record(&model, key(n), 9_000);
        }
        assert_eq!(rtts.report(Duration::ZERO).len(), MAX_SAMPLES);
        assert_eq!(rtts.report(REPORT_EVERY).len(), 500);
        assert_eq!(rtts.report(REPORT_EVERY * 2), []);
    }
}
