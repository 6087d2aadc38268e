//! A new network protocol: its addresses are names, and its router keeps the latest message for each name.
//!
//! It needs a running dmux network (docs/guide/sites.md). Protocol 253 is for experiments (RFC 3692). A provider certifies the
//! router for it; the router's address must be one of the host that runs it:
//!
//! ```text
//! dmux ca provider --ca dmux/authority --id 7 --protocol 253 --name Messages --out provider7
//! dmux ca router --ca provider7 --address 203.0.113.100 --name r1 --out r1
//! cargo run -p dmux-host --example own_protocol -- router 203.0.113.100 r1
//! ```
//!
//! Then on any two hosts:
//!
//! ```text
//! cargo run -p dmux-host --example own_protocol -- send alice bob hello       # prints "stored"
//! cargo run -p dmux-host --example own_protocol -- read bob                   # prints "alice: hello"
//! ```

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::path::Path;
use std::time::Duration;

use dmux_host::credentials::Credentials;
use dmux_host::router::{Delivery, RouterConfig, RouterCore, RouterDaemon, Sink, UdpTransport};
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId, Shim, ShimKind};
use tokio::sync::watch;

const PROTOCOL: ProtocolId = ProtocolId(253);
const PROVIDER: ProviderId = ProviderId(7);
const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), DMUX_PORT);
const REGISTRATION: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 2), DMUX_PORT);
/// Limits the router's memory, because anyone can send packets.
const MAX_NAMES: usize = 10_000;

/// The latest message by recipient.
#[derive(Default)]
struct Messages(HashMap<String, String>);

impl Sink for Messages {
    /// Answers `RECIPIENT\nMESSAGE` and `RECIPIENT`. Hosts repeat packets, so both have the same effect each time.
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        let packet = std::str::from_utf8(delivery.packet).ok()?;
        let Some((recipient, message)) = packet.split_once('\n') else {
            return self.0.get(packet).map(|message| message.clone().into_bytes());
        };
        if self.0.len() >= MAX_NAMES && !self.0.contains_key(recipient) {
            return None;
        }
        self.0.insert(recipient.to_owned(), message.to_owned());
        Some(b"stored".to_vec())
    }
}

async fn run_router(address: Ipv4Addr, credentials: &Path) -> Result<(), Box<dyn Error>> {
    let router = SocketAddrV4::new(address, DMUX_PORT);
    let (registration, protocol, provider, timers) = (REGISTRATION, PROTOCOL, PROVIDER, Default::default());
    let config = RouterConfig { registration, router, protocol, provider, weight: 1, keepalive: None, timers };
    let core = RouterCore::new(config, Credentials::load(credentials)?, rand::random());
    let daemon = RouterDaemon::new(vec![core], UdpTransport::bind(router).await?, Messages::default());
    let stop = async { _ = tokio::signal::ctrl_c().await };
    daemon.run(stop, watch::channel(false).1, |_, event| println!("{event:?}")).await?;
    Ok(())
}

/// Sends a packet to the nearest gateway until the router answers.
fn request(packet: &str) -> io::Result<String> {
    let mut datagram = Vec::new();
    Shim::new(ShimKind::Data, PROTOCOL, ProviderId::ANY).emit(&mut datagram);
    datagram.extend_from_slice(packet.as_bytes());
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(SERVICE)?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    let mut buffer = [0; 2000];
    loop {
        socket.send(&datagram)?;
        match socket.recv(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => {
                let (_, answer) = Shim::parse(&buffer[..received?]).map_err(io::Error::other)?;
                return Ok(String::from_utf8_lossy(answer).into_owned());
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["router", address, credentials] => run_router(address.parse()?, Path::new(credentials)).await?,
        ["send", sender, recipient, text] => println!("{}", request(&format!("{recipient}\n{sender}: {text}"))?),
        ["read", recipient] => println!("{}", request(recipient)?),
        _ => return Err("give router ADDRESS CREDENTIALS, send SENDER RECIPIENT TEXT, or read RECIPIENT".into()),
    }
    Ok(())
}
