//! The actor: one task that owns the controller's state machines and handles one input at a time. `runtime` spawns it.
//!
//! ```text
//!   inputs of the switch, the API and other tasks ─┐                       ┌─▶ the plan ─▶ writes to the switch
//!   changes of the replicated state ───────────────┼─▶ on… ─▶ tick of all ─┼─▶ packet-outs, proposals, events
//!   the earliest deadline of the last ticks ───────┘                       └─▶ the snapshot for the API
//! ```
//!
//! Each subsystem is a struct in a module of its own. The actor passes inputs to its `on…` methods, and calls its
//! `tick` after each batch of inputs. `tick` returns the time of the next call. All of them get the [`Context`], which
//! has the plan, the replicated state and the outputs, and the other subsystems that they need.
//!
//! This file has the loop. `setup` makes the actor, and `dispatch` and `switch_events` pass the inputs on.
//!
//! The *plan* is the set of entries that the switch should have, and the *reconciler* writes it. The *replica* is this
//! controller's copy of the cluster's state. The *known state* is the replica plus the *provisional* registrations:
//! routers that this gateway has accepted without a quorum. Most subsystems tick only while the replica says that this
//! controller owns its gateway.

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
use self::clock::earliest;
use self::cluster::probing::GatewayProbing;
use self::context::Context;
use self::groups::count_exchange::CountExchange;
use self::groups::members::AnycastGroups;
use self::inbox::{Input, Snapshot};
use self::observations::Observations;
use self::routers::checks::RouterChecking;
use self::routers::registration::RouterRegistration;
pub(crate) use self::setup::{ActorChannels, ProgramFeatures};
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
use crate::internal::model::Command;
use crate::internal::plan::Reconciler;
use crate::internal::{ClockUnit, Ipv6Announcement};
use crate::known_state::KnownState;
use crate::registration::{LISTEN_EVERY, Now};
use crate::speaker::Sessions;

/// Maximum number of inputs between two runs of the state machines. It bounds the delay of a deadline.
const MAX_INPUTS_PER_RUN: usize = 256;

/// What the actor publishes for other tasks.
pub(crate) struct ActorOutputs {
    /// Its state, for the operator API and the metrics.
    pub snapshot: watch::Receiver<Snapshot>,
    /// The state from which this gateway serves, for the operator API.
    pub known_state: KnownState,
    /// The prefixes for the BGP neighbours.
    pub prefixes: watch::Receiver<Announcement>,
    pub ipv6_prefix: watch::Receiver<Ipv6Announcement>,
    /// Whether and why they are announced, for the operator API.
    pub announcement_status: watch::Receiver<AnnouncementStatus>,
    /// The way back: the BGP speaker reports the states of its sessions here.
    pub bgp_sessions: watch::Sender<Sessions>,
}

/// The subsystems, and the state that they share.
pub(crate) struct Actor {
    cx: Context,
    /// Unit of the switch's clock.
    clock_unit: ClockUnit,
    /// Protocol routers: the daemons to which the switch tunnels the packets of clients.
    registration: RouterRegistration,
    probing: GatewayProbing,
    arp_takeover: ArpTakeover,
    trust: Trust,
    router_checks: RouterChecking,
    observations: Observations,
    mac_learning: MacLearning,
    next_hops: NextHops,
    announcement: PrefixAnnouncement,
    /// Endpoints (hosts on an access LAN) and their metalinks (links with a guaranteed rate).
    attachment: EndpointAttachment,
    /// The members (backend servers) of load-balanced groups at this gateway.
    groups: AnycastGroups,
    /// Tells the other gateways of this cluster how many members each anycast group has here, and learns theirs.
    count_exchange: CountExchange,
    lending: MetalinkLending,
    /// Answers the frames that the switch cannot answer itself, such as ARP requests.
    punts: PuntReplies,
    reconciliation: Reconciliation,
    reload: SiteReload,
    status: StatusPublisher,
    /// When frames have last passed the switch, for `dmux status`.
    witness: Witness,
}

impl Actor {
    /// Lets a simulation configure the reconciler before the actor runs.
    pub(crate) fn reconciler(&mut self) -> &mut Reconciler {
        &mut self.cx.reconciler
    }

    /// Subscribes to all outputs.
    pub(crate) fn outputs(&self) -> ActorOutputs {
        ActorOutputs {
            snapshot: self.status.subscribe(),
            known_state: self.cx.known_state.clone(),
            prefixes: self.announcement.announcement(),
            ipv6_prefix: self.announcement.ipv6.subscribe(),
            announcement_status: self.announcement.status(),
            bgp_sessions: self.announcement.sessions(),
        }
    }

    /// Runs until all senders of inputs are dropped, or the store ends.
    pub(crate) async fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        let mut changed = self.cx.store.changed();
        let mut local_drain = self.cx.local_drain.clone();
        self.count_exchange.register_handler(&self.cx);
        self.replicated_changed();

        loop {
            let deadline = self.run_state_machines();
            let deadline = self.cx.clock.at(deadline);
            tokio::select! {
                input = inputs.recv() => {
                    let Some(input) = input else { return };
                    self.on(input);
                    // Inputs that have queued up share one run of the state machines.
                    for _ in 1..MAX_INPUTS_PER_RUN {
                        let Ok(input) = inputs.try_recv() else { break };
                        self.on(input);
                    }
                }
                store_alive = changed.changed() => {
                    if store_alive.is_err() {
                        return;
                    }
                    changed.mark_unchanged();
                    self.replicated_changed();
                }
                Ok(()) = local_drain.changed() => self.registration.follow_drains(&self.cx, self.cx.clock.mono()),
                () = tokio::time::sleep_until(deadline) => {}
            }
        }
    }

    /// Runs all state machines. Returns the earliest deadline.
    fn run_state_machines(&mut self) -> Duration {
        // This comes first, because it can change the state that all others read.
        let provisional_due = self.tick_provisional_registrations();

        let now = self.cx.clock.now();
        let is_owner = self.cx.owns_gateway();
        self.registration.report_reception(&self.cx, now.mono, is_owner);
        // Otherwise another controller owns the gateway, or none does yet.
        let gateway_due = if is_owner { self.tick_gateway(now) } else { None };

        // A controller without a gateway still adopts reloads, and has to withdraw its prefixes.
        let site_users = SiteUsers {
            next_hops: &mut self.next_hops,
            observations: &mut self.observations,
            mac_learning: &mut self.mac_learning,
            attachment: &mut self.attachment,
        };
        let reload_due = self.reload.tick(&mut self.cx, site_users, now.mono);
        // The prefixes attract clients, so they wait until a restart has restored the members of groups.
        let has_groups_ready = self.groups.kept_flows.is_ready();
        let announcement_due = self.announcement.tick(&mut self.cx, &self.next_hops, has_groups_ready, now.mono);

        self.witness.follow_switch(now.mono, is_owner && self.cx.reconciler.is_fully_programmed());
        self.status.provisional = self.registration.provisional.len();
        self.status.groups = self.groups.statistics();
        self.status.publish(&self.cx, &self.attachment, &self.probing.prober, now.mono);

        // The registrar takes a longer pause between two runs for an outage of this controller.
        let latest = now.mono + LISTEN_EVERY;
        earliest([provisional_due, gateway_due, reload_due, announcement_due]).map_or(latest, |due| due.min(latest))
    }

    fn tick_provisional_registrations(&mut self) -> Option<Duration> {
        let RouterRegistration { provisional, registrar, .. } = &mut self.registration;
        let now = self.cx.clock.mono();
        let step = provisional.tick(&mut self.cx, registrar, now);
        if step.has_state_changed {
            self.known_state_changed();
        }
        step.due
    }

    /// Runs the state machines that act for the gateway. Returns their earliest deadline.
    fn tick_gateway(&mut self, now: Now) -> Option<Duration> {
        let Self {
            cx,
            registration,
            probing,
            observations,
            router_checks,
            attachment,
            groups,
            count_exchange,
            lending,
            ..
        } = self;
        let mut deadline = Deadline(None);

        // Find out who is alive, and plan what has changed.
        deadline.add(registration.tick(cx, groups, now));
        deadline.add(probing.tick(cx, now.mono));
        registration.report_rtts(cx, now.mono);
        deadline.add(self.next_hops.tick(cx, observations, now.mono));
        deadline.add(router_checks.tick(cx, &registration.registrar, now.mono));
        deadline.add(observations.tick(
            cx,
            &mut registration.registrar,
            probing,
            router_checks,
            count_exchange,
            now.mono,
        ));
        deadline.add(probing.select_watched(cx, now.mono));
        deadline.add(self.arp_takeover.tick(cx, now.mono));

        // Serve the access LANs and the anycast groups.
        self.mac_learning.tick(cx);
        deadline.add(attachment.tick(cx, now));
        deadline.add(groups.tick(cx, &registration.registrar, count_exchange, now.mono));
        deadline.add(count_exchange.tick(cx, now.mono));
        deadline.add(lending.tick(cx, attachment, now));
        deadline.add(attachment.provision(cx, now, |cx, attachment| lending.revoke_refused(cx, attachment, now)));

        // The reconciler comes last, so that one write has all changes of the plan.
        deadline.add(self.reconciliation.tick(cx, now.mono));
        deadline.0
    }

    /// Ends the service of members and endpoints whose keys are revoked, or whose CAs are removed.
    fn trust_changed(&mut self, change: TrustChange) {
        if change == TrustChange::Withdrawn {
            self.groups.distrust_restored();
        }
        self.attachment.endpoints.set_authorities(self.trust.authorities());
        self.registration.registrar.set_authorities(self.trust.authorities());

        let cx = &self.cx;
        for (group, member) in cx.store.read(|replica| self.registration.registrar.distrusted_members(&replica.0)) {
            self.groups.remove(group, member);
        }

        let detached = self.attachment.endpoints.detach_distrusted();
        let their_metalinks: Vec<_> = cx.store.read(|replica| {
            let metalinks = replica.metalinks_of(cx.gateway());
            metalinks.filter(|metalink| detached.contains(&metalink.endpoint)).map(|metalink| metalink.id()).collect()
        });
        for metalink in their_metalinks {
            let release = Command::ReleaseMetalink { at: cx.clock.unix_ms(), metalink };
            cx.propose_detached(release, "a metalink of a removed CA ends only with its lease");
        }
    }

    /// Follows the commands that the replica has applied since the last call.
    fn replicated_changed(&mut self) {
        if let Some(change) = self.cx.store.read(|replica| self.trust.follow(replica)) {
            self.trust_changed(change);
        }
        self.registration.provisional.replicated_changed(&self.cx);
        self.registration.follow_drains(&self.cx, self.cx.clock.mono());
        self.known_state_changed();
    }

    /// Plans the changes of the replica or of the provisional registrations, and passes them to the subsystems.
    fn known_state_changed(&mut self) {
        let cx = &mut self.cx;
        let choices_before = cx.choices_for_events();
        cx.replan(|planner, model| planner.update(model));
        cx.publish_choices(choices_before);
        cx.mark_selection_changed();

        let now = cx.clock.now();
        self.probing.select_probed(cx, now.mono);
        self.count_exchange.sync(cx, now.mono);
        self.attachment.replicated_changed(cx, now);
    }
}

/// The earliest of the deadlines that were added.
struct Deadline(Option<Duration>);

impl Deadline {
    fn add(&mut self, due: Option<Duration>) {
        self.0 = earliest([self.0, due]);
    }
}
