//! The private network namespace of a protocol, its veth pair to the host's namespace, and its UDP sockets. The
//! protocol's `Datapath` owns them.
//!
//! An application's descriptor is a UDP socket of this namespace. So it has the kernel's buffers, back-pressure and
//! hash table of ports. Whatever options its holder sets, it reaches nothing but the eBPF programs on the veth pair.
//!
//! ```text
//!            private namespace         │   the host's namespace
//!  sockets at LOCAL ──▶ inner device ══╪══ outer device
//! ```

use std::ffi::{CStr, c_int};
use std::fs::File;
use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use dmux_kernel::address::Assignment;
use dmux_kernel::link::{self, Link, index_of};
use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::Prefix;
use dmux_kernel::socket::{get_option, set_option};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use socket2::{Domain, Socket, Type};

use super::programs::{INNER_MAC, LOCAL, PEER};

/// Name of the device in the private namespace.
const INNER: &str = "inner";
/// MTU of the veth pair. It is above the longest packet, so that IPv4 does not fragment a packet that is too long, and
/// the eBPF programs can refuse it.
const MTU: u32 = 9216;
/// Timeout and interval of the wait for the veth pair's carrier.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(10);
const CARRIER_INTERVAL: Duration = Duration::from_millis(1);
/// The socket option that reads the number of a socket's namespace (asm-generic/socket.h).
const SO_NETNS_COOKIE: c_int = 71;

/// A network namespace without processes. It exists while its descriptor or one of its sockets is open.
#[derive(Debug)]
pub(super) struct PrivateNamespace {
    own: File,
    /// The namespace to which the thread returns.
    host: File,
}

impl PrivateNamespace {
    /// Creates a namespace. Requires CAP_SYS_ADMIN.
    pub(super) fn new() -> io::Result<Self> {
        let current = || File::open("/proc/thread-self/ns/net");
        let host = current()?;

        // A namespace can only be created by entering it, so the thread returns even if `current` fails.
        // SAFETY: the table of descriptors stays shared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
        let own = current();
        switch_to(&host)?;
        Ok(Self { own: own?, host })
    }

    /// Runs a function in the namespace, on this thread.
    pub(super) fn run<T>(&self, body: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        switch_to(&self.own)?;
        let result = body();
        switch_to(&self.host).and(result)
    }

    /// An unbound UDP socket.
    pub(super) fn socket(&self) -> io::Result<Socket> {
        self.run(|| Socket::new(Domain::IPV4, Type::DGRAM, None))
    }

    /// A socket for an application. Fails with [`io::ErrorKind::AddrInUse`] if the port is in use.
    pub(super) fn application_socket(&self, port: u16) -> io::Result<Socket> {
        let socket = self.socket()?;
        socket.bind(&SocketAddrV4::new(LOCAL, port).into())?;
        socket.connect(&PEER.into())?;

        // The eBPF program on the inner device rejects datagrams with a UDP checksum.
        set_option(&socket, libc::SOL_SOCKET, libc::SO_NO_CHECK, &1)?;
        // Only with this option does send(2) report that an eBPF program has dropped the packet.
        set_option(&socket, libc::IPPROTO_IP, libc::IP_RECVERR, &1)?;
        Ok(socket)
    }

    /// The ports among these that no socket has. Tries to bind each.
    pub(super) fn free_ports(&self, ports: impl IntoIterator<Item = u16>) -> io::Result<Vec<u16>> {
        let mut free = Vec::new();
        let mut probe = self.socket()?;
        for port in ports {
            if probe.bind(&SocketAddrV4::new(LOCAL, port).into()).is_ok() {
                free.push(port);
                // A socket can be bound only once.
                probe = self.socket()?;
            }
        }
        Ok(free)
    }
}

/// The veth pair between a private namespace and the host's. Dropping it removes both devices.
#[derive(Debug)]
pub(super) struct VethPair {
    /// Index of the device in the private namespace.
    pub(super) inner: i32,
    /// Index of the device in the host's namespace.
    pub(super) outer: i32,
}

impl VethPair {
    /// Creates the pair, and waits until it carries frames. `name` is that of the outer device.
    pub(super) fn new(namespace: &PrivateNamespace, name: &str) -> io::Result<Self> {
        let peer_namespace = namespace.own.as_fd();
        let veth = link::VethPair { name, mtu: MTU, peer_name: INNER, peer_address: INNER_MAC.0, peer_namespace };
        veth.add(&Netlink::for_routing()?)?;

        let index = |name| index_of(name).ok_or_else(|| io::Error::other(format!("{name} has disappeared")));
        // The value exists as early as possible, so that it removes the devices if a later step fails.
        let mut pair = Self { inner: 0, outer: index(name)? };
        pair.inner = namespace.run(|| index(INNER))?;

        set_up(name, pair.outer)?;
        namespace.run(|| set_up(INNER, pair.inner).and_then(|()| wait_for_carrier(INNER, pair.inner)))?;
        wait_for_carrier(name, pair.outer)?;

        let own = Assignment::new(Prefix::host(LOCAL), pair.inner.cast_unsigned());
        let address = Assignment { peer: Some((*PEER.ip()).into()), ..own };
        // A netlink socket stays in the network namespace in which it was opened.
        namespace.run(|| address.add(&Netlink::for_routing()?, IfExists::Fail))?;
        Ok(pair)
    }

    /// Removes the pairs whose outer device has a name with this prefix. Those of a killed endpoint stay as long as
    /// applications keep their sockets.
    pub(super) fn remove_all(prefix: &str) {
        for outer in devices_with_prefix(prefix) {
            remove_pair(outer);
        }
    }
}

impl Drop for VethPair {
    fn drop(&mut self) {
        remove_pair(self.outer);
    }
}

/// Removes the outer device with this index. The kernel removes its peer with it.
fn remove_pair(outer: i32) {
    let removed = Netlink::for_routing().and_then(|socket| link::remove(&socket, outer.cast_unsigned()));
    if let Err(error) = removed {
        tracing::debug!(%error, "cannot remove a veth pair");
    }
}

/// The indices of the devices whose names have this prefix. Empty if the devices cannot be listed.
fn devices_with_prefix(prefix: &str) -> Vec<i32> {
    let mut indices = Vec::new();
    // SAFETY: the list ends with index 0, its other entries have terminated names, and it is freed once.
    unsafe {
        let list = libc::if_nameindex();
        if list.is_null() {
            return indices;
        }

        let mut device = list;
        while (*device).if_index != 0 {
            let name = CStr::from_ptr((*device).if_name);
            if name.to_bytes().starts_with(prefix.as_bytes()) {
                indices.push((*device).if_index.cast_signed());
            }
            device = device.add(1);
        }
        libc::if_freenameindex(list);
    }
    indices
}

/// The kernel's number of a socket, which it never reuses.
pub(super) fn cookie(socket: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(rustix::net::sockopt::socket_cookie(socket)?)
}

/// The kernel's number of a socket's network namespace.
pub(super) fn namespace_cookie(socket: BorrowedFd<'_>) -> io::Result<u64> {
    let mut cookie = [0];
    get_option(socket, libc::SOL_SOCKET, SO_NETNS_COOKIE, &mut cookie)?;
    Ok(cookie[0])
}

/// Brings a device up, without ARP and IPv6.
fn set_up(name: &str, index: i32) -> io::Result<()> {
    // Without IPv6 the device has no address and sends nothing itself. A kernel without IPv6 lacks the file.
    let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
    link::set_up_without_arp(&Netlink::for_routing()?, index.cast_unsigned())
}

/// The kernel detects the carrier with a delay, and drops frames until then.
fn wait_for_carrier(name: &str, index: i32) -> io::Result<()> {
    let socket = Netlink::for_routing()?;
    let deadline = Instant::now() + CARRIER_TIMEOUT;
    while Instant::now() < deadline {
        if Link::read(&socket, index.cast_unsigned())?.has_carrier {
            return Ok(());
        }
        std::thread::sleep(CARRIER_INTERVAL);
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("{name} has no carrier")))
}

/// Moves this thread into a network namespace.
fn switch_to(namespace: &File) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}
