//! The kernel's state for one protocol: namespace, devices, programs, maps and classes.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use dmux_kernel::bpf::{Hook, Link, Map};
use dmux_kernel::socket::set_option;
use dmux_metanet::{Address, MAX_ADDRESS};
use dmux_wire::checksum::Sum;
use dmux_wire::frame::udp_frame;
use dmux_wire::{Ipv4, MacAddr, WireError, ethernet, ipv4};
use parking_lot::Mutex;
use socket2::SockRef;

use super::close_monitor::CloseMonitor;
use super::metalinks::Metalink;
use super::private_namespace::{self, PrivateNamespace, VethPair};
use super::programs::{self, COUNTER_BYTES, Counter, ENTRY, INNER_MAC, LOCAL, Maps, PEER};
use super::protocol::{Protocol, key};
use super::queues::{MetalinkClasses, Queues};
use super::relay::Relay;
use super::table::{Entry, MAX_SOCKETS};

/// Counters of a protocol, in packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct PacketCounters {
    /// Passed to the queues of the metalink.
    pub sent: u64,
    /// Received over the metalink.
    pub received: u64,
    /// Sent through the tunnel.
    pub tunnelled: u64,
    /// Not sent, because of an invalid header or a foreign source.
    pub rejected: u64,
    /// Incoming packets without a socket; outgoing ones without a way, too long for the metalink, or beyond the relay's
    /// buffers.
    pub dropped: u64,
}

/// The host's ways to the metanets, which all protocols share.
#[derive(Debug)]
pub(super) struct Uplinks {
    /// `None` without an access LAN, and until its interface has appeared.
    pub(super) port: Mutex<Option<Arc<LanPort>>>,
    pub(super) queues: Mutex<Queues>,
    /// Service address of the tunnel.
    pub(super) tunnel: Option<SocketAddrV4>,
}

/// The endpoint's interface on the access LAN. A new interface is a new value, even if it has the old index.
#[derive(Debug)]
pub(super) struct LanPort {
    pub(super) index: i32,
    /// The endpoint's address.
    pub(super) mac: MacAddr,
}

/// The metalink in use, and its programs at the interface.
#[derive(Debug)]
struct AttachedMetalink {
    metalink: Metalink,
    port: Arc<LanPort>,
    links: [Link; 2],
}

/// Moves the packets of one protocol.
#[derive(Debug)]
pub(super) struct Datapath {
    pub(super) namespace: PrivateNamespace,
    pub(super) closes: CloseMonitor,
    uplinks: Arc<Uplinks>,
    classes: MetalinkClasses,
    metalink: Option<AttachedMetalink>,
    deliver: Option<Link>,
    relay: Relay,
    /// Before `_send`, so that no packet leaves unchecked while this is dropped.
    devices: VethPair,
    _send: Link,
    senders: Map<8, ENTRY>,
    receivers: Map<MAX_ADDRESS, ENTRY>,
    counters: Map<4, COUNTER_BYTES>,
}

impl Datapath {
    /// `name` is that of the device in the host's namespace. Must be called within a tokio runtime.
    pub(super) fn new(protocol: &Protocol, name: &str, uplinks: Arc<Uplinks>) -> io::Result<Self> {
        let namespace = PrivateNamespace::new().map_err(failed("create a network namespace"))?;
        let devices = VethPair::new(&namespace, name).map_err(failed("create a veth pair"))?;
        let closes = namespace.run(CloseMonitor::open).map_err(failed("watch for closed sockets"))?;
        let capacity = MAX_SOCKETS as u32;
        let (senders, receivers, counters) = (Map::hash(capacity)?, Map::hash(capacity)?, Map::single()?);
        let maps =
            Maps { senders: senders.descriptor(), receivers: receivers.descriptor(), counters: counters.descriptor() };
        let send = namespace.run(|| Link::attach(&programs::send(protocol, maps), devices.inner, Hook::Egress));
        let send = send.map_err(failed("load the filter, which may have too many branches for the kernel"))?;
        let deliver = Link::attach(&programs::deliver(protocol, maps), devices.outer, Hook::Egress);
        let deliver = Some(deliver.map_err(failed("load the classifier"))?);
        let relay = Relay::start(protocol.metanet, devices.outer, uplinks.tunnel).map_err(failed("open the relay"))?;
        let classes = uplinks.queues.lock().add_metalink(&protocol.queues).map_err(failed("add the queues"))?;
        let metalink = None;
        Ok(Self {
            namespace,
            closes,
            uplinks,
            classes,
            metalink,
            deliver,
            relay,
            devices,
            _send: send,
            senders,
            receivers,
            counters,
        })
    }

    /// Tests that the kernel and this process's privileges suffice.
    pub(super) fn preflight_check() -> io::Result<()> {
        const LOOPBACK: i32 = 1;
        let namespace = PrivateNamespace::new().map_err(failed("create a network namespace"))?;
        let link = namespace.run(|| Link::attach(&programs::nothing(), LOOPBACK, Hook::Egress));
        link.map(drop).map_err(failed("attach a BPF program"))
    }

    pub(super) fn namespace_cookie(&self) -> io::Result<u64> {
        private_namespace::namespace_cookie(self.namespace.socket()?.as_fd())
    }

    /// Moves the packets to this metalink, or to the tunnel. After an error they take the tunnel.
    pub(super) fn set_metalink(&mut self, metalink: Option<Metalink>) -> io::Result<()> {
        let old = self.metalink.take();
        self.relay.set_has_metalink(false);
        let Some(new) = metalink else { return Ok(()) };
        let Some(port) = self.uplinks.port.lock().clone() else { return Ok(()) };
        self.uplinks.queues.lock().set_rate(&self.classes, new.rate)?;

        let reusable =
            old.filter(|old| Arc::ptr_eq(&old.port, &port) && Metalink { rate: new.rate, ..old.metalink } == new);
        let links = match reusable {
            Some(old) => old.links,
            None => {
                let LanPort { index, mac } = *port;
                let outer = self.devices.outer;
                let from = Link::attach(&programs::from_metalink(&new, mac, outer, self.maps()), index, Hook::Ingress)?;
                [from, Link::attach(&programs::to_metalink(&new, mac, index, self.maps()), outer, Hook::Ingress)?]
            }
        };
        self.metalink = Some(AttachedMetalink { metalink: new, port, links });
        self.relay.set_has_metalink(true);
        Ok(())
    }

    /// Restricts a socket to the packets for its address, for good.
    pub(super) fn lock_filter(protocol: &Protocol, socket: BorrowedFd<'_>, local: &Address) -> io::Result<()> {
        let socket = SockRef::from(&socket);
        socket.attach_filter(&programs::socket_filter(&protocol.destination, &local.bytes))?;
        set_option(&*socket, libc::SOL_SOCKET, libc::SO_LOCK_FILTER, &1)
    }

    /// Makes the kernel treat a socket as `new` instead of `old`. Unbound sockets have no state there.
    pub(super) fn update(&self, old: &Entry, new: &Entry) -> io::Result<()> {
        let Some(local) = new.local.as_ref().map(key) else { return Ok(()) };
        let mut queues = self.uplinks.queues.lock();
        let program = |entry: &Entry| self.classes.program(entry.queue, entry.user.pid);
        let class = queues.join(program(new))?;
        let receiver = programs::receiver(new.port, new.remote.as_ref().map(key).as_ref());
        let written = self.receivers.insert(&local, &receiver);
        let written =
            written.and_then(|()| self.senders.insert(&new.cookie.to_ne_bytes(), &programs::sender(&local, class)));
        match (&written, &old.local) {
            (Ok(()), None) => {}
            (Ok(()), Some(_)) => queues.leave(program(old)),
            (Err(_), Some(_)) => queues.leave(program(new)),
            (Err(_), None) => {
                queues.leave(program(new));
                self.receivers.remove(&local);
            }
        }
        written
    }

    pub(super) fn remove(&self, entry: &Entry) {
        let Some(local) = &entry.local else { return };
        self.receivers.remove(&key(local));
        self.senders.remove(&entry.cookie.to_ne_bytes());
        self.uplinks.queues.lock().leave(self.classes.program(entry.queue, entry.user.pid));
    }

    /// Ends the sockets with these ports. Their programs wake up with an error, and all later sends fail.
    pub(super) fn end(mut self, ports: impl Iterator<Item = u16>) -> PacketCounters {
        (self.metalink, self.deliver) = (None, None);
        for frame in ports.flat_map(end_notices).flatten() {
            self.relay.inject(&frame);
        }
        let bytes = self.counters.get(&[0; 4]).unwrap_or_default();
        let counter = |counter: Counter| u64::from_ne_bytes(bytes.as_chunks().0[counter as usize]);
        let (tunnelled, dropped) = self.relay.counters();
        PacketCounters {
            sent: counter(Counter::Sent),
            received: counter(Counter::Received),
            tunnelled,
            rejected: counter(Counter::Rejected),
            dropped: counter(Counter::Dropped) + dropped,
        }
    }

    fn maps(&self) -> Maps {
        let (senders, receivers) = (self.senders.descriptor(), self.receivers.descriptor());
        Maps { senders, receivers, counters: self.counters.descriptor() }
    }
}

impl Drop for Datapath {
    fn drop(&mut self) {
        // First, because packets without their class would go unshaped.
        self.metalink = None;
        self.uplinks.queues.lock().remove_metalink(&self.classes);
    }
}

/// The frames that signal a socket's end: "port unreachable", which also reaches a socket with a full buffer, and an empty
/// datagram, which also wakes programs that poll only for input.
fn end_notices(port: u16) -> Result<[Vec<u8>; 2], WireError> {
    const PORT_UNREACHABLE: [u8; 8] = [3, 3, 0, 0, 0, 0, 0, 0];
    let (local, ethernet) = (SocketAddrV4::new(LOCAL, port), programs::inner_ethernet(ethernet::IPV4));
    let quoted = udp_frame(INNER_MAC, INNER_MAC, local, PEER, &[])?;
    let mut error = [&PORT_UNREACHABLE, &quoted[ethernet.len()..]].concat();
    let checksum = Sum::default().bytes(&error).finish();
    error[2..4].copy_from_slice(&checksum.to_be_bytes());
    let error = [ethernet, Ipv4::new(*PEER.ip(), LOCAL, ipv4::ICMP).packet(&error)?].concat();
    Ok([error, udp_frame(INNER_MAC, INNER_MAC, PEER, local, &[])?])
}

fn failed(step: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {step}: {error}"))
}
