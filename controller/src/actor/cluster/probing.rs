//! Probes of other gateways: which ones are probed, and reports of the measurements to the cluster. The actor calls it.
//!
//! A probe is a datagram that the other gateway's switch returns. The pure [`Prober`] times the probes, and decides
//! which gateways are reachable.
//!
//! In a small cluster, each gateway probes all others and reports the round-trip times. In a large one, the [`Mapper`]
//! chooses a sample, and the gateway reports only its network coordinate, from which distances are estimated. *Watched*
//! gateways are probed in any case, because this gateway's clients depend on them.
//!
//! A *foreign* gateway belongs to another operator's cluster,
//! whose routers this cluster has imported. It is probed too, but its measurements are not reported.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_tables::internal::AnyEntry;
use dmux_wire::{GatewayId, Probe};

use crate::actor::context::Context;
use crate::actor::inbox::Input;
use crate::coordinates::Mapper;
use crate::internal::members::RemoteMembers;
use crate::internal::model::{Command, Reply};
use crate::probing::{ProbeTimers, Prober, Stamps};
use crate::random::random_u64;
use crate::registration::ProposalFailed;
use crate::selection;
use crate::switch::packets;

/// Minimum interval between selections of the gateways to watch, because a selection reads all destinations.
const WATCH_SELECTION_INTERVAL: Duration = Duration::from_millis(500);
/// How long the prober waits, when no gateway answers at all, before it blames the others and not its own link. It is
/// short for gateways that share a LAN: one of two has no third to compare with, and must take over ARP within a
/// second.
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
    next_watch_selection: Duration,
    /// The gateways that share a LAN with this one. They are always watched, because one takes over ARP from another.
    lan_gateways: Vec<GatewayId>,
}

impl GatewayProbing {
    pub fn new(gateway: GatewayId, timers: ProbeTimers, lan_gateways: Vec<GatewayId>) -> Self {
        let mut prober = Prober::new(timers, random_u64());
        if !lan_gateways.is_empty() {
            prober.set_isolation_timeout(LAN_ISOLATION_TIMEOUT);
        }
        Self {
            prober,
            mapper: Mapper::new(gateway, random_u64()),
            watched: BTreeSet::new(),
            next_watch_selection: Duration::ZERO,
            lan_gateways,
        }
    }

    /// Called after a restart with the entries of the switch. The gateways that these entries avoid start as
    /// unreachable. Otherwise they would get new flows until probes have failed again.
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
        let (gateway, rtt) = match self.prober.reply(now, from, probe.sequence, stamps) {
            Ok(sample) => sample,
            Err(error) => {
                tracing::debug!(%error, "probe reply ignored");
                return;
            }
        };

        cx.store.read(|replica| {
            // The coordinates of other clusters are not comparable.
            if replica.foreign_gateway(gateway).is_none() {
                self.mapper.sample(now, gateway, rtt, replica.coordinate(gateway));
            }
        });
    }

    /// Sends due probes, and reports measurements to the cluster. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        // While the switch lacks the gateway program or drops frames, missing answers are no fault of the others.
        let switch_answers = cx.switch.is_connected() && cx.switch.silent_since().is_none() && !cx.is_switch_overloaded;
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

    /// Proposes this gateway's coordinate, or in a small cluster its round-trip times, if a report is due.
    fn report(&mut self, cx: &Context, now: Duration) {
        if let Some(coordinate) = self.mapper.publish(now) {
            let command = Command::RecordCoordinate { at: cx.clock.unix_ms(), from: cx.gateway(), coordinate };
            cx.propose(command, |outcome| Input::CoordinatePublished { is_accepted: is_accepted(&outcome) });
        }
        let uses_coordinates = self.mapper.is_active();
        if uses_coordinates {
            return;
        }

        let mut samples = self.prober.report(now);
        samples.retain(|sample| cx.store.read(|replica| replica.foreign_gateway(sample.to).is_none()));
        if !samples.is_empty() {
            let gateways: Vec<_> = samples.iter().map(|sample| sample.to).collect();
            let command = Command::RecordLatencies { at: cx.clock.unix_ms(), from: cx.gateway(), samples };
            cx.propose(command, |outcome| Input::LatenciesReported { gateways, is_accepted: is_accepted(&outcome) });
        }
    }

    /// Selects the gateways to watch: those that the selected routers and groups depend on, and those of the same LAN.
    /// Returns when to call again.
    pub fn select_watched(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        if !cx.watch_selection_dirty {
            return None;
        }
        if now < self.next_watch_selection {
            return Some(self.next_watch_selection);
        }
        cx.watch_selection_dirty = false;
        self.next_watch_selection = now + WATCH_SELECTION_INTERVAL;

        let gateways_of_groups = cx.planner.proxies_in_use();
        self.watched = selection::watched_with(cx.gateway(), cx.planner.selection(), gateways_of_groups);
        self.watched.extend(self.lan_gateways.iter().filter(|other| **other != cx.gateway()));
        self.select_probed(cx, now);
        None
    }

    /// Selects the gateways to probe: all, or a sample if there are too many. Watched and foreign gateways are probed
    /// in addition. So are unreachable ones, because they would otherwise count as reachable again.
    pub fn select_probed(&mut self, cx: &Context, now: Duration) {
        let mut probed = cx.store.read(|replica| {
            let all: Vec<_> =
                replica.gateways().map(|gateway| (gateway.id, replica.coordinate(gateway.id).copied())).collect();
            let largest_small_cluster = replica.config().all_pairs_up_to.into();
            let sample = self.mapper.neighbours(now, &all, largest_small_cluster);
            let unreachable = &cx.planner.local().unreachable;

            let mut probed = Vec::new();
            for gateway in replica.gateways() {
                let id = gateway.id;
                let is_wanted = sample.contains(&id) || self.watched.contains(&id) || unreachable.contains(&id);
                if is_wanted && id != cx.gateway() {
                    probed.push((id, gateway.unicast));
                }
            }
            let foreign = replica.probed_gateways(cx.config.gateway.address);
            probed.extend(foreign);
            probed
        });
        probed.sort_unstable();
        self.prober.set_peers(now, probed);
        self.prober.watch(now, &self.watched);
    }
}

fn is_accepted(outcome: &Result<(u64, Reply), ProposalFailed>) -> bool {
    outcome.as_ref().is_ok_and(|(_, reply)| reply.refusal().is_none())
}
