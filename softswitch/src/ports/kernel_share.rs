//! Packets that a port leaves to this machine's kernel: IPv4 packets to an address of the interface, in frames to the
//! interface's own Ethernet address. If the port received them too, a program with the same Ethernet address would
//! forward them back, and each packet would arrive more than once.

use std::io;
use std::mem;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use dmux_kernel::link::interface_request;

use super::fanout;
use crate::kernel_path::KernelPort;

/// Maximum addresses of one interface in the filter, which compares packets with all of them.
const MAX_ADDRESSES: usize = 256;

/// The receiving sockets of an interface, and the addresses in their filters.
#[derive(Default)]
pub(super) struct LocalAddressFilter {
    sockets: Vec<OwnedFd>,
    addresses: Vec<Ipv4Addr>,
    /// The kernel path, which has filters of its own.
    pub(super) path: Option<KernelPort>,
}

impl LocalAddressFilter {
    /// For sockets that have no address filter yet.
    pub(super) fn new(sockets: Vec<OwnedFd>) -> Self {
        Self { sockets, addresses: Vec::new(), path: None }
    }

    pub(super) fn set_path(&mut self, path: KernelPort) -> io::Result<()> {
        path.filter(&self.sockets, &self.addresses)?;
        self.path = Some(path);
        Ok(())
    }

    pub(super) fn sockets(&self) -> &[OwnedFd] {
        &self.sockets
    }

    /// Gives another socket the same filter, once.
    pub(super) fn copy_to(&self, socket: &OwnedFd) -> io::Result<()> {
        fanout::accept_incoming(socket, &self.addresses)
    }

    /// Updates the filters to the interface's current addresses. `control` is a socket of its network namespace.
    /// Returns whether they have changed.
    pub(super) fn refresh(&mut self, control: &OwnedFd, interface: &str) -> io::Result<bool> {
        if self.sockets.is_empty() {
            return Ok(false);
        }
        let addresses = addresses(control, interface)?;
        let have_changed = addresses != self.addresses;
        if have_changed {
            match &self.path {
                Some(path) => path.filter(&self.sockets, &addresses)?,
                None => self.sockets.iter().try_for_each(|socket| fanout::accept_incoming(socket, &addresses))?,
            }
            self.addresses = addresses;
        }
        Ok(have_changed)
    }
}

fn addresses(control: &OwnedFd, interface: &str) -> io::Result<Vec<Ipv4Addr>> {
    let mut entries = vec![interface_request(""); read_addresses(control, &mut [])?];
    let count = read_addresses(control, &mut entries)?;
    let of_interface = entries.iter().take(count).filter(|entry| {
        let name = entry.ifr_name.iter().map(|byte| *byte as u8);
        // An address may have a label such as "eth0:1".
        name.take_while(|byte| !matches!(byte, 0 | b':')).eq(interface.bytes())
    });
    Ok(of_interface.take(MAX_ADDRESSES).map(address).collect())
}

/// Reads the addresses of all interfaces into `entries`, and returns their number. Only counts them if it is empty.
fn read_addresses(control: &OwnedFd, entries: &mut [libc::ifreq]) -> io::Result<usize> {
    // SAFETY: a plain C structure for which all-zero bytes are valid.
    let mut list: libc::ifconf = unsafe { mem::zeroed() };
    if !entries.is_empty() {
        list.ifc_len = libc::c_int::try_from(mem::size_of_val(entries)).unwrap_or(libc::c_int::MAX);
        list.ifc_ifcu.ifcu_req = entries.as_mut_ptr();
    }
    // SAFETY: the list is live, and its buffer is null or has at least the given length.
    if unsafe { libc::ioctl(control.as_raw_fd(), libc::SIOCGIFCONF, &raw mut list) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(usize::try_from(list.ifc_len).unwrap_or(0) / mem::size_of::<libc::ifreq>())
}

fn address(entry: &libc::ifreq) -> Ipv4Addr {
    // SAFETY: the kernel has written an IPv4 socket address: after the port, the address.
    let data = unsafe { entry.ifr_ifru.ifru_addr.sa_data };
    Ipv4Addr::from([2, 3, 4, 5].map(|at: usize| data[at] as u8))
}
