//! Machines that run `dmux up` and `dmux join`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use dmux_lab::cloud::{Cloud, INTERNET_V6, Place};
use dmux_lab::namespace::NetNamespace;
use tempfile::TempDir;

use super::{DMUX, PATIENCE, Process, wait};

/// The command of the first machine.
pub const UP: &str = "up --address 203.0.113.1 --ipv6";

pub struct Network {
    pub cloud: Cloud,
    _folder: TempDir,
}

impl Network {
    /// Rented machines and homes, each as names with spaces.
    pub fn new(rented: &str, homes: &str) -> Self {
        Self::of_program(DMUX.as_ref(), rented, homes)
    }

    /// The same with another build of dmux.
    pub fn of_program(dmux: &Path, rented: &str, homes: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut cloud = Cloud::new(folder.path(), dmux).unwrap();
        for (names, place) in [(rented, Place::Rented), (homes, Place::Home)] {
            names.split_whitespace().for_each(|name| _ = cloud.add(name, place).unwrap());
        }
        echo(UdpSocket::bind((INTERNET_V6, 7)).unwrap());
        Self { cloud, _folder: folder }
    }

    #[track_caller]
    pub fn run(&self, name: &str, line: &str) -> String {
        dmux_lab::run(&mut self.cloud.dmux(name, line)).unwrap().trim().to_owned()
    }

    #[track_caller]
    pub fn sh(&self, name: &str, script: &str) -> String {
        dmux_lab::run(self.cloud.on(name).command("sh").args(["-ec", script]).current_dir(self.cloud.dir.join(name)))
            .unwrap()
    }

    /// All that `dmux LINE` prints, also if it fails.
    pub fn output(&self, name: &str, line: &str) -> String {
        dmux_lab::outcome(&mut self.cloud.dmux(name, line)).unwrap().text
    }

    /// Waits until the output of `dmux LINE` has a text.
    #[track_caller]
    pub fn shows(&self, name: &str, line: &str, text: &str) {
        let mut last = String::new();
        let has_it = || {
            last = self.output(name, line);
            last.contains(text).then_some(())
        };
        assert!(dmux_lab::wait::until(PATIENCE, text, has_it).is_ok(), "{line} lacks {text}: {last}");
    }

    /// Waits until the agent of a machine no longer knows another machine. Its traffic proves nothing about that, because
    /// a machine also moves to a site that is nearer, and loses packets for other reasons.
    #[track_caller]
    pub fn forgets(&self, name: &str, other: &str) {
        let is_gone = || !self.sh(name, "cat dmux/machine/network.json").contains(other);
        wait(&format!("{name} forgets {other}"), || is_gone().then_some(()));
    }

    #[track_caller]
    pub fn refuses(&self, name: &str, line: &str, cause: &str) {
        let mut command = self.spawn(name, line);
        assert!(!command.succeeds().unwrap() && command.log().contains(cause), "{cause}");
    }

    pub fn spawn(&self, name: &str, line: &str) -> Process {
        Process::spawn_numbered(&self.cloud.dir, name, &self.cloud.dmux(name, line)).unwrap()
    }

    pub fn process(&mut self, name: &str) -> &mut Process {
        self.cloud.processes.get(name).unwrap()
    }

    /// Runs `dmux up …` or `dmux join …` until it has succeeded.
    #[track_caller]
    pub fn start(&mut self, name: &str, line: &str) {
        if self.cloud.processes.get(name).and_then(Process::check).is_ok() {
            self.run(name, line);
        } else {
            self.cloud.start(name, line).unwrap();
            wait(&format!("{name} is connected"), || self.cloud.success(name).unwrap());
        }
    }

    #[track_caller]
    pub fn join(&mut self, name: &str, kind: &str) {
        self.start(name, &format!("join {}", self.run("berlin", &format!("invite {kind}"))));
    }

    /// Joins with options for the daemon.
    #[track_caller]
    pub fn join_with(&mut self, name: &str, kind: &str, options: &str) {
        self.start(name, &format!("join {} -- {options}", self.run("berlin", &format!("invite {kind}"))));
    }

    pub fn serve(&self, name: &str, address: &str) {
        let address: SocketAddr = address.parse().unwrap();
        echo(wait("the address exists", || self.cloud.on(name).run(move || UdpSocket::bind(address)).unwrap().ok()));
    }

    /// Starts a server of [`serve_tcp`].
    pub fn serve_tcp(&self, name: &str, address: &'static str) {
        serve_tcp(self.cloud.on(name), address);
    }

    /// Waits for a connection to such a server that carries a large request and its echo. Returns the address that the
    /// server has seen.
    #[track_caller]
    pub fn visits(&self, name: &str, to: &str) -> String {
        let mut visit = wait(&format!("{name} visits {to}"), || Visit::begin(self.cloud.on(name), to));
        visit.exchange();
        visit.seen_as
    }

    /// Gives a machine behind a NAT another public address.
    pub fn readdress(&self, name: &str, public: &str) {
        self.cloud.readdress(name, public.parse().unwrap()).unwrap();
    }

    /// Kills a machine's daemons, and deletes its files.
    pub fn wipe(&mut self, name: &str) {
        self.process(name).kill();
        // The agent's children end a moment after the agent.
        wait("the machine is empty", || {
            self.sh(name, "cat /proc/net/udp /proc/net/unix").lines().count().eq(&2).then_some(())
        });
        self.sh(name, "rm -r dmux");
    }

    /// Waits for the answer of a server of [`Self::serve`].
    #[track_caller]
    pub fn reaches(&self, name: &str, to: &str) -> String {
        wait(&format!("{name} reaches {to}"), || ask(self.cloud.on(name), to))
    }

    /// Waits for a second without an answer.
    #[track_caller]
    pub fn misses(&self, name: &str, to: &str) {
        wait(&format!("{name} misses {to}"), || (0..10).all(|_| ask(self.cloud.on(name), to).is_none()).then_some(()));
    }

    #[track_caller]
    pub fn has_ipv6(&self, name: &str) {
        self.reaches(name, &format!("[{INTERNET_V6}]:7"));
    }
}

/// Bytes of a request that needs many segments.
const LARGE: usize = 200_000;

/// Greets each connection with a line that has the client's address, and then echoes it.
pub fn serve_tcp(machine: &NetNamespace, address: &'static str) {
    serve_tcp_at(machine.run(move || TcpListener::bind(address)).unwrap().unwrap());
}

pub fn serve_tcp_at(listener: TcpListener) {
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                writeln!(stream, "{}", stream.peer_addr()?.ip().to_canonical())?;
                std::io::copy(&mut &stream, &mut &stream)
            });
        }
    });
}

/// A connection to a server of [`serve_tcp`].
pub struct Visit {
    stream: TcpStream,
    pub seen_as: String,
}

impl Visit {
    /// `None` if the server does not greet within a second.
    pub fn begin(machine: &NetNamespace, to: &str) -> Option<Self> {
        let to = to.to_owned();
        machine.run(move || Self::from_here(&to)).unwrap()
    }

    /// The same from the caller's namespace.
    pub fn from_here(to: &str) -> Option<Self> {
        let stream = TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_secs(1)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let mut greeting = String::new();
        BufReader::new(&stream).read_line(&mut greeting).ok()?;

        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Some(Self { stream, seen_as: greeting.strip_suffix('\n')?.to_owned() })
    }

    /// A failure shows in [`Self::has_echo`].
    pub fn send_byte(&self) {
        let _ = (&self.stream).write_all(b"?");
    }

    pub fn has_echo(&self) -> bool {
        (&self.stream).read_exact(&mut [0]).is_ok()
    }

    /// Sends a large request, whose echo must arrive unchanged.
    #[track_caller]
    pub fn exchange(&mut self) {
        let request: Vec<_> = (0..LARGE).map(|n| (n % 251) as u8).collect();
        let mut echo = vec![0; LARGE];
        std::thread::scope(|scope| {
            scope.spawn(|| (&self.stream).write_all(&request));
            (&self.stream).read_exact(&mut echo).unwrap();
        });
        assert!(echo == request, "the echo differs");
    }
}

/// Answers each datagram with the address that it came from.
pub fn echo(socket: UdpSocket) {
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0]) {
            let _ = socket.send_to(from.ip().to_string().as_bytes(), from);
        }
    });
}

fn ask(machine: &NetNamespace, to: &str) -> Option<String> {
    let any = if to.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" };
    let socket = machine.run(move || UdpSocket::bind(any)).unwrap().unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    socket.connect(to).and_then(|()| socket.send(b"?")).ok()?;
    let mut answer = [0; 64];
    let length = socket.recv(&mut answer).ok()?;
    String::from_utf8(answer[..length].to_vec()).ok()
}

/// Prints the time that a step takes, for `--nocapture`.
pub fn timed<T>(what: &str, step: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = step();
    println!("{what}: {:.2?}", began.elapsed());
    result
}
