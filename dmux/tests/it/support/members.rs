//! Servers of an anycast group on a gateway's hosts, and their clients. A server greets each connection with the number
//! of its host's port at the gateway, so that a client knows which one it has reached.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::time::Duration;

use super::namespace::Host;

/// The group, as commands name it.
pub const WEB: &str = "198.51.100.20:80/tcp";
/// The address at which its clients connect.
pub const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 20), 80);
/// Timeout of one attempt to connect.
pub const ATTEMPT: Duration = Duration::from_secs(2);

/// Starts a server that greets with `port` and then echoes. Returns its socket, whose shutdown ends the listening.
pub fn serve(host: &Host, port: u16, address: SocketAddrV4) -> TcpListener {
    let listener = host.run(move || TcpListener::bind(address)).expect("bound");
    let accepting = listener.try_clone().expect("a second handle");
    std::thread::spawn(move || {
        while let Ok((stream, _)) = accepting.accept() {
            // The thread ends when the client closes the connection.
            std::thread::spawn(move || {
                (&stream).write_all(&[port as u8])?;
                std::io::copy(&mut &stream, &mut &stream)
            });
        }
    });
    listener
}

/// Connects to the group, and waits this long for the greeting. Returns the connection and the server's port number.
pub fn connect(client: &Host, read_timeout: Duration) -> Option<(TcpStream, u16)> {
    let mut stream = client.run(|| TcpStream::connect_timeout(&GROUP.into(), ATTEMPT)).ok()?;
    stream.set_read_timeout(Some(read_timeout)).ok()?;

    let mut greeting = [0];
    stream.read_exact(&mut greeting).ok()?;
    Some((stream, greeting[0].into()))
}
