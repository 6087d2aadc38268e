//! The flows of anycast groups as the switch stores them (p4src/arch/v1model/flows.p4). The controller reads them to
//! count, restore and end flows, so this module must agree with the P4 program bit by bit.
//!
//! The switch pins each flow to a member in one *cell*: the elements with the same index in four registers ([`Cell`]).
//! The gateway translates the flow's source to one of its own addresses and ports, and these follow from the index:
//!
//! ```text
//!  index    │ number of the gateway's address (4) │ is TCP (1) │ the gateway's port (16) │
//!  client   │ client's address (32) │ client's port (16) │ group's port (16) │
//!  group    │ group's address (32) │
//!  member   │ member's address (32) │ member's port (16) │ number of the member's group (16) │
//!  until    │ flags (8) │ expiry time in ticks (24) │
//! ```
//!
//! A flow hashes to two *sets* of eight adjacent cells, and the switch stores it in one of these 16. A *member* is a
//! backend server; one with direct server return (DSR) answers its clients without the gateway.
//!
//! A *tick* is 2²⁰ µs of the switch's clock, about a second.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_p4rt::register_cells::Window;
use dmux_tables::registers;
use dmux_wire::DMUX_PORT;

use super::tunnel_number;
use crate::model::{GroupAddress, Transport};

/// The cells of one transport protocol at one address of the gateway: one for each port. Those of UDP come first.
pub(super) const PORT_CELLS: u32 = 1 << 16;
/// Those of them that flows can use, because lower ports and dmux's own are reserved.
pub(super) const FLOWS_PER_ADDRESS: u64 = (PORT_CELLS - FIRST_PORT as u32 - CELLS_PER_SET) as u64;
/// Number of adjacent cells in which a flow may be stored.
const CELLS_PER_SET: u32 = 8;
/// Lower ports are reserved for services.
const FIRST_PORT: u16 = 1024;
/// Flag in `flow_until`: the TCP connection is closing.
const CLOSING: u32 = 1 << 31;
/// Flag in `flow_until`: the client has sent one packet, whose source may be forged.
pub(super) const HALF_OPEN: u32 = 1 << 30;
/// Flag in `flow_until`: both sides have ended the flow, or UDP has an answer to each question. A new flow may replace
/// it.
pub(super) const ENDED: u32 = 1 << 27;
/// Flag in `flow_until`: the TCP connection was reset.
const RESET: u32 = 1 << 26;
/// Flag in `flow_until`: the member has sent its FIN through this gateway.
const MEMBER_FIN: u32 = 1 << 25;
/// Lifetime of a closing TCP connection without packets, in ticks.
const CLOSING_LIFETIME: u32 = 229;
/// Ticks without a packet of the client after which a half-closed connection to a DSR member counts as ended.
const HALF_CLOSED_IDLE: u32 = 4;
/// Width of a member's address and port in `flow_member`.
const MEMBER_BITS: u32 = 48;
/// Width of the time in `flow_until`, in ticks of 2^20 µs.
const TIME_BITS: u32 = 24;
const TIME_MASK: u32 = (1 << TIME_BITS) - 1;
/// A tick has 2 to this power µs.
pub(super) const TICK_BITS: u32 = 20;
/// The longest lifetime of a flow without packets, in ticks.
pub(super) const MAX_LIFETIME: u32 = 7110;

/// A flow, from its client's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    pub client: SocketAddrV4,
    pub group: GroupAddress,
}

/// The contents of one cell of the registers `flow_client`, `flow_group`, `flow_member` and `flow_until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Cell {
    pub client: u64,
    pub group: u32,
    pub member: u64,
    pub until: u32,
}

impl Flow {
    /// The indices of the cells in which the flow may be stored, in the order of the switch's search. `last_address` is
    /// the number of the gateway's last source address for flows.
    pub fn cells(&self, last_address: u8) -> impl Iterator<Item = u32> {
        let hash = crc32fast::hash(&self.fields().in_order());
        // The lowest and the highest 17 bits of the hash each select a set of cells.
        let sets = [hash & 0x1_ffff, hash >> 15];
        let transport_offset = self.transport_offset();
        sets.into_iter().flat_map(move |set| {
            let first = first_cell_of(set, last_address) + transport_offset;
            first..first + CELLS_PER_SET
        })
    }

    /// The inputs of the switch's hashes.
    fn fields(&self) -> HashFields {
        HashFields {
            client: self.client.ip().octets(),
            group: self.group.address.ip().octets(),
            client_port: self.client.port().to_be_bytes(),
            group_port: self.group.address.port().to_be_bytes(),
        }
    }

    /// The index of the first cell of the flow's transport protocol, among the cells of one address.
    fn transport_offset(&self) -> u32 {
        if self.group.transport == Transport::Tcp { PORT_CELLS } else { 0 }
    }

    /// The hash that selects the member, if the client's flows are balanced separately.
    pub fn hash(&self) -> u16 {
        let bytes = [&self.client.ip().octets()[..], &self.client.port().to_be_bytes()].concat();
        (crc32fast::hash(&bytes) & 0xffff) as u16
    }

    /// The two possible cells in programs of older releases.
    pub fn former_cells(&self) -> [u32; 2] {
        let fields = self.fields();
        [fields.in_order(), fields.reversed()].map(|input| {
            let port = above_reserved_ports(crc32fast::hash(&input) as u16);
            let port = if port == DMUX_PORT { DMUX_PORT + 1 } else { port };
            self.transport_offset() + u32::from(port)
        })
    }

    /// Whether a cell belongs to this flow.
    pub fn has(&self, cell: &Cell) -> bool {
        let ports = u64::from(self.client.port()) << 16 | u64::from(self.group.address.port());
        let client = u64::from(self.client.ip().to_bits()) << 32 | ports;
        cell.until != 0 && cell.client == client && cell.group == self.group.address.ip().to_bits()
    }
}

/// The addresses and ports of a flow, in network byte order.
struct HashFields {
    client: [u8; 4],
    group: [u8; 4],
    client_port: [u8; 2],
    group_port: [u8; 2],
}

impl HashFields {
    fn in_order(&self) -> Vec<u8> {
        [&self.client[..], &self.group, &self.client_port, &self.group_port].concat()
    }

    fn reversed(&self) -> Vec<u8> {
        [&self.group_port[..], &self.client_port, &self.group, &self.client].concat()
    }
}

/// The index of the first UDP cell of a set. The set's number has 4 bits for the address, and then 13 for the ports.
fn first_cell_of(set: u32, last_address: u8) -> u32 {
    // `last_address` serves as a mask.
    let address = (set >> 13) & 0xf & u32::from(last_address);
    let mut port = u32::from(above_reserved_ports((set * CELLS_PER_SET) as u16));
    let has_dmux_port = port == u32::from(DMUX_PORT) / CELLS_PER_SET * CELLS_PER_SET;
    if has_dmux_port {
        port += CELLS_PER_SET;
    }
    address * 2 * PORT_CELLS + port
}

/// Moves a port that is reserved for services into the upper half of the ports.
fn above_reserved_ports(port: u16) -> u16 {
    if port < FIRST_PORT { port | 0x8000 } else { port }
}

/// A number of ticks as a time.
fn ticks(count: u32) -> Duration {
    Duration::from_micros(u64::from(count) << TICK_BITS)
}

impl Cell {
    /// The member's address and port. For a different gateway, its address and the group's tunnel number.
    pub fn member(&self) -> SocketAddrV4 {
        // The group's number follows, except in programs of earlier releases. No address begins with a 0, so the
        // highest bits tell the two layouts apart.
        let has_group_number = self.member >> MEMBER_BITS != 0;
        let end = if has_group_number { self.member >> 16 } else { self.member };
        SocketAddrV4::new(Ipv4Addr::from_bits((end >> 16) as u32), end as u16)
    }

    /// The number by which the switch distinguishes the groups of a server; never 0. Two groups may share a number.
    /// Then a server that leaves one of them keeps its flows.
    pub fn group_number(group: GroupAddress) -> u16 {
        tunnel_number(group).max(1)
    }

    /// Whether the TCP connection is closing.
    pub fn is_closing(&self) -> bool {
        self.until & CLOSING != 0
    }

    /// Whether the client has sent only one packet.
    pub(super) fn is_half_open(&self) -> bool {
        self.until & HALF_OPEN != 0
    }

    /// Whether the TCP connection is neither half-open nor closing.
    pub(super) fn is_established(&self) -> bool {
        self.until & (HALF_OPEN | CLOSING) == 0
    }

    /// The time until the flow expires; `None` if it has expired. `now_us` is the switch's clock.
    pub fn left(&self, now_us: u64) -> Option<Duration> {
        let now_ticks = (now_us >> TICK_BITS) as u32;
        // The time wraps around, so an expired flow seems to have more left than any lifetime.
        let left = self.until.wrapping_sub(now_ticks) & TIME_MASK;
        // The caller's clock is extrapolated, and may be a tick behind the switch's.
        if left <= MAX_LIFETIME + 1 { Some(ticks(left)) } else { None }
    }

    /// A filter for reading the cells: the range of `until` that has all flows that are unexpired at the switch's time
    /// `now_us`. It is twice the longest lifetime, because packets extend flows while they are read.
    #[doc(hidden)]
    pub fn unexpired(now_us: u64) -> Window {
        Window {
            register_id: registers::FLOW_UNTIL.id,
            mask: TIME_MASK.into(),
            first: now_us >> TICK_BITS,
            length: (2 * MAX_LIFETIME).into(),
        }
    }

    /// The flow is over, and keeps its cell for late packets until another flow needs it.
    pub fn has_ended(&self) -> bool {
        self.until & ENDED != 0
    }

    /// Whether stopping the member would disturb the client. The switch does not see the FIN of a DSR member, so such a
    /// connection runs after the client's FIN for as long as the client acknowledges data.
    #[doc(hidden)]
    pub fn is_running(&self, now_us: u64) -> bool {
        let is_empty = self.until == 0;
        if is_empty {
            return false;
        }
        let Some(left) = self.left(now_us) else { return false };

        let is_half_closed = self.is_closing() && self.until & (RESET | MEMBER_FIN) == 0;
        let has_recent_packet = left >= ticks(CLOSING_LIFETIME - HALF_CLOSED_IDLE);
        !self.has_ended() || (is_half_closed && has_recent_packet)
    }

    /// The client, and the group whose address it uses. `index` is that of the cell.
    #[doc(hidden)]
    pub fn flow(&self, index: usize) -> Flow {
        let transport = if index & PORT_CELLS as usize == 0 { Transport::Udp } else { Transport::Tcp };
        let client = SocketAddrV4::new(Ipv4Addr::from_bits((self.client >> 32) as u32), (self.client >> 16) as u16);
        let address = SocketAddrV4::new(Ipv4Addr::from_bits(self.group), self.client as u16);
        Flow { client, group: GroupAddress { address, transport } }
    }

    /// Whether the flow's member serves it as a member of this group. That may be another group than the client has
    /// addressed, because a *scope* can send some clients to another group. Programs of earlier releases do not store
    /// that group.
    #[doc(hidden)]
    pub fn is_served_by(&self, index: usize, group: GroupAddress) -> bool {
        match self.serving_group() {
            None => self.flow(index).group == group,
            Some(number) => number == Self::group_number(group) && self.flow(index).group.transport == group.transport,
        }
    }

    /// The [number](Self::group_number) of the group from whose members the server was chosen; `None` in programs of
    /// earlier releases.
    pub(super) fn serving_group(&self) -> Option<u16> {
        let has_number = self.member >> MEMBER_BITS != 0;
        if has_number { Some(self.member as u16) } else { None }
    }

    /// The gateway's address and port for the flow in the cell with this index. `first` is its first flow address.
    #[doc(hidden)]
    pub fn source(index: usize, first: Ipv4Addr) -> SocketAddrV4 {
        let number = index as u32 / (2 * PORT_CELLS);
        SocketAddrV4::new(Ipv4Addr::from_bits(first.to_bits() | number), index as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_half_closed_connection_to_a_dsr_member_runs_while_its_client_sends() {
        let runs = |flags: u32, idle: u32| {
            let cell = Cell { until: flags | (1000 + CLOSING_LIFETIME), ..Cell::default() };
            cell.is_running(u64::from(1000 + idle) << TICK_BITS)
        };
        assert!(runs(CLOSING | ENDED, HALF_CLOSED_IDLE) && !runs(CLOSING | ENDED, HALF_CLOSED_IDLE + 1));
        assert!(!runs(CLOSING | ENDED | RESET, 0) && !runs(CLOSING | ENDED | MEMBER_FIN, 0) && !runs(ENDED, 0));
        assert!(runs(0, CLOSING_LIFETIME) && !runs(0, CLOSING_LIFETIME + 1));
        assert!(!Cell::default().is_running(0));
    }

    #[test]
    fn a_cell_names_its_flow_and_the_gateways_port() {
        let [web, other]: [GroupAddress; 2] =
            ["198.51.100.20:80/tcp", "198.51.100.21:80/tcp"].map(|a| a.parse().unwrap());
        let member = 0xcb00_7107_1f90_0000 | u64::from(Cell::group_number(other));
        let cell = Cell { client: 0x0a00_0001_1389_0050, group: 0xc633_6414, member, until: 1 };
        let index = (3 * 2 * PORT_CELLS + PORT_CELLS + 2000) as usize;
        assert_eq!(cell.flow(index), Flow { client: "10.0.0.1:5001".parse().unwrap(), group: web });
        assert!(cell.is_served_by(index, other) && !cell.is_served_by(index, web), "the client is in a scope");
        assert_eq!(Cell::source(index, [203, 0, 113, 16].into()), "203.0.113.19:2000".parse().unwrap());
    }

    #[test]
    fn flow_cells_match_the_switch() {
        let flow = |group: &str| Flow { client: "10.0.0.1:5001".parse().unwrap(), group: group.parse().unwrap() };
        let [udp, tcp] = ["198.51.100.20:80/udp", "198.51.100.20:80/tcp"].map(flow);
        assert!(tcp.cells(15).eq(udp.cells(15).map(|cell| cell + PORT_CELLS)));
        assert_eq!(tcp.former_cells(), udp.former_cells().map(|cell| cell + PORT_CELLS));
        for group in (0..2000).map(|port| flow(&format!("198.51.100.20:{}/udp", port + 1))) {
            let ports: Vec<_> = group.cells(0).collect();
            let is_port = |&port: &u32| port < PORT_CELLS && port >= FIRST_PORT.into() && port != u32::from(DMUX_PORT);
            assert!(ports.len() == 16 && ports.iter().all(is_port), "{ports:?}");
            assert!(group.cells(15).all(|cell| cell < 32 * PORT_CELLS));
        }
        let mut cell =
            Cell { client: 0x0a00_0001_1389_0050, group: 0xc633_6414, member: 0xcb00_7107_1f90, until: 1030 };
        assert!(tcp.has(&cell) && !flow("198.51.100.20:81/tcp").has(&cell));
        assert_eq!(cell.member(), "203.0.113.7:8080".parse().unwrap());
        cell.member = cell.member << 16 | u64::from(Cell::group_number(tcp.group));
        assert_eq!(cell.member(), "203.0.113.7:8080".parse().unwrap());
        assert_eq!(cell.left(1000 << 20), Some(Duration::from_micros(30 << 20)));
        assert_eq!(cell.left(1031 << 20), None);
        // The clocks of the switch and of its flows wrap around at different times.
        assert_eq!(cell.left(((1 << 24) + 1000) << 20), Some(Duration::from_micros(30 << 20)));
        assert!(!cell.is_closing());
        cell.until |= CLOSING;
        assert!(cell.is_closing() && cell.left(1000 << 20).is_some());
        cell.until = 0;
        assert!(!tcp.has(&cell), "never used");
    }
}
