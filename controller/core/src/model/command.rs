//! Commands of the replicated state machine, and their replies. A controller proposes a command to Raft, and each
//! controller applies it in `apply.rs`. The variants are in the order of their introduction, because their numbers are
//! stored.
//!
//! | term | meaning |
//! | --- | --- |
//! | gateway, node | a switch with its controller, and that controller's membership in Raft |
//! | registration | a protocol router's entry. Its *owner* is the gateway that receives the router's keepalives |
//! | penalty | what a router gets for leaving or changing. With too much of it the router is suppressed (RFC 2439) |
//! | metalink, MLI | a host's virtual link with a promised rate, and its number |
//! | access link | the ports of a LAN whose capacity metalinks share |
//! | metanet | the network of one protocol, to which a metalink leads |
//! | group, member | a load-balanced anycast address and port, and one of its backend servers |
//! | dmux-prefix | the anycast prefix that all gateways announce |
//! | peer | another operator's cluster |
//! | machine | a host that has joined by a token. Its *grants* say what it may be |
//! | level | the format version that all controllers of the cluster support |

use std::net::SocketAddrV4;

use dmux_wire::GatewayId;
use dmux_wire::internal::{AnyPrefix, GatewayHost, Ipv6Prefix};
use serde::{Deserialize, Serialize};

use super::certified::Certified;
use super::filters::Service;
use super::format::encode;
use super::machines::invitations::TokenMaker;
use super::machines::{MachineChange, MachineInvitation};
use super::peering::{PeeringChange, SignedRegistration};
use super::user_entries::{EntryId, Resource, UserEntry};
use super::{
    AccessLink, AnycastPrefix, Cell, Claim, Config, Destination, Fingerprint, Gateway, Group, GroupAddress, Ipv4Prefix,
    LatencySample, Level, LinkKey, MetalinkId, Metanet, Mli, NodeId, Refusal, Registration, RegistrationKey,
    RouterIndex,
};
use crate::coordinates::Coordinate;

/// A change of the replicated state. `at` is the proposer's time in ms since the Unix epoch, because the state machine
/// has no clock. Commands are idempotent, so a proposal with an unknown outcome may be repeated.
/// `format` has the rules for changes of this type, [`Reply`] and [`Refusal`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Command {
    /// Adds or replaces a gateway.
    PutGateway { at: u64, gateway: Gateway },
    /// Removes a gateway that owns no registration.
    RemoveGateway { at: u64, gateway: GatewayId },
    /// Makes `node` the only writer of the gateway's switch, with an epoch above all earlier ones.
    ClaimSwitch {
        at: u64,
        gateway: GatewayId,
        node: NodeId,
        /// A random number of this claim, drawn again after each restart of the claimant. A repeated (node, claim) gets
        /// the same epoch again.
        claim: u64,
    },
    /// Adds a registration, or replaces one with a lower `sequence`.
    Register {
        at: u64,
        /// The registration, with the gateway that received it.
        registration: Registration,
    },
    /// Removes a registration at the router's request.
    Deregister {
        at: u64,
        key: RegistrationKey,
        /// The signed sequence number of the request.
        sequence: u64,
    },
    /// Removes a registration because its gateway received no keepalive for too long.
    Expire {
        at: u64,
        key: RegistrationKey,
        /// The gateway that reports the expiry. Refused if the registration has a different owner by then.
        gateway: GatewayId,
        /// The highest signed sequence number that the gateway received; messages up to it cannot register the router
        /// again. Refused if the registration's own number is higher.
        sequence: u64,
    },
    /// Moves a registration to the gateway that receives the router's keepalives.
    Adopt {
        at: u64,
        key: RegistrationKey,
        /// The new owner.
        gateway: GatewayId,
        /// The signed sequence number of the received message.
        sequence: u64,
    },
    /// Records round trips and losses that a gateway measured to other gateways. Insignificant changes are ignored.
    RecordLatencies {
        at: u64,
        /// The measuring gateway.
        from: GatewayId,
        /// One sample for each other gateway.
        samples: Vec<LatencySample>,
    },
    /// Replaces the configuration, if its version is the current one plus one.
    PutConfig { at: u64, config: Config },
    /// Starts or ends an operator's draining of a router: it keeps its clients and gets no new ones. In effect until it
    /// is cancelled or the registration ends, regardless of the router's requests.
    Drain {
        at: u64,
        key: RegistrationKey,
        /// `true` starts draining, `false` cancels it.
        draining: bool,
    },
    /// Records round trips between routers and their gateway. Insignificant changes are ignored, and so are routers
    /// that have a different owner by then.
    RecordRouterRtts {
        at: u64,
        gateway: GatewayId,
        /// Router and round trip in µs.
        samples: Vec<(RegistrationKey, u32)>,
    },
    /// Records a gateway's network coordinate, from which other gateways estimate their distance.
    RecordCoordinate { at: u64, from: GatewayId, coordinate: Coordinate },
    /// Revokes a key: removes the registrations and metalinks that depend on it, and refuses later ones. From
    /// format version 25 on, it also ends the invitations whose tokens the holder of the key may have.
    Revoke {
        at: u64,
        /// The key of a router's or a provider's certificate.
        fingerprint: Fingerprint,
        /// The operator's note, such as the key's holder and the reason.
        note: String,
    },
    /// Undoes a revocation.
    Unrevoke {
        at: u64,
        /// The revoked key.
        fingerprint: Fingerprint,
    },
    /// Adds a metanet, or replaces its name and policy.
    PutMetanet { at: u64, metanet: Metanet },
    /// Removes a metanet that has no metalinks.
    RemoveMetanet { at: u64, metanet: Destination },
    /// Adds an access link, or replaces its capacity limits. Refused if they are below what is promised.
    PutAccessLink {
        at: u64,
        /// The access link.
        link: AccessLink,
    },
    /// Removes an access link that has no metalinks.
    RemoveAccessLink { at: u64, link: LinkKey },
    /// Claims a metalink: checks policy and capacity, and grants it with numbers and a lease, or refuses it. A claimant
    /// that already has the metalink keeps its numbers and gets the rate and lease of the new claim.
    ClaimMetalink {
        /// The start of the lease.
        at: u64,
        claim: Claim,
    },
    /// Renews the leases of metalinks, each independently: [`Reply::Each`]. Batched, because each of thousands of
    /// leases is renewed several times. From format version 27 on, a metalink that its metanet's policy has admitted is
    /// lowered or removed if the policy has changed.
    RenewMetalinks {
        /// Refused if the lease has ended by then.
        at: u64,
        /// At most [`MAX_RENEWALS`] metalinks.
        metalinks: Vec<MetalinkId>,
    },
    /// Changes a metalink's rate at its metanet's request. The end of its lease stays the same.
    AdjustMetalink {
        /// Refused if the lease has ended by then.
        at: u64,
        metalink: MetalinkId,
        /// The new rate in each direction, in bit/s.
        rate: u64,
    },
    /// Removes a metalink and quarantines its MLI.
    ReleaseMetalink { at: u64, metalink: MetalinkId },
    /// Removes a gateway's metalinks with ended leases. Proposed by the gateway's own controller.
    EndLeases { at: u64, gateway: GatewayId },
    /// Rolls back a claim or adjustment that a gateway's switch cannot be programmed for: removes the metalink, or
    /// restores the rate that the switch still has. Ignored if the metalink was claimed or adjusted since.
    GiveMetalinkBack {
        at: u64,
        metalink: MetalinkId,
        /// The request number of the claim.
        request: u64,
        /// The metalink's rate in the state, in bit/s.
        rate: u64,
        /// The rate that the switch still has, in bit/s, if it refused only a change.
        held: Option<u64>,
        /// The reason, for display; cut to [`MAX_GIVE_BACK_REASON`](super::MAX_GIVE_BACK_REASON) bytes.
        why: String,
    },
    /// Raises the format version. The store proposes it once all controllers support that version.
    RaiseLevel {
        /// The new version. The current one, or a lower one, changes nothing.
        level: Level,
    },
    /// Transfers a gateway to a different node, at an operator's request, or because the node replaces one that has
    /// left the cluster.
    HandOver {
        at: u64,
        gateway: GatewayId,
        /// The current node.
        from: NodeId,
        /// The new node.
        to: NodeId,
    },
    /// Clears a router's dampening penalty, which ends its suppression.
    ClearPenalty { at: u64, key: RegistrationKey },
    /// As [`Expire`](Self::Expire), but without a penalty, because the network or the gateway may be the cause.
    ExpireExcused {
        at: u64,
        key: RegistrationKey,
        /// The gateway that reports the expiry.
        gateway: GatewayId,
        /// The highest signed sequence number that the gateway received.
        sequence: u64,
    },
    /// As [`Adopt`](Self::Adopt), but without a penalty, because one of the two gateways had an outage. A later move
    /// back has no penalty either.
    AdoptExcused {
        at: u64,
        key: RegistrationKey,
        /// The new owner.
        gateway: GatewayId,
        /// The signed sequence number of the received message.
        sequence: u64,
    },
    /// Adds an anycast group, or replaces its name and policy.
    PutGroup { at: u64, group: Group },
    /// Removes a group, which ends the membership of its members.
    RemoveGroup { at: u64, group: GroupAddress },
    /// Adds a scope: the members of `to` serve these clients of `group`.
    PutScope { at: u64, group: GroupAddress, clients: Ipv4Prefix, to: GroupAddress },
    /// Removes a scope, so that the group's own members serve these clients again.
    RemoveScope { at: u64, group: GroupAddress, clients: Ipv4Prefix },
    /// Adds an anycast prefix that some of the gateways announce, or changes it.
    PutPrefix { at: u64, prefix: AnycastPrefix },
    /// Removes such a prefix. Addresses in the dmux-prefix are announced by all gateways again.
    RemovePrefix { at: u64, prefix: Ipv4Prefix },
    /// Starts or ends the draining of a gateway: it withdraws its anycast prefixes, so that clients use other gateways.
    DrainGateway {
        at: u64,
        gateway: GatewayId,
        /// `true` starts draining, `false` ends it.
        draining: bool,
    },
    /// Starts or ends an operator's draining of a group's member, at any gateway where it joins: it keeps its flows,
    /// and gets new ones only while the group has no other members.
    DrainMember {
        at: u64,
        group: GroupAddress,
        member: SocketAddrV4,
        /// `true` starts draining, `false` ends it.
        draining: bool,
    },
    /// Sets the weight of a group's member, in place of the one with which the server joins.
    SetMemberWeight {
        at: u64,
        group: GroupAddress,
        member: SocketAddrV4,
        /// At least 1. `None` restores the server's own weight.
        weight: Option<u16>,
    },
    /// As [`Register`](Self::Register), with the router's signed request, which peers verify.
    #[doc(hidden)]
    RegisterSigned { at: u64, registration: Registration, signed: Box<SignedRegistration> },
    /// Changes the peers or their imports.
    #[doc(hidden)]
    Peering { at: u64, change: Box<PeeringChange> },
    /// Changes the machines or their invitations.
    #[doc(hidden)]
    Machines { at: u64, change: Box<MachineChange> },
    /// Allows or denies some clients of a service. `None` removes the filter.
    #[doc(hidden)]
    SetFilter { at: u64, service: Service, clients: AnyPrefix, is_allowed: Option<bool> },
    /// Gives a group all ports from its own to this one.
    SetLastPort { at: u64, group: GroupAddress, last_port: u16 },
    /// Sets the IPv6 prefix of all gateways, or removes it.
    #[doc(hidden)]
    SetIpv6Prefix { at: u64, prefix: Option<Ipv6Prefix> },
    /// Gives the groups at an IPv4 address an IPv6 address, or removes it.
    SetIpv6Address { at: u64, twin: std::net::Ipv4Addr, address: Option<std::net::Ipv6Addr> },
    /// Sets the scope of some IPv6 clients, or removes it.
    #[doc(hidden)]
    SetIpv6Scope { at: u64, group: GroupAddress, clients: Ipv6Prefix, to: Option<GroupAddress> },
    /// Adds an invitation for machines, and records who has made it. `id` is the hash of the token's secret.
    #[doc(hidden)]
    InviteMachine { at: u64, id: Fingerprint, invitation: MachineInvitation, maker: Box<TokenMaker> },
    /// Removes a joined machine for good, with its gateway and the tokens that it may have: [`Reply::Revoked`].
    #[doc(hidden)]
    RemoveMachine { at: u64, key: Fingerprint },
    /// Takes the grant of one anycast group from a joined machine, with the tokens by which it could get the grant
    /// back.
    #[doc(hidden)]
    WithdrawGroup { at: u64, key: Fingerprint, group: GroupAddress },
    /// Sets the maximum sum of the rates of a gateway's metalinks in bit/s, or removes it. Proposed by the gateway's
    /// own controller. Existing metalinks do not change.
    #[doc(hidden)]
    SetUplinkCapacity { at: u64, gateway: GatewayId, capacity: Option<u64> },
    /// Registers a router or claims a metalink, and records the key of the CA that has certified it.
    #[doc(hidden)]
    Certified { at: u64, authority: Fingerprint, change: Box<Certified> },
    /// Records the IPv6 addresses of a gateway's machine. Proposed by the gateway's own controller.
    #[doc(hidden)]
    PutGatewayHost { at: u64, gateway: GatewayId, host: GatewayHost },
    /// Adds or replaces an entry of a user's table, meter or multicast group.
    #[doc(hidden)]
    PutUserEntry { id: EntryId, entry: Box<UserEntry> },
    /// Removes such an entry.
    #[doc(hidden)]
    RemoveUserEntry { id: EntryId },
    /// Records that a gateway's switch has none of the entries that were removed from a resource up to `revision`.
    /// Proposed by the gateway's own controller.
    #[doc(hidden)]
    ConfirmEmptied { gateway: GatewayId, resource: Resource, revision: u64 },
}

impl PeeringChange {
    /// The command with this change and time stamp.
    pub fn at(self, at: u64) -> Command {
        Command::Peering { at, change: Box::new(self) }
    }
}

/// Maximum leases renewed by one command, so that it and its reply stay far below the maximum command size.
pub const MAX_RENEWALS: usize = 1024;

/// The reply to a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command has taken effect, by this or an earlier application.
    Done,
    /// The claimant may write to the switch, under this epoch.
    Claimed {
        /// The upper half of the P4Runtime election id.
        epoch: u64,
    },
    /// The router is registered.
    Registered {
        /// Its index in every switch's `router` table.
        router: RouterIndex,
    },
    /// Nothing was changed.
    Refused(Refusal),
    /// The key is revoked.
    Revoked {
        /// Number of registrations that were removed.
        registrations: u32,
        metalinks: u32,
    },
    /// The metalink is granted.
    Metalink {
        /// The MLI, unique at the gateway.
        mli: Mli,
        /// The counter cell in the gateway's switch.
        cell: Cell,
        /// Maximum rate in each direction, in bit/s.
        rate: u64,
        /// End of the lease, in ms since the Unix epoch.
        until: u64,
    },
    /// One reply for each item of the command, in order.
    Each(Vec<Reply>),
}

impl Reply {
    /// [`Reply::Revoked`] with these counts.
    pub(super) fn revoked(registrations: usize, metalinks: usize) -> Self {
        Self::Revoked {
            registrations: u32::try_from(registrations).unwrap_or(u32::MAX),
            metalinks: u32::try_from(metalinks).unwrap_or(u32::MAX),
        }
    }

    /// The refusal, if the reply is one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Converts the reply to one that a format version supports: a later refusal keeps only its text.
    pub fn downgraded_to(self, level: Level) -> Self {
        if level == Level::NEWEST || encode(&self, level, Vec::new()).is_ok() {
            return self;
        }
        if let Self::Refused(Refusal::Peering(refusal)) = self {
            return Self::Refused(Refusal::BadConfig(refusal.text));
        }
        // Every version has `BadConfig` and `BadClaim`, which can carry any text.
        let why = self.refusal().map_or_else(|| format!("{self:?}"), Refusal::to_string);
        Self::Refused(Refusal::BadClaim(why))
    }
}
