//! Whether a client still belongs to a draining router, according to the switch (p4src/demux.p4).
//!
//! A draining router keeps its clients and gets no new ones. The switch tells them apart by the register `client_seen`.
//! A hash of client and router selects one of its elements, a *cell*, which holds the time of the client's last packet
//! in *ticks* of about a second. This file interprets a cell as the P4 program does, for `dmux explain`:
//!
//! | situation | [`Presence`] | the client goes to |
//! | --- | --- | --- |
//! | the draining has just begun, and the switch records every client | `Learning` | the draining router |
//! | the cell was written within the idle time | `Present` | the draining router |
//! | the cell is older | `Idle` | its successor, the *heir* |
//! | the cell was never written | `New` | the heir |

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::model::RouterIndex;
use crate::probing::stamps::{ClockUnit, STAMP_MASK};
use crate::selection::client_and_router_hash;

/// Encoding of the `client_seen` register in a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientSeen {
    /// Number of cells, a power of two.
    cells: u32,
    /// The value written for the clock's first tick; 0 means that a cell was never written.
    first_tick_value: u32,
    clock: ClockUnit,
    /// Whether the controller can read the cells that the client's packets use. Each pipe of a Tofino has separate
    /// cells, and Stratum, its P4Runtime server, reads those of the first pipe.
    readable: bool,
}

/// Tofino port numbers are 128 · pipe + lane.
const PORTS_OF_A_PIPE: u16 = 128;
/// A tick is 2^20 µs in a clock that counts µs, and 2^30 ns in one that counts ns. Both are about a second.
const TICK_BITS_OF_MICROS: u32 = 20;
const TICK_BITS_OF_NANOS: u32 = 30;

impl ClientSeen {
    /// For the v1model program, with this number of cells.
    pub fn v1model(cells: u32) -> Self {
        Self { cells, first_tick_value: 1, clock: ClockUnit::Micros, readable: true }
    }

    /// For the Tofino program.
    pub fn tofino(cells: u32) -> Self {
        // Its clock has 48 bits of ns, so the ticks have 18 bits and wrap after 78 hours. The program sets the next
        // bit, so that no time is written as 0.
        Self { cells, first_tick_value: 1 << 18, clock: ClockUnit::Nanos, readable: true }
    }

    /// The same for packets that arrive at these ports of a Tofino.
    #[doc(hidden)]
    pub fn for_ports(self, ports: impl IntoIterator<Item = u16>) -> Self {
        let readable = ports.into_iter().all(|port| port < PORTS_OF_A_PIPE);
        Self { readable, ..self }
    }

    /// The cell of a client of a draining router.
    pub fn cell(self, client: Ipv4Addr, leaving: RouterIndex) -> u32 {
        client_and_router_hash(client, leaving) & self.cells.saturating_sub(1)
    }

    /// Interprets the value `seen` of a cell as p4src does (`ClientPresence`). `idle` is the time in ticks after which
    /// a client counts as gone, and `now_us` is the switch's clock.
    pub fn presence(self, seen: u32, idle: u32, now_us: Option<u64>) -> Presence {
        if !self.readable {
            return Presence::Unknown;
        }
        let was_never_written = seen == 0;
        if was_never_written {
            return Presence::New;
        }
        let Some(now_us) = now_us else { return Presence::Unknown };

        // A value written after the clock was read counts as current. On Tofino, so does one from before the clock
        // wrapped.
        let elapsed = self.cell_value_at(now_us).wrapping_sub(seen);
        let is_in_future = elapsed.cast_signed() < 0;
        let silent_ticks = if is_in_future { 0 } else { elapsed };

        let silent = self.tick().saturating_mul(silent_ticks);
        if silent_ticks <= idle { Presence::Present { silent } } else { Presence::Idle { silent } }
    }

    /// The value that the switch writes into a cell at this time.
    fn cell_value_at(self, now_us: u64) -> u32 {
        // The switch's clock has 48 bits, so the ticks fit 32.
        let ticks = match self.clock {
            ClockUnit::Micros => (now_us & STAMP_MASK) >> TICK_BITS_OF_MICROS,
            ClockUnit::Nanos => (now_us.wrapping_mul(1000) & STAMP_MASK) >> TICK_BITS_OF_NANOS,
        };
        ticks as u32 + self.first_tick_value
    }

    fn tick(self) -> Duration {
        match self.clock {
            ClockUnit::Micros => Duration::from_micros(1 << TICK_BITS_OF_MICROS),
            ClockUnit::Nanos => Duration::from_nanos(1 << TICK_BITS_OF_NANOS),
        }
    }
}

/// A draining router in the client's bucket. A register determines whether the client stays there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leaving {
    /// The draining router.
    pub router: RouterIndex,
    /// The router for new clients of the bucket.
    pub heir: RouterIndex,
    /// Idle time after which a client no longer belongs to the draining router, in ticks of 2^20 µs.
    pub idle: u32,
    /// The client's cell in `client_seen`.
    pub cell: u32,
    /// The client's state there.
    pub presence: Presence,
}

impl Leaving {
    /// The router that gets the client's packets.
    pub(super) fn router_of_client(self) -> RouterIndex {
        match self.presence {
            Presence::Learning | Presence::Present { .. } => self.router,
            Presence::Idle { .. } | Presence::New | Presence::Unknown => self.heir,
        }
    }
}

/// State of a client at a draining router, according to the switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Learning phase: every client that sends counts as one of the draining router's, and is recorded. The entry of
    /// the bucket shows this phase, not the cell.
    Learning,
    /// The client was seen recently and stays at the draining router.
    Present {
        /// Time since its last packet.
        silent: Duration,
    },
    /// The client was seen, but its idle time has passed.
    Idle {
        /// Time since its last packet.
        silent: Duration,
    },
    /// The client was never seen: it is new and goes to the other router.
    New,
    /// Unknown; the explanation continues as for a new client.
    Unknown,
}

impl Presence {
    /// Interprets the value of a v1model cell; [`ClientSeen::presence`] supports both programs.
    pub fn of(cell_value: u32, idle: u32, now_us: Option<u64>) -> Self {
        // The number of cells matters only for finding a cell.
        let any_number_of_cells = 0;
        ClientSeen::v1model(any_number_of_cells).presence(cell_value, idle, now_us)
    }

    /// A stable identifier for programs.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Learning => "learning",
            Self::Present { .. } => "present",
            Self::Idle { .. } => "idle",
            Self::New => "new",
            Self::Unknown => "unknown",
        }
    }
}
