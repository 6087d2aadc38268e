//! The task that serves the sockets of one protocol. The server starts it for each registration, and passes it the
//! requests of applications.
//!
//! The *control daemon*, the process that has registered the protocol, decides each request. The actor checks its
//! *grant* (an address, a queue, or both), and applies it to its table of sockets and to the kernel:
//!
//! ```text
//!  application ── request ──▶ on_request ── call ──▶ control daemon
//!  application ◀── answer ─── on_reply ◀── grant or refusal ──┘
//!                                └──▶ open, bind, connect ──▶ SocketTable, Datapath
//! ```
//!
//! An application sends its socket's descriptor with a bind or a connect. The actor knows the socket by its *cookie*,
//! the kernel's unique number for it, and keeps no descriptor. To the kernel, it is a UDP socket in a private network
//! namespace. Its *port* is its UDP port there, which has nothing to do with its address in the protocol.
//!
//! The protocol's packets leave by its *metalink*, a link to a gateway on the LAN, or by a tunnel while it has none.
//! They share the metalink's rate by *queues*, which the control daemon has named in its registration.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use dmux_host_base::retry_policy::printable;
use dmux_metanet::messages::{Addresses, Answer, Call, CallKind, Reply};
use dmux_metanet::{Address, Grant, Refusal, RefusalCode, SocketId};
use dmux_wire::metalink::MetanetId;
use socket2::Socket;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::time::{Instant, sleep};

use super::calls::{Calls, REPLY_TIMEOUT};
use super::client::{self, Client};
use super::close_monitor::Closed;
use super::datapath::{Datapath, PacketCounters};
use super::metalinks::Metalink;
use super::private_namespace::cookie;
use super::protocol::{GrantError, Protocol};
use super::table::{Entry, SocketTable};

/// Maximum length of an address as an application writes it.
const MAX_REQUESTED_ADDRESS: usize = 1024;
/// A new socket whose grant names no queue gets the protocol's first one.
const DEFAULT_QUEUE: usize = 0;

/// A request of an application.
#[derive(Debug)]
pub(super) struct SocketRequest {
    pub(super) client: Client,
    pub(super) operation: Operation,
    /// Counts the request against its user's limit.
    pub(super) _permit: OwnedSemaphorePermit,
}

/// What an application asks for. Addresses are text, which only the control daemon understands.
#[derive(Debug)]
pub(super) enum Operation {
    Open,
    Bind { socket: OwnedFd, address: String },
    Connect { socket: OwnedFd, address: String },
}

/// A request that waits for the control daemon.
#[derive(Debug)]
struct Waiting {
    request: SocketRequest,
    /// The socket's number in the calls to the control daemon.
    id: SocketId,
    /// Whether the call is a bind. The connect of an unbound socket also begins with one.
    is_bind: bool,
}

/// The state of one protocol.
pub(super) struct Actor {
    protocol: Protocol,
    datapath: Datapath,
    table: SocketTable,
    calls: Calls<Waiting>,
    /// The number of the socket that was requested last.
    last_id: u64,
    /// The zero of the times in `calls`.
    started: Instant,
    /// Whether a timeout was logged since the control daemon's last reply.
    has_logged_timeout: bool,
}

impl Actor {
    pub(super) fn new(protocol: Protocol, datapath: Datapath) -> Self {
        Self {
            protocol,
            datapath,
            table: SocketTable::default(),
            calls: Calls::default(),
            last_id: 0,
            started: Instant::now(),
            has_logged_timeout: false,
        }
    }

    /// Serves requests until the control daemon ends, or the endpoint drops a sender of these channels.
    pub(super) async fn run(
        &mut self,
        daemon: &AsyncFd<Socket>,
        requests: &mut mpsc::UnboundedReceiver<SocketRequest>,
        metalinks: &mut watch::Receiver<BTreeMap<MetanetId, Metalink>>,
    ) {
        let error = loop {
            let timeout = match self.calls.deadline() {
                Some(deadline) => deadline.saturating_sub(self.started.elapsed()),
                None => Duration::MAX,
            };
            let unsent = self.calls.next_unsent().cloned();

            tokio::select! {
                // Replies are read before timeouts, so that a stall of this process does not fail an answered call.
                biased;
                changed = metalinks.changed() => match changed {
                    Ok(()) => self.on_metalinks(metalinks),
                    Err(_) => return,
                },
                reply = client::receive(daemon) => match reply {
                    Ok((reply, _)) => self.on_reply(reply),
                    Err(error) => break error,
                },
                sent = send_call(daemon, unsent.as_ref()) => match sent {
                    Ok(()) => self.calls.on_sent(),
                    Err(error) => break error,
                },
                () = sleep(timeout) => self.on_timeout(),
                closed = self.datapath.closes.next() => self.on_closed(closed),
                request = requests.recv() => match request {
                    Some(request) => self.on_request(request),
                    None => return,
                },
            }
        };

        // Any other error is the ordinary end of the connection.
        if error.kind() == io::ErrorKind::InvalidData {
            tracing::warn!(%error, protocol = self.protocol.name, "the control daemon has sent an invalid reply: correct it");
        }
    }

    /// Ends all sockets. Returns their number, and the counters.
    pub(super) fn end(mut self) -> (usize, PacketCounters) {
        let after_all_deadlines = Duration::MAX;
        while let Some((waiting, _)) = self.calls.take_expired(after_all_deadlines) {
            waiting.request.client.refuse(ended());
        }

        let sockets = self.table.ports().len();
        let counters = self.datapath.end(self.table.ports());
        (sockets, counters)
    }

    /// Moves the packets to the protocol's current metalink, or to the tunnel if it has none.
    pub(super) fn on_metalinks(&mut self, metalinks: &mut watch::Receiver<BTreeMap<MetanetId, Metalink>>) {
        let metalink = metalinks.borrow_and_update().get(&self.protocol.metanet).copied();
        if let Err(error) = self.datapath.set_metalink(metalink) {
            tracing::warn!(%error, protocol = self.protocol.name, "the sockets cannot use the metalink: restart the endpoint");
        }
    }

    /// Asks the control daemon about a request, unless the request can be refused at once.
    fn on_request(&mut self, request: SocketRequest) {
        match self.next_call(&request) {
            Ok((id, call)) => {
                let is_bind = matches!(call, CallKind::Bind { .. });
                self.calls.ask(self.started.elapsed(), id, call, Waiting { request, id, is_bind });
            }
            Err(refusal) => request.client.refuse(refusal),
        }
    }

    /// The call that a request needs next, and the socket that it is about.
    fn next_call(&mut self, request: &SocketRequest) -> Result<(SocketId, CallKind), Refusal> {
        match &request.operation {
            Operation::Open => {
                self.table.admit(request.client.user.uid)?;
                self.last_id += 1;
                Ok((SocketId(self.last_id), CallKind::Open { user: request.client.user }))
            }
            Operation::Bind { socket, address } => {
                check_length(address)?;
                let entry = self.unbound_entry(socket)?;
                Ok((entry.id, CallKind::Bind { address: address.clone() }))
            }
            Operation::Connect { socket, address } => {
                check_length(address)?;
                let entry = self.entry(socket)?;
                if entry.local.is_none() {
                    // The empty address lets the control daemon choose one.
                    return Ok((entry.id, CallKind::Bind { address: String::new() }));
                }
                Ok((entry.id, CallKind::Connect { address: address.clone() }))
            }
        }
    }

    /// Completes the request that has waited for this reply of the control daemon.
    fn on_reply(&mut self, reply: Reply) {
        self.has_logged_timeout = false;
        let Some(Waiting { request, id, is_bind }) = self.calls.on_reply(reply.id) else { return };
        let grant = match reply.answer {
            Answer::Granted(grant) => grant,
            Answer::Refused(refusal) => {
                return request.client.refuse(Refusal::new(refusal.code, printable(&refusal.message)));
            }
        };

        match &request.operation {
            Operation::Open => match self.open(id, &request.client, &grant) {
                Ok(socket) => request.client.answer(Ok(Addresses::default()), Some(socket.as_fd())),
                Err(refusal) => {
                    // The control daemon believes that the socket exists.
                    self.calls.report_close(id);
                    request.client.refuse(refusal);
                }
            },
            Operation::Bind { socket, .. } => request.client.answer(self.bind(socket, grant), None),
            Operation::Connect { socket, .. } if is_bind => match self.bind(socket, grant) {
                // The socket is bound now, so the same request leads to the connect.
                Ok(_) => self.on_request(request),
                Err(refusal) => request.client.refuse(refusal),
            },
            Operation::Connect { socket, .. } => request.client.answer(self.connect(socket, grant), None),
        }
    }

    /// Creates a socket for an application.
    fn open(&mut self, id: SocketId, client: &Client, grant: &Grant) -> Result<Socket, Refusal> {
        // Other sockets may have been opened while the control daemon was deciding.
        self.table.admit(client.user.uid)?;
        let queue = self.granted_queue(grant)?.unwrap_or(DEFAULT_QUEUE);

        let port = self.table.next_port();
        let socket = self.datapath.namespace.application_socket(port).map_err(failed)?;
        let cookie = cookie(socket.as_fd()).map_err(failed)?;
        self.table.insert(Entry { id, cookie, port, user: client.user, queue, local: None, remote: None });
        Ok(socket)
    }

    /// Gives a socket the granted local address.
    fn bind(&mut self, socket: &OwnedFd, grant: Grant) -> Result<Addresses, Refusal> {
        let old = self.unbound_entry(socket)?;
        let queue = self.granted_queue(&grant)?.unwrap_or(old.queue);
        let local = self.granted_address(grant)?;

        // The kernel reports a close with a delay, and the address of a closed socket must be free at once.
        if let Some(holder) = self.table.at_address(&local) {
            self.forget_if_closed(vec![holder.port]);
        }
        if self.table.at_address(&local).is_some() {
            let why = format!("{} is in use: close its socket, or choose another address", printable(&local.text));
            return Err(Refusal::new(RefusalCode::InUse, why));
        }

        Datapath::lock_filter(&self.protocol, socket.as_fd(), &local).map_err(failed)?;
        self.update(&old, Entry { local: Some(local), queue, ..old.clone() })
    }

    /// Gives a socket the granted remote address.
    fn connect(&mut self, socket: &OwnedFd, grant: Grant) -> Result<Addresses, Refusal> {
        let old = self.entry(socket)?;
        let queue = self.granted_queue(&grant)?.unwrap_or(old.queue);
        let remote = self.granted_address(grant)?;
        self.update(&old, Entry { remote: Some(remote), queue, ..old.clone() })
    }

    /// The position of the grant's queue, if the grant names one.
    fn granted_queue(&self, grant: &Grant) -> Result<Option<usize>, Refusal> {
        self.protocol.queue(grant.queue.as_deref()).map_err(|error| self.faulty_daemon(error))
    }

    fn granted_address(&self, grant: Grant) -> Result<Address, Refusal> {
        self.protocol.address(grant.address).map_err(|error| self.faulty_daemon(error))
    }

    /// Replaces a socket's entry, first in the kernel. Returns the addresses for the answer to the application.
    fn update(&mut self, old: &Entry, new: Entry) -> Result<Addresses, Refusal> {
        self.datapath.update(old, &new).map_err(failed)?;
        let addresses = Addresses { local: new.local.clone(), remote: new.remote.clone() };
        self.table.insert(new);
        Ok(addresses)
    }

    /// Refuses the requests whose calls have timed out.
    fn on_timeout(&mut self) {
        let name = &self.protocol.name;
        while let Some((waiting, was_sent)) = self.calls.take_expired(self.started.elapsed()) {
            // The control daemon may still grant the socket, and must learn that it does not exist.
            if was_sent && matches!(waiting.request.operation, Operation::Open) {
                self.calls.report_close(waiting.id);
            }

            let why = format!("the control daemon of {name} has not answered within {REPLY_TIMEOUT:?}: restart it");
            if !self.has_logged_timeout {
                self.has_logged_timeout = true;
                tracing::warn!("{why}");
            }
            waiting.request.client.refuse(Refusal::new(RefusalCode::Timeout, why));
        }
    }

    fn on_closed(&mut self, closed: Closed) {
        match closed {
            Closed::Socket(cookie) => self.forget(cookie),
            // Reports were lost, so any socket may have been closed.
            Closed::Unknown => self.forget_if_closed(self.table.ports().collect()),
        }
    }

    /// Forgets those of the sockets with these ports that their applications have closed. The test is whether the port
    /// can be bound again.
    fn forget_if_closed(&mut self, ports: Vec<u16>) {
        if ports.is_empty() {
            return;
        }
        for port in self.datapath.namespace.free_ports(ports).unwrap_or_default() {
            if let Some(entry) = self.table.at_port(port) {
                self.forget(entry.cookie);
            }
        }
    }

    /// Removes a closed socket from the table and the kernel, and tells the control daemon.
    fn forget(&mut self, cookie: u64) {
        if let Some(entry) = self.table.remove(cookie) {
            self.datapath.remove(&entry);
            self.calls.report_close(entry.id);
        }
    }

    /// A copy of the entry of the socket that an application has sent.
    fn entry(&self, socket: &OwnedFd) -> Result<Entry, Refusal> {
        let Ok(cookie) = cookie(socket.as_fd()) else { return Err(ended()) };
        self.table.get(cookie).cloned().ok_or_else(ended)
    }

    /// As [`entry`](Self::entry), but refuses a socket that is bound.
    fn unbound_entry(&self, socket: &OwnedFd) -> Result<Entry, Refusal> {
        let entry = self.entry(socket)?;
        let Some(local) = &entry.local else { return Ok(entry) };
        let why = format!("the socket is bound to {} already: open another one", printable(&local.text));
        Err(Refusal::new(RefusalCode::Invalid, why))
    }

    fn faulty_daemon(&self, why: GrantError) -> Refusal {
        Refusal::new(RefusalCode::Failed, format!("the control daemon of {} is faulty: {why}", self.protocol.name))
    }
}

/// Sends a call to the control daemon. Never returns if there is no call. Cancel safe.
async fn send_call(daemon: &AsyncFd<Socket>, call: Option<&Call>) -> io::Result<()> {
    match call {
        Some(call) => client::send(daemon, call).await,
        None => pending().await,
    }
}

fn check_length(address: &str) -> Result<(), Refusal> {
    if address.len() > MAX_REQUESTED_ADDRESS {
        let why = format!("write an address in {MAX_REQUESTED_ADDRESS} bytes or less");
        return Err(Refusal::new(RefusalCode::Invalid, why));
    }
    Ok(())
}

/// The refusal for a socket that no running protocol has.
pub(super) fn ended() -> Refusal {
    let why = "the descriptor is no socket of this endpoint, or has ended with its control daemon: open a new one";
    Refusal::new(RefusalCode::Ended, why)
}

/// The refusal for an error of the endpoint itself.
pub(super) fn failed(error: io::Error) -> Refusal {
    Refusal::new(RefusalCode::Failed, format!("the endpoint has failed ({error}): try again, or restart it"))
}
