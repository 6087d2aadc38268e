//! The command `mdp`, with all parts of the example protocol MDP (a minimal datagram protocol).
//!
//! ```text
//!  `echo`, `send` ── dmux endpoint ── gateway ── dmux router ── `router`
//!                         │
//!                     `daemon`
//! ```
//!
//! `dmux endpoint` moves the packets of all sockets on a host. The *control daemon* describes MDP to it, and gives each
//! socket its address. The router learns from each packet the *return path* on which it reaches the sender.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use clap::Parser;
use dmux_kit::router::{Message, Router};
use dmux_mdp::daemon::{Ports, registration};
use dmux_mdp::{Address, MAX_DATA, NAME, Socket};
use dmux_metanet::{ControlDaemon, Endpoint};

/// A protocol number for experiments (RFC 3692).
const PROTOCOL: u16 = 253;
/// Interval of the datagrams by which the router learns the return path to a host, and of a client's repetitions.
const INTERVAL: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 10;
/// Hosts that the router knows. It starts anew beyond them, because hosts announce themselves again.
const MAX_HOSTS: usize = 1_000_000;

/// MDP, a minimal datagram protocol over dmux.
#[derive(Parser)]
enum Command {
    /// Run the control daemon of the host with this number.
    Daemon { host: u32 },
    /// Forward packets between hosts, at the address of `dmux router --socket`.
    Router { listen: SocketAddr },
    /// Return each datagram to its sender.
    Echo { port: u16 },
    /// Send a text to HOST:PORT, and print the answer.
    Send { to: Address, text: String },
}

fn main() -> ExitCode {
    let endpoint = Endpoint::from_env();
    let outcome = match Command::parse() {
        Command::Daemon { host } => daemon(endpoint, host),
        Command::Router { listen } => router(listen),
        Command::Echo { port } => echo(&endpoint, port),
        Command::Send { to, text } => send(&endpoint, to, &text),
    };
    if let Err(error) = outcome {
        eprintln!("mdp: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn daemon(endpoint: Endpoint, host: u32) -> io::Result<()> {
    let daemon = ControlDaemon::register(&endpoint, registration(NAME, PROTOCOL))?;
    println!("host {host} of protocol {PROTOCOL}");
    thread::spawn(move || {
        announce(&endpoint).inspect_err(|error| eprintln!("mdp: the host is not announced: {error}"))
    });
    // `serve` returns only with an error, so there is no value to match.
    match daemon.serve(&mut Ports::new(host))? {}
}

/// Sends empty datagrams to host 0, which does not exist, so that the router learns the path to this host.
fn announce(endpoint: &Endpoint) -> io::Result<()> {
    let socket = Socket::bind(endpoint, NAME, 0)?;
    loop {
        socket.send_to(&[], Address { host: 0, port: 0 })?;
        thread::sleep(INTERVAL);
    }
}

/// Forwards as a learning bridge does: each packet shows the return path to its source.
fn router(listen: SocketAddr) -> io::Result<()> {
    let mut router = Router::bind(listen)?;
    let mut paths = HashMap::new();
    loop {
        let Some(Message::Packet { path, packet }) = router.receive(None)? else { continue };
        let Some((to, from)) = Address::of_packet(&packet).filter(|(_, from)| from.host != 0) else { continue };
        if paths.len() >= MAX_HOSTS {
            paths.clear();
        }
        paths.insert(from.host, path);
        if let Some(onward) = paths.get(&to.host) {
            router.send(onward, &packet)?;
        }
    }
}

fn echo(endpoint: &Endpoint, port: u16) -> io::Result<()> {
    let socket = Socket::bind(endpoint, NAME, port)?;
    let mut data = [0; MAX_DATA];
    println!("listening at {}", socket.local);
    loop {
        let (length, from) = socket.recv_from(&mut data)?;
        socket.send_to(&data[..length], from)?;
    }
}

fn send(endpoint: &Endpoint, to: Address, text: &str) -> io::Result<()> {
    let socket = Socket::bind(endpoint, NAME, 0)?;
    // A connected socket receives only from this address.
    socket.packets.connect(&to.to_string())?;
    socket.packets.set_read_timeout(Some(INTERVAL))?;

    let mut data = [0; MAX_DATA];
    for _ in 0..ATTEMPTS {
        socket.send_to(text.as_bytes(), to)?;
        match socket.recv_from(&mut data) {
            Ok((length, from)) => {
                println!("{from}: {}", data[..length].escape_ascii());
                return Ok(());
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other(format!("{to} does not answer: check its application, its control daemon and the router")))
}
