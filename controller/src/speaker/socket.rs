//! TCP connections of BGP sessions, with the options that routers expect: a TTL of 255 (RFC 5082), and a password by
//! TCP-MD5 (RFC 2385). `bgp` and `collector` call it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use dmux_kernel::socket::{PlainOption, set_option};
use socket2::SockRef;
use thiserror::Error;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};

use crate::config::NeighbourConfig;

/// TTL of all packets, so that neighbours can reject those that a router has forwarded (RFC 5082).
const TTL: u32 = 255;
/// Traffic class CS6: network control.
const TOS: u32 = 0xc0;
/// Maximum length of a password (TCP_MD5SIG_MAXKEYLEN).
const MAX_PASSWORD: usize = 80;

/// The reason for which no connection was tried, or that it failed.
#[derive(Debug, Error)]
pub(super) enum ConnectError {
    #[error("password_file {}: {source}", path.display())]
    PasswordFile { path: PathBuf, source: io::Error },
    #[error("password_file {} has {length}; write 1 to {MAX_PASSWORD} bytes", path.display())]
    PasswordLength { path: PathBuf, length: &'static str },
    #[error("the kernel refuses TCP-MD5 ({0}); it needs CONFIG_TCP_MD5SIG, or delete password_file")]
    Md5(io::Error),
    #[error("source {address}: {source}; give an address of this machine, or leave `source` out")]
    Source { address: Ipv4Addr, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Connects to a neighbour. The password is read each time, so that a changed file counts.
pub(super) async fn connect(neighbour: NeighbourConfig) -> Result<TcpStream, ConnectError> {
    let socket = TcpSocket::new_v4()?;
    set_options(&socket)?;
    if neighbour.ttl_security {
        set_option(&socket, libc::IPPROTO_IP, libc::IP_MINTTL, &TTL.cast_signed())?;
    }
    if let Some(path) = &neighbour.password_file {
        let key = Md5Key::new(neighbour.address, &read_password(path).await?);
        set_option(&socket, libc::IPPROTO_TCP, libc::TCP_MD5SIG, &key).map_err(ConnectError::Md5)?;
    }
    if let Some(address) = neighbour.source {
        socket.bind((address, 0).into()).map_err(|source| ConnectError::Source { address, source })?;
    }
    Ok(socket.connect(SocketAddr::from((neighbour.address, neighbour.port))).await?)
}

/// Sets the options of all BGP connections.
pub(super) fn set_options(socket: &impl AsFd) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    socket.set_ttl_v4(TTL)?;
    socket.set_tos_v4(TOS)
}

/// Reads a password, without the newline that editors append.
pub(super) async fn read_password(path: &Path) -> Result<Vec<u8>, ConnectError> {
    let read = async {
        let mut text = Vec::new();
        // Two more bytes for the newline, and one to detect a longer file.
        tokio::fs::File::open(path).await?.take(MAX_PASSWORD as u64 + 3).read_to_end(&mut text).await?;
        Ok(text)
    };
    let mut text = read.await.map_err(|source| ConnectError::PasswordFile { path: path.to_owned(), source })?;
    if text.ends_with(b"\n") {
        text.pop();
        if text.ends_with(b"\r") {
            text.pop();
        }
    }
    let length = match text.len() {
        0 => "no password",
        1..=MAX_PASSWORD => return Ok(text),
        _ => "a longer password than TCP-MD5 can have",
    };
    Err(ConnectError::PasswordLength { path: path.to_owned(), length })
}

/// `struct tcp_md5sig` of linux/tcp.h, which libc lacks.
#[repr(C)]
struct Md5Key {
    address: libc::sockaddr_in,
    /// The rest of a `sockaddr_storage`.
    address_padding: [u8; 128 - size_of::<libc::sockaddr_in>()],
    flags: u8,
    prefix_length: u8,
    key_length: u16,
    interface: libc::c_int,
    key: [u8; MAX_PASSWORD],
}

// SAFETY: its fields are integers, without gaps.
unsafe impl PlainOption for Md5Key {}

impl Md5Key {
    /// `password` has at most [`MAX_PASSWORD`] bytes.
    fn new(address: Ipv4Addr, password: &[u8]) -> Self {
        let mut key = [0; MAX_PASSWORD];
        let length = password.len().min(MAX_PASSWORD);
        key[..length].copy_from_slice(&password[..length]);
        Self {
            address: libc::sockaddr_in {
                sin_family: libc::AF_INET as libc::sa_family_t,
                sin_port: 0,
                sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(address.octets()) },
                sin_zero: [0; 8],
            },
            address_padding: [0; _],
            flags: 0,
            prefix_length: 0,
            key_length: length as u16,
            interface: 0,
            key,
        }
    }
}
