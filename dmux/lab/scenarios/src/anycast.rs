//! `dmux lab groups`: ordinary servers that share an anycast address, and an unmodified client.
//!
//! ```text
//!   laptop ─── berlin ──5 ms─┬─ paris ─── server2 ─┐
//!                 └──20 ms─ oslo ──────── server3 ─┴─ 198.51.100.20: HTTP and DNS
//! ```

mod ipv6;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_controller::model::{GroupAddress, Transport};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::wait::until_async;
use serde_json::json;

use crate::machines::{connect, program, start, text_record};
use crate::operator::PATIENCE;
use crate::report::{Report, human, ms};
use crate::setup::Lab;
use crate::topology::{LAPTOP, SERVERS};

const GROUP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 20);
const HTTP: u16 = 80;
const DNS: u16 = 53;
/// Timeout of a connection attempt.
const ATTEMPT: Duration = Duration::from_millis(250);

/// Runs all steps.
pub(crate) async fn all(lab: &mut Lab, report: &mut Report) -> anyhow::Result<()> {
    report.say("dmux lab: ordinary servers at two gateways, and a client at a third\n");
    let laptop = lab.add_machine(LAPTOP[0])?;
    let servers = [lab.add_machine(SERVERS[0])?, lab.add_machine(SERVERS[1])?];
    connect(lab, &laptop, lab.topology.host(LAPTOP[0]))?;
    for (machine, name) in servers.iter().zip(SERVERS) {
        connect(lab, machine, lab.topology.host(name))?;
        serve(machine, name, lab.topology.host(name).address)?;
    }
    let phone = ipv6::Phone::connect(lab)?;
    start(lab, report).await?;
    create_groups(lab)?;
    for (machine, name) in servers.iter().zip(SERVERS) {
        join_web(lab, machine, name)?;
        join(lab, machine, name, DNS, Transport::Udp)?;
    }
    let web = format!("http://{GROUP}/");
    let took = wait_for_server(&laptop, SERVERS[0], Instant::now()).await?;
    let line =
        format!("both servers have joined; the laptop reaches the closer one, {}, after {}", SERVERS[0], human(took));
    report.step("joined", true, vec![line], json!({ "ms": ms(took) }));
    program(report, &laptop, &["curl", "--silent", "--show-error", "--max-time", "10", &web], SERVERS[0]).await?;
    let server = format!("@{GROUP}");
    program(report, &laptop, &["dig", "+short", "+time=1", &server, "who.example", "TXT"], SERVERS[0]).await?;

    match phone {
        Some(phone) => phone.steps(lab, report, &servers[0]).await?,
        None => super::machines::skip(report, &["a phone"], "the kernel's IPv6"),
    }
    if !lab.demonstrates {
        return Ok(());
    }

    let mut old = GroupConnection::begin(&laptop)?;
    let leaving = lab.process(&member(SERVERS[0], HTTP))?;
    // After SIGTERM it would keep its connections for a restart.
    leaving.interrupt()?;
    leaving.succeeds()?;
    let took = wait_for_server(&laptop, SERVERS[1], Instant::now()).await?;
    anyhow::ensure!(old.ends(), "a connection continues with a server that has left");
    let mut kept = GroupConnection::begin(&laptop)?;
    join_web(lab, &servers[0], SERVERS[0])?;
    let back = wait_for_server(&laptop, SERVERS[0], Instant::now()).await?;
    kept.go_on().context("a connection to the farther server has ended when the closer one joined again")?;
    let lines = vec![
        format!("{} has left: new connections go to {} after {}", SERVERS[0], SERVERS[1], human(took)),
        format!("it joins again: new connections go there after {}, the old one stays at its server", human(back)),
    ];
    report.step("left", true, lines, json!({ "left_ms": ms(took), "joined_ms": ms(back) }));

    std::fs::write(full(lab, SERVERS[0]), "")?;
    let filled = wait_for_server(&laptop, SERVERS[1], Instant::now()).await?;
    std::fs::remove_file(full(lab, SERVERS[0]))?;
    let emptied = wait_for_server(&laptop, SERVERS[0], Instant::now()).await?;
    let lines = vec![
        format!("{} is full: new connections go to {} after {}", SERVERS[0], SERVERS[1], human(filled)),
        format!("it is no longer full: new connections go there after {}", human(emptied)),
    ];
    report.step("full", true, lines, json!({ "full_ms": ms(filled), "room_ms": ms(emptied) }));

    let began = Instant::now();
    lab.process("switch2")?.kill();
    let took = wait_for_server(&laptop, SERVERS[1], began).await?;
    kept.go_on().context("a connection has ended that the switch had no part in")?;
    let line = format!("paris's switch was killed: new connections go to {} after {}", SERVERS[1], human(took));
    report.step("killed_gateway", true, vec![line], json!({ "ms": ms(took) }));
    Ok(())
}

fn group(port: u16, transport: Transport) -> GroupAddress {
    GroupAddress { address: SocketAddrV4::new(GROUP, port), transport }
}

/// Creates the groups, and the servers' certificates for them.
fn create_groups(lab: &Lab) -> anyhow::Result<()> {
    let api = lab.topology.gateway(1).api.to_string();
    let groups = [group(HTTP, Transport::Tcp), group(DNS, Transport::Udp)].map(|group| group.to_string());
    for (name, group) in ["web", "names"].into_iter().zip(&groups) {
        lab.testbed.run(&["group", "create", group, "--name", name, "--api", &api])?;
    }
    let groups = [&groups[..], &[ipv6::QUIC.to_owned()]].concat();
    for server in SERVERS {
        lab.testbed.issue_member(server, &groups, lab.topology.host(server).address)?;
    }
    Ok(())
}

/// The `--full-while` file of a server.
fn full(lab: &Lab, server: &str) -> PathBuf {
    lab.testbed.dir.join(server).join("full")
}

fn member(server: &str, port: u16) -> String {
    format!("{server}:{port}")
}

fn join_web(lab: &mut Lab, machine: &NetNamespace, server: &str) -> anyhow::Result<()> {
    join(lab, machine, server, HTTP, Transport::Tcp)
}

/// Starts `dmux member` on a server.
fn join(lab: &mut Lab, machine: &NetNamespace, server: &str, port: u16, transport: Transport) -> anyhow::Result<()> {
    let at = format!("{}:{port}", lab.topology.host(server).address);
    let (group, credentials) = (group(port, transport).to_string(), lab.testbed.path(server));
    let full = full(lab, server).display().to_string();
    let arguments = ["member", "--group", &group, "--serve", &at, "--credentials", &credentials, "--full-while", &full];
    lab.start(&member(server, port), machine, &arguments)
}

/// Starts a server's programs: HTTP and DNS, which answer with the server's name, and an echo on the HTTP port.
fn serve(machine: &NetNamespace, name: &'static str, address: Ipv4Addr) -> anyhow::Result<()> {
    machine.run(move || {
        let listener = TcpListener::bind((address, HTTP))?;
        let names = UdpSocket::bind((address, DNS))?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || page(stream, name));
            }
        });
        thread::spawn(move || {
            let mut question = [0; 512];
            while let Ok((length, from)) = names.recv_from(&mut question) {
                let text =
                    if question[12..].starts_with(b"\x04long") { "x".repeat(ipv6::LONG_TEXT) } else { name.to_owned() };
                // The client may have closed its socket.
                let _ = names.send_to(&text_record(&question[..length], &text), from);
            }
        });
        std::io::Result::Ok(())
    })??;
    Ok(())
}

fn page(mut stream: TcpStream, name: &str) -> std::io::Result<()> {
    let length = stream.read(&mut [0; 2048])?;
    write!(stream, "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{name}\n", name.len() + 1)?;
    // A request of this length comes from `GroupConnection`; a browser's is longer.
    if length == WORD.len() {
        std::io::copy(&mut stream.try_clone()?, &mut stream)?;
    }
    Ok(())
}

/// Waits until the laptop's new connections reach this server. Returns the time since `event`.
async fn wait_for_server(laptop: &NetNamespace, server: &str, event: Instant) -> anyhow::Result<Duration> {
    let what = format!("new connections go to {server}");
    until_async(PATIENCE, &what, async || {
        Ok(GroupConnection::begin(laptop).ok().filter(|conversation| conversation.server == server).map(drop))
    })
    .await?;
    Ok(event.elapsed())
}

const WORD: &[u8; 4] = b"word";

/// A TCP connection to the group's echo.
struct GroupConnection {
    stream: TcpStream,
    server: String,
}

impl GroupConnection {
    fn begin(laptop: &NetNamespace) -> anyhow::Result<Self> {
        Self::to(laptop, GROUP.into())
    }

    fn to(laptop: &NetNamespace, group: std::net::IpAddr) -> anyhow::Result<Self> {
        let connect = move || TcpStream::connect_timeout(&SocketAddr::from((group, HTTP)), ATTEMPT);
        let mut stream = laptop.run(connect)??;
        stream.set_read_timeout(Some(ATTEMPT))?;
        stream.write_all(WORD)?;
        let mut said = [0; 128];
        let mut length = 0;
        while !said[..length].ends_with(b"\n") || !said[..length].windows(4).any(|end| end == b"\r\n\r\n") {
            let more = stream.read(&mut said[length..])?;
            anyhow::ensure!(more > 0, "the page has no end");
            length += more;
        }
        let page = String::from_utf8_lossy(&said[..length]);
        let server = page.trim_end().rsplit('\n').next().unwrap_or_default().to_owned();
        Ok(Self { stream, server })
    }

    fn go_on(&mut self) -> std::io::Result<()> {
        self.stream.set_read_timeout(Some(PATIENCE))?;
        self.stream.write_all(WORD)?;
        self.stream.read_exact(&mut [0; 4])
    }

    /// Whether the echo no longer answers.
    fn ends(&mut self) -> bool {
        self.stream.write_all(WORD).and_then(|()| self.stream.read_exact(&mut [0; 4])).is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_answered_with_its_own_name() {
        let question = b"\x12\x34\x01\x20\0\x01\0\0\0\0\0\x01\x03who\0\0\x10\0\x01 and more";
        let answer = text_record(question, "me");
        assert_eq!(answer[..12], *b"\x12\x34\x84\0\0\x01\0\x01\0\0\0\0");
        assert_eq!(answer[12..21], question[12..21]);
        assert_eq!(answer[21..], *b"\xc0\x0c\0\x10\0\x01\0\0\0\0\0\x03\x02me");
        // An empty datagram does not panic.
        assert!(text_record(b"", "me").len() < 20);
    }
}
