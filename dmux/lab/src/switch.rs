//! The command line of a switch. No other file of the labs, tests and benchmarks has one.

use std::fmt::Display;
use std::net::SocketAddr;
use std::process::Command;

use dmux_host::loopback::free_address;

use crate::{Error, Result, on_path};

/// P4Runtime device id of every switch.
pub const DEVICE_ID: u64 = 1;
/// Port number of packet-in and packet-out.
pub const CPU_PORT: u16 = 510;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwitchKind {
    /// `dmux switch`.
    Embedded,
    /// `simple_switch_grpc`. Its ports must be network interfaces.
    Bmv2,
}

/// A switch without a program: its controller loads one.
#[derive(Debug, Clone)]
pub struct Switch {
    pub kind: SwitchKind,
    pub p4runtime: SocketAddr,
    /// `NUMBER@DEVICE`, with options after commas.
    pub ports: Vec<String>,
    /// Further arguments.
    pub options: Vec<String>,
}

impl Switch {
    /// An embedded switch without ports, at a free address.
    pub fn new() -> Result<Self> {
        Ok(Self { kind: SwitchKind::Embedded, p4runtime: free_address()?, ports: Vec::new(), options: Vec::new() })
    }

    /// Adds a port. The device is a network interface or an end of a link, with options after commas.
    pub fn add_port(&mut self, number: u16, device: &dyn Display) {
        self.ports.push(format!("{number}@{device}"));
    }

    pub fn add_options(&mut self, options: &[&str]) {
        self.options.extend(options.iter().map(|&option| option.to_owned()));
    }

    /// The switch's command. `dmux` is a command that runs this program.
    pub(crate) fn command(&self, mut dmux: Command, compiles_at_load: bool) -> Result<Command> {
        let address = self.p4runtime.to_string();
        let device_id = DEVICE_ID.to_string();
        let cpu_port = CPU_PORT.to_string();
        let ports = self.ports.iter().flat_map(|port| ["-i", port]);
        match self.kind {
            SwitchKind::Embedded => {
                dmux.args(["switch", "--p4runtime", &address, "--device-id", &device_id, "--cpu-port", &cpu_port]);
                dmux.args(ports).args(&self.options).args(compiles_at_load.then_some("--compile-at-load"));
                Ok(dmux)
            }
            SwitchKind::Bmv2 => {
                let program = on_path("simple_switch_grpc").ok_or(Error::NotInstalled("simple_switch_grpc"))?;
                let mut bmv2 = Command::new(program);
                bmv2.args(["--no-p4", "--device-id", &device_id]).args(ports);
                bmv2.args(["--", "--grpc-server-addr", &address, "--cpu-port", &cpu_port]).args(&self.options);
                Ok(bmv2)
            }
        }
    }
}
