//! The network of these tests: a host with `dmux client`, a gateway, and a router with a server behind it.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::Value;

use crate::support::namespace::Host;
use crate::support::{DMUX, Gateway, Process, client_address, wait};

pub struct Network {
    pub router: Process,
    /// The client's host, on port 1.
    pub here: Host,
    /// The router's host, on port 2.
    pub there: Host,
    pub gateway: Gateway,
    credentials: String,
    /// Address of a TCP echo server behind the router.
    pub server: SocketAddr,
}

impl Network {
    pub fn start() -> Self {
        let (here, there, gateway, credentials) = super::two_hosts();
        let router = super::router(&gateway, &there, 2, &credentials);
        let server = super::serve(&there);
        Self { router, here, there, gateway, credentials, server }
    }

    /// Starts `dmux client`.
    pub fn client(&self, more: &[&str]) -> Process {
        super::client(&self.gateway, &self.here, "client", more)
    }

    /// The status of the client.
    pub fn status(&self) -> Value {
        wait("the client shows its status", || {
            let output = self.here.command(DMUX).args(["client", "status", "-o", "json"]).output().expect("dmux runs");
            serde_json::from_slice::<Vec<Value>>(&output.stdout).ok()?.pop()
        })
    }

    /// Waits until the status of the client names a problem with these words.
    pub fn wait_for_problem(&self, words: &str) {
        wait(words, || self.status()["problem"].as_str()?.contains(words).then_some(()));
    }

    /// Kills the router, if it runs, and starts it again.
    pub fn restart_router(&mut self) {
        self.router.kill();
        self.router = super::router(&self.gateway, &self.there, 2, &self.credentials);
    }

    /// Waits for the client's address.
    pub fn address(&self) -> Ipv6Addr {
        wait("the client has an address", || address(&self.here, "dmux0"))
    }

    /// Gives the client's host another IPv4 address: the `last` one of 198.18.1.0/24.
    pub fn change_address(&self, last: u8) {
        let before = self.here.ip("-4 -o address show dev cable1 scope global");
        self.here.ip(&format!("address add {}/32 dev cable1", client_address(1, last)));
        let before = before.split_whitespace().skip_while(|word| *word != "inet").nth(1);
        self.here.ip(&format!("address del {} dev cable1", before.expect("an address")));
    }

    /// Starts a TCP server on the client's host. Returns its port.
    pub fn listen(&self) -> u16 {
        listen(&self.here)
    }

    /// Connects to the client's dmux address from the router's host.
    pub fn connect_from_outside(&self, port: u16, timeout: Duration) -> io::Result<TcpStream> {
        connect_once(&self.there, (self.address(), port).into(), timeout)
    }
}

/// Starts a TCP server on a host. Returns its port.
pub fn listen(host: &Host) -> u16 {
    host.run(|| {
        let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("bound");
        let port = listener.local_addr().expect("an address").port();
        std::thread::spawn(move || listener.incoming().for_each(drop));
        port
    })
}

pub fn connect_once(host: &Host, server: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    host.run(move || TcpStream::connect_timeout(&server, timeout))
}

/// The global IPv6 address of an interface, if it has one.
pub fn address(host: &Host, interface: &str) -> Option<Ipv6Addr> {
    let shown = host.ip("-6 -o address show scope global");
    let line = shown.lines().find(|line| line.split_whitespace().nth(1) == Some(interface))?;
    line.split_whitespace().nth(3)?.split('/').next()?.parse().ok()
}

/// Changes a setting in a host's /proc/sys/net/ipv6. Returns the value before.
pub fn set(host: &Host, name: &str, value: &str) -> String {
    let file = format!("/proc/sys/net/ipv6/{name}");
    let before = host.run(move || std::fs::read_to_string(file)).expect("a setting");
    host.sysctl(&format!("ipv6/{name}"), value);
    before
}

/// The error of a connection attempt that ends before `timeout`.
pub fn connection_error(host: &Host, server: SocketAddr, timeout: Duration) -> io::Error {
    connect_once(host, server, timeout).expect_err("nothing answers")
}
