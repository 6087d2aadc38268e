//! The control daemon of MDP. `dmux endpoint` moves the packets of all sockets on a host, and knows no protocol. So
//! this daemon describes MDP's header to it, and gives each socket its address. `mdp daemon` runs it.
//!
//! MDP is a minimal datagram protocol. An address has 6 bytes: a host's number and a port. A *metalink* is a host's
//! virtual link to its gateway, with a reserved rate.
//!
//! The endpoint calls this daemon when a socket binds, connects or closes, and never for a packet. A *grant* is the
//! answer: the address in bytes and as text, and perhaps the metalink's queue that the socket uses from then on.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

use dmux_metanet::{Field, Grant, Instruction, Protocol, Queue, Refusal, RefusalCode, Registration, SocketId};

use crate::{Address, DESTINATION, SOURCE, VERSION};

/// Ports of sockets that ask for any.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 16_384..=u16::MAX;
/// Ports of services. Sockets that bind or connect to one use a queue that is sure of 3/4 of the metalink's rate.
const SERVICE_PORTS: RangeInclusive<u16> = 1..=1023;
/// Length of an address in the header: a host's number (4) and a port (2).
const ADDRESS_LEN: u16 = 6;

/// The description of MDP, with this name and protocol number.
pub fn registration(name: &str, protocol: u16) -> Registration {
    let address = |offset: usize| vec![Field { offset: offset as u16, length: ADDRESS_LEN }];
    Registration {
        name: name.to_owned(),
        protocol,
        // The network is open to all, and belongs to no provider.
        provider: None,
        source: address(SOURCE),
        destination: address(DESTINATION),

        // A program of classic BPF, which accepts packets with the right version and length field. Each instruction
        // has a code, the jumps if true and if false, and an operand. It checks only the packets that sockets send.
        filter: vec![
            Instruction(0x30, 0, 0, 0),              // ldb [0]
            Instruction(0x15, 0, 4, VERSION.into()), // jne #VERSION, invalid
            Instruction(0x81, 0, 0, 0),              // ldx #len
            Instruction(0x28, 0, 0, 2),              // ldh [2]
            Instruction(0x1d, 0, 1, 0),              // jne x, invalid
            Instruction(0x06, 0, 0, 1),              // ret #1
            Instruction(0x06, 0, 0, 0),              // invalid: ret #0
        ],
        // Sockets start in the first queue.
        queues: vec![Queue { name: "bulk".into(), share: 1 }, Queue { name: "services".into(), share: 3 }],
    }
}

/// The ports of one host.
#[derive(Debug, Default)]
pub struct Ports {
    host: u32,
    /// The ports that this daemon has chosen. The endpoint detects conflicts of all others.
    ephemeral: HashMap<SocketId, u16>,
    in_use: HashSet<u16>,
    /// The port that was chosen last.
    last: u16,
}

impl Ports {
    /// The ports of the host with this number, none of which is in use.
    pub fn new(host: u32) -> Self {
        Self { host, ..Self::default() }
    }

    /// Chooses the next free ephemeral port after the last one, so that a closed port is not reused soon.
    fn choose(&mut self, socket: SocketId) -> Result<u16, Refusal> {
        let next = self.last.saturating_add(1).max(*EPHEMERAL_PORTS.start());
        let mut candidates = (next..=*EPHEMERAL_PORTS.end()).chain(EPHEMERAL_PORTS);
        // After the highest port, `next` is that port again, so the last one is skipped explicitly.
        let Some(port) = candidates.find(|port| *port != self.last && !self.in_use.contains(port)) else {
            return Err(Refusal::new(RefusalCode::Limit, "all ports are in use: close some sockets"));
        };

        self.last = port;
        self.in_use.insert(port);
        self.ephemeral.insert(socket, port);
        Ok(port)
    }
}

/// The endpoint's calls. `text` is an address as the application has written it.
impl Protocol for Ports {
    fn bind(&mut self, socket: SocketId, text: &str) -> Result<Grant, Refusal> {
        // A socket whose address the endpoint has refused may be bound again, and must not keep its chosen port.
        self.close(socket);
        let host = self.host;
        let port_text = text.strip_prefix(&format!("{host}:")).unwrap_or(text);
        if matches!(port_text, "" | "0") {
            let port = self.choose(socket)?;
            return Ok(grant(Address { host, port }));
        }

        // Sockets cannot name an ephemeral port, so a port that this daemon chooses is always free.
        let highest = EPHEMERAL_PORTS.start() - 1;
        match port_text.parse() {
            Ok(port) if (1..=highest).contains(&port) => Ok(grant(Address { host, port })),
            _ => {
                let why = format!("{text:?} is no local address: write PORT or {host}:PORT, from 1 to {highest}, or 0");
                Err(Refusal::new(RefusalCode::Invalid, why))
            }
        }
    }

    fn connect(&mut self, _: SocketId, text: &str) -> Result<Grant, Refusal> {
        text.parse().map(grant).map_err(|why| Refusal::new(RefusalCode::Invalid, why))
    }

    fn close(&mut self, socket: SocketId) {
        if let Some(port) = self.ephemeral.remove(&socket) {
            self.in_use.remove(&port);
        }
    }
}

/// The answer to a socket's request: the address, and the queue for a service's port.
fn grant(address: Address) -> Grant {
    let queue = if SERVICE_PORTS.contains(&address.port) { Some("services".to_owned()) } else { None };
    let address = dmux_metanet::Address { bytes: address.to_bytes().to_vec(), text: address.to_string() };
    Grant { address: Some(address), queue }
}
