//! The machine code of a program and the memory that holds it. [`native`](super::native) generates it, and the
//! workers call it through the wrappers here.
//!
//! A packet first tries the [`HotCode`], which knows only the frequent paths. If it takes another path, the
//! [`MachineCode`] runs it from its start. Both get the interpreter's `Machine`, the *slots* (the 64-bit words that
//! hold the packet's fields), the received frame, and the flow's record in the flow cache.
//!
//! | function | runs |
//! | --- | --- |
//! | [`HotCode::run`] | a received packet on a frequent path, including its deparser |
//! | [`MachineCode::run`] | any packet, from the parser or from where a copy continues, to the end of egress |
//! | [`MachineCode::emit`] | the deparser after that, which writes the valid headers |
//!
//! The `Machine` is the state of the packet's run. The *record* has the results of the table lookups of the flow's
//! previous packet, which the code reuses if they still apply.

use super::hot_paths::Path;
use cranelift_jit::JITModule;
use parking_lot::Mutex;
use std::ffi::c_void;

/// In place of the instruction to start at: the packet was just received, so it starts at the parser with slots that
/// are not cleared.
pub(crate) const RECEIVED: u32 = u32::MAX;

/// `run(machine, slots, frame, frame length, flow's record, instruction to start at)`
pub(super) type Run = unsafe extern "C" fn(*mut c_void, *mut u64, *const u8, u64, *mut u64, u64);
/// `emit(slots, frame, frame length, out) -> bytes of all emitted headers`
pub(super) type Emit = unsafe extern "C" fn(*const u64, *const u8, u64, *mut u8) -> u64;

/// The machine code of one program.
#[derive(Debug)]
pub(crate) struct MachineCode {
    /// Runs a packet from the parser to the end of egress.
    pub(super) run: Run,
    /// The deparser. `None` if an emitted header may have a varbit.
    pub(super) emit: Option<Emit>,
    /// Maximum bytes that `emit` writes.
    pub(super) header_bytes: usize,
    /// The instructions at which a packet may continue, in ascending order.
    pub(super) entries: Vec<u32>,
    /// The number of slots, from the first on, that the worker need not clear for a [`RECEIVED`] packet. The code
    /// treats them as 0 until it writes them.
    pub(crate) lazy_slot_count: usize,
    pub(super) _memory: CodeMemory,
}

/// The result of [`HotCode::run`] for a packet that takes another path.
pub(crate) const MISSED: u64 = u64::MAX;

/// `run(machine, slots, frame, frame length, flow's record, out) -> bytes of all emitted headers, or MISSED`
pub(super) type RunHot = unsafe extern "C" fn(*mut c_void, *mut u64, *const u8, u64, *mut u64, *mut u8) -> u64;

/// The machine code of a program's [hot paths](super::hot_paths).
#[derive(Debug)]
pub(crate) struct HotCode {
    pub(super) run: RunHot,
    /// The paths that the code was compiled for.
    pub(crate) paths: Box<[Path]>,
    /// Maximum bytes that `run` writes.
    pub(super) header_bytes: usize,
    pub(super) _memory: CodeMemory,
}

impl HotCode {
    /// Runs a received packet whose `flags` are 0, and writes its emitted headers into `out`. Returns their length
    /// in bytes; `None` if the packet takes another path. Only the machine and the slots have changed then.
    ///
    /// # Safety
    /// As for [`MachineCode::run`].
    ///
    /// # Panics
    /// `out` has no room for all headers of the program.
    #[inline]
    pub(crate) unsafe fn run(
        &self,
        machine: *mut c_void,
        slots: *mut u64,
        frame: &[u8],
        record: *mut u64,
        out: &mut [u8],
    ) -> Option<usize> {
        let out = out[..self.header_bytes].as_mut_ptr();
        // SAFETY: `out` has room for all headers, and the caller guarantees the other pointers.
        let length = unsafe { (self.run)(machine, slots, frame.as_ptr(), frame.len() as u64, record, out) };
        if length == MISSED { None } else { Some(length as usize) }
    }
}

/// The owner of the memory of generated code, which it frees when dropped. The mutex only makes the module `Sync`.
pub(super) struct CodeMemory(pub Mutex<Option<JITModule>>);

impl std::fmt::Debug for CodeMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CodeMemory").finish_non_exhaustive()
    }
}

impl Drop for CodeMemory {
    fn drop(&mut self) {
        let module = self.0.get_mut().take();
        if let Some(module) = module {
            // SAFETY: the code is called only through the owner of `self`, which is being dropped.
            unsafe { module.free_memory() };
        }
    }
}

impl MachineCode {
    /// Runs a packet from an instruction or [`RECEIVED`] to its end. False if `from` is not an entry point.
    ///
    /// # Safety
    /// `machine` is a [`Machine`](super::exec::interpreter::Machine) of this code's program, with those slots and that
    /// frame, and `record` is the cursor that its flow cache has returned for the packet.
    #[inline]
    pub(crate) unsafe fn run(
        &self,
        machine: *mut c_void,
        slots: *mut u64,
        frame: &[u8],
        record: *mut u64,
        from: u32,
    ) -> bool {
        let is_entry = from == RECEIVED || self.entries.binary_search(&from).is_ok();
        if is_entry {
            // SAFETY: `from` is an entry point, and the caller guarantees the pointers.
            unsafe { (self.run)(machine, slots, frame.as_ptr(), frame.len() as u64, record, from.into()) };
        }
        is_entry
    }

    /// Writes the emitted headers into `out`. Returns their length in bytes; `None` if the deparser has no machine
    /// code.
    ///
    /// # Safety
    /// `slots` are those of a packet that this code's program has parsed from `frame`, because headers are copied from
    /// the positions in them.
    ///
    /// # Panics
    /// `out` has no room for all headers of the program.
    #[inline]
    pub(crate) unsafe fn emit(&self, slots: *const u64, frame: &[u8], out: &mut [u8]) -> Option<usize> {
        let emit = self.emit?;
        let out = out[..self.header_bytes].as_mut_ptr();
        // SAFETY: `out` has room for all headers, and the caller guarantees the slots and the frame.
        Some(unsafe { emit(slots, frame.as_ptr(), frame.len() as u64, out) } as usize)
    }
}
