//! The actor: one task that owns the controller's state machines and handles one input at a time.
//!
//! Each subsystem is a struct in a module of its own. The actor passes inputs to its `on…` methods, and calls its `tick`
//! after each batch of inputs. `tick` returns the time of the next call. All of them get the [`Context`], which has the
//! plan, the replicated state and the outputs, and the other subsystems that they need.

pub(crate) mod access;
pub(crate) mod client_view;
pub(crate) mod clock;
pub(crate) mod cluster;
mod context;
mod dispatch;
pub(crate) mod event_bus;
pub(crate) mod evidence;
pub(crate) mod groups;
pub(crate) mod inbox;
pub(crate) mod inspection;
mod observations;
pub(crate) mod routers;
mod setup;
pub(crate) mod site;
mod status;
mod switch_events;
mod trust;
mod witness;

use std::time::Duration;

use tokio::sync::{mpsc, watch};

use self::access::attachment::EndpointAttachment;
use self::access::lending::MetalinkLending;
use self::access::mac_learning::MacLearning;
use self::cluster::probing::GatewayProbing;
use self::context::Context;
use self::groups::members::AnycastGroups;
use self::groups::peer_exchange::PeerExchange;
use self::inbox::{Input, Snapshot};
use self::observations::Observations;
use self::routers::checks::RouterChecking;
use self::routers::registration::RouterRegistration;
pub(crate) use self::setup::ActorChannels;
use self::site::announcement::{AnnouncementStatus, PrefixAnnouncement};
use self::site::arp_takeover::ArpTakeover;
use self::site::next_hops::NextHops;
use self::site::punts::PuntReplies;
use self::site::reconciliation::Reconciliation;
use self::site::reload::{SiteReload, SiteUsers};
use self::status::StatusPublisher;
use self::trust::{Trust, TrustChange};
use self::witness::Witness;
use crate::announce::Announcement;
use crate::internal::{ClockUnit, Ipv6Announcement};
use crate::known_state::KnownState;
use crate::plan::Reconciler;
use crate::registration::LISTEN_EVERY;
use crate::speaker::Sessions;

/// Maximum number of inputs between two runs of the state machines. It bounds the delay of a deadline.
const MAX_INPUTS_PER_RUN: usize = 256;

pub(crate) struct Actor {
    cx: Context,
    /// Unit of the switch's clock.
    clock_unit: ClockUnit,
    registration: RouterRegistration,
    probing: GatewayProbing,
    arp_takeover: ArpTakeover,
    trust: Trust,
    router_checks: RouterChecking,
    observations: Observations,
    mac_learning: MacLearning,
    next_hops: NextHops,
    announcement: PrefixAnnouncement,
    attachment: EndpointAttachment,
    groups: AnycastGroups,
    peers: PeerExchange,
    lending: MetalinkLending,
    punts: PuntReplies,
    reconciliation: Reconciliation,
    reload: SiteReload,
    status: StatusPublisher,
    witness: Witness,
}

impl Actor {
    pub(crate) fn reconciler(&mut self) -> &mut Reconciler {
        &mut self.cx.reconciler
    }

    /// Receiver of the snapshots for the operator API.
    pub(crate) fn snapshot(&self) -> watch::Receiver<Snapshot> {
        self.status.subscribe()
    }

    /// The state from which this gateway serves, for the operator API.
    pub(crate) fn known_state(&self) -> KnownState {
        self.cx.state.clone()
    }

    /// Receivers of the prefixes for the neighbours, and of the state for the operator API.
    pub(crate) fn announcement(&self) -> (watch::Receiver<Announcement>, watch::Receiver<AnnouncementStatus>) {
        (self.announcement.announcement(), self.announcement.status())
    }

    pub(crate) fn ipv6_announcement(&self) -> watch::Receiver<Ipv6Announcement> {
        self.announcement.ipv6.subscribe()
    }

    /// Sender for the states of the BGP sessions.
    pub(crate) fn sessions(&self) -> watch::Sender<Sessions> {
        self.announcement.sessions()
    }

    /// Runs until all senders of inputs are dropped.
    pub(crate) async fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        let mut changed = self.cx.store.changed();
        let mut local_drain = self.cx.local_drain.clone();
        self.peers.register_handler(&self.cx);
        self.replicated_changed();
        loop {
            let wake = self.run_state_machines();
            let wake = self.cx.clock.at(wake);
            tokio::select! {
                input = inputs.recv() => {
                    let Some(input) = input else { return };
                    self.on(input);
                    for _ in 1..MAX_INPUTS_PER_RUN {
                        match inputs.try_recv() {
                            Ok(input) => self.on(input),
                            Err(_) => break,
                        }
                    }
                }
                alive = changed.changed() => {
                    if alive.is_err() {
                        return;
                    }
                    changed.mark_unchanged();
                    self.replicated_changed();
                }
                Ok(()) = local_drain.changed() => self.registration.follow_drains(&self.cx, self.cx.clock.mono()),
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Runs all state machines. Returns the earliest deadline.
    fn run_state_machines(&mut self) -> Duration {
        let RouterRegistration { provisional, registrar, .. } = &mut self.registration;
        let now = self.cx.clock.mono();
        let (provisional_due, has_changed) = provisional.tick(&mut self.cx, registrar, now);
        if has_changed {
            self.known_state_changed();
        }
        let Self { cx, registration, probing, observations, mac_learning, next_hops, attachment, .. } = self;
        let Self { announcement, groups, peers, lending, reconciliation, reload, router_checks, status, .. } = self;
        let now = cx.clock.now();
        let mut wake = Deadline(now.mono + LISTEN_EVERY);
        wake.add(provisional_due);

        let is_owner = cx.owns_gateway();
        registration.report_reception(cx, now.mono, is_owner);
        // Otherwise another controller owns the gateway, or none does yet.
        if is_owner {
            wake.add(registration.tick(cx, groups, now));
            wake.add(probing.tick(cx, now.mono));
            registration.report_rtts(cx, now.mono);
            wake.add(next_hops.tick(cx, observations, now.mono));
            wake.add(router_checks.tick(cx, &registration.registrar, now.mono));
            wake.add(observations.tick(cx, &mut registration.registrar, probing, router_checks, peers, now.mono));
            wake.add(probing.select_watched(cx, now.mono));
            wake.add(self.arp_takeover.tick(cx, now.mono));
            mac_learning.tick(cx);
            wake.add(attachment.tick(cx, now));
            wake.add(groups.tick(cx, &registration.registrar, peers, now.mono));
            wake.add(peers.tick(cx, now.mono));
            wake.add(lending.tick(cx, attachment, now));
            wake.add(attachment.provision(cx, now, |cx, attachment| lending.revoke_refused(cx, attachment, now)));
            wake.add(reconciliation.tick(cx, now.mono));
        }
        wake.add(reload.tick(cx, SiteUsers { next_hops, observations, mac_learning, attachment }, now.mono));
        wake.add(announcement.tick(cx, next_hops, groups.kept_flows.is_ready(), now.mono));
        self.witness.follow_switch(now.mono, is_owner && cx.reconciler.is_fully_programmed());
        status.provisional = registration.provisional.len();
        status.groups = groups.statistics();
        status.publish(cx, attachment, &probing.prober, now.mono);
        wake.0
    }

    /// Ends the service of members and endpoints whose keys are revoked, or whose authorities are removed.
    fn trust_changed(&mut self, change: TrustChange) {
        if change == TrustChange::Withdrawn {
            self.groups.distrust_restored();
        }
        self.attachment.endpoints.set_authorities(self.trust.authorities());
        self.registration.registrar.set_authorities(self.trust.authorities());

        let cx = &self.cx;
        for (group, member) in cx.store.read(|r| self.registration.registrar.distrusted_members(&r.0)) {
            self.groups.remove(group, member);
        }

        let endpoints = self.attachment.endpoints.detach_distrusted();
        let ended: Vec<_> = cx.store.read(|r| {
            r.metalinks_of(cx.gateway())
                .filter(|known| endpoints.contains(&known.endpoint))
                .map(|known| known.id())
                .collect()
        });
        for metalink in ended {
            cx.propose_detached(
                crate::model::Command::ReleaseMetalink { at: cx.clock.unix_ms(), metalink },
                "a metalink of a removed authority ends only with its lease",
            );
        }
    }

    fn replicated_changed(&mut self) {
        if let Some(change) = self.cx.store.read(|r| self.trust.follow(r)) {
            self.trust_changed(change);
        }
        self.registration.provisional.replicated_changed(&self.cx);
        self.registration.follow_drains(&self.cx, self.cx.clock.mono());
        self.known_state_changed();
    }

    /// Plans the changes of the state and passes them to all subsystems.
    fn known_state_changed(&mut self) {
        let cx = &mut self.cx;
        let chosen = cx.choices_for_events();
        cx.replan(|planner, model| planner.update(model));
        cx.publish_choices(chosen);
        cx.selection_changed();
        let now = cx.clock.now();
        self.probing.select_peers(cx, now.mono);
        self.peers.sync(cx, now.mono);
        self.attachment.replicated_changed(cx, now);
    }
}

/// The earliest of several deadlines.
struct Deadline(Duration);

impl Deadline {
    fn add(&mut self, due: Option<Duration>) {
        self.0 = due.map_or(self.0, |due| self.0.min(due));
    }
}
