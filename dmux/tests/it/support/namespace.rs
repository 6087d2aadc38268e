//! Tests in a network namespace, which do not change the machine's configuration.

use std::process::Command;

use dmux_host::namespace::{self, NetNamespace};

use super::{GATEWAY, GATEWAY_MAC, host_address, host_mac};

/// Environment variable that marks the process in the namespace.
const INSIDE: &str = "DMUX_TEST_INSIDE_NAMESPACE";
/// Text that this process prints after the test has passed.
const PASSED: &str = "all checks passed";

/// Runs `body` in a network namespace. For this the test binary is started again in `unshare`, with `test`, the name of
/// the calling test.
pub fn inside(test: &str, body: impl FnOnce()) {
    run_again(namespace::apart(&std::env::current_exe().expect("this binary")), test, body);
}

/// As [`inside`], without a user namespace, in which no BPF programs can be loaded.
pub fn inside_as_root(test: &str, body: impl FnOnce()) {
    let mut command = Command::new("unshare");
    command.args(["--net", "--"]).arg(std::env::current_exe().expect("this binary"));
    run_again(command, test, body);
}

fn run_again(mut this_binary: Command, test: &str, body: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        body();
        println!("{PASSED}");
        return;
    }
    let inner = this_binary
        .args(["--nocapture", "--include-ignored", test])
        .env(INSIDE, "1")
        .output()
        .expect("`unshare` (util-linux) is needed to test interfaces");
    let text = format!("{}{}", String::from_utf8_lossy(&inner.stdout), String::from_utf8_lossy(&inner.stderr));
    assert!(
        !text.contains("unshare failed"),
        "no network namespace can be made here: run the tests as root, or allow unprivileged user namespaces\n{text}"
    );
    assert!(inner.status.success() && text.contains(PASSED), "{text}");
    // Shown with --nocapture.
    print!("{text}");
}

/// Runs `ip ARGUMENTS…`, which must succeed. Returns its output.
pub fn ip(arguments: &str) -> String {
    namespace::ip(arguments).unwrap_or_else(|error| panic!("{error}"))
}

/// A host in its own network namespace, with one interface.
pub struct Host(NetNamespace);

impl Host {
    /// A host on a port of the gateway, connected to the interface `port_name`.
    pub fn on(port: u16, port_name: &str) -> Self {
        let host = Self(NetNamespace::new().expect("a machine"));
        host.plug(port, port_name);
        let cable = format!("cable{port}");
        host.ip(&format!("address add {}/32 dev {cable}", host_address(port)));
        host.ip(&format!("route add {GATEWAY} dev {cable}"));
        host.ip(&format!("route add default via {GATEWAY}"));
        host.ip(&format!("neighbour replace {GATEWAY} lladdr {GATEWAY_MAC} dev {cable}"));
        host
    }

    /// Connects the host to another port, without an IP address.
    pub fn plug(&self, port: u16, port_name: &str) {
        let cable = format!("cable{port}");
        self.0.cable(port_name, &cable).expect("a cable");
        self.ip(&format!("link set {cable} address {}", host_mac(port)));
    }

    /// Connects the host to another one, with interfaces of these names.
    pub fn join(&self, own: &str, other: &Self, far: &str) {
        self.0.cable_to(own, &other.0, far).expect("a cable");
    }

    /// A command in the host's namespace.
    pub fn command(&self, program: &str) -> Command {
        self.0.command(program)
    }

    /// Runs `ip ARGUMENTS…` in the host's namespace, which must succeed. Returns its output.
    pub fn ip(&self, arguments: &str) -> String {
        self.0.ip(arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Runs a function in the host's namespace. Sockets that it creates stay there.
    pub fn run<T: Send + 'static>(&self, body: impl FnOnce() -> T + Send + 'static) -> T {
        self.0.run(body).expect("entered")
    }
}
