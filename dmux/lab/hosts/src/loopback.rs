//! Loopback addresses for daemons that a lab, a benchmark or a test starts later.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::ops::Range;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

/// Below Linux's ephemeral ports (from 32768 on): the kernel could assign one of those between its choice and its first
/// use, or while its daemon restarts.
const PORTS: Range<u16> = 10_000..32_000;
/// Distance between the first ports that processes with consecutive ids try.
const STRIDE: u32 = 64;

struct ReservedPorts {
    next: u32,
    /// One bound socket for each chosen port. It reserves the port against other processes that choose one, but not
    /// against daemons that listen there.
    sockets: Vec<Socket>,
}

static CHOSEN: Mutex<ReservedPorts> = Mutex::new(ReservedPorts { next: 0, sockets: Vec::new() });

/// An address of 127.0.0.1 whose port is free for UDP and TCP. It is reserved for this process and the daemons that it
/// starts, until the process ends.
pub fn free_address() -> io::Result<SocketAddr> {
    let mut chosen = CHOSEN.lock();
    for _ in PORTS {
        let at = std::process::id().wrapping_mul(STRIDE).wrapping_add(chosen.next);
        chosen.next = chosen.next.wrapping_add(1);
        let port = PORTS.start + (at % u32::from(PORTS.end - PORTS.start)) as u16;
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, port).into();
        match reserve(address) {
            Ok(socket) => {
                chosen.sockets.push(socket);
                return Ok(address);
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
        }
    }
    let why = format!("no port of 127.0.0.1 from {} to {} is free", PORTS.start, PORTS.end - 1);
    Err(io::Error::new(io::ErrorKind::AddrInUse, why))
}

/// Reserves a free port. The socket does not listen, and daemons may bind the port as well, because both use
/// SO_REUSEADDR.
fn reserve(address: SocketAddr) -> io::Result<Socket> {
    if has_udp_socket(address.port()) {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&address.into())?;
    socket.set_reuse_address(true)?;
    Ok(socket)
}

/// A trial bind would itself occupy the port: in a child that another thread forks meanwhile, it lasts until the exec.
fn has_udp_socket(port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    ["udp", "udp6"].iter().any(|table| {
        let sockets = std::fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
        sockets.lines().filter_map(|line| line.split_whitespace().nth(1)).any(|local| local.ends_with(&suffix))
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn an_address_is_unique_and_daemons_can_bind_it_repeatedly() {
        let (first, second) = (free_address().unwrap(), free_address().unwrap());
        assert_ne!(first, second);
        for _ in 0..2 {
            let daemon = TcpListener::bind(first).unwrap();
            let client = TcpStream::connect(first).unwrap();
            drop((daemon.accept().unwrap(), client));
        }
        UdpSocket::bind(first).unwrap();
        assert_eq!(reserve(first).unwrap_err().kind(), io::ErrorKind::AddrInUse);

        let foreign = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert_eq!(reserve(foreign.local_addr().unwrap()).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
