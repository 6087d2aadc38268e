//! Records: the state of a group's members and gateways, stored in the switch for the next start of the controller.
//!
//! A hash of each new flow selects one of its group's *buckets*, entries of the table `group_bucket` that name a member
//! or another gateway. A *member* is a backend server. Members are not replicated, and buckets show neither weights nor
//! why a member has no bucket. So each member that differs from the default has a *record*: a further entry of that
//! table, which no hash selects. From the buckets and the records ([`read`]), a restarted controller plans the entries
//! that the switch has already.
//!
//! A record has no P4 action of its own. It reuses `to_member_by`, as it has since release 4118787, because an upgraded
//! controller must read the records of the previous one. The action's parameters for a second member hold the data:
//!
//! | parameter of `to_member_by` | member | other gateway |
//! | --- | --- | --- |
//! | `dst`, `dst_port`, `way` | as in its buckets | as in its buckets |
//! | `other` | [`MARK`], flags | [`MARK`], flags, number of members |
//! | `other_port` | weight | mean weight, as in [`Count`] |

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{
    AnyEntry, ForwardingMethod, GroupAction, GroupBucketAction, GroupBucketKey, MemberAction, MemberKey,
};

use super::count::Count;
use super::flow::Cell;
use super::{Share, Shares, tunnel_number};
use crate::model::{GroupAddress, Transport};

/// Distinguishes a record from a bucket: with it `other` is in 0.0.0.0/8, as no server is.
const MARK: u32 = 1 << 23;
/// Flags of both members and gateways. See [`Share`] and [`MemberFlags`].
const BACKUP: u32 = 1 << 22;
const SILENT: u32 = 1 << 21;
const SHEDDING: u32 = 1 << 20;
/// A gateway that does not answer, and only keeps its connections. Earlier releases read this as [`SILENT`].
const AWAITED: u32 = BACKUP | SILENT;
/// The number of a gateway's members.
const NUMBER: u32 = (1 << 20) - 1;
/// Further flags of a member.
const FAILING: u32 = 1;
const UNREACHABLE: u32 = 1 << 1;
const STOPPING: u32 = 1 << 2;
const CLOSED: u32 = 1 << 3;
const WAS_TRANSLATED: u32 = 1 << 4;
const MOVED: u32 = 1 << 5;

/// The state of a member beyond its [`Share`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemberFlags {
    /// The server reports that its health checks fail.
    pub is_failing: bool,
    /// The gateway's checks fail.
    pub is_unreachable: bool,
    /// The lease has ended.
    pub is_silent: bool,
    /// `dmux member` has ended, and may start again.
    pub is_stopping: bool,
    /// Its flows move to other members, while the group has serving members or backups.
    pub is_shedding: bool,
    /// An operator has ended its flows. It gets none, even if there is no other member.
    pub is_closed: bool,
    /// It has changed from SNAT to DSR, and its translated flows continue.
    pub was_translated: bool,
    /// It has joined at another gateway.
    pub has_moved: bool,
}

/// The flags of those members of a group that have any.
pub type FlagsByMember = BTreeMap<SocketAddrV4, MemberFlags>;

/// The count of a group's members, without those whose flows are closed.
pub(crate) fn reported_count(shares: &Shares, flags: &FlagsByMember) -> Count {
    if flags.is_empty() {
        return Count::weighted(shares);
    }
    let flags_of = |member: &SocketAddrV4| flags.get(member).copied().unwrap_or_default();
    let mut open = shares.clone();
    open.retain(|member, _| !flags_of(member).is_closed);
    Count::weighted(&open).with_shedding(open.keys().all(|member| flags_of(member).is_shedding))
}

/// The action of a record. `end` is the address and port of the member or gateway in the switch.
fn record(end: SocketAddrV4, way: ForwardingMethod, bits: u32, weight: u16) -> GroupBucketAction {
    GroupBucketAction::ToMemberBy {
        dst: *end.ip(),
        dst_port: end.port(),
        way,
        other: Ipv4Addr::from_bits(MARK | bits),
        other_port: weight,
        other_way: ForwardingMethod::Translated,
    }
}

/// The sum of the bits whose condition is true.
fn bits(flags: &[(u32, bool)]) -> u32 {
    flags.iter().filter(|(_, is_set)| *is_set).map(|(bit, _)| bit).sum()
}

/// The record of a member, unless a bucket says all about it.
pub(crate) fn of_member(
    group: GroupAddress,
    member: SocketAddrV4,
    share: Share,
    flags: MemberFlags,
    has_bucket: bool,
) -> Option<GroupBucketAction> {
    let is_default = share == (Share { direct: share.direct, ..Share::EQUAL }) && flags == MemberFlags::default();
    if is_default && has_bucket {
        return None;
    }

    let bits = bits(&[
        (BACKUP, share.backup),
        (SILENT, flags.is_silent),
        (SHEDDING, flags.is_shedding),
        (FAILING, flags.is_failing),
        (UNREACHABLE, flags.is_unreachable),
        (STOPPING, flags.is_stopping),
        (CLOSED, flags.is_closed),
        (WAS_TRANSLATED, flags.was_translated),
        (MOVED, flags.has_moved),
    ]);
    let way = if share.direct { ForwardingMethod::Direct } else { ForwardingMethod::Translated };
    Some(record(share.end(group, member), way, bits, share.weight))
}

/// The record of another gateway, unless a bucket says all about it. Number and weight of its members are stored only
/// if they affect the buckets (`is_weighted`), because they change often.
pub(crate) fn of_gateway(
    group: GroupAddress,
    gateway: Ipv4Addr,
    count: Count,
    is_weighted: bool,
    has_bucket: bool,
) -> Option<GroupBucketAction> {
    // The record describes the gateway's best members.
    let has_regular_members = count.members > 0;
    let (flags, number) = if has_regular_members {
        (0, count.members)
    } else if count.live_backups() > 0 {
        (BACKUP, count.live_backups())
    } else {
        (bits(&[(SILENT, true), (SHEDDING, count.is_shedding())]), count.silent())
    };
    let is_default = flags == 0 && !is_weighted;
    if is_default && has_bucket {
        return None;
    }

    let (number, weight) = if is_weighted { (number.min(NUMBER), count.weight_code()) } else { (1, 0) };
    let end = SocketAddrV4::new(gateway, tunnel_number(group));
    Some(record(end, ForwardingMethod::Proxy, flags | number, weight))
}

/// The record of a gateway that gets no new flows, because it does not answer.
pub(crate) fn of_awaited_gateway(group: GroupAddress, gateway: Ipv4Addr) -> GroupBucketAction {
    let end = SocketAddrV4::new(gateway, tunnel_number(group));
    let number = 1;
    let unknown_weight = 0;
    record(end, ForwardingMethod::Proxy, AWAITED | number, unknown_weight)
}

/// The address of the gateway, if the entry is a record of [`of_awaited_gateway`].
pub(super) fn awaited_gateway(entry: &AnyEntry) -> Option<Ipv4Addr> {
    let AnyEntry::GroupBucket(_, GroupBucketAction::ToMemberBy { dst, way, other, .. }) = *entry else { return None };
    let flags = other.to_bits() & !NUMBER;
    if way != ForwardingMethod::Proxy || flags != MARK | AWAITED {
        return None;
    }
    Some(dst)
}

/// A group as a switch has it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HeldGroup {
    pub members: BTreeMap<SocketAddrV4, (Share, MemberFlags)>,
    /// Other gateways with members, by their address.
    pub gateways: BTreeMap<Ipv4Addr, Count>,
}

/// Sources of knowledge about a member or gateway, the most exact first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// It has a record with these flags and this weight.
    Record { bits: u32, weight: u16 },
    /// It gets new flows of this gateway's clients.
    Bucket,
    /// It has an entry that only lets it keep its flows. Earlier releases write no records, so it is taken for a
    /// backup.
    Entry,
}

/// What one entry shows about a member or gateway.
struct Sighting {
    group: GroupAddress,
    /// The address and port of the member or gateway in the switch.
    end: SocketAddrV4,
    way: ForwardingMethod,
    evidence: Evidence,
}

impl HeldGroup {
    /// Adds a member or gateway, unless it is known.
    fn add(&mut self, sighting: Sighting) {
        let Sighting { group, end, way, evidence } = sighting;
        let (bits, weight) = match evidence {
            Evidence::Record { bits, weight } => (bits, weight),
            Evidence::Bucket => (0, 0),
            Evidence::Entry => (BACKUP, 0),
        };
        let has = |flag: u32| bits & flag != 0;

        if way == ForwardingMethod::Proxy {
            let number = (bits & NUMBER).max(1);
            let count = if has(SILENT) {
                Count::only_silent(number).with_shedding(has(SHEDDING))
            } else if has(BACKUP) {
                Count::live(0, number)
            } else {
                Count::live(number, 0)
            };
            self.gateways.entry(*end.ip()).or_insert(count.with_weight_code(weight));
            return;
        }

        let direct = way == ForwardingMethod::Direct;
        // A DSR member serves the group's own port.
        let member = if direct { SocketAddrV4::new(*end.ip(), group.address.port()) } else { end };
        let flags = MemberFlags {
            is_failing: has(FAILING),
            is_unreachable: has(UNREACHABLE),
            is_silent: has(SILENT),
            is_stopping: has(STOPPING),
            is_shedding: has(SHEDDING),
            is_closed: has(CLOSED),
            was_translated: has(WAS_TRANSLATED),
            has_moved: has(MOVED),
        };
        let share = Share { weight: weight.max(1), backup: has(BACKUP), direct, silent: false };
        self.members.entry(member).or_insert((share, flags));
    }
}

fn group_at(dst: Ipv4Addr, dst_port: u16, protocol: u8) -> Option<GroupAddress> {
    Some(GroupAddress { address: SocketAddrV4::new(dst, dst_port), transport: Transport::numbered(protocol)? })
}

/// The groups in a switch's entries, with their members and gateways.
pub(super) fn read<'a>(held: impl Iterator<Item = &'a AnyEntry>) -> BTreeMap<GroupAddress, HeldGroup> {
    let held: Vec<_> = held.collect();
    let index = GroupIndex::of(&held);

    let mut sightings = Vec::new();
    for entry in held {
        match *entry {
            AnyEntry::GroupBucket(key, action) => sightings.extend(index.read_bucket(key, action)),
            AnyEntry::Member(key, action) => sightings.extend(index.read_member(key, action)),
            _ => {}
        }
    }

    // The first sighting of a member counts, so the most exact ones come first.
    sightings.sort_by_key(|sighting| sighting.evidence);
    let mut groups: BTreeMap<GroupAddress, HeldGroup> = BTreeMap::new();
    for sighting in sightings {
        groups.entry(sighting.group).or_default().add(sighting);
    }
    groups
}

/// What the table `group` says about the entries of the other tables.
#[derive(Default)]
struct GroupIndex {
    /// The highest bucket that a hash can select.
    last_buckets: BTreeMap<GroupAddress, u16>,
    /// The groups by their [number](Cell::group_number), which is all that the table `member` has of them.
    by_number: HashMap<u16, BTreeSet<GroupAddress>>,
}

impl GroupIndex {
    fn of(held: &[&AnyEntry]) -> Self {
        let mut index = Self::default();
        for entry in held {
            let AnyEntry::Group(key, action) = **entry else { continue };
            let Some(group) = group_at(key.dst, key.dst_port, key.protocol) else { continue };
            let (GroupAction::ToMembers { mask, .. }
            | GroupAction::ToMembersBy { mask, .. }
            | GroupAction::ToCopies { mask, .. }) = action;
            index.last_buckets.insert(group, mask);
            index.by_number.entry(Cell::group_number(group)).or_default().insert(group);
        }
        index
    }

    /// Reads an entry of `group_bucket`: a bucket or a record.
    fn read_bucket(&self, key: GroupBucketKey, action: GroupBucketAction) -> Option<Sighting> {
        let group = group_at(key.dst, key.dst_port, key.protocol)?;
        let is_selected = self.last_buckets.get(&group).is_none_or(|last| key.bucket <= *last);
        let mut evidence = if is_selected { Evidence::Bucket } else { Evidence::Entry };

        let (end, way) = match action {
            GroupBucketAction::ToMember { dst, dst_port } => {
                (SocketAddrV4::new(dst, dst_port), ForwardingMethod::Translated)
            }
            GroupBucketAction::ToProxy { dst, number } => (SocketAddrV4::new(dst, number), ForwardingMethod::Proxy),
            GroupBucketAction::ToMemberBy { dst, dst_port, way, other, other_port, .. } => {
                let is_record = (MARK..2 * MARK).contains(&other.to_bits());
                if is_record {
                    evidence = Evidence::Record { bits: other.to_bits() & !MARK, weight: other_port };
                }
                (SocketAddrV4::new(dst, dst_port), way)
            }
        };
        Some(Sighting { group, end, way, evidence })
    }

    /// Reads an entry of `member`, which lets a member or gateway keep its flows.
    fn read_member(&self, key: MemberKey, action: MemberAction) -> Option<Sighting> {
        let groups = self.by_number.get(&key.group)?;
        // A number of two groups does not show which of them has the member.
        if groups.len() != 1 {
            return None;
        }

        let way = match action {
            MemberAction::KnownMember => ForwardingMethod::Translated,
            MemberAction::KnownProxy => ForwardingMethod::Proxy,
            MemberAction::KnownDirect => ForwardingMethod::Direct,
        };
        let end = SocketAddrV4::new(key.dst, key.dst_port);
        Some(Sighting { group: *groups.first()?, end, way, evidence: Evidence::Entry })
    }
}
