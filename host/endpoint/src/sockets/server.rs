//! The server at the endpoint's Unix socket. `SocketService::start` spawns it.
//!
//! Each connection brings one request. A control daemon registers a protocol, which gets a thread with an [`Actor`],
//! and its connection stays open for the actor's calls. An application opens, binds or connects a socket: the server
//! checks its permissions, finds the protocol, and passes the request to that actor, which answers.
//!
//! ```text
//!  run (accepts) ──▶ serve (a task: reads) ──▶ dispatch (may block) ─┬─ register ──▶ run_protocol (a thread)
//!                                                                    └─ SocketRequest ──▶ the protocol's actor
//! ```
//!
//! A *control daemon* is the process that defines a protocol, and decides which addresses its sockets get. A *metanet*
//! is the network of one protocol, and a *metalink* the endpoint's link to it. The *queues* shape the metalinks at the
//! interface.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use dmux_host_access::{MAX_CONNECTIONS, shown};
use dmux_host_base::retry_policy::printable;
use dmux_metanet::messages::{Addresses, Request};
use dmux_metanet::{Refusal, RefusalCode, Registration};
use dmux_wire::metalink::MetanetId;
use parking_lot::Mutex;
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::error::SendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::actor::{Actor, Operation, SocketRequest, ended, failed};
use super::client::{self, Client};
use super::datapath::{Datapath, Uplinks};
use super::metalinks::Metalink;
use super::private_namespace::namespace_cookie;
use super::protocol::Protocol;
use super::system::polled;
use super::{SocketsConfig, SocketsEvent};

/// Maximum number of one user's requests at a time.
const MAX_REQUESTS_PER_USER: usize = 128;
/// Time for a new connection to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failed `accept`, for example because the process has too many open files.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Interval of the check that the queues are still on the interface.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number in a device's name wraps around here, because the name has at most 15 characters.
const DEVICE_NUMBERS: u32 = 100_000;

/// The way to a protocol's actor. The channel needs no bound, because the requests of each user are limited.
type RequestSender = mpsc::UnboundedSender<SocketRequest>;

/// A registered protocol.
#[derive(Debug)]
struct Registered {
    name: String,
    /// The process of its control daemon.
    daemon: dmux_metanet::User,
    /// The kernel's number (cookie) of the network namespace that has its sockets, once that exists.
    namespace: Option<u64>,
    requests: RequestSender,
}

#[derive(Debug, Default)]
struct Registry {
    protocols: BTreeMap<MetanetId, Registered>,
    /// The number in the name of the newest protocol's device.
    last_device: u32,
    /// By user ID, a permit for each request that the user may still make.
    requests_by_user: HashMap<u32, Arc<Semaphore>>,
}

impl Registry {
    /// Checks that the protocol's name and number are free, and that the limit allows another protocol.
    fn require_room_for(&self, protocol: &Protocol) -> Result<(), Refusal> {
        for (metanet, Registered { name, daemon, .. }) in &self.protocols {
            if *metanet == protocol.metanet || *name == protocol.name {
                let why = format!(
                    "process {} of user {} has registered {name} as metanet {}: stop it, or choose another name and number",
                    daemon.pid,
                    daemon.uid,
                    shown(*metanet)
                );
                return Err(Refusal::new(RefusalCode::InUse, why));
            }
        }

        if self.protocols.len() >= MAX_CONNECTIONS {
            let why = format!("{MAX_CONNECTIONS} protocols are registered: stop one");
            return Err(Refusal::new(RefusalCode::Limit, why));
        }
        Ok(())
    }
}

/// The state that all connections share.
pub(super) struct Server {
    config: SocketsConfig,
    uplinks: Arc<Uplinks>,
    /// Released after the queues are removed, so that those of the next endpoint stay.
    _lock: File,
    /// The start of the names of the protocols' devices.
    device_prefix: String,
    /// All protocols end when its sender is dropped.
    metalinks: watch::Receiver<BTreeMap<MetanetId, Metalink>>,
    /// Closed when the server and all threads of protocols have ended.
    events: mpsc::UnboundedSender<SocketsEvent>,
    registry: Mutex<Registry>,
}

impl Server {
    pub(super) fn new(
        config: SocketsConfig,
        uplinks: Arc<Uplinks>,
        lock: File,
        device_prefix: String,
        metalinks: watch::Receiver<BTreeMap<MetanetId, Metalink>>,
        events: mpsc::UnboundedSender<SocketsEvent>,
    ) -> Arc<Self> {
        let registry = Mutex::default();
        Arc::new(Self { config, uplinks, _lock: lock, device_prefix, metalinks, events, registry })
    }

    /// Serves connections until the service stops.
    pub(super) async fn run(self: Arc<Self>, listener: AsyncFd<Socket>) {
        let mut queue_watch = std::pin::pin!(self.watch_queues());
        loop {
            let accepted = tokio::select! {
                never = &mut queue_watch => match never {},
                accepted = listener.async_io(Interest::READABLE, Socket::accept) => accepted,
                () = self.stopped() => return,
            };

            match accepted.and_then(|(connection, _)| Client::new(connection)) {
                Ok(client) => match self.admit(client.user.uid) {
                    Ok(permit) => {
                        tokio::spawn(self.clone().serve(client, permit));
                    }
                    Err(refusal) => client.refuse(refusal),
                },
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    /// Reports the loss of the queues. They are not installed again, because that would remove an administrator's.
    async fn watch_queues(&self) -> Infallible {
        let interface = loop {
            sleep(QUEUE_CHECK_INTERVAL).await;
            if let Some(interface) = self.uplinks.queues.lock().replaced_on() {
                break interface;
            }
        };
        tracing::warn!(
            "another process has replaced the queueing discipline of {interface}, so metalinks are not shaped and new \
             sockets fail: stop it from doing so, and restart the endpoint"
        );
        std::future::pending().await
    }

    /// Returns when the service is dropped, which closes the channel of the metalinks.
    async fn stopped(&self) {
        let _ = self.metalinks.clone().wait_for(|_| false).await;
    }

    /// Counts a request against its user's limit, until the permit is dropped.
    fn admit(&self, uid: u32) -> Result<OwnedSemaphorePermit, Refusal> {
        let users = &mut self.registry.lock().requests_by_user;
        // Each permit holds a reference, so this forgets the users without requests.
        users.retain(|_, requests| Arc::strong_count(requests) > 1);

        let requests = users.entry(uid).or_insert_with(|| Arc::new(Semaphore::new(MAX_REQUESTS_PER_USER)));
        requests.clone().try_acquire_owned().map_err(|_| {
            let why =
                format!("user {uid} has {MAX_REQUESTS_PER_USER} unanswered requests: wait for some, and try again");
            Refusal::new(RefusalCode::Limit, why)
        })
    }

    /// Reads the request of a connection, and has it dispatched.
    async fn serve(self: Arc<Self>, client: Client, permit: OwnedSemaphorePermit) {
        let received = tokio::select! {
            received = read_request(&client) => received,
            () = self.stopped() => return,
        };

        match received {
            // The lookup of a group can block, and so can the close of a foreign descriptor.
            Ok((request, descriptor)) => {
                spawn_blocking(move || self.dispatch(client, request, descriptor, permit));
            }
            Err(error) => {
                let why =
                    format!("the request is invalid ({}): see docs/guide/sockets.md", printable(&error.to_string()));
                client.refuse(Refusal::new(RefusalCode::Invalid, why));
            }
        }
    }

    /// Registers a protocol, or passes an application's request to the actor of its protocol.
    fn dispatch(
        self: Arc<Self>,
        client: Client,
        request: Request,
        descriptor: Option<OwnedFd>,
        permit: OwnedSemaphorePermit,
    ) {
        let routed = match (request, descriptor) {
            (Request::Register(registration), _) => return self.register(client, registration),
            (Request::Open { protocol }, _) => {
                self.actor_for_open(&client, &protocol).map(|actor| (actor, Operation::Open))
            }
            (Request::Bind { address }, Some(socket)) => {
                self.actor_of_socket(&socket).map(|actor| (actor, Operation::Bind { socket, address }))
            }
            (Request::Connect { address }, Some(socket)) => {
                self.actor_of_socket(&socket).map(|actor| (actor, Operation::Connect { socket, address }))
            }
            _ => Err(Refusal::new(RefusalCode::Invalid, "send the socket's descriptor with the request")),
        };
        let (actor, operation) = match routed {
            Ok(routed) => routed,
            Err(refusal) => return client.refuse(refusal),
        };

        // The protocol may have ended since it was looked up.
        if let Err(SendError(request)) = actor.send(SocketRequest { client, operation, _permit: permit }) {
            request.client.refuse(ended());
        }
    }

    /// The actor of the protocol with this name or number, if the client may open sockets.
    fn actor_for_open(&self, client: &Client, name: &str) -> Result<RequestSender, Refusal> {
        if let Some(group) = &self.config.socket_group {
            client.require_group(group, "open sockets")?;
        }

        let protocols = &self.registry.lock().protocols;
        for (metanet, protocol) in protocols {
            if protocol.name == name || shown(*metanet) == name {
                return Ok(protocol.requests.clone());
            }
        }

        let names: Vec<_> = protocols.values().map(|protocol| protocol.name.as_str()).collect();
        let others = if names.is_empty() { String::new() } else { format!(", or use one of {}", names.join(", ")) };
        let why = format!("no protocol \"{}\" is registered: start its control daemon{others}", printable(name));
        Err(Refusal::new(RefusalCode::UnknownProtocol, why))
    }

    /// The actor of the protocol in whose network namespace the socket is.
    fn actor_of_socket(&self, socket: &OwnedFd) -> Result<RequestSender, Refusal> {
        let namespace = namespace_cookie(socket.as_fd()).map_err(|_| ended())?;
        let protocols = &self.registry.lock().protocols;
        let found = protocols.values().find(|protocol| protocol.namespace == Some(namespace));
        found.map(|protocol| protocol.requests.clone()).ok_or_else(ended)
    }

    /// Starts a protocol. Each gets a thread, because changes of devices and eBPF programs block for many milliseconds.
    fn register(self: Arc<Self>, daemon: Client, registration: Registration) {
        let (requests, receiver) = mpsc::unbounded_channel();
        let (protocol, device) = match self.reserve(&daemon, registration, requests) {
            Ok(reserved) => reserved,
            Err(refusal) => return daemon.refuse(refusal),
        };

        let metanet = protocol.metanet;
        let server = self.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let started = runtime.and_then(|runtime| {
            let thread = thread::Builder::new().name(protocol.name.clone());
            thread.spawn(move || {
                runtime.block_on(server.run_protocol(protocol, &device, daemon, receiver));
                // The runtime is dropped before the server, because the service takes the end of the server to mean
                // that everything has been removed.
                drop(runtime);
            })
        });

        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the thread of a protocol");
            self.registry.lock().protocols.remove(&metanet);
        }
    }

    /// Checks a registration, and reserves its name and number. Also returns the name of its device.
    fn reserve(
        &self,
        daemon: &Client,
        registration: Registration,
        requests: RequestSender,
    ) -> Result<(Protocol, String), Refusal> {
        daemon.require_group(&self.config.daemon_group, "register a protocol")?;
        let protocol =
            Protocol::check(registration).map_err(|error| Refusal::new(RefusalCode::Invalid, error.to_string()))?;
        self.require_way_to(protocol.metanet)?;

        let mut registry = self.registry.lock();
        registry.require_room_for(&protocol)?;
        let registered = Registered { name: protocol.name.clone(), daemon: daemon.user, namespace: None, requests };
        registry.protocols.insert(protocol.metanet, registered);

        registry.last_device = (registry.last_device + 1) % DEVICE_NUMBERS;
        let device = format!("{}{}", self.device_prefix, registry.last_device);
        Ok((protocol, device))
    }

    /// Checks that the endpoint has a tunnel, or requests a metalink to this metanet.
    fn require_way_to(&self, metanet: MetanetId) -> Result<(), Refusal> {
        let requests_metalink = self.config.access_lan.as_ref().is_some_and(|lan| lan.metanets.contains(&metanet));
        if requests_metalink || self.config.tunnel.is_some() {
            return Ok(());
        }

        let number = shown(metanet);
        let why =
            format!("the endpoint has no way to metanet {number}: start it with --connect {number}@RATE or --tunnel");
        Err(Refusal::new(RefusalCode::Denied, why))
    }

    /// The life of a reserved protocol: sets it up, serves it until its control daemon or the service ends, and removes
    /// it.
    async fn run_protocol(
        &self,
        protocol: Protocol,
        device: &str,
        daemon: Client,
        mut requests: mpsc::UnboundedReceiver<SocketRequest>,
    ) {
        let metanet = protocol.metanet;
        let name = protocol.name.clone();
        let mut metalinks = self.metalinks.clone();

        let mut started = self.start(protocol, device, &daemon);
        if let Ok((actor, connection)) = &mut started {
            actor.on_metalinks(&mut metalinks);
            daemon.answer(Ok(Addresses::default()), None);
            let _ = self.events.send(SocketsEvent::Registered { metanet, name: name.clone(), daemon: daemon.user });
            actor.run(connection, &mut requests, &mut metalinks).await;
        }

        // The name is released before the slow removal of the devices, so that a restarted daemon can register at once.
        self.registry.lock().protocols.remove(&metanet);
        requests.close();
        while let Ok(request) = requests.try_recv() {
            request.client.refuse(ended());
        }

        match started {
            Ok((actor, _)) => {
                let (sockets, counters) = actor.end();
                let _ = self.events.send(SocketsEvent::Unregistered { metanet, name, sockets, counters });
            }
            Err(error) => daemon.refuse(failed(error)),
        }
    }

    /// Sets up the protocol's state in the kernel. Returns its actor, and the connection for the actor's calls.
    fn start(&self, protocol: Protocol, device: &str, daemon: &Client) -> io::Result<(Actor, AsyncFd<Socket>)> {
        let datapath = Datapath::new(&protocol, device, self.uplinks.clone())?;
        let namespace = datapath.namespace_cookie()?;
        if let Some(registered) = self.registry.lock().protocols.get_mut(&protocol.metanet) {
            registered.namespace = Some(namespace);
        }

        let actor = Actor::new(protocol, datapath);
        let connection = polled(daemon.connection.try_clone()?)?;
        Ok((actor, connection))
    }
}

/// The request of a new connection, and the descriptor that came with it. Fails after [`REQUEST_TIMEOUT`].
async fn read_request(client: &Client) -> io::Result<(Request, Option<OwnedFd>)> {
    let connection = polled(client.connection.try_clone()?)?;
    timeout(REQUEST_TIMEOUT, client::receive(&connection)).await?
}
