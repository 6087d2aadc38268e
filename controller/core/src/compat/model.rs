//! The replicated state, on which all controllers agree. [`Model::apply`] is a pure function of it. A refusal that
//! [`Refusal`] lacks becomes [`Refusal::BadConfig`] with its text.

// This file keeps the programs of dmux's users compiling. They get it in place of `crate::model`, which is called
// `inner` here. Some inner types gain variants with new features, which would break a user's exhaustive `match`. So
// this file re-exports the inner module, but hides each such type behind a frozen, *released* copy of the same name.
// The methods here convert their arguments, call the inner code, and convert the result.
//
// `twin!` implements both conversions: `inner` always succeeds, and `released` gives `None` for what was added later.
// `enum Name of inner { .. }` defines the copy of `inner::Name`; `a` and `b` only name its tuple fields for the macro.
// `Released, Inner, to_inner, to_released` connects two existing types by a closure for each direction.

use std::fmt;
use std::net::Ipv4Addr;

use dmux_wire::{GatewayId, Now};
use serde::{Deserialize, Serialize};

use super::{Twin, inner_all};
use crate::attachment::{self, Attachments};
pub use crate::model::*;
#[doc(hidden)]
pub use crate::model::{
    MAX_QUARANTINED_MLIS as MAX_RESTING, MLI_QUARANTINE_MS as MLI_REST_MS, ReleasedMetalink as Went,
};
use crate::registration::{self, ProposalFailed, Registrar};
use crate::{model as inner, twin};

twin! {
    /// The reason why a command changed nothing.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    enum Refusal of inner {
        UnknownGateway(a: GatewayId), TooManyGateways(a: usize), BadGateway { gateway: GatewayId, why: String },
        AddressTaken { address: Ipv4Addr, by: GatewayId }, GatewayInUse { gateway: GatewayId, registrations: usize },
        TooManyRegistrations(a: usize), TooManyDestinations(a: usize), BadRegistration(a: String),
        StaleSequence { have: u64, got: u64 }, NotOwner(a: GatewayId), NoSuchRegistration,
        ConfigVersion { have: u64, got: u64 }, BadConfig(a: String), TooManyBuckets(a: usize), Revoked(a: Fingerprint),
        BadRevocation(a: String), TooManyRevocations(a: usize),
        GatewayHasAccessLinks { gateway: GatewayId, links: usize }, BadMetanet(a: String), TooManyMetanets(a: usize),
        NoSuchMetanet, MetanetInUse { metalinks: usize }, BadAccessLink(a: String), TooManyAccessLinks(a: usize),
        NoSuchAccessLink, AccessLinkInUse { metalinks: usize }, BelowPromised { promised: u64, to_one_endpoint: u64 },
        BadClaim(a: String), NotAdmitted(a: String), NoRoom { limit: Limit, fits: u64, retry_at: Option<u64> },
        TooManyMetalinks(a: usize), MlisRest { retry_at: u64 }, NoSuchMetalink, LeaseEnded { at: u64 },
        Yields { until: u64 }, NotProgrammed(a: String), GatewayTaken { gateway: GatewayId, node: NodeId },
        BadGroup(a: String), TooManyGroups(a: usize), NoSuchGroup, BadPrefix(a: String),
    }
}

twin! {
    /// The reply to a command.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(from = "inner::Reply", into = "inner::Reply")]
    enum Reply of inner {
        Done, Claimed { epoch: u64 }, Registered { router: RouterIndex }, Refused(a: Refusal),
        Revoked { registrations: u32, metalinks: u32 }, Metalink { mli: Mli, cell: Cell, rate: u64, until: u64 },
        Each(a: Vec<Reply>),
    }
}

twin! {
    /// A changed item. Names the item only: the new value is in the model, and the reader has the old one.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    enum Change of inner {
        Registration(a: RegistrationKey), Gateway(a: GatewayId), Owner(a: GatewayId),
        Latency(a: GatewayId, b: GatewayId), Config, Coordinate(a: GatewayId), SharedMlis, Metalink(a: MetalinkId),
        AccessLinks(a: GatewayId), Group(a: GroupAddress),
    }
}

twin! { Vec<Reply>, Vec<inner::Reply>, |all| inner_all(&all), |all| Some(all.into_iter().map(Reply::from).collect()) }

impl From<inner::Reply> for Reply {
    fn from(reply: inner::Reply) -> Self {
        if let Some(released) = Twin::released(reply.clone()) {
            return released;
        }
        // The reply, or its refusal, was added after the release. `BadConfig` can carry any text.
        match reply.refusal() {
            Some(refusal) => Self::Refused(Refusal::BadConfig(refusal.to_string())),
            None => Self::Done,
        }
    }
}

impl From<Reply> for inner::Reply {
    fn from(reply: Reply) -> Self {
        reply.inner()
    }
}

impl Reply {
    /// The refusal, if the reply is one.
    pub fn refusal(&self) -> Option<&Refusal> {
        if let Self::Refused(refusal) = self { Some(refusal) } else { None }
    }

    /// Converts the reply to one that a format version supports.
    pub fn downgraded_to(self, level: Level) -> Self {
        inner::Reply::from(self).downgraded_to(level).into()
    }
}

impl From<peering::PeeringRefusal> for Refusal {
    fn from(refusal: peering::PeeringRefusal) -> Self {
        Self::BadConfig(refusal.text)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Twin::<inner::Refusal>::inner(self.clone()).fmt(f)
    }
}

impl std::error::Error for Refusal {}

impl Model {
    /// Applies the command at log index `index`. Pure, deterministic and idempotent.
    pub fn apply(&mut self, index: u64, command: &Command) -> Reply {
        self.apply_command(index, command).into()
    }

    /// The changes after log index `index`, without the kinds that [`Change`] lacks. `None` if the journal does not
    /// reach back that far.
    pub fn changes_since(&self, index: u64) -> Option<Vec<Change>> {
        Some(self.changes_after(index)?.into_iter().filter_map(Change::released).collect())
    }
}

type ProposalResult = Result<Reply, ProposalFailed>;

impl Registrar {
    /// Takes the outcome of a proposal.
    pub fn committed(
        &mut self,
        now: Now,
        token: registration::Token,
        reply: ProposalResult,
    ) -> Vec<registration::Effect> {
        self.on_committed(now, token, reply.map(Twin::inner))
    }
}

impl Attachments {
    /// Takes the outcome of a proposal.
    pub fn committed(
        &mut self,
        now: Now,
        model: &Model,
        token: attachment::Token,
        reply: ProposalResult,
    ) -> Vec<attachment::Effect> {
        self.on_committed(now, model, token, reply.map(Twin::inner))
    }
}
