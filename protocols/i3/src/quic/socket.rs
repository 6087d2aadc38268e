//! A socket for quinn that sends through i3, and whose addresses are prefixes of i3's identifiers. A `Node` runs its
//! QUIC endpoint on it. A *trigger* makes i3's servers pass the packets for an identifier to a host. A *listener*
//! accepts connections, and a *dialler* opens one to the listener's *name*, which is the hash of its key.
//!
//! A listener's *public trigger* is for its name, and may be on a distant server. Each end also has a *private
//! trigger*, for a random identifier on its nearest server.
//!
//! ```text
//!  prefix of the sender's private trigger (16) │ QUIC datagram
//! ```
//!
//! An identifier is a prefix and a suffix of 16 bytes each. Only the prefix must match a trigger exactly, so answers go
//! to the sender's prefix with the suffix 0. Thus only the first datagrams of a connection pass the public trigger.
//!
//! A trigger keeps its identifier when its host moves, so QUIC notices no move of either host.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::Instant;

use crate::{Host, Id, MAX_PAYLOAD, Name, Received, Target};

/// Length of the longest QUIC datagram.
pub const MAX_DATAGRAM: u16 = (MAX_PAYLOAD - size_of::<u128>()) as u16;

/// Silence after which a listener's public trigger gets a copy of each datagram, because it may have restarted.
const PRIVATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The listener that a socket dials.
#[derive(Debug, Clone, Copy)]
pub struct Dialled {
    pub name: Name,
    /// The private trigger in its last datagram, and the time of that.
    pub private_trigger: Option<(Id, Instant)>,
    /// Whether a server has reported that its name has no trigger. Dialling then gives up early.
    pub is_absent: bool,
}

/// The identifiers of this host's private triggers.
#[derive(Debug, Clone, Copy)]
struct PrivateTriggers {
    current: Id,
    /// The one before it, to which diallers send until they learn of the new one. At first it equals `current`.
    previous: Id,
}

/// The socket of a listener or of a dialler.
#[derive(Debug)]
pub struct Socket {
    pub host: Host,
    own_triggers: Mutex<PrivateTriggers>,
    /// `None` for a listener. A dialler sets it when it dials.
    pub dialled: Mutex<Option<Dialled>>,
}

/// The address by which QUIC knows an identifier. The port means nothing.
pub fn address(id: Id) -> SocketAddr {
    const ANY_PORT: u16 = 1;
    (Ipv6Addr::from_bits(id.prefix), ANY_PORT).into()
}

/// The identifiers that get a datagram. A dialler sends to the listener's private trigger, and to its name while that
/// trigger is unknown or silent. A listener answers to the trigger that QUIC knows as the dialler's address.
fn destinations(dialled: Option<Dialled>, address: SocketAddr) -> [Option<Id>; 2] {
    match (dialled, address.ip()) {
        (Some(Dialled { name, private_trigger, .. }), _) => match private_trigger {
            Some((id, heard_at)) if heard_at.elapsed() < PRIVATE_TIMEOUT => [Some(id), None],
            Some((id, _)) => [Some(id), Some(name.id())],
            None => [None, Some(name.id())],
        },
        (None, IpAddr::V6(to)) => [Some(Id { prefix: to.to_bits(), suffix: 0 }), None],
        (None, IpAddr::V4(_)) => [None; 2],
    }
}

impl Socket {
    /// Waits until a server answers.
    pub async fn open(host: Host) -> Arc<Self> {
        let private = host.private_id().await;
        // `insert` sends its request at once. No answer is awaited, because the nearest server stores this trigger
        // before it forwards the next packet.
        drop(host.insert(private, Target::Host));
        let own_triggers = Mutex::new(PrivateTriggers { current: private, previous: private });
        Arc::new(Self { host, own_triggers, dialled: Mutex::default() })
    }

    /// Replaces a listener's private trigger if another server has become the nearest, and returns the current one.
    /// Diallers follow, because each datagram names the trigger.
    fn move_trigger_to_nearest(&self) -> Id {
        let mut triggers = self.own_triggers.lock();
        let PrivateTriggers { current, previous } = *triggers;
        // A locator is the first 32 bits of an identifier, which select its server. The host's selects the nearest.
        if let Some(locator) = self.host.locator().filter(|locator| *locator != current.locator()) {
            if previous != current {
                self.host.remove(previous);
            }
            *triggers = PrivateTriggers { current: Id::private(locator, rand::random()), previous: current };
            drop(self.host.insert(triggers.current, Target::Host));
        }
        triggers.current
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let dialled = *self.dialled.lock();
        // A dialler keeps its trigger, because the listener's QUIC would take a new one for a migration.
        let own = if dialled.is_some() { self.own_triggers.lock().current } else { self.move_trigger_to_nearest() };
        let ids = destinations(dialled, transmit.destination);
        for datagram in transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX)) {
            let packet = [&own.prefix.to_be_bytes(), datagram].concat();
            for id in ids.into_iter().flatten() {
                self.host.send(&[id], &packet).map_err(io::Error::other)?;
            }
        }
        Ok(())
    }

    fn max_transmit_segments(&self) -> usize {
        dmux_overlay::socket::MAX_BATCH
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let ([buffer, ..], [meta, ..]) = (buffers, meta) else { return Poll::Ready(Ok(0)) };
        loop {
            match (ready!(self.host.poll_receive(context)), &mut *self.dialled.lock()) {
                (Received::Packet { data, .. }, dialled) => {
                    // Packets without a prefix are skipped, and so are datagrams that are empty or too long.
                    let Some((prefix, datagram)) = data.split_first_chunk() else { continue };
                    let Some(room) = buffer.get_mut(..datagram.len()).filter(|room| !room.is_empty()) else { continue };
                    room.copy_from_slice(datagram);

                    // A dialler's QUIC knows the listener by its name, whichever private trigger the listener has.
                    let mut from = Id { prefix: u128::from_be_bytes(*prefix), suffix: 0 };
                    if let Some(dialled) = dialled {
                        dialled.private_trigger = Some((from, Instant::now()));
                        from = dialled.name.id();
                    }
                    *meta =
                        RecvMeta { addr: address(from), len: room.len(), stride: room.len(), ..RecvMeta::default() };
                    return Poll::Ready(Ok(1));
                }
                (Received::NoTrigger(id), Some(dialled)) => {
                    if id == dialled.name.id() {
                        dialled.is_absent = true;
                    }
                }
                (Received::NoTrigger(_), None) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(address(self.host.name().id()))
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// Tells quinn that the socket never blocks. When a queue is full, packets are lost, as in the network.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
