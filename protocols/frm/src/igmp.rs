//! Reports and queries of IGMPv2 and v3 (RFC 2236, 3376), and of MLDv1 and v2 (RFC 2710, 3810).
//!
//! A kernel announces the groups that its applications have joined in *reports*, and repeats them when a router sends a
//! *query*. Hosts and routers of FRM parse reports with [`records`], and hosts build the queries. MLD is IGMP for IPv6.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dmux_wire::checksum::Sum;

use crate::DropReason;
use crate::ip::{self, HOP_BY_HOP, ICMPV6, IGMP, Packet};

/// The destinations of general queries.
pub const ALL_SYSTEMS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 1);
pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The types of messages, which are their first byte.
const IGMP_QUERY: u8 = 0x11;
const IGMPV1_REPORT: u8 = 0x12;
const IGMPV2_REPORT: u8 = 0x16;
const IGMPV2_LEAVE: u8 = 0x17;
const IGMPV3_REPORT: u8 = 0x22;
const MLD_QUERY: u8 = 130;
const MLDV1_REPORT: u8 = 131;
const MLDV1_DONE: u8 = 132;
const MLDV2_REPORT: u8 = 143;
/// The place of the checksum in all messages.
const CHECKSUM: std::ops::Range<usize> = 2..4;
/// The place of the group in the messages of IGMPv1 and v2, and of MLDv1.
const IGMP_GROUP_AT: usize = 4;
const MLD_GROUP_AT: usize = 8;
/// The place of the number of records in the reports of IGMPv3 and MLDv2.
const RECORD_COUNT_AT: usize = 6;
/// Lengths of addresses.
const IPV4: usize = 4;
const IPV6: usize = 16;
/// The router alert option of IPv4 (RFC 2113), and hop-by-hop options with that of IPv6 (RFC 2711).
const ROUTER_ALERT: [u8; 4] = [0x94, 4, 0, 0];
const MLD_OPTIONS: [u8; 8] = [ICMPV6, 0, 5, 2, 0, 0, 1, 0];
/// Time within which a host's own kernel answers a query, ms. It is short, because the kernel is alone on its TUN
/// device, so there are no answers to spread out.
const MAX_RESPONSE_MS: u16 = 100;
/// Number of times that a host sends each change (QRV).
const ROBUSTNESS: u8 = 3;
/// Interval of queries, in seconds.
pub const QUERY_INTERVAL_S: u8 = 10;

/// The types of group records (RFC 3376 §4.2.12), and the reports of earlier versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The current state, as the answer to a query.
    IsInclude = 1,
    IsExclude = 2,
    /// A change of the mode.
    Include = 3,
    Exclude = 4,
    /// The host now wants these sources, or no longer wants them.
    Allow = 5,
    Block = 6,
    /// The reports of earlier versions name no sources, so they ask for all.
    Igmpv1Join,
    Igmpv2OrMldv1Join,
}

/// A group record of a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub change: Change,
    pub group: IpAddr,
    pub sources: Vec<IpAddr>,
}

/// Whether a packet is a message of IGMP or MLD. Routers never forward these.
pub fn is_control(packet: &Packet<'_>) -> bool {
    match packet.source {
        IpAddr::V4(_) => packet.protocol == IGMP,
        IpAddr::V6(_) => {
            packet.protocol == ICMPV6 && matches!(packet.payload, [MLD_QUERY..=MLDV1_DONE | MLDV2_REPORT, ..])
        }
    }
}

/// The records of a [control](is_control) packet. Those of earlier versions are translated (RFC 3376 §7.3.2).
pub fn records(packet: &Packet<'_>) -> Result<Vec<Record>, DropReason> {
    let message = packet.payload;
    let pseudo_header = match (packet.source, packet.destination) {
        (IpAddr::V6(from), IpAddr::V6(to)) => Sum::default().pseudo_v6(from, to, ICMPV6, message.len() as u32),
        _ => Sum::default(),
    };
    if pseudo_header.bytes(message).finish() != 0 {
        return Err(DropReason::Malformed);
    }

    // A leave is a change to the mode INCLUDE without sources.
    let records = match (packet.source, message.first().copied()) {
        (IpAddr::V4(_), Some(IGMPV1_REPORT)) => single_record::<IPV4>(Change::Igmpv1Join, message, IGMP_GROUP_AT),
        (IpAddr::V4(_), Some(IGMPV2_REPORT)) => {
            single_record::<IPV4>(Change::Igmpv2OrMldv1Join, message, IGMP_GROUP_AT)
        }
        (IpAddr::V4(_), Some(IGMPV2_LEAVE)) => single_record::<IPV4>(Change::Include, message, IGMP_GROUP_AT),
        (IpAddr::V4(_), Some(IGMPV3_REPORT)) => group_records::<IPV4>(message),
        (IpAddr::V6(_), Some(MLDV1_REPORT)) => single_record::<IPV6>(Change::Igmpv2OrMldv1Join, message, MLD_GROUP_AT),
        (IpAddr::V6(_), Some(MLDV1_DONE)) => single_record::<IPV6>(Change::Include, message, MLD_GROUP_AT),
        (IpAddr::V6(_), Some(MLDV2_REPORT)) => group_records::<IPV6>(message),
        _ => None,
    };
    records.ok_or(DropReason::Malformed)
}

/// The record for a message of an earlier version, which names one group of `N` bytes and no sources.
fn single_record<const N: usize>(change: Change, message: &[u8], group_at: usize) -> Option<Vec<Record>>
where
    IpAddr: From<[u8; N]>,
{
    let group: [u8; N] = *message.get(group_at..)?.first_chunk()?;
    Some(vec![Record { change, group: group.into(), sources: Vec::new() }])
}

/// The records in a report of IGMPv3 or MLDv2, whose addresses have `N` bytes. `None` if the report is truncated.
///
/// ```text
///  type (1) │ auxiliary words (1) │ number of sources (2) │ group │ sources │ auxiliary data
/// ```
fn group_records<const N: usize>(message: &[u8]) -> Option<Vec<Record>>
where
    IpAddr: From<[u8; N]>,
{
    let (count, mut rest) = message.get(RECORD_COUNT_AT..)?.split_first_chunk()?;
    let mut records = Vec::new();
    for _ in 0..u16::from_be_bytes(*count) {
        let (&[kind, auxiliary_words, high, low], body) = rest.split_first_chunk()?;
        let source_count = usize::from(u16::from_be_bytes([high, low]));
        let (addresses, after) = body.split_at_checked((1 + source_count) * N)?;
        rest = after.get(usize::from(auxiliary_words) * 4..)?;

        let change = match kind {
            1 => Change::IsInclude,
            2 => Change::IsExclude,
            3 => Change::Include,
            4 => Change::Exclude,
            5 => Change::Allow,
            6 => Change::Block,
            // Unknown types must be ignored.
            _ => continue,
        };
        let mut addresses = addresses.as_chunks::<N>().0.iter().copied().map(IpAddr::from);
        records.push(Record { change, group: addresses.next()?, sources: addresses.collect() });
    }
    Some(records)
}

/// The general queries of IGMPv3 and of MLDv2, for a host's own kernel.
pub fn queries() -> [Vec<u8>; 2] {
    // Hosts accept the unspecified source whatever their `rp_filter`.
    [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1).into()]
        .map(|from| query(from, None, MAX_RESPONSE_MS))
}

/// A query for a group of the sender's family, or for all.
pub fn query(from: IpAddr, group: Option<IpAddr>, response_ms: u16) -> Vec<u8> {
    // Both protocols end with the robustness, the interval, and the number of sources, which is 0.
    let tail = [ROBUSTNESS, QUERY_INTERVAL_S, 0, 0];
    let no_checksum = [0; 2];
    match from {
        IpAddr::V4(from) => {
            let (group, to) = match group {
                Some(IpAddr::V4(group)) => (group, group),
                _ => (Ipv4Addr::UNSPECIFIED, ALL_SYSTEMS),
            };
            let response_tenths = (response_ms / 100) as u8;
            let igmp = [&[IGMP_QUERY, response_tenths][..], &no_checksum, &group.octets(), &tail].concat();
            ip::ipv4(from, to, &ROUTER_ALERT, IGMP, &with_checksum(Sum::default(), igmp))
        }
        IpAddr::V6(from) => {
            let (group, to) = match group {
                Some(IpAddr::V6(group)) => (group, group),
                _ => (Ipv6Addr::UNSPECIFIED, ALL_NODES),
            };
            let reserved = [0; 2];
            let mld =
                [&[MLD_QUERY, 0][..], &no_checksum, &response_ms.to_be_bytes(), &reserved, &group.octets(), &tail]
                    .concat();
            let mld = with_checksum(Sum::default().pseudo_v6(from, to, ICMPV6, mld.len() as u32), mld);
            ip::ipv6(from, to, HOP_BY_HOP, &[&MLD_OPTIONS[..], &mld].concat())
        }
    }
}

/// An IGMPv3 report with one record, for simulations and benchmarks.
pub fn report(change: Change, group: Ipv4Addr, sources: &[Ipv4Addr]) -> Vec<u8> {
    let mut igmp = vec![0; RECORD_COUNT_AT];
    igmp[0] = IGMPV3_REPORT;
    igmp.extend(1_u16.to_be_bytes());

    let auxiliary_words = 0;
    igmp.extend([change as u8, auxiliary_words]);
    igmp.extend((sources.len() as u16).to_be_bytes());
    igmp.extend([group].iter().chain(sources).flat_map(Ipv4Addr::octets));

    let all_routers = Ipv4Addr::new(224, 0, 0, 22);
    ip::ipv4(Ipv4Addr::UNSPECIFIED, all_routers, &ROUTER_ALERT, IGMP, &with_checksum(Sum::default(), igmp))
}

fn with_checksum(pseudo_header: Sum, mut message: Vec<u8>) -> Vec<u8> {
    let checksum = pseudo_header.bytes(&message).finish();
    message[CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
    message
}
