//! Two hosts, their control daemons, and programs.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use dmux_host::sockets::lab::LabHost;
use dmux_host::sockets::{PacketCounters, SocketsConfig, SocketsEvent};
use dmux_lab::Process;
pub use dmux_lab::testing::{PATIENCE, wait};
use dmux_mdp::daemon::{Ports, registration};
use dmux_mdp::{Address, MAX_DATA, NAME, Socket};
use dmux_metanet::{ControlDaemon, Error, PATH_VARIABLE, Protocol, RefusalCode, Registration};
use tempfile::TempDir;

pub const PROTOCOL: u16 = 253;
/// A rate that delays no test, bit/s.
pub const FAST: u64 = 1_000_000_000;

pub struct Lab {
    pub hosts: [LabHost; 2],
    pub dir: TempDir,
}

impl Lab {
    /// Two hosts with metalinks of this rate for protocols 253 and 254, and no control daemon.
    pub fn new(rate: u64, configure: impl Fn(&mut SocketsConfig)) -> Self {
        // Other users can enter this folder.
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        Self { hosts: LabHost::pair(dir.path(), &[(PROTOCOL, rate), (254, rate)], configure).unwrap(), dir }
    }

    /// As `new`, with MDP on both hosts.
    pub fn with_mdp(rate: u64, configure: impl Fn(&mut SocketsConfig)) -> Self {
        let lab = Self::new(rate, configure);
        for host in [1, 2] {
            lab.serve(host, registration(NAME, PROTOCOL), Ports::new(host));
        }
        lab
    }

    pub fn host(&self, host: u32) -> &LabHost {
        &self.hosts[host as usize - 1]
    }

    /// Runs a control daemon in a thread, until its host stops.
    pub fn serve(&self, host: u32, registration: Registration, mut protocol: impl Protocol + Send + 'static) {
        let daemon = ControlDaemon::register(&self.host(host).endpoint, registration).unwrap();
        thread::spawn(move || daemon.serve(&mut protocol));
    }

    pub fn open(&self, host: u32, protocol: &str) -> Result<dmux_metanet::Socket, Error> {
        dmux_metanet::Socket::open(&self.host(host).endpoint, protocol)
    }

    /// A socket of MDP.
    pub fn bind(&self, host: u32, port: u16) -> Socket {
        let socket = Socket::bind(&self.host(host).endpoint, NAME, port).unwrap();
        socket.packets.set_read_timeout(Some(PATIENCE)).unwrap();
        socket
    }

    /// A program that uses a host's endpoint.
    pub fn command(&self, host: u32, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env(PATH_VARIABLE, self.dir.path().join(format!("host{host}")));
        command
    }

    /// `mdp ARGUMENTS…` as a user without privileges, in these groups.
    pub fn mdp(&self, host: u32, groups: &str, arguments: &str) -> Command {
        let mut command = self.command(host, "setpriv");
        command.args(["--reuid=60001", "--regid=60001", &format!("--groups={groups}")]).arg(self.program());
        command.args(arguments.split(' '));
        command
    }

    /// Starts a program, and waits for its first line.
    pub fn start(&self, command: &Command) -> Process {
        let logs = tempfile::tempdir_in(&self.dir).unwrap().keep();
        let mut process = Process::spawn(&logs, "program", command).unwrap();
        wait("its first line", || process.log().contains('\n').then_some(()));
        process.check().unwrap();
        process
    }

    /// A copy of `mdp` that all users can run.
    fn program(&self) -> PathBuf {
        let copy = self.dir.path().join("mdp");
        if !copy.exists() {
            // By another process: one that a test starts meanwhile would inherit the open file, which then cannot run.
            succeed(Command::new("install").arg(env!("CARGO_BIN_EXE_mdp")).arg(&copy));
        }
        copy
    }

    /// Waits for the end of a protocol on a host. Returns the number of its sockets, and its counters.
    pub fn unregistered(&self, host: u32) -> (usize, PacketCounters) {
        loop {
            if let SocketsEvent::Unregistered { sockets, counters, .. } =
                self.host(host).events.recv_timeout(PATIENCE).unwrap()
            {
                return (sockets, counters);
            }
        }
    }
}

/// Runs a program, which must succeed. Returns its output.
pub fn succeed(command: &mut Command) -> String {
    dmux_lab::run(command).unwrap()
}

/// Runs a program, which must fail. Returns its error message.
pub fn fail(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{command:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// The text and the sender of the next datagram.
pub fn receive(socket: &Socket) -> (String, Address) {
    let mut data = [0; MAX_DATA];
    let (length, from) = socket.recv_from(&mut data).unwrap();
    (String::from_utf8_lossy(&data[..length]).into_owned(), from)
}

/// Checks that a call is refused with this code, and a message with this part.
#[track_caller]
pub fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, code: RefusalCode, part: &str) {
    assert!(matches!(&result, Err(Error::Refused(r)) if r.code == code && r.message.contains(part)), "{result:?}");
}
