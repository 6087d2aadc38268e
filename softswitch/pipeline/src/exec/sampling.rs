//! A worker's use of [hot paths](crate::hot_paths), and its samples of the packets that take other paths.
//!
//! A path is the list of the instructions that a packet runs. One that many packets take is hot, and gets machine code
//! of its own. The workers find such paths by sampling:
//!
//! ```text
//!   packet outside the hot paths ─ one of `interval` ─▶ dry run ─▶ its path ─▶ the program's list ─▶ new code
//! ```
//! A dry run interprets a packet without its effects on counters, registers and traces. Two other analyses watch such a
//! run, too: whether TCP segments can be processed as one (`train`), and whether the kernel can forward a flow
//! (`kernel`).

use std::sync::Arc;

use super::interpreter::{Machine, STOP};
use super::{FlowCaching, Packet};
use crate::hot_paths::{MAX_PATH_LENGTH, Path};
use crate::machine_code::{HotCode, MachineCode};
use crate::native::hot_code;
use crate::ops::Op;
use crate::program::Program;

/// Packets outside of hot paths for each sample, while samples find new paths. A sample takes as long as ten packets.
const MIN_INTERVAL: u32 = 256;
/// The interval doubles up to this with each sample that finds none.
const MAX_INTERVAL: u32 = 1 << 20;
/// Maximum hot paths in tests with [`FlowCaching::Forced`], which compile the path of almost every packet at once.
const MAX_FORCED_PATHS: usize = 3;

/// A worker's code for hot paths, and the state of its sampling.
pub(super) struct Sampler {
    caching: FlowCaching,
    /// The machine code of the hot paths.
    pub(super) code: Option<Arc<HotCode>>,
    /// The version of `code`. The program counts it up when it has new code.
    version: u64,
    /// Packets outside of hot paths for each sample.
    interval: u32,
    /// Packets outside of hot paths since the last sample.
    skipped: u32,
    /// The path of the last sample.
    path: Vec<u32>,
    /// The paths of [`FlowCaching::Forced`]. They are not shared, so a test depends on no other worker of its program.
    forced_paths: Vec<Path>,
    /// Packets that took a hot path.
    pub(super) hits: u64,
}

impl Sampler {
    /// A sampler without code. It stays idle unless the program has machine code (`native`).
    pub(super) fn new(program: &Program, native: Option<&MachineCode>, caching: FlowCaching) -> Self {
        // Hot paths assume that machine code itself treats all fields as 0 at first. In a very large program, the
        // worker has to clear some.
        let is_possible = native.is_some_and(|native| native.lazy_slot_count == program.field_slot_count);
        let caching = if is_possible && caching != FlowCaching::Kernel { caching } else { FlowCaching::Off };
        Self {
            caching,
            code: None,
            version: 0,
            interval: MIN_INTERVAL,
            skipped: 0,
            path: Vec::new(),
            forced_paths: Vec::new(),
            hits: 0,
        }
    }

    /// Takes the program's latest code.
    #[inline]
    pub(super) fn refresh_code(&mut self, program: &Program) {
        let version = program.hot_paths.version();
        if version != self.version && self.caching == FlowCaching::On {
            let (code, has_room) = program.hot_paths.code();
            self.code = code;
            self.version = version;
            if has_room {
                self.interval = MIN_INTERVAL;
            }
        }
    }

    /// Counts a packet outside of hot paths, and samples it if that is due. Returns whether there is new code for it.
    #[inline]
    pub(super) fn note_miss(&mut self, program: &Arc<Program>, machine: &mut Machine<'_, '_>) -> bool {
        self.skipped += 1;
        let is_due = self.skipped >= self.interval || self.caching == FlowCaching::Forced;
        is_due && self.sample(program, machine)
    }

    /// Samples a packet. Returns whether there is new code for it.
    #[cold]
    fn sample(&mut self, program: &Arc<Program>, machine: &mut Machine<'_, '_>) -> bool {
        self.skipped = 0;
        let may_be_hot = self.caching != FlowCaching::Off && machine.dry_run(&mut self.path, |_, _| true);
        if may_be_hot && self.caching == FlowCaching::Forced {
            self.force_path(program);
            return true;
        }

        let is_promising = may_be_hot && program.note_path(&self.path);
        if !is_promising {
            self.interval = (2 * self.interval).min(MAX_INTERVAL);
        }
        false
    }

    /// Compiles the sampled path at once, together with the latest ones.
    fn force_path(&mut self, program: &Program) {
        if self.forced_paths.len() == MAX_FORCED_PATHS {
            self.forced_paths.remove(0);
        }
        self.forced_paths.push(self.path.as_slice().into());
        self.code = hot_code(program, &self.forced_paths).map(Arc::new);
    }
}

impl Machine<'_, '_> {
    /// Restores the state of a received packet, after a run without effects.
    #[inline]
    pub(super) fn reset_to_received(&mut self) {
        self.packet = Packet {
            flags: self.packet.flags,
            ..Packet::new(self.packet.frame, self.packet.ingress_port, self.packet.now_us)
        };

        let slots = self.slots;
        let std_meta = &self.program.std_meta;
        slots.set_metadata(std_meta.ingress_port, self.packet.ingress_port.into());
        slots.set_metadata(std_meta.packet_length, self.packet.length);
        slots.set_metadata(std_meta.ingress_ts, self.packet.now_us);
    }

    /// Finds the path of a received packet, without its effects. False if it cannot be a hot path, or if `accept`
    /// refuses the next instruction.
    pub(super) fn dry_run(&mut self, path: &mut Vec<u32>, mut accept: impl FnMut(&Op, &Self) -> bool) -> bool {
        let program = self.program;
        for slot in 0..program.field_slot_count {
            self.slots.set(slot as u16, 0);
        }
        self.reset_to_received();
        path.clear();

        let mut position = program.start;
        while position != STOP {
            let op = &program.code[position as usize];
            let may_be_hot = program.may_be_hot(op) && path.len() < MAX_PATH_LENGTH;
            if !may_be_hot || !accept(op, self) {
                return false;
            }

            path.push(position);
            position = match *op {
                // These have effects outside the packet, so they are skipped.
                Op::Count { .. } | Op::RegWrite { .. } | Op::Mark { .. } => position + 1,
                // The hit of an entry is not counted.
                Op::Apply { t: table, ways } => {
                    let found = self.dataplane.lookup(self.side, table.into(), self.slots.all());
                    self.enter_action(table.into(), ways as usize, found)
                }
                _ => self.interpret::<true>(position),
            };
        }
        true
    }
}
