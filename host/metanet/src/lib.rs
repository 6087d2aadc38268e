//! Sockets of a metanet's protocol, which work as those of UDP do. `docs/guide/sockets.md` is the manual.
//!
//! ```no_run
//! # fn main() -> std::io::Result<()> {
//! let socket = dmux_metanet::socket("mdp")?;
//! let own = socket.bind("7000")?;
//! let mut packet = [0; dmux_metanet::MAX_PACKET];
//! let length = socket.recv(&mut packet)?;
//! println!("{length} bytes for {}", own.text);
//! # Ok(()) }
//! ```
//!
//! ```text
//!  program ──socket, bind, connect──▶ dmux endpoint ──open, bind, connect, close──▶ control daemon
//!     │    ◀───────descriptor────────       │ filters, queues
//!     └──send, recv──▶ kernel ◀─────────────┘
//! ```
//!
//! A socket carries whole packets, with their headers. A protocol's own library builds them on top of [`Socket`], and its
//! control daemon implements [`Protocol`]. The crate `dmux-mdp` has an example of both. `include/metanet.h` declares the
//! same calls for C.

mod c;
pub mod channel;
mod daemon;
mod endpoint;
mod error;
pub mod messages;
mod socket;

pub use daemon::{ControlDaemon, Protocol};
pub use endpoint::{DEFAULT_PATH, Endpoint, PATH_VARIABLE};
pub use error::Error;
pub use messages::{Address, Field, Grant, Instruction, Queue, Refusal, RefusalCode, Registration, SocketId, User};
pub use socket::Socket;

/// Maximum length of a packet, which fits both a metalink and the tunnel over Ethernet.
pub const MAX_PACKET: usize = 1456;
/// Maximum length of an address, in bytes.
pub const MAX_ADDRESS: usize = 32;
/// Maximum length of an address as text, in bytes.
pub const MAX_ADDRESS_TEXT: usize = 127;

/// Opens a socket of a protocol at this host's endpoint ([`Endpoint::from_env`]). `protocol` is its name or number.
pub fn socket(protocol: &str) -> Result<Socket, Error> {
    Socket::open(&Endpoint::from_env(), protocol)
}
