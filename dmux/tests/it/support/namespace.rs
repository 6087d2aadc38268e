//! Tests in a network namespace, which do not change the machine's configuration.

use std::process::Command;

use dmux_lab::machine;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{self, End, cable};
pub use dmux_lab::testing::{inside, inside_as_root, ip};

use super::{GATEWAY, GATEWAY_MAC, host_address, host_mac};

/// A host in its own network namespace, with one interface.
pub struct Host(NetNamespace);

impl Host {
    pub fn unplugged() -> Self {
        Self(NetNamespace::new().expect("a machine"))
    }

    /// A host on a port of the gateway, connected to the interface `port_name`.
    pub fn on(port: u16, port_name: &str) -> Self {
        let host = Self(NetNamespace::new().expect("a machine"));
        host.plug(port, port_name);
        let cable = format!("cable{port}");
        network::attach(&host.0, &cable, host_address(port), GATEWAY).expect("an address and a route");
        host.ip(&format!("neighbour replace {GATEWAY} lladdr {GATEWAY_MAC} dev {cable}"));
        host
    }

    /// Connects the host to another port, without an IP address.
    pub fn plug(&self, port: u16, port_name: &str) {
        network::plug(&self.0, port_name, &format!("cable{port}"), host_mac(port)).expect("a cable");
    }

    /// Connects the host to another one, with interfaces of these names.
    pub fn join(&self, own: &str, other: &Self, far: &str) {
        cable(End::of(&self.0, own), End::of(&other.0, far)).expect("a cable");
    }

    /// A command in the host's namespace.
    pub fn command(&self, program: &str) -> Command {
        self.0.command(program)
    }

    /// Runs `ip ARGUMENTS…` in the host's namespace, which must succeed. Returns its output.
    pub fn ip(&self, arguments: &str) -> String {
        self.0.ip(arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Changes a setting below /proc/sys/net.
    pub fn sysctl(&self, key: &str, value: &str) {
        machine::sysctl(Some(&self.0), key, value).unwrap();
    }

    /// Runs a script of nftables, which must succeed. Returns its output.
    pub fn nft(&self, script: &str) -> String {
        machine::nft(Some(&self.0), script).unwrap()
    }

    /// Runs a function in the host's namespace. Sockets that it creates stay there.
    pub fn run<T: Send + 'static>(&self, body: impl FnOnce() -> T + Send + 'static) -> T {
        self.0.run(body).expect("entered")
    }
}
