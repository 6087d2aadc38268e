//! Counts the flows of each member (backend server) of the anycast groups, for operators and the metrics.
//!
//! The switch stores each flow in a *cell* of its registers ([`Cell`]), but does not count flows. So the controller
//! reads the cells periodically, and a cell with another flow than before counts as a new flow. Flows that begin and
//! are replaced between two readings are missed: with [`INTERVAL`], that needs more than 6,000 new flows a second.

use std::collections::HashMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use super::flow::{Cell, FLOWS_PER_ADDRESS, PORT_CELLS};
use crate::model::{GroupAddress, Transport};
use dmux_wire::splitmix::mix;

/// Time between two readings.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// The flows of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemberFlows {
    /// Flows that have neither ended nor expired.
    pub running: u64,
    /// New flows between the last two readings.
    pub new: u64,
}

impl std::ops::AddAssign for MemberFlows {
    fn add_assign(&mut self, other: Self) {
        self.running += other.running;
        self.new += other.new;
    }
}

/// Use of the flow cells of a transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CellUse {
    /// Cells that a new flow cannot take.
    pub used: u64,
    /// All cells that flows can use.
    pub all: u64,
}

/// The result of a reading.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FlowCounts {
    /// The flows by the [number](Cell::group_number) and the transport of the member's group, and by the member's
    /// address and port in the switch ([`Share::end`](super::Share::end)). The member's group may differ from the one
    /// that the client addresses: a *scope* sends some clients to another group, and a group may serve a range of
    /// ports.
    members: HashMap<(u16, Transport, SocketAddrV4), MemberFlows>,
    pub tcp: CellUse,
    pub udp: CellUse,
    /// Time since the reading before; zero for the first.
    pub elapsed: Duration,
}

impl FlowCounts {
    /// The flows of a member. `end` is its address and port in the switch.
    pub fn of(&self, group: GroupAddress, end: SocketAddrV4) -> MemberFlows {
        self.members.get(&(Cell::group_number(group), group.transport, end)).copied().unwrap_or_default()
    }

    /// New flows a second, rounded up: zero only if there was none.
    pub fn rate(&self, flows: MemberFlows) -> u64 {
        let ms = u64::try_from(self.elapsed.as_millis()).unwrap_or(u64::MAX);
        if ms == 0 { 0 } else { flows.new.saturating_mul(1000).div_ceil(ms) }
    }
}

/// The cells of a switch that have a flow.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UsedCells {
    /// Number of all cells.
    pub size: usize,
    /// Each with its index, ascending.
    pub cells: Vec<(usize, Cell)>,
}

impl UsedCells {
    /// The cells that the flows of one transport protocol can use, at all source addresses of the gateway together.
    pub(super) fn cells_per_transport(&self) -> u64 {
        let addresses = self.size as u64 / u64::from(2 * PORT_CELLS);
        addresses * FLOWS_PER_ADDRESS
    }
}

/// State between two readings.
#[derive(Debug, Default)]
pub struct FlowCensus {
    /// The index of each used cell, ascending, and a hash of its flow.
    flows: Vec<(usize, u32)>,
    /// The time of the last reading.
    at: Option<Duration>,
}

impl FlowCensus {
    /// Counts the flows. `clock_us` is the switch's time.
    pub fn count(&mut self, now: Duration, clock_us: u64, used: &UsedCells) -> FlowCounts {
        let elapsed = self.at.replace(now).map_or(Duration::ZERO, |before| now.saturating_sub(before));
        let all = used.cells_per_transport();
        let no_use_yet = CellUse { used: 0, all };
        let mut counts = FlowCounts { elapsed, tcp: no_use_yet, udp: no_use_yet, ..FlowCounts::default() };

        let mut previous = std::mem::take(&mut self.flows).into_iter().peekable();
        for &(index, cell) in &used.cells {
            let has_expired = cell.left(clock_us).is_none();
            if has_expired {
                continue;
            }

            // Both readings are ordered by index, so one pass finds the cell's previous flow.
            while previous.next_if(|(earlier, _)| *earlier < index).is_some() {}
            let hash = flow_hash(&cell);
            let is_first_reading = elapsed.is_zero();
            let is_new = !is_first_reading && previous.peek() != Some(&(index, hash));
            self.flows.push((index, hash));

            let group = cell.flow(index).group;
            let number = cell.serving_group().unwrap_or_else(|| Cell::group_number(group));
            let of_member = counts.members.entry((number, group.transport, cell.member())).or_default();
            if is_new {
                of_member.new += 1;
            }
            if cell.is_running(clock_us) {
                of_member.running += 1;
            }

            // A flow that has ended keeps its cell only until a new flow needs it.
            if !cell.has_ended() {
                match group.transport {
                    Transport::Tcp => counts.tcp.used += 1,
                    Transport::Udp => counts.udp.used += 1,
                }
            }
        }
        counts
    }
}

/// A hash of the client, the group and the member in a cell. It changes when another flow takes the cell.
fn flow_hash(cell: &Cell) -> u32 {
    mix(cell.client ^ mix(u64::from(cell.group)) ^ cell.member.rotate_left(16)) as u32
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const WEB: &str = "198.51.100.20:80/tcp";
    const SECOND: u64 = 1_000_000;

    /// A cell for a client's flow that lasts until this tick.
    fn cell(client: u8, until: u32) -> Cell {
        let client = u64::from(Ipv4Addr::new(10, 0, 0, client).to_bits()) << 32 | 5001 << 16 | 80;
        Cell { client, group: 0xc633_6414, member: 0xcb00_7107_1f90, until }
    }

    fn used(all: &[Cell]) -> UsedCells {
        UsedCells {
            size: all.len(),
            cells: all.iter().copied().enumerate().filter(|(_, cell)| cell.until != 0).collect(),
        }
    }

    #[test]
    fn each_flow_counts_as_new_once() {
        let (group, member): (GroupAddress, _) = (WEB.parse().unwrap(), "203.0.113.7:8080".parse().unwrap());
        let mut cells = vec![Cell::default(); 2 * PORT_CELLS as usize];
        let tcp = PORT_CELLS as usize + 2000;
        (cells[tcp], cells[tcp + 1]) = (cell(1, 1000), cell(2, 1000));
        let mut census = FlowCensus::default();
        let first = census.count(Duration::from_secs(1), SECOND, &used(&cells));
        let running = |running, new| MemberFlows { running, new };
        assert_eq!(first.of(group, member), running(2, 0), "it is unknown when they began");
        assert_eq!((first.tcp, first.udp.used), (CellUse { used: 2, all: 64_504 }, 0));

        // One flow has expired, one has replaced another, and one is by UDP.
        (cells[tcp], cells[tcp + 1], cells[tcp + 2], cells[2000]) =
            (cell(3, 1000), cell(2, 1), cell(4, 900), cell(5, 900));
        let second = census.count(Duration::from_secs(11), 11 * SECOND, &used(&cells));
        assert_eq!((second.of(group, member), second.udp.used), (running(2, 2), 1));
        assert_eq!(second.rate(second.of(group, member)), 1, "rounded up");
        let third = census.count(Duration::from_secs(21), 21 * SECOND, &used(&cells));
        assert_eq!((third.of(group, member), third.rate(third.of(group, member))), (running(2, 0), 0));
        assert_eq!(third.of(group, "203.0.113.8:8080".parse().unwrap()), MemberFlows::default());
    }

    #[test]
    fn an_ended_flow_is_new_but_neither_runs_nor_uses_a_cell() {
        let mut cells = vec![Cell::default(); 2 * PORT_CELLS as usize];
        let mut census = FlowCensus::default();
        census.count(Duration::from_secs(1), SECOND, &used(&cells));
        cells[PORT_CELLS as usize + 2000] = cell(1, 1000 | super::super::flow::ENDED);
        let counts = census.count(Duration::from_secs(11), 11 * SECOND, &used(&cells));
        let flows = counts.of(WEB.parse().unwrap(), "203.0.113.7:8080".parse().unwrap());
        assert_eq!((flows, counts.tcp.used), (MemberFlows { running: 0, new: 1 }, 0));
    }
}
