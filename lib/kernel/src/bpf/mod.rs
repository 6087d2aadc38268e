//! eBPF: maps, programs, and their links to network devices (bpf(2)). Each object ends with its descriptor.

pub mod assembler;
pub mod program;
pub mod shared;
pub mod uapi;

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use self::assembler::Instruction;
use self::uapi::*;

/// Loads of a program, which a signal interrupts with `EAGAIN`.
const LOAD_ATTEMPTS: usize = 5;

/// A hook of a network device.
#[derive(Debug, Clone, Copy)]
pub enum Hook {
    /// Traffic control of received frames (tcx, Linux 6.6).
    Ingress,
    /// Traffic control of sent frames (tcx, Linux 6.6).
    Egress,
    /// XDP in the driver, if it has that.
    Xdp,
    /// XDP in the kernel, after the driver.
    GenericXdp,
}

impl Hook {
    fn program_type(self) -> u32 {
        match self {
            Self::Ingress | Self::Egress => BPF_PROG_TYPE_SCHED_CLS,
            Self::Xdp | Self::GenericXdp => BPF_PROG_TYPE_XDP,
        }
    }

    fn attach_type(self) -> u32 {
        match self {
            Self::Ingress => BPF_TCX_INGRESS,
            Self::Egress => BPF_TCX_EGRESS,
            Self::Xdp | Self::GenericXdp => BPF_XDP,
        }
    }
}

/// A map with keys of `K` bytes and values of `V` bytes.
#[derive(Debug)]
pub struct Map<const K: usize, const V: usize>(OwnedFd);

impl Map<4, 4> {
    /// A map from the numbers of receive queues to the descriptors of AF_XDP sockets.
    pub fn xdp_sockets(queues: u32) -> io::Result<Self> {
        Self::new(BPF_MAP_TYPE_XSKMAP, queues, 0)
    }

    /// A map from numbers to the descriptors of programs, for tail calls.
    pub fn programs(capacity: u32) -> io::Result<Self> {
        Self::new(BPF_MAP_TYPE_PROG_ARRAY, capacity, 0)
    }
}

/// An array with one value for each processor, which only programs use.
pub fn per_processor(value_size: u32) -> io::Result<OwnedFd> {
    let attributes =
        MapCreate { map_type: BPF_MAP_TYPE_PERCPU_ARRAY, key_size: 4, value_size, max_entries: 1, map_flags: 0 };
    // SAFETY: the attributes contain no pointer.
    unsafe { create(BPF_MAP_CREATE, &attributes) }
}

impl<const K: usize, const V: usize> Map<K, V> {
    pub fn hash(capacity: u32) -> io::Result<Self> {
        Self::new(BPF_MAP_TYPE_HASH, capacity, BPF_F_NO_PREALLOC)
    }

    /// An array of one value, which is zero.
    pub fn single() -> io::Result<Self> {
        Self::new(BPF_MAP_TYPE_ARRAY, 1, 0)
    }

    /// `map_type` is no per-CPU type, for which the kernel would copy more than `V` bytes.
    fn new(map_type: u32, max_entries: u32, map_flags: u32) -> io::Result<Self> {
        let attributes = MapCreate { map_type, key_size: K as u32, value_size: V as u32, max_entries, map_flags };
        // SAFETY: the attributes contain no pointer.
        unsafe { create(BPF_MAP_CREATE, &attributes) }.map(Self)
    }

    pub fn get(&self, key: &[u8; K]) -> io::Result<[u8; V]> {
        let mut value = [0; V];
        // SAFETY: the value is writable.
        unsafe { self.on_element(BPF_MAP_LOOKUP_ELEM, key, &raw mut value) }?;
        Ok(value)
    }

    /// Inserts an entry, or replaces it atomically.
    pub fn insert(&self, key: &[u8; K], value: &[u8; V]) -> io::Result<()> {
        // SAFETY: the command only reads the value.
        unsafe { self.on_element(BPF_MAP_UPDATE_ELEM, key, std::ptr::from_ref(value).cast_mut()) }
    }

    /// Removes an entry, if it is there.
    pub fn remove(&self, key: &[u8; K]) {
        // SAFETY: the command uses no value.
        let _ = unsafe { self.on_element(BPF_MAP_DELETE_ELEM, key, std::ptr::null_mut()) };
    }

    pub fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// # Safety
    /// `command` is one on a single entry, and `value` is valid for its reads and writes.
    unsafe fn on_element(&self, command: i32, key: &[u8; K], value: *mut [u8; V]) -> io::Result<()> {
        let attributes =
            MapElem { map_fd: self.descriptor(), padding: 0, key: key.as_ptr() as u64, value: value as u64 };
        // SAFETY: key and value have the map's sizes, and the caller guarantees the rest.
        unsafe { bpf(command, &attributes) }.map(drop)
    }
}

/// A program at a hook. Dropping it detaches the program.
#[derive(Debug)]
pub struct Link(OwnedFd);

impl Link {
    /// Loads a program, which the kernel verifies, and attaches it to a device of this thread's network namespace.
    pub fn attach(code: &[Instruction], device: i32, hook: Hook) -> io::Result<Self> {
        let program = load(code, hook.program_type())?;
        let flags = if matches!(hook, Hook::GenericXdp) { XDP_FLAGS_SKB_MODE } else { 0 };
        let attributes =
            LinkCreate { prog_fd: program.as_raw_fd(), target_ifindex: device, attach_type: hook.attach_type(), flags };
        // SAFETY: the attributes contain no pointer.
        unsafe { create(BPF_LINK_CREATE, &attributes) }.map(Self)
    }
}

impl Drop for Link {
    /// Closing is not enough while a forked child has a copy of the descriptor.
    fn drop(&mut self) {
        // SAFETY: the only attribute is the link's descriptor.
        let _ = unsafe { bpf(BPF_LINK_DETACH, &self.0.as_raw_fd()) };
    }
}

fn load(code: &[Instruction], prog_type: u32) -> io::Result<OwnedFd> {
    let attributes = ProgLoad {
        prog_type,
        insn_cnt: code.len() as u32,
        insns: code.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
    };
    let mut attempts = 1..LOAD_ATTEMPTS;
    loop {
        // SAFETY: the code has this many instructions, and the licence is terminated.
        match unsafe { create(BPF_PROG_LOAD, &attributes) } {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && attempts.next().is_some() => {}
            loaded => return loaded,
        }
    }
}

// The first fields of each command's member of `union bpf_attr`.

#[repr(C)]
struct MapCreate {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    map_flags: u32,
}

#[repr(C)]
struct MapElem {
    map_fd: RawFd,
    padding: u32,
    key: u64,
    value: u64,
}

#[repr(C)]
struct ProgLoad {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
}

#[repr(C)]
struct LinkCreate {
    prog_fd: RawFd,
    target_ifindex: i32,
    attach_type: u32,
    flags: u32,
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
