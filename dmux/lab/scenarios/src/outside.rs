//! The way from the user's machine to the API of a held lab in namespaces.
//!
//! A process cannot leave its user namespace, so the lab starts a second process before it enters one. That process stays
//! outside. It listens on the machine's loopback interface, and runs the dashboard, whose browser must be outside, too.
//!
//! ```text
//!   dmux status ─┐
//!   dashboard ───┴─TCP─▶ outside process ──socket pair──▶ lab ──TCP─▶ the first controller that runs
//! ```
//!
//! The socket pair is the standard input of both processes. The outside process sends its address as a line, the lab
//! sends a byte when it is ready, and the outside process then passes the descriptor of each connection that it accepts.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{env, thread};

use anyhow::Context;
use dmux_cli::api_client::ApiArgs;
use dmux_cli::held_labs::network_namespace;
use dmux_cli::look::dashboard::{self, DashboardArgs};
use dmux_kernel::local_user::is_admitted;
use dmux_kernel::process::ending_with_parent;
use dmux_lab::namespace::{self, Privileges};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The variable with the network namespace of the outside process. It is set in a lab that has such a process.
const NETWORK_VARIABLE: &str = "DMUX_LAB_OUTSIDE";
/// The variable that is set if commands outside would find the lab, which the lab cannot check from inside.
const FINDS_LABS_VARIABLE: &str = "DMUX_LAB_IS_DEFAULT";
/// No group has this name, so only root and the lab's user are admitted.
const NO_GROUP: &str = "";
/// Time for a controller's kernel to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a failed accept, which would otherwise fail again at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// As [`namespace::enter`], but leaves the outside process behind.
pub(crate) fn enter_namespace(privileges: Privileges, shows_dashboard: bool) -> anyhow::Result<()> {
    if namespace::is_inside() {
        return Ok(namespace::enter(privileges)?);
    }
    let mut lab = namespace::reexecute(privileges)?;
    let (labs_end, outer_end) = UnixStream::pair()?;

    let mut outside = Command::new(env::current_exe()?);
    outside.args(["lab", "outside"]).stdin(OwnedFd::from(outer_end));
    if shows_dashboard {
        outside.arg("--dashboard");
    }
    ending_with_parent(&mut outside).spawn().context("the lab's second process cannot be started")?;

    if ApiArgs::would_find_labs() {
        lab.env(FINDS_LABS_VARIABLE, "1");
    }
    lab.args(env::args_os().skip(1)).env(NETWORK_VARIABLE, network_namespace()).stdin(OwnedFd::from(labs_end));
    Err(lab.exec()).context("`unshare` (util-linux) cannot be run")
}

fn socket_pair() -> io::Result<UnixStream> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Runs the outside process, until the lab ends.
pub(crate) async fn run(shows_dashboard: bool) -> anyhow::Result<()> {
    let mut lab = socket_pair()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no port of 127.0.0.1 is free")?;
    let api = listener.local_addr()?;
    writeln!(lab, "{api}").context("only a lab can run this command")?;
    if lab.read_exact(&mut [0]).is_err() {
        // The lab has failed, and reports that itself.
        return Ok(());
    }

    thread::spawn(move || pass_connections(&listener, &lab));
    if shows_dashboard {
        return dashboard::run(DashboardArgs::at(api.to_string())).await;
    }
    std::future::pending().await
}

/// The controllers take each relayed connection for one of the lab's user, so other users are refused here.
fn pass_connections(listener: &TcpListener, lab: &UnixStream) {
    loop {
        let Ok((connection, client)) = listener.accept() else {
            thread::sleep(ACCEPT_PAUSE);
            continue;
        };
        let is_own = connection.local_addr().is_ok_and(|server| is_admitted(client, server, NO_GROUP));
        if is_own && let Err(error) = send_connection(lab, &connection) {
            tracing::debug!(%error, "a connection was not passed to the lab");
        }
    }
}

fn send_connection(lab: &UnixStream, connection: &TcpStream) -> io::Result<()> {
    let descriptors = [connection.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(lab, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Fails when the outside process has ended. `None` if the kernel has dropped the descriptor, for lack of room.
fn receive_connection(outside: &UnixStream) -> io::Result<Option<TcpStream>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let receive = || recvmsg(outside, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::CMSG_CLOEXEC);
    if rustix::io::retry_on_intr(receive)?.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    match ancillary.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(mut descriptors)) => Ok(descriptors.next().map(TcpStream::from)),
        _ => Ok(None),
    }
}

/// A controller's API, as the lab reaches it.
#[derive(Debug, Clone)]
pub(crate) struct ControllerApi {
    pub address: SocketAddr,
    /// The file of its machine's network namespace. `None`: the lab's own namespace.
    pub namespace: Option<String>,
}

impl ControllerApi {
    /// Moves the calling thread into the controller's namespace.
    fn connect(&self) -> io::Result<TcpStream> {
        if let Some(namespace) = &self.namespace {
            move_into_link_name_space(File::open(namespace)?.as_fd(), Some(LinkNameSpaceType::Network))?;
        }
        TcpStream::connect_timeout(&self.address, CONNECT_TIMEOUT)
    }
}

/// The lab's end of the socket pair.
pub(crate) struct Outside {
    socket: UnixStream,
    /// The address at which the outside process listens.
    pub api: String,
    /// The network namespace of the outside process.
    pub network: String,
    /// Whether commands outside find held labs without an option.
    pub finds_labs: bool,
}

impl Outside {
    /// `None` if this lab has no outside process.
    pub(crate) fn of_this_lab() -> anyhow::Result<Option<Self>> {
        let Ok(network) = env::var(NETWORK_VARIABLE) else { return Ok(None) };
        let socket = socket_pair()?;
        let api = BufReader::new(&socket).lines().next().context("the lab's second process has exited")??;
        let finds_labs = env::var_os(FINDS_LABS_VARIABLE).is_some();
        Ok(Some(Self { socket, api, network, finds_labs }))
    }

    /// Tells the outside process that the lab is ready, and relays its connections in other threads.
    pub(crate) fn start_relay(mut self, controllers: Vec<ControllerApi>) -> anyhow::Result<()> {
        self.socket.write_all(&[0]).context("the lab's second process has exited")?;
        let controllers: Arc<[ControllerApi]> = controllers.into();
        thread::spawn(move || {
            while let Ok(connection) = receive_connection(&self.socket) {
                let Some(client) = connection else { continue };
                let controllers = controllers.clone();
                thread::spawn(move || relay(&client, &controllers));
            }
        });
        Ok(())
    }
}

/// Connects a client to the first controller that runs, because the user may have killed some.
fn relay(client: &TcpStream, controllers: &[ControllerApi]) {
    let Some(controller) = controllers.iter().find_map(|controller| controller.connect().ok()) else { return };
    thread::scope(|scope| {
        scope.spawn(|| copy(client, &controller));
        copy(&controller, client);
    });
}

/// Errors are ignored, because either end may close its connection at any time, which the other end then sees.
fn copy(mut from: &TcpStream, mut to: &TcpStream) {
    let _ = to.set_nodelay(true);
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Both);
}
