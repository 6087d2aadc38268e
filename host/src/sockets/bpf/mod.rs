//! eBPF: maps, programs, and their links to network devices (bpf(2)). Each object ends with its descriptor.

pub mod assembler;

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use self::assembler::Instruction;

const MAP_CREATE: i32 = 0;
const MAP_LOOKUP_ELEM: i32 = 1;
const MAP_UPDATE_ELEM: i32 = 2;
const MAP_DELETE_ELEM: i32 = 3;
const PROG_LOAD: i32 = 5;
const LINK_CREATE: i32 = 28;
const LINK_DETACH: i32 = 34;
const MAP_TYPE_HASH: u32 = 1;
const MAP_TYPE_ARRAY: u32 = 2;
/// `BPF_F_NO_PREALLOC`: memory grows with the entries.
const NO_PREALLOC: u32 = 1;
const PROG_TYPE_SCHED_CLS: u32 = 3;
/// Loads of a program, which a signal interrupts with `EAGAIN`.
const LOAD_ATTEMPTS: usize = 5;

/// A hook of a network device's traffic control (tcx, Linux 6.6).
#[derive(Debug, Clone, Copy)]
pub enum Hook {
    Ingress = 46,
    Egress = 47,
}

/// A map with keys of `K` bytes and values of `V` bytes.
#[derive(Debug)]
pub struct Map<const K: usize, const V: usize>(OwnedFd);

/// The attributes of commands on one entry.
#[repr(C)]
struct Element {
    map: u32,
    padding: u32,
    key: u64,
    value: u64,
}

impl<const K: usize, const V: usize> Map<K, V> {
    pub fn hash(capacity: u32) -> io::Result<Self> {
        // SAFETY: the attributes contain no pointer.
        unsafe { create(MAP_CREATE, &[MAP_TYPE_HASH, K as u32, V as u32, capacity, NO_PREALLOC]) }.map(Self)
    }

    /// An array of one value, which is zero.
    pub fn single() -> io::Result<Self> {
        // SAFETY: the attributes contain no pointer.
        unsafe { create(MAP_CREATE, &[MAP_TYPE_ARRAY, K as u32, V as u32, 1]) }.map(Self)
    }

    pub fn get(&self, key: &[u8; K]) -> io::Result<[u8; V]> {
        let mut value = [0; V];
        // SAFETY: key and value have the map's sizes.
        unsafe { bpf(MAP_LOOKUP_ELEM, &self.element(key, value.as_mut_ptr())) }.map(|_| value)
    }

    /// Inserts an entry, or replaces it atomically.
    pub fn insert(&self, key: &[u8; K], value: &[u8; V]) -> io::Result<()> {
        // SAFETY: key and value have the map's sizes, and are only read.
        unsafe { bpf(MAP_UPDATE_ELEM, &self.element(key, value.as_ptr().cast_mut())) }.map(drop)
    }

    /// Removes an entry, if it is there.
    pub fn remove(&self, key: &[u8; K]) {
        // SAFETY: the key has the map's size.
        let _ = unsafe { bpf(MAP_DELETE_ELEM, &self.element(key, std::ptr::null_mut())) };
    }

    pub fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    fn element(&self, key: &[u8; K], value: *mut u8) -> Element {
        Element { map: self.descriptor().cast_unsigned(), padding: 0, key: key.as_ptr() as u64, value: value as u64 }
    }
}

/// A program at a hook. Dropping it detaches the program.
#[derive(Debug)]
pub struct Link(OwnedFd);

impl Link {
    /// Loads a program, which the kernel verifies, and attaches it to a device of this thread's network namespace.
    pub fn attach(code: &[Instruction], device: i32, hook: Hook) -> io::Result<Self> {
        #[repr(C)]
        struct Load {
            kind: u32,
            count: u32,
            code: u64,
            licence: u64,
        }
        let (count, licence) = (code.len() as u32, c"Apache-2.0".as_ptr() as u64);
        let load = Load { kind: PROG_TYPE_SCHED_CLS, count, code: code.as_ptr() as u64, licence };
        let mut attempts = 1..LOAD_ATTEMPTS;
        let program = loop {
            // SAFETY: the code has this many instructions, and the licence is terminated.
            match unsafe { create(PROG_LOAD, &load) } {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && attempts.next().is_some() => {}
                loaded => break loaded?,
            }
        };
        // SAFETY: the attributes contain no pointer.
        unsafe { create(LINK_CREATE, &[program.as_raw_fd(), device, hook as i32]) }.map(Self)
    }
}

impl Drop for Link {
    /// Closing is not enough while a forked child has a copy of the descriptor.
    fn drop(&mut self) {
        // SAFETY: the attributes contain no pointer.
        let _ = unsafe { bpf(LINK_DETACH, &self.0.as_raw_fd()) };
    }
}

/// # Safety
/// `attributes` is the start of the command's member of `union bpf_attr`, without implicit padding, and its pointers are
/// valid.
unsafe fn bpf<T>(command: i32, attributes: &T) -> io::Result<RawFd> {
    // SAFETY: see above. The kernel takes the rest of the union for zero.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as RawFd) }
}

/// # Safety
/// As for [`bpf`], and the command returns a new descriptor.
unsafe fn create<T>(command: i32, attributes: &T) -> io::Result<OwnedFd> {
    // SAFETY: see above.
    unsafe { bpf(command, attributes).map(|descriptor| OwnedFd::from_raw_fd(descriptor)) }
}
