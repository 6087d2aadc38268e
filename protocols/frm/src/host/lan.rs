//! Multicast for the other machines on a host's LAN: the host acts as their IGMP and MLD proxy (RFC 4605). With
//! `--lan`, the host's daemon calls this module. The [`Querier`] learns the LAN's groups from its reports, and the
//! [`Host`] is this machine's end of the tunnel to the multicast router.
//!
//! ```text
//!  LAN ── reports ──▶ Querier ── one socket for each group joins it on the TUN device ──▶ kernel ── report ──▶ Host
//!  LAN ── packets ──▶ Host, which replaces their source address
//!  LAN ◀─ packets of the joined groups, from the tunnel and from this host
//! ```
//!
//! Ordinary sockets join the LAN's groups, so that the kernel merges them with the groups of the host's own
//! applications.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use dmux_kernel::link::index_of;
use dmux_kernel::socket::{bind_to_interface, bound_interface, set_option, set_raw_option};
use dmux_overlay::socket::log_loss;
use socket2::{Domain, SockAddr, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Host;
use crate::identity::is_source;
use crate::igmp;
use crate::ip::Packet;
use crate::membership::{MAX_SOURCES, SourceFilter};
use crate::querier::{MAX_GROUPS, Querier, RESPONSE_TIME};

const ETHERNET_LEN: usize = 14;
const MAC_LEN: usize = 6;
const RECEIVE_BUFFER: usize = 4 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A socket filter for the multicast frames of other machines, without those of VLANs.
fn multicast_frames() -> [SockFilter; 6] {
    let keep_bytes = |length| SockFilter::new(libc::BPF_RET as u16, 0, 0, length);
    // A frame that fails a check skips to the last instruction, which drops it.
    [
        load_ancillary(libc::SKF_AD_PKTTYPE),
        skip_unless(libc::PACKET_MULTICAST.into(), 3),
        load_ancillary(libc::SKF_AD_VLAN_TAG_PRESENT),
        skip_unless(0, 1),
        keep_bytes(u32::MAX),
        keep_bytes(0),
    ]
}

/// The BPF instruction that loads a field of the kernel's data on a frame.
fn load_ancillary(field: libc::c_int) -> SockFilter {
    SockFilter::new((libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16, 0, 0, (libc::SKF_AD_OFF + field) as u32)
}

/// The BPF instruction that skips some instructions unless this value was loaded.
fn skip_unless(value: u32, instructions: u8) -> SockFilter {
    SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, 0, instructions, value)
}

/// A group that is joined on the TUN device for the LAN.
struct Joined {
    wanted: SourceFilter,
    /// Closing it leaves the group.
    _socket: Socket,
}

/// The LAN at one Ethernet interface.
pub struct Lan {
    /// The interface's name and MAC address.
    name: String,
    mac: Vec<u8>,
    /// A packet socket on the interface.
    socket: AsyncFd<Socket>,
    querier: Querier,
    joined: BTreeMap<IpAddr, Joined>,
    /// Time of the next [`poll`](Self::poll).
    pub poll_at: Duration,
}

impl Lan {
    /// Serves the LAN at the interface with this name. Requires CAP_NET_RAW.
    pub fn open(name: &str) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
        socket.attach_filter(&multicast_frames())?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
        let mut lan = Self {
            name: name.to_owned(),
            // SAFETY: the socket owns its descriptor, and is never replaced.
            socket: unsafe { AsyncFd::register(socket) }?,
            mac: Vec::new(),
            querier: Querier::default(),
            joined: BTreeMap::new(),
            poll_at: Duration::ZERO,
        };
        lan.bind()?;
        Ok(lan)
    }

    /// Binds the socket to the interface that has the name now, because the interface may have been created anew.
    fn bind(&mut self) -> io::Result<()> {
        let index = index_of(&self.name).ok_or(io::Error::from_raw_os_error(libc::ENODEV))?;
        if bound_interface(&self.socket)?.sll_ifindex != index {
            bind_to_interface(&self.socket, index, libc::ETH_P_ALL as u16)?;
            let all = libc::packet_mreq {
                mr_ifindex: index,
                mr_type: libc::PACKET_MR_ALLMULTI as u16,
                mr_alen: 0,
                mr_address: [0; 8],
            };
            set_option(&self.socket, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &all)?;
        }

        let bound = bound_interface(&self.socket)?;
        self.mac = bound.sll_addr[..MAC_LEN].to_vec();
        if bound.sll_hatype == libc::ARPHRD_ETHER { Ok(()) } else { Err(io::Error::other("it is no Ethernet")) }
    }

    /// Waits for a frame. Cancel safe.
    pub async fn readable(&self) -> io::Result<()> {
        self.socket.readable().await.map(drop)
    }

    /// Handles one frame. Fails if none waits.
    pub fn receive(&mut self, now: Duration, buffer: &mut [u8], host: &mut Host) -> io::Result<()> {
        let length = self.socket.try_io(Interest::READABLE, |mut socket| socket.read(buffer))?;
        let Some(packet) = buffer.get(ETHERNET_LEN..length).and_then(Packet::in_frame) else { return Ok(()) };
        if igmp::is_control(&packet) {
            self.apply_report(now, &packet, host);
            return Ok(());
        }

        // A source address of the tunnel shows that another proxy has put the packet on this LAN. Sending it back into
        // the tunnel would make a loop.
        if host.scope.contains(packet.destination) && !is_source(packet.source) {
            host.receive_from_lan(now, &packet);
        }
        Ok(())
    }

    /// Passes a report's records on tunnelled groups to the querier.
    fn apply_report(&mut self, now: Duration, report: &Packet<'_>, host: &mut Host) {
        for record in igmp::records(report).unwrap_or_default() {
            if host.scope.contains(record.group) && self.querier.apply(now, &record).is_err() {
                host.warn(now, || {
                    format!("joins on the LAN are refused: it has at most {MAX_GROUPS} groups of {MAX_SOURCES} sources")
                });
            }
        }
    }

    /// Sends a packet of the tunnel or of this host to the LAN, if a machine there wants it.
    pub fn forward(&self, bytes: &[u8]) {
        let Some(packet) = Packet::parse(bytes).filter(|packet| !igmp::is_control(packet)) else { return };
        if self.joined.get(&packet.destination).is_some_and(|joined| joined.wanted.accepts(packet.source)) {
            self.send(packet.destination, bytes);
        }
    }

    /// Sends a packet in a frame to the MAC address of its group (RFC 1112 §6.4, RFC 2464 §7).
    fn send(&self, group: IpAddr, packet: &[u8]) {
        let (mac, ether_type) = match group {
            IpAddr::V4(group) => (0x0100_5e00_0000 | u64::from(group.to_bits() & 0x7f_ffff), libc::ETH_P_IP),
            IpAddr::V6(group) => (0x3333_0000_0000 | u64::from(group.to_bits() as u32), libc::ETH_P_IPV6),
        };
        let destination = &mac.to_be_bytes()[size_of::<u64>() - MAC_LEN..];
        let frame = [destination, &self.mac, &(ether_type as u16).to_be_bytes(), packet].concat();
        log_loss(self.socket.get_ref().send(&frame));
    }

    /// Sends a query from the interface's own address, which shows the LAN's switches where its router is. Without
    /// a `group` it is a general query.
    fn query(&self, to: IpAddr, group: Option<IpAddr>) -> io::Result<()> {
        // Connecting a UDP socket sends nothing, and makes the kernel select the interface's address.
        let socket = socket_for(to)?;
        socket.bind_device(Some(self.name.as_bytes()))?;
        let all: IpAddr = if to.is_ipv4() { igmp::ALL_SYSTEMS.into() } else { igmp::ALL_NODES.into() };
        let any_port = 1;
        socket.connect(&SocketAddr::new(all, any_port).into())?;
        let from = std::net::UdpSocket::from(socket).local_addr()?.ip();

        self.send(to, &igmp::query(from, group, RESPONSE_TIME.as_millis() as u16));
        Ok(())
    }

    /// Sends the queries that are due, and joins the LAN's groups on the device with this index.
    pub fn poll(&mut self, now: Duration, device: u32, host: &mut Host) {
        self.poll_at = now + POLL_INTERVAL;
        for group in self.querier.poll(now) {
            let sent = match group {
                Some(address) => self.query(address, group),
                None => self.general_queries(),
            };
            if let Err(error) = sent {
                host.warn(now, || format!("--lan {}: no query can be sent; is it up? {error}", self.name));
            }
        }

        // A group is left by dropping its socket. One whose wanted sources have changed gets a new socket.
        let groups = self.querier.groups(now);
        self.joined.retain(|group, _| groups.contains_key(group));
        for (group, wanted) in groups {
            if self.joined.get(&group).is_some_and(|joined| joined.wanted == wanted) {
                continue;
            }
            match join(device, group, &wanted) {
                Ok(socket) => drop(self.joined.insert(group, Joined { wanted, _socket: socket })),
                Err(error) => host.warn(now, || format!("{group} cannot be joined for the LAN: {error}")),
            }
        }
    }

    /// Sends the general queries of MLD and IGMP. One of them may fail, because a LAN may lack one family.
    fn general_queries(&mut self) -> io::Result<()> {
        self.bind()?;
        let ipv6 = self.query(igmp::ALL_NODES.into(), None);
        let ipv4 = self.query(igmp::ALL_SYSTEMS.into(), None);
        ipv6.or(ipv4)
    }
}

/// A UDP socket of an address's family.
fn socket_for(address: IpAddr) -> io::Result<Socket> {
    Socket::new(Domain::for_address((address, 0).into()), Type::DGRAM, None)
}

/// Joins a group on the device with a new socket: only the included sources, if the kernel takes so many, and otherwise
/// all sources. [`Lan::forward`] drops the packets of unwanted ones.
fn join(device: u32, group: IpAddr, wanted: &SourceFilter) -> io::Result<Socket> {
    let socket = socket_for(group)?;
    if !wanted.excludes && wanted.sources.iter().all(|source| join_source(&socket, device, group, *source).is_ok()) {
        return Ok(socket);
    }

    let socket = socket_for(group)?;
    match group {
        IpAddr::V4(group) => socket.join_multicast_v4_n(&group, &socket2::InterfaceIndexOrAddress::Index(device))?,
        IpAddr::V6(group) => socket.join_multicast_v6(&group, device)?,
    }
    Ok(socket)
}

fn join_source(socket: &Socket, device: u32, group: IpAddr, source: IpAddr) -> io::Result<()> {
    let level = if group.is_ipv4() { libc::IPPROTO_IP } else { libc::IPPROTO_IPV6 };
    let request =
        libc::group_source_req { gsr_interface: device, gsr_group: storage(group), gsr_source: storage(source) };
    // SAFETY: the option takes this structure, which has no pointers.
    unsafe { set_raw_option(socket, level, libc::MCAST_JOIN_SOURCE_GROUP, &request) }
}

fn storage(address: IpAddr) -> libc::sockaddr_storage {
    // SAFETY: the storage of an address is a `sockaddr_storage`.
    unsafe { *SockAddr::from(SocketAddr::new(address, 0)).as_storage().view_as::<libc::sockaddr_storage>() }
}
