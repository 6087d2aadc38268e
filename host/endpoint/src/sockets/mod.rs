//! Sockets of metanets' protocols for the applications of this host ("Network Access in a Diversified Internet", §4).
//! `docs/guide/sockets.md` is the manual, and the crate `dmux-metanet` the library of applications and control daemons.
//!
//! A *metanet* is the network of one protocol. The host reaches it by a *metalink*, a link with a reserved rate to a
//! gateway on the *access LAN*, or else by a UDP *tunnel* to the gateways' service address.
//!
//! A protocol is defined by its *control daemon*: a process that registers the protocol's header format, and then
//! decides which addresses sockets get. An *application* asks this service for a socket, and sends and receives on it
//! without the service: eBPF programs move its packets to and from the metalink.
//!
//! ```text
//!  application ── open, bind, connect ──▶ server ──▶ actor (one for each protocol) ◀── calls ──▶ control daemon
//!       │                                              │ datapath
//!       └── packets ──▶ eBPF programs in the kernel ◀──┘ ──▶ queues ──▶ metalink, or relay ──▶ tunnel
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | `server`, `client` | the Unix socket, permissions, and the registry of protocols |
//! | `actor` | one protocol's requests; `protocol`, `table` and `calls` are its pure parts |
//! | `datapath` | one protocol's state in the kernel: `private_namespace`, `close_monitor`, `queues` |
//! | `programs`, `filter` | the eBPF programs that move packets, with a control daemon's filter in them (pure) |
//! | `socket_filter` | the classic BPF filter on each bound socket (pure) |
//! | `relay` | the way through the tunnel |
//! | `metalinks` | the endpoint's metalinks (pure) |
//! | `system` | the registration of sockets with the async runtime |

mod actor;
mod calls;
mod client;
mod close_monitor;
mod datapath;
mod filter;
mod metalinks;
mod private_namespace;
mod programs;
mod protocol;
mod queues;
mod relay;
mod server;
mod socket_filter;
mod system;
mod table;

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::net::SocketAddrV4;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use dmux_kernel::link::index_of;
use dmux_metanet::User;
use dmux_wire::MacAddr;
use dmux_wire::checksum::crc32c;
use dmux_wire::metalink::MetanetId;
use parking_lot::Mutex;
use socket2::{Domain, SockAddr, Socket, Type};
use thiserror::Error;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, watch};

pub use self::datapath::PacketCounters;
use self::datapath::{Datapath, LanPort, Uplinks};
pub use self::filter::MAX_FILTER;
pub use self::metalinks::{Metalink, MetalinkTracker};
use self::private_namespace::VethPair;
pub use self::queues::CONTROL_PRIORITY;
use self::queues::Queues;
use self::server::Server;
use self::system::polled;
pub use self::table::{MAX_SOCKETS, MAX_SOCKETS_PER_USER};

/// The group whose members may register protocols, unless another is configured.
pub const DEFAULT_DAEMON_GROUP: &str = "dmux-metanet";
/// Connections that wait to be accepted.
const BACKLOG: i32 = 1024;

/// Configuration of the service.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SocketsConfig {
    /// Path of the Unix socket.
    pub path: PathBuf,
    /// `None`: all packets take the tunnel.
    pub access_lan: Option<AccessLan>,
    /// Service address to which packets are tunnelled while their metanet has no metalink.
    pub tunnel: Option<SocketAddrV4>,
    /// Name or number of the group whose members may register protocols.
    pub daemon_group: String,
    /// The group whose members may open sockets; `None`: all users.
    pub socket_group: Option<String>,
    /// Whether the interface of `access_lan` may be missing until [`SocketService::set_interface`].
    pub waits_for_interface: bool,
}

impl SocketsConfig {
    /// A configuration without a way to any metanet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            access_lan: None,
            tunnel: None,
            daemon_group: DEFAULT_DAEMON_GROUP.to_owned(),
            socket_group: None,
            waits_for_interface: false,
        }
    }
}

/// The endpoint's port on an access LAN.
#[derive(Debug, Clone)]
pub struct AccessLan {
    /// Name of the interface.
    pub interface: String,
    /// The endpoint's MAC address.
    pub mac: MacAddr,
    /// The metanets to which the endpoint requests metalinks.
    pub metanets: Vec<MetanetId>,
    /// Rate that metalinks and legacy traffic share, bit/s; `None`: what the interface sends.
    pub link_rate: Option<u64>,
}

/// Events of the service.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SocketsEvent {
    /// A control daemon has registered its protocol.
    Registered { metanet: MetanetId, name: String, daemon: User },
    /// A control daemon or the service has ended, and this many sockets with it.
    Unregistered { metanet: MetanetId, name: String, sockets: usize, counters: PacketCounters },
}

/// Reason why the service cannot start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SocketsError {
    #[error("{0}; sockets require Linux 6.6 or later, and root or CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_NET_RAW")]
    Kernel(io::Error),
    #[error("another endpoint listens at {}: stop it, or choose another path", .0.display())]
    InUse(PathBuf),
    #[error("cannot listen at {} ({reason}): choose another path", path.display())]
    Path { path: PathBuf, reason: io::Error },
    #[error("there is no interface {0}: `ip link` lists all")]
    NoInterface(String),
    #[error("{0} has a configured queueing discipline: remove it with `tc qdisc del dev {0} root`")]
    ForeignQueues(String),
    #[error("cannot set up the queues of {interface} ({reason}): load the kernel module sch_htb")]
    Queues { interface: String, reason: io::Error },
}

/// The running service. Dropping it ends all protocols; then the channel of events is closed, once the host's
/// configuration is as before.
#[derive(Debug)]
pub struct SocketService {
    /// Tells all protocols the active metalinks. They end when this sender is dropped.
    metalinks: watch::Sender<BTreeMap<MetanetId, Metalink>>,
    /// Path of the Unix socket.
    path: PathBuf,
    /// Weak, because the server removes the queues before it releases its lock.
    uplinks: Weak<Uplinks>,
    /// Name of the interface on the access LAN.
    interface: Option<String>,
}

impl SocketService {
    /// Listens for applications and control daemons. Must be called within a tokio runtime, whose threads must all be
    /// in the host's network namespace.
    pub fn start(config: SocketsConfig) -> Result<(Self, mpsc::UnboundedReceiver<SocketsEvent>), SocketsError> {
        Datapath::preflight_check().map_err(SocketsError::Kernel)?;
        dmux_kernel::file_limit::raise_file_limit();

        // Only one endpoint may use a path.
        let unusable = |reason| SocketsError::Path { path: config.path.clone(), reason };
        let path = std::path::absolute(&config.path).map_err(unusable)?;
        let lock = lock_file(&path).map_err(unusable)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => SocketsError::InUse(path.clone()),
            TryLockError::Error(error) => unusable(error),
        })?;

        // Removes the devices that a killed endpoint has left. Their names have a hash of the path, so that the lock
        // also covers them.
        let path_hash = crc32c(path.as_os_str().as_bytes()) & 0xffff;
        let device_prefix = format!("dmux{path_hash:04x}m");
        VethPair::remove_all(&device_prefix);

        let uplinks = Arc::new(set_up_uplinks(&config)?);
        let listener = listen(&path).map_err(unusable)?;

        let (metalinks, current_metalinks) = watch::channel(BTreeMap::new());
        let (events, receiver) = mpsc::unbounded_channel();
        let interface = config.access_lan.as_ref().map(|lan| lan.interface.clone());
        let service = Self { metalinks, path, uplinks: Arc::downgrade(&uplinks), interface };
        let server = Server::new(config, uplinks, lock, device_prefix, current_metalinks, events);
        tokio::spawn(server.run(listener));
        Ok((service, receiver))
    }

    /// Moves the queues and the metalinks to the interface with this index, which has replaced that of the access LAN.
    /// `mac` is the endpoint's address from now on. Sockets stay open. After an error their packets take the tunnel.
    #[doc(hidden)]
    pub fn set_interface(&self, index: i32, mac: MacAddr) -> Result<(), SocketsError> {
        let Some(uplinks) = self.uplinks.upgrade() else { return Ok(()) };
        let Some(name) = &self.interface else { return Ok(()) };
        let result = use_port(&uplinks, name, LanPort { index, mac });

        // This wakes the protocols, which attach their eBPF programs anew.
        self.metalinks.send_modify(|_| {});
        result
    }

    /// Sets the active metalinks. Protocols of other metanets use the tunnel.
    pub fn set_metalinks(&self, metalinks: BTreeMap<MetanetId, Metalink>) {
        self.metalinks.send_if_modified(|current| {
            let has_changed = *current != metalinks;
            *current = metalinks;
            has_changed
        });
    }
}

impl Drop for SocketService {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// The ways to the metanets that the configuration names. Installs the queues if the interface exists.
fn set_up_uplinks(config: &SocketsConfig) -> Result<Uplinks, SocketsError> {
    let queues = Queues::new(config.access_lan.as_ref().and_then(|lan| lan.link_rate));
    let uplinks = Uplinks { port: Mutex::default(), queues: Mutex::new(queues), tunnel: config.tunnel };
    let Some(AccessLan { interface, mac, .. }) = &config.access_lan else { return Ok(uplinks) };

    match index_of(interface) {
        Some(index) => use_port(&uplinks, interface, LanPort { index, mac: *mac })?,
        None if config.waits_for_interface => {}
        None => return Err(SocketsError::NoInterface(interface.clone())),
    }
    Ok(uplinks)
}

/// Installs the queues on the interface with this name, and lets metalinks use it.
fn use_port(uplinks: &Uplinks, name: &str, port: LanPort) -> Result<(), SocketsError> {
    let mut current = uplinks.port.lock();
    *current = None;

    uplinks.queues.lock().install(port.index).map_err(|reason| match reason.kind() {
        io::ErrorKind::AlreadyExists => SocketsError::ForeignQueues(name.to_owned()),
        _ => SocketsError::Queues { interface: name.to_owned(), reason },
    })?;
    *current = Some(Arc::new(port));
    Ok(())
}

/// The file beside the Unix socket whose lock shows that an endpoint runs. Other users cannot open it.
fn lock_file(path: &Path) -> io::Result<File> {
    if let Some(directory) = path.parent()
        && !directory.exists()
    {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }

    // `listen` will remove what is at the path, which must not be somebody's file.
    if fs::symlink_metadata(path).is_ok_and(|file| !file.file_type().is_socket()) {
        return Err(io::Error::other("it exists, and is no socket"));
    }
    File::options().create(true).append(true).mode(0o600).open(path.with_added_extension("lock"))
}

/// Opens the Unix socket. All users may connect, so that a refusal can name the missing group.
fn listen(path: &Path) -> io::Result<AsyncFd<Socket>> {
    let _ = fs::remove_file(path);
    let listener = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    listener.bind(&SockAddr::unix(path)?)?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    listener.listen(BACKLOG)?;
    polled(listener)
}
