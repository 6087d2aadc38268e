//! Time until clients leave a dead router or member, on a host that refuses their packets and on a silent one. HAProxy
//! balances the same servers, from the client's machine and through the same switch.
//!
//! ```text
//!   client, HAProxy ── gateway ─┬─ host 2: a router, and a server
//!                               └─ host 3: a router, and a backup server
//! ```

mod flow_counts;

use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dmux_lab::namespace::{self, NetNamespace, Privileges};
use dmux_lab::wait::until;
use dmux_lab::{Cluster, Process, Processes, SwitchKind, Testbed, on_path, run as run_command};
use dmux_wire::frame::Datagram;
use dmux_wire::ipv6::Echo;
use dmux_wire::{DMUX_PORT, Ipv6, ProtocolId, ProviderId, Shim, ShimKind};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, UdpSocket};

use crate::Options;
use crate::process::testbed;
use crate::table::{Better, Cell, Row, Section, percentile};

pub const TITLE: &str = "dead routers and members";
const REPETITIONS: usize = 5;
const PATIENCE: Duration = Duration::from_secs(60);
/// Interval of the client's packets or connections.
const EVERY: Duration = Duration::from_millis(5);
/// Time after which a connection without an answer is given up.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Time before each failure, in which the previous victim returns.
const SETTLING: Duration = Duration::from_millis(1500);
/// Numbers of the hosts, which are also their ports of the switch.
const CLIENT: u8 = 1;
const SERVERS: [u8; 2] = [2, 3];
const PORT: u16 = 8080;
const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 20), 80);
const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), DMUX_PORT);
const HAPROXY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 80);
const PROTOCOL: ProtocolId = ProtocolId(41);
const PROVIDER: ProviderId = ProviderId(7);
/// HAProxy's default checks, and fast ones that also follow the errors of clients' connections.
const HAPROXY_CHECKS: [(&str, &str); 2] = [
    ("default", "check"),
    ("fastest", "check inter 10ms fall 1 rise 1 observe layer4 error-limit 1 on-error mark-down"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The program ends, and its host refuses the packets.
    Killed,
    /// The host sends nothing.
    Silent,
}

/// Measures the section in child processes, each inside a network namespace.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let mut section = Section::new(TITLE, "HAProxy");
    for is_bmv2 in [false, true] {
        if is_bmv2 && on_path("simple_switch_grpc").is_none() {
            section.rows.push(Row::alone("on BMv2", "", Better::Lower, Cell::Absent("not on PATH".into())));
            continue;
        }
        let mut command = namespace::reexecute(Privileges::UserNamespace)?;
        command.args(["internal", "health", "--pipeline"]).arg(&options.pipeline);
        command.arg("--dir").arg(dir.join(format!("health{}", u8::from(is_bmv2))));
        command.args(options.quick.then_some("--quick")).args(is_bmv2.then_some("--bmv2"));
        let output = command.stdin(Stdio::null()).output()?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
        }
        section.rows.extend(serde_json::from_slice::<Vec<Row>>(&output.stdout).context("the child's answer")?);
    }
    section.notes.push(format!(
        "{REPETITIONS} failures for each row, at one gateway with default timers, over veth pairs. The client sends a \
         packet or opens a connection every {} ms. Times count from the failure to the start of the first one that the \
         other host answers. A killed server's socket is closed, and its `dmux member` goes on. A silent host sends nothing.",
        EVERY.as_millis()
    ));
    section.notes.push(format!(
        "HAProxy runs on the client's machine, without retries. Its default is a check every 2 s, of which three must \
         fail; fastest is `{}`.",
        HAPROXY_CHECKS[1].1
    ));
    Ok(section)
}

/// Entry point of the child process: prints the rows.
pub fn run(pipeline: &Path, dir: &Path, quick: bool, is_bmv2: bool) -> Result<()> {
    let mut site = Site::start(pipeline, &std::path::absolute(dir)?, is_bmv2)?;
    let repetitions = if quick { 1 } else { REPETITIONS };
    let on = if is_bmv2 { " on BMv2" } else { "" };
    let mut rows = if is_bmv2 { Vec::new() } else { site.count_flows(quick)? };
    for (fault, name) in [(Fault::Killed, "killed, host alive"), (Fault::Silent, "on a silent host")] {
        let cells = percentiles(site.fail_routers(fault, repetitions));
        rows.extend(cells.map(|(p, cell)| Row::alone(format!("router {name}{on}, p{p}"), "ms", Better::Lower, cell)));
        let ours = percentiles(site.fail_members(GROUP, fault, repetitions));
        let row = |p, beside: &str, cell| Row::alone(format!("member {name}{beside}, p{p}"), "ms", Better::Lower, cell);
        if is_bmv2 {
            rows.extend(ours.map(|(p, cell)| row(p, on, cell)));
            continue;
        }
        for (setting, checks) in HAPROXY_CHECKS {
            let theirs = site.start_haproxy(checks).and_then(|_haproxy| site.fail_members(HAPROXY, fault, repetitions));
            for ((p, ours), (_, theirs)) in ours.clone().into_iter().zip(percentiles(theirs)) {
                rows.push(Row { peer: theirs, ..row(p, &format!(", beside HAProxy's {setting} checks"), ours) });
            }
        }
    }
    println!("{}", serde_json::to_string(&rows)?);
    Ok(())
}

/// Entry point of the child process of `dmux-bench quiet`: nothing fails, so no client may change its host.
pub fn no_false_alarms(pipeline: &Path, dir: &Path, duration: Duration) -> Result<()> {
    let mut site = Site::start(pipeline, &std::path::absolute(dir)?, false)?;
    let mut clients = Vec::new();
    for (kind, server, wanted) in [("router", None, None), ("member", Some(GROUP), Some(SERVERS[0]))] {
        let client = Client::start(site.machine(CLIENT), server)?;
        let host = client.settle(0, wanted)?;
        clients.push((kind, client, host));
    }
    std::thread::sleep(duration);
    let mut all_moved = 0;
    for (kind, client, host) in clients {
        let answers = client.answers.lock();
        let moved = answers.iter().filter(|(_, by)| *by != host).count();
        println!("a client of a {kind} on a host: {} answers, {moved} by another {kind}", answers.len());
        all_moved += moved;
    }
    if all_moved > 0 {
        bail!("a running router or member lost its client:\n{}", site.processes.get("controller1")?.log());
    }
    Ok(())
}

fn percentiles(mut times: Result<Vec<f64>>) -> [(u8, Cell); 2] {
    [50, 100].map(|p| match &mut times {
        Ok(times) => (p, Cell::samples(percentile(times, p.into()).into_iter().collect())),
        Err(error) => (p, Cell::Absent(format!("{error:#}"))),
    })
}

fn address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, host)
}

fn stop_listening(listener: &TcpListener) -> std::io::Result<()> {
    // Only a stream has `shutdown`, which also ends the thread that waits in `accept`.
    std::net::TcpStream::from(OwnedFd::from(listener.try_clone()?)).shutdown(Shutdown::Both)
}

/// The machines and processes. All end when this is dropped.
struct Site {
    processes: Processes,
    /// The socket of the server that is no backup.
    listener: Option<TcpListener>,
    hosts: [NetNamespace; 3],
    testbed: Testbed,
}

impl Site {
    fn start(pipeline: &Path, dir: &Path, is_bmv2: bool) -> Result<Self> {
        namespace::ip("link set lo up")?;
        let mut cluster = Cluster::new(&["gateway"], pipeline)?;
        // Without flap dampening, because the same routers are killed repeatedly.
        cluster.set("dmux.dampening.suppress", 0);
        let hosts = [NetNamespace::new()?, NetNamespace::new()?, NetNamespace::new()?];
        let gateway = cluster.gateway_mut(1);
        // BMv2 cannot show its flows, and would need a gigabyte for them.
        if !is_bmv2 {
            gateway.set("gateway.flow_addresses", flow_counts::FLOW_ADDRESSES);
            // The built-in program has cells for all of them, and the files for one.
            gateway.config = std::mem::take(&mut gateway.config).without("switch.pipeline");
        }
        for (number, machine) in (CLIENT..).zip(&hosts) {
            gateway.add_machine(number, machine, address(number))?;
            if is_bmv2 {
                // BMv2 does not complete checksums.
                run_command(machine.command("ethtool").args(["-K", "wan", "tx", "off"]))?;
                gateway.switch.kind = SwitchKind::Bmv2;
            }
        }
        let mut site = Self { processes: Processes::default(), listener: None, hosts, testbed: testbed(dir)? };
        site.testbed.create_authority()?;
        site.testbed.issue_provider(PROVIDER, &[PROTOCOL])?;
        site.processes.add_all(site.testbed.start_gateway(gateway)?);
        let group = format!("{GROUP}/tcp");
        let create = ["group", "create", &group, "--name", "web", "--api", &gateway.api.to_string()];
        until(PATIENCE, "the group is created", || site.testbed.run(&create).ok())?;
        for host in SERVERS {
            site.start_host(host, &group)?;
        }
        Ok(site)
    }

    fn machine(&self, host: u8) -> &NetNamespace {
        &self.hosts[usize::from(host - CLIENT)]
    }

    fn start_host(&mut self, host: u8, group: &str) -> Result<()> {
        let is_backup = host != SERVERS[0];
        let listener = self.listen(host)?;
        if !is_backup {
            self.listener = Some(listener);
        }
        let name = format!("member{host}");
        let credentials = self.testbed.issue_member(&name, &[group.to_owned()], address(host))?;
        let server = format!("{}:{PORT}", address(host));
        let mut member = vec!["member", "--group", group, "--server", &server, "--credentials", &credentials];
        member.extend(is_backup.then_some("--backup"));
        self.processes.add(self.testbed.on(self.machine(host)).start(&name, &member)?);

        let name = format!("router{host}");
        let credentials = self.testbed.issue_router(&name, PROVIDER, address(host))?;
        let line = format!(
            "router --protocol {PROTOCOL} --provider {PROVIDER} --address {} --echo --echo-address 2001:db8::{host}",
            address(host)
        );
        let router: Vec<_> = line.split(' ').chain(["--credentials", &credentials]).collect();
        self.processes.add(self.testbed.on(self.machine(host)).start(&name, &router)?);
        Ok(())
    }

    /// Starts a server that sends its host's number, until its socket is shut down.
    fn listen(&self, host: u8) -> Result<TcpListener> {
        let listener = self.machine(host).run(move || TcpListener::bind((address(host), PORT)))??;
        let accepting = listener.try_clone()?;
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = accepting.accept() {
                // A check has closed its connection by now.
                let _ = stream.write_all(&[host]);
            }
        });
        Ok(listener)
    }

    fn start_haproxy(&self, checks: &str) -> Result<Process> {
        ensure!(on_path("haproxy").is_some(), "no `haproxy` on PATH");
        let [first, second] = SERVERS.map(address);
        let config = format!(
            "listen web\n bind {HAPROXY}\n retries 0\n timeout connect {}\n timeout client 1s\n timeout server 1s\n \
             server first {first}:{PORT} {checks}\n server second {second}:{PORT} check backup\n",
            CONNECT_TIMEOUT.as_millis()
        );
        let file = self.testbed.path("haproxy.cfg");
        fs::write(&file, config)?;
        let mut command = self.machine(CLIENT).command("haproxy");
        Ok(Process::spawn(&self.testbed.logs, "haproxy", command.args(["-db", "-f", &file]))?)
    }

    fn set_silent(&self, host: u8, is_silent: bool) -> Result<()> {
        self.machine(host).ip(&format!("rule {} priority 1 blackhole", if is_silent { "add" } else { "delete" }))?;
        Ok(())
    }

    fn fail_routers(&mut self, fault: Fault, repetitions: usize) -> Result<Vec<f64>> {
        let client = Client::start(self.machine(CLIENT), None)?;
        let mut times = Vec::new();
        for n in 0..repetitions {
            let victim = client.settle(n, None)?;
            let name = format!("router{victim}");
            match fault {
                Fault::Killed => self.processes.get(&name)?.kill(),
                Fault::Silent => self.set_silent(victim, true)?,
            }
            let time = client.time_to_leave(victim);
            match fault {
                Fault::Killed => self.processes.get(&name)?.restart()?,
                Fault::Silent => self.set_silent(victim, false)?,
            }
            times.push(time?);
        }
        Ok(times)
    }

    fn fail_members(&mut self, to: SocketAddrV4, fault: Fault, repetitions: usize) -> Result<Vec<f64>> {
        let client = Client::start(self.machine(CLIENT), Some(to))?;
        let mut times = Vec::new();
        for n in 0..repetitions {
            let victim = client.settle(n, Some(SERVERS[0]))?;
            match (fault, &self.listener) {
                (Fault::Killed, Some(listener)) => stop_listening(listener)?,
                _ => self.set_silent(victim, true)?,
            }
            let time = client.time_to_leave(victim);
            match fault {
                Fault::Killed => self.listener = Some(self.listen(victim)?),
                Fault::Silent => self.set_silent(victim, false)?,
            }
            times.push(time?);
        }
        Ok(times)
    }
}

/// The start of each answered request, and the host that has answered it.
type Answers = Arc<Mutex<Vec<(Instant, u8)>>>;

/// A client that sends requests until it is dropped.
struct Client {
    answers: Answers,
    _runtime: tokio::runtime::Runtime,
}

impl Client {
    /// Starts to connect to a server, or else to send to the routers.
    fn start(machine: &NetNamespace, server: Option<SocketAddrV4>) -> Result<Self> {
        // Its thread inherits the namespace.
        let runtime =
            machine.run(|| tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build())??;
        let answers = Answers::default();
        match server {
            Some(server) => drop(runtime.spawn(connect_repeatedly(server.into(), answers.clone()))),
            None => drop(runtime.spawn(ping_routers(answers.clone()))),
        }
        Ok(Self { answers, _runtime: runtime })
    }

    /// Waits until a host answers, or this one. The repetition varies the phase relative to the checks.
    fn settle(&self, repetition: usize, wanted: Option<u8>) -> Result<u8> {
        let answering = || {
            self.answers.lock().clear();
            let is_wanted = |host: &u8| wanted.is_none_or(|wanted| wanted == *host);
            until(PATIENCE, "the client is answered", || {
                self.answers.lock().last().map(|last| last.1).filter(is_wanted)
            })
        };
        answering()?;
        std::thread::sleep(SETTLING + Duration::from_millis(repetition as u64 * 377 % 1000));
        Ok(answering()?)
    }

    /// Time from now to the first request that another host answers, ms.
    fn time_to_leave(&self, victim: u8) -> Result<f64> {
        let failed = Instant::now();
        let moved = until(PATIENCE, "another host answers", || {
            self.answers.lock().iter().filter(|(_, host)| *host != victim).map(|(at, _)| *at).min()
        })?;
        Ok(moved.saturating_duration_since(failed).as_secs_f64() * 1e3)
    }
}

fn ticks() -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks
}

async fn connect_repeatedly(server: SocketAddr, answers: Answers) {
    let mut ticks = ticks();
    loop {
        ticks.tick().await;
        let answers = answers.clone();
        tokio::spawn(tokio::time::timeout(CONNECT_TIMEOUT, async move {
            let began = Instant::now();
            let host = TcpStream::connect(server).await?.read_u8().await?;
            answers.lock().push((began, host));
            std::io::Result::Ok(())
        }));
    }
}

async fn ping_routers(answers: Answers) -> Result<()> {
    let socket = UdpSocket::bind((address(CLIENT), 0)).await?;
    let client: Ipv6Addr = "2001:db8:c::1".parse()?;
    let routers: Ipv6Addr = "ff02::2".parse()?;
    let began = Instant::now();
    let mut ticks = ticks();
    let mut buffer = [0; 200];
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let data = &u64::try_from(began.elapsed().as_micros())?.to_be_bytes();
                let payload = &Echo { reply: false, identifier: 1, sequence: 1, data }.packet(client, routers)?;
                let shim = Shim::new(ShimKind::Data, PROTOCOL, PROVIDER);
                socket.send_to(&Datagram { shim, origin: None, payload }.to_vec(), SERVICE).await?;
            }
            length = socket.recv(&mut buffer) => {
                let (header, payload) = Ipv6::parse(Datagram::parse(&buffer[..length?])?.payload)?;
                let sent = Echo::parse(payload, header.src, header.dst)?.data.try_into().map(u64::from_be_bytes)?;
                answers.lock().push((began + Duration::from_micros(sent), header.src.octets()[15]));
            }
        }
    }
}
