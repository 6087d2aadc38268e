//! TAP interfaces with offloads. The crate tun-rs, which makes dmux's TUN devices, refuses that combination.
//!
//! Each frame follows a virtio header, and may be a coalesced packet with a partial checksum.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use crate::link::interface_request;

const CONTROL: &str = "/dev/net/tun";
/// Length of `struct virtio_net_hdr`.
const HEADER_LEN: libc::c_int = 10;

/// Offloads that the kernel may leave to the reader. UDP segmentation needs Linux 6.2.
const OFFLOADS: libc::c_uint = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
const OFFLOADS_WITH_UDP: libc::c_uint = OFFLOADS | libc::TUN_F_USO4 | libc::TUN_F_USO6;

/// The reason why a TAP interface was not opened.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {cause}")]
pub struct TapError {
    /// The step that has failed, with a question that helps to find the reason.
    pub what: &'static str,
    pub cause: io::Error,
}

/// Opens a TAP interface, which is created if it does not exist. The file does not block.
pub fn open(name: &str) -> Result<File, TapError> {
    let control = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(CONTROL);
    let what = "/dev/net/tun cannot be opened (is the tun module loaded?)";
    let file = control.map_err(|cause| TapError { what, cause })?;

    let mut request = interface_request(name);
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    // SAFETY: the request is live. The call reads its terminated name and its flags.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        let what = "it cannot be opened (is it another kind of interface, or open in another process?)";
        return Err(TapError { what, cause: io::Error::last_os_error() });
    }

    set_offloads(&file).map_err(|cause| TapError { what: "its offloads cannot be set", cause })?;
    Ok(file)
}

/// Sets the offloads, because an existing interface keeps those of its last user.
fn set_offloads(file: &File) -> io::Result<()> {
    let header = HEADER_LEN;
    // SAFETY: the call reads a live integer.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETVNETHDRSZ, &raw const header) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call takes a number, no pointer.
    let set = |offloads| unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(offloads)) };
    if set(OFFLOADS_WITH_UDP) < 0 && set(OFFLOADS) < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Whether the interface of an open file still exists, under any name and in any network namespace.
pub fn is_attached(file: &File) -> bool {
    let mut request = interface_request("");
    // SAFETY: the request is live. The call writes its name and its flags.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNGETIFF, &raw mut request) };
    // Other errors prove nothing, and closing the file would delete the interface.
    result >= 0 || io::Error::last_os_error().raw_os_error() != Some(libc::EBADFD)
}
