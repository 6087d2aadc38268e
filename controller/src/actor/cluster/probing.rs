//! Probing of other gateways: which ones are probed, and reports of the measurements to the cluster.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_controller_core::internal::members::RemoteMembers;
use dmux_tables::internal::AnyEntry;
use dmux_wire::{GatewayId, Probe};

use crate::actor::context::Context;
use crate::actor::inbox::Input;
use crate::coordinates::Mapper;
use crate::internal::model::{Command, Reply};
use crate::probing::{ProbeTimers, Prober, Stamps};
use crate::random::random_u64;
use crate::registration::ProposalFailed;
use crate::selection;
use crate::switch::packets;

/// Minimum interval between selections of the gateways to watch, because a selection reads all destinations.
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// One of two gateways of a LAN has no third to compare with, and must take over ARP within a second.
const LAN_ISOLATION_TIMEOUT: Duration = Duration::from_millis(500);

/// Measures round-trip times and reachability of other gateways.
#[derive(Debug)]
pub(crate) struct GatewayProbing {
    pub prober: Prober,
    /// Network coordinates, and the neighbours that they require.
    pub mapper: Mapper,
    /// Gateways that are probed in addition to the mapper's neighbours, because their reachability matters.
    watched: BTreeSet<GatewayId>,
    /// The earliest time of the next selection of `watched`.
    next_watch: Duration,
    /// Gateways that are watched in any case.
    of_lan: Vec<GatewayId>,
}

impl GatewayProbing {
    pub fn new(gateway: GatewayId, timers: ProbeTimers, of_lan: Vec<GatewayId>) -> Self {
        let mut prober = Prober::new(timers, random_u64());
        if !of_lan.is_empty() {
            prober.set_isolation_timeout(LAN_ISOLATION_TIMEOUT);
        }
        Self {
            prober,
            mapper: Mapper::new(gateway, random_u64()),
            watched: BTreeSet::new(),
            next_watch: Duration::ZERO,
            of_lan,
        }
    }

    /// Keeps avoiding the gateways that the switch avoids. Otherwise they would get new flows until probes have failed again.
    pub fn adopt<'a>(&mut self, cx: &Context, entries: impl Iterator<Item = &'a AnyEntry>) {
        let unreachable = RemoteMembers::unreachable_in(entries);
        cx.store.read(|model| {
            for gateway in model.gateways().filter(|gateway| unreachable.contains(&gateway.unicast)) {
                self.prober.assume_unreachable(gateway.id);
            }
        });
    }

    /// Handles the reply to a probe.
    pub fn on_reply(&mut self, cx: &Context, now: Duration, from: Ipv4Addr, probe: &Probe, stamps: &Stamps) {
        if probe.origin != cx.gateway() {
            return;
        }
        match self.prober.reply(now, from, probe.sequence, stamps) {
            Ok((peer, rtt)) => {
                // The coordinates of other clusters are not comparable.
                if let Some(theirs) =
                    cx.store.read(|r| r.foreign_gateway(peer).is_none().then(|| r.coordinate(peer).copied()))
                {
                    self.mapper.sample(now, peer, rtt, theirs.as_ref());
                }
            }
            Err(error) => tracing::debug!(%error, "probe reply ignored"),
        }
    }

    /// Sends due probes, and reports measurements to the cluster. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        // Missing answers are no fault of the peers while the switch lacks the gateway program, or drops frames.
        let switch_answers = cx.frames.is_connected() && cx.frames.silent_since().is_none() && !cx.is_switch_overloaded;
        let can_send = switch_answers && cx.reconciler.has_pipeline();
        let (probes, due) = if can_send { self.prober.tick(now) } else { Default::default() };
        for probe in probes {
            match packets::probe_request(cx.gateway(), cx.config.gateway.address, &probe) {
                Ok(outgoing) => cx.send(&outgoing),
                Err(error) => tracing::error!(%error, "a probe cannot be built"),
            }
        }
        self.report(cx, now);
        due
    }

    fn report(&mut self, cx: &Context, now: Duration) {
        if let Some(coordinate) = self.mapper.publish(now) {
            let command = Command::RecordCoordinate { at: cx.clock.unix_ms(), from: cx.gateway(), coordinate };
            cx.propose(command, |outcome| Input::Published(is_accepted(&outcome)));
        }
        if self.mapper.is_active() {
            return;
        }
        let mut samples = self.prober.report(now);
        samples.retain(|sample| cx.store.read(|r| r.foreign_gateway(sample.to).is_none()));
        if !samples.is_empty() {
            let peers: Vec<_> = samples.iter().map(|sample| sample.to).collect();
            let command = Command::RecordLatencies { at: cx.clock.unix_ms(), from: cx.gateway(), samples };
            cx.propose(command, |outcome| Input::Reported(peers, is_accepted(&outcome)));
        }
    }

    /// Selects the gateways to watch, which must be reachable for the selected routers. Returns when to call again.
    pub fn select_watched(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        if cx.watch_selection_dirty && now >= self.next_watch {
            (cx.watch_selection_dirty, self.next_watch) = (false, now + WATCH_EVERY);
            let proxies = cx.planner.proxies_in_use();
            self.watched = selection::watched_with(cx.gateway(), cx.planner.selection(), proxies);
            self.watched.extend(self.of_lan.iter().filter(|other| **other != cx.gateway()));
            self.select_peers(cx, now);
        }
        cx.watch_selection_dirty.then_some(self.next_watch)
    }

    /// Selects the gateways to probe: all, or a sample if there are too many. Watched gateways are always probed. So
    /// are unreachable ones, because they would otherwise count as reachable again, and the gateways of peers' routers.
    pub fn select_peers(&mut self, cx: &Context, now: Duration) {
        let mut peers = cx.store.read(|r| {
            let gateways: Vec<_> = r.gateways().map(|g| (g.id, r.coordinate(g.id).copied())).collect();
            let chosen = self.mapper.neighbours(now, &gateways, r.config().all_pairs_up_to.into());
            let unreachable = &cx.planner.local().unreachable;
            let wanted = |id| chosen.contains(id) || self.watched.contains(id) || unreachable.contains(id);
            let others = r.gateways().filter(|g| g.id != cx.gateway() && wanted(&g.id));
            others.map(|g| (g.id, g.unicast)).chain(r.probed_gateways(cx.config.gateway.address)).collect::<Vec<_>>()
        });
        peers.sort_unstable();
        self.prober.set_peers(now, peers);
        self.prober.watch(now, &self.watched);
    }
}

fn is_accepted(outcome: &Result<(u64, Reply), ProposalFailed>) -> bool {
    outcome.as_ref().is_ok_and(|(_, reply)| reply.refusal().is_none())
}
