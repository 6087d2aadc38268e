//! The list of a program's *hot paths*, and the thread that compiles them. A path is the sequence of instructions that
//! one packet runs, and it is hot if many packets take it.
//!
//! The *general code* is the machine code that runs any packet. The hot paths are compiled a second time
//! ([`native::hot`](super::native)). That code is faster, because most branches are decided and fields stay in the
//! processor's registers.
//!
//! ```text
//!   packet ─▶ code of the hot paths ─ takes another path ─▶ general code
//!                    ▲                       │ a sample of these packets: dry run in the interpreter
//!                    └── compiler thread ◀───┘ a path that was seen twice
//! ```
//!
//! A *dry run* interprets a packet without any effect, only to list its instructions. The workers, the threads that
//! process packets, report these lists with [`Program::note_path`], and fetch new code when [`HotPaths::version`] has
//! changed.

use super::machine_code::HotCode;
use super::ops::Op;
use super::program::Program;
use super::{folding, native};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum hot paths of a program. A further one replaces the oldest, which returns if it is still hot.
const MAX_PATHS: usize = 32;
/// From this number of paths on, a pause follows each compilation. A compilation translates all paths again, so without
/// pauses it would take a CPU from the packets for seconds while their paths are found one by one.
const MANY_PATHS: usize = 8;
/// The pause doubles from the first value to the second. Mixed traffic finds further paths for ever, and a compilation
/// for a large program takes 0.4 s, so short pauses would cost a sixth of a CPU for hardly any gain.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_mins(1);
/// Maximum instructions of a path.
pub(crate) const MAX_PATH_LENGTH: usize = 4096;
/// Maximum paths that were seen once. When there are more, all are forgotten.
const MAX_CANDIDATES: usize = 1024;

/// The positions of a packet's instructions, in order.
pub(crate) type Path = Arc<[u32]>;

/// The hot paths of a program, shared by its workers.
#[derive(Debug, Default)]
pub(crate) struct HotPaths {
    state: Mutex<State>,
    /// Number of times that the code was replaced.
    version: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    /// The hot paths, the oldest first.
    paths: VecDeque<Path>,
    /// Hashes of the paths that were seen once.
    candidates: HashSet<u64>,
    hasher: RandomState,
    code: Option<Arc<HotCode>>,
    /// Whether the paths have changed since their compilation began.
    is_outdated: bool,
    /// Whether the compiler thread exists. It ends once the code is up to date and its pause is over.
    is_compiling: bool,
    last_pause: Duration,
}

impl HotPaths {
    /// A number that changes whenever there is new code. Reading it takes no lock.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The current code, and whether there is room for further paths.
    pub(crate) fn code(&self) -> (Option<Arc<HotCode>>, bool) {
        let state = self.state.lock();
        (state.code.clone(), state.paths.len() < MAX_PATHS)
    }
}

impl State {
    /// Notes a sample of a path that is not hot yet. The second sample makes it hot.
    fn note_sample(&mut self, path: &[u32]) {
        let hash = self.hasher.hash_one(path);
        let was_seen_before = self.candidates.remove(&hash);
        if was_seen_before {
            self.add(path);
        } else if self.candidates.len() < MAX_CANDIDATES {
            self.candidates.insert(hash);
        } else {
            self.candidates.clear();
        }
    }

    fn add(&mut self, path: &[u32]) {
        if self.paths.len() == MAX_PATHS {
            self.paths.pop_front();
        }
        self.paths.push_back(path.into());
        self.is_outdated = true;
    }

    /// The time that must pass after a compilation of this many paths.
    fn next_pause(&mut self, paths: usize) -> Duration {
        if paths >= MANY_PATHS {
            self.last_pause = (2 * self.last_pause).clamp(FIRST_PAUSE, MAX_PAUSE);
        }
        self.last_pause
    }
}

impl Program {
    /// Whether an instruction may be on a hot path. A packet that leaves the path starts again, so the instruction must
    /// have no effects, or only such that can wait until the end. A meter's cannot, because its colour decides the
    /// path.
    pub(crate) fn may_be_hot(&self, op: &Op) -> bool {
        let is_stateless = |calc: u16| !self.calcs[usize::from(calc)].algo.has_state();
        match *op {
            Op::Apply { t: table, .. } => {
                let is_in_flow_cache = self.steps.table(table.into()).is_some();
                is_in_flow_cache && self.tables[usize::from(table)].direct_meter.is_none()
            }
            Op::Hash { ix } => is_stateless(self.hashes[usize::from(ix)].calc),
            Op::VerifyChecksum { ix } | Op::UpdateChecksum { ix } => is_stateless(self.checksums[usize::from(ix)].calc),
            // The positions of headers must be constants on a hot path, so their lengths must be, too.
            Op::Extract { h, .. } | Op::AddHeader { h } | Op::RemoveHeader { h } | Op::CopyHeader { d: h, .. } => {
                self.headers[usize::from(h)].varbit.is_none()
            }
            Op::RegRead { reg, .. } | Op::RegWrite { reg, .. } => self.registers[usize::from(reg)].is_narrow(),
            Op::Jmp { .. } | Op::Select { .. } | Op::Lookahead { .. } | Op::Count { .. } | Op::Mark { .. } => true,
            Op::ToIngress | Op::ToEgress | Op::Leave | Op::End => true,
            _ => {
                let is_conditional_branch = folding::condition(op).is_some();
                op.is_pure() || is_conditional_branch
            }
        }
    }

    /// Notes the path of a sampled packet, and has it compiled if it was seen before. Returns whether further samples
    /// are likely to find more.
    pub(crate) fn note_path(self: &Arc<Self>, path: &[u32]) -> bool {
        let mut state = self.hot_paths.state.lock();
        if state.paths.iter().any(|known| **known == *path) {
            return false;
        }
        state.note_sample(path);

        if state.is_outdated && !state.is_compiling {
            // Packets must not wait for a compilation. Without a thread they stay slower.
            let program = Arc::clone(self);
            let thread = std::thread::Builder::new().name("dmux-compiler".to_owned());
            state.is_compiling = thread.spawn(move || program.compile_hot_paths()).is_ok();
        }
        state.paths.len() < MAX_PATHS
    }

    /// Compiles the paths until the code has all of them.
    fn compile_hot_paths(&self) {
        let mut state = self.hot_paths.state.lock();
        while state.is_outdated {
            state.is_outdated = false;
            let paths: Vec<Path> = state.paths.iter().cloned().collect();
            let code = MutexGuard::unlocked(&mut state, || native::hot_code(self, &paths));
            state.code = code.map(Arc::new);
            self.hot_paths.version.fetch_add(1, Ordering::Release);

            let pause = state.next_pause(paths.len());
            MutexGuard::unlocked(&mut state, || std::thread::sleep(pause));
        }
        state.is_compiling = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compilations_of_many_paths_become_rare() {
        let mut state = State::default();
        assert_eq!(state.next_pause(MANY_PATHS - 1), Duration::ZERO);
        let pauses = [MAX_PATHS; 7].map(|paths| state.next_pause(paths).as_secs());
        assert_eq!(pauses, [2, 4, 8, 16, 32, 60, 60]);
    }
}
