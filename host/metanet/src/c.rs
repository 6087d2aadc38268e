//! The calls of `include/metanet.h`, which documents their arguments.

use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{BorrowedFd, IntoRawFd, OwnedFd};
use std::{ptr, slice};

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::messages::Address;
use crate::{MAX_ADDRESS, MAX_ADDRESS_TEXT, socket};

thread_local! {
    static LAST_ERROR: RefCell<CString> = RefCell::default();
}

/// `struct metanet_address`.
#[repr(C)]
struct CAddress {
    length: usize,
    bytes: [u8; MAX_ADDRESS],
    text: [u8; MAX_ADDRESS_TEXT + 1],
}

impl From<Address> for CAddress {
    fn from(address: Address) -> Self {
        let (bytes, text) = (&address.bytes, address.text.as_bytes());
        Self {
            length: bytes.len().min(MAX_ADDRESS),
            bytes: std::array::from_fn(|n| bytes.get(n).copied().unwrap_or(0)),
            text: std::array::from_fn(|n| text.get(n).copied().filter(|_| n < MAX_ADDRESS_TEXT).unwrap_or(0)),
        }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn metanet_socket(protocol: *const c_char) -> c_int {
    // SAFETY: the caller passes a terminated string or NULL.
    let protocol = unsafe { text(protocol) };
    or_errno(-1, || Ok(OwnedFd::from(crate::socket(&protocol)?).into_raw_fd()))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn metanet_bind(descriptor: c_int, address: *const c_char, local: *mut CAddress) -> c_int {
    // SAFETY: the caller passes an open descriptor, and pointers that are valid or NULL.
    or_errno(-1, || unsafe {
        store(local, socket::bind(&Endpoint::from_env(), borrow(descriptor)?, &text(address))?);
        Ok(0)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn metanet_connect(
    descriptor: c_int,
    address: *const c_char,
    local: *mut CAddress,
    remote: *mut CAddress,
) -> c_int {
    // SAFETY: the caller passes an open descriptor, and pointers that are valid or NULL.
    or_errno(-1, || unsafe {
        let addresses = socket::connect(&Endpoint::from_env(), borrow(descriptor)?, &text(address))?;
        store(local, addresses.0);
        store(remote, addresses.1);
        Ok(0)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn metanet_send(descriptor: c_int, packet: *const c_void, length: usize) -> isize {
    // SAFETY: the caller passes an open descriptor, and this many readable bytes.
    or_errno(-1, || unsafe {
        let packet = slice::from_raw_parts(not_null(packet.cast_mut())?, length);
        socket::send(borrow(descriptor)?, &[IoSlice::new(packet)]).map(usize::cast_signed)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn metanet_recv(descriptor: c_int, buffer: *mut c_void, size: usize) -> isize {
    // SAFETY: the caller passes an open descriptor, and this many writable bytes, which only the kernel accesses.
    or_errno(-1, || unsafe {
        let buffer = slice::from_raw_parts_mut(not_null(buffer)?, size);
        socket::recv(borrow(descriptor)?, &mut [IoSliceMut::new(buffer)]).map(usize::cast_signed)
    })
}

#[unsafe(no_mangle)]
extern "C" fn metanet_error() -> *const c_char {
    LAST_ERROR.with_borrow(|message| message.as_ptr())
}

/// The result of a call, or else `failed`, with `errno` and the thread's message set.
fn or_errno<T>(failed: T, call: impl FnOnce() -> io::Result<T>) -> T {
    call().unwrap_or_else(|error| {
        let ours = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        let errno = ours.map(Error::errno).or(error.raw_os_error()).unwrap_or(libc::EIO);
        LAST_ERROR.set(CString::new(error.to_string().replace('\0', "?")).unwrap_or_default());
        // SAFETY: the location of this thread's `errno` is always valid.
        unsafe { *libc::__errno_location() = errno };
        failed
    })
}

/// # Safety
/// `string` is terminated, or NULL, which is the empty string.
unsafe fn text(string: *const c_char) -> String {
    // SAFETY: see above.
    if string.is_null() { String::new() } else { unsafe { CStr::from_ptr(string) }.to_string_lossy().into_owned() }
}

/// # Safety
/// `descriptor` stays open during the call, or is negative.
unsafe fn borrow<'a>(descriptor: c_int) -> io::Result<BorrowedFd<'a>> {
    if descriptor < 0 {
        return Err(io::Error::from_raw_os_error(libc::EBADF));
    }
    // SAFETY: see above.
    Ok(unsafe { BorrowedFd::borrow_raw(descriptor) })
}

/// # Safety
/// `to` is valid for writes, or NULL.
unsafe fn store(to: *mut CAddress, address: Address) {
    if !to.is_null() {
        // SAFETY: see above.
        unsafe { ptr::write(to, address.into()) };
    }
}

fn not_null(bytes: *mut c_void) -> io::Result<*mut u8> {
    if bytes.is_null() { Err(io::Error::from_raw_os_error(libc::EFAULT)) } else { Ok(bytes.cast()) }
}
