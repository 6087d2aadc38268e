//! The sockets of one protocol: takes requests of programs, asks the control daemon, and updates the kernel.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use dmux_host_base::retry_policy::printable;
use dmux_metanet::messages::{Addresses, Answer, CallKind, Reply};
use dmux_metanet::{Grant, Refusal, RefusalCode, SocketId};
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
use super::protocol::Protocol;
use super::table::{Entry, SocketTable};

/// Maximum length of an address as a program writes it.
const MAX_REQUESTED_ADDRESS: usize = 1024;

/// A request of a program.
#[derive(Debug)]
pub(super) struct SocketRequest {
    pub(super) client: Client,
    pub(super) operation: Operation,
    /// Counts the request against its user's limit.
    pub(super) _permit: OwnedSemaphorePermit,
}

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
    id: SocketId,
    /// The call is a bind: for that request, or before the connect of an unbound socket.
    is_bind: bool,
}

pub(super) struct Actor {
    protocol: Protocol,
    datapath: Datapath,
    table: SocketTable,
    calls: Calls<Waiting>,
    last_id: u64,
    started: Instant,
    /// The last call has timed out, which was logged.
    is_silent: bool,
}

impl Actor {
    pub(super) fn new(protocol: Protocol, datapath: Datapath) -> Self {
        let (table, calls) = (SocketTable::default(), Calls::default());
        Self { protocol, datapath, table, calls, last_id: 0, started: Instant::now(), is_silent: false }
    }

    /// Serves requests until the control daemon or the service ends.
    pub(super) async fn run(
        &mut self,
        daemon: &AsyncFd<Socket>,
        requests: &mut mpsc::UnboundedReceiver<SocketRequest>,
        metalinks: &mut watch::Receiver<BTreeMap<MetanetId, Metalink>>,
    ) {
        let error = loop {
            let timeout = self.calls.deadline().map_or(Duration::MAX, |at| at.saturating_sub(self.started.elapsed()));
            let unsent = self.calls.next_unsent().cloned();
            tokio::select! {
                // A reply that is there has not timed out, even if this process was stalled.
                biased;
                changed = metalinks.changed() => match changed {
                    Ok(()) => self.on_metalinks(metalinks),
                    Err(_) => return,
                },
                reply = client::receive(daemon) => match reply {
                    Ok((reply, _)) => self.on_reply(reply),
                    Err(error) => break error,
                },
                sent = async { match &unsent { Some(call) => client::send(daemon, call).await, None => pending().await } } => match sent {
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
        if error.kind() == io::ErrorKind::InvalidData {
            tracing::warn!(%error, protocol = self.protocol.name, "the control daemon has sent an invalid reply: correct it");
        }
    }

    /// Ends all sockets. Returns their number, and the counters.
    pub(super) fn end(mut self) -> (usize, PacketCounters) {
        while let Some((waiting, _)) = self.calls.expired(Duration::MAX) {
            waiting.request.client.refuse(ended());
        }
        (self.table.ports().len(), self.datapath.end(self.table.ports()))
    }

    pub(super) fn on_metalinks(&mut self, metalinks: &mut watch::Receiver<BTreeMap<MetanetId, Metalink>>) {
        let metalink = metalinks.borrow_and_update().get(&self.protocol.metanet).copied();
        if let Err(error) = self.datapath.set_metalink(metalink) {
            tracing::warn!(%error, protocol = self.protocol.name, "the sockets cannot use the metalink: restart the endpoint");
        }
    }

    fn on_request(&mut self, request: SocketRequest) {
        match self.next_call(&request) {
            Ok((id, call)) => {
                let is_bind = matches!(call, CallKind::Bind { .. });
                self.calls.ask(self.started.elapsed(), id, call, Waiting { request, id, is_bind });
            }
            Err(refusal) => request.client.refuse(refusal),
        }
    }

    fn next_call(&mut self, request: &SocketRequest) -> Result<(SocketId, CallKind), Refusal> {
        match &request.operation {
            Operation::Open => {
                self.table.admit(request.client.user.uid)?;
                self.last_id += 1;
                Ok((SocketId(self.last_id), CallKind::Open { user: request.client.user }))
            }
            Operation::Bind { address, .. } | Operation::Connect { address, .. }
                if address.len() > MAX_REQUESTED_ADDRESS =>
            {
                Err(Refusal::new(
                    RefusalCode::Invalid,
                    format!("write an address in {MAX_REQUESTED_ADDRESS} bytes or less"),
                ))
            }
            Operation::Bind { socket, address } => {
                Ok((self.unbound(socket)?.id, CallKind::Bind { address: address.clone() }))
            }
            Operation::Connect { socket, address } => Ok(match self.entry(socket)? {
                Entry { id, local: None, .. } => (id, CallKind::Bind { address: String::new() }),
                Entry { id, .. } => (id, CallKind::Connect { address: address.clone() }),
            }),
        }
    }

    fn on_reply(&mut self, reply: Reply) {
        self.is_silent = false;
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
                    self.calls.close(id);
                    request.client.refuse(refusal);
                }
            },
            Operation::Bind { socket, .. } => request.client.answer(self.bind(socket, grant), None),
            Operation::Connect { socket, .. } if is_bind => match self.bind(socket, grant) {
                Ok(_) => self.on_request(request),
                Err(refusal) => request.client.refuse(refusal),
            },
            Operation::Connect { socket, .. } => request.client.answer(self.connect(socket, grant), None),
        }
    }

    fn open(&mut self, id: SocketId, client: &Client, grant: &Grant) -> Result<Socket, Refusal> {
        self.table.admit(client.user.uid)?;
        let queue = self.protocol.queue(grant.queue.as_deref()).map_err(|why| self.faulty_daemon(&why))?.unwrap_or(0);
        let port = self.table.next_port();
        let socket = self.datapath.namespace.program_socket(port).map_err(failed)?;
        let cookie = cookie(socket.as_fd()).map_err(failed)?;
        self.table.insert(Entry { id, cookie, port, user: client.user, queue, local: None, remote: None });
        Ok(socket)
    }

    fn bind(&mut self, socket: &OwnedFd, grant: Grant) -> Result<Addresses, Refusal> {
        let old = self.unbound(socket)?;
        let (local, queue) = self.granted(grant, &old)?;
        // The kernel reports a close with a delay, and the address of a closed socket must be free at once.
        self.close_if_free(self.table.at_address(&local).map(|holder| holder.port).into_iter().collect());
        if self.table.at_address(&local).is_some() {
            let why = format!("{} is in use: close its socket, or choose another address", printable(&local.text));
            return Err(Refusal::new(RefusalCode::InUse, why));
        }
        Datapath::lock_filter(&self.protocol, socket.as_fd(), &local).map_err(failed)?;
        self.update(&old, Entry { local: Some(local), queue, ..old.clone() })
    }

    fn connect(&mut self, socket: &OwnedFd, grant: Grant) -> Result<Addresses, Refusal> {
        let old = self.entry(socket)?;
        let (remote, queue) = self.granted(grant, &old)?;
        self.update(&old, Entry { remote: Some(remote), queue, ..old.clone() })
    }

    /// The address of a grant, and the socket's queue after it.
    fn granted(&self, grant: Grant, old: &Entry) -> Result<(dmux_metanet::Address, usize), Refusal> {
        let queue = self.protocol.queue(grant.queue.as_deref()).map_err(|why| self.faulty_daemon(&why))?;
        Ok((self.protocol.address(grant.address).map_err(|why| self.faulty_daemon(&why))?, queue.unwrap_or(old.queue)))
    }

    fn update(&mut self, old: &Entry, new: Entry) -> Result<Addresses, Refusal> {
        self.datapath.update(old, &new).map_err(failed)?;
        let addresses = Addresses { local: new.local.clone(), remote: new.remote.clone() };
        self.table.insert(new);
        Ok(addresses)
    }

    fn on_timeout(&mut self) {
        let name = &self.protocol.name;
        while let Some((waiting, was_sent)) = self.calls.expired(self.started.elapsed()) {
            if was_sent && matches!(waiting.request.operation, Operation::Open) {
                self.calls.close(waiting.id);
            }
            let why = format!("the control daemon of {name} has not answered within {REPLY_TIMEOUT:?}: restart it");
            if !std::mem::replace(&mut self.is_silent, true) {
                tracing::warn!("{why}");
            }
            waiting.request.client.refuse(Refusal::new(RefusalCode::Timeout, why));
        }
    }

    fn on_closed(&mut self, closed: Closed) {
        match closed {
            Closed::Socket(cookie) => self.close(cookie),
            Closed::Unknown => self.close_if_free(self.table.ports().collect()),
        }
    }

    /// Closes the sockets with these ports that the kernel has no more.
    fn close_if_free(&mut self, ports: Vec<u16>) {
        if ports.is_empty() {
            return;
        }
        for port in self.datapath.namespace.free_ports(ports).unwrap_or_default() {
            if let Some(entry) = self.table.at_port(port) {
                self.close(entry.cookie);
            }
        }
    }

    fn close(&mut self, cookie: u64) {
        if let Some(entry) = self.table.remove(cookie) {
            self.datapath.remove(&entry);
            self.calls.close(entry.id);
        }
    }

    fn entry(&self, socket: &OwnedFd) -> Result<Entry, Refusal> {
        cookie(socket.as_fd()).ok().and_then(|cookie| self.table.get(cookie)).cloned().ok_or_else(ended)
    }

    fn unbound(&self, socket: &OwnedFd) -> Result<Entry, Refusal> {
        let entry = self.entry(socket)?;
        let Some(local) = &entry.local else { return Ok(entry) };
        let why = format!("the socket is bound to {} already: open another one", printable(&local.text));
        Err(Refusal::new(RefusalCode::Invalid, why))
    }

    fn faulty_daemon(&self, why: &str) -> Refusal {
        Refusal::new(RefusalCode::Failed, format!("the control daemon of {} is faulty: {why}", self.protocol.name))
    }
}

pub(super) fn ended() -> Refusal {
    let why = "the descriptor is no socket of this endpoint, or has ended with its control daemon: open a new one";
    Refusal::new(RefusalCode::Ended, why)
}

pub(super) fn failed(error: io::Error) -> Refusal {
    Refusal::new(RefusalCode::Failed, format!("the endpoint has failed ({error}): try again, or restart it"))
}
