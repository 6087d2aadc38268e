//! `dmux lab --hosts`: machines whose networks have IPv4 only, with unmodified programs that use IPv6.
//!
//! ```text
//!   laptop ─── berlin ─┐
//!     ╎ later          ├─ paris ─── router ─── server (IPv6 only)
//!     ╎╌╌╌╌╌╌╌ paris   │
//!   phone ───── oslo ──┘
//! ```

mod changes;

use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{self, End, cable};
use dmux_lab::wait::until_async;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;

use super::machines::{address, attach, connect, program, start};
use super::operator::PATIENCE;
use super::report::{Report, human, ms};
use super::setup::Lab;
use super::topology::{LAPTOP, PHONE, PROTOCOL, PROVIDERS, ROUTER, SERVICE};

const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);
const CLIENTS: &str = "2001:db8:7::/48";
const HTTP: u16 = 80;
const ECHO: u16 = 7;
/// Length of the file that programs download, bytes.
const FILE_SIZE: usize = 2_000_000;
/// Interval between echo requests.
const WORD_EVERY: Duration = Duration::from_millis(5);
/// Several round trips: an echo that returns later was sent after the event.
const UNDER_WAY: Duration = Duration::from_millis(100);
/// Timeout after which the TCP connection counts as broken.
const SILENCE: Duration = Duration::from_secs(10);

/// Network namespaces of the lab's machines.
struct Machines {
    laptop: Arc<NetNamespace>,
    phone: Arc<NetNamespace>,
    router: Arc<NetNamespace>,
    server: Arc<NetNamespace>,
}

/// Runs all steps.
pub async fn all(lab: &mut Lab, report: &mut Report) -> anyhow::Result<()> {
    report.say("dmux lab: machines whose networks have IPv4 only, and three gateways\n");
    let machines = machines(lab)?;
    start(lab, report).await?;
    router(lab, &machines)?;
    serve(&machines.server)?;
    addresses(lab, report, &machines).await?;
    programs(report, &machines).await?;
    let conversation = EchoConnection::begin(&machines.laptop)?;
    conversation.go_on(Instant::now()).await?;
    killed_router(lab, report, &conversation).await?;
    killed_gateway(lab, report, &machines, &conversation).await?;
    changes::all(lab, report, &machines, &conversation).await
}

fn machines(lab: &mut Lab) -> anyhow::Result<Machines> {
    let mut new = |name| lab.add_machine(name);
    let machines =
        Machines { laptop: new(LAPTOP[0])?, phone: new(PHONE)?, router: new(ROUTER)?, server: new("server")? };
    for (machine, name) in [(&machines.laptop, LAPTOP[0]), (&machines.phone, PHONE), (&machines.router, ROUTER)] {
        connect(lab, machine, lab.topology.host(name))?;
    }
    network::plug(&machines.laptop, LAPTOP[1], LAPTOP[1], lab.topology.host(LAPTOP[1]).mac())?;
    let Machines { router, server, .. } = &machines;
    cable(
        End::of(router, "lan").address("2001:db8:ffff::1", 64),
        End::of(server, "lan").address(SERVER, 64).via("2001:db8:ffff::1"),
    )?;
    router.run(|| std::fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1"))??;
    Ok(machines)
}

fn router(lab: &mut Lab, machines: &Machines) -> anyhow::Result<()> {
    let (address, credentials) = (lab.topology.host(ROUTER).address.to_string(), lab.testbed.path(ROUTER));
    let (protocol, provider) = (PROTOCOL.to_string(), PROVIDERS[0].to_string());
    let identity = ["--protocol", &protocol, "--provider", &provider, "--address", &address];
    let options = ["--credentials", &credentials, "--tun", "dmux0", "--prefix", CLIENTS];
    lab.start(ROUTER, &machines.router, &[&["router"], &identity[..], &options].concat())
}

/// Starts the server's programs: a page with the client's address, a file, and an echo.
fn serve(server: &NetNamespace) -> anyhow::Result<()> {
    let listen = |port: u16, serve: fn(TcpStream) -> std::io::Result<()>| {
        server.run(move || {
            let listener = TcpListener::bind((SERVER, port))?;
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    thread::spawn(move || serve(stream));
                }
            });
            std::io::Result::Ok(())
        })?
    };
    listen(HTTP, |mut stream| {
        // The request is shorter than this.
        let mut request = [0; 2048];
        let length = stream.read(&mut request)?;
        let page = if request[..length].starts_with(b"GET /file ") {
            vec![b'x'; FILE_SIZE]
        } else {
            format!("hello, {}\n", stream.peer_addr()?.ip()).into_bytes()
        };
        write!(stream, "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n", page.len())?;
        stream.write_all(&page)
    })?;
    listen(ECHO, |mut stream| std::io::copy(&mut stream.try_clone()?, &mut stream).map(drop))?;
    Ok(())
}

async fn addresses(lab: &mut Lab, report: &mut Report, machines: &Machines) -> anyhow::Result<()> {
    let mut lines = vec!["`dmux client` gives machines on IPv4-only networks an IPv6 address:".to_owned()];
    let mut measured = Vec::new();
    for (name, machine) in [(LAPTOP[0], &machines.laptop), (PHONE, &machines.phone)] {
        let began = Instant::now();
        lab.start(name, machine, &["client", "--service", &format!("{SERVICE}:51700")])?;
        let address = until_async(PATIENCE, &format!("{name} has an IPv6 address"), async || address(machine)).await?;
        let took = began.elapsed();
        lines.push(format!("{name}: {address}, {} after its start", human(took)));
        measured.push(json!({ "host": name, "address": address, "ms": ms(took) }));
    }
    report.step("addresses", true, lines, json!({ "hosts": measured }));
    Ok(())
}

/// Runs ping and curl on the laptop.
async fn programs(report: &mut Report, machines: &Machines) -> anyhow::Result<()> {
    let phone = address(&machines.phone)?.context("the phone has lost its address")?;
    let page = format!("http://[{SERVER}]/");
    let (server, phone) = (SERVER.to_string(), phone.to_string());
    for line in [
        ["ping", "-c", "3", "-i", "0.2", &server].as_slice(),
        &["ping", "-c", "3", "-i", "0.2", &phone],
        &["curl", "--silent", "--show-error", "--max-time", "10", &page],
    ] {
        program(report, &machines.laptop, line, "").await?;
    }
    Ok(())
}

async fn killed_router(lab: &mut Lab, report: &mut Report, conversation: &EchoConnection) -> anyhow::Result<()> {
    let began = Instant::now();
    lab.process(ROUTER)?.restart()?;
    let pause = conversation.go_on(began).await?;
    let line =
        format!("the router was killed (kill -9) and started again: a TCP connection paused for {}", human(pause));
    report.step("killed_router", true, vec![line], json!({ "pause_ms": ms(pause) }));
    Ok(())
}

async fn killed_gateway(
    lab: &mut Lab,
    report: &mut Report,
    machines: &Machines,
    conversation: &EchoConnection,
) -> anyhow::Result<()> {
    let began = Instant::now();
    lab.process("switch1")?.kill();
    let there = lab.topology.host(LAPTOP[1]);
    attach(lab, &machines.laptop, there)?;
    machines.laptop.ip(&format!("address flush dev {}", LAPTOP[0]))?;
    let pause = conversation.go_on(began).await?;
    let line = format!(
        "berlin's switch was killed, and the laptop moved to paris with the address {}: the connection paused for {}",
        there.address,
        human(pause)
    );
    report.step("killed_gateway", true, vec![line], json!({ "pause_ms": ms(pause) }));
    Ok(())
}

/// A TCP connection on which the laptop continuously sends echo requests.
struct EchoConnection(Arc<Mutex<EchoStats>>);

/// Time of the last echo, the longest pause, and the error that ended the connection.
struct EchoStats {
    last: Instant,
    silence: Duration,
    end: Option<std::io::Error>,
}

impl EchoConnection {
    fn begin(laptop: &NetNamespace) -> anyhow::Result<Self> {
        let heard = Arc::new(Mutex::new(EchoStats { last: Instant::now(), silence: Duration::ZERO, end: None }));
        let shared = Arc::clone(&heard);
        let talk = move || -> std::io::Result<()> {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::from((SERVER, ECHO)), SILENCE)?;
            stream.set_read_timeout(Some(SILENCE))?;
            stream.set_nodelay(true)?;
            loop {
                stream.write_all(b"word")?;
                stream.read_exact(&mut [0; 4])?;
                let (now, mut heard) = (Instant::now(), lock(&shared));
                heard.silence = heard.silence.max(now - heard.last);
                heard.last = now;
                drop(heard);
                thread::sleep(WORD_EVERY);
            }
        };
        let shared = Arc::clone(&heard);
        laptop.run(move || {
            thread::spawn(move || {
                let end = talk().err();
                lock(&shared).end = end;
            });
        })?;
        Ok(Self(heard))
    }

    /// Waits for an echo that was sent after `event`. Returns the longest pause since the last call.
    async fn go_on(&self, event: Instant) -> anyhow::Result<Duration> {
        let heard = async || {
            let mut heard = lock(&self.0);
            match &heard.end {
                Some(error) => anyhow::bail!("the connection has ended: {error}"),
                None => Ok((heard.last > event + UNDER_WAY).then(|| std::mem::take(&mut heard.silence))),
            }
        };
        until_async(PATIENCE, "the TCP connection continues", heard).await
    }
}

fn lock(heard: &Mutex<EchoStats>) -> MutexGuard<'_, EchoStats> {
    heard.lock()
}
