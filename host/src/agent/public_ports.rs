//! The ports of a site at its machine's only address. Each has an ordinary socket, so no port of another program can be
//! taken, and the machine's firewall applies. A raw socket gets the TCP segments, which a filter keeps from the listener.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll, ready};

use dmux_wire::internal::twin;
use dmux_wire::ipv4::UDP;
use dmux_wire::udp::UDP_LEN;
use dmux_wire::{DMUX_PORT, Shim, ShimKind};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::ReadBuf;
use tokio::io::unix::AsyncFd;
use tokio::net::UdpSocket;

use super::map::Map;
use super::packets::{self};
use super::tunnels::{bind, send, tune};
use crate::nearest::PROBE;

/// Maximum ports, well below the usual limit of a process's descriptors.
const MAX_PORTS: usize = 500;
/// The ports of ssh and of dmux, which are free while those restart.
const RESERVED: [std::ops::RangeInclusive<u16>; 3] = [22..=22, 9559..=9559, 51_701..=51_780];

enum Port {
    Udp(UdpSocket),
    Tcp {
        _listener: Socket,
    },
    /// Not tried again, so that its owner keeps it through a restart.
    Failed(io::Error),
}

pub(super) struct PublicPorts {
    pub local: IpAddr,
    raw: AsyncFd<Socket>,
    /// By protocol and number.
    ports: BTreeMap<(u8, u16), Port>,
    /// The port that has had the last turn.
    last: (u8, u16),
    is_incomplete: bool,
}

/// A filter that accepts the TCP segments to these ports.
fn filter(local: IpAddr, ports: impl Iterator<Item = u16>) -> Vec<SockFilter> {
    use libc::{BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET};
    let step = |code: u32, skip_unless, value| SockFilter::new(code as u16, 0, skip_unless, value);
    let header_length = if local.is_ipv4() { BPF_B | BPF_MSH } else { libc::BPF_IMM };
    let load_port = [step(BPF_LDX | header_length, 0, 0), step(BPF_LD | BPF_H | BPF_IND, 0, 2)];
    let tests = ports.flat_map(|port| [step(BPF_JMP | BPF_JEQ, 1, port.into()), step(BPF_RET, 0, u32::MAX)]);
    load_port.into_iter().chain(tests).chain([step(BPF_RET, 0, 0)]).collect()
}

fn open_port(protocol: u8, address: SocketAddr) -> io::Result<Port> {
    if RESERVED.iter().any(|ports| ports.contains(&address.port())) {
        return Err(io::Error::other("it is kept for ssh or dmux itself"));
    }
    if protocol == UDP {
        return bind(address).map(Port::Udp);
    }
    let listener = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    listener.attach_filter(&filter(address.ip(), std::iter::empty()))?;
    listener.set_reuse_address(true)?;
    listener.bind(&address.into())?;
    listener.listen(0)?;
    Ok(Port::Tcp { _listener: listener })
}

impl PublicPorts {
    pub fn open(local: IpAddr) -> io::Result<Self> {
        let raw = Socket::new(Domain::for_address((local, 0).into()), Type::RAW, Some(Protocol::TCP))?;
        raw.attach_filter(&filter(local, std::iter::empty()))?;
        raw.bind(&SocketAddr::from((local, 0)).into())?;
        tune(&raw)?;
        // Segments of other programs may have come before the filter.
        while (&raw).read(&mut [0]).is_ok() {}
        // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
        let raw = unsafe { AsyncFd::register(raw) }.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self { local, raw, ports: BTreeMap::new(), last: (0, 0), is_incomplete: false })
    }

    pub fn set_map(&mut self, map: &Map) -> io::Result<()> {
        let of_groups = map
            .public_groups
            .iter()
            .flat_map(|group| (group.first.port()..=group.last).map(|port| (group.protocol, port)));
        let mut wanted = [(UDP, DMUX_PORT)].into_iter().chain(of_groups);
        let open = |(protocol, port)| open_port(protocol, (self.local, port).into()).unwrap_or_else(Port::Failed);
        let mut ports = wanted
            .by_ref()
            .take(MAX_PORTS)
            .map(|key| (key, self.ports.remove(&key).unwrap_or_else(|| open(key))))
            .collect();
        self.is_incomplete = wanted.next().is_some();

        // The former ports stay bound until the filter has lost them.
        std::mem::swap(&mut self.ports, &mut ports);
        let listening = self.ports.iter().filter(|(_, port)| matches!(port, Port::Tcp { .. }));
        self.raw.get_ref().attach_filter(&filter(self.local, listening.map(|((_, number), _)| *number)))
    }

    pub fn problems(&self) -> impl Iterator<Item = String> {
        let failed = self.ports.iter().filter_map(|((protocol, number), port)| {
            let Port::Failed(error) = port else { return None };
            Some(format!(
                "port {number}/{} of its machine cannot be opened: {error}",
                if *protocol == UDP { "udp" } else { "tcp" }
            ))
        });
        failed.chain(
            self.is_incomplete.then(|| format!("only the first {MAX_PORTS} ports of groups are open on its machine")),
        )
    }

    /// The addresses of the service and of the groups, as the switch has them.
    fn inner(&self, map: &Map) -> [Option<IpAddr>; 2] {
        match self.local {
            IpAddr::V4(_) => {
                [Some(map.service.into()), map.public_groups.first().map(|group| (*group.first.ip()).into())]
            }
            IpAddr::V6(_) => [twin::SERVICE, twin::PUBLIC_GROUPS].map(|number| Some(map.ipv6?.1.nth(number).into())),
        }
    }

    /// The next TCP segments, as packets for the switch.
    pub fn poll_tcp(&mut self, cx: &mut Context<'_>, map: &Map, room: &mut [u8]) -> Poll<Vec<Vec<u8>>> {
        let Ok(mut ready) = ready!(self.raw.poll_read_ready(cx)) else { return Poll::Pending };
        let received =
            ready.try_io(|raw| Ok(rustix::net::recvfrom(raw.get_ref(), &mut *room, rustix::net::RecvFlags::empty())?));
        let (Ok(Ok((length, _, Some(from)))), [_, Some(groups)]) = (received, self.inner(map)) else {
            return Poll::Ready(Vec::new());
        };
        let segments = SocketAddr::try_from(from)
            .ok()
            .and_then(|from| packets::segments(&room[..length], [from.ip(), self.local], groups));
        Poll::Ready(segments.unwrap_or_default())
    }

    /// The next datagram, as a packet for the switch. A site that `is_serving` answers probes.
    pub fn poll_udp(
        &mut self,
        cx: &mut Context<'_>,
        map: &Map,
        is_serving: bool,
        room: &mut [u8],
    ) -> Poll<Option<Vec<u8>>> {
        let later = (std::ops::Bound::Excluded(self.last), std::ops::Bound::Unbounded);
        for (&key @ (_, number), port) in self.ports.range(later).chain(self.ports.range(..=self.last)) {
            let Port::Udp(socket) = port else { continue };
            let mut room = ReadBuf::new(room);
            let Poll::Ready(received) = socket.poll_recv_from(cx, &mut room) else { continue };
            let Ok(from) = received else { return Poll::Ready(None) };
            self.last = key;

            let payload = room.filled();
            let [service, groups] = self.inner(map);
            let to = match Shim::parse(payload) {
                _ if number != DMUX_PORT => groups,
                Ok((shim, _)) if shim.kind == ShimKind::Data => service,
                Ok(_) => map.site(map.own).map(|own| own.gateway.into()),
                Err(_) => {
                    // Two sites must not return a forged probe to each other.
                    if is_serving && payload.starts_with(PROBE) && from.port() != DMUX_PORT {
                        send(socket, from, payload);
                    }
                    None
                }
            };
            return Poll::Ready(to.and_then(|to| packets::datagram(from, (to, number), payload)));
        }
        Poll::Pending
    }

    /// Sends a packet from the machine's address, if it is from one of these ports.
    pub fn send(&self, map: &Map, [from, to]: [IpAddr; 2], protocol: u8, payload: &[u8]) -> Option<()> {
        let [a, b, c, d] = *payload.first_chunk()?;
        let [from, to] =
            [(from, [a, b]), (to, [c, d])].map(|(address, port)| SocketAddr::new(address, u16::from_be_bytes(port)));
        let [_, groups] = self.inner(map);
        let is_public = (protocol, from.port()) == (UDP, DMUX_PORT) || groups == Some(from.ip());
        // Programs of this machine trust packets from it.
        let may_leave = is_public && !to.ip().is_loopback() && !to.ip().is_unspecified();
        match self.ports.get(&(protocol, from.port())).filter(|_| may_leave)? {
            Port::Udp(socket) => send(socket, to, payload.get(UDP_LEN..)?),
            Port::Tcp { .. } => {
                send(&self.raw, (to.ip(), 0).into(), &packets::readdressed(self.local, to.ip(), payload.to_vec())?)
            }
            Port::Failed(_) => {}
        }
        Some(())
    }
}
