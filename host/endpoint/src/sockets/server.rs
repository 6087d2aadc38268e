//! The endpoint's Unix socket: checks permissions, passes requests to their protocols, and registers new ones.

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
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Numbers in the names of devices, which have at most 15 characters.
const DEVICE_NUMBERS: u32 = 100_000;

/// A registered protocol.
#[derive(Debug)]
struct Registered {
    name: String,
    daemon: dmux_metanet::User,
    /// Cookie of its private namespace, once that exists.
    namespace: Option<u64>,
    /// Bounded by the limits of the users.
    requests: mpsc::UnboundedSender<SocketRequest>,
}

#[derive(Debug, Default)]
struct Registry {
    protocols: BTreeMap<MetanetId, Registered>,
    devices: u32,
    requests_by_user: HashMap<u32, Arc<Semaphore>>,
}

/// The state that all connections share.
pub(super) struct Server {
    config: SocketsConfig,
    uplinks: Arc<Uplinks>,
    /// Released after the queues are removed, so that those of the next endpoint stay.
    _lock: File,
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
                    Ok(permit) => drop(tokio::spawn(self.clone().serve(client, permit))),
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
            "another program has replaced the queueing discipline of {interface}, so metalinks are not shaped and new \
             sockets fail: stop it from doing so, and restart the endpoint"
        );
        std::future::pending().await
    }

    async fn stopped(&self) {
        let _ = self.metalinks.clone().wait_for(|_| false).await;
    }

    fn admit(&self, uid: u32) -> Result<OwnedSemaphorePermit, Refusal> {
        let users = &mut self.registry.lock().requests_by_user;
        users.retain(|_, requests| Arc::strong_count(requests) > 1);
        let requests = users.entry(uid).or_insert_with(|| Arc::new(Semaphore::new(MAX_REQUESTS_PER_USER)));
        requests.clone().try_acquire_owned().map_err(|_| {
            let why =
                format!("user {uid} has {MAX_REQUESTS_PER_USER} unanswered requests: wait for some, and try again");
            Refusal::new(RefusalCode::Limit, why)
        })
    }

    async fn serve(self: Arc<Self>, client: Client, permit: OwnedSemaphorePermit) {
        let receive = async { client::receive(&polled(client.connection.try_clone()?)?).await };
        let received = tokio::select! {
            received = timeout(REQUEST_TIMEOUT, receive) => received.unwrap_or_else(|late| Err(late.into())),
            () = self.stopped() => return,
        };
        match received {
            // The lookup of a group can block, and so can the close of a foreign descriptor.
            Ok((request, descriptor)) => {
                drop(spawn_blocking(move || self.dispatch(client, request, descriptor, permit)))
            }
            Err(error) => {
                let why =
                    format!("the request is invalid ({}): see docs/guide/sockets.md", printable(&error.to_string()));
                client.refuse(Refusal::new(RefusalCode::Invalid, why));
            }
        }
    }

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
                self.may_open(&client).and_then(|()| self.by_name(&protocol)).map(|to| (to, Operation::Open))
            }
            (Request::Bind { address }, Some(socket)) => {
                self.by_socket(&socket).map(|to| (to, Operation::Bind { socket, address }))
            }
            (Request::Connect { address }, Some(socket)) => {
                self.by_socket(&socket).map(|to| (to, Operation::Connect { socket, address }))
            }
            _ => Err(Refusal::new(RefusalCode::Invalid, "send the socket's descriptor with the request")),
        };
        match routed {
            Ok((protocol, operation)) => {
                if let Err(unsent) = protocol.send(SocketRequest { client, operation, _permit: permit }) {
                    unsent.0.client.refuse(ended());
                }
            }
            Err(refusal) => client.refuse(refusal),
        }
    }

    fn may_open(&self, client: &Client) -> Result<(), Refusal> {
        self.config.socket_group.as_ref().map_or(Ok(()), |group| client.require_group(group, "open sockets"))
    }

    fn by_name(&self, name: &str) -> Result<mpsc::UnboundedSender<SocketRequest>, Refusal> {
        let protocols = &self.registry.lock().protocols;
        let found = protocols.iter().find(|(metanet, protocol)| protocol.name == name || shown(**metanet) == name);
        found.map(|(_, protocol)| protocol.requests.clone()).ok_or_else(|| {
            let names: Vec<_> = protocols.values().map(|protocol| protocol.name.as_str()).collect();
            let others = if names.is_empty() { String::new() } else { format!(", or use one of {}", names.join(", ")) };
            let why = format!("no protocol \"{}\" is registered: start its control daemon{others}", printable(name));
            Refusal::new(RefusalCode::UnknownProtocol, why)
        })
    }

    fn by_socket(&self, socket: &OwnedFd) -> Result<mpsc::UnboundedSender<SocketRequest>, Refusal> {
        let namespace = namespace_cookie(socket.as_fd()).map_err(|_| ended())?;
        let protocols = &self.registry.lock().protocols;
        let found = protocols.values().find(|protocol| protocol.namespace == Some(namespace));
        found.map(|protocol| protocol.requests.clone()).ok_or_else(ended)
    }

    /// Gives each protocol a thread, because changes of devices and programs block for many milliseconds.
    fn register(self: Arc<Self>, daemon: Client, registration: Registration) {
        let (requests, receiver) = mpsc::unbounded_channel();
        let (protocol, device) = match self.reserve(&daemon, registration, requests) {
            Ok(reserved) => reserved,
            Err(refusal) => return daemon.refuse(refusal),
        };
        let (metanet, server) = (protocol.metanet, self.clone());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let started = runtime.and_then(|runtime| {
            let thread = thread::Builder::new().name(protocol.name.clone());
            thread.spawn(move || {
                runtime.block_on(server.run_protocol(protocol, &device, daemon, receiver));
                // Before the server, whose end the service waits for.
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
        requests: mpsc::UnboundedSender<SocketRequest>,
    ) -> Result<(Protocol, String), Refusal> {
        daemon.require_group(&self.config.daemon_group, "register a protocol")?;
        let protocol = Protocol::check(registration).map_err(|why| Refusal::new(RefusalCode::Invalid, why))?;
        let (metanet, number) = (protocol.metanet, shown(protocol.metanet));
        if self.config.tunnel.is_none()
            && !self.config.access_lan.as_ref().is_some_and(|lan| lan.metanets.contains(&metanet))
        {
            let why = format!(
                "the endpoint has no way to metanet {number}: start it with --connect {number}@RATE or --tunnel"
            );
            return Err(Refusal::new(RefusalCode::Denied, why));
        }
        let mut registry = self.registry.lock();
        let conflict =
            registry.protocols.iter().find(|(other, known)| **other == metanet || known.name == protocol.name);
        if let Some((other, Registered { name, daemon, .. })) = conflict {
            let why = format!(
                "process {} of user {} has registered {name} as metanet {}: stop it, or choose another name and number",
                daemon.pid,
                daemon.uid,
                shown(*other)
            );
            return Err(Refusal::new(RefusalCode::InUse, why));
        }
        if registry.protocols.len() >= MAX_CONNECTIONS {
            return Err(Refusal::new(
                RefusalCode::Limit,
                format!("{MAX_CONNECTIONS} protocols are registered: stop one"),
            ));
        }
        let name = protocol.name.clone();
        registry.protocols.insert(metanet, Registered { name, daemon: daemon.user, namespace: None, requests });
        registry.devices = (registry.devices + 1) % DEVICE_NUMBERS;
        Ok((protocol, format!("{}{}", self.device_prefix, registry.devices)))
    }

    async fn run_protocol(
        &self,
        protocol: Protocol,
        device: &str,
        daemon: Client,
        mut requests: mpsc::UnboundedReceiver<SocketRequest>,
    ) {
        let (metanet, name, mut metalinks) = (protocol.metanet, protocol.name.clone(), self.metalinks.clone());
        let mut started = self.start(protocol, device, &daemon);
        if let Ok((actor, connection)) = &mut started {
            actor.on_metalinks(&mut metalinks);
            daemon.answer(Ok(Addresses::default()), None);
            let _ = self.events.send(SocketsEvent::Registered { metanet, name: name.clone(), daemon: daemon.user });
            actor.run(connection, &mut requests, &mut metalinks).await;
        }
        // First, so that a restarted daemon can register at once.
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

    fn start(&self, protocol: Protocol, device: &str, daemon: &Client) -> io::Result<(Actor, AsyncFd<Socket>)> {
        let datapath = Datapath::new(&protocol, device, self.uplinks.clone())?;
        let namespace = datapath.namespace_cookie()?;
        if let Some(registered) = self.registry.lock().protocols.get_mut(&protocol.metanet) {
            registered.namespace = Some(namespace);
        }
        Ok((Actor::new(protocol, datapath), polled(daemon.connection.try_clone()?)?))
    }
}
