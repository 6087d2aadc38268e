//! Owns the kernel's state for one protocol, so that the packets of its sockets move without the endpoint. The
//! protocol's *actor*, the task that serves its sockets, calls it when a socket or the metalink changes.
//!
//! The sockets are in a private network namespace, behind a veth pair with the devices `inner` and `outer`. The eBPF
//! programs, in brackets, learn from two maps which socket has which address. Each sending process has a *class* in the
//! queues of the interface.
//!
//! ```text
//!  socket ─▶ inner [send] ──▶ outer [to_metalink] ─▶ queues ─▶ interface
//!  socket ◀─ inner ◀───────── outer [deliver] ◀─── [from_metalink] interface
//!                               ▲▼
//!                              relay ◀──▶ tunnel, while there is no metalink
//! ```
//!
//! A *metalink* is the protocol's link to a gateway on the access LAN. The *relay* copies packets to and from a UDP
//! tunnel instead. A *cookie* is the kernel's unique number for a socket or a namespace. A *program* is eBPF
//! code.

use std::io;
use std::net::SocketAddrV4;
use std::ops::Range;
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
use super::programs::{self, COUNTER_BYTES, Counter, ENTRY_LEN, INNER_MAC, LOCAL, Maps, PEER};
use super::protocol::{AddressKey, Protocol, key};
use super::queues::{MetalinkClasses, ProcessKey, Queues};
use super::relay::Relay;
use super::socket_filter::socket_filter;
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
    links: MetalinkLinks,
}

impl AttachedMetalink {
    /// Whether its programs also serve this metalink. They contain all of a metalink but its rate.
    fn has_programs_for(&self, metalink: &Metalink, port: &Arc<LanPort>) -> bool {
        let with_new_rate = Metalink { rate: metalink.rate, ..self.metalink };
        Arc::ptr_eq(&self.port, port) && with_new_rate == *metalink
    }
}

/// The programs of a metalink. Dropping a link detaches its program.
#[derive(Debug)]
struct MetalinkLinks {
    _from_metalink: Link,
    _to_metalink: Link,
}

/// Moves the packets of one protocol.
#[derive(Debug)]
pub(super) struct Datapath {
    pub(super) namespace: PrivateNamespace,
    pub(super) closes: CloseMonitor,
    uplinks: Arc<Uplinks>,
    classes: MetalinkClasses,
    metalink: Option<AttachedMetalink>,
    /// `None` once the protocol ends.
    deliver: Option<Link>,
    relay: Relay,
    /// Declared, and so dropped, before `_send`, so that no packet leaves unchecked.
    devices: VethPair,
    _send: Link,
    /// For each bound socket's cookie, its source address and its class.
    senders: Map<8, ENTRY_LEN>,
    /// For each bound address, its socket's port and peer.
    receivers: Map<MAX_ADDRESS, ENTRY_LEN>,
    /// One entry, with 64 bits for each [`Counter`].
    counters: Map<4, COUNTER_BYTES>,
}

impl Datapath {
    /// `name` is that of the device in the host's namespace. Must be called within a tokio runtime.
    pub(super) fn new(protocol: &Protocol, name: &str, uplinks: Arc<Uplinks>) -> io::Result<Self> {
        let namespace = PrivateNamespace::new().map_err(failed("create a network namespace"))?;
        let devices = VethPair::new(&namespace, name).map_err(failed("create a veth pair"))?;
        let closes = namespace.run(CloseMonitor::open).map_err(failed("watch for closed sockets"))?;

        let senders = Map::hash(MAX_SOCKETS as u32)?;
        let receivers = Map::hash(MAX_SOCKETS as u32)?;
        let counters = Map::single()?;
        let maps =
            Maps { senders: senders.descriptor(), receivers: receivers.descriptor(), counters: counters.descriptor() };

        let send = namespace
            .run(|| Link::attach(&programs::send(protocol, maps), devices.inner, Hook::Egress))
            .map_err(failed("load the filter, which may have too many branches for the kernel"))?;
        let deliver = Link::attach(&programs::deliver(protocol, maps), devices.outer, Hook::Egress)
            .map_err(failed("load the classifier"))?;

        let relay = Relay::start(protocol.metanet, devices.outer, uplinks.tunnel).map_err(failed("open the relay"))?;
        let classes = uplinks.queues.lock().add_metalink(&protocol.queues).map_err(failed("add the queues"))?;
        Ok(Self {
            namespace,
            closes,
            uplinks,
            classes,
            metalink: None,
            deliver: Some(deliver),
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
        let link = namespace.run(|| Link::attach(&programs::no_op(), LOOPBACK, Hook::Egress));
        link.map(drop).map_err(failed("attach a BPF program"))
    }

    /// The kernel's number of the private namespace, by which the server recognises the protocol's sockets.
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

        // Old programs that do not fit are detached here, before the new ones are attached.
        let reusable = old.filter(|old| old.has_programs_for(&new, &port));
        let links = match reusable {
            Some(old) => old.links,
            None => self.attach_programs(&new, &port)?,
        };
        self.metalink = Some(AttachedMetalink { metalink: new, port, links });
        self.relay.set_has_metalink(true);
        Ok(())
    }

    fn attach_programs(&self, metalink: &Metalink, port: &LanPort) -> io::Result<MetalinkLinks> {
        let outer = self.devices.outer;
        let from_metalink = programs::from_metalink(metalink, port.mac, outer, self.maps());
        let to_metalink = programs::to_metalink(metalink, port.mac, port.index, self.maps());
        Ok(MetalinkLinks {
            _from_metalink: Link::attach(&from_metalink, port.index, Hook::Ingress)?,
            _to_metalink: Link::attach(&to_metalink, outer, Hook::Ingress)?,
        })
    }

    /// Restricts a socket to the packets for its address, for good.
    pub(super) fn lock_filter(protocol: &Protocol, socket: BorrowedFd<'_>, local: &Address) -> io::Result<()> {
        let socket = SockRef::from(&socket);
        socket.attach_filter(&socket_filter(&protocol.destination, &local.bytes))?;
        set_option(&*socket, libc::SOL_SOCKET, libc::SO_LOCK_FILTER, &1)
    }

    /// Makes the kernel treat a socket as `new` instead of `old`. Unbound sockets have no state there.
    pub(super) fn update(&self, old: &Entry, new: &Entry) -> io::Result<()> {
        let Some(local) = new.local.as_ref().map(key) else { return Ok(()) };
        let was_bound = old.local.is_some();

        // The socket joins its new class before it leaves the old one, so that its packets always have a class.
        let mut queues = self.uplinks.queues.lock();
        let class = queues.join(self.process_of(new))?;

        if let Err(error) = self.write_maps(new, &local, class) {
            queues.leave(self.process_of(new));
            if !was_bound {
                self.receivers.remove(&local);
            }
            return Err(error);
        }

        if was_bound {
            queues.leave(self.process_of(old));
        }
        Ok(())
    }

    fn write_maps(&self, entry: &Entry, local: &AddressKey, class: u32) -> io::Result<()> {
        let remote = entry.remote.as_ref().map(key);
        self.receivers.insert(local, &programs::receiver(entry.port, remote.as_ref()))?;
        self.senders.insert(&entry.cookie.to_ne_bytes(), &programs::sender(local, class))
    }

    /// Removes the kernel's state of a closed socket.
    pub(super) fn remove(&self, entry: &Entry) {
        let Some(local) = &entry.local else { return };
        self.receivers.remove(&key(local));
        self.senders.remove(&entry.cookie.to_ne_bytes());
        self.uplinks.queues.lock().leave(self.process_of(entry));
    }

    /// Ends the sockets with these ports. Their applications wake up with an error, and all later sends fail.
    pub(super) fn end(mut self, ports: impl Iterator<Item = u16>) -> PacketCounters {
        self.metalink = None;
        // `deliver` would drop the notices, which are IPv4.
        self.deliver = None;
        for port in ports {
            let Ok(notices) = end_notices(port) else { continue };
            for frame in notices {
                self.relay.inject(&frame);
            }
        }

        let only_key = [0; 4];
        let bytes = self.counters.get(&only_key).unwrap_or_default();
        let (words, _) = bytes.as_chunks();
        let counted = |counter: Counter| u64::from_ne_bytes(words[counter as usize]);
        let relayed = self.relay.counters();
        PacketCounters {
            sent: counted(Counter::Sent),
            received: counted(Counter::Received),
            tunnelled: relayed.tunnelled,
            rejected: counted(Counter::Rejected),
            dropped: counted(Counter::Dropped) + relayed.dropped,
        }
    }

    /// The key of the class that a socket shares with the others of its process and queue.
    fn process_of(&self, entry: &Entry) -> ProcessKey {
        self.classes.process_key(entry.queue, entry.user.pid)
    }

    fn maps(&self) -> Maps {
        Maps {
            senders: self.senders.descriptor(),
            receivers: self.receivers.descriptor(),
            counters: self.counters.descriptor(),
        }
    }
}

impl Drop for Datapath {
    fn drop(&mut self) {
        // The metalink is detached first, because packets without their class would go unshaped.
        self.metalink = None;
        self.uplinks.queues.lock().remove_metalink(&self.classes);
    }
}

/// The frames that signal a socket's end: "port unreachable", which also reaches a socket with a full buffer, and an
/// empty datagram, which also wakes applications that poll only for input.
fn end_notices(port: u16) -> Result<[Vec<u8>; 2], WireError> {
    /// The ICMP header with type 3 and code 3 (RFC 792), and the place of its checksum.
    const PORT_UNREACHABLE: [u8; 8] = [3, 3, 0, 0, 0, 0, 0, 0];
    const ICMP_CHECKSUM: Range<usize> = 2..4;

    let local = SocketAddrV4::new(LOCAL, port);
    let ethernet = programs::inner_ethernet(ethernet::IPV4);

    // The kernel finds the socket by the datagram that the error quotes.
    let quoted = udp_frame(INNER_MAC, INNER_MAC, local, PEER, &[])?;
    let mut icmp = [&PORT_UNREACHABLE, &quoted[ethernet.len()..]].concat();
    let checksum = Sum::default().bytes(&icmp).finish();
    icmp[ICMP_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
    let packet = Ipv4::new(*PEER.ip(), LOCAL, ipv4::ICMP).packet(&icmp)?;
    let port_unreachable = [ethernet, packet].concat();

    let empty_datagram = udp_frame(INNER_MAC, INNER_MAC, PEER, local, &[])?;
    Ok([port_unreachable, empty_datagram])
}

/// Adds the step that has failed to the text of an error.
fn failed(step: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {step}: {error}"))
}
