//! Refusals: the reasons why the replicated state machine does not apply a command. Their texts go to operators,
//! routers and hosts, so most also name a remedy. The variants are in the order of their introduction, because their
//! numbers are stored.
//!
//! | term | meaning |
//! | --- | --- |
//! | registration | a protocol router's entry. Its *owner* is the gateway that receives the router's keepalives |
//! | set, bucket | the hash buckets that distribute the clients of one protocol and provider over its routers |
//! | metalink, MLI | the virtual link of a host (*endpoint*) with a promised rate, and its number |
//! | metanet | the network of one protocol, to which a metalink leads |
//! | access link | the ports of a LAN whose capacity metalinks share |
//! | claim, lease | the request for a metalink, and the time for which it is granted |
//! | machine, grant | a host that has joined by a token, and a role that it may have |

use std::net::Ipv4Addr;

use dmux_wire::units::counted;
use dmux_wire::{GatewayId, Rate};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::peering::PeeringRefusal;
use super::{Fingerprint, Limit, MAX_BUCKETS, NodeId};

/// The reason why a command changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Refusal {
    /// The gateway does not exist.
    #[error("gateway {} is not known to the cluster; start its controller so that it announces itself", .0.0)]
    UnknownGateway(GatewayId),
    /// The limit [`MAX_GATEWAYS`](super::MAX_GATEWAYS) is reached.
    #[error("the cluster holds {0} gateways already; remove one first")]
    TooManyGateways(usize),
    /// A field of the gateway is invalid.
    #[error("gateway {} cannot be accepted: {why}", .gateway.0)]
    BadGateway {
        gateway: GatewayId,
        /// The invalid field.
        why: String,
    },
    /// A different gateway has this address.
    #[error("address {address} belongs to gateway {} already", .by.0)]
    AddressTaken {
        address: Ipv4Addr,
        /// That gateway.
        by: GatewayId,
    },
    /// The gateway still has registrations.
    #[error(
        "gateway {} still has {registrations} registered routers; wait until other gateways adopt them or they expire",
        .gateway.0
    )]
    GatewayInUse { gateway: GatewayId, registrations: usize },
    /// All router indices are in use.
    #[error("all {0} router indices are in use; the registration is refused until one is free")]
    TooManyRegistrations(usize),
    /// All set ids are in use.
    #[error("all {0} (protocol, provider) sets are in use; the registration is refused until one is free")]
    TooManyDestinations(usize),
    /// A field of the registration is invalid.
    #[error("the registration cannot be accepted: {0}")]
    BadRegistration(String),
    /// The sequence number is not higher than the known one: a replay, or a message that arrived late.
    #[error("sequence {got} is not higher than the last one, {have}: the message was replayed or arrived late")]
    StaleSequence {
        /// The known number.
        have: u64,
        got: u64,
    },
    /// The registration belongs to this other gateway.
    #[error("the registration is owned by gateway {} now", .0.0)]
    NotOwner(GatewayId),
    /// There is no such registration.
    #[error("no such registration; the router has to register again")]
    NoSuchRegistration,
    /// The configuration was changed in between.
    #[error("configuration version {got} does not follow version {have}; read the current one and try again")]
    ConfigVersion {
        /// The current version.
        have: u64,
        /// The proposed version.
        got: u64,
    },
    /// The configuration is invalid.
    #[error("the configuration cannot be accepted: {0}")]
    BadConfig(String),
    /// All destinations together would need more buckets than the switches have.
    #[error(
        "{0} buckets for clients are too many; {MAX_BUCKETS} fit, or half of the smallest switch's table: give some protocols fewer, or serve fewer destinations"
    )]
    TooManyBuckets(usize),
    /// The key of a certificate that authorises the registration or metalink is revoked.
    #[error("a key is revoked; get a certificate with another one than {0}")]
    Revoked(Fingerprint),
    /// A field of the revocation is invalid.
    #[error("the revocation cannot be accepted: {0}")]
    BadRevocation(String),
    /// The limit [`MAX_REVOCATIONS`](super::MAX_REVOCATIONS) is reached.
    #[error(
        "{0} keys are revoked already; remove revoked machines with `dmux machine remove`, or undo the revocations of \
         other keys whose certificates have expired"
    )]
    TooManyRevocations(usize),
    /// The gateway still has access links.
    #[error("gateway {} has {}, which must be removed first", .gateway.0, counted(.links, "access link"))]
    GatewayHasAccessLinks { gateway: GatewayId, links: usize },
    /// A field of the metanet is invalid.
    #[error("the metanet cannot be accepted: {0}")]
    BadMetanet(String),
    /// The limit [`MAX_METANETS`](super::MAX_METANETS) is reached.
    #[error("there are {0} metanets already; delete one first")]
    TooManyMetanets(usize),
    /// The metanet does not exist.
    #[error("there is no such metanet; `dmux get metanets` lists all")]
    NoSuchMetanet,
    /// The metanet still has metalinks.
    #[error("the metanet has {}, which must be removed first", counted(.metalinks, "metalink"))]
    MetanetInUse { metalinks: usize },
    /// A field of the access link is invalid.
    #[error("the access link cannot be accepted: {0}")]
    BadAccessLink(String),
    /// The limit [`MAX_ACCESS_LINKS`](super::MAX_ACCESS_LINKS) is reached.
    #[error("the gateway has {0} access links already; remove one first")]
    TooManyAccessLinks(usize),
    /// The access link does not exist.
    #[error("the gateway has no such access link; `dmux get access-links` lists all")]
    NoSuchAccessLink,
    /// The access link still has metalinks.
    #[error("the access link has {}, which must be removed first", counted(.metalinks, "metalink"))]
    AccessLinkInUse { metalinks: usize },
    /// The new capacity is below what the access link has promised.
    #[error(
        "{} of the access link are promised, up to {} to one endpoint; give at least that, or adjust metalinks first",
        rate(.promised),
        rate(.to_one_endpoint)
    )]
    BelowPromised {
        /// Sum of all promised rates, in bit/s.
        promised: u64,
        /// The highest sum of one endpoint, in bit/s.
        to_one_endpoint: u64,
    },
    /// A field of the claim is invalid.
    #[error("the claim cannot be accepted: {0}")]
    BadClaim(String),
    /// The metanet's policy does not admit the endpoint.
    #[error("the metanet does not admit the endpoint automatically: {0}")]
    NotAdmitted(String),
    /// There is not enough capacity for the rate.
    #[error("the rate is more {limit}; {} would fit{}", rate(.fits), later(.retry_at))]
    NoRoom {
        limit: Limit,
        /// The highest rate that would be granted now, in bit/s; 0 if none.
        fits: u64,
        /// For long-term claims: when the short-term leases that yield have ended, in ms since the Unix epoch. The
        /// capacity is reserved for a repeated claim at that time.
        retry_at: Option<u64>,
    },
    /// All cells of the gateway are in use, or the cluster has the maximum number of metalinks.
    #[error("the maximum of {0} metalinks is in use; the claim is refused until one is free")]
    TooManyMetalinks(usize),
    /// Too many MLIs of recently removed metalinks are quarantined.
    #[error("too many MLIs of removed metalinks are in quarantine; try again later")]
    MlisRest {
        /// End of the next quarantine, in ms since the Unix epoch.
        retry_at: u64,
    },
    /// The metalink does not exist.
    #[error("there is no such metalink; it was revoked, or its lease has ended")]
    NoSuchMetalink,
    /// The lease has ended.
    #[error("the metalink's lease has ended; claim it anew")]
    LeaseEnded {
        /// End of the lease, in ms since the Unix epoch.
        at: u64,
    },
    /// The lease is not renewed, because a long-term claim needs the capacity.
    #[error("the lease yields to a long-term claim: it is neither renewed nor raised, and holds until its end")]
    Yields {
        /// End of the lease, in ms since the Unix epoch.
        until: u64,
    },
    /// The claim was rolled back, because the switch could not be programmed.
    #[error("the gateway could not program its switch for the claim, and rolled it back: {0}")]
    NotProgrammed(String),
    /// The gateway belongs to a different node until it is transferred.
    #[error("gateway {} belongs to node {node}; `dmux gateway hand-over` gives it to another", .gateway.0)]
    GatewayTaken {
        gateway: GatewayId,
        /// That node.
        node: NodeId,
    },
    /// A field of the anycast group is invalid.
    #[error("the group cannot be accepted: {0}")]
    BadGroup(String),
    /// The limit [`MAX_GROUPS`](super::MAX_GROUPS) is reached.
    #[error("there are {0} groups already; delete one first")]
    TooManyGroups(usize),
    /// The group does not exist.
    #[error("there is no such group; `dmux get groups` lists all")]
    NoSuchGroup,
    /// A field of the anycast prefix is invalid.
    #[error("the prefix cannot be accepted: {0}")]
    BadPrefix(String),
    #[error(transparent)]
    Peering(#[from] PeeringRefusal),
    #[error(transparent)]
    Machine(#[from] super::machines::MachineRefusal),
    #[error("there are {0} filters already; remove one, or join some in a shorter prefix")]
    TooManyFilters(usize),
    /// No joined machine has the key.
    #[error("there is no such machine; `dmux get machines` lists all")]
    NoSuchMachine,
    /// The machine runs the only gateway.
    #[error(
        "this machine is the last gateway, so it cannot be removed; to end the network, run `dmux leave --force` on it"
    )]
    LastGateway,
    /// The key is that of a removed machine.
    #[error("this machine was removed, which cannot be undone; it can join again with a new key and a new token")]
    MachineRemoved,
    /// The machine would have no grant left.
    #[error(
        "this group is the machine's last grant, so nothing is changed; remove the machine with `dmux machine remove`"
    )]
    LastGrant,
    /// As [`NoRoom`](Self::NoRoom), for the capacity that all access links of the gateway share.
    #[error("the rate is more than the gateway's uplink has left for metalinks; {} would fit{}", rate(.fits), later(.retry_at))]
    NoRoomOnUplink { fits: u64, retry_at: Option<u64> },
    /// A renewal has removed the metalink, because the metanet's policy has changed.
    #[error(
        "the metanet no longer admits the endpoint automatically, so its metalink has ended; its owner may grant one"
    )]
    NoLongerAdmitted,
    /// The limit for the entries of users' tables is reached.
    #[error("the cluster has {0} entries of your own tables already; remove some, or join them by prefixes or masks")]
    TooManyEntries(usize),
    #[error("the entry takes more than {0} bytes; give its table shorter names, or fewer fields")]
    EntryTooLarge(usize),
}

fn rate(bits: &u64) -> Rate {
    Rate(*bits)
}

fn later(retry_at: &Option<u64>) -> &'static str {
    match retry_at {
        Some(_) => "; short-term leases yield to this claim, so repeat it when they have ended",
        None => "",
    }
}
