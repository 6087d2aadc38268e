//! A worker's use of [hot paths](crate::hot_paths), and its samples of the packets that take other paths.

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
/// Maximum hot paths with [`FlowCaching::Forced`], which compiles them for almost every packet.
const MAX_FORCED_PATHS: usize = 3;

pub(super) struct Sampler {
    caching: FlowCaching,
    /// The code of the hot paths, and its version.
    pub(super) code: Option<Arc<HotCode>>,
    version: u64,
    interval: u32,
    /// Packets outside of hot paths since the last sample.
    skipped: u32,
    path: Vec<u32>,
    /// The paths of [`FlowCaching::Forced`]. They are not shared, so a test depends on no other worker of its program.
    forced: Vec<Path>,
    /// Packets that took a hot path.
    pub(super) hits: u64,
}

impl Sampler {
    pub(super) fn new(p: &Program, native: Option<&MachineCode>, caching: FlowCaching) -> Self {
        // Hot paths assume that no field has to be cleared.
        let is_possible = native.is_some_and(|native| native.lazy_slots == p.field_slots);
        let caching = if is_possible && caching != FlowCaching::Kernel { caching } else { FlowCaching::Off };
        Self {
            caching,
            code: None,
            version: 0,
            interval: MIN_INTERVAL,
            skipped: 0,
            path: Vec::new(),
            forced: Vec::new(),
            hits: 0,
        }
    }

    /// Takes the program's latest code.
    #[inline]
    pub(super) fn follow(&mut self, p: &Program) {
        let version = p.hot_paths.version();
        if version != self.version && self.caching == FlowCaching::On {
            let (code, has_room) = p.hot_paths.code();
            (self.code, self.version) = (code, version);
            if has_room {
                self.interval = MIN_INTERVAL;
            }
        }
    }

    /// Counts a packet outside of hot paths, and samples it if that is due. Returns whether there is new code for it.
    #[inline]
    pub(super) fn missed(&mut self, program: &Arc<Program>, m: &mut Machine<'_, '_>) -> bool {
        self.skipped += 1;
        (self.skipped >= self.interval || self.caching == FlowCaching::Forced) && self.sample(program, m)
    }

    #[cold]
    fn sample(&mut self, program: &Arc<Program>, m: &mut Machine<'_, '_>) -> bool {
        self.skipped = 0;
        let may_be_hot = self.caching != FlowCaching::Off && m.dry_run(&mut self.path, |_, _| true);
        if may_be_hot && self.caching == FlowCaching::Forced {
            self.force_path(program);
            return true;
        }
        if !(may_be_hot && program.note_path(&self.path)) {
            self.interval = (2 * self.interval).min(MAX_INTERVAL);
        }
        false
    }

    /// Compiles the sampled path at once, together with the latest ones.
    fn force_path(&mut self, program: &Program) {
        if self.forced.len() == MAX_FORCED_PATHS {
            self.forced.remove(0);
        }
        self.forced.push(self.path.as_slice().into());
        self.code = hot_code(program, &self.forced).map(Arc::new);
    }
}

impl Machine<'_, '_> {
    /// Restores the state of a received packet, after a run without effects.
    #[inline]
    pub(super) fn restart(&mut self) {
        self.pkt =
            Packet { flags: self.pkt.flags, ..Packet::new(self.pkt.frame, self.pkt.ingress_port, self.pkt.now_us) };
        let (s, std) = (self.s, &self.p.std);
        s.set_field(std.ingress_port, self.pkt.ingress_port.into());
        s.set_field(std.packet_length, self.pkt.length);
        s.set_field(std.ingress_ts, self.pkt.now_us);
    }

    /// Finds the path of a received packet, without its effects. False if it cannot be a hot path, or if `accept`
    /// refuses the next instruction.
    pub(super) fn dry_run(&mut self, path: &mut Vec<u32>, mut accept: impl FnMut(&Op, &Self) -> bool) -> bool {
        let p = self.p;
        (0..p.field_slots).for_each(|slot| self.s.set(slot as u16, 0));
        self.restart();
        path.clear();
        let mut pc = p.start;
        while pc != STOP {
            let op = &p.code[pc as usize];
            let may_be_hot = p.may_be_hot(op) && path.len() < MAX_PATH_LENGTH;
            if !may_be_hot || !accept(op, self) {
                return false;
            }
            path.push(pc);
            pc = match *op {
                Op::Count { .. } | Op::RegWrite { .. } | Op::Mark { .. } => pc + 1,
                Op::Apply { t, ways } => {
                    let found = self.dp.lookup(self.side, t.into(), self.s.all());
                    self.enter_action(t.into(), ways as usize, found)
                }
                _ => self.interpret::<true>(pc),
            };
        }
        true
    }
}
