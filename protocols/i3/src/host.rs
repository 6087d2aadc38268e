//! The calls of i3 (the Internet Indirection Infrastructure), for applications. A receiver inserts a *trigger* for an
//! identifier at the servers, and a sender sends to that identifier. A [`Host`] adds tasks and a transport to the
//! [`Client`], which has the protocol without IO. `dmux client` is something else: the daemon that tunnels this host's
//! messages to the nearest server.
//!
//! An identifier is a *prefix* and a suffix of 128 bits each. Its first 32 bits are its *locator*, which selects the
//! server that stores its triggers. A host's *name* is the hash of its key, and serves as a prefix.
//!
//! ```text
//!  the application's calls ─┐
//!  the task that receives ──┼─▶ Shared ─▶ Client ─┬─ output ─▶ `transmit`, to dmux client
//!  the task of the timers ──┘                     └─ events ─▶ the queue of packets, or a waiting insertion
//! ```

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::task::{Context, Poll};

use dmux_kit::host::{Event as PathEvent, Message};
use dmux_overlay::pipe::Pipe;
use dmux_overlay::socket::{MAX_DATAGRAM, bind, log_loss};
use ed25519_dalek::SigningKey;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::client::{Client, Event, Received};
use crate::id::{Id, Name};
use crate::message::{Error, Target};

/// Packets that wait for [`Host::receive`]. Later ones are dropped.
const QUEUE_LEN: usize = 4096;

/// A host of i3. It renews its triggers, and takes them along when it moves or its server fails. Dropping it removes
/// them. It needs a tokio runtime.
pub struct Host {
    shared: Arc<Shared>,
    name: Name,
    received: Mutex<mpsc::Receiver<Received>>,
    tasks: JoinSet<()>,
}

/// The part of a host that its tasks use.
#[doc(hidden)]
pub struct Shared {
    /// The protocol's state. It is not `dmux client`.
    client: Mutex<Client>,
    /// Sends a message to the nearest server, through `dmux client`.
    transmit: Box<dyn Fn(Vec<u8>) + Send + Sync>,
    /// The origin of the times that `client` gets.
    started: Instant,
    /// Wakes the task of the timers when `client` has become due earlier than that task sleeps.
    wake_timers: Notify,
    /// A locator whose triggers the nearest server stores itself; `None` until a server has answered.
    locator: watch::Sender<Option<u32>>,
    /// The insertions that wait for their answers.
    insertions: Mutex<HashMap<Id, oneshot::Sender<Result<(), Error>>>>,
    received: mpsc::Sender<Received>,
}

impl Host {
    /// A host behind `dmux client --protocol 257 --socket TUNNEL --events`, which may start later. `secret` is an
    /// Ed25519 private key: a random one, or a stored one for a lasting [`Name`].
    pub async fn connect(tunnel: SocketAddrV4, secret: [u8; 32]) -> io::Result<Self> {
        let socket = bind(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.connect(SocketAddr::V4(tunnel)).await?;
        Ok(Self::on(socket, SigningKey::from_bytes(&secret)))
    }

    /// A host on a socket that is connected to `dmux client`.
    #[doc(hidden)]
    pub fn on(socket: UdpSocket, key: SigningKey) -> Self {
        let socket = Arc::new(socket);
        let sender = socket.clone();
        let (mut host, shared) = Self::over(key, move |message| log_loss(sender.try_send(&message)));
        host.tasks.spawn(async move {
            let mut buffer = vec![0; MAX_DATAGRAM];
            loop {
                // The error is an ICMP "port unreachable" while `dmux client` does not run.
                let Ok(length) = socket.recv(&mut buffer).await else { continue };
                shared.receive_datagram(&buffer[..length]);
            }
        });
        host
    }

    /// A host whose tunnel runs in this process, where it does the work of `dmux client`.
    #[doc(hidden)]
    pub fn piped(mut pipe: Pipe, key: SigningKey) -> Self {
        let sender = pipe.sender.clone();
        let (mut host, shared) = Self::over(key, move |message| drop(sender.try_send(message)));
        host.tasks.spawn(async move {
            loop {
                shared.receive_datagram(&pipe.receive().await);
            }
        });
        host
    }

    /// A host that sends its messages by a function, and gets those of [`Shared::receive`].
    #[doc(hidden)]
    pub fn over(key: SigningKey, transmit: impl Fn(Vec<u8>) + Send + Sync + 'static) -> (Self, Arc<Shared>) {
        let name = Name::of(key.verifying_key().as_bytes());
        let (sender, receiver) = mpsc::channel(QUEUE_LEN);
        let shared = Arc::new(Shared {
            client: Mutex::new(Client::new(key, rand::random())),
            transmit: Box::new(transmit),
            started: Instant::now(),
            wake_timers: Notify::new(),
            locator: watch::Sender::new(None),
            insertions: Mutex::default(),
            received: sender,
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(shared.clone().run_timers());
        (Self { shared: shared.clone(), name, received: Mutex::new(receiver), tasks }, shared)
    }

    /// The name of this host's key. No other host can insert triggers with its prefix.
    pub fn name(&self) -> Name {
        self.name
    }

    /// A new secret identifier that the nearest server stores itself, for a private trigger. Waits until a server
    /// answers.
    pub async fn private_id(&self) -> Id {
        let mut locator = self.shared.locator.subscribe();
        let known = locator.wait_for(Option::is_some).await.ok().and_then(|locator| *locator);
        Id::private(known.unwrap_or(0), rand::random())
    }

    /// Inserts a trigger, or replaces this host's trigger for the identifier. The request is sent at once; the future
    /// waits until the identifier's server has answered, however long no server does.
    pub fn insert(&self, id: Id, target: Target) -> impl Future<Output = Result<(), Error>> + use<> {
        let (sender, answer) = oneshot::channel();
        let requested = self.shared.update_and_send(|client, now| {
            client.insert(now, id, target)?;
            // This drops the sender of an earlier insertion, whose future then returns `Withdrawn`.
            self.shared.insertions.lock().insert(id, sender);
            Ok::<(), Error>(())
        });
        async move {
            requested?;
            answer.await.unwrap_or(Err(Error::Withdrawn))
        }
    }

    /// Removes this host's trigger for an identifier.
    pub fn remove(&self, id: Id) {
        self.shared.update_and_send(|client, _| client.remove(id));
        self.shared.insertions.lock().remove(&id);
    }

    /// Sends a packet to a stack of identifiers, usually of one. It may be lost, as all are before a server has
    /// answered.
    pub fn send(&self, stack: &[Id], data: &[u8]) -> Result<(), Error> {
        self.shared.update_and_send(|client, now| client.send(now, stack, data))
    }

    /// Waits for a packet. Cancel safe; one task at a time may wait.
    pub async fn receive(&self) -> Received {
        std::future::poll_fn(|context| self.poll_receive(context)).await
    }

    /// As [`receive`](Self::receive), for callers that poll.
    pub(crate) fn poll_receive(&self, context: &mut Context<'_>) -> Poll<Received> {
        match self.received.lock().poll_recv(context) {
            Poll::Ready(Some(received)) => Poll::Ready(received),
            // The sender lives as long as this host.
            _ => Poll::Pending,
        }
    }

    /// A locator whose triggers the nearest server stores itself.
    pub(crate) fn locator(&self) -> Option<u32> {
        *self.shared.locator.borrow()
    }

    /// Removes all triggers of this host.
    pub(crate) fn remove_all(&self) {
        self.shared.update_and_send(|client, _| client.remove_all());
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.remove_all();
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Shared {
    /// Calls `change` with the protocol's state and the time. Then sends the messages that this has queued, and wakes
    /// the task of the timers if they have become due earlier.
    fn update_and_send<T>(&self, change: impl FnOnce(&mut Client, std::time::Duration) -> T) -> T {
        let mut client = self.client.lock();
        let due = client.due();
        let result = change(&mut client, self.started.elapsed());
        client.output.drain(..).for_each(&self.transmit);
        if client.due() < due {
            self.wake_timers.notify_one();
        }
        result
    }

    /// Handles a datagram of `dmux client`.
    fn receive_datagram(&self, datagram: &[u8]) {
        match Message::parse(datagram) {
            Some(Message::Packet(message)) => self.receive(&message),
            Some(Message::Event(PathEvent::Connected | PathEvent::PathChanged)) => {
                self.update_and_send(|client, _| client.path_changed())
            }
            _ => {}
        }
    }

    /// Handles a message of the server.
    pub fn receive(&self, message: &[u8]) {
        let (event, locator) = self.update_and_send(|client, now| (client.receive(now, message), client.locator()));
        match event {
            // A full queue loses the packet.
            Some(Event::Received(received)) => drop(self.received.try_send(received)),
            Some(Event::Inserted(id, result)) => {
                if let Some(sender) = self.insertions.lock().remove(&id) {
                    // The future of the insertion may have been dropped.
                    let _ = sender.send(result);
                }
            }
            // The answer to a refresh is no event, but may have brought another locator.
            None => {
                self.locator.send_if_modified(|known| {
                    let has_changed = *known != locator;
                    *known = locator;
                    has_changed
                });
            }
        }
    }

    async fn run_timers(self: Arc<Self>) {
        loop {
            let due = self.update_and_send(|client, now| {
                client.poll(now);
                client.due()
            });
            tokio::select! {
                () = sleep_until(self.started + due) => {}
                () = self.wake_timers.notified() => {}
            }
        }
    }
}
