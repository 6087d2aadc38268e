//! A gateway as processes: the embedded switch, a controller, and UDP links to hosts that the test plays.

mod api;
pub mod namespace;
pub mod prometheus;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use dmux_controller::config::ConfigBuilder;
use dmux_host::loopback::free_address;
use dmux_wire::MacAddr;
use tempfile::TempDir;

pub use api::Api;

/// Timeout of all conditions, long enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// Lines of each process's log that are printed when a test fails.
const LAST_LINES: usize = 30;
/// The gateway's address.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// MAC address of all its ports.
pub const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
/// Address of the host on a port.
pub fn host_address(port: u16) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, port as u8)
}

/// Another address of the host on a port: 198.18.PORT.0/24 is routed to it.
pub fn client_address(port: u16, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, port as u8, last)
}

/// The MAC address of the host on a port.
pub fn host_mac(port: u16) -> MacAddr {
    MacAddr([2, 0, 0, 0, 9, port as u8])
}

/// A child process with its output in a file. Killed when dropped.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `dmux ARGUMENTS…`.
    pub fn start(dir: &Path, name: &str, arguments: &[String]) -> Self {
        Self::run(dir, name, Command::new(env!("CARGO_BIN_EXE_dmux")).args(arguments))
    }

    /// Starts a command.
    pub fn run(dir: &Path, name: &str, command: &mut Command) -> Self {
        let log = dir.join(format!("{name}.log"));
        let out = std::fs::File::options().create(true).append(true).open(&log).expect("a log file");
        let child = command
            .stdin(Stdio::null())
            .stdout(out.try_clone().expect("a second handle"))
            .stderr(out)
            .spawn()
            .expect("dmux starts");
        Self { child, log }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(libc::SIGTERM);
    }

    pub fn signal(&self, signal: i32) {
        let pid = i32::try_from(self.child.id()).expect("a pid");
        // SAFETY: kill takes no pointers; the child has not been waited for, so the pid is still its own.
        let sent = unsafe { libc::kill(pid, signal) };
        assert_eq!(sent, 0, "signal {signal}");
    }

    /// The process's `/proc/PID/status`.
    pub fn status(&self) -> String {
        std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).expect("it runs")
    }

    /// Number of open files, and of resident memory pages.
    pub fn open_files_and_pages(&self) -> (usize, usize) {
        let proc = PathBuf::from(format!("/proc/{}", self.child.id()));
        let files = std::fs::read_dir(proc.join("fd")).expect("it runs").count();
        let memory = std::fs::read_to_string(proc.join("statm")).expect("it runs");
        (files, memory.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("a number"))
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).expect("killed");
    }

    /// Waits for the process to exit. Returns whether it succeeded.
    pub fn ended(&mut self) -> bool {
        let log = self.log.clone();
        let status = wait(&format!("{} ends", log.display()), || self.child.try_wait().expect("status"));
        status.success()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The log is deleted with the test's directory, so its end is printed here.
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
            eprintln!("{}, {:?}:\n{}", self.log.display(), self.child.try_wait(), last.join("\n"));
        }
        if matches!(self.child.try_wait(), Ok(None)) {
            self.kill();
        }
    }
}

/// Repeats `look` until it returns a value.
pub fn wait<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(began.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Distinct free loopback addresses for daemons, reserved while the tests run.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    (0..count).map(|_| free_address().expect("a free port")).collect()
}

/// Runs dmux, which must succeed. Returns its output.
pub fn succeed(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_dmux")).args(arguments).output().expect("dmux runs");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs dmux, which must exit with status 1 and one line on standard error that contains all of these words and no
/// repetition.
pub fn refused(arguments: &[&str], words: &[&str]) {
    let output = Command::new(env!("CARGO_BIN_EXE_dmux")).args(arguments).output().expect("dmux runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {said}");
    assert_eq!(said.lines().count(), 1, "{said}");
    assert_no_repeated_errors(&said);
    for word in words {
        assert!(said.contains(word), "{arguments:?} does not say {word:?}: {said}");
    }
}

/// Checks that an operating system error appears only once in a chain of causes.
pub fn assert_no_repeated_errors(said: &str) {
    let parts: Vec<_> = said.trim_end().split(": ").filter(|part| part.contains("os error")).collect();
    for (n, part) in parts.iter().enumerate() {
        assert!(!parts[n + 1..].iter().any(|later| later.contains(part)), "{part:?} is repeated: {said}");
    }
}

/// Adds a host on a port, and the clients behind it.
fn host(draft: ConfigBuilder, port: u16) -> ConfigBuilder {
    let prefixes = [format!("{}/32", host_address(port)), format!("{}/24", client_address(port, 0))];
    draft.next_hop(port, &format!("h{port}"), host_mac(port), &prefixes)
}

/// Name of a controller's configuration file.
fn config_file(node: u16) -> String {
    if node == 1 { "controller.toml".into() } else { format!("controller{node}.toml") }
}

/// Options of a test gateway.
struct Site<'a> {
    /// Number of hosts on the access LAN, from port 1, and of hosts on the WAN ports after them.
    lan: u16,
    wan: u16,
    /// Keepalive timers, ms.
    keepalive: u32,
    expire_after: u32,
    /// Options of the switch's ports, such as ",loss=1%".
    port_options: &'a str,
    /// Network interfaces that replace the links of the first ports.
    interfaces: &'a [&'a str],
    /// Number of other controllers in the cluster. Their gateways have no switch.
    others: usize,
    /// Starts a proxy for the switch's P4Runtime address, and returns the proxy's address.
    before: Option<&'a dyn Fn(SocketAddr) -> SocketAddr>,
}

const SITE: Site<'_> = Site {
    lan: 0,
    wan: 0,
    keepalive: 200,
    expire_after: 1000,
    port_options: "",
    interfaces: &[],
    others: 0,
    before: None,
};
const ACCESS: Site<'_> = Site { lan: 2, wan: 1, ..SITE };

/// A gateway with hosts on its first ports.
pub struct Gateway {
    pub dir: TempDir,
    pub switch: Process,
    pub controller: Process,
    pub api: Api,
    /// Prometheus address of the controller.
    pub metrics: SocketAddr,
    /// Raft address of the controller.
    pub cluster: SocketAddr,
    /// The other controllers in the cluster, and their APIs.
    pub others: Vec<(Process, Api)>,
    switch_arguments: Vec<String>,
    /// For each host: the test's socket, the switch's address, and the current address of the host.
    links: Vec<(UdpSocket, SocketAddr, SocketAddr)>,
}

impl Gateway {
    /// Starts a gateway with this number of WAN hosts, and waits until its switch is programmed.
    pub fn start(hosts: u16) -> Self {
        Self::start_with(hosts, 200, 1000)
    }

    /// Starts a gateway with network interfaces instead of the first hosts' links.
    pub fn start_on(interfaces: &[&str], hosts: u16) -> Self {
        Self::start_site(&Site { wan: hosts, interfaces, ..SITE })
    }

    /// Starts a gateway with other keepalive timers, ms.
    pub fn start_with(hosts: u16, keepalive: u32, expire_after: u32) -> Self {
        Self::start_site(&Site { wan: hosts, keepalive, expire_after, ..SITE })
    }

    /// Starts a gateway with all hosts on one access LAN, whose provisioned VLAN is 100 and multipoint VLAN 200.
    pub fn start_lan(hosts: u16) -> Self {
        Self::start_site(&Site { lan: hosts, ..SITE })
    }

    /// Starts a gateway with hosts on two ports of an access LAN, and one on WAN port 3.
    pub fn start_access() -> Self {
        Self::start_site(&ACCESS)
    }

    /// As `start_access`, with a proxy between controller and switch.
    pub fn start_access_behind(before: &dyn Fn(SocketAddr) -> SocketAddr) -> Self {
        Self::start_site(&Site { before: Some(before), ..ACCESS })
    }

    /// As `start_access`, with losses on the links to the hosts.
    pub fn start_lossy_access() -> Self {
        Self::start_site(&Site { port_options: ",loss=25%", ..ACCESS })
    }

    /// As `start_access`, with network interfaces as the first ports.
    pub fn start_access_on(interfaces: &[&str]) -> Self {
        Self::start_site(&Site { interfaces, ..ACCESS })
    }

    /// As `start_access`, in a cluster with two other gateways' controllers.
    pub fn start_cluster_access() -> Self {
        Self::start_site(&Site { others: 2, ..ACCESS })
    }

    fn start_site(site: &Site<'_>) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name).display().to_string();
        succeed(&["ca", "init", "--out", &path("authority")]);
        let hosts = site.wan + site.lan;
        // P4Runtime addresses of the switch and of a switch that does not exist, and three addresses for each
        // controller.
        let nodes = 1 + site.others;
        let addresses = free_addresses(2 + usize::from(hosts) + 3 * nodes);
        let (p4runtime, absent) = (addresses[0], addresses[1]);
        let (ports, listeners) = addresses[2..].split_at(usize::from(hosts));
        let mut links = Vec::new();
        let mut switch_arguments =
            vec!["switch".into(), "--p4runtime".into(), p4runtime.to_string(), "--device-id".into(), "1".into()];
        for (port, &remote) in (1_u16..).zip(ports) {
            let host = UdpSocket::bind("127.0.0.1:0").expect("a socket");
            host.connect(remote).expect("connect");
            host.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout");
            let (local, options) = (host.local_addr().expect("address"), site.port_options);
            let device = match site.interfaces.get(usize::from(port) - 1) {
                Some(&interface) => interface.to_owned(),
                None => format!("udp:{remote}>{local}"),
            };
            switch_arguments.extend(["--port".into(), format!("{port}@{device}{options}")]);
            links.push((host, remote, local));
        }
        let switch = site.before.map_or(p4runtime, |before| before(p4runtime));
        let members = (1..).zip(listeners.chunks(3)).map(|(node, own)| (node, own[0]));
        for (node, own) in (1..).zip(listeners.chunks(3)) {
            let address = Ipv4Addr::from_bits(GATEWAY.to_bits() + u32::from(node) - 1);
            let mut config = ConfigBuilder::new(node, &format!("g{node}"), address)
                .listen(own[0], own[1], if node == 1 { switch } else { absent })
                .members(members.clone())
                .set("switch.pipeline", concat!(env!("CARGO_MANIFEST_DIR"), "/../bmv2-configs/gateway"))
                .set("data", format!("data{node}"))
                .set("cluster.heartbeat_ms", 50)
                .set("metrics.listen", own[2].to_string())
                .set("dmux.keepalive_ms", site.keepalive)
                .set("dmux.expire_after_ms", site.expire_after);
            let (lan, hosts) = if node == 1 { (site.lan, hosts) } else { (0, 1) };
            if lan > 0 {
                config = config.access_lan("lan", 1..=lan, GATEWAY_MAC, 0);
            }
            for port in 1..=hosts {
                config = host(if port <= lan { config } else { config.port(port, "wan", GATEWAY_MAC) }, port);
            }
            let config = config.to_string();
            std::fs::write(dir.path().join(config_file(node)), config).expect("written");
        }
        let switch = Process::start(dir.path(), "switch", &switch_arguments);
        let controller = Self::controller(dir.path(), 1);
        let others = (2..).zip(listeners.chunks(3).skip(1));
        let others = others.map(|(node, own)| (Self::controller(dir.path(), node), Api::new(own[1]))).collect();
        let api = Api::new(listeners[1]);
        api.synced();
        let (cluster, metrics) = (listeners[0], listeners[2]);
        Self { dir, switch, controller, api, metrics, cluster, others, switch_arguments, links }
    }

    fn controller(dir: &Path, node: u16) -> Process {
        let config = dir.join(config_file(node)).display().to_string();
        let name = if node == 1 { "controller".into() } else { format!("controller{node}") };
        Process::start(dir, &name, &["controller".into(), "--bootstrap".into(), "--config".into(), config])
    }

    /// Starts the controller again with the same data directory.
    pub fn restart_controller(&mut self) {
        self.controller = Self::controller(self.dir.path(), 1);
    }

    /// Starts the switch again, with empty tables.
    pub fn restart_switch(&mut self) {
        self.switch = Process::start(self.dir.path(), "switch", &self.switch_arguments);
    }

    /// Sends a frame from the host on a port.
    pub fn send(&self, port: u16, frame: &[u8]) {
        self.links[usize::from(port) - 1].0.send(frame).expect("sent");
    }

    /// Waits for the next frame to the host on a port.
    pub fn receive(&self, port: u16, what: &str) -> Vec<u8> {
        wait(what, || self.try_receive(port))
    }

    /// The next frame to the host on a port, if one arrives soon.
    pub fn try_receive(&self, port: u16) -> Option<Vec<u8>> {
        let mut buffer = [0; 2048];
        let length = self.links[usize::from(port) - 1].0.recv(&mut buffer).ok()?;
        Some(buffer[..length].to_vec())
    }

    /// Waits for a frame to the host on a port for which `take` returns a value. Repeats `frame` meanwhile, because the
    /// switch's meters or a busy machine may drop it.
    pub fn ask<T>(&self, port: u16, frame: &[u8], what: &str, take: impl Fn(&[u8]) -> Option<T>) -> T {
        let socket = &self.links[usize::from(port) - 1].0;
        let mut buffer = [0; 2048];
        wait(what, || {
            self.send(port, frame);
            while let Ok(length) = socket.recv(&mut buffer) {
                if let Some(found) = take(&buffer[..length]) {
                    return Some(found);
                }
            }
            None
        })
    }

    /// Arguments `--link`, `--mac` and `--gateway-mac` for a `dmux router` on a port. The test releases its end of the
    /// link.
    pub fn link_arguments(&mut self, port: u16) -> Vec<String> {
        let (socket, remote, local) = &mut self.links[usize::from(port) - 1];
        // Replaced by an unused socket, which frees the address.
        *socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        vec![
            "--link".into(),
            format!("udp:{local}>{remote}"),
            "--mac".into(),
            host_mac(port).to_string(),
            "--gateway-mac".into(),
            GATEWAY_MAC.to_string(),
        ]
    }

    /// Starts `dmux endpoint -o json` on a port of the access LAN. The test releases its end of the link.
    pub fn endpoint(&mut self, port: u16, name: &str, more: &[&str]) -> Process {
        let mut arguments = vec!["endpoint".to_owned(), "--output".into(), "json".into()];
        arguments.extend(self.link_arguments(port).into_iter().take(4));
        arguments.extend(more.iter().map(|&s| s.to_owned()));
        Process::start(self.dir.path(), name, &arguments)
    }

    /// Starts `dmux router` on a port with a certificate for `certified`.
    pub fn router(&mut self, port: u16, certified: Ipv4Addr) -> Process {
        self.router_with(port, certified, &[])
    }

    /// As `router`, with more arguments.
    pub fn router_with(&mut self, port: u16, certified: Ipv4Addr, more: &[&str]) -> Process {
        self.start_router(port, "r", 7, certified, more)
    }

    /// Starts a provider's router on a port. It answers at 2001:db8::PORT, and to requests to all routers.
    pub fn named_router(&mut self, port: u16, name: &str, provider: u32) -> Process {
        let address = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, port).to_string();
        self.start_router(port, name, provider, host_address(port), &["--echo-address", &address])
    }

    /// Issues a router's certificate. Returns the directory with it.
    pub fn certify(&self, name: &str, provider: u32, certified: Ipv4Addr) -> String {
        let path = |name: &str| self.dir.path().join(name).display().to_string();
        let (authority, credentials, id) = (path("authority"), path(name), provider.to_string());
        let issuer = path(&format!("p{provider}"));
        if !Path::new(&issuer).exists() {
            let what = ["--ca", &authority, "--id", &id, "--protocol", "41", "--protocol", "253", "--name", "p"];
            succeed(&[&["ca", "provider"], &what[..], &["--out", &issuer]].concat());
        }
        let address = certified.to_string();
        succeed(&["ca", "router", "--issuer", &issuer, "--address", &address, "--name", name, "--out", &credentials]);
        credentials
    }

    fn start_router(&mut self, port: u16, name: &str, provider: u32, certified: Ipv4Addr, more: &[&str]) -> Process {
        let (credentials, id) = (self.certify(name, provider, certified), provider.to_string());
        let own = host_address(port).to_string();
        let arguments =
            ["router", "--protocol", "41", "--provider", &id, "--port", "4000", "--echo", "--address", &own];
        let mut arguments: Vec<String> = [&arguments[..], more].concat().into_iter().map(String::from).collect();
        arguments.extend(["--credentials".into(), credentials]);
        arguments.extend(self.link_arguments(port));
        let log = if name == "r" { "router".into() } else { format!("router-{name}") };
        Process::start(self.dir.path(), &log, &arguments)
    }
}
