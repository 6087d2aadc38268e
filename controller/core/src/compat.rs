//! Keeps programs compiling that were written for an earlier release of `dmux_controller`. dmux itself uses nothing
//! that is defined here.
//!
//! - Where a type has gained variants, users get [`explain`], [`model`] and [`plan`] from here. In these modules a
//!   frozen copy hides the type that dmux uses.
//! - For a renamed type, constant or function, the small modules below have `new_name as old_name`. The crate's module
//!   of the same name re-exports each.
//! - For a renamed or replaced method, a deprecated method below calls its successor.

pub mod explain;
pub mod model;
pub mod plan;
mod reconciler;
mod twin;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::{PortId, VlanId};
use dmux_wire::control::Kind;
use dmux_wire::{GatewayId, MacAddr};

use self::explain::{Leaving, Presence, Walk};
use self::plan::{Delta, Entry, Event, Plan, Planner, Reconciler};
pub use self::twin::Twin;
use self::twin::{inner_all, released_pairs};
use crate::arp_icmp::PathMtus;
use crate::attachment::{ApprovalRequest, ApprovalRequestId, Attachments, DecisionError, Effect, Verdict};
use crate::groups::{IngressProxy, JoinProxy, MemberReport, MembersByGateway, MembershipDelta, Proxies, Shares};
use crate::lending::{ByteCounters, Lending, Loans};
use crate::mac_table::{LanMac, MacTable};
use crate::model::{
    Destination, Endpoint, GroupAddress, MetalinkId, Mli, Model, Registration, RegistrationKey, ReleasedMetalink,
};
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

/// Defines deprecated methods that call their successors. Each block names a type, and each line in it reads
/// `old_name = new_name(type of self, parameters) -> result;`.
macro_rules! renamed {
    ($($type:ty { $($old:ident = $new:ident($receiver:ty $(, $name:ident: $argument:ty)*) $(-> $result:ty)?;)* })*) => {$(
        impl $type {$(
            #[deprecated = concat!("renamed to `", stringify!($new), "`")]
            pub fn $old(self: $receiver $(, $name: $argument)*) $(-> $result)? {
                self.$new($($name),*)
            }
        )*}
    )*};
}

renamed! {
    Attachments {
        decided = on_decision(&mut Self, now: Now, id: ApprovalRequestId, mine: impl Fn(Destination) -> bool,
            verdict: Verdict) -> Result<Vec<Effect>, DecisionError>;
        wishes = open_approval_requests(&Self, mine: impl Fn(Destination) -> bool) -> Vec<ApprovalRequest>;
    }

    IngressProxy {
        answered = handle_changes(&mut Self, by: GatewayId, news: Option<MembershipDelta>) -> bool;
        look_again = mark_changed(&mut Self, group: GroupAddress);
        look_at_all_again = mark_all_changed(&mut Self);
    }

    JoinProxy {
        heard = report_received(&mut Self, by: GatewayId, inaccuracy: u32);
        lost = report_lost(&mut Self, by: GatewayId);
        say = next_report(&mut Self, to: GatewayId) -> Option<MemberReport>;
    }

    Lending {
        counted = end_period(&mut Self, now: Duration, model: &Model, counted: Option<ByteCounters>);
        look = start_period(&mut Self, now: Duration, model: &Model) -> Vec<Mli>;
        next_look = next_period(&Self) -> Option<Duration>;
    }

    MacTable {
        idle = age_out(&mut Self, port: PortId, vid: VlanId, mac: MacAddr);
    }

    Members {
        deal = assign_buckets(&Self, before: &BucketOwners, buckets: usize) -> BucketOwners;
    }

    crate::groups::Members {
        draw = sample(&Self, group: GroupAddress, count: usize, exclude: &BTreeSet<SocketAddrV4>, seed: u64)
            -> Vec<SocketAddrV4>;
    }

    Model {
        moved_lately = moved_recently(&Self, key: &RegistrationKey, now: u64) -> bool;
        went = released_metalink(&Self, value: MetalinkId) -> Option<ReleasedMetalink<'_>>;
    }

    PathMtus {
        heard = record(&mut Self, now: Duration, frame: &[u8], own: Ipv4Addr) -> bool;
        known = current(&mut Self, now: Duration) -> (BTreeMap<Ipv4Addr, u16>, Option<Duration>);
    }

    Planner {
        afresh = from_scratch(&Self, model: &Model) -> Self;
        attach = update_attached(&mut Self, changes: impl IntoIterator<Item = (Endpoint, bool)>) -> Delta;
        join = update_members(&mut Self, model: &Model, changes: BTreeMap<GroupAddress, Shares>) -> Delta;
        learn = update_learned_macs(&mut Self, stations: impl IntoIterator<Item = (LanMac, Option<PortId>)>) -> Delta;
        lend = update_loans(&mut Self, loans: Arc<Loans>) -> Delta;
        meet = update_members_elsewhere(&mut Self, model: &Model, changes: BTreeMap<GroupAddress, MembersByGateway>)
            -> Delta;
    }

    Proxies {
        answered = handle_changes(&mut Self, by: GatewayId, news: Option<MembershipDelta>);
        heard = report_received(&mut Self, by: GatewayId, inaccuracy: u32);
        joined = handle_report(&mut Self, now: Duration, from: GatewayId, joined: MemberReport) -> u32;
        lost = report_lost(&mut Self, by: GatewayId);
        say = next_report(&mut Self, to: GatewayId) -> Option<MemberReport>;
    }

    Reconciler {
        is_whole = is_fully_programmed(&Self) -> bool;
        look_now = audit_now(&mut Self);
        on = on_event(&mut Self, now: Duration, plan: &Plan, event: Event);
        planned = on_plan_change(&mut Self, delta: &Delta);
    }

    Registrar {
        call = handle_call(&mut Self, now: Now, view: &dyn RegistrationView, call: CallId, kind: &Kind)
            -> Vec<crate::registration::Effect>;
        listen = report_reception(&mut Self, now: Duration, hears: bool);
        missed = total_outage(&Self) -> Option<Duration>;
    }

    Registration {
        says_the_same = has_same_attributes(&Self, other: &Self) -> bool;
    }

    Walk {
        asks = awaited_presence(&Self) -> Option<Leaving>;
        read = set_presence_of_cell(&mut Self, cell: u32, presence: Presence);
        told = set_presence(&mut Self, presence: Presence);
    }
}

impl MacTable {
    #[deprecated(note = "renamed to `restore`")]
    pub fn adopt<'a>(&mut self, now: Duration, held: impl Iterator<Item = &'a Entry> + Clone) {
        self.restore(now, held)
    }
}

impl Planner {
    #[deprecated(note = "renamed to `restore`")]
    pub fn adopt<'a>(&mut self, model: &Model, held: impl Iterator<Item = &'a Entry>) -> Delta {
        self.restore(model, held)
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

impl SelectionState {
    /// The state after `before`, for new chosen and backup gateways. `owners` assigns the hash buckets to the routers
    /// at some gateways, given their previous owners, and `standing` tells whether a router serves, drains or is gone.
    #[deprecated(note = "replaced by `assign_routers`")]
    pub fn next(
        before: Option<&Self>,
        choice: Choice,
        backup: Option<Choice>,
        mut owners: impl FnMut(&[GatewayId], &BucketOwners) -> BucketOwners,
        standing: impl Fn(&RegistrationKey) -> OwnerStatus,
    ) -> Self {
        let no_owners = BucketOwners::default();
        // A destination has two sets of buckets, its sides. A change of the gateway swaps them.
        let side = match before {
            Some(before) if choice.pool.contains(&before.choice.gateway) => before.side,
            Some(before) => before.side.other(),
            None => Side::default(),
        };
        let previous_owners = |choice: &Choice| before.map_or(&no_owners, |before| before.memory(&choice.pool));

        // A router that no longer drains gets its buckets back.
        let were_draining = before.iter().flat_map(|before| &before.leaving);
        let returned: Vec<_> = were_draining.filter(|(_, key)| standing(key) == OwnerStatus::Serves).collect();
        let mut owners_by_side = <[BucketOwners; 2]>::default();
        owners_by_side[side.number()] = owners(&choice.pool, &previous_owners(&choice).with_owners(returned));
        if let Some(backup) = &backup {
            owners_by_side[side.other().number()] = owners(&backup.pool, previous_owners(backup));
        }

        let leaving = match before {
            Some(before) => before.draining_routers(&owners_by_side[side.number()], standing),
            None => BTreeMap::new(),
        };
        Self { choice, backup, side, owners: owners_by_side, leaving }
    }
}
