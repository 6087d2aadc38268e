//! A network interface as endpoints use it on an access LAN: a packet socket (packet(7)) for *substrate frames*, those
//! with dmux's EtherType. They carry either the control messages between an endpoint and its gateway, or the packets of
//! *metalinks*, the links that the gateway grants. [`AccessPort`](crate::AccessPort) wraps it.
//!
//! This file opens the socket, and keeps it bound while the interface comes and goes. `interface/filter.rs` selects the
//! frames, `interface/recvmsg.rs` reads them, and `interface/state.rs` asks the kernel about the link.

mod filter;
mod recvmsg;
mod state;

use std::ffi::c_int;
use std::io::{self, IoSlice};

use dmux_kernel::link::index_of;
use dmux_kernel::netlink::Netlink;
use dmux_kernel::socket::{bind_to_interface, bound_interface, set_option};
use dmux_netdev::rtnetlink::Notifications;
use dmux_wire::MacAddr;
use dmux_wire::offload::OFFLOAD_LEN;
use socket2::{Domain, Socket, Type};
use tokio::io::unix::AsyncFd;

use self::filter::{control_only, substrate_only};
use self::recvmsg::receive;
pub use self::state::InterfaceFault;
pub(crate) use self::state::LinkState;

/// Size of the socket's receive buffer, bytes. The kernel's default holds only 5 ms at 200 Mbit/s, which is less than
/// the bursts of a router's queue.
const RECEIVE_BUFFER: c_int = 4 << 20;
/// From linux/pkt_sched.h: the first band of pfifo_fast, and the highest priority that needs no privilege.
const TC_PRIO_INTERACTIVE: u32 = 6;
/// `PACKET_IGNORE_OUTGOING` (Linux 4.20).
const PACKET_IGNORE_OUTGOING: c_int = 23;

/// An interface whose substrate frames are sent and received. All other frames are the kernel's.
///
/// An endpoint follows it by its name, because an adapter that is plugged in again has another index. The socket is
/// only bound anew then, which needs no privilege.
#[derive(Debug)]
pub struct Interface {
    socket: AsyncFd<Socket>,
    name: String,
    /// The last known address; zero until the interface has appeared.
    mac: MacAddr,
    /// `None` while there is no such interface.
    state: Option<LinkState>,
    /// `None` if the process may not use netlink. The interface is then assumed to work, and is not followed.
    link_watch: Option<LinkWatch>,
}

/// The netlink sockets by which an [`Interface`] follows its link.
#[derive(Debug)]
struct LinkWatch {
    notifications: Notifications,
    queries: Netlink,
}

impl LinkWatch {
    fn open() -> Option<Self> {
        let notifications = Notifications::subscribe(libc::RTMGRP_LINK).ok()?;
        let queries = Netlink::for_routing().ok()?;
        Some(Self { notifications, queries })
    }
}

impl Interface {
    /// Opens the interface. Requires CAP_NET_RAW. Must be called within a tokio runtime.
    pub fn open(name: &str) -> io::Result<Self> {
        let index = index_of(name).ok_or_else(|| no_such_interface(name))?;
        let mut interface = Self::unbound(name)?;
        interface.bind(index)?;

        let Some(mac) = hardware_address(interface.socket.get_ref())? else {
            return Err(failed(name, "not Ethernet", io::ErrorKind::Unsupported.into()));
        };
        interface.mac = mac;

        let assumed = LinkState { index, mac: interface.mac, is_up: true, has_carrier: true, mtu: None };
        interface.state = Some(interface.query().unwrap_or(assumed));
        Ok(interface)
    }

    /// As [`open`](Self::open), but the interface may be missing: an endpoint then uses it once it appears.
    #[doc(hidden)]
    pub fn open_or_wait(name: &str) -> io::Result<Self> {
        let mut interface = match Self::open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::unbound(name)?,
            opened => return opened,
        };
        let is_valid_name = (1..libc::IFNAMSIZ).contains(&name.len());
        if !is_valid_name || interface.link_watch.is_none() {
            return Err(no_such_interface(name));
        }

        // It may have appeared before the subscription to notifications.
        interface.refresh();
        if let Some(fault @ InterfaceFault::Missing(_)) = interface.fault() {
            tracing::warn!("{fault}");
        }
        Ok(interface)
    }

    /// An interface whose socket receives nothing yet.
    fn unbound(name: &str) -> io::Result<Self> {
        let socket = open_packet_socket(name)?;
        // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
        let socket = unsafe { AsyncFd::register(socket) }
            .map_err(|error| failed(name, "cannot poll the socket", io::Error::other(error.to_string())))?;
        Ok(Self { socket, name: name.to_owned(), mac: MacAddr::ZERO, state: None, link_watch: LinkWatch::open() })
    }

    /// Binds the socket to the interface with this index.
    fn bind(&self, index: c_int) -> io::Result<()> {
        let socket = self.socket.get_ref();
        if let Some(old) = self.bound_index() {
            // The old interface may have vanished by now, and its promiscuous mode with it.
            let _ = set_option(socket, libc::SOL_PACKET, libc::PACKET_DROP_MEMBERSHIP, &promiscuous(old));
        }

        // Promiscuous, because most NICs drop frames of VLANs and for addresses that are not configured on
        // this machine.
        set_option(socket, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &promiscuous(index))
            .map_err(|e| failed(&self.name, "cannot enable promiscuous mode", e))?;
        // All protocols, because VLAN tags are reported only to such sockets.
        bind_to_interface(socket, index, libc::ETH_P_ALL as u16)
            .map_err(|e| failed(&self.name, "cannot bind the socket", e))
    }

    /// The index that the socket is bound to. The kernel unbinds the socket when its interface vanishes.
    fn bound_index(&self) -> Option<c_int> {
        let index = bound_interface(self.socket.get_ref()).ok()?.sll_ifindex;
        if index > 0 { Some(index) } else { None }
    }

    /// The present state of the interface with this name, or of the bound one if that was only renamed.
    fn query(&self) -> Option<LinkState> {
        let watch = self.link_watch.as_ref()?;
        let index = index_of(&self.name).or_else(|| self.bound_index())?;
        LinkState::of(&watch.queries, index)
    }

    /// Waits until there is something to [`refresh`](Self::refresh). Cancel safe.
    pub(crate) async fn changed(&self) {
        let Some(watch) = &self.link_watch else { return std::future::pending().await };
        loop {
            watch.notifications.next().await;
            let state = self.query();
            let is_unbound = state.is_some() && self.bound_index().is_none();
            if state != self.state || is_unbound {
                return;
            }
        }
    }

    /// Adopts the present state. Returns whether the socket is now bound to a new interface.
    pub(crate) fn refresh(&mut self) -> bool {
        let before = self.state;
        self.state = self.query();
        let Some(state) = self.state else {
            if before.is_some() {
                tracing::warn!(interface = self.name, "the interface has vanished; it is used again when it returns");
            }
            return false;
        };

        let is_new = self.bound_index() != Some(state.index);
        if is_new {
            if let Err(error) = self.bind(state.index) {
                tracing::warn!(%error, "the interface cannot be used");
                self.state = None;
                return false;
            }
            tracing::info!(interface = self.name, mac = %state.mac, "the interface has appeared");
        }

        // The socket keeps ENETDOWN from the outage, which would cost the next frame.
        let _ = self.socket.get_ref().take_error();
        self.mac = state.mac;
        is_new
    }

    /// The state at the last [`refresh`](Self::refresh); `None` if there was no such interface.
    pub(crate) fn state(&self) -> Option<LinkState> {
        self.state
    }

    /// The reason why the interface carries no frames, if there is one.
    pub(crate) fn fault(&self) -> Option<InterfaceFault> {
        InterfaceFault::of_state(&self.name, self.state)
    }

    /// Whether the interface exists. False only after [`open_or_wait`](Self::open_or_wait), or if it has vanished.
    #[doc(hidden)]
    pub fn exists(&self) -> bool {
        self.state.is_some()
    }

    /// Its MAC address; zero until the interface has appeared.
    pub fn mac(&self) -> MacAddr {
        self.mac
    }

    /// Receives copies of the frames that [`restrict_to_control_messages`](Self::restrict_to_control_messages) leaves
    /// to the kernel, or ends that.
    pub(crate) fn sample_metalinks(&self, is_on: bool) -> io::Result<()> {
        let socket = self.socket.get_ref();
        if is_on { socket.attach_filter(&substrate_only()) } else { socket.attach_filter(&control_only()) }
    }

    /// Leaves the frames of metalinks to the kernel, and sends with this priority in the interface's queues. Requires
    /// CAP_NET_ADMIN.
    pub fn restrict_to_control_messages(&self, priority: u32) -> io::Result<()> {
        self.socket.get_ref().attach_filter(&control_only())?;
        self.socket.get_ref().set_priority(priority)
    }

    /// Sends a frame. It is dropped if the interface is missing, or has no carrier or a full queue.
    pub async fn send(&self, frame: &[u8]) -> io::Result<()> {
        // An empty offload header: the frame is complete.
        let whole = [IoSlice::new(&[0; OFFLOAD_LEN]), IoSlice::new(frame)];
        let sent = self.socket.async_io(tokio::io::Interest::WRITABLE, |socket| socket.send_vectored(&whole)).await;
        match sent {
            Err(error) if is_temporary(&error) => Ok(()),
            other => other.map(|_| ()),
        }
    }

    /// The next frame, with its VLAN tag restored, truncated to the buffer. Cancel safe.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let received = self.socket.async_io(tokio::io::Interest::READABLE, |socket| receive(socket, buffer)).await;
            match received {
                Err(error) if is_temporary(&error) => {}
                other => return other,
            }
        }
    }
}

/// Opens a packet socket with all its options. `name` is the interface, for errors.
fn open_packet_socket(name: &str) -> io::Result<Socket> {
    let socket = match Socket::new_raw(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None) {
        Ok(socket) => socket,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(failed(name, "a raw socket requires root or CAP_NET_RAW", error));
        }
        Err(error) => return Err(failed(name, "cannot open a packet socket", error)),
    };

    let enable = |option, what| set_option(&socket, libc::SOL_PACKET, option, &1).map_err(|e| failed(name, what, e));
    // The kernel strips VLAN tags from frames and reports them in a control message.
    enable(libc::PACKET_AUXDATA, "cannot enable VLAN tags (PACKET_AUXDATA)")?;
    // The kernel leaves some checksums to hardware. Those are marked in a header before the frame.
    enable(libc::PACKET_VNET_HDR, "cannot enable offload headers (PACKET_VNET_HDR)")?;
    // This option only saves copies, because the socket's filter drops outgoing frames as well.
    if let Err(error) = enable(PACKET_IGNORE_OUTGOING, "cannot ignore outgoing frames (PACKET_IGNORE_OUTGOING)") {
        tracing::debug!(%error, "a filter drops the outgoing frames");
    }

    socket.set_priority(TC_PRIO_INTERACTIVE).map_err(|e| failed(name, "cannot set the priority", e))?;
    enlarge_receive_buffer(&socket);
    socket.attach_filter(&substrate_only()).map_err(|e| failed(name, "cannot attach the packet filter", e))?;
    Ok(socket)
}

/// An error that names the interface and the failed step.
fn failed(name: &str, what: &str, source: io::Error) -> io::Error {
    io::Error::new(source.kind(), format!("interface {name}: {what}: {source}"))
}

fn no_such_interface(name: &str) -> io::Error {
    failed(name, "there is no such interface", io::ErrorKind::NotFound.into())
}

/// The socket option that keeps an interface promiscuous while the socket exists.
fn promiscuous(index: c_int) -> libc::packet_mreq {
    libc::packet_mreq { mr_ifindex: index, mr_type: libc::PACKET_MR_PROMISC as u16, mr_alen: 0, mr_address: [0; 8] }
}

/// Makes room for bursts. Without CAP_NET_ADMIN, `net.core.rmem_max` limits it. A refusal is no error, because the room
/// only reduces loss under load.
fn enlarge_receive_buffer(socket: &Socket) {
    if set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &RECEIVE_BUFFER).is_err() {
        let _ = set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUF, &RECEIVE_BUFFER);
    }
}

/// Whether an error is temporary: the interface is missing or down, or has no buffer space.
fn is_temporary(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENXIO | libc::ENODEV | libc::ENETDOWN | libc::ENOBUFS | libc::EMSGSIZE))
}

/// The MAC address of the interface that a socket is bound to; `None` if its address has another length.
fn hardware_address(socket: &Socket) -> io::Result<Option<MacAddr>> {
    let address = bound_interface(socket)?;
    let bytes = address.sll_addr.get(..usize::from(address.sll_halen)).unwrap_or_default();
    Ok(bytes.try_into().ok().map(MacAddr))
}
