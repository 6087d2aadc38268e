//! The machines of docs/guide/start.md: the gateway berlin, a server of a TCP and a UDP port, and a laptop. The status is
//! read on berlin.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use dmux_lab::cloud::INTERNET_V6;
use dmux_lab::machine::sysctl;
use rustix::process::{Pid, Signal, kill_process};

use super::disks::{Disk, separate_mounts};
use super::faults::Fault;
use crate::sabotage::clients::{ask_by_tcp, ask_by_udp};
use crate::sabotage::{Setup, Status, sabotaged_dmux};
use crate::support::{Process, cloud, wait};

pub const GUIDE: &str = include_str!("../../../../../docs/guide/start.md");
pub const UDP_PORT: u16 = 27_015;
/// The directories in which the machines store something.
pub const DIRECTORIES: [&str; 3] = ["berlin/dmux/machine", "berlin/dmux/data", "server/dmux/machine"];
const MACHINES: [&str; 3] = ["berlin", "server", "laptop"];
const WEB_SERVER: &str = "
import http.server, socket, socketserver
class Server(socketserver.ThreadingTCPServer):
    address_family, allow_reuse_address = socket.AF_INET6, True
Server(('::', 80), http.server.SimpleHTTPRequestHandler).serve_forever()";
const UDP_SERVER: &str = "
import socket, sys
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(('0.0.0.0', int(sys.argv[1])))
while True:
    server.sendto(*server.recvfrom(100))";

/// A process that the test starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    /// `dmux up`, which goes on as berlin's agent.
    Up,
    WebServer,
    UdpServer,
    /// `dmux join` for the TCP port, which goes on as the server's agent.
    JoinServer,
    /// The second `dmux join` of the server, which ends.
    JoinUdp,
    JoinLaptop,
}

impl Program {
    pub fn machine(self) -> &'static str {
        match self {
            Self::Up => "berlin",
            Self::WebServer | Self::UdpServer | Self::JoinServer | Self::JoinUdp => "server",
            Self::JoinLaptop => "laptop",
        }
    }
}

/// A program, or a daemon that it runs as an agent.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    pub name: &'static str,
    pub program: Program,
    /// A part of the daemon's command line.
    pub daemon: Option<&'static str>,
}

#[derive(Default)]
struct Progress {
    processes: BTreeMap<Program, Process>,
    tokens: BTreeMap<Program, String>,
    /// A signal that is sent as soon as its target runs.
    signal: Option<(Target, Signal)>,
}

pub struct Network {
    progress: RefCell<Progress>,
    /// The options of the guide's commands.
    pub options: BTreeMap<Program, Vec<String>>,
    /// It is not to be started.
    pub stopped: Option<Program>,
    pub disks: BTreeMap<&'static str, Disk>,
    pub machines: cloud::Network,
}

/// The words that follow the first command of the guide that begins like this.
fn options_in_guide(command: &str) -> Vec<String> {
    let options = GUIDE.lines().find_map(|line| line.trim().strip_prefix(command)).expect(command);
    options.split_whitespace().map(str::to_owned).collect()
}

impl Network {
    /// Nothing runs yet.
    pub fn new() -> Self {
        separate_mounts();
        let dmux = sabotaged_dmux();
        let machines = cloud::Network::of_program(dmux.as_ref(), "berlin", "server laptop");
        let provider = machines.cloud.machines["berlin"].nat.as_ref().unwrap();
        sysctl(Some(provider), "ipv6/conf/all/keep_addr_on_down", "1").unwrap();

        // A closed connection from one of dmux's ports would keep the next first start waiting for a minute.
        sysctl(Some(machines.cloud.on("berlin")), "ipv4/ip_local_reserved_ports", "51700-51799").unwrap();

        let folder = &machines.cloud.dir;
        let mut disks = BTreeMap::new();
        for directory in DIRECTORIES {
            disks.insert(directory, Disk::mount(folder.join(directory), folder.join(directory.replace('/', "-"))));
        }
        let options = BTreeMap::from([
            (Program::Up, options_in_guide("berlin$ sudo dmux up ")),
            (Program::JoinServer, options_in_guide("server$ sudo dmux join TOKEN -- ")),
        ]);
        Self { progress: RefCell::default(), options, stopped: None, disks, machines }
    }

    /// Kills a program with its daemons.
    pub fn end(&self, program: Program) {
        let daemons = self.daemons_of(program);
        self.progress.borrow_mut().processes.remove(&program);
        for daemon in daemons {
            wait("an agent's daemon has ended", || command_line(daemon).is_empty().then_some(()));
        }
    }

    /// A token has the gateway's address, so another address needs new ones.
    pub fn forget_tokens(&self) {
        self.progress.borrow_mut().tokens.clear();
    }

    /// Sends a signal now, or else when the target has started. It replaces one that still waits.
    pub fn signal(&self, target: Target, signal: Signal) {
        self.progress.borrow_mut().signal = Some((target, signal));
        self.deliver_signal();
    }

    fn deliver_signal(&self) {
        let Some((target, signal)) = self.progress.borrow().signal else { return };
        let pid = match target.daemon {
            Some(words) => self.daemons_of(target.program).into_iter().find(|pid| command_line(*pid).contains(words)),
            None => self.pid_of(target.program),
        };
        if let Some(pid) = pid {
            kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
            self.progress.borrow_mut().signal = None;
        }
    }

    /// `None` unless it runs.
    fn pid_of(&self, program: Program) -> Option<u32> {
        let mut progress = self.progress.borrow_mut();
        let process = progress.processes.get_mut(&program)?;
        process.check().ok()?;
        Some(process.pid())
    }

    fn daemons_of(&self, program: Program) -> Vec<u32> {
        let Some(pid) = self.pid_of(program) else { return Vec::new() };
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        children.split_whitespace().map(|child| child.parse().unwrap()).collect()
    }

    fn has_joined(&self, program: Program) -> bool {
        self.progress.borrow().processes.get(&program).is_some_and(|process| process.log().contains("has joined as"))
    }

    fn is_due(&self, program: Program) -> bool {
        self.stopped != Some(program) && self.pid_of(program).is_none()
    }

    fn spawn(&self, program: Program, command: &Command) {
        let name = format!("{program:?}");
        let folder = &self.machines.cloud.dir;
        fs::write(folder.join(format!("{name}.log")), "").unwrap();
        self.progress.borrow_mut().processes.insert(program, Process::spawn(folder, &name, command).unwrap());
    }

    fn up(&self) {
        if self.is_due(Program::Up) {
            let line = format!("up --foreground --name berlin {}", self.options[&Program::Up].join(" "));
            self.spawn(Program::Up, &self.machines.cloud.dmux("berlin", &line));
        }
    }

    /// `None` while berlin issues none.
    fn token(&self, program: Program, invitation: &str) -> Option<String> {
        if let Some(token) = self.progress.borrow().tokens.get(&program) {
            return Some(token.clone());
        }
        let printed = self.machines.output("berlin", &format!("invite {invitation}"));
        let token = printed.lines().find(|line| line.starts_with("dmux-join-"))?;
        self.progress.borrow_mut().tokens.insert(program, token.to_owned());
        Some(token.to_owned())
    }

    fn join(&self, program: Program, invitation: &str) {
        let Some(token) = self.token(program, invitation) else { return };
        if !self.is_due(program) {
            return;
        }

        let machine = program.machine();
        let line = match program {
            Program::JoinUdp if self.has_joined(program) || !self.has_joined(Program::JoinServer) => return,
            Program::JoinUdp => format!("join {token}"),
            _ => {
                let options = self.options.get(&program).map(|options| options.join(" ")).unwrap_or_default();
                format!("join --foreground --name {machine} {token} -- {options}")
            }
        };
        self.spawn(program, &self.machines.cloud.dmux(machine, &line));
    }

    /// Whether berlin's controller answers. An invitation would wait for one that hangs.
    fn has_controller(&self) -> bool {
        self.status().text.contains("\ncontrollers  ")
    }
}

impl Setup for Network {
    type Fault = Fault;

    fn start(&mut self) {
        for (program, script) in [(Program::WebServer, WEB_SERVER), (Program::UdpServer, UDP_SERVER)] {
            if self.is_due(program) {
                let mut command = self.machines.cloud.on("server").command("python3");
                command.args(["-c", script, &UDP_PORT.to_string()]).current_dir("/run");
                self.spawn(program, &command);
            }
        }
        self.up();
        self.deliver_signal();
    }

    fn wipe(&mut self) {
        for program in [Program::JoinUdp, Program::JoinLaptop, Program::JoinServer, Program::Up] {
            self.end(program);
        }
        self.progress.take();
        for machine in MACHINES {
            // The mount points stay.
            self.machines.sh(machine, "rm -rf dmux /run/dmux-agent 2>/dev/null || true");
        }
    }

    /// Invites the machines, and repeats each command that has failed.
    fn complete(&self) {
        self.up();
        self.deliver_signal();
        let has_tokens = self.progress.borrow().tokens.contains_key(&Program::JoinUdp);
        if has_tokens || self.has_controller() {
            self.join(Program::JoinLaptop, "client");
            self.join(Program::JoinServer, "member --group 80/tcp");
            self.join(Program::JoinUdp, &format!("member --group {UDP_PORT}/udp"));
        }
    }

    /// One fault after the other makes the router count as flapping. The command fails if it has no penalty.
    fn forgive(&self) {
        let status = self.status().text;
        if let Some(command) = status.split('`').find(|part| part.starts_with("dmux router clear-penalty")) {
            self.machines.output("berlin", command.trim_start_matches("dmux "));
        }
    }

    fn status(&self) -> Status {
        Status::of(&mut self.machines.cloud.dmux("berlin", "status"))
    }

    fn failing_clients(&self) -> Vec<&'static str> {
        let public = self.machines.cloud.machines["berlin"].public;
        let laptop = self.machines.cloud.on("laptop");
        std::thread::scope(|scope| {
            let clients = [
                ("TCP", scope.spawn(|| ask_by_tcp((public, 80).into(), b"GET / HTTP/1.0\r\n\r\n"))),
                ("UDP", scope.spawn(|| ask_by_udp((public, UDP_PORT).into()))),
                ("laptop", scope.spawn(|| laptop.run(|| ask_by_udp((INTERNET_V6, 7).into())).unwrap())),
            ];
            clients.into_iter().filter_map(|(name, client)| client.join().unwrap().err().map(|_| name)).collect()
        })
    }
}

/// Empty once the process has ended.
fn command_line(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default().replace('\0', " ")
}
