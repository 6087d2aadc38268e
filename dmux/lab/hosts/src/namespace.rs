//! Network namespaces as machines of labs, tests and measurements. Requires `unshare` and `nsenter` (util-linux), `ip`
//! (iproute2), and root or the right to create user namespaces.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Timeout for a process to enter its namespace, and for an interface to get a carrier.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(2);

/// A command that runs a program in a separate user and network namespace, with all capabilities there. Create machines
/// inside it, so that the host's network stays unchanged.
pub fn apart(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--net", "--"]).arg(program);
    command
}

/// Runs `ip ARGUMENTS…` here. Returns what it printed.
pub fn ip(arguments: &str) -> io::Result<String> {
    run(Command::new("ip"), arguments)
}

/// Waits for the carrier of an interface that was set up before its peer. The kernel detects it with a delay, and drops
/// packets until then. `ip` runs that command in the interface's namespace.
pub fn until_it_carries(interface: &str, ip: impl Fn(&str) -> io::Result<String>) -> io::Result<()> {
    let mut waited = Duration::ZERO;
    while !ip(&format!("-oneline link show dev {interface}"))?.contains(" state UP ") {
        if waited >= PATIENCE {
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{interface} has no link")));
        }
        thread::sleep(PAUSE);
        waited += PAUSE;
    }
    Ok(())
}

/// A network namespace with a loopback interface and the interfaces that are moved into it. Dropping it removes the
/// namespace.
#[derive(Debug)]
pub struct NetNamespace {
    /// A process that keeps the namespace alive. It reads a pipe from this process, so it exits even if this one is killed.
    keeper: Child,
}

impl NetNamespace {
    pub fn new() -> io::Result<Self> {
        let mut keeper = Command::new("unshare");
        keeper.args(["--net", "cat"]).stdin(Stdio::piped()).stdout(Stdio::null());
        let machine = Self { keeper: keeper.spawn().map_err(|e| named("unshare (util-linux)", &e))? };

        let own = fs::read_link("/proc/self/ns/net")?;
        let mut waited = Duration::ZERO;
        while fs::read_link(machine.namespace()).is_ok_and(|other| other == own) {
            if waited >= PATIENCE {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "no network namespace was made"));
            }
            thread::sleep(PAUSE);
            waited += PAUSE;
        }
        machine.ip("link set lo up")?;
        Ok(machine)
    }

    /// Creates a veth pair: `near` stays in this namespace, `far` belongs to the machine. Both are up.
    pub fn cable(&self, near: &str, far: &str) -> io::Result<()> {
        ip(&format!("link add {near} type veth peer name {far} netns {}", self.keeper.id()))?;
        ip(&format!("link set dev {near} up"))?;
        self.ip(&format!("link set dev {far} up"))?;
        until_it_carries(near, ip)
    }

    /// Creates a veth pair to another machine.
    pub fn cable_to(&self, own: &str, other: &Self, far: &str) -> io::Result<()> {
        self.ip(&format!("link add {own} type veth peer name {far} netns {}", other.keeper.id()))?;
        self.ip(&format!("link set dev {own} up"))?;
        other.ip(&format!("link set dev {far} up"))?;
        until_it_carries(own, |arguments| self.ip(arguments))
    }

    /// A command that runs in the namespace.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace())).arg("--").arg(program);
        command
    }

    /// Runs `ip ARGUMENTS…` in the namespace. Returns its output.
    pub fn ip(&self, arguments: &str) -> io::Result<String> {
        run(self.command("ip"), arguments)
    }

    /// Runs a function in the namespace. Sockets and threads that it creates stay there.
    pub fn run<T: Send + 'static>(&self, body: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let namespace = File::open(self.namespace())?;
        let thread = thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(body())
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// The file that names the namespace.
    #[doc(hidden)]
    pub fn namespace(&self) -> String {
        format!("/proc/{}/ns/net", self.keeper.id())
    }
}

impl Drop for NetNamespace {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.keeper.kill().and_then(|()| self.keeper.wait());
    }
}

fn run(mut command: Command, arguments: &str) -> io::Result<String> {
    let output =
        command.args(arguments.split(' ')).output().map_err(|e| named("ip (iproute2) and nsenter (util-linux)", &e))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(io::Error::other(format!("ip {arguments}: {why}")))
}

fn named(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what} is needed: {error}"))
}
