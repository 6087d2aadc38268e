//! Replaces the operating system's random numbers by those of a seed.
//!
//! The order of hash maps and the controllers' random ids go back to calls of `getrandom`. The C function is defined
//! here, so the linker prefers it to libc's. On a thread with a seed it answers from the seed, on all others it calls
//! the kernel. So the simulated code needs no interface for randomness and is the same as in a release.
//!
//! There are two exceptions. Tokio's own random choices (`select!`, the order in which a `watch` wakes tasks) start
//! from a count of runtimes, so the runtimes of simulations get their seed explicitly (`--cfg tokio_unstable`,
//! .cargo/config.toml). An old version of the crate getrandom, which ring uses, calls the kernel directly: but
//! controllers do not use ring's random numbers.

use dmux_wire::splitmix::next;
use std::cell::Cell;

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Sets the seed of this thread. Call it on a new thread, because earlier random numbers stay in use.
pub fn seed_thread(seed: u64) {
    STATE.with(|state| state.set(Some(seed)));
}

/// The seeded replacement of getrandom(2).
///
/// # Safety
/// `buffer` must be valid for `length` bytes of writes, as libc requires.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut libc::c_void, length: libc::size_t, flags: libc::c_uint) -> isize {
    let seeded = STATE.try_with(Cell::get).ok().flatten();
    let Some(mut state) = seeded else {
        // SAFETY: the caller guarantees a valid buffer.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };
    // SAFETY: the caller guarantees that the buffer is valid for writes of this length; bytes need no alignment.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<std::mem::MaybeUninit<u8>>(), length) };
    for piece in bytes.chunks_mut(8) {
        for (byte, random) in piece.iter_mut().zip(next(&mut state).to_le_bytes()) {
            byte.write(random);
        }
    }
    let _ = STATE.try_with(|cell| cell.set(Some(state)));
    length as isize
}
