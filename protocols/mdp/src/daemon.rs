//! The control daemon of MDP: describes the header to `dmux endpoint`, and assigns ports.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

use dmux_metanet::{Field, Grant, Instruction, Protocol, Queue, Refusal, RefusalCode, Registration, SocketId};

use crate::{Address, DESTINATION, SOURCE, VERSION};

/// Ports of sockets that ask for any.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 16_384..=u16::MAX;
/// Ports of services, whose sockets and clients get three quarters of a full metalink.
const SERVICE_PORTS: RangeInclusive<u16> = 1..=1023;

/// The description of MDP, with this name and protocol number.
pub fn registration(name: &str, protocol: u16) -> Registration {
    let address = |offset: usize| vec![Field { offset: offset as u16, length: 6 }];
    Registration {
        name: name.to_owned(),
        protocol,
        provider: None,
        source: address(SOURCE),
        destination: address(DESTINATION),
        filter: vec![
            Instruction(0x30, 0, 0, 0),              // ldb [0]
            Instruction(0x15, 0, 4, VERSION.into()), // jne #VERSION, invalid
            Instruction(0x81, 0, 0, 0),              // ldx #len
            Instruction(0x28, 0, 0, 2),              // ldh [2]
            Instruction(0x1d, 0, 1, 0),              // jne x, invalid
            Instruction(0x06, 0, 0, 1),              // ret #1
            Instruction(0x06, 0, 0, 0),              // invalid: ret #0
        ],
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
    last: u16,
}

impl Ports {
    pub fn new(host: u32) -> Self {
        Self { host, ..Self::default() }
    }

    fn choose(&mut self, socket: SocketId) -> Result<u16, Refusal> {
        let later = self.last.saturating_add(1).max(*EPHEMERAL_PORTS.start())..=*EPHEMERAL_PORTS.end();
        let free = later.chain(EPHEMERAL_PORTS).find(|port| *port != self.last && !self.in_use.contains(port));
        self.last = free.ok_or_else(|| Refusal::new(RefusalCode::Limit, "all ports are in use: close some sockets"))?;
        self.in_use.insert(self.last);
        self.ephemeral.insert(socket, self.last);
        Ok(self.last)
    }
}

impl Protocol for Ports {
    fn bind(&mut self, socket: SocketId, text: &str) -> Result<Grant, Refusal> {
        self.close(socket);
        let (host, highest) = (self.host, EPHEMERAL_PORTS.start() - 1);
        let port = match text.strip_prefix(&format!("{host}:")).unwrap_or(text) {
            "" | "0" => self.choose(socket)?,
            port => port.parse().ok().filter(|port| (1..=highest).contains(port)).ok_or_else(|| {
                let why = format!("{text:?} is no local address: write PORT or {host}:PORT, from 1 to {highest}, or 0");
                Refusal::new(RefusalCode::Invalid, why)
            })?,
        };
        Ok(grant(Address { host, port }))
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

fn grant(address: Address) -> Grant {
    Grant {
        address: Some(dmux_metanet::Address { bytes: address.to_bytes().to_vec(), text: address.to_string() }),
        queue: SERVICE_PORTS.contains(&address.port).then(|| "services".to_owned()),
    }
}
