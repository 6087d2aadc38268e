//! The command line of a switch. No other file of the labs, tests and benchmarks has one.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;

use dmux_lab_hosts::loopback::free_address;

use crate::{Error, Result, on_path};

/// The program of BMv2.
pub const BMV2: &str = "simple_switch_grpc";
/// Environment variable that makes BMv2 the switch of all tests, if it is `bmv2`.
const TEST_SWITCH: &str = "DMUX_TEST_SWITCH";
/// P4Runtime device id of every switch.
pub const DEVICE_ID: u64 = 1;
/// Port number of packet-in and packet-out.
pub const CPU_PORT: u16 = 510;
/// The switch's address in the file of `dmux site new`.
const DEFAULT_P4RUNTIME: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9559);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwitchKind {
    /// `dmux switch`.
    Embedded,
    /// `simple_switch_grpc`. Its ports must be network interfaces.
    Bmv2,
    /// The same with the ports of the embedded switch, through a second process. That needs no privileges.
    CabledBmv2,
}

impl SwitchKind {
    /// The kind of new switches.
    pub fn of_tests() -> Self {
        if std::env::var_os(TEST_SWITCH).is_some_and(|kind| kind == "bmv2") { Self::CabledBmv2 } else { Self::Embedded }
    }

    /// Fails if its program is missing.
    pub fn check(self) -> Result<()> {
        if self == Self::Embedded || on_path(BMV2).is_some() { Ok(()) } else { Err(Error::NoBmv2) }
    }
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
    /// A switch without ports, at a free address.
    pub fn new() -> Result<Self> {
        Ok(Self { kind: SwitchKind::of_tests(), p4runtime: free_address()?, ports: Vec::new(), options: Vec::new() })
    }

    /// The switch that `dmux site new --interface eth0` expects. Its port is an interface, so BMv2 needs no cables.
    pub fn on_eth0(kind: SwitchKind) -> Self {
        let kind = if kind == SwitchKind::CabledBmv2 { SwitchKind::Bmv2 } else { kind };
        Self { kind, p4runtime: DEFAULT_P4RUNTIME, ports: vec!["1@eth0".to_owned()], options: Vec::new() }
    }

    /// Adds a port. The device is a network interface or an end of a link, with options after commas.
    pub fn add_port(&mut self, number: u16, device: &dyn Display) {
        self.ports.push(format!("{number}@{device}"));
    }

    pub fn add_options(&mut self, options: &[&str]) {
        self.options.extend(options.iter().map(|&option| option.to_owned()));
    }

    /// The switch's command. `dmux` is a command that runs this program.
    pub fn command(&self, mut dmux: Command, compiles_at_load: bool) -> Result<Command> {
        let address = self.p4runtime.to_string();
        let device_id = DEVICE_ID.to_string();
        let cpu_port = CPU_PORT.to_string();
        let ports = self.ports.iter().flat_map(|port| ["-i", port]);
        self.kind.check()?;
        match self.kind {
            SwitchKind::Embedded | SwitchKind::CabledBmv2 => {
                dmux.args(["switch", "--p4runtime", &address, "--device-id", &device_id, "--cpu-port", &cpu_port]);
                dmux.args(ports).args(&self.options).args(compiles_at_load.then_some("--compile-at-load"));
                if self.kind == SwitchKind::CabledBmv2 {
                    dmux.args(["--bmv2-dataplane", &free_address()?.to_string()]);
                }
                Ok(dmux)
            }
            SwitchKind::Bmv2 => {
                let mut bmv2 = Command::new(BMV2);
                bmv2.args(["--no-p4", "--device-id", &device_id]).args(ports);
                bmv2.args(["--", "--grpc-server-addr", &address, "--cpu-port", &cpu_port]).args(&self.options);
                Ok(bmv2)
            }
        }
    }
}
