//! A network interface for substrate frames (AF_PACKET), as endpoints use it on an access LAN.

mod state;

use std::ffi::c_int;
use std::io::{self, IoSlice};
use std::mem::{self, MaybeUninit};
use std::ptr;

use dmux_kernel::link::index_of;
use dmux_kernel::netlink::Netlink;
use dmux_kernel::socket::{bind_to_interface, bound_interface, set_option};
use dmux_netdev::rtnetlink::Notifications;
use dmux_wire::offload::{OFFLOAD_LEN, Offload};
use dmux_wire::{MLI_DISCOVERY, MLI_MAX, MacAddr, PROVISIONED_MLI_MAX, ethernet};
use socket2::{Domain, MaybeUninitSlice, MsgHdrMut, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;

pub use self::state::InterfaceFault;
pub(crate) use self::state::LinkState;

/// Length of the destination and source addresses: the VLAN tag follows them.
const ADDRESSES: usize = 12;
/// Offset of `struct tpacket_auxdata`, which follows the kernel's `struct cmsghdr`.
const AUX: usize = mem::size_of::<libc::cmsghdr>();
/// Buffer size for that one control message, as no other is enabled.
const CONTROL: usize = AUX + mem::size_of::<libc::tpacket_auxdata>();
/// Size of the socket's receive buffer, bytes. The kernel's default holds only 5 ms at 200 Mbit/s, which is less than the
/// bursts of a router's queue.
const RECEIVE_BUFFER: c_int = 4 << 20;
const TC_PRIO_INTERACTIVE: u32 = 6;
/// `PACKET_IGNORE_OUTGOING` (Linux 4.20).
const PACKET_IGNORE_OUTGOING: c_int = 23;
/// `SKF_AD_OFF + SKF_AD_PKTTYPE` of linux/filter.h: the offset at which a filter loads a frame's direction.
const AD_PACKET_TYPE: u32 = 0xffff_f004;

/// An interface whose substrate frames are sent and received. All other frames are the kernel's.
///
/// An endpoint follows it by its name, because an adapter that is plugged in again has another index. The socket is only
/// bound anew then, which needs no privilege.
#[derive(Debug)]
pub struct Interface {
    socket: AsyncFd<Socket>,
    name: String,
    /// The last known address; zero until the interface has appeared.
    mac: MacAddr,
    /// `None` while there is no such interface.
    state: Option<LinkState>,
    /// Notifications about links, and a socket for queries. `None` if the process may not use netlink.
    links: Option<(Notifications, Netlink)>,
}

impl Interface {
    /// Opens the interface. Requires CAP_NET_RAW. Must be called within a tokio runtime.
    pub fn open(name: &str) -> io::Result<Self> {
        let index = index_of(name).ok_or_else(|| no_such_interface(name))?;
        let mut interface = Self::unbound(name)?;
        interface.bind(index)?;

        let not_ethernet = || failed(name, "not Ethernet", io::ErrorKind::Unsupported.into());
        interface.mac = hardware_address(interface.socket.get_ref())?.ok_or_else(not_ethernet)?;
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
        if !is_valid_name || interface.links.is_none() {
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
        let fail = |what: &str, source| failed(name, what, source);
        let socket = Socket::new_raw(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None).map_err(|e| {
            let is_denied = e.kind() == io::ErrorKind::PermissionDenied;
            fail(if is_denied { "a raw socket requires root or CAP_NET_RAW" } else { "cannot open a packet socket" }, e)
        })?;

        let set = |option, what| set_option(&socket, libc::SOL_PACKET, option, &1).map_err(|e| fail(what, e));
        // The kernel strips VLAN tags from frames and reports them in a control message.
        set(libc::PACKET_AUXDATA, "cannot enable VLAN tags (PACKET_AUXDATA)")?;
        // The kernel leaves some checksums to hardware. Those are marked in a header before the frame.
        set(libc::PACKET_VNET_HDR, "cannot enable offload headers (PACKET_VNET_HDR)")?;
        // It only saves copies, because the socket's filter drops outgoing frames as well.
        if let Err(error) = set(PACKET_IGNORE_OUTGOING, "cannot ignore outgoing frames (PACKET_IGNORE_OUTGOING)") {
            tracing::debug!(%error, "a filter drops the outgoing frames");
        }
        // The first band of pfifo_fast, and the highest priority that needs no privilege.
        socket.set_priority(TC_PRIO_INTERACTIVE).map_err(|e| fail("cannot set the priority", e))?;
        enlarge_receive_buffer(&socket);
        socket.attach_filter(&substrate_only()).map_err(|e| fail("cannot attach the packet filter", e))?;

        // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
        let socket = unsafe { AsyncFd::register(socket) }
            .map_err(|e| fail("cannot poll the socket", io::Error::other(e.to_string())))?;
        let links = Notifications::subscribe(libc::RTMGRP_LINK).ok().zip(Netlink::for_routing().ok());
        Ok(Self { socket, name: name.to_owned(), mac: MacAddr::ZERO, state: None, links })
    }

    /// Binds the socket to the interface with this index.
    fn bind(&self, index: c_int) -> io::Result<()> {
        let socket = self.socket.get_ref();
        if let Some(old) = self.bound_index() {
            // The old interface may have vanished by now, and its promiscuous mode with it.
            let _ = set_option(socket, libc::SOL_PACKET, libc::PACKET_DROP_MEMBERSHIP, &promiscuous(old));
        }

        // Promiscuous, because most network cards drop frames of VLANs and for addresses that are not configured on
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
        let (_, queries) = self.links.as_ref()?;
        let index = index_of(&self.name).or_else(|| self.bound_index())?;
        LinkState::of(queries, index)
    }

    /// Waits until there is something to [`refresh`](Self::refresh). Cancel safe.
    pub(crate) async fn changed(&self) {
        let Some((notifications, _)) = &self.links else { return std::future::pending().await };
        loop {
            notifications.next().await;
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

    /// Its Ethernet address; zero until the interface has appeared.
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

fn failed(name: &str, what: &str, source: io::Error) -> io::Error {
    io::Error::new(source.kind(), format!("interface {name}: {what}: {source}"))
}

fn no_such_interface(name: &str) -> io::Error {
    failed(name, "there is no such interface", io::ErrorKind::NotFound.into())
}

fn promiscuous(index: c_int) -> libc::packet_mreq {
    libc::packet_mreq { mr_ifindex: index, mr_type: libc::PACKET_MR_PROMISC as u16, mr_alen: 0, mr_address: [0; 8] }
}

/// Makes room for bursts. Without CAP_NET_ADMIN, `net.core.rmem_max` limits it. A refusal is no error, because the room only
/// reduces loss under load.
fn enlarge_receive_buffer(socket: &Socket) {
    if set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &RECEIVE_BUFFER).is_err() {
        let _ = set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUF, &RECEIVE_BUFFER);
    }
}

/// Whether an error is temporary: the interface is missing or down, or has no buffer space.
fn is_temporary(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENXIO | libc::ENODEV | libc::ENETDOWN | libc::ENOBUFS | libc::EMSGSIZE))
}

fn receive(socket: &Socket, buffer: &mut [u8]) -> io::Result<usize> {
    let size = buffer.len();
    let mut header = [0; OFFLOAD_LEN];
    let mut control = [MaybeUninit::<u8>::zeroed(); CONTROL];
    let mut parts = [uninitialised(&mut header), uninitialised(buffer)].map(MaybeUninitSlice::new);
    let mut message = MsgHdrMut::new().with_buffers(&mut parts).with_control(&mut control);
    let length = socket.recvmsg(&mut message, 0)?.saturating_sub(OFFLOAD_LEN).min(size);
    let told = message.control_len();
    // SAFETY: zeroed before the kernel wrote any of it.
    let control = control.map(|byte| unsafe { byte.assume_init() });
    let tag = stripped_vlan_tag(control.get(..told).unwrap_or(&control));
    // The kernel segments IP packets only, so a missing checksum is the only offload in a substrate frame.
    if let Ok(Offload { checksum: Some(checksum), .. }) = Offload::parse(&header)
        && let Err(error) = checksum.complete(&mut buffer[..length])
    {
        tracing::debug!(%error, "cannot complete a partial checksum");
    }
    Ok(insert_vlan_tag(buffer, length, tag))
}

/// The same bytes as uninitialised memory, for recvmsg.
fn uninitialised(bytes: &mut [u8]) -> &mut [MaybeUninit<u8>] {
    // SAFETY: the layout is the same, and recvmsg writes nothing that is not initialised.
    unsafe { &mut *(ptr::from_mut(bytes) as *mut [MaybeUninit<u8>]) }
}

/// The VLAN tag that the kernel took out of a frame, from its control message.
fn stripped_vlan_tag(control: &[u8]) -> Option<[u8; 4]> {
    let aux = control.get(AUX..CONTROL)?;
    let word = |at: usize| Some(u32::from_ne_bytes(aux.get(at..at + 4)?.try_into().ok()?));
    let half = |at: usize| Some(u16::from_ne_bytes(aux.get(at..at + 2)?.try_into().ok()?));
    let status = word(mem::offset_of!(libc::tpacket_auxdata, tp_status))?;
    if status & libc::TP_STATUS_VLAN_VALID == 0 {
        return None;
    }
    let tci = half(mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tci))?;
    let tpid = half(mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tpid))?;
    let tpid = if status & libc::TP_STATUS_VLAN_TPID_VALID == 0 { ethernet::VLAN } else { tpid };
    let ([a, b], [c, d]) = (tpid.to_be_bytes(), tci.to_be_bytes());
    Some([a, b, c, d])
}

/// Inserts the tag after the addresses. Returns the frame's length.
fn insert_vlan_tag(buffer: &mut [u8], length: usize, tag: Option<[u8; 4]>) -> usize {
    let Some(tag) = tag.filter(|_| length >= ADDRESSES) else { return length };
    let end = (length + tag.len()).min(buffer.len());
    let Some(kept) = end.checked_sub(tag.len()).filter(|kept| *kept >= ADDRESSES) else { return length };
    buffer.copy_within(ADDRESSES..kept, ADDRESSES + tag.len());
    buffer[ADDRESSES..ADDRESSES + tag.len()].copy_from_slice(&tag);
    end
}

/// A BPF filter for the substrate's EtherType. The kernel has stripped the VLAN tag before it runs.
fn substrate_only() -> [SockFilter; 6] {
    [
        statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, AD_PACKET_TYPE),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, libc::PACKET_OUTGOING.into(), 3, 0),
        statement(libc::BPF_LD | libc::BPF_H | libc::BPF_ABS, ADDRESSES as u32),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, ethernet::SUBSTRATE.into(), 0, 1),
        statement(libc::BPF_RET | libc::BPF_K, u32::MAX),
        statement(libc::BPF_RET | libc::BPF_K, 0),
    ]
}

/// A BPF filter for substrate frames whose MLI is that of no provisioned metalink.
fn control_only() -> [SockFilter; 10] {
    [
        statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, AD_PACKET_TYPE),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, libc::PACKET_OUTGOING.into(), 7, 0),
        statement(libc::BPF_LD | libc::BPF_H | libc::BPF_ABS, ADDRESSES as u32),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, ethernet::SUBSTRATE.into(), 0, 5),
        statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, ADDRESSES as u32 + 2),
        statement(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, MLI_MAX),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, MLI_DISCOVERY, 1, 0),
        jump(libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K, PROVISIONED_MLI_MAX, 0, 1),
        statement(libc::BPF_RET | libc::BPF_K, u32::MAX),
        statement(libc::BPF_RET | libc::BPF_K, 0),
    ]
}

fn statement(code: u32, k: u32) -> SockFilter {
    jump(code, k, 0, 0)
}

fn jump(code: u32, k: u32, yes: u8, no: u8) -> SockFilter {
    SockFilter::new(code as u16, yes, no, k)
}

/// The Ethernet address of the interface that a socket is bound to.
fn hardware_address(socket: &Socket) -> io::Result<Option<MacAddr>> {
    let address = bound_interface(socket)?;
    let [a, b, c, d, e, f, ..] = address.sll_addr;
    Ok((address.sll_halen == 6).then_some(MacAddr([a, b, c, d, e, f])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vlan_tags_are_restored_within_the_buffer() {
        let tag = [0x81, 0, 0xa0, 100];
        let mut buffer = [0; 20];
        buffer[..14].copy_from_slice(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 0x88, 0xb5]);
        assert_eq!(insert_vlan_tag(&mut buffer, 14, None), 14);
        assert_eq!(insert_vlan_tag(&mut buffer, 14, Some(tag)), 18);
        assert_eq!(buffer[10..18], [11, 12, 0x81, 0, 0xa0, 100, 0x88, 0xb5]);
        assert_eq!(insert_vlan_tag(&mut buffer, 18, Some(tag)), 20);
        assert_eq!(insert_vlan_tag(&mut buffer, 5, Some(tag)), 5, "no frame at all");
    }

    #[test]
    fn only_a_valid_tag_is_one() {
        let mut control = [0; CONTROL];
        assert_eq!(stripped_vlan_tag(&control), None);
        let status = libc::TP_STATUS_VLAN_VALID | libc::TP_STATUS_VLAN_TPID_VALID;
        control[AUX..AUX + 4].copy_from_slice(&status.to_ne_bytes());
        let at = AUX + mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tci);
        control[at..at + 2].copy_from_slice(&0xa064_u16.to_ne_bytes());
        control[at + 2..at + 4].copy_from_slice(&0x88a8_u16.to_ne_bytes());
        assert_eq!(stripped_vlan_tag(&control), Some([0x88, 0xa8, 0xa0, 0x64]));
        assert_eq!(stripped_vlan_tag(&control[..8]), None);
    }
}
