//! Direct server return (DSR): a server that has the address of its anycast group itself. The gateway tunnels clients'
//! packets to it unchanged (IPv4 in IPv4), and its kernel answers them from the group's address. The daemon uses
//! this for `dmux member --direct`.
//!
//! ```text
//!  gateway ── tunnel ──▶ raw socket ──▶ DsrInterface ──▶ TUN device with the group's address ──▶ server
//!  client ◀───────────────────────── the host's usual routes ◀───────────────────────────────────────┘
//! ```

mod ipv6;

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};
use dmux_wire::internal::ip_packet::{Content, IPV4_IN_IPV4, Packet};
use dmux_wire::ipv4::{ICMP, UDP};
use dmux_wire::offload::PartialChecksum;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub use self::ipv6::Joins;

/// Maximum length of an IPv4 packet.
const MAX_PACKET: usize = 65_535;
/// Requested size of the socket's buffer. The default holds only three coalesced packets.
const SOCKET_BUFFER: usize = 4 << 20;
/// MTU of the TUN device. It limits no answers, because those leave by other interfaces.
const MTU: u16 = 1500;

/// Passes the packets in the tunnels to the kernel while [`run`](Self::run) runs.
#[derive(Debug)]
pub struct DsrInterface {
    group: SocketAddrV4,
    /// The end of the group's range of ports.
    last_port: u16,
    /// IP protocol number of TCP or UDP.
    transport: u8,
    /// Receives the tunnels' packets, with their outer headers.
    tunnels: AsyncFd<Socket>,
    device: Device,
}

impl DsrInterface {
    /// Assigns the group's address to this machine, on a TUN device of this name, and listens for tunnels to `member`.
    /// Requires root, or CAP_NET_ADMIN and CAP_NET_RAW. `transport` is the IP protocol number of TCP or UDP. Must be
    /// called within a tokio runtime.
    pub fn open(name: &str, group: SocketAddrV4, transport: u8, member: Ipv4Addr) -> io::Result<Self> {
        let tunnels = tunnel_socket(IPV4_IN_IPV4.into(), member)?;
        let config = DeviceConfig { name: name.to_owned(), mtu: MTU, offload: false };
        let mut device = Device::create(&config)?;
        // Answers leave by another interface, so strict reverse path filtering would drop the packets (RFC 3704).
        let sysctls = vec![Sysctl::LOOSE_RP_FILTER];
        device.up(Settings { sysctls, address: Some((IpAddr::V4(*group.ip()), 32)), routes: Vec::new() })?;
        Ok(Self { group, last_port: group.port(), transport, tunnels, device })
    }

    /// For a group with all ports from its own to this one.
    #[must_use]
    pub fn with_last_port(self, last_port: u16) -> Self {
        Self { last_port, ..self }
    }

    /// Serves the group's IPv6 clients, on a further device, until the sender of `joins` is dropped.
    pub fn ipv6(
        &self,
        name: String,
        member: Ipv4Addr,
        joins: tokio::sync::watch::Receiver<Joins>,
    ) -> impl Future<Output = ()> + use<> {
        let ports = self.group.port()..=self.last_port;
        let interface = ipv6::Ipv6Interface { name, member, transport: self.transport, ports, joins };
        interface.run()
    }

    /// Runs until the machine's network fails.
    pub async fn run(mut self) -> io::Result<()> {
        let mut buffer = vec![0; MAX_PACKET];
        let mut has_warned = false;
        loop {
            let length = self.tunnels.async_io(Interest::READABLE, |mut socket| socket.read(&mut buffer)).await?;
            let Some(inner) = packet_for_group(&buffer[..length], self.group, self.last_port, self.transport) else {
                continue;
            };
            let start = length - inner.len();
            let packet = &mut buffer[start..length];

            // Gateways send complete checksums. A partial one means that this host's kernel has verified several
            // packets and merged them (GRO). That is harmless for TCP, but loses the boundaries of datagrams.
            if let Some(checksum) = PartialChecksum::detect(packet) {
                if self.transport == UDP {
                    if !has_warned {
                        tracing::warn!(
                            "datagrams are lost, because the kernel merges them inside the tunnel for a server with \
                             UDP_GRO: turn that off in the server, or run `ethtool -K INTERFACE gro off`"
                        );
                    }
                    has_warned = true;
                    continue;
                }
                // The field has been read, so it is within the packet.
                let _ = checksum.complete(packet);
            }

            self.device.send(packet);
            self.device.flush();
        }
    }
}

/// A raw socket for the IPv4 packets to `member` that have this protocol number.
fn tunnel_socket(protocol: i32, member: Ipv4Addr) -> io::Result<AsyncFd<Socket>> {
    let socket = Socket::new_raw(Domain::IPV4, Type::RAW.nonblocking().cloexec(), Some(Protocol::from(protocol)))?;
    socket.set_recv_buffer_size(SOCKET_BUFFER)?;
    socket.bind(&SocketAddr::from((member, 0)).into())?;
    // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
    unsafe { AsyncFd::register(socket) }.map_err(|e| io::Error::other(e.to_string()))
}

/// The packet in a tunnel, if it is for the group's ports, or is ICMP for the group's address.
fn packet_for_group(tunnel: &[u8], group: SocketAddrV4, last_port: u16, transport: u8) -> Option<&[u8]> {
    let inner = Packet::parse_ip(tunnel).ok()?.payload;
    let packet = Packet::parse_ip(inner).ok()?;
    if packet.flow.destination.ip() != *group.ip() {
        return None;
    }

    let is_for_group = match packet.flow.protocol {
        ICMP => true,
        protocol if protocol != transport => false,
        // A later fragment has no port. The kernel drops it unless the first fragment passes.
        _ if packet.content == Content::LaterFragment => true,
        _ => packet.flow_with_ports().is_some_and(|flow| (group.port()..=last_port).contains(&flow.destination.port())),
    };
    if is_for_group { Some(inner) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(protocol: u8, to: [u8; 4], payload: &[u8]) -> Vec<u8> {
        dmux_wire::Ipv4::new(Ipv4Addr::new(192, 0, 2, 1), to.into(), protocol).packet(payload).unwrap()
    }

    #[test]
    fn only_packets_for_the_group_leave_the_tunnel() {
        let (group, transport) = ("198.51.100.20:80".parse().unwrap(), 6);
        let (address, member) = ([198, 51, 100, 20], [10, 0, 0, 1]);
        let tunnelled = |inner: &[u8]| packet(4, member, inner);
        let question = packet(6, address, &[0x13, 0x89, 0, 80, 1]);
        assert_eq!(packet_for_group(&tunnelled(&question), group, group.port(), transport), Some(&question[..]));
        let error = packet(1, address, &[3, 4]);
        assert_eq!(packet_for_group(&tunnelled(&error), group, group.port(), transport), Some(&error[..]));
        for (what, other) in [
            ("another port", packet(6, address, &[0x13, 0x89, 0, 81])),
            ("another transport", packet(17, address, &[0x13, 0x89, 0, 80])),
            ("another address", packet(6, member, &[0x13, 0x89, 0, 80])),
            ("cut off", question[..22].to_vec()),
            ("no IPv4", vec![0x60; 60]),
            ("nothing", Vec::new()),
        ] {
            assert_eq!(packet_for_group(&tunnelled(&other), group, group.port(), transport), None, "{what}");
        }
        assert_eq!(packet_for_group(&[], group, group.port(), transport), None);
    }

    #[test]
    fn a_later_fragment_leaves_the_tunnel_only_with_the_groups_address_and_transport() {
        let group: SocketAddrV4 = "198.51.100.20:80".parse().unwrap();
        let member = Ipv4Addr::new(10, 0, 0, 1);
        let passes = |to: Ipv4Addr, protocol: u8| {
            let header = dmux_wire::Ipv4 { fragment_offset: 185, ..dmux_wire::Ipv4::new(member, to, protocol) };
            let tunnel = packet(IPV4_IN_IPV4, member.octets(), &header.packet(&[7; 8]).unwrap());
            packet_for_group(&tunnel, group, group.port(), dmux_wire::ipv4::TCP).is_some()
        };

        assert!(passes(*group.ip(), dmux_wire::ipv4::TCP));
        assert!(!passes(*group.ip(), UDP));
        assert!(!passes(member, dmux_wire::ipv4::TCP));
    }
}
