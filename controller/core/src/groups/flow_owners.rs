//! What the controller does with the flow cells that it has read from its switch. A *cell* is an element of the
//! switch's registers, and pins one flow of an anycast group to a member (a backend server), or to another gateway that
//! has members.
//!
//! - [`UsedCells::records`] restores these members and gateways after a restart of the switch, which has kept its flows
//!   but not its tables.
//! - [`UsedCells::idlest`] chooses the connections to end when the table is nearly full.
//! - [`EndedFlow`] tells both ends of a TCP connection that the controller has cleared its cell.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::ops::Bound;
use std::time::Duration;

use dmux_tables::internal::{AnyEntry, GroupBucketAction, GroupBucketKey, MemberKey};
use dmux_wire::internal::{Tcp, TcpSegment};
use dmux_wire::ipv4::TCP;
use dmux_wire::{Ipv4, Ipv6};

use super::census::{CellUse, UsedCells};
use super::flow::{MAX_LIFETIME, TICK_BITS};
use super::records::{self, MemberFlags};
use super::{Cell, Count, Share, tunnel_number};
use crate::arp_icmp::{Outgoing, icmpv6};
use crate::model::ipv6::Ipv6View;
use crate::model::{GroupAddress, Model, Transport};

/// Percentage of the TCP cells in use from which new flows begin to find none of their 16 cells free, and the
/// percentage that is left after the idlest flows are ended.
const FULL_PERCENT: u64 = 90;
const RELIEVED_PERCENT: u64 = 85;
/// Flows with a packet in the last minute are never ended for others. The switch notes packets only every 15 s.
const MIN_IDLE: Duration = Duration::from_secs(75);

/// The members and gateways that a switch's flows lead to, as *records*: the table entries from which a starting
/// controller restores them (`groups/records.rs`). All are marked silent, so they keep their flows, and get new ones
/// only as a last resort.
#[derive(Debug, Default)]
pub struct KeptRecords {
    pub members: Vec<AnyEntry>,
    pub gateways: Vec<AnyEntry>,
}

/// How the flows of a server reach it.
#[derive(Debug, Clone, Copy, Default)]
struct ForwardingMethods {
    /// By direct server return (DSR), in a tunnel.
    direct: bool,
    /// With the gateway's address as their source (SNAT).
    translated: bool,
}

/// An established TCP connection whose cell is cleared. Its ends do not know that yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndedFlow {
    pub client: SocketAddr,
    index: usize,
    cell: Cell,
}

impl CellUse {
    /// Whether so many cells are in use that new flows may find none.
    pub fn is_full(&self) -> bool {
        self.used * 100 > self.all * FULL_PERCENT
    }
}

/// The entry of the table `member` that a flow needs.
pub fn member_key(cell: &Cell) -> MemberKey {
    let member = cell.member();
    MemberKey { dst: *member.ip(), dst_port: member.port(), group: cell.serving_group().unwrap_or(0) }
}

/// An entry of `group_bucket` with a record as its action.
fn record(group: GroupAddress, action: GroupBucketAction) -> AnyEntry {
    let key = GroupBucketKey {
        dst: *group.address.ip(),
        protocol: group.transport.number(),
        dst_port: group.address.port(),
        bucket: 0,
    };
    (key, action).into()
}

impl UsedCells {
    /// The cells of flows that have neither ended nor expired. Without the switch's time, expired flows count too.
    pub fn open(&self, clock_us: Option<u64>) -> impl Iterator<Item = &(usize, Cell)> {
        let has_expired = move |cell: &Cell| clock_us.is_some_and(|now| cell.left(now).is_none());
        self.cells.iter().filter(move |(_, cell)| !cell.has_ended() && !has_expired(cell))
    }

    /// The TCP flows to end because the table is full, the idlest first.
    pub fn idlest(&self, clock_us: u64) -> Vec<(usize, Cell)> {
        // The switch replaces half-open flows by itself. If they counted, a flood of forged SYNs would end real
        // connections.
        let mut flows: Vec<_> = self.open(Some(clock_us)).copied().collect();
        flows.retain(|(index, cell)| cell.flow(*index).group.transport == Transport::Tcp && !cell.is_half_open());
        let all = self.cells_per_transport();
        let used = flows.len() as u64;
        if !(CellUse { used, all }).is_full() {
            return Vec::new();
        }

        // Each packet renews the lifetime, so what is left of it shows the idle time. Other flows expire soon anyway.
        let left_when_idle = Duration::from_micros(u64::from(MAX_LIFETIME) << TICK_BITS) - MIN_IDLE;
        flows.retain(|(_, cell)| cell.is_established() && cell.left(clock_us) < Some(left_when_idle));
        flows.sort_by_key(|(_, cell)| cell.left(clock_us));
        let excess = used - all * RELIEVED_PERCENT / 100;
        flows.truncate(excess as usize);
        flows
    }

    /// The members and gateways that the open flows need.
    pub fn records(&self, model: &Model, clock_us: Option<u64>) -> KeptRecords {
        let mut by_number: BTreeMap<u16, Vec<GroupAddress>> = BTreeMap::new();
        for group in model.groups_from(Bound::Unbounded) {
            by_number.entry(Cell::group_number(group.address)).or_default().push(group.address);
        }
        let gateway_addresses: BTreeSet<_> = model.gateways().map(|gateway| gateway.unicast).collect();

        let mut servers: BTreeMap<(GroupAddress, SocketAddrV4), ForwardingMethods> = BTreeMap::new();
        let mut gateways = BTreeSet::new();
        for (index, cell) in self.open(clock_us).filter(|(_, cell)| !cell.is_closing()) {
            let addressed_group = cell.flow(*index).group;
            let number = cell.serving_group().unwrap_or(Cell::group_number(addressed_group));
            let with_number = by_number.get(&number).map_or(&[][..], Vec::as_slice);
            let Some(group) = serving_group(addressed_group, with_number) else { continue };

            let end = cell.member();
            // A tunnel has no port, so the cell has the group's number in its place.
            let is_tunnelled = end.port() == tunnel_number(group);
            if gateway_addresses.contains(end.ip()) {
                // With another number, the switch has only searched there for a flow that it did not know
                // (`search_number`). Such a flow must not keep the gateway.
                if is_tunnelled {
                    gateways.insert((group, *end.ip()));
                }
            } else if is_tunnelled {
                servers.entry((group, SocketAddrV4::new(*end.ip(), group.address.port()))).or_default().direct = true;
            } else {
                servers.entry((group, end)).or_default().translated = true;
            }
        }

        // The switch has lost its tables, so no other entry names these members and gateways.
        let has_bucket = false;
        let mut kept = KeptRecords::default();
        for ((group, server), ForwardingMethods { direct, translated }) in servers {
            let flags = MemberFlags { is_silent: true, was_translated: direct && translated, ..MemberFlags::default() };
            let action = records::of_member(group, server, Share { direct, ..Share::EQUAL }, flags, has_bucket);
            kept.members.extend(action.map(|action| record(group, action)));
        }
        for (group, gateway) in gateways {
            let is_weighted = false;
            let action = records::of_gateway(group, gateway, Count::only_silent(1), is_weighted, has_bucket);
            kept.gateways.extend(action.map(|action| record(group, action)));
        }
        kept
    }
}

/// The group that serves a flow, among those that have the number in its cell. It is the one that the client has
/// addressed, unless a scope sends the client to another group, or the group serves a range of ports.
fn serving_group(own: GroupAddress, with_number: &[GroupAddress]) -> Option<GroupAddress> {
    if with_number.contains(&own) {
        return Some(own);
    }
    with_number.iter().copied().find(|group| group.transport == own.transport)
}

impl EndedFlow {
    /// `None` for UDP, and for a connection that has not begun or is closing. For an IPv6 client, `client` is the IPv4
    /// address that stands in for it in the switch.
    pub fn of(index: usize, cell: Cell) -> Option<Self> {
        let flow = cell.flow(index);
        if flow.group.transport != Transport::Tcp || !cell.is_established() {
            return None;
        }
        Some(Self { client: flow.client.into(), index, cell })
    }

    /// The frames that make both ends learn of the end. `flow_address` is the gateway's first source address of flows.
    ///
    /// The gateway cannot send resets, because it knows no sequence numbers. But each end answers an acknowledgement
    /// outside its window (RFC 9293, 3.10.7.4), and that answer gets a reset. A server must not keep the connection,
    /// because the next client with this cell could continue it.
    pub fn prods(&self, model: &Model, flow_address: Ipv4Addr) -> Vec<Outgoing> {
        let group = self.cell.flow(self.index).group;
        let group_address: Option<IpAddr> = match self.client {
            SocketAddr::V4(_) => Some((*group.address.ip()).into()),
            SocketAddr::V6(_) => Ipv6View(model).address_of(*group.address.ip()).map(IpAddr::from),
        };
        let to_client =
            group_address.and_then(|from| acknowledgement((from, group.address.port()).into(), self.client));

        // Behind a tunnel, the connection is between the client and the group's address, and has no port of the
        // gateway. The cell then has the group's number in place of a port: inverted while the switch only searches for
        // the flow at another gateway.
        let mut server = self.cell.member();
        let number = self.cell.serving_group().unwrap_or(Cell::group_number(group));
        let is_tunnelled = server.port() == number || server.port() == !number;
        if is_tunnelled {
            return to_client.into_iter().collect();
        }
        // A group that serves a range of ports keeps the port that the client has addressed.
        let is_in_range_of_ports = number != Cell::group_number(group) && model.group(group).is_none();
        if is_in_range_of_ports {
            server.set_port(group.address.port());
        }

        let to_server = acknowledgement(Cell::source(self.index, flow_address).into(), server.into());
        to_server.into_iter().chain(to_client).collect()
    }
}

/// A TCP segment with only the ACK flag, and 0 as both sequence numbers.
fn acknowledgement(from: SocketAddr, to: SocketAddr) -> Option<Outgoing> {
    let header = Tcp { src_port: from.port(), dst_port: to.port(), flags: Tcp::ACK, ..Tcp::default() };
    let mut segment = Vec::new();
    TcpSegment { header, options: &[], payload: &[] }.emit(from.ip(), to.ip(), &mut segment).ok()?;

    match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => Some(Outgoing::routed(&Ipv4::new(from, to, TCP).packet(&segment).ok()?)),
        (IpAddr::V6(from), IpAddr::V6(to)) => icmpv6::routed(Ipv6::new(from, to, TCP), segment),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::Ethernet;

    use super::*;
    use crate::groups::flow::HALF_OPEN;
    use crate::groups::flow::{FLOWS_PER_ADDRESS, PORT_CELLS};
    use crate::model::{Command, Group, GroupPolicy};

    const WEB: &str = "198.51.100.20:80/tcp";
    const CLIENT: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 1), 5001);
    const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 7), 8080);
    const GATEWAY: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
    /// The switch's time, in ticks and in µs.
    const NOW: u32 = 10_000;
    const NOW_US: u64 = (NOW as u64) << TICK_BITS;
    const FIRST_TCP_CELL: usize = PORT_CELLS as usize + 1024;

    fn web() -> GroupAddress {
        WEB.parse().unwrap()
    }

    fn with_web() -> Model {
        let mut model = Model::default();
        let group = Group { address: web(), name: "web".into(), policy: GroupPolicy::default() };
        assert_eq!(model.apply_command(1, &Command::PutGroup { at: 0, group }).refusal(), None);
        model
    }

    /// A connection to `end`, whose last packet was this many ticks ago.
    fn connection(end: SocketAddrV4, idle: u32) -> Cell {
        let both = |end: SocketAddrV4, low: u16| {
            u64::from(end.ip().to_bits()) << 32 | u64::from(end.port()) << 16 | u64::from(low)
        };
        Cell {
            client: both(CLIENT, web().address.port()),
            group: web().address.ip().to_bits(),
            member: both(end, Cell::group_number(web())),
            until: NOW + MAX_LIFETIME - idle,
        }
    }

    fn table(cells: impl IntoIterator<Item = Cell>) -> UsedCells {
        UsedCells { size: 2 * PORT_CELLS as usize, cells: (FIRST_TCP_CELL..).zip(cells).collect() }
    }

    fn direct_end() -> SocketAddrV4 {
        SocketAddrV4::new(*SERVER.ip(), tunnel_number(web()))
    }

    #[test]
    fn open_flows_restore_their_servers_as_silent_members_and_expired_ones_do_not() {
        let departed = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 9), 8080);
        let flows = table([connection(SERVER, 0), connection(direct_end(), 0), connection(departed, MAX_LIFETIME + 5)]);

        let kept = flows.records(&with_web(), Some(NOW_US));
        let held = records::read(kept.members.iter()).remove(&web()).unwrap().members;
        let silent = MemberFlags { is_silent: true, ..MemberFlags::default() };
        let direct = (SocketAddrV4::new(*SERVER.ip(), 80), (Share { direct: true, ..Share::EQUAL }, silent));
        assert_eq!(held, [(SERVER, (Share::EQUAL, silent)), direct].into());
    }

    #[test]
    fn a_full_table_gives_up_its_idlest_flows() {
        let count = FLOWS_PER_ADDRESS as u32 * 95 / 100;
        let ended = table((0..count).map(|n| connection(SERVER, n / 10))).idlest(NOW_US);

        assert_eq!(u64::from(count) - ended.len() as u64, FLOWS_PER_ADDRESS * RELIEVED_PERCENT / 100);
        let first_ended = count as usize - ended.len();
        assert!(ended.iter().all(|(index, _)| (index - FIRST_TCP_CELL) / 10 >= first_ended / 10));
    }

    #[test]
    fn flows_stay_if_the_table_has_room_or_they_are_in_use() {
        let flows =
            |percent: u64, idle: u32| table((0..FLOWS_PER_ADDRESS * percent / 100).map(|_| connection(SERVER, idle)));
        assert_eq!(flows(89, 5_000).idlest(NOW_US), []);
        assert_eq!(flows(100, 30).idlest(NOW_US), []);
    }

    #[test]
    fn a_flood_of_syns_ends_no_idle_connection() {
        let idle = connection(SERVER, 5_000);
        let half_open = Cell { until: HALF_OPEN | (NOW + 30), ..idle };
        let flows = table(std::iter::repeat_n(half_open, FLOWS_PER_ADDRESS as usize - 1).chain([idle]));
        assert_eq!(flows.idlest(NOW_US), []);
    }

    #[test]
    fn both_ends_of_a_translated_connection_are_prodded_and_only_the_client_of_a_tunnelled_one() {
        let prods = |end: SocketAddrV4| {
            let flow = EndedFlow::of(FIRST_TCP_CELL, connection(end, 0)).unwrap();
            let mut ends = Vec::new();
            for prod in flow.prods(&with_web(), GATEWAY) {
                let packet = Ipv4::parse(Ethernet::parse(&prod.frame).unwrap().1).unwrap();
                let segment = Tcp::parse(packet.payload).unwrap().header;
                let from = SocketAddrV4::new(packet.header.src, segment.src_port);
                ends.push((from, SocketAddrV4::new(packet.header.dst, segment.dst_port)));
            }
            ends
        };

        assert_eq!(prods(SERVER), [(SocketAddrV4::new(GATEWAY, 1024), SERVER), (web().address, CLIENT)]);
        assert_eq!(prods(direct_end()), [(web().address, CLIENT)]);
    }
}
