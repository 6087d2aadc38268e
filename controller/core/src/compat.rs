//! Names of earlier releases, for programs that use this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::{AnyEntry, PortId, VlanId};
use dmux_wire::control::Kind;
use dmux_wire::{GatewayId, MacAddr};

use crate::arp_icmp::PathMtus;
use crate::attachment::{ApprovalRequest, ApprovalRequestId, Attachments, DecisionError, Effect, Verdict};
use crate::explain::{Leaving, Presence, Walk};
use crate::groups::{IngressProxy, JoinProxy, MemberReport, MembersByGateway, MembershipDelta, Proxies, Shares};
use crate::lending::{ByteCounters, Lending, Loans};
use crate::mac_table::{LanMac, MacTable};
use crate::model::{
    Destination, Endpoint, GroupAddress, MetalinkId, Mli, Model, Registration, RegistrationKey, ReleasedMetalink,
};
use crate::plan::{Delta, Entry, Event, Plan, Planner, Reconciler};
use crate::provisioning::{Programming, RolledBack};
use crate::registration::{CallId, Now, Registrar, RegistrationView};
use crate::selection::{BucketOwners, Choice, LocalState, Members, OwnerStatus, Pool, SelectionState, Side};

pub mod arp_icmp {
    pub use crate::arp_icmp::{encapsulate as tunnelled, group_of_icmp_error as answered_by};
}

pub mod attachment {
    pub use crate::attachment::{
        APPROVAL_TIMEOUT as OPERATOR_PATIENCE, ApprovalOutcome as Closing, ApprovalRequest as Wish,
        ApprovalRequestId as WishId, DecisionError as NotDecided, MAX_APPROVAL_REQUESTS as MAX_WISHES,
        MAX_APPROVAL_REQUESTS_PER_ENDPOINT as MAX_WISHES_PER_ENDPOINT,
        MAX_APPROVAL_REQUESTS_PER_METANET as MAX_WISHES_PER_METANET, MIN_REQUEST_INTERVAL as REASK_AFTER,
        ProposalFailed as Unavailable,
    };
}

pub mod config {
    pub use crate::config::ConfigBuilder as Draft;
}

pub mod events {
    pub use crate::events::{
        ClusterEvent as Happening, choice_events as chosen_anew, observation_events as observations,
    };
}

pub mod explain {
    pub use crate::explain::Ingress as Way;
}

pub mod groups {
    pub use crate::groups::{
        MAX_INACCURACY as MOST_INACCURATE, MAX_SAMPLED_MEMBERS as MAX_DRAWN, MemberReport as Joined,
        MembersByGateway as Elsewhere, MembershipDelta as News, STARTUP_DELAY as LEARN, tunnel_number as number,
    };
}

pub mod lending {
    pub use crate::lending::{ByteCounters as Counted, PERIODS_COUNTED as WINDOWS};
}

pub mod mac_table {
    pub use crate::mac_table::{
        AGEING_TIME as IDLE, LanMac as Station, LearnError as NotLearnt, MAX_LEARNED_MACS as MAX_STATIONS,
        MacTable as Stations,
    };
}

pub mod model {
    pub use crate::model::{
        MAX_QUARANTINED_MLIS as MAX_RESTING, MLI_QUARANTINE_MS as MLI_REST_MS, ReleasedMetalink as Went,
    };
}

pub mod plan {
    pub use crate::plan::{
        MAC_LEARNING_DIGESTS as STATION_DIGESTS, PlanError as Unfit, StaticEntity as Fixture, UnknownEntry as Foreign,
    };
}

pub mod probing {
    pub use crate::probing::{
        ISOLATION_TIMEOUT as BLIND_AFTER, MAX_ALLOWANCE as MOST_ALLOWANCE, MAX_FALSE_ALARM_PROBABILITY as FALSE_ALARM,
        MAX_MISSES as MOST_MISSES, MIN_ALLOWANCE as LEAST_ALLOWANCE, RECOVERY_REPLIES as RETURN_ANSWERS,
        REFERENCE_PEERS as WITNESSES, STALL_THRESHOLD as LATE,
    };
}

pub mod provisioning {
    pub use crate::provisioning::{
        MAX_CONCURRENT_ROLLBACKS as GIVE_BACKS_AT_ONCE, ROLLBACK_RETRY_INTERVAL as GIVE_BACK_AGAIN,
        RolledBack as GivenBack,
    };
}

pub mod registration {
    pub use crate::registration::{MemberRequest as Joining, ProposalFailed as Unavailable, signature_quota as work};
}

pub mod selection {
    pub use crate::selection::{
        BucketOwners as Owners, LocalState as Local, OwnerStatus as Standing, SelectionState as Chosen,
        choose_gateways as choose, owner_status as standing,
    };
}

impl Attachments {
    #[deprecated(note = "renamed to `on_decision`")]
    pub fn decided(
        &mut self,
        now: Now,
        id: ApprovalRequestId,
        mine: impl Fn(Destination) -> bool,
        verdict: Verdict,
    ) -> Result<Vec<Effect>, DecisionError> {
        self.on_decision(now, id, mine, verdict)
    }

    #[deprecated(note = "renamed to `open_approval_requests`")]
    pub fn wishes(&self, mine: impl Fn(Destination) -> bool) -> Vec<ApprovalRequest> {
        self.open_approval_requests(mine)
    }
}

impl IngressProxy {
    #[deprecated(note = "renamed to `handle_changes`")]
    pub fn answered(&mut self, by: GatewayId, news: Option<MembershipDelta>) -> bool {
        self.handle_changes(by, news)
    }

    #[deprecated(note = "renamed to `mark_changed`")]
    pub fn look_again(&mut self, group: GroupAddress) {
        self.mark_changed(group)
    }

    #[deprecated(note = "renamed to `mark_all_changed`")]
    pub fn look_at_all_again(&mut self) {
        self.mark_all_changed()
    }
}

impl JoinProxy {
    #[deprecated(note = "renamed to `report_received`")]
    pub fn heard(&mut self, by: GatewayId, inaccuracy: u32) {
        self.report_received(by, inaccuracy)
    }

    #[deprecated(note = "renamed to `report_lost`")]
    pub fn lost(&mut self, by: GatewayId) {
        self.report_lost(by)
    }

    #[deprecated(note = "renamed to `next_report`")]
    pub fn say(&mut self, to: GatewayId) -> Option<MemberReport> {
        self.next_report(to)
    }
}

impl Lending {
    #[deprecated(note = "renamed to `end_period`")]
    pub fn counted(&mut self, now: Duration, model: &Model, counted: Option<ByteCounters>) {
        self.end_period(now, model, counted)
    }

    #[deprecated(note = "renamed to `start_period`")]
    pub fn look(&mut self, now: Duration, model: &Model) -> Vec<Mli> {
        self.start_period(now, model)
    }

    #[deprecated(note = "renamed to `next_period`")]
    pub fn next_look(&self) -> Option<Duration> {
        self.next_period()
    }
}

impl MacTable {
    #[deprecated(note = "renamed to `restore`")]
    pub fn adopt<'a>(&mut self, now: Duration, held: impl Iterator<Item = &'a AnyEntry> + Clone) {
        self.restore(now, held)
    }

    #[deprecated(note = "renamed to `age_out`")]
    pub fn idle(&mut self, port: PortId, vid: VlanId, mac: MacAddr) {
        self.age_out(port, vid, mac)
    }
}

impl Members {
    #[deprecated(note = "renamed to `assign_buckets`")]
    pub fn deal(&self, before: &BucketOwners, buckets: usize) -> BucketOwners {
        self.assign_buckets(before, buckets)
    }
}

impl crate::groups::Members {
    #[deprecated(note = "renamed to `sample`")]
    pub fn draw(
        &self,
        group: GroupAddress,
        count: usize,
        exclude: &BTreeSet<SocketAddrV4>,
        seed: u64,
    ) -> Vec<SocketAddrV4> {
        self.sample(group, count, exclude, seed)
    }
}

impl Model {
    #[deprecated(note = "renamed to `moved_recently`")]
    pub fn moved_lately(&self, key: &RegistrationKey, now: u64) -> bool {
        self.moved_recently(key, now)
    }

    #[deprecated(note = "renamed to `released_metalink`")]
    pub fn went(&self, value: MetalinkId) -> Option<ReleasedMetalink<'_>> {
        self.released_metalink(value)
    }
}

impl PathMtus {
    #[deprecated(note = "renamed to `record`")]
    pub fn heard(&mut self, now: Duration, frame: &[u8], own: Ipv4Addr) -> bool {
        self.record(now, frame, own)
    }

    #[deprecated(note = "renamed to `current`")]
    pub fn known(&mut self, now: Duration) -> (BTreeMap<Ipv4Addr, u16>, Option<Duration>) {
        self.current(now)
    }
}

impl Planner {
    #[deprecated(note = "renamed to `restore`")]
    pub fn adopt<'a>(&mut self, model: &Model, held: impl Iterator<Item = &'a Entry>) -> Delta {
        self.restore(model, held)
    }

    #[deprecated(note = "renamed to `from_scratch`")]
    pub fn afresh(&self, model: &Model) -> Self {
        self.from_scratch(model)
    }

    #[deprecated(note = "renamed to `update_attached`")]
    pub fn attach(&mut self, changes: impl IntoIterator<Item = (Endpoint, bool)>) -> Delta {
        self.update_attached(changes)
    }

    #[deprecated(note = "renamed to `update_members`")]
    pub fn join(&mut self, model: &Model, changes: BTreeMap<GroupAddress, Shares>) -> Delta {
        self.update_members(model, changes)
    }

    #[deprecated(note = "renamed to `update_learned_macs`")]
    pub fn learn(&mut self, stations: impl IntoIterator<Item = (LanMac, Option<PortId>)>) -> Delta {
        self.update_learned_macs(stations)
    }

    #[deprecated(note = "renamed to `update_loans`")]
    pub fn lend(&mut self, loans: Arc<Loans>) -> Delta {
        self.update_loans(loans)
    }

    #[deprecated(note = "renamed to `update_members_elsewhere`")]
    pub fn meet(&mut self, model: &Model, changes: BTreeMap<GroupAddress, MembersByGateway>) -> Delta {
        self.update_members_elsewhere(model, changes)
    }
}

impl Pool {
    /// Also returns whether the members have changed.
    #[deprecated(note = "renamed to `update_router`")]
    pub fn look_at(&mut self, model: &Model, local: &LocalState, key: &RegistrationKey) -> bool {
        let before = self.members().clone();
        self.update_router(model, local, key);
        *self.members() != before
    }
}

impl<C> Programming<C> {
    #[deprecated(note = "renamed to `rollbacks`")]
    pub fn give_back(
        &mut self,
        now: Now,
        model: &Model,
        planner: &Planner,
        reconciler: &Reconciler,
    ) -> Vec<RolledBack> {
        self.rollbacks(now, model, planner, reconciler)
    }

    #[deprecated(note = "renamed to `rollback_count`")]
    pub fn given_back(&self) -> u64 {
        self.rollback_count()
    }
}

impl Proxies {
    #[deprecated(note = "renamed to `handle_changes`")]
    pub fn answered(&mut self, by: GatewayId, news: Option<MembershipDelta>) {
        self.handle_changes(by, news)
    }

    #[deprecated(note = "renamed to `report_received`")]
    pub fn heard(&mut self, by: GatewayId, inaccuracy: u32) {
        self.report_received(by, inaccuracy)
    }

    #[deprecated(note = "renamed to `handle_report`")]
    pub fn joined(&mut self, now: Duration, from: GatewayId, joined: MemberReport) -> u32 {
        self.handle_report(now, from, joined)
    }

    #[deprecated(note = "renamed to `report_lost`")]
    pub fn lost(&mut self, by: GatewayId) {
        self.report_lost(by)
    }

    #[deprecated(note = "renamed to `next_report`")]
    pub fn say(&mut self, to: GatewayId) -> Option<MemberReport> {
        self.next_report(to)
    }
}

impl Reconciler {
    #[deprecated(note = "renamed to `is_fully_programmed`")]
    pub fn is_whole(&self) -> bool {
        self.is_fully_programmed()
    }

    #[deprecated(note = "renamed to `audit_now`")]
    pub fn look_now(&mut self) {
        self.audit_now()
    }

    #[deprecated(note = "renamed to `on_event`")]
    pub fn on(&mut self, now: Duration, plan: &Plan, event: Event) {
        self.on_event(now, plan, event)
    }

    #[deprecated(note = "renamed to `on_plan_change`")]
    pub fn planned(&mut self, delta: &Delta) {
        self.on_plan_change(delta)
    }
}

impl Registrar {
    #[deprecated(note = "renamed to `handle_call`")]
    pub fn call(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        call: CallId,
        kind: &Kind,
    ) -> Vec<crate::registration::Effect> {
        self.handle_call(now, view, call, kind)
    }

    #[deprecated(note = "renamed to `report_reception`")]
    pub fn listen(&mut self, now: Duration, hears: bool) {
        self.report_reception(now, hears)
    }

    #[deprecated(note = "renamed to `total_outage`")]
    pub fn missed(&self) -> Option<Duration> {
        self.total_outage()
    }
}

impl Registration {
    #[deprecated(note = "renamed to `has_same_attributes`")]
    pub fn says_the_same(&self, other: &Self) -> bool {
        self.has_same_attributes(other)
    }
}

impl Walk {
    #[deprecated(note = "renamed to `awaited_presence`")]
    pub fn asks(&self) -> Option<Leaving> {
        self.awaited_presence()
    }

    #[deprecated(note = "renamed to `set_presence_of_cell`")]
    pub fn read(&mut self, cell: u32, presence: Presence) {
        self.set_presence_of_cell(cell, presence)
    }

    #[deprecated(note = "renamed to `set_presence`")]
    pub fn told(&mut self, presence: Presence) {
        self.set_presence(presence)
    }
}

impl SelectionState {
    /// The state after `before`, with the buckets that `owners` assigns at a set of gateways.
    #[deprecated(note = "replaced by `assign_routers`")]
    pub fn next(
        before: Option<&Self>,
        choice: Choice,
        backup: Option<Choice>,
        mut owners: impl FnMut(&[GatewayId], &BucketOwners) -> BucketOwners,
        standing: impl Fn(&RegistrationKey) -> OwnerStatus,
    ) -> Self {
        let none = BucketOwners::default();
        let side = match before {
            Some(before) if choice.pool.contains(&before.choice.gateway) => before.side,
            Some(before) => before.side.other(),
            None => Side::default(),
        };
        let memory = |choice: &Choice| before.map_or(&none, |before| before.memory(&choice.pool));
        let returned = before.iter().flat_map(|before| &before.leaving);
        let returned: Vec<_> = returned.filter(|(_, key)| standing(key) == OwnerStatus::Serves).collect();
        let mut both = <[BucketOwners; 2]>::default();
        both[side.number()] = owners(&choice.pool, &memory(&choice).with_owners(returned));
        if let Some(backup) = &backup {
            both[side.other().number()] = owners(&backup.pool, memory(backup));
        }
        let leaving = before.map_or_else(BTreeMap::new, |before| {
            let leaves = |(bucket, owner): (usize, &Option<RegistrationKey>)| {
                let had = before.served_by(bucket).filter(|had| Some(*had) != *owner)?;
                (standing(&had) == OwnerStatus::Leaves).then_some((bucket, had))
            };
            both[side.number()].buckets().iter().enumerate().filter_map(leaves).collect()
        });
        Self { choice, backup, side, owners: both, leaving }
    }
}
